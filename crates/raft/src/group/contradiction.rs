//! Stops a replica whose leader contradicts an entry that it has applied, and keeps it (invariant 40).
//!
//! Raft rules this out unless a majority has forgotten a committed entry. This replica may then have its only copy.

use openraft::async_runtime::watch::WatchReceiver as _;
use rushkv_base::runtime;
use rushkv_base::types::LogId;

use super::Group;
use super::condition::Log;
use crate::codec::encode_entry;
use crate::doubt::floor::Report;
use crate::network::message::{Request, SnapshotRequest};
use crate::types::{Entry, log_id};

impl Group {
    pub fn stop_if_contradicted(&self) {
        if self.condition().log == Log::Contradicted {
            let group = self.clone();
            runtime::spawn(async move { group.shutdown().await });
        }
    }

    /// A contradicted replica still reports its log, or a doubtful one would wait for it for ever.
    pub(super) fn report_stopped(&self) -> Report {
        Report {
            term: self.log_store.vote().map_or(0, |vote| vote.leader_id.term),
            last: self.log.last(),
            is_doubtful: true,
            is_stopped: true,
            ..Report::default()
        }
    }

    /// Stops this replica if the request contradicts it. openraft would take the applied entries for the leader's.
    pub(super) fn check_history(&self, request: &Request) -> Result<(), String> {
        if !self.is_contradicted_by(request) {
            return Ok(());
        }
        self.store.doubts().mark_contradicted(self.key);
        self.stop_if_contradicted();
        Err("the message contradicts the committed entries of this replica".to_string())
    }

    fn is_contradicted_by(&self, request: &Request) -> bool {
        let (vote, ids, entries) = match request {
            Request::Append(append) => {
                (append.vote, [append.prev_log_id, append.leader_commit], &append.entries[..])
            }
            Request::Snapshot(SnapshotRequest::Begin { vote, meta, .. }) => {
                (*vote, [meta.last_log_id, None], &[][..])
            }
            _ => return false,
        };
        // Read the vote second, so that it is at least as new as the leader that has committed the entry.
        let applied = self.raft.metrics().borrow_watched().last_applied.as_ref().map(log_id);
        let (Some(applied), Some(own)) = (applied, self.log_store.vote()) else { return false };
        if vote.leader_id.term < own.leader_id.term {
            // A deposed leader may have entries that were never committed.
            return false;
        }
        let is_second_leader = own.committed && own != vote && vote.leader_id.term == applied.term;
        let mut ids = ids.iter().flatten().chain(entries.iter().map(|entry| &entry.log_id)).map(log_id);
        let mut repeated = entries.iter().take_while(|entry| entry.log_id.index <= applied.index);
        is_second_leader
            || ids.any(|id| self.excludes(applied, id))
            || repeated.any(|entry| self.has_other_payload(entry))
    }

    /// Returns whether no log can contain both `id` and the entries up to `applied`.
    fn excludes(&self, applied: LogId, id: LogId) -> bool {
        // Right after a snapshot was installed, the log can still have entries that were never committed.
        let is_comparable = id.index < applied.index && self.log.id_at(applied.index) == Some(applied);
        id.cmp(&applied) != id.index.cmp(&applied.index)
            || (is_comparable && self.log.id_at(id.index).is_some_and(|own| own != id))
    }

    /// A leader that has forgotten its own term can use a log id twice.
    fn has_other_payload(&self, entry: &Entry) -> bool {
        let theirs = encode_entry(entry.clone());
        let own =
            self.log.entries_cached(theirs.id.index, theirs.id.index + 1, usize::MAX).unwrap_or_default();
        own.iter().any(|own| own.id == theirs.id && own.payload != theirs.payload)
    }
}

//! Implements openraft's log storage for one group, on top of the node's write-ahead log.
//!
//! openraft requires the following:
//! - A vote must be durable before `save_vote` returns. So `save_vote` waits for the callback from the log.
//! - Entries must be readable when `append` returns, and durable when its callback runs. The log guarantees both.
//! - Votes and entries of a group must never be reordered. The log keeps the order of the calls, and openraft makes one
//!   call at a time.
//!
//! [`Durability`] tells the state machine how much of the log is durable, so that it never applies an entry that a
//! crash could remove from the log (invariant 2).

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::Arc;

use futures_util::stream::{self, Stream, TryStreamExt as _};
use openraft::EntryPayload;
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use parking_lot::Mutex;
use rushkv_base::codec::Malformed;
use rushkv_base::runtime;
use rushkv_base::types::LogId;
use rushkv_storage::wal;
use tokio::sync::{oneshot, watch};

use crate::codec::{decode_entry, decode_vote, encode_entry, encode_vote};
use crate::types::{Entry, Membership, RaftLogId, TypeConfig, Vote, log_id, raft_log_id};

/// Maximum total size of the entries that one read returns. The limit keeps replication messages short, so that they do
/// not delay the messages behind them.
const READ_BYTES_MAX: usize = 1024 * 1024;

/// Tracks how much of a group's log is durable.
///
/// The callback for an append may run after a truncation has already removed the appended entries. So a callback is
/// ignored if the log was truncated after the append.
#[derive(Debug, Clone)]
pub(crate) struct Durability {
    log: wal::Log,
    state: Arc<Mutex<DurableState>>,
    changed: watch::Sender<()>,
}

#[derive(Debug)]
struct DurableState {
    /// Index of the first entry that is not durable.
    next: u64,
    /// Number of truncations.
    generation: u64,
    failed: bool,
}

impl Durability {
    fn new(log: wal::Log) -> Durability {
        // The log has just been recovered from disk, so all of its entries are durable.
        let next = log.last().map_or(0, |id| id.index + 1);
        let state = DurableState { next, generation: 0, failed: false };
        Durability { log, state: Arc::new(Mutex::new(state)), changed: watch::Sender::new(()) }
    }

    fn generation(&self) -> u64 {
        self.state.lock().generation
    }

    fn appended(&self, generation: u64, next: u64, result: &Result<(), wal::Failed>) {
        {
            let mut state = self.state.lock();
            match result {
                Err(_) => state.failed = true,
                Ok(()) if state.generation == generation => state.next = state.next.max(next),
                Ok(()) => {}
            }
        }
        self.changed.send_replace(());
    }

    fn truncated(&self, next: u64) {
        let mut state = self.state.lock();
        state.generation += 1;
        state.next = state.next.min(next);
    }

    /// Handles a purge. After the installation of a snapshot, a purge may go beyond the end of the log. The purged
    /// entries then count as durable.
    fn purged(&self, next: u64) {
        let mut state = self.state.lock();
        state.next = state.next.max(next);
        drop(state);
        self.changed.send_replace(());
    }

    /// Treats every entry as durable. This is required for openraft's storage suite, which applies entries that are not
    /// in any log.
    #[cfg(test)]
    pub(crate) fn assume_all_durable(&self) {
        self.state.lock().next = u64::MAX;
    }

    /// Waits until all earlier writes to this log are durable, including truncations.
    pub(crate) async fn wait_for_writes(&self) -> io::Result<()> {
        durably(|done| self.log.barrier(done)).await
    }

    fn is_durable(&self, index: u64) -> io::Result<bool> {
        let state = self.state.lock();
        match state.failed {
            true => Err(io::Error::other("the write-ahead log failed")),
            false => Ok(state.next > index),
        }
    }

    /// Waits until the entry at `index` is durable.
    pub(crate) async fn wait_durable(&self, index: u64) -> io::Result<()> {
        // Return early in the common case, in which the entry is already durable.
        if self.is_durable(index)? {
            return Ok(());
        }
        let mut changed = self.changed.subscribe();
        loop {
            if self.is_durable(index)? {
                return Ok(());
            }
            changed.changed().await.map_err(|_| io::Error::other("the log store was dropped"))?;
        }
    }
}

/// The log storage for one group.
#[derive(Debug, Clone)]
pub(crate) struct LogStore {
    log: wal::Log,
    durability: Durability,
    /// The last membership that was appended since the start. A truncation may have removed it.
    membership: Arc<Mutex<Option<(LogId, Membership)>>>,
}

impl LogStore {
    /// Creates a store for a log that has just been recovered from disk and is therefore fully durable.
    pub(crate) fn new(log: wal::Log) -> LogStore {
        LogStore { durability: Durability::new(log.clone()), log, membership: Arc::default() }
    }

    pub(crate) fn durability(&self) -> &Durability {
        &self.durability
    }

    pub(crate) fn log(&self) -> &wal::Log {
        &self.log
    }

    /// Returns the latest vote, which may not be durable yet.
    pub(crate) fn vote(&self) -> Option<Vote> {
        decode_vote(self.log.vote()?).ok()
    }

    /// Returns the sets of voters of the last membership entry, if that is from `term`. No other replica can have
    /// received a newer one from this replica (invariant 20).
    pub(crate) fn voters_appended_in(&self, term: u64) -> Option<Vec<BTreeSet<u64>>> {
        match &*self.membership.lock() {
            Some((id, membership)) if id.term == term => Some(membership.get_joint_config().clone()),
            _ => None,
        }
    }

    fn note_membership(&self, entry: &Entry) {
        if let EntryPayload::Membership(membership) = &entry.payload {
            *self.membership.lock() = Some((log_id(&entry.log_id), membership.clone()));
        }
    }
}

/// Runs a write and waits until it is durable.
pub(crate) async fn durably<F>(write: impl FnOnce(wal::Done) -> F) -> io::Result<()>
where
    F: Future<Output = Result<(), wal::Failed>>,
{
    let (done, durable) = oneshot::channel();
    let callback: wal::Done = Box::new(move |result| {
        // Ignore a failed send: the receiver is gone only if the group was stopped.
        let _ = done.send(result);
    });
    write(callback).await.map_err(failed)?;
    match durable.await {
        Ok(result) => result.map_err(failed),
        Err(_) => Err(io::Error::other("the write-ahead log dropped a write")),
    }
}

fn failed(error: wal::Failed) -> io::Error {
    io::Error::other(error)
}

fn malformed(error: Malformed) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

fn missing(index: u64) -> io::Error {
    io::Error::other(format!("entry {index} was removed from the log before it was applied"))
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = LogStore;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        Ok(LogState {
            last_purged_log_id: self.log.purged().map(raft_log_id),
            last_log_id: self.log.last().map(raft_log_id),
        })
    }

    async fn get_log_reader(&mut self) -> LogStore {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let vote = encode_vote(vote);
        if runtime::injected!(VoteNotDurable) {
            return self.log.save_vote(vote, Box::new(drop)).await.map_err(failed);
        }
        durably(|done| self.log.save_vote(vote, done)).await
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + Send,
        I::IntoIter: Send,
    {
        let entries = entries.into_iter().inspect(|entry| self.note_membership(entry));
        let entries: Vec<wal::Entry> = entries.map(encode_entry).collect();
        let Some(last) = entries.last() else {
            callback.io_completed(Ok(()));
            return Ok(());
        };
        let next = last.id.index + 1;
        let durability = self.durability.clone();
        let generation = durability.generation();
        let done: wal::Done = Box::new(move |result| {
            durability.appended(generation, next, &result);
            callback.io_completed(result.map_err(failed));
        });
        self.log.append(entries, done).await.map_err(failed)
    }

    async fn truncate_after(&mut self, last_log_id: Option<RaftLogId>) -> io::Result<()> {
        let from = last_log_id.map_or(0, |id| id.index + 1);
        self.durability.truncated(from);
        durably(|done| self.log.truncate_from(from, done)).await?;
        // The remaining entries are durable as well, because they were written before the truncation.
        self.durability.appended(self.durability.generation(), from, &Ok(()));
        Ok(())
    }

    async fn purge(&mut self, upto: RaftLogId) -> io::Result<()> {
        let upto = log_id(&upto);
        durably(|done| self.log.purge(upto, done)).await?;
        self.durability.purged(upto.index + 1);
        Ok(())
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> io::Result<Vec<Entry>>
    where
        RB: RangeBounds<u64> + Clone + Debug + Send,
    {
        let (from, to) = bounds(&range);
        // Skip purged entries, because openraft may ask for a range that starts before the first entry in the log.
        let from = from.max(self.log.first_index().unwrap_or(from));
        self.read(from, to, usize::MAX).await
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        // openraft purges no entries that it is about to send, so the entry at `start` exists.
        self.read(start, end, READ_BYTES_MAX).await
    }

    /// Returns the entries of the range with blanks in the place of commands. openraft uses this only to collect the
    /// entries to apply, which it does ahead of time and without a limit on their size. With a stalled engine, they would
    /// fill the memory. So the state machine reads the commands again when it applies them (invariant 27).
    async fn entries_stream<RB>(&mut self, range: RB) -> impl Stream<Item = io::Result<Entry>> + Send
    where
        RB: RangeBounds<u64> + Clone + Debug + Send,
    {
        let (from, to) = bounds(&range);
        let end = self.log.last().map_or(0, |last| last.index + 1);
        self.committed_entries(from..to.min(end)).map_ok(without_command)
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        self.log.vote().map(decode_vote).transpose().map_err(malformed)
    }
}

impl LogStore {
    /// Returns the entries to apply. They are read in chunks, because there may be millions of them after a restart.
    pub(crate) fn committed_entries(
        &self,
        range: Range<u64>,
    ) -> impl Stream<Item = io::Result<Entry>> + Send + use<> {
        let Range { start: from, end: to } = range;
        let chunks = stream::try_unfold((self.clone(), from), move |(store, next)| async move {
            if next >= to {
                return Ok(None);
            }
            let entries = store.read(next, to, READ_BYTES_MAX).await?;
            if entries.is_empty() {
                return Err(missing(next));
            }
            let following = next + entries.len() as u64;
            Ok(Some((stream::iter(entries.into_iter().map(Ok)), (store, following))))
        });
        chunks.try_flatten()
    }

    /// Returns the entries in `[from, to)`, without gaps. The result may end early, and is empty if the entry at `from`
    /// is missing.
    async fn read(&self, from: u64, to: u64, bytes_max: usize) -> io::Result<Vec<Entry>> {
        let entries = match self.log.entries_cached(from, to, bytes_max) {
            Some(entries) => entries,
            None => {
                let log = self.log.clone();
                runtime::spawn_blocking(move || log.entries(from, to, bytes_max))
                    .await
                    .map_err(io::Error::other)?
                    .map_err(failed)?
            }
        };
        entries.into_iter().map(|entry| decode_entry(entry).map_err(malformed)).collect()
    }
}

fn without_command(entry: Entry) -> Entry {
    match entry.payload {
        EntryPayload::Normal(_) => Entry { log_id: entry.log_id, payload: EntryPayload::Blank },
        // openraft takes the result of a membership change from its entry.
        EntryPayload::Blank | EntryPayload::Membership(_) => entry,
    }
}

/// Converts a range to the half-open interval `[from, to)`.
fn bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let from = match range.start_bound() {
        Bound::Included(&index) => index,
        Bound::Excluded(&index) => index.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let to = match range.end_bound() {
        Bound::Included(&index) => index.saturating_add(1),
        Bound::Excluded(&index) => index,
        Bound::Unbounded => u64::MAX,
    };
    (from, to)
}

#[cfg(test)]
mod tests {
    use rushkv_base::types::{GroupId, LogKey, ReplicaId};
    use rushkv_storage::Kind;

    use super::*;
    use crate::tests::storage_suite::{OpenDisk, open};
    use crate::types::Command;

    #[tokio::test]
    async fn openraft_collects_no_commands_ahead_of_the_state_machine() {
        let dir = tempfile::tempdir().unwrap();
        let OpenDisk { wal, .. } = open(dir.path(), Kind::Memory, true);
        let mut store = LogStore::new(wal.log(LogKey { group: GroupId(1), replica: ReplicaId(1) }));
        let entry = |index| {
            let command = Command { stamp: None, request: None, bytes: "command".into() };
            Entry { log_id: raft_log_id(LogId { term: 1, index }), payload: EntryPayload::Normal(command) }
        };
        store.append([0, 1, 2].map(entry), IOFlushed::noop()).await.unwrap();
        let ahead: Vec<Entry> = store.entries_stream(1..3).await.try_collect().await.unwrap();
        assert_eq!(ahead, [1, 2].map(|index| Entry { payload: EntryPayload::Blank, ..entry(index) }));
        let applied: Vec<Entry> = store.committed_entries(1..3).try_collect().await.unwrap();
        assert_eq!(applied, [1, 2].map(entry));
        let beyond = store.committed_entries(1..4).try_collect::<Vec<Entry>>().await;
        assert!(beyond.unwrap_err().to_string().contains("entry 3"));
    }
}

//! Opens a replica's log and state machine and applies all entries that are known to be committed.

use std::sync::Arc;

use rushkv_base::hint::START_OVER;
use rushkv_base::runtime;
use rushkv_base::types::{LogId, LogKey};
use rushkv_storage::wal;

use super::OpenError;
use crate::Metrics;
use crate::codec::decode_vote;
use crate::log::storage::LogStore;
use crate::state::machine::{AnyMachine, StateError};
use crate::state::replica_store::Store;
use crate::state::state_machine::{ApplyOrStoreError, StateMachine};
use crate::types::raft_log_id;

pub(crate) struct OpenedReplica {
    pub log_store: LogStore,
    pub state_machine: StateMachine,
}

/// Opens a replica's log and state machine.
///
/// # Errors
/// Fails if the log and the engine do not match, because one of them has lost data. A quarantined replica is not an
/// error.
pub(crate) async fn start(
    key: LogKey,
    store: Arc<Store>,
    log: wal::Log,
    machine: AnyMachine,
    metrics: &Metrics,
) -> Result<OpenedReplica, OpenError> {
    use openraft::storage::RaftLogStorage as _;
    let open_error = |problem: String| OpenError::new(key, problem);
    let mut log_store = LogStore::new(log.clone());
    let (entries, metrics) = (log_store.clone(), metrics.clone());
    let mut state_machine =
        runtime::spawn_blocking(move || StateMachine::open(key, store, machine, entries, metrics))
            .await
            .map_err(|error| open_error(error.to_string()))?
            .map_err(|error: ApplyOrStoreError| OpenError {
                is_unsupported: matches!(error, ApplyOrStoreError::Apply(StateError::Unsupported(_))),
                ..open_error(error.to_string())
            })?;
    if let Some(base_snapshot) = interrupted_installation(&state_machine, &log) {
        tracing::info!(%key, upto = %base_snapshot, "purging log entries that an installed snapshot covers");
        log_store.purge(raft_log_id(base_snapshot)).await.map_err(|error| open_error(error.to_string()))?;
    }
    let (log_last, log_purged, has_vote) = (log.last(), log.purged(), log.vote().is_some());
    // Entries are applied only after they are durable in the log. So if the engine is ahead of the log, the log has
    // lost data. The replica's vote and some acknowledged entries may be missing as well.
    let applied = state_machine.applied();
    let known_committed = state_machine.known_committed();
    let log_end = log_last.map_or(0, |last| last.index);
    if applied > log_last || known_committed > log_end || (applied.is_some() && !has_vote) {
        return Err(open_error(format!(
            "the engine has applied entries up to {known_committed}, but the write-ahead log ends at {}: the log is \
             incomplete, and acknowledged writes may be lost: {START_OVER}",
            display(log_last)
        )));
    }
    if applied < log_purged {
        return Err(open_error(format!(
            "the write-ahead log starts after {}, but the engine has applied entries only up to {}: the engine has \
             lost durable data: {START_OVER}",
            display(log_purged),
            display(applied)
        )));
    }
    state_machine.expect_contiguous();
    match state_machine.replay().await {
        // Ignore the error if the replica was quarantined, because the process can continue without it.
        Err(_) if state_machine.damage().get().is_some() => {}
        replayed => replayed.map_err(|error| OpenError {
            is_unsupported: is_unsupported(&error),
            ..open_error(error.to_string())
        })?,
    }
    state_machine.resume();
    Ok(OpenedReplica { log_store, state_machine })
}

/// Returns whether the log lacks entries that this replica has committed as the leader. It recorded them as committed only
/// after they were durable, so a crash can't explain that.
pub fn has_lost_entries(key: LogKey, store: &Store, log: &wal::Log) -> bool {
    let (_, Some(committed)) = store.commit_record(key) else { return false };
    let Some(Ok(vote)) = log.vote().map(decode_vote) else { return false };
    let leader = vote.leader_id;
    let was_leader = vote.committed && leader.voted_for == key.replica.0 && leader.term == committed.term;
    was_leader && ends_before(log.last(), committed)
}

/// Refuses the only voter of a group if its log has lost entries. In a larger group, the leader sends them again.
pub(super) fn check_log_end(key: LogKey, store: &Store, log: &wal::Log) -> Result<(), OpenError> {
    if !store.is_only_voter(key) || !has_lost_entries(key, store, log) {
        return Ok(());
    }
    let problem = format!(
        "the write-ahead log ends at {}, but later entries were committed: the log is incomplete, and acknowledged \
         writes are lost: {START_OVER}",
        display(log.last())
    );
    Err(OpenError::new(key, problem))
}

/// Returns whether an apply failed because the command was written by a newer version.
fn is_unsupported(error: &std::io::Error) -> bool {
    let source = error.get_ref().and_then(|source| source.downcast_ref::<StateError>());
    matches!(source, Some(StateError::Unsupported(_)))
}

/// Detects a snapshot installation that was interrupted by a crash, after the engine had switched to the snapshot but
/// before the log was purged. Returns the last entry of that snapshot. After such a crash, the snapshot extends beyond
/// the end of the log, and nothing has been applied since.
fn interrupted_installation(machine: &StateMachine, log: &wal::Log) -> Option<LogId> {
    let base_snapshot = machine.base_snapshot()?;
    let untouched =
        machine.applied() == Some(base_snapshot) && machine.known_committed() <= base_snapshot.index;
    (untouched && log.vote().is_some() && ends_before(log.last(), base_snapshot)).then_some(base_snapshot)
}

/// Returns whether a snapshot up to `base_snapshot` covers the whole log. Only the indexes are compared, because the
/// log may end with entries of a later term that were never committed.
fn ends_before(last: Option<LogId>, base_snapshot: LogId) -> bool {
    last.is_none_or(|last| last.index < base_snapshot.index)
}

fn display(id: Option<LogId>) -> String {
    id.map_or("nothing".to_string(), |id| id.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_covers_uncommitted_entries_of_a_later_term() {
        let id = |term, index| LogId { term, index };
        assert!(ends_before(None, id(2, 100)) && ends_before(Some(id(2, 99)), id(2, 100)));
        assert!(ends_before(Some(id(3, 5)), id(2, 100)), "uncommitted entries");
        assert!(!ends_before(Some(id(2, 100)), id(2, 100)) && !ends_before(Some(id(2, 101)), id(2, 100)));
    }
}

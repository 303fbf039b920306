//! Offline recovery of a group that has permanently lost its majority: lists the replicas on a stopped node and turns
//! one of them into the only voter of its group.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use openraft::EntryPayload;
use rushkv_base::runtime;
use rushkv_base::types::{LogId, LogKey, ReplicaId};
use rushkv_storage::wal;

use super::Metrics;
use super::codec::{decode_entry, decode_vote, encode_entry, encode_vote};
use super::group::OpenError;
use super::types::{Command, Entry, Membership, Vote, raft_log_id};
use crate::group::destroy::destroy_log;
use crate::group::startup::{OpenedReplica, start};
use crate::log::storage::durably;
use crate::state::machine::{AnyMachine, Machine};
use crate::state::replica_store::{Store, StoreError};

/// Number of log bytes that are read at a time.
const READ_BYTES: usize = 1024 * 1024;

/// A replica on a stopped node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Survivor {
    pub key: LogKey,
    /// The last entry in this replica's log. Any entry up to this one may have been acknowledged.
    pub last: LogId,
    /// The newest term in which this replica has voted.
    pub term: u64,
    /// The group's voters, as far as this replica knows. During a membership change, there are two sets of voters.
    pub voters: Vec<Vec<ReplicaId>>,
    /// Why this replica should not be used for recovery, or `None` if it is neither quarantined nor suspect.
    pub problem: Option<String>,
}

/// Returns the replicas on a stopped node that have a log. Blocks on disk I/O.
pub fn survivors(store: &Store, wal: &wal::Wal) -> Result<Vec<Survivor>, StoreError> {
    let mut found = Vec::new();
    for key in store.present()? {
        let log = wal.log(key);
        let (Some(last), Some(vote)) = (log.last(), log.vote()) else { continue };
        let replica = store.replica(key)?;
        let next = replica.applied.map_or(0, |applied| applied.index + 1);
        let newer = newest_membership(&log, next)?;
        let membership = newer.as_ref().unwrap_or(replica.membership.membership());
        let voters = membership.get_joint_config().iter();
        found.push(Survivor {
            key,
            last,
            term: decode_vote(vote)?.leader_id.term,
            voters: voters.map(|set| set.iter().copied().map(ReplicaId).collect()).collect(),
            problem: replica.damage.or(store.suspicion(key)?),
        });
    }
    Ok(found)
}

/// Returns the newest membership in the log at or after index `from`, committed or not.
fn newest_membership(log: &wal::Log, from: u64) -> Result<Option<Membership>, StoreError> {
    let (mut next, mut newest) = (from.max(log.first_index().unwrap_or(from)), None);
    loop {
        let entries = log.entries(next, u64::MAX, READ_BYTES)?;
        let Some(last) = entries.last() else { return Ok(newest) };
        next = last.id.index + 1;
        for entry in entries {
            if let EntryPayload::Membership(membership) = decode_entry(entry)?.payload {
                newest = Some(membership);
            }
        }
    }
}

/// Loads a replica's state into its state machine.
///
/// # Errors
/// Fails if the state is unreadable, or if a newer version wrote it.
pub async fn load(
    key: LogKey,
    store: Arc<Store>,
    log: wal::Log,
    machine: impl Machine,
    metrics: &Metrics,
) -> Result<(), OpenError> {
    let started = start(key, store, log, AnyMachine::new(machine), metrics).await?;
    match started.state_machine.damage().get() {
        Some(damage) => Err(OpenError::new(key, damage)),
        None => Ok(()),
    }
}

/// Makes a replica the only voter of its group. `term` must be newer than any term that the group's replicas have seen.
/// The replica then commits and applies its whole log, followed by `commands`. Repeating the call has no further
/// effect.
pub async fn become_only_voter(
    key: LogKey,
    store: Arc<Store>,
    log: wal::Log,
    machine: impl Machine,
    metrics: &Metrics,
    term: u64,
    commands: Vec<Bytes>,
) -> Result<(), OpenError> {
    let failed = |error: &dyn std::fmt::Display| OpenError::new(key, error);
    let Some(last) = log.last() else { return Err(failed(&"the log is empty")) };
    if last.term < term {
        // Save the vote first: a log must never contain an entry with a newer term than the replica's vote.
        let vote = encode_vote(&Vote::new(term, key.replica.0));
        durably(|done| log.save_vote(vote, done)).await.map_err(|error| failed(&error))?;
        let alone =
            Membership::new(vec![BTreeSet::from([key.replica.0])], BTreeMap::from([(key.replica.0, ())]))
                .map_err(|error| failed(&error))?;
        let payloads = std::iter::once(EntryPayload::Membership(alone)).chain(
            commands
                .into_iter()
                .map(|bytes| EntryPayload::Normal(Command { stamp: None, request: None, bytes })),
        );
        let entries = (last.index + 1..).zip(payloads).map(|(index, payload)| {
            encode_entry(Entry { log_id: raft_log_id(LogId { term, index }), payload })
        });
        let entries: Vec<wal::Entry> = entries.collect();
        durably(|done| log.append(entries, done)).await.map_err(|error| failed(&error))?;
    }
    let end = log.last().map_or(0, |last| last.index);
    let OpenedReplica { mut state_machine, .. } =
        start(key, store, log, AnyMachine::new(machine), metrics).await?;
    if let Some(damage) = state_machine.damage().get() {
        return Err(failed(damage));
    }
    state_machine.apply_whole_log(end).await.map_err(|error| failed(&error))
}

/// Deletes a replica's log and records. Unless `may_return` is set, also writes a deletion marker, which prevents the replica
/// from being created again.
pub async fn forget(
    key: LogKey,
    store: Arc<Store>,
    log: wal::Log,
    may_return: bool,
) -> Result<(), OpenError> {
    let failed = |error: &dyn std::fmt::Display| OpenError::new(key, error);
    runtime::try_blocking(move || store.forget(key, may_return)).await.map_err(|error| failed(&error))?;
    destroy_log(&log).await
}

//! Converts the state of group 0, and the commands that the replica has not applied to it.
//!
//! In format 19, members have no impairment, tokens say whether they were declared, and the users have revocations and quotas.
//!
//! Some commands also have another effect. Another node may have applied such a command before its migration, so this replica
//! must not get the new effect. [`History`] finds these commands by applying them to a copy of the state.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use bytes::Bytes;

use super::rewriter::Rewriter;
use crate::codec::{verified, with_checksum};
use crate::hint::START_OVER;
use crate::meta::{
    self, AuditEntry, BackupCommand, Command, CreationState, Holders, JoinTarget, MemberState, Move,
    MoveControl, Partition, Presence, QuotaLimits, QuotaUpdate, RemovedMember, Revocations, Settings, Split,
    State,
};
use crate::placement::Placement;
use crate::raft::Keyspace;
use crate::storage::Staged;
use crate::types::{Epoch, NodeId, PartitionId, ReplicaId};

/// Variants of a command.
const AUDITED: u8 = 0;
const PLANNED: u8 = 1;
const CREATE_CLUSTER: u8 = 2;
const UPDATE_MEMBER: u8 = 4;
const CHANGE_USER: u8 = 16;
const BACKUP: u8 = 25;
const UPDATE_USERS: u8 = 29;

/// Variants of the change of a user.
const ADD: u8 = 0;
const ADD_TOKEN: u8 = 4;

/// A variant of the commands for backups.
const FINISH_RESTORE: u8 = 4;

/// The state as the old program would have it after the commands that were converted so far.
#[derive(Default)]
pub(super) struct History {
    state: State,
    /// The log index of the command that has produced the stored state, if there is one.
    revision: Option<u64>,
}

/// Stages the converted state, and returns it.
pub(super) fn stage_state(keyspace: &Keyspace, staged: &mut Staged) -> io::Result<History> {
    let Some(stored) = keyspace.get(meta::STATE_KEY).map_err(io::Error::other)? else {
        return Ok(History::default());
    };
    let corrupted = |error| io::Error::other(format!("the metadata is corrupted: {error}: {START_OVER}"));
    let converted = convert_state(&stored).map_err(corrupted)?;
    staged.put(keyspace.key(meta::STATE_KEY), converted.clone());
    History::new(converted).map_err(corrupted)
}

impl History {
    pub fn new(converted: Bytes) -> io::Result<History> {
        let (state, revision) = meta::decode_state(converted).map_err(io::Error::other)?;
        Ok(History { state, revision: Some(revision) })
    }

    pub fn revision(&self) -> Option<u64> {
        self.revision
    }

    /// Returns a command that has the effect of the old one. Call this in the order of the log.
    pub fn convert(&mut self, index: u64, old: Bytes) -> io::Result<Bytes> {
        let converted = convert_command(&old)?;
        if Some(index) <= self.revision {
            return Ok(converted);
        }
        let command = meta::decode_command(&converted).map_err(io::Error::other)?;
        let before = self.state.clone();
        if self.state.apply(command.clone()).is_err() {
            return Ok(converted);
        }
        if has_unknown_effect(&command, &before, &self.state) {
            return Err(io::Error::other(format!(
                "the node has stopped during a change of the cluster (entry {index} of group 0); start it with the old \
                 release, stop it with SIGTERM, and try again; if that does not help, see docs/operations/replace-node.md"
            )));
        }
        let new_effect = self.state.clone();
        undo_new_effects(&before, &mut self.state);
        if self.state == new_effect {
            return Ok(converted);
        }
        Ok(meta::encode_command(&Command::SetState(Box::new(self.state.clone()))))
    }
}

/// Turns the result of a command into that of the old program.
fn undo_new_effects(before: &State, after: &mut State) {
    // It did not remember the tokens that it took away.
    after.users.revocations = Arc::default();
    // It created a partition of two replicas with only the first one. A bootstrap, a recovery or a split creates partitions.
    for (id, partition) in &mut after.partitions {
        let is_new = after.cluster_id != before.cluster_id || !before.partitions.contains_key(id);
        if let [first, _] = partition.initial_replicas[..]
            && is_new
            && partition.creation == CreationState::Creating
        {
            partition.holders.replicas = vec![first];
        }
    }
}

/// Returns whether the old program may have come to another state, which [`undo_new_effects`] can't compute.
fn has_unknown_effect(command: &Command, before: &State, after: &State) -> bool {
    match command {
        Command::Audited { command, .. } | Command::Planned { command, .. } => {
            has_unknown_effect(command, before, after)
        }
        // A recovery now lets another restore replace the running one.
        Command::Recover(_) if before.backups.restore.is_some() => true,
        // A restore now merges the users who share a token.
        Command::Backup(BackupCommand::FinishRestore { users, .. }) => {
            let mut saved = users.iter().flat_map(|user| &user.tokens);
            saved.any(|token| before.users.tokens().any(|known| known.hash == token.hash))
        }
        // Where there are more members than replicas, the placement now counts the zones of absent members.
        _ => {
            let is_placing =
                after.basis() != before.basis() || *command == Command::ControlMoves(MoveControl::Rebalance);
            let active: Vec<_> =
                after.members.values().filter(|it| it.state == MemberState::Active).collect();
            let has_zones = active.iter().any(|member| member.zone != active[0].zone);
            is_placing && has_zones && active.len() > after.candidates().len().max(after.replicas as usize)
        }
    }
}

pub(super) fn convert_state(stored: &[u8]) -> io::Result<Bytes> {
    let body = verified(stored).ok_or_else(|| io::Error::other("checksum mismatch"))?;
    Ok(with_checksum(Rewriter::run(body, state)?).into())
}

pub(super) fn convert_command(old: &[u8]) -> io::Result<Bytes> {
    let converted = Rewriter::run(old, |fields| {
        // The version of the encoding.
        fields.keep::<u8>()?;
        command(fields)
    });
    converted.map(Bytes::from)
}

fn state(fields: &mut Rewriter<'_>) -> io::Result<()> {
    type Weights = BTreeMap<NodeId, u32>;
    type Undo = (Epoch, u32, BTreeSet<NodeId>, Weights, Placement);
    type ByPartition<T> = BTreeMap<PartitionId, T>;
    // The version of the encoding, the revision, and the fields of `State` before `members`.
    fields.keep::<(u8, u64, String, String, u32, Epoch, u32, NodeId)>()?;
    fields.each(numbered_member)?;
    // The fields between `members` and `users`.
    fields.keep::<(BTreeMap<NodeId, RemovedMember>, Holders, ByPartition<Partition>, PartitionId, u32)>()?;
    fields.keep::<(ByPartition<Split>, bool, Option<JoinTarget>, BTreeMap<NodeId, Presence>)>()?;
    fields
        .keep::<(ByPartition<Move>, ByPartition<Vec<ReplicaId>>, bool, Weights, Option<Undo>, Settings)>()?;
    // The revision of the users.
    fields.keep::<u64>()?;
    fields.each(|by_name| by_name.keep::<String>().and_then(|_| user(by_name)))?;
    fields.insert((Revocations::default(), QuotaLimits::new()))
}

fn command(fields: &mut Rewriter<'_>) -> io::Result<()> {
    match fields.keep::<u8>()? {
        AUDITED => fields.keep::<AuditEntry>().and_then(|_| command(fields)),
        PLANNED => fields.keep::<u32>().and_then(|_| command(fields)),
        CREATE_CLUSTER => {
            fields.keep::<(String, String, u32, u32, u32, bool)>()?;
            fields.each(numbered_member)
        }
        UPDATE_MEMBER => {
            fields.keep::<(NodeId, u64, String, String, u32)>()?;
            impairment(fields)
        }
        CHANGE_USER => match fields.keep::<(String, u8)>()?.1 {
            ADD => rules(fields).and_then(|()| fields.optional(token)),
            ADD_TOKEN => token(fields),
            _ => Ok(()),
        },
        BACKUP if fields.keep::<u8>()? == FINISH_RESTORE => {
            fields.keep::<(u64, Vec<String>)>()?;
            fields.each(user)?;
            fields.insert((Revocations::default(), QuotaLimits::new()))
        }
        UPDATE_USERS => {
            fields.keep::<u64>()?;
            fields.each(|update| {
                update.keep::<String>()?;
                update.optional(user)?;
                update.keep::<String>().map(drop)
            })?;
            fields.insert(Vec::<QuotaUpdate>::new())
        }
        _ => Ok(()),
    }
}

fn numbered_member(fields: &mut Rewriter<'_>) -> io::Result<()> {
    fields.keep::<(NodeId, String, String, u64, String, u32)>()?;
    impairment(fields)?;
    fields.keep::<(String, MemberState)>().map(drop)
}

fn impairment(fields: &mut Rewriter<'_>) -> io::Result<()> {
    fields.remove::<u32>().map(drop)
}

fn user(fields: &mut Rewriter<'_>) -> io::Result<()> {
    fields.keep::<String>()?;
    rules(fields)?;
    fields.each(token)
}

fn rules(fields: &mut Rewriter<'_>) -> io::Result<()> {
    fields.keep::<Vec<Bytes>>().map(drop)
}

fn token(fields: &mut Rewriter<'_>) -> io::Result<()> {
    fields.keep::<([u8; 32], u64, Option<u64>)>()?;
    // The next declaration marks its tokens.
    let is_declared = false;
    fields.insert(is_declared)
}

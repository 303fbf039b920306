//! Creates the group of a partition. Each initial voter writes the same first entry before it receives any message, so
//! any majority of them can elect a leader (invariant 8).

use std::time::Duration;

use openraft::EntryPayload;
use rushkv_base::runtime;
use rushkv_base::types::{LogId, ReplicaId};
use rushkv_storage::wal;

use super::{Group, OpenError};
use crate::codec::{encode_entry, encode_vote};
use crate::log::storage::durably;
use crate::types::{Entry, Membership, Vote, raft_log_id};

/// How long the other voters leave the first election to the preferred leader, which saves a transfer.
const HEAD_START: Duration = Duration::from_secs(3);

/// Writes the members of a new group to an empty log, before its replica is opened. Returns whether the log was empty.
pub async fn create_log(log: wal::Log, voters: &[ReplicaId]) -> Result<bool, OpenError> {
    if log.last().is_some() {
        return Ok(false);
    }
    let failed = |error: &dyn std::fmt::Display| OpenError::new(log.key(), error);
    if log.vote().is_none() {
        let vote = encode_vote(&Vote::new(0, log.key().replica.0));
        durably(|done| log.save_vote(vote, done)).await.map_err(|error| failed(&error))?;
    }
    let members: std::collections::BTreeMap<u64, ()> = voters.iter().map(|id| (id.0, ())).collect();
    let payload = EntryPayload::Membership(Membership::from(members));
    let entry = encode_entry(Entry { log_id: raft_log_id(LogId { term: 0, index: 0 }), payload });
    durably(|done| log.append(vec![entry], done)).await.map_err(|error| failed(&error))?;
    Ok(true)
}

impl Group {
    /// Starts the first election of a new group: now if this replica is preferred, or else if no leader appears.
    pub fn start_first_election(&self, is_preferred: bool) {
        if !self.may_lead() {
            return;
        }
        let raft = self.raft.clone();
        raft.runtime_config().elect(is_preferred);
        if is_preferred {
            return self.campaign();
        }

        runtime::spawn(async move {
            drop(
                raft.wait(Some(HEAD_START)).metrics(|now| now.current_leader.is_some(), "first leader").await,
            );
            raft.runtime_config().elect(true);
        });
    }
}

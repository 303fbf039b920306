//! Makes one attempt at a call on another node, within the limit on forwarded calls and the rights of the caller.

use bytes::Bytes;

use super::peers::Hop;
use super::{Router, is_worth_repeating};
use crate::budget::allowance::Allowance;
use crate::budget::forward_limit::CallKind;
use crate::budget::work::Kind;
use crate::budget::{current_user, read_budget};
use crate::error::{Error, Result};
use crate::kv::{self, Outcome, Write};
use crate::request::{Attempt, Consistency, Deadline};
use crate::types::{GroupId, NodeId, PartitionId};

impl Router {
    /// Writes one key on another node. The outer result is an error if the call has to be routed again.
    pub(super) async fn write_remote(
        &self,
        node: NodeId,
        partition: PartitionId,
        write: &Write,
        attempt: Option<Attempt>,
        deadline: Deadline,
    ) -> Result<Result<Outcome>> {
        let _forward = self.forward_limit.reserve(node, CallKind::SingleKey, partition)?;
        let hop = self.hop(node, deadline)?;
        match self.peers.write(hop, write, attempt).await {
            Ok(Some(outcome)) => Ok(Ok(outcome)),
            Ok(None) => {
                let command = kv::encode_command(&kv::Command::Writes(vec![write.clone()]));
                let answer = self
                    .peers
                    .propose(self.hop(node, deadline)?, partition.group(), command, attempt)
                    .await?;
                Ok(self.write_outcome(partition, write, answer))
            }
            Err(error) => Err(self.unless_moved(error, partition, &write.key)),
        }
    }

    pub(super) async fn propose_remote(
        &self,
        node: NodeId,
        group: GroupId,
        command: Bytes,
        attempt: Option<Attempt>,
        deadline: Deadline,
    ) -> Result<Bytes> {
        let (hop, _forward) = match group {
            // Group 0 checks the actor of a command when it applies it.
            GroupId::META => (Hop::new(node, deadline), None),
            GroupId(of) => {
                let forward = self.forward_limit.reserve(node, CallKind::Batch, PartitionId(of - 1))?;
                (self.hop(node, deadline)?, Some(forward))
            }
        };
        self.peers.propose(hop, group, command, attempt).await
    }

    pub(super) async fn read_remote(
        &self,
        node: NodeId,
        partition: PartitionId,
        keys: &[Bytes],
        consistency: Consistency,
        deadline: Deadline,
    ) -> Result<Vec<Result<Option<kv::Record>>>> {
        let forward = |kind, allowance| async move {
            let _forward = self.forward_limit.reserve(node, kind, partition)?;
            self.peers.read(Hop { allowance, ..self.hop(node, deadline)? }, keys.to_vec(), consistency).await
        };
        let records = match keys {
            [key] => {
                let get = |allowance| forward(CallKind::SingleKey, allowance);
                let read = self.allowances.call(Kind::Get, deadline, get).await;
                read.map_err(|error| self.unless_moved(error, partition, key))?
            }
            // The other node counts a batch until it has been sent, and HTTP/2 limits what waits here.
            _ => forward(CallKind::Batch, Allowance::UNLIMITED).await?,
        };
        read_budget::current()(records.iter().flatten().map(|record| record.value.len()).sum())?;
        Ok(records.into_iter().map(Ok).collect())
    }

    /// Checks the rights of the caller again, and returns the terms of a call to `node`.
    pub(super) fn hop(&self, node: NodeId, deadline: Deadline) -> Result<Hop> {
        let users_revision = self.authorize_again()?;
        Ok(Hop { users_revision, user_hash: current_user::hash(), ..Hop::new(node, deadline) })
    }

    /// The other node has looked up the partition of a single key in its own routing table. If the key has moved, the
    /// partition that now holds it may have a different leader, and trying the same node again would not help.
    pub(super) fn unless_moved(&self, error: Error, partition: PartitionId, key: &Bytes) -> Error {
        match is_worth_repeating(&error) && self.view.locate(key).is_ok_and(|(_, now)| now != partition) {
            true => self.view.moved_error(partition, std::iter::once(key)),
            false => error,
        }
    }
}

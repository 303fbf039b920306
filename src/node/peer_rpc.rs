//! Handles requests from other nodes. This node executes or rejects them, and never forwards them.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::future::BoxFuture;

use super::reconcile::plan::Confirmed;
use super::{Attempt, Consistency, Deadline, Node, ScanPage, ScanQuery};
use crate::error::{Error, Reason, Result, excerpt};
use crate::meta::Generations;
use crate::proto::v1;
use crate::raft::{Class, Inbox, Role, Route};
use crate::types::{GroupId, PartitionId};
use crate::{kv, placement};

impl Inbox for Node {
    fn receive(
        &self,
        route: Route,
        class: Class,
        message: Bytes,
    ) -> BoxFuture<'static, std::result::Result<Bytes, String>> {
        let GroupId(number) = route.group;
        if route.group == GroupId::META
            && let Some(local_member) = self.local_member()
        {
            return local_member.meta.receive(route, class, message);
        }
        if number > 0
            && let Some(replica) = self.replica(PartitionId(number - 1))
        {
            // Heartbeats and votes are not checked, because they need no disk space. Group 0 is exempt as well, because
            // it has to keep working and needs very little space.
            if class != Class::Control
                && let Err(why) = self.disk.check_received(message.len())
            {
                return Box::pin(std::future::ready(Err(why)));
            }
            return replica.group.receive(route, class, message);
        }
        let refusal = format!("node \"{}\" has no replica {}", self.options.name, route);
        Box::pin(std::future::ready(Err(refusal)))
    }
}

impl Node {
    /// Returns the transport for messages between nodes.
    pub fn transport(&self) -> &std::sync::Arc<crate::transport::Transport> {
        &self.transport
    }

    pub async fn peer_hello(&self, request: v1::HelloRequest) -> v1::HelloResponse {
        let from = request.from.unwrap_or_default();
        self.learn_addresses(&from);
        self.check_caller(&from).await;
        let replaced =
            self.local_member().is_some_and(|me| me.identity.former_cluster_ids.contains(&from.cluster_id));
        let removed = self.has_removed(&from.node.unwrap_or_default().disk_id);
        v1::HelloResponse { peer_state: Some(self.peer_state()), removed, replaced }
    }

    /// Checks that a request from another node is meant for this node. `number` is the member number in the request, if
    /// it contains one.
    ///
    /// # Errors
    /// Returns [`Reason::Unavailable`] if the request is meant for another member that used to have this address.
    pub fn check_recipient(&self, number: Option<&str>) -> Result<()> {
        let own = self.local_member().map(|local_member| local_member.number().0.to_string());
        if number.is_none() || number == own.as_deref() {
            return Ok(());
        }
        self.require_member()?;
        let message = format!("this address now belongs to another node, \"{}\"", self.options.name);
        Err(Error::new(Reason::Unavailable, message))
    }

    /// # Errors
    /// Returns [`Reason::ClusterRefused`] if this node can't take part in the bootstrap.
    pub async fn peer_prepare(
        self: &std::sync::Arc<Node>,
        bootstrap: v1::Bootstrap,
        replaces: &str,
    ) -> Result<()> {
        // Use a separate task, so that this node finishes persisting the bootstrap even if the caller stops waiting.
        let (node, replaces) = (self.clone(), replaces.to_string());
        let (sender, receiver) = tokio::sync::oneshot::channel();
        self.spawn(async move {
            // Ignore a failed send: if the caller has stopped waiting, it will retry.
            let _ = sender.send(node.accept_bootstrap(bootstrap, &replaces).await);
        });
        receiver.await.unwrap_or_else(|_| Err(Error::new(Reason::ShuttingDown, "the node is stopping")))
    }

    /// # Errors
    /// Returns [`Reason::ClusterRefused`] if this node's cluster can't be dissolved.
    pub async fn peer_dissolve(&self, asked: v1::DissolveRequest, deadline: Deadline) -> Result<()> {
        self.dissolve(asked, deadline).await
    }

    /// # Errors
    /// Returns [`Reason::Moved`] if the partition does not hold all keys of the command. The error names the partition
    /// that does.
    pub async fn peer_propose(
        &self,
        cluster_id: &str,
        group: GroupId,
        command: Bytes,
        attempt: Option<Attempt>,
        deadline: Deadline,
    ) -> Result<Bytes> {
        let _call = self.enter()?;
        self.check_cluster_id(cluster_id)?;
        let answer = self.propose_local(group, command.clone(), attempt, deadline).await;
        let answer = self.routing_metrics.count_refusal(answer)?;
        // If the keys have moved, the caller's routing table is outdated. Only this node can name their new partition.
        if let Some(partition) = group.0.checked_sub(1).map(PartitionId)
            && let Ok(kv::Answer::Moved) = kv::decode_answer(&answer)
            && let Ok(kv::Command::Writes(ops)) = kv::decode_command(&command)
        {
            return Err(self.moved_error(partition, ops.iter().map(|op| &op.key)));
        }
        Ok(answer)
    }

    /// Reads the given keys in order, from one consistent view per partition. Stops when the records fill a message, so
    /// the last keys may have no results.
    pub async fn peer_read_keys(
        &self,
        cluster_id: &str,
        keys: Vec<Bytes>,
        how: Consistency,
        deadline: Deadline,
    ) -> Result<Vec<Option<kv::Record>>> {
        let _call = self.enter()?;
        self.check_cluster_id(cluster_id)?;
        let routing = &self.require_cluster()?.routing;
        let mut parts: BTreeMap<PartitionId, Vec<Bytes>> = BTreeMap::new();
        for key in &keys {
            parts.entry(routing.partition_of(placement::hash(key))).or_default().push(key.clone());
        }
        let mut found = BTreeMap::new();
        for (partition, keys) in parts {
            let read =
                self.routing_metrics.count_refusal(self.read_local(partition, keys, how, deadline).await);
            found.insert(partition, read?.into_iter());
        }
        let mut records = Vec::with_capacity(keys.len());
        for key in &keys {
            let next = found.get_mut(&routing.partition_of(placement::hash(key))).and_then(Iterator::next);
            let Some(record) = next else { break };
            records.push(record?);
        }
        Ok(records)
    }

    pub async fn peer_read_range(
        &self,
        cluster_id: &str,
        partitions: &Generations,
        query: &ScanQuery,
        deadline: Deadline,
    ) -> Result<ScanPage> {
        let _call = self.enter()?;
        self.check_cluster_id(cluster_id)?;
        self.scan_local(partitions, query, deadline).await
    }

    /// Returns the members of a group that this node leads, after a majority has confirmed its leadership.
    pub async fn peer_membership(
        &self,
        cluster_id: &str,
        group: GroupId,
        deadline: Deadline,
    ) -> Result<Confirmed> {
        self.check_cluster_id(cluster_id)?;
        let partition = group.0.checked_sub(1).map(PartitionId).ok_or_else(|| self.no_leader(group))?;
        let replica = self.replica(partition).ok_or_else(|| self.no_leader(group))?;
        let before = replica.group.status();
        self.space(partition, &replica.group, Consistency::Linearizable, deadline).await?;
        // Check that the membership did not change while the leadership was being confirmed.
        let status = replica.group.status();
        let settled = status.role == Role::Leader && status.membership_committed && !status.joint;
        if !settled || (status.term, status.membership) != (before.term, before.membership) {
            return Err(self.no_leader(group));
        }
        let Some(membership) = status.membership else { return Err(self.no_leader(group)) };
        let members = status.voters.iter().chain(&status.learners).copied().collect();
        Ok(Confirmed { members, term: status.term, index: membership.index })
    }

    /// Returns information about this node and the partitions that it leads, and its problems.
    pub fn peer_describe(
        &self,
        cluster_id: &str,
    ) -> Result<(v1::Node, Vec<v1::Partition>, Vec<v1::Problem>)> {
        self.check_cluster_id(cluster_id)?;
        let (node, partitions) = self.describe()?;
        Ok((node, partitions, self.reported_problems()))
    }

    pub(super) fn check_cluster_id(&self, asked: &str) -> Result<()> {
        let local_member = self.local_member().ok_or_else(|| self.no_leader(GroupId::META))?;
        if local_member.identity.cluster_id == asked {
            return Ok(());
        }
        // This tells the other cluster why its member is missing.
        self.require_member()?;
        // The caller may pass this error on to a client, whose request is valid.
        Err(Error::new(
            Reason::Unavailable,
            format!(
                "the request is for cluster {}, but node \"{}\" belongs to cluster {}",
                excerpt(asked),
                self.options.name,
                local_member.identity.cluster_id
            ),
        ))
    }
}

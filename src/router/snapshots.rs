//! Opens, reads and closes the snapshots of clients. The pins of a snapshot stay on the nodes that led its partitions when it was
//! opened. Its id names these nodes, so any node can serve it, and asks all of them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join_all, try_join_all};
use tokio::time::Instant;

use super::leaders::Leaders;
use super::retry::{Rule, is_worth_repeating};
use super::txn::{Part, Transactions};
use crate::budget::Call;
use crate::error::{Error, Reason, Result, refused};
use crate::kv::Record;
use crate::kv::txn::snapshot::{Content, Reading, Scope};
use crate::peer;
use crate::peer::{Handler, Request};
use crate::replicas::Replicas;
use crate::replicas::snapshots::{PinnedRecord, expired};
use crate::request::{KeepSnapshot, SnapshotId};
use crate::runtime::{self, random_id};
use crate::types::{NodeId, PartitionId};

/// How long to wait for a node to close a snapshot. Otherwise, it does so when the snapshot has been idle.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The calls for snapshots that this node has received. [`Scans`](super::scan::Scans) runs their scans.
#[derive(Debug, Clone)]
pub struct Snapshots {
    pub(super) leaders: Arc<Leaders>,
    pub(super) transactions: Arc<Transactions>,
}

/// Removes the pins of an attempt that has not succeeded, also if its client has gone. They would otherwise use up the user's share.
struct Unfinished<'a> {
    snapshots: &'a Snapshots,
    number: Option<u64>,
    call: &'a Call,
}

impl Drop for Unfinished<'_> {
    fn drop(&mut self) {
        let Some((number, cluster)) = self.number.zip(self.snapshots.leaders.view.cluster()) else { return };
        let id = SnapshotId { number, nodes: cluster.state.members.keys().copied().collect() };
        let snapshots = self.snapshots.clone();
        let mut call = self.call.clone();
        call.deadline = Instant::now() + CLOSE_TIMEOUT;
        runtime::spawn(async move { snapshots.close(&id, &call).await });
    }
}

impl Snapshots {
    /// Pins a scope at one instant during this call.
    pub async fn open(&self, scope: Scope, call: &Call) -> Result<SnapshotId> {
        let _running = self.leaders.enter()?;
        self.leaders.repeat(Rule::Range, call, || self.try_to_open(&scope, call)).await
    }

    async fn try_to_open(&self, scope: &Scope, call: &Call) -> Result<SnapshotId> {
        let number = random_id().ok_or_else(|| refused("the operating system has no random numbers"))?;
        let parts = self.parts(scope, number)?;
        let mut unfinished = Unfinished { snapshots: self, number: Some(number), call };
        let pinned = |content| if let Content::Pinned(node) = content { Some(node) } else { None };
        let passed = self.transactions.read_at_instant(&parts, false, pinned, call).await?;

        let mut by_node: BTreeMap<NodeId, BTreeMap<PartitionId, u64>> = BTreeMap::new();
        for (part, (seen, node)) in parts.iter().zip(&passed.contents) {
            by_node.entry(*node).or_default().insert(part.partition, seen.index);
        }
        let id = SnapshotId { number, nodes: by_node.keys().copied().collect() };
        let keep = |(node, indexes)| {
            let keep = KeepSnapshot { id: id.clone(), indexes };
            self.leaders.peers.call(&*self.leaders.replicas, node, peer::KeepPins { keep }, call)
        };
        if try_join_all(by_node.into_iter().map(keep)).await?.contains(&false) {
            return Err(refused("a node has restarted while the snapshot was being opened"));
        }
        unfinished.number = None;
        Ok(id)
    }

    /// Returns a part for each partition that can have keys of the scope.
    fn parts(&self, scope: &Scope, number: u64) -> Result<Vec<Part>> {
        let cluster = self.leaders.view.require_cluster()?;
        let mut generations = cluster.state.generations();
        if let Some(tags) = scope.tags() {
            let needed = Vec::from_iter(tags.into_iter().map(|tag| cluster.routing.partition_of(tag)));
            generations.retain(|partition, _| needed.contains(partition));
        }
        let part = |(partition, generation)| Part {
            partition,
            generation,
            scope: scope.clone(),
            reading: Reading::Pin(number),
        };
        Ok(generations.into_iter().map(part).collect())
    }

    /// Ends a snapshot on the nodes that respond in time.
    pub async fn close(&self, id: &SnapshotId, call: &Call) {
        let call = &call.until(Instant::now() + CLOSE_TIMEOUT);
        let close =
            |node: &NodeId| call_pins(&self.leaders, *node, peer::RemovePins { number: id.number }, call);
        join_all(id.nodes.iter().map(close)).await;
    }

    /// Returns the records of the first keys, at least one, and about as many as fit into a message.
    pub async fn get(&self, id: &SnapshotId, keys: &[Bytes], call: &Call) -> Result<Vec<Option<Record>>> {
        let _running = self.leaders.enter()?;
        let read = || async {
            let call = &call.collecting();
            let request = || peer::GetPinned { id: id.clone(), keys: keys.to_vec() };
            try_join_all(id.nodes.iter().map(|node| call_pins(&self.leaders, *node, request(), call))).await
        };
        merge(self.leaders.repeat(Rule::Range, call, read).await?)
    }
}

/// Runs a request on a node that the id of a snapshot names. If that node is gone, so are its pins, and the client should open a
/// new snapshot at once.
pub(super) async fn call_pins<R: Request>(
    leaders: &Leaders,
    node: NodeId,
    request: R,
    call: &Call,
) -> Result<R::Response>
where
    Replicas: Handler<R>,
{
    let Leaders { view, replicas, peers, .. } = leaders;
    if !view.require_cluster()?.state.members.contains_key(&node) {
        return Err(expired("one of its nodes is not a member of this cluster"));
    }
    let is_gone = |error: &Error| {
        let is_away = view.own_number() != Some(node) && !peers.is_connected(node);
        error.reason == Reason::ShuttingDown || (is_worth_repeating(error) && is_away)
    };
    match peers.call(&**replicas, node, request, call).await {
        Err(error) if is_gone(&error) => Err(expired("one of its nodes has stopped, or can't be reached")),
        result => result,
    }
}

/// Combines the results of all nodes, up to the first key that its node has not read.
fn merge(by_node: Vec<Vec<PinnedRecord>>) -> Result<Vec<Option<Record>>> {
    let mut merged: Vec<PinnedRecord> = Vec::new();
    for results in by_node {
        merged.resize(merged.len().max(results.len()), None);
        for (slot, result) in merged.iter_mut().zip(results) {
            *slot = slot.take().or(result);
        }
    }
    let records: Vec<Option<Record>> = merged.into_iter().map_while(|result| result).collect();
    if records.is_empty() { Err(expired("no node has the partition of a key")) } else { Ok(records) }
}

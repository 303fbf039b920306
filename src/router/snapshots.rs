//! Opens, reads and closes the snapshots of clients. The pins of a snapshot stay on the nodes that led its partitions when it was
//! opened. Its id names these nodes, so any node can serve it, and asks all of them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join_all, try_join_all};
use tokio::time::{Instant, sleep};

use super::leaders::Leaders;
use super::txn::{Part, Transactions, mismatched};
use super::{PAUSE, Target, is_worth_repeating, with_cause};
use crate::budget::Call;
use crate::error::{Error, Reason, Result, refused};
use crate::kv::Record;
use crate::kv::txn::snapshot::{Content, Reading, Scope};
use crate::peer::{PeerRequest, Peers};
use crate::replicas::Replicas;
use crate::replicas::snapshots::{PinnedRecord, expired};
use crate::request::{KeepSnapshot, SnapshotId};
use crate::runtime::{self, random_id};
use crate::types::{NodeId, PartitionId};
use crate::view::ClusterView;

/// How long to wait for a node to close a snapshot. Otherwise, it does so when the snapshot has been idle.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The calls for snapshots that this node has received. [`Scans`](super::scan::Scans) runs their scans.
#[derive(Debug, Clone)]
pub struct Snapshots {
    pub(super) view: Arc<ClusterView>,
    pub(super) replicas: Arc<Replicas>,
    pub(super) peers: Arc<Peers>,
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
        let Some((number, cluster)) = self.number.zip(self.snapshots.view.cluster()) else { return };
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
        let mut previous = None;
        loop {
            match self.try_to_open(&scope, call).await {
                Err(error) if self.is_worth_repeating(&error, call) => previous = Some(error),
                done => return done.map_err(|error| with_cause(error, previous)),
            }
            sleep(PAUSE).await;
        }
    }

    fn is_worth_repeating(&self, error: &Error, call: &Call) -> bool {
        (is_worth_repeating(error) || error.reason == Reason::Moved)
            && Instant::now() + PAUSE < call.deadline
            && !self.leaders.is_closed()
            // A restore takes long, and the client should learn why it waits.
            && self.view.cluster().is_some_and(|cluster| !cluster.state.backups.is_closed())
    }

    async fn try_to_open(&self, scope: &Scope, call: &Call) -> Result<SnapshotId> {
        let number = random_id().ok_or_else(|| refused("the operating system has no random numbers"))?;
        let parts = self.parts(scope, number)?;
        let mut unfinished = Unfinished { snapshots: self, number: Some(number), call };
        let passed = self.transactions.read_at_instant(&parts, false, call).await?;

        let mut by_node: BTreeMap<NodeId, BTreeMap<PartitionId, u64>> = BTreeMap::new();
        for (part, opened) in parts.iter().zip(&passed.opened) {
            let Content::Pinned(node) = opened.content else { return Err(mismatched(part.partition)) };
            by_node.entry(node).or_default().insert(part.partition, opened.seen.index);
        }
        let id = SnapshotId { number, nodes: by_node.keys().copied().collect() };
        let keep = |(node, indexes)| self.keep(node, KeepSnapshot { id: id.clone(), indexes }, call);
        if try_join_all(by_node.into_iter().map(keep)).await?.contains(&false) {
            return Err(refused("a node has restarted while the snapshot was being opened"));
        }
        unfinished.number = None;
        Ok(id)
    }

    /// Returns a part for each partition that can have keys of the scope.
    fn parts(&self, scope: &Scope, number: u64) -> Result<Vec<Part>> {
        let cluster = self.view.require_cluster()?;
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

    async fn keep(&self, node: NodeId, keep: KeepSnapshot, call: &Call) -> Result<bool> {
        match target_of(&self.view, node)? {
            Target::Local => Ok(self.replicas.snapshots.keep(call.user.client(), keep)),
            Target::Remote(node) => self.peers.call(node, &PeerRequest::KeepSnapshot(keep), call).await,
        }
    }

    /// Ends a snapshot on the nodes that respond in time.
    pub async fn close(&self, id: &SnapshotId, call: &Call) {
        let call = &call.until(Instant::now() + CLOSE_TIMEOUT);
        let close = async |node: NodeId| -> Result<()> {
            match target_of(&self.view, node)? {
                Target::Local => self.replicas.snapshots.close(call.user.client(), id.number),
                Target::Remote(node) => {
                    self.peers.call(node, &PeerRequest::CloseSnapshot(id.number), call).await?
                }
            }
            Ok(())
        };
        join_all(id.nodes.iter().copied().map(close)).await;
    }

    /// Returns the records of the first keys, at least one, and about as many as fit into a message.
    pub async fn get(&self, id: &SnapshotId, keys: &[Bytes], call: &Call) -> Result<Vec<Option<Record>>> {
        let _running = self.leaders.enter()?;
        loop {
            let call = &call.collecting();
            match try_join_all(id.nodes.iter().map(|node| self.get_at(*node, id, keys, call))).await {
                Err(error) if self.is_worth_repeating(&error, call) => sleep(PAUSE).await,
                found => return merge(found?),
            }
        }
    }

    async fn get_at(
        &self,
        node: NodeId,
        id: &SnapshotId,
        keys: &[Bytes],
        call: &Call,
    ) -> Result<Vec<PinnedRecord>> {
        let Target::Remote(node) = target_of(&self.view, node)? else {
            return self.replicas.read_pinned(id, keys.to_vec(), call).await;
        };
        let request = PeerRequest::GetPinned { id: id.clone(), keys: keys.to_vec() };
        let found = self.peers.call::<Vec<PinnedRecord>>(node, &request, call).await;
        let found = found.map_err(|error| error_of_pins(&self.peers, node, error))?;
        call.reserve(found.iter().flatten().flatten().map(|record| record.value.len()).sum())?;
        Ok(found)
    }
}

/// Returns where to send a request for a node that the id of a snapshot names.
pub(super) fn target_of(view: &ClusterView, node: NodeId) -> Result<Target> {
    if !view.require_cluster()?.state.members.contains_key(&node) {
        return Err(expired("one of its nodes is not a member of this cluster"));
    }
    let is_local = view.local_member().is_some_and(|member| member.number() == node);
    Ok(if is_local { Target::Local } else { Target::Remote(node) })
}

/// Converts the error of a node that has pins. If it is gone, so are they, and the client should open a new snapshot at once.
pub(super) fn error_of_pins(peers: &Peers, node: NodeId, error: Error) -> Error {
    match error.reason == Reason::ShuttingDown || is_worth_repeating(&error) && !peers.is_connected(node) {
        true => expired("one of its nodes has stopped, or can't be reached"),
        false => error,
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

//! Stale reads. Every replica can serve them, so they work without a majority.
//!
//! A read asks the replicas in turn: first the one on this node, then those on connected nodes, then all others. If a
//! replica fails or is slow, the read also asks the next one. A slow replica can still respond until the deadline.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use rushkv_protocol::error::missing_partitions;
use tokio::time::{Instant, sleep_until};

use super::retry::is_worth_repeating;
use super::scan::{Scans, scan_request};
use crate::budget::Call;
use crate::error::{Error, Reason, Result};
use crate::meta::Generations;
use crate::peer;
use crate::peer::reply::KeyResults;
use crate::placement::{self, RoutingTable};
use crate::request::{Deadline, Rest, ScanPage, ScanQuery};
use crate::router::leaders::Leaders;
use crate::types::{NodeId, PartitionId};
use crate::view::Cluster;

/// How long to wait for a replica before asking the next one, too. Healthy replicas respond within milliseconds.
const SLOW_AFTER: Duration = Duration::from_millis(500);

/// Maximum number of partitions in the error of a scan. The error must fit into the headers of a response.
const MISSING_MAX: usize = 256;

impl Leaders {
    /// Sends a read to the replicas of a partition until one of them can read all keys.
    pub(super) async fn call_replicas(&self, request: peer::Get, call: &Call) -> Result<KeyResults> {
        let partition = request.partition;
        let attempt = |node| {
            self.metrics.count_attempt(self.view.own_number() == Some(node));
            self.peers.call(&*self.replicas, node, request.clone(), call)
        };
        let read = read_in_turn(&self.replica_targets(partition), call.deadline, attempt).await;
        read.unwrap_or_else(|| Err(self.view.no_leader(partition.group())))
    }

    /// Returns the replicas that can serve a stale read of a partition, in the order in which to try them.
    fn replica_targets(&self, partition: PartitionId) -> Vec<NodeId> {
        let others = self.other_holders(partition.group()).unwrap_or_default();
        let local = self.replicas.replica(partition).and(self.view.own_number());
        order_targets(local, others, |node| self.peers.is_connected(node))
    }
}

impl Scans {
    /// Reads the pages of a stale scan. Together, they contain every partition once. `cluster` must be the one that
    /// `partitions` comes from.
    ///
    /// # Errors
    /// Returns [`missing_partitions`] if no replica of some partitions can be read before the deadline.
    pub(super) async fn scan_replicas(
        &self,
        cluster: &Cluster,
        partitions: Generations,
        query: &ScanQuery,
        call: &Call,
    ) -> Result<Vec<ScanPage>> {
        let targets =
            partitions.keys().map(|partition| (*partition, self.leaders.replica_targets(*partition).into()));
        let targets = targets.collect();
        let attempt = |target: NodeId, partitions: Generations| async move {
            let page = self
                .leaders
                .peers
                .call(&*self.leaders.replicas, target, scan_request(&partitions, query), call)
                .await;
            (target, partitions, page)
        };
        scan_in_turn(partitions, targets, &cluster.routing, call.deadline, attempt).await
    }
}

/// Sends a read to the first target, and to the next one whenever a target has failed or is slow, until one of them can
/// read all keys. Returns `None` if there is no target.
async fn read_in_turn<F>(
    targets: &[NodeId],
    deadline: Deadline,
    attempt: impl Fn(NodeId) -> F,
) -> Option<Result<KeyResults>>
where
    F: Future<Output = Result<KeyResults>>,
{
    let mut best: Option<Result<KeyResults>> = None;
    let (mut unasked, mut attempts) = (targets.iter().copied(), FuturesUnordered::new());
    loop {
        attempts.extend(unasked.next().map(&attempt));
        let next_attempt = next_attempt_at(Instant::now(), deadline, unasked.len());
        let result = tokio::select! {
            biased;
            result = attempts.next() => match result {
                Some(result) => result,
                None => return best,
            },
            () = sleep_until(next_attempt), if unasked.len() > 0 => continue,
        };
        let is_final = match &result {
            Ok(records) => records.iter().all(Result::is_ok),
            Err(error) => !may_succeed_elsewhere(error),
        };
        // If no replica can read all keys, some of the records are better than none.
        if result.is_ok() || !matches!(best, Some(Ok(_))) {
            best = Some(result);
        }
        if is_final {
            return best;
        }
    }
}

/// Reads each partition from its first target, and also from the next one whenever a target has failed or is slow. Each
/// attempt reads all partitions with the same target. The pages together contain every partition once.
async fn scan_in_turn<F>(
    mut unread: Generations,
    mut targets: BTreeMap<PartitionId, VecDeque<NodeId>>,
    routing: &RoutingTable,
    deadline: Deadline,
    attempt: impl Fn(NodeId, Generations) -> F,
) -> Result<Vec<ScanPage>>
where
    F: Future<Output = (NodeId, Generations, Result<ScanPage>)>,
{
    let (mut pages, mut attempts) = (Vec::new(), FuturesUnordered::new());
    let mut overloaded: BTreeMap<PartitionId, Error> = BTreeMap::new();
    // The partitions to request from their next targets.
    let mut due: Vec<PartitionId> = unread.keys().copied().collect();
    while !unread.is_empty() {
        let mut parts: BTreeMap<NodeId, Generations> = BTreeMap::new();
        for partition in due.drain(..) {
            let Some(generation) = unread.get(&partition) else { continue };
            if let Some(target) = targets.get_mut(&partition).and_then(VecDeque::pop_front) {
                parts.entry(target).or_default().insert(partition, *generation);
            }
        }
        attempts.extend(parts.into_iter().map(|(target, partitions)| attempt(target, partitions)));
        let unasked = unread.keys().filter_map(|partition| targets.get(partition)).map(VecDeque::len).max();
        let unasked = unasked.unwrap_or(0);
        let (target, partitions, page) = tokio::select! {
            biased;
            ended = attempts.next() => match ended {
                Some(ended) => ended,
                None => break,
            },
            () = sleep_until(next_attempt_at(Instant::now(), deadline, unasked)) => {
                if unasked == 0 {
                    break;
                }
                due.extend(unread.keys());
                continue;
            }
        };
        match page {
            Ok(mut page) => {
                if !partitions.keys().all(|partition| unread.contains_key(partition)) {
                    // The next target has already responded for some of the partitions.
                    let is_unread =
                        |key: &[u8]| unread.contains_key(&routing.partition_of(placement::hash(key)));
                    page.rest = page.end().cloned().map_or(Rest::None, Rest::After);
                    page.records.retain(|(key, _)| is_unread(key));
                }
                unread.retain(|partition, _| !partitions.contains_key(partition));
                pages.push(page);
            }
            Err(error) if may_succeed_elsewhere(&error) => {
                // Only the failed partitions need another target.
                for partition in partitions.keys() {
                    targets.entry(*partition).or_default().push_front(target);
                }
                for partition in failed_partitions(&partitions, &error) {
                    targets.entry(partition).or_default().pop_front();
                    if error.reason == Reason::Overloaded {
                        overloaded.insert(partition, error.clone());
                    }
                }
                due.extend(partitions.keys());
            }
            Err(error) => return Err(error),
        }
    }
    if unread.is_empty() {
        return Ok(pages);
    }
    // Partitions on an overloaded node are not missing: the caller can read them a little later.
    if let Some(error) = unread.keys().find_map(|partition| overloaded.remove(partition)) {
        return Err(error);
    }
    let missing: Vec<u32> = unread.keys().take(MISSING_MAX).map(|partition| partition.0).collect();
    Err(missing_partitions(&missing))
}

/// Returns the targets for a partition that has replicas on `others`, and perhaps on this node.
fn order_targets(
    local: Option<NodeId>,
    mut others: Vec<NodeId>,
    is_connected: impl Fn(NodeId) -> bool,
) -> Vec<NodeId> {
    others.sort_by_cached_key(|node| !is_connected(*node));
    local.into_iter().chain(others).collect()
}

/// Returns the partitions that an error is about: the one that it names, or all if it names none, for example because
/// the node could not be reached.
fn failed_partitions(partitions: &Generations, error: &Error) -> Vec<PartitionId> {
    match partitions.keys().find(|partition| Some(**partition) == error.partition) {
        Some(partition) => vec![*partition],
        None => partitions.keys().copied().collect(),
    }
}

/// Returns when to ask the next replica if none responds before then. Returns the deadline if no replica is left to ask
/// (`unasked` is 0).
fn next_attempt_at(now: Instant, deadline: Deadline, unasked: usize) -> Instant {
    if unasked == 0 {
        return deadline;
    }
    // If there is little time, each replica gets an equal share of it.
    let attempts = u32::try_from(unasked + 1).unwrap_or(u32::MAX);
    now + SLOW_AFTER.min(deadline.saturating_duration_since(now) / attempts)
}

/// Returns whether another replica may be able to serve the read. A new replica without data returns [`Reason::Moved`].
fn may_succeed_elsewhere(error: &Error) -> bool {
    is_worth_repeating(error)
        || matches!(
            error.reason,
            Reason::Moved | Reason::DeadlineExceeded | Reason::ReplicaCorrupted | Reason::Overloaded
        )
}

#[cfg(test)]
mod tests {
    use rushkv_protocol::error::MISSING_PARTITIONS;
    use tokio::time::sleep;

    use super::*;
    use crate::kv;
    use crate::replicas::serve::errors::with_partition;

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);

    #[test]
    fn the_local_replica_comes_first_and_disconnected_nodes_come_last() {
        let others = || [4, 2, 5, 3].map(NodeId).to_vec();
        let is_connected = |node: NodeId| node == NodeId(2) || node == NodeId(3);
        assert_eq!(order_targets(None, others(), is_connected), [2, 3, 4, 5].map(NodeId));
        assert_eq!(order_targets(Some(NodeId(9)), others(), is_connected), [9, 2, 3, 4, 5].map(NodeId));
    }

    #[test]
    fn only_the_partition_that_an_error_names_has_failed() {
        let partitions = Generations::from([1, 2, 3].map(|id| (PartitionId(id), 1)));
        let error = Error::new(Reason::ReplicaCorrupted, "corrupted");
        let failed = |error: Error| failed_partitions(&partitions, &error);
        assert_eq!(failed(with_partition(error.clone(), PartitionId(2))), [PartitionId(2)]);
        assert_eq!(failed(with_partition(error.clone(), PartitionId(7))).len(), 3);
        assert_eq!(failed(error).len(), 3);
    }

    #[tokio::test]
    async fn other_replicas_are_read_after_corrupted_records_and_overloaded_nodes() {
        let corrupted = Error::new(Reason::ReplicaCorrupted, "corrupted");
        let overloaded = Error::new(Reason::Overloaded, "overloaded");
        let partial: Result<KeyResults> = Ok(vec![Ok(None), Err(corrupted)]);
        let complete: Result<KeyResults> = Ok(vec![Ok(None), Ok(None)]);
        let results = [partial.clone(), Err(overloaded), complete.clone()];
        let targets = [1, 2, 3].map(NodeId);
        let deadline = Instant::now() + Duration::from_secs(30);
        let attempt = |target: NodeId| {
            let at = targets.iter().position(|one| *one == target).unwrap();
            std::future::ready(results[at].clone())
        };
        assert_eq!(read_in_turn(&targets, deadline, attempt).await, Some(complete));
        assert_eq!(read_in_turn(&targets[..2], deadline, attempt).await, Some(partial));
        assert_eq!(read_in_turn(&[], deadline, attempt).await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_replica_can_respond_until_the_deadline() {
        let read = |seconds: [u64; 2]| async move {
            let attempt = |target: NodeId| async move {
                sleep(Duration::from_secs(seconds[usize::from(target == B)])).await;
                Ok(vec![Ok(None)])
            };
            let started = Instant::now();
            let result = read_in_turn(&[A, B], started + Duration::from_secs(5), attempt).await;
            (result, started.elapsed().as_secs())
        };
        let found: Option<Result<KeyResults>> = Some(Ok(vec![Ok(None)]));
        assert_eq!(read([4, 60]).await, (found.clone(), 4));
        assert_eq!(read([60, 0]).await, (found, 0), "a replica that hangs delays the read only briefly");
    }

    /// Scans partition 0, which has replicas at A and B, and partition 1, which has only one at A. Each partition has
    /// one record. Returns each record's partition and its node's response time, along with the duration of the scan.
    /// All times are in seconds.
    async fn scan(seconds: [u64; 2], more: bool) -> (Result<Vec<(u32, u64)>>, u64) {
        let routing = RoutingTable::equal(2);
        let partition_of = |key: &str| routing.partition_of(placement::hash(key.as_bytes()));
        let key_of = |partition: PartitionId| {
            let mut keys = (0..100).map(|number| number.to_string());
            keys.find(|key| partition_of(key) == partition).unwrap()
        };
        let keys = [0, 1].map(|id| key_of(PartitionId(id)));
        let attempt = |target: NodeId, partitions: Generations| {
            let version = seconds[usize::from(target == B)];
            let record = kv::Record {
                value: "".into(),
                version,
                create_revision: 1,
                mod_revision: 1,
                etag: Default::default(),
                expiry: 0,
            };
            let records = partitions.keys().map(|id| (keys[id.0 as usize].clone().into(), record.clone()));
            let page = ScanPage {
                records: records.collect(),
                rest: if more { Rest::AfterLastRecord } else { Rest::None },
            };
            async move {
                sleep(Duration::from_secs(version)).await;
                (target, partitions, Ok(page))
            }
        };
        let partitions = Generations::from([0, 1].map(|id| (PartitionId(id), 1)));
        let targets = [vec![A, B], vec![A]].map(VecDeque::from);
        let targets = [0, 1].map(PartitionId).into_iter().zip(targets).collect();
        let started = Instant::now();
        let deadline = started + Duration::from_secs(5);
        let pages = scan_in_turn(partitions, targets, &routing, deadline, attempt).await;
        let found = |(key, record): (bytes::Bytes, kv::Record)| {
            (routing.partition_of(placement::hash(&key)).0, record.version)
        };
        let records = pages.map(|pages| pages.into_iter().flat_map(|page| page.records).map(found).collect());
        (records, started.elapsed().as_secs())
    }

    #[tokio::test(start_paused = true)]
    async fn a_scan_waits_for_slow_replicas_and_contains_each_partition_once() {
        assert_eq!(scan([4, 60], false).await, (Ok(vec![(0, 4), (1, 4)]), 4));
        assert_eq!(scan([4, 1], false).await, (Ok(vec![(0, 1), (1, 4)]), 4));
        assert_eq!(scan([4, 1], true).await, (Ok(vec![(0, 1), (1, 4)]), 4));
        let (records, elapsed) = scan([60, 1], false).await;
        assert_eq!((&*records.unwrap_err().metadata[MISSING_PARTITIONS], elapsed), ("1", 5));
    }

    #[test]
    fn every_replica_is_asked_before_the_deadline() {
        let now = Instant::now();
        let deadline = now + Duration::from_secs(30);
        assert_eq!(next_attempt_at(now, deadline, 2), now + SLOW_AFTER);
        assert_eq!(next_attempt_at(now, deadline, 0), deadline);
        assert_eq!(next_attempt_at(now, now + SLOW_AFTER, 1), now + SLOW_AFTER / 2);
        assert_eq!(next_attempt_at(deadline, now, 3), deadline, "no time is left");
    }
}

//! Shows who causes the load, and why calls were slow. Each node keeps the last seconds of its [`Traffic`], and the node that
//! is asked merges them.

mod merge;

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::error::Result;
use crate::peer;
use crate::peer::Peers;
use crate::placement::RoutingTable;
use crate::proto::v1;
use crate::replicas::{Local, Replicas};
use crate::traffic::{Period, SAMPLE_RATE, SlowCall, Traffic};
use crate::view::ClusterView;
use merge::{SLOW_CALLS_MAX, calls_of, merge};

/// The rates are means over this many periods of a second.
const PERIODS: usize = 10;

/// How many keys and partitions are shown. A node reports more keys, because one can be hot only in the sum.
const ROWS_MAX: usize = 20;
const KEYS_PER_NODE_MAX: usize = 2 * ROWS_MAX;

/// A key with fewer samples may have had a single call.
const SAMPLES_MIN: f64 = 1.5;

/// How many slow calls are kept and logged in each period, and for how long they are shown.
const SLOW_CALLS_PER_PERIOD: usize = 5;
const SLOW_CALL_AGE_MAX: Duration = Duration::from_secs(300);

const REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// Any user may ask, so a node collects the reports of the others at most this often. The callers that wait share the result.
const SURVEY_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub struct Top {
    pub traffic: Traffic,
    view: Arc<ClusterView>,
    replicas: Arc<Replicas>,
    peers: Arc<Peers>,
    history: Mutex<History>,
    /// The last report on the cluster, and when it was begun.
    survey: tokio::sync::Mutex<Option<(Instant, v1::TopResponse)>>,
}

/// All lists start with the newest item.
#[derive(Debug, Default)]
struct History {
    periods: VecDeque<Period>,
    /// The time and the [fsyncs](crate::wal::Wal::fsyncs) at the end of each period, and at the start of the oldest.
    marks: VecDeque<(Instant, (u64, f64))>,
    slow_calls: VecDeque<(Instant, v1::SlowCall)>,
}

impl Top {
    pub(crate) fn new(
        local: &Local,
        peers: Arc<Peers>,
        registry: &prometheus::Registry,
    ) -> prometheus::Result<Top> {
        let traffic = Traffic::register(registry)?;
        Ok(Top {
            traffic,
            view: local.view.clone(),
            replicas: local.replicas.clone(),
            peers,
            history: Mutex::default(),
            survey: tokio::sync::Mutex::default(),
        })
    }

    /// Ends a period, and logs its slowest calls. Called once a second.
    pub(crate) fn tick(&self) {
        let mut history = self.history.lock();
        let mut period = self.traffic.end_period();
        period.slow_calls.sort_by_key(|slow| Reverse(slow.call.total_ms));
        for slow in std::mem::take(&mut period.slow_calls).into_iter().take(SLOW_CALLS_PER_PERIOD) {
            let call = self.describe(slow);
            log(&call);
            history.slow_calls.push_front((Instant::now(), call));
        }
        history.slow_calls.truncate(SLOW_CALLS_MAX);
        history.slow_calls.retain(|(at, _)| at.elapsed() < SLOW_CALL_AGE_MAX);
        history.periods.push_front(period);
        history.periods.truncate(PERIODS);
        history.marks.push_front((Instant::now(), self.replicas.wal.fsyncs()));
        history.marks.truncate(PERIODS + 1);
    }

    fn describe(&self, SlowCall { call, key, peer }: SlowCall) -> v1::SlowCall {
        v1::SlowCall {
            partition: key
                .as_ref()
                .zip(self.view.cluster())
                .map(|(key, cluster)| cluster.routing.partition_of(key.hash).0),
            key: key.map(|key| key.start),
            node: peer.map_or_else(|| self.view.name().into(), |peer| self.view.member_name(peer)),
            ..call
        }
    }

    /// Describes the calls that this node has received, and names it as the leader of its partitions.
    pub fn of_node(&self) -> v1::TopResponse {
        let mut top = v1::TopResponse::default();
        let history = self.history.lock();
        let (Some(cluster), Some((end, after)), Some((start, before))) =
            (self.view.cluster(), history.marks.front(), history.marks.back())
        else {
            return top;
        };
        let seconds = (*end - *start).as_secs_f64().max(1.0);
        history.periods.iter().for_each(|period| add_rows(&mut top, period, seconds, &cluster.routing));
        top.slow_calls.extend(history.slow_calls.iter().map(|(_, call)| call.clone()));
        top.slow_calls.extend(self.traffic.newest_slow_calls().into_iter().map(|slow| self.describe(slow)));

        let name = self.view.name();
        for (partition, _) in self.replicas.all().iter().filter(|(_, replica)| replica.group.leads()) {
            top.partitions.push(v1::PartitionLoad {
                partition: partition.0,
                leader: name.into(),
                calls_per_second: 0.0,
            });
        }
        let mean = (after.0 > before.0).then(|| (after.1 - before.1) / (after.0 - before.0) as f64);
        let hanging = self.replicas.wal.writer_blocked_for().map(|time| time.as_secs_f64());
        top.nodes.push(v1::NodeLoad {
            node: name.into(),
            is_reachable: true,
            calls_per_second: top.users.iter().fold(0.0, |sum, user| sum + user.calls_per_second),
            fsync_ms: mean.into_iter().chain(hanging).reduce(f64::max).map(|seconds| seconds * 1000.0),
        });
        drop(history);
        merge(&mut top);
        top.keys.retain(|key| calls_of(key) * seconds > SAMPLES_MIN * SAMPLE_RATE as f64);
        top.keys.truncate(KEYS_PER_NODE_MAX);
        top
    }

    /// Describes the calls of the whole cluster. The caller has to hide the keys that its user may not read.
    pub async fn of_cluster(&self) -> Result<v1::TopResponse> {
        let asked = Instant::now();
        let mut last = self.survey.lock().await;
        match &*last {
            Some((began, top)) if *began > asked && !top.nodes.is_empty() => return Ok(top.clone()),
            Some((began, _)) => tokio::time::sleep_until(*began + SURVEY_INTERVAL).await,
            None => {}
        }
        // A caller that gives up leaves its time behind, so that it can't start the next survey early.
        let (_, top) = last.insert((Instant::now(), v1::TopResponse::default()));
        *top = self.ask_all().await?;
        Ok(top.clone())
    }

    async fn ask_all(&self) -> Result<v1::TopResponse> {
        let state = self.view.metadata()?;
        let deadline = Instant::now() + REPORT_TIMEOUT;
        let reports =
            self.peers.ask_others(&state, peer::Top {}, deadline).await.into_iter().map(|(node, report)| {
                let missing =
                    v1::NodeLoad { node: state.members[&node].name.clone(), ..v1::NodeLoad::default() };
                report.unwrap_or(v1::TopResponse { nodes: vec![missing], ..v1::TopResponse::default() })
            });
        let mut top = self.of_node();
        for v1::TopResponse { users, keys, partitions, slow_calls, nodes } in reports {
            top.users.extend(users);
            top.keys.extend(keys);
            top.partitions.extend(partitions);
            top.slow_calls.extend(slow_calls);
            top.nodes.extend(nodes);
        }
        merge(&mut top);
        top.keys.truncate(ROWS_MAX);
        top.partitions.retain(|partition| partition.calls_per_second > 0.0);
        top.partitions.truncate(ROWS_MAX);
        Ok(top)
    }
}

/// Adds what a period contributes to the rates over `seconds`.
fn add_rows(top: &mut v1::TopResponse, period: &Period, seconds: f64, routing: &RoutingTable) {
    for (user, counts) in &period.users {
        let [calls, errors, received, sent, keys] = counts.map(|count| count as f64 / seconds);
        top.users.push(v1::UserLoad {
            user: user.to_string(),
            calls_per_second: calls,
            errors_per_second: errors,
            received_bytes_per_second: received,
            sent_bytes_per_second: sent,
            keys_per_second: keys,
        });
    }
    let estimate = |samples: u32| f64::from(samples) * SAMPLE_RATE as f64 / seconds;
    top.keys.extend(period.samples.keys.0.iter().map(|(key, samples)| v1::KeyLoad {
        key: Some(key.start.clone()),
        partition: if key.is_prefix { 0 } else { routing.partition_of(key.hash).0 },
        is_prefix: key.is_prefix,
        reads_per_second: estimate(samples.reads),
        writes_per_second: estimate(samples.writes),
        user: samples.user.to_string(),
    }));
    top.partitions.extend(period.samples.hashes.iter().map(|(hash, samples)| v1::PartitionLoad {
        partition: routing.partition_of(*hash).0,
        leader: String::new(),
        calls_per_second: estimate(*samples),
    }));
}

/// Leaves out the key, which the readers of the log may not be allowed to see.
fn log(call: &v1::SlowCall) {
    let error = Some(&call.error).filter(|reason| !reason.is_empty());
    tracing::info!(
        user = call.user,
        method = call.method,
        partition = call.partition,
        node = call.node,
        total_ms = call.total_ms,
        queue_ms = call.queue_ms,
        lock_ms = call.lock_ms,
        disk_ms = call.disk_ms,
        replication_ms = call.replication_ms,
        error,
        "slow call"
    );
}

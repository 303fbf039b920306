//! Follows the members and the partitions of the cluster in the background.
//!
//! From its first call for data on, a client keeps one stream open, on which a node reports each change. So it knows the present
//! nodes even if it only watches, or makes no call for a long time.

use std::pin::pin;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use futures_util::future::{Either, select};
use rushkv_protocol::backoff::{Backoff, jittered};
use rushkv_protocol::error::{Error, Reason, Result};
use rushkv_protocol::limits::WATCH_DEADLINE_MAX;
use rushkv_protocol::proto::v1;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::Streaming;

use super::call::{Caller, Kind};
use super::endpoints::Endpoint;
use super::telemetry::FailureLog;
use super::{Inner, cluster_client};

/// Timeout for the first message of a stream.
const OPEN_TIMEOUT: Duration = Duration::from_secs(3);

/// The first and the longest pause between two streams. For each of them, a node has to contact all others.
const PAUSE_FIRST: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(8);

/// The task that follows the topology. It ends with the client.
#[derive(Debug, Default)]
pub(super) struct Follower {
    /// The endpoint that has last shown the client's table to be outdated.
    better_source: watch::Sender<Option<Arc<Endpoint>>>,
    task: OnceLock<JoinSet<()>>,
}

impl Follower {
    /// Moves the stream to an endpoint that knows a newer topology. The node of the present one may be cut off.
    pub(super) fn prefer(&self, endpoint: &Arc<Endpoint>) {
        self.better_source.send_replace(Some(endpoint.clone()));
    }
}

/// Starts to follow the topology at an endpoint that has just responded, unless the client already does.
pub(super) fn follow(inner: &Arc<Inner>, first: &Arc<Endpoint>) {
    if inner.pool.follows_hints {
        inner.topology.task.get_or_init(|| {
            let mut task = JoinSet::new();
            task.spawn(run(Arc::downgrade(inner), first.clone(), inner.topology.better_source.subscribe()));
            task
        });
    }
}

/// Retries after all errors. Calls work without a table, because nodes forward them.
async fn run(
    client: Weak<Inner>,
    mut source: Arc<Endpoint>,
    mut better: watch::Receiver<Option<Arc<Endpoint>>>,
) {
    let mut backoff = Backoff::new(PAUSE_FIRST, PAUSE_MAX);
    let mut failures = FailureLog::new("following the topology");
    loop {
        let stream = open(&client, &source).await;
        backoff.record(stream.is_ok());
        failures.record(&stream);
        better.mark_unchanged();
        let is_outdated = match stream {
            Ok(stream) => {
                matches!(select(pin!(read(&client, stream)), pin!(better.changed())).await, Either::Right(_))
            }
            Err(_) => false,
        };
        sleep(jittered(backoff.delay())).await;

        let Some(inner) = client.upgrade() else { return };
        let hinted = better.borrow().clone().filter(|_| is_outdated);
        let others = || inner.pool.pick(std::slice::from_ref(&source));
        source =
            hinted.or_else(others).or_else(|| inner.pool.pick(&[])).unwrap_or_else(|| inner.pool.fallback());
    }
}

/// Opens a stream, and applies its first message.
async fn open(client: &Weak<Inner>, source: &Arc<Endpoint>) -> Result<Streaming<v1::Topology>> {
    let missing = || Error::new(Reason::Unavailable, "no valid topology has arrived");
    let deadline = Instant::now() + OPEN_TIMEOUT;
    let send = |channel, request| async move { cluster_client(channel).watch_topology(request).await };
    let inner = &client.upgrade().ok_or_else(missing)?;
    let request = v1::WatchTopologyRequest {};
    let opened =
        Caller::new(inner).attempt(Kind::Read, source, &request, WATCH_DEADLINE_MAX, deadline, &send).await;
    let mut stream = opened.map_err(|failed| failed.error)?.into_inner();
    let Ok(Ok(Some(topology))) = timeout_at(deadline, stream.message()).await else { return Err(missing()) };
    apply(inner, topology).then_some(stream).ok_or_else(missing)
}

async fn read(client: &Weak<Inner>, mut stream: Streaming<v1::Topology>) {
    while let Ok(Some(topology)) = stream.message().await {
        if !client.upgrade().is_some_and(|inner| apply(&inner, topology)) {
            return;
        }
    }
}

/// Returns false if the topology is invalid, or belongs to a cluster that the client has left.
fn apply(inner: &Inner, topology: v1::Topology) -> bool {
    let is_valid = inner.routes.replace(&topology, &inner.pool).is_ok();
    if is_valid {
        inner.revisions.learn_all(&topology);
    }
    is_valid
}

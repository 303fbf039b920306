//! Decides which cluster a client uses. Its endpoints can lead to several: a node may have started on an empty disk, or
//! the old members may have returned after a recovery.
//!
//! A new client asks all its endpoints. From then on, every call names the cluster, and nodes of other clusters reject it.
//! The client asks again only when its cluster seems to be gone, and then moves only to one that was restored or recovered
//! from it. Any other would report its keys as absent.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use rushkv_protocol::error::{Error, Reason, Result};
use rushkv_protocol::proto::v1;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout_at};
use tracing::warn;

use crate::Inner;
use crate::endpoints::Endpoint;

/// How long a new client waits for its other endpoints after the first one has responded.
const GRACE: Duration = Duration::from_millis(250);

/// Minimum time between two discoveries.
const INTERVAL: Duration = Duration::from_millis(200);

type Finished = (Instant, Result<()>);

/// The state of a client's discovery.
#[derive(Debug, Default)]
pub(super) struct Discovery {
    /// Whether calls may start without a discovery.
    is_done: AtomicBool,
    /// Whether the only endpoint is being asked for its cluster.
    is_asking: AtomicBool,
    /// When the last discovery ended, and its result. Locked during a discovery.
    last: Arc<Mutex<Option<Finished>>>,
}

impl Discovery {
    pub(super) fn is_done(&self) -> bool {
        self.is_done.load(Ordering::Relaxed)
    }
}

/// Learns the cluster of a client's only endpoint, which has just served a call. This happens in the background, so that
/// the first call does not need two round trips.
pub(super) fn learn_cluster(inner: &Arc<Inner>, endpoint: &Arc<Endpoint>) {
    if inner.discovery.is_asking.swap(true, Ordering::Relaxed) {
        return;
    }
    let (inner, endpoint) = (inner.clone(), endpoint.clone());
    tokio::spawn(async move {
        match endpoint.identify().await {
            Some(served) if inner.pool.cluster().is_none() => inner.pool.adopt(&served.cluster_id, |_| true),
            Some(_) => {}
            None => sleep(INTERVAL).await,
        }
        inner.discovery.is_asking.store(false, Ordering::Relaxed);
    });
}

/// Runs a discovery, or shares the result of a recent one.
///
/// # Errors
///
/// Fails if the endpoints serve different clusters, none of which is the client's, or if the deadline expires.
pub(super) async fn discover(inner: &Arc<Inner>, deadline: Instant) -> Result<()> {
    let grace = GRACE.min(deadline.saturating_duration_since(Instant::now()) / 4);
    let discovered = async {
        let mut last = inner.discovery.last.clone().lock_owned().await;
        if let Some((_, result)) = last.as_ref().filter(|(at, _)| at.elapsed() < INTERVAL) {
            return result.clone();
        }
        // Use a task, so that a discovery ends even if every call has a shorter timeout.
        let inner = inner.clone();
        let task = tokio::spawn(async move {
            let result = choose(&inner, grace).await;
            *last = Some((Instant::now(), result.clone()));
            result
        });
        task.await.map_err(|error| Error::new(Reason::Unavailable, error.to_string()))?
    };
    timeout_at(deadline, discovered).await.unwrap_or_else(|_| {
        let message = format!("{}: no response before the deadline", inner.pool.names.join(", "));
        Err(Error::new(Reason::DeadlineExceeded, message).with(rushkv_protocol::error::UNREACHED, true))
    })
}

async fn choose(inner: &Inner, grace: Duration) -> Result<()> {
    let (pool, is_done) = (&inner.pool, &inner.discovery.is_done);
    pool.resolve().await;
    let (endpoints, own, started) = (pool.all(), pool.cluster(), Instant::now());
    if endpoints.len() == 1 && own.is_none() {
        // There is nothing to compare. See `learn_cluster`.
        is_done.store(true, Ordering::Relaxed);
        return Ok(());
    }
    let mut answers: FuturesUnordered<_> =
        endpoints.iter().map(|endpoint| async move { (endpoint, endpoint.identify().await) }).collect();
    let mut clusters: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    // Each request has a timeout. A client waits for all of them before it leaves its cluster.
    let mut until = started + 2 * inner.settings.connect_timeout;
    while let Ok(Some((endpoint, served))) = timeout_at(until, answers.next()).await {
        let Some(v1::IdentifyResponse { cluster_id: id, ancestors, .. }) = served else { continue };
        if own.as_ref() == Some(&id) {
            endpoint.mark_healthy();
            is_done.store(true, Ordering::Relaxed);
            return Ok(());
        }
        match &own {
            None => until = until.min(Instant::now() + grace.max(started.elapsed())),
            Some(own) if ancestors.contains(own) => {}
            Some(_) => continue,
        }
        clusters.entry(id).or_default().push(&endpoint.name);
    }
    if clusters.len() > 1 {
        is_done.store(false, Ordering::Relaxed);
        let describe = |(id, names): (&String, &Vec<&str>)| format!("cluster {id} at {}", names.join(","));
        let list: Vec<String> = clusters.iter().map(describe).collect();
        let message = format!(
            "the endpoints belong to different clusters: {}; use those of one cluster",
            list.join(", ")
        );
        return Err(Error::new(Reason::InvalidArgument, message));
    }
    // If no endpoint serves a cluster, the attempts of the call will show why.
    if let Some((id, names)) = clusters.first_key_value() {
        if own.is_some() {
            warn!(
                cluster_id = id,
                "moving to another cluster, which was restored or recovered from the previous one"
            );
        }
        pool.adopt(id, |address| names.contains(&address));
        for endpoint in pool.all().iter() {
            if names.contains(&&*endpoint.name) { endpoint.mark_healthy() } else { endpoint.mark_unproven() }
        }
        inner.routes.clear();
        inner.revisions.clear();
        is_done.store(true, Ordering::Relaxed);
    }
    Ok(())
}

//! Finds out how much each prefix with a quota stores, and tells the replicas which ones are full.
//!
//! Each replica counts its own records. Each node asks all others for the partitions that they lead, so quotas also work while
//! group 0 has no leader. Without quotas, nothing is counted or sent.

mod table;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior};

use crate::meta::TokenIndex;
use crate::peer;
use crate::peer::Peers;
use crate::proto::v1::QuotaUsage;
use crate::replicas::quotas::UsageReport;
use crate::replicas::{Local, Replica, Replicas};
use crate::runtime;
use crate::supervisor::{Ending, Pulse};
use crate::view::ClusterView;
use table::Table;

/// A writer can exceed a quota by what it writes in about this time.
const INTERVAL: Duration = Duration::from_millis(500);

const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// A replica that can't be read would otherwise be read all the time.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub struct Quotas {
    view: Arc<ClusterView>,
    replicas: Arc<Replicas>,
    peers: Arc<Peers>,
    /// The limits are published with the users.
    users: watch::Receiver<Arc<TokenIndex>>,
    table: Mutex<Table>,
}

impl Quotas {
    pub(crate) fn new(
        local: &Local,
        peers: Arc<Peers>,
        users: watch::Receiver<Arc<TokenIndex>>,
    ) -> Arc<Quotas> {
        Arc::new(Quotas {
            view: local.view.clone(),
            replicas: local.replicas.clone(),
            peers,
            users,
            table: Mutex::default(),
        })
    }

    /// Adds up the latest reports, and puts the result into force. Returns all quotas, sorted by prefix.
    pub fn refresh(&self) -> Vec<QuotaUsage> {
        let Some(cluster) = self.view.cluster() else { return Vec::new() };
        let mut table = self.table.lock();
        if cluster.state.backups.is_closed() {
            // A restore is adding records, so no sum is complete.
            *table = Table::default();
        }
        let usage = table.sum(&self.users.borrow().users().quotas, &cluster.routing);
        self.replicas.set_full_quotas(self.replicas.full_quotas().next(&usage, Instant::now()));
        usage
    }

    /// Returns the usage of the partitions that this node leads.
    pub fn report(&self) -> UsageReport {
        self.replicas.usage_report(self.prefixes())
    }

    fn prefixes(&self) -> Vec<String> {
        self.users.borrow().users().quotas.keys().cloned().collect()
    }
}

/// Collects the reports of all nodes. One that hangs does not delay the others.
pub(crate) async fn collect(quotas: Arc<Quotas>, pulse: Pulse) -> Ending {
    let mut users = quotas.users.clone();
    let mut tick = tokio::time::interval(INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut asked = BTreeSet::new();
    let mut responses = FuturesUnordered::new();
    loop {
        let trigger = async {
            tokio::select! {
                biased;
                Some(response) = responses.next() => Some(response),
                Ok(()) = users.changed() => None,
                _ = tick.tick() => None,
            }
        };
        if let Some((node, report)) = pulse.wait(trigger).await {
            asked.remove(&node);
            quotas.table.lock().add(report);
            // Otherwise, the last response or the next round includes this one.
            if asked.is_empty() {
                quotas.refresh();
            }
            continue;
        }
        let own = quotas.report();
        quotas.table.lock().add(own);
        let has_quotas = !quotas.refresh().is_empty();
        let Some(me) = quotas.view.local_member().filter(|_| has_quotas) else { continue };
        let state = me.state.borrow().clone();
        for &node in state.members.keys().filter(|node| **node != me.number() && asked.insert(**node)) {
            let peers = quotas.peers.clone();
            responses.push(async move {
                let report = peers.ask(node, peer::Usage {}, Instant::now() + REPORT_TIMEOUT);
                // Health reports a node that does not respond.
                (node, report.await.unwrap_or_default())
            });
        }
    }
}

/// Counts one replica after another, if it lacks a prefix, and subtracts what has expired. Followers count, too, so that they can take over without a gap.
pub(crate) async fn count(quotas: Arc<Quotas>, pulse: Pulse) -> Ending {
    loop {
        let prefixes = quotas.prefixes();
        let mut replicas = quotas.replicas.all();
        let mut pause = INTERVAL;
        replicas.retain(|(_, replica)| !prefixes.is_empty() && !replica.group.condition().is_stopped());
        replicas.sort_by_cached_key(|(_, replica)| !replica.group.leads());
        for (partition, replica) in replicas {
            pulse.beat();
            if let Err(error) = update_replica(&replica, &prefixes).await {
                tracing::warn!(%partition, error, "failed to count the usage of quotas; it is too low until a retry succeeds");
                pause = PAUSE_AFTER_FAILURE;
            }
        }
        pulse.pause(pause).await;
    }
}

async fn update_replica(replica: &Replica, prefixes: &[String]) -> Result<(), String> {
    let is_counted = replica.totals.usage.get(prefixes).is_some_and(|(_, bytes)| !bytes.contains(&None));
    if !is_counted {
        count_replica(replica, prefixes.to_vec()).await?;
    }
    if replica.totals.expiring_keys() == 0 {
        return Ok(());
    }
    let totals = replica.totals.clone();
    let passed = replica.group.between_applies(move |keyspace| totals.usage.pass(totals.time(), keyspace));
    let Some(passed) = passed.await.and_then(Result::transpose) else { return Ok(()) };
    let totals = replica.totals.clone();
    runtime::try_blocking(move || totals.usage.subtract(passed?)).await
}

async fn count_replica(replica: &Replica, prefixes: Vec<String>) -> Result<(), String> {
    let totals = replica.totals.clone();
    let begun = replica
        .group
        .between_applies(move |keyspace| Some(totals.usage.begin(prefixes, totals.assignment()?, keyspace)));
    let Some(Some(count)) = begun.await else { return Ok(()) };
    // The thread stops reading when this task is aborted.
    let task = Arc::new(());
    let waiting = Arc::downgrade(&task);
    let totals = replica.totals.clone();
    runtime::try_blocking(move || totals.usage.finish(count?, || waiting.strong_count() > 0)).await
}

//! The jobs that a node runs in the background. The node and the simulation both start this list. Their names are labels of a
//! metric, and `docs/operations/alerts.md` explains them to operators.
//!
//! All other tasks and threads belong to a part, and end with it:
//!
//! - Each open replica has the tasks of its Raft group (`crates/raft/src/group/mod.rs`), one that notices when the group stops
//!   (`Replicas::watch_group`), one that removes expired records, and one that ends transactions (both in `cluster/moves/open.rs`).
//! - The log has a thread that writes it, and the engines have threads for their journals and merges (`crates/storage/`).
//! - `daemon/` runs the servers, the hang detector, systemd's watchdog, and the thread that prints log lines.
//! - Connections and watches have tasks while they last.

use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use prometheus::Registry;
use tokio::time::Instant;

use super::Node;
use super::busy::Busy;
use crate::cluster::gauges::{Gauges, Sources};
use crate::cluster::healing::{self, Healer};
use crate::cluster::lost_state::{doubts, outdated, standing, witness};
use crate::cluster::membership::addresses;
use crate::cluster::membership::bootstrap::{join, standalone};
use crate::cluster::moves::{self, Reconciler};
use crate::cluster::status::ClusterStatus;
use crate::cluster::users::lag::Lag;
use crate::cluster::{audit, impairment, quotas, users};
use crate::dev_build::pause;
use crate::integrity::{consistency_check, replace_replica, scrub};
use crate::replicas::Replicas;
use crate::replicas::upkeep::{checkpoints, old_values, reconnection};
use crate::router::{Router, cluster_version, feed};
use crate::supervisor::{Ending, Job, Pulse};
use crate::{compaction, tls};

const SECOND: Duration = Duration::from_secs(1);

/// The limit for a step that waits for the disk several times.
const LONG: Duration = Duration::from_mins(30);

/// The limit for a step that reads or rewrites a whole replica or engine.
const VERY_LONG: Duration = Duration::from_hours(6);

/// The parts that a simulated node has, too.
pub(crate) struct Parts<'a> {
    pub replicas: &'a Arc<Replicas>,
    pub router: &'a Router,
    pub reconciler: &'a Arc<Reconciler>,
    pub healer: &'a Arc<Healer>,
    pub status: &'a Arc<ClusterStatus>,
}

/// Returns the jobs. Without `node`, these are the ones that can be simulated.
pub(crate) fn list(
    parts: Parts<'_>,
    node: Option<&Node>,
    registry: &Registry,
) -> prometheus::Result<Vec<Job>> {
    let Parts { replicas, router, reconciler, healer, status } = parts;
    let checkpoint_seconds = checkpoints::register(registry)?;
    let of_checks = replicas.clone();
    check(replicas, status);
    let mut jobs = vec![
        // Keep the log short, the engine small and health current.
        Job::new("log_monitor", replicas, checkpoints::watch_log),
        Job::new("checkpoints", replicas, |part, pulse| checkpoints::run(part, pulse, checkpoint_seconds))
            .hangs_after(LONG),
        Job::every("sweeps", SECOND, replicas, checkpoints::sweep).hangs_after(VERY_LONG),
        Job::new("old_values", replicas, old_values::run).hangs_after(LONG),
        Job::every("health", SECOND, status, move |status| {
            check(&of_checks, &status);
            ready(Ok(()))
        }),
        // Make the replicas match group 0, and group 0 match the nodes that are up.
        Job::new("open_replicas", reconciler, moves::open::run).hangs_after(LONG),
        Job::new("ranges", reconciler, moves::ranges::run),
        Job::new("splits", reconciler, moves::split::run).hangs_after(LONG),
        Job::new("moves", reconciler, moves::execute::run).hangs_after(LONG),
        Job::new("healing", healer, healing::run),
        Job::every(
            "cluster_version",
            cluster_version::CHECK_INTERVAL,
            &router.metadata,
            cluster_version::raise_if_due,
        ),
        // Make up for what a replica or a node has forgotten.
        Job::every("backfills", feed::BACKFILL_INTERVAL, &router.feeds, feed::backfill_all).hangs_after(LONG),
        Job::every("doubts", pause(doubts::INTERVAL), reconciler, doubts::resolve).hangs_after(LONG),
        Job::every("lineage", witness::SAVE_INTERVAL, replicas, witness::save),
        Job::new("witnesses", replicas, witness::show_progress),
    ];
    let Some(node) = node else { return Ok(jobs) };

    let Node { membership, transport, integrity, .. } = node;
    let scrub_metrics = scrub::Metrics::register(registry)?;
    let compaction_seconds = compaction::register(registry)?;
    let gauges = Gauges::register(registry)?;
    // The first calls may arrive before the job runs.
    let mut lag = Lag::new(Instant::now());
    node.users.publish_users(&mut lag);
    jobs.extend([
        // These use sockets and files. Simulated nodes start as members.
        Job::new("join", membership, join::run).hangs_after(LONG),
        Job::new("dissolution", membership, standalone::run).hangs_after(LONG),
        Job::new("addresses", membership, addresses::run),
        Job::new("standing", membership, standing::run),
        Job::every("isolation", outdated::CHECK_INTERVAL, membership, |membership| {
            membership.publish_isolation();
            ready(Ok(()))
        }),
        Job::new("reconnections", replicas, |part, pulse| {
            reconnection::run(part, pulse, transport.reached())
        }),
        Job::new("impairment", replicas, |part, pulse| {
            impairment::run(part, pulse, transport.clone(), node.data_dir.engine_dir())
        }),
        // Simulated clients have no users.
        Job::new("users", &node.users, |part, pulse| {
            users::run(part, pulse, lag, membership.options.is_newly_secured)
        }),
        Job::new("audit", &node.audit, audit::run),
        Job::new("quota_counts", &node.quotas, quotas::count).hangs_after(VERY_LONG),
        Job::new("quota_reports", &node.quotas, quotas::collect),
        // These need threads and the real engines.
        Job::new("comparisons", integrity, consistency_check::run),
        Job::new("scrubs", integrity, |part, pulse| scrub::run(part, pulse, scrub_metrics))
            .hangs_after(VERY_LONG),
        Job::new("replacements", integrity, replace_replica::run).hangs_after(LONG),
        Job::every(
            "suspect_leaders",
            pause(replace_replica::CHECK_INTERVAL),
            integrity,
            replace_replica::step_down,
        ),
        Job::new("compaction", &node.compaction, |part, pulse| {
            compaction::run(part, pulse, compaction_seconds)
        })
        .hangs_after(VERY_LONG),
        Job::new("gauges", replicas, |_, pulse| measure(node, gauges, pulse)),
    ]);
    let Some(tls) = &node.tls else { return Ok(jobs) };

    let removals = tls.removals();
    jobs.extend([
        Job::every("certificates", tls::REFRESH_INTERVAL, tls, tls::refresh),
        Job::new("secret_audit", &node.audit, |part, pulse| audit::watch_secrets(part, pulse, tls.clone())),
        Job::new("secret_connections", transport, async |transport, pulse| {
            pulse.wait(transport.replace_connections_after(removals)).await;
            Ok(())
        }),
    ]);
    Ok(jobs)
}

fn check(replicas: &Replicas, status: &ClusterStatus) {
    replicas.disk.refresh();
    replicas.snapshots.close_idle();
    replicas.all().iter().for_each(|(_, replica)| {
        replica.calls.fade(replica.totals.assignment().map_or(0, |it| it.generation))
    });
    status.update_problems();
}

/// Updates the gauges, the rates of `top`, the large deletions, the rate of copies and the busy time: once now, and then in each
/// step of the result.
fn measure(node: &Node, mut gauges: Gauges, pulse: Pulse) -> impl Future<Output = Ending> + use<> {
    let sources = Sources {
        view: node.view.clone(),
        replicas: node.replicas.clone(),
        status: node.status.clone(),
        changes: node.changes.clone(),
        throttle: node.throttle.clone(),
        quotas: node.quotas.clone(),
    };
    let (top, audit) = (node.top.clone(), node.audit.clone());
    let mut busy = Busy::new();
    let mut update = move |engine| {
        sources.status.busy_percent.store(busy.update(), Ordering::Relaxed);
        sources.throttle.update_copy_rate();
        top.tick();
        audit.record_deletions(&top.traffic);
        gauges.set(&sources, engine);
    };
    let compaction = node.compaction.clone();
    update(compaction.measure_engine());
    async move {
        loop {
            pulse.pause(SECOND).await;
            // A large engine has thousands of files.
            let compaction = compaction.clone();
            update(tokio::task::spawn_blocking(move || compaction.measure_engine()).await.ok().flatten());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::problem::kinds;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_job_that_hangs_or_ends_shows_in_health_and_in_a_metric() {
        let dir = tempfile::tempdir().unwrap();
        let registry = Registry::new();
        let node = crate::router::tests::start(dir.path(), &registry).await;
        let (alive, ended) = tokio::sync::oneshot::channel::<()>();
        let hangs =
            Job::every("hangs", SECOND, &node.view, |_| std::future::pending()).hangs_after(Duration::ZERO);
        let rests = Job::new("rests", &node.view, async |_, pulse| pulse.rest().await);
        let ends = Job::new("ends", &node.view, async |_, pulse| {
            drop((pulse, alive));
            Ok(())
        });
        [hangs, rests, ends].into_iter().for_each(|job| node.supervisor.start(job));
        ended.await.unwrap_err();

        let mut problems = node.status.peer_describe().unwrap().problems;
        problems.retain(|problem| problem.reason == kinds::JOB_STALLED.reason);
        let [hanging, ending] = &problems[..] else { panic!("{problems:?}") };
        assert!(hanging.message.starts_with("the job hangs has not finished a step for "), "{hanging:?}");
        assert_eq!(ending.message, "the job ends has ended");
        let metrics = crate::metrics::text(&registry).unwrap();
        for (name, value) in [("hangs", 1), ("ends", 1), ("rests", 0), ("checkpoints", 0), ("scrubs", 0)] {
            assert!(
                metrics.contains(&format!("rushkv_node_job_stalled{{name=\"{name}\"}} {value}\n")),
                "{name}: {metrics}"
            );
        }
        node.shutdown(Instant::now() + 20 * SECOND).await.unwrap();
        assert_eq!(node.supervisor.stalls(), [""; 0], "a shutdown ends all jobs");
    }
}

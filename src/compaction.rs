//! Returns the space of deleted records to the file system: on request, after many deletes, and when disk space is low.

use std::sync::Arc;
use std::time::Duration;

use prometheus::{Histogram, Registry};
use rushkv_protocol::backoff::Backoff;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use crate::budget::Call;
use crate::budget::disk_space::DiskSpace;
use crate::cluster::audit::Audit;
use crate::error::Result;
use crate::meta::Actor;
use crate::peer;
use crate::peer::handlers;
use crate::registry::RegistryExt as _;
use crate::replicas::{Local, Replicas};
use crate::request::Deadline;
use crate::router::Router;
use crate::storage::{self, Effort, Sizes};
use crate::supervisor::{Ending, Pulse};
use crate::view::ClusterView;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Minimum amount of garbage for an automatic compaction. There must also be half as much garbage as live data,
/// because otherwise rewriting the files costs more than it gains.
const GARBAGE_BYTES_MIN: u64 = 128 * 1024 * 1024;

/// How long this much garbage must persist before an automatic compaction starts. Overwrites create garbage, too, but
/// fjall removes it as more data is written (`docs/internals/write-amplification.md`).
const GARBAGE_AGE_MIN: Duration = Duration::from_secs(60);

/// If the live data has shrunk by 1/`SHRUNK_DIVISOR`, no later writes may come to remove the garbage. It is then compacted once it
/// has lost less than a percent in [`SHRUNK_AGE_MIN`].
const SHRUNK_DIVISOR: u64 = 8;
const SHRUNK_AGE_MIN: Duration = Duration::from_secs(30);

/// Minimum garbage growth that triggers an automatic compaction while disk space is low, regardless of the amount of
/// live data.
const GARBAGE_BYTES_MIN_LOW: u64 = 16 * 1024 * 1024;

/// Delay before the next compaction if the garbage has hardly grown. The last compaction may have left some behind, for
/// example because of open read views. The delay doubles, up to [`PAUSE_MAX`], as long as compactions free hardly any
/// space.
const PAUSE_MIN: Duration = Duration::from_secs(10);
const PAUSE_MAX: Duration = Duration::from_secs(600);

/// Minimum pause after a compaction, as a multiple of the compaction's duration.
const REST_FACTOR: u32 = 4;

/// # Errors
/// Returns an error if `registry` already has a metric with this name.
pub(crate) fn register(registry: &Registry) -> prometheus::Result<Histogram> {
    registry.histogram(
        "rushkv_node_compaction_duration_seconds",
        "Duration of storage compactions.",
        &[0.01, 0.1, 1.0, 10.0, 60.0, 600.0, 3600.0],
    )
}

/// Decides when a compaction is due. While there is a lot of garbage or disk space is low, a compaction is due whenever
/// the garbage has grown enough, or at increasing intervals if it has not.
///
/// If the engine compresses the records, the garbage is underestimated and can be negative. An increase still shows
/// that records were deleted.
#[derive(Debug)]
struct Schedule {
    /// Minimum amount of garbage since the last compaction, in bytes.
    garbage: i64,
    /// When the garbage reached the compaction threshold, or `None` if it is below the threshold.
    enough_since: Option<Instant>,
    /// The most live data since the last compaction started.
    live_max: u64,
    /// The most live data since it last fell by a percent, and when that was.
    level: (u64, Instant),
    earliest: Instant,
    retry: Instant,
    backoff: Backoff,
}

impl Schedule {
    fn new(now: Instant) -> Schedule {
        let backoff = Backoff::new(PAUSE_MIN, PAUSE_MAX);
        Schedule {
            garbage: 0,
            enough_since: None,
            live_max: 0,
            level: (0, now),
            earliest: now,
            retry: now,
            backoff,
        }
    }

    fn is_due(&mut self, space: DiskSpace, now: Instant) -> bool {
        let garbage = space.garbage();
        self.garbage = self.garbage.min(garbage);
        let least = match space.is_low {
            true => GARBAGE_BYTES_MIN_LOW,
            false => GARBAGE_BYTES_MIN.max(space.live / 2),
        };
        let least = least.cast_signed();
        let is_more = garbage - self.garbage >= least;
        let enough_since = self.enough_since.unwrap_or(now);
        self.enough_since = (garbage >= least).then_some(enough_since);
        let is_old = self.enough_since.is_some_and(|since| now - since >= GARBAGE_AGE_MIN);
        self.has_shrunk(space, now)
            || ((space.is_low || is_old) && now >= self.earliest && (is_more || now >= self.retry))
    }

    fn has_shrunk(&mut self, space: DiskSpace, now: Instant) -> bool {
        let (live, (level, since)) = (space.live, self.level);
        self.live_max = self.live_max.max(live);
        self.level = if live + live / 100 < level { (live, now) } else { (level.max(live), since) };
        let freed = (self.live_max - live).min(space.disk.saturating_sub(live));
        freed >= GARBAGE_BYTES_MIN.max(live / SHRUNK_DIVISOR) && now - self.level.1 >= SHRUNK_AGE_MIN
    }

    fn record(&mut self, before: DiskSpace, after: DiskSpace, took: Duration, now: Instant) {
        self.backoff.record(before.disk.saturating_sub(after.disk) >= GARBAGE_BYTES_MIN_LOW);
        // The compaction may have missed records that were deleted while it ran, so they count as new garbage.
        self.garbage = DiskSpace { live: before.live, ..after }.garbage();
        self.live_max = before.live;
        self.earliest = now + took * REST_FACTOR;
        self.retry = now + self.backoff.delay();
    }
}

/// Compacts this node's engine, and starts compactions on other nodes.
#[derive(Debug)]
pub struct Compaction {
    view: Arc<ClusterView>,
    replicas: Arc<Replicas>,
    router: Arc<Router>,
    audit: Arc<Audit>,
    compaction_requested: Notify,
}

impl Compaction {
    pub(crate) fn new(local: &Local, router: Arc<Router>, audit: Arc<Audit>) -> Arc<Compaction> {
        Arc::new(Compaction {
            view: local.view.clone(),
            replicas: local.replicas.clone(),
            router,
            audit,
            compaction_requested: Notify::new(),
        })
    }
}

pub(crate) async fn run(compaction: Arc<Compaction>, pulse: Pulse, seconds: Histogram) -> Ending {
    let mut schedule = Schedule::new(Instant::now());
    loop {
        let is_requested =
            pulse.wait(timeout(CHECK_INTERVAL, compaction.compaction_requested.notified())).await.is_ok();
        let before = compaction.replicas.disk.engine_space();
        if !is_requested && !schedule.is_due(before, Instant::now()) {
            continue;
        }
        let started = Instant::now();
        // Run a checkpoint first. It frees old log segments, and data that the engine keeps for a replay.
        compaction.replicas.checkpoint().await.map_err(|error| format!("checkpoint failed: {error}"))?;
        let store = compaction.replicas.store.clone();
        let effort = if is_requested || before.is_low { Effort::Thorough } else { Effort::Economical };
        let compacting = tokio::task::spawn_blocking(move || store.engine().compact(before.live, effort));
        // A join error means that the runtime is shutting down.
        let Ok(compacted) = compacting.await else { return Ok(()) };
        let obstacle = match compacted {
            Ok(obstacle) => obstacle,
            // The engine is closed, because the node is shutting down.
            Err(storage::Error::Refused(_)) => return Ok(()),
            Err(error) => return Err(format!("compaction failed: {error}")),
        };
        compaction.replicas.disk.set_compaction_obstacle(obstacle);
        let took = started.elapsed();
        seconds.observe(took.as_secs_f64());
        compaction.measure_engine();
        compaction.replicas.disk.refresh();
        let after = compaction.replicas.disk.engine_space();
        schedule.record(before, after, took, Instant::now());
        let returned_mib = before.disk.saturating_sub(after.disk) >> 20;
        if let Some(obstacle) = obstacle {
            tracing::warn!(returned_mib, seconds = took.as_secs_f64(), "compaction incomplete: {obstacle}");
        } else if is_requested || returned_mib > 0 {
            tracing::info!(returned_mib, seconds = took.as_secs_f64(), "storage engine compacted");
        }
    }
}

handlers! { Compaction as compaction, call:
    peer::Compact {} => {
        compaction.compaction_requested.notify_one();
        Ok(())
    },
}

impl Compaction {
    /// Starts a compaction on the node with this name.
    ///
    /// # Errors
    /// Returns [`crate::error::Reason::NotFound`] if there is no such member.
    pub async fn compact(&self, name: &str, by: Actor, deadline: Deadline) -> Result<()> {
        let _call = self.router.leaders.enter()?;
        let number = self.view.member_number(name)?;
        // Don't wait for the entry: a full disk may keep group 0 from accepting it until the compaction has freed space.
        self.audit.record(by, format!("node compact {name}"));
        self.router.peers.call(self, number, peer::Compact {}, &Call::internal(deadline)).await
    }

    /// Measures the engine's files, and updates the disk statistics with the result.
    pub(crate) fn measure_engine(&self) -> Option<Sizes> {
        let sizes = self.replicas.store.engine().sizes().ok()?;
        let replicas = self.replicas.all();
        let keys = replicas.iter().map(|(_, replica)| replica.totals.keys()).sum();
        let bytes = replicas.iter().map(|(_, replica)| replica.totals.bytes()).sum();
        self.replicas.disk.set_engine(
            sizes.disk_bytes,
            self.replicas.store.engine().reusable_file_bytes(),
            keys,
            bytes,
        );
        Some(sizes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1024 * 1024;

    fn space(live: u64, disk: u64, is_low: bool) -> DiskSpace {
        DiskSpace { disk: disk * MIB, live: live * MIB, is_low }
    }

    #[test]
    fn compaction_runs_when_much_was_deleted_or_the_disk_is_low() {
        let start = Instant::now();
        for (space, is_due) in [
            (space(0, 100, false), false),
            (space(0, 200, false), true),
            (space(1000, 1300, false), false),
            (space(1000, 2000, false), true),
            (space(1000, 300, false), false),
            (space(1000, 300, true), true),
        ] {
            let mut schedule = Schedule::new(start);
            assert_eq!(schedule.is_due(space, start), space.is_low, "{space:?}");
            assert_eq!(schedule.is_due(space, start + GARBAGE_AGE_MIN), is_due, "{space:?}");
        }
    }

    #[test]
    fn compaction_does_not_run_while_the_engine_removes_the_garbage() {
        let start = Instant::now();
        let mut schedule = Schedule::new(start);
        for second in 0..3600 {
            let garbage = if second % 30 == 0 { 50 } else { 300 };
            let now = start + Duration::from_secs(second);
            assert!(!schedule.is_due(space(100, 100 + garbage, false), now), "after {second} s");
        }
    }

    #[test]
    fn compaction_runs_once_after_deletes_whose_garbage_merges_have_partly_removed() {
        let start = Instant::now();
        let (mut schedule, mut runs) = (Schedule::new(start), Vec::new());
        schedule.record(space(20_000, 21_000, false), space(20_000, 21_000, false), PAUSE_MAX, start);
        for second in 0..3600 {
            let (live, now) = (20_000 - 1000 * (second / 10).min(10), start + Duration::from_secs(second));
            let space = space(live, live * 14 / 10, false);
            if schedule.is_due(space, now) {
                runs.push(second);
                schedule.record(space, space, PAUSE_MIN, now);
            }
        }
        assert_eq!(runs, [130]);
    }

    #[test]
    fn compaction_runs_less_often_while_it_returns_nothing() {
        let start = Instant::now();
        for (space, expected) in [
            (space(1000, 1000, false), 0..1),
            (space(100, 1000, false), 5..15),
            (space(1000, 1100, true), 5..15),
            (space(1000, 300, true), 5..15),
        ] {
            let mut schedule = Schedule::new(start);
            let mut runs = 0;
            for now in (0..3600).map(|second| start + Duration::from_secs(second)) {
                if schedule.is_due(space, now) {
                    runs += 1;
                    schedule.record(space, space, Duration::from_secs(1), now);
                }
            }
            assert!(expected.contains(&runs), "{space:?}: {runs}");
        }
    }

    #[test]
    fn compaction_runs_after_few_deletes_while_the_disk_is_low() {
        let start = Instant::now();
        let later = start + Duration::from_secs(5);
        // With 300, the files are smaller than the live records, because the engine compresses them.
        for disk in [1100, 300] {
            let live = |live| space(live, disk, true);
            let mut schedule = Schedule::new(start);
            schedule.record(live(1000), live(1000), Duration::from_secs(1), start);
            assert!(!schedule.is_due(live(990), later));
            assert!(schedule.is_due(live(980), later));
            schedule.record(live(980), live(960), Duration::from_secs(1), start);
            assert!(schedule.is_due(live(960), later), "some records were deleted during the compaction");
            schedule.record(live(960), live(960), Duration::from_secs(1), start);
            assert!(!schedule.is_due(live(960), later), "these deletes were handled");
        }
    }
}

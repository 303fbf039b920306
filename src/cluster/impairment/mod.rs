//! Finds out whether this node works much worse than its peers. Such a node is *impaired*: it transfers its leaderships
//! (`moves/plan.rs`), and health names its disk or its links (`status/impairments.rs`). It stays ready, because it still forwards calls.
//!
//! The node times its fsyncs, a small read from its disk, and a large message to each peer. It does not time the calls of
//! clients, which depend on what they ask for. `docs/decisions/0067-slow-surroundings.md` has the reasons.

mod history;
pub mod level;
mod links;
mod sensors;

use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::{Instant, MissedTickBehavior};

use crate::limits::MEMBERS_MAX;
use crate::proto::v1::Impairment;
use crate::replicas::{ClusterView, Replicas};
use crate::storage::ReadProbe;
use crate::transport::Transport;
use crate::types::NodeId;
use history::History;
use level::{CANT_WRITE, Rank};
use sensors::{Load, Reads, Writes};

const MEASURE_INTERVAL: Duration = Duration::from_secs(1);

/// The level of each cause. That of the node is the worst one.
#[derive(Debug, Default)]
struct Causes {
    space: History,
    writes: History,
    reads: History,
    links: History,
}

impl Causes {
    fn rank(&self, now: Instant) -> Rank {
        let Causes { space, writes, reads, links } = self;
        // A node whose links were repaired must not look worse than one that has a fault now.
        let of_links = if links.is_problem(0, now) { links.level() } else { 0 };
        let level = space.level().max(writes.level()).max(reads.level()).max(of_links);
        Rank { level, is_recovering: links.level() > of_links }
    }
}

/// Keeps this node's report in [`Transport::impairments`] up to date.
pub(crate) async fn run(
    view: Arc<ClusterView>,
    replicas: Weak<Replicas>,
    transport: Arc<Transport>,
    engine_dir: PathBuf,
) {
    let mut causes = Causes::default();
    let (mut writes, mut load) = (Writes::default(), Load::now());
    let mut reads = Reads::start(ReadProbe::new(engine_dir, crate::runtime::unix_ms()));
    let mut tick = tokio::time::interval_at(Instant::now() + MEASURE_INTERVAL, MEASURE_INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    for round in 0.. {
        tick.tick().await;
        let Some(replicas) = replicas.upgrade() else { return };
        let Some(me) = view.local_member().map(|me| me.number()) else { continue };
        let now = Instant::now();
        causes.space.observe(if replicas.disk.is_low() { CANT_WRITE } else { 0 }, now);
        // Without an fsync or a read, there is no news about the disk.
        if let Some(took) = writes.measure(&replicas.wal) {
            causes.writes.observe(level::of_delay(took), now);
        }
        drop(replicas);
        if let Some(took) = reads.measure().await {
            causes.reads.observe(level::of_delay(took), now);
        }
        // Don't let the level wait for the probe of a peer that is down.
        let impairments = transport.impairments();
        let before = impairments.own();
        impairments.set_own(Impairment { level: causes.rank(now).level, ..before.clone() });

        let mut peers = transport.peer_numbers();
        // While it catches up, a node also knows former members. Other nodes would reject a longer report.
        peers.truncate(MEMBERS_MAX);
        let links = sensors::probe_links(&transport, me, &links::due(&peers, &before.links, round)).await;
        let mut reports = impairments.all(me);
        reports.insert(me, Impairment { links: links.clone(), ..Impairment::default() });
        let bad = links::judge(me, &peers, &reports);
        // A high load slows probes down, but does not cut links.
        let seen =
            if load.is_high() && !bad.is_cut { bad.level.min(causes.links.level()) } else { bad.level };
        causes.links.observe(seen, now);

        reports.remove(&me);
        let best = reports.values().map(|report| report.level).min().unwrap_or(CANT_WRITE);
        let Rank { level, is_recovering } = causes.rank(now);
        let mut own = Impairment {
            level,
            is_recovering,
            links,
            has_slow_writes: causes.writes.is_problem(best, now),
            has_slow_reads: causes.reads.is_problem(best, now),
            bad_links: Vec::new(),
        };
        // Bad links are relative already.
        if causes.links.is_problem(0, now) {
            own.bad_links = bad.peers.iter().map(|peer| peer.0).collect();
        }
        log_change(&view, &before, &own);
        impairments.set_own(own);
    }
}

/// Returns whether health shows a problem for this report.
pub(super) fn has_problem(report: &Impairment) -> bool {
    report.has_slow_writes || report.has_slow_reads || !report.bad_links.is_empty()
}

fn log_change(view: &ClusterView, before: &Impairment, now: &Impairment) {
    let names = || Vec::from_iter(now.bad_links.iter().map(|peer| view.member_name(NodeId(*peer)))).join(",");
    match (has_problem(before), has_problem(now)) {
        (false, true) => tracing::warn!(
            slow_writes = now.has_slow_writes,
            slow_reads = now.has_slow_reads,
            bad_links_to = names(),
            "node impaired: moving leadership to other nodes; run rushkvctl cluster health"
        ),
        (true, false) => tracing::info!("impairment ended: leadership returns after a minute or more"),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::level::CUT;
    use super::*;

    #[test]
    fn a_node_is_recovering_for_a_minute_after_its_link_was_repaired() {
        let (mut causes, mut now) = (Causes::default(), Instant::now());
        let mut after = |seconds, seen| {
            for _ in 0..seconds {
                now += Duration::from_secs(1);
                causes.links.observe(seen, now);
            }
            let Rank { level, is_recovering } = causes.rank(now);
            (level, is_recovering)
        };
        assert_eq!(after(11, CUT), (CUT, false));
        assert_eq!(after(10, 0), (0, true));
        assert_eq!(after(1, CUT), (CUT, false), "a relapse counts immediately");
        assert_eq!(after(60, 0), (0, true));
        assert_eq!(after(1, 0), (0, false));
    }
}

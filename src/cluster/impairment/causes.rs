//! Turns the measurements of each round into the report of this node. This module has no side effects.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use super::history::History;
use super::level::{self, CANT_WRITE, CUT, MARGIN, is_much_worse};
use super::links::BadLinks;
use super::window::Window;
use crate::proto::v1::Impairment;
use crate::types::NodeId;

/// Health forgets a slow disk if there was nothing to measure for this long.
const NEWS_MAX: Duration = Duration::from_secs(30);

/// A peer is named if its link was bad in at least this many samples.
const NAMED_FROM: usize = 5;

/// What a round has measured.
#[derive(Debug, Default)]
pub(super) struct Round {
    pub took: Duration,
    pub is_space_low: bool,
    /// The time of an fsync, and of a read. `None` if there was none.
    pub write: Option<Duration>,
    pub read: Option<Duration>,
    pub bad_links: BadLinks,
    pub is_load_high: bool,
    /// The lowest level among the other nodes.
    pub best_peer: Option<u32>,
}

/// The samples and the level of each cause. The level of the node is the worst one.
#[derive(Debug, Default)]
pub(super) struct Causes {
    space: History,
    writes: Cause,
    reads: Cause,
    links: Cause,
    /// The peers at the ends of the bad links.
    peers: Window<Vec<NodeId>>,
    /// Whether a round since the start has reached other nodes, and found that its links carry probes.
    are_links_proven: bool,
}

#[derive(Debug, Default)]
struct Cause {
    window: Window<u32>,
    history: History,
    measured_at: Option<Instant>,
}

impl Cause {
    fn observe(&mut self, seen: Option<u32>, took: Duration, now: Instant) {
        let Some(seen) = seen else { return };
        self.window.push(seen, took);
        self.history.observe(self.window.median(), now);
        self.measured_at = Some(now);
    }

    /// Returns whether the latest samples are much worse than `best`. This ends before the level falls, so the operator
    /// sees soon that a repair has worked.
    fn is_problem(&self, best: Option<u32>, now: Instant) -> bool {
        best.is_some_and(|best| is_much_worse(self.window.median(), best))
            && self.measured_at.is_some_and(|measured_at| now - measured_at < NEWS_MAX)
    }
}

impl Causes {
    /// Returns the new report, without the results of the probes.
    pub fn update(&mut self, round: Round, now: Instant) -> Impairment {
        let Causes { space, writes, reads, links, peers, are_links_proven } = self;
        space.observe(if round.is_space_low { CANT_WRITE } else { 0 }, now);
        writes.observe(round.write.map(level::of_delay), round.took, now);
        reads.observe(round.read.map(level::of_delay), round.took, now);

        let BadLinks { peers: bad_peers, level: seen, is_cut } = round.bad_links;
        // A restart must not bring back leaderships that a link has cost. Just after it, the reports of the peers still say that
        // this node is down. No link then counts as cut, but that proves nothing.
        *are_links_proven |= seen < CUT && round.best_peer.is_some();
        // A high load slows probes down, but does not cut links.
        let seen = if round.is_load_high && !is_cut { seen.min(links.window.median()) } else { seen };
        links.observe(Some(seen), round.took, now);
        peers.push(bad_peers, round.took);

        // Bad links are relative already. Once they are repaired, the node must not look worse than one that has a fault now.
        let has_bad_links = links.is_problem(Some(0), now);
        let of_links = if has_bad_links { links.history.level() } else { 0 };
        Impairment {
            level: space.level().max(writes.history.level()).max(reads.history.level()).max(of_links),
            is_recovering: !*are_links_proven || links.history.level() >= MARGIN,
            has_slow_writes: writes.is_problem(round.best_peer, now),
            has_slow_reads: reads.is_problem(round.best_peer, now),
            bad_links: if has_bad_links { named(peers) } else { Vec::new() },
            links: Vec::new(),
        }
    }
}

/// Returns the peers whose links were often bad, or else those whose links were bad most often.
fn named(peers: &Window<Vec<NodeId>>) -> Vec<u32> {
    let mut counts: BTreeMap<u32, usize> = BTreeMap::new();
    peers.samples().flatten().for_each(|peer| *counts.entry(peer.0).or_default() += 1);
    let least = counts.values().copied().max().unwrap_or(0).min(NAMED_FROM);
    let often = counts.into_iter().filter(|(_, count)| *count >= least);
    often.map(|(peer, _)| peer).take(crate::limits::MEMBERS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::super::links::judge;
    use super::*;

    const SLOW: Option<Duration> = Some(Duration::from_millis(200));
    const FAST: Option<Duration> = Some(Duration::from_millis(1));

    struct Node(Causes, Instant);

    impl Node {
        fn new() -> Node {
            Node(Causes::default(), Instant::now())
        }

        /// Runs one round per second, and returns the last report.
        fn after(&mut self, seconds: u32, round: impl Fn(u32) -> Round) -> Impairment {
            let report = |second| {
                self.1 += Duration::from_secs(1);
                self.0.update(round(second), self.1)
            };
            (0..seconds).map(report).reduce(|_, last| last).unwrap()
        }
    }

    fn writing(write: Option<Duration>) -> Round {
        Round { write, best_peer: Some(0), ..Round::default() }
    }

    fn linked(level: u32, peers: &[u32]) -> Round {
        let bad_links =
            BadLinks { peers: peers.iter().copied().map(NodeId).collect(), level, is_cut: level == CUT };
        Round { bad_links, best_peer: Some(0), ..Round::default() }
    }

    #[test]
    fn low_space_counts_immediately() {
        assert_eq!(
            Node::new().after(1, |_| Round { is_space_low: true, ..Round::default() }).level,
            CANT_WRITE
        );
    }

    #[test]
    fn a_few_slow_fsyncs_neither_impair_a_node_nor_keep_it_impaired() {
        let mut node = Node::new();
        assert_eq!(
            node.after(60, |second| writing(SLOW.filter(|_| second % 15 == 0))).level,
            0,
            "it is quiet"
        );
        let slow = node.after(10, |_| writing(SLOW));
        assert_eq!((slow.level, slow.has_slow_writes), (3, true));
        let now_and_then = |second| writing(if second % 10 == 9 { SLOW } else { FAST });
        let repaired = node.after(15, now_and_then);
        assert_eq!((repaired.level, repaired.has_slow_writes), (3, false));
        assert_eq!(node.after(60, now_and_then).level, 0);
    }

    #[test]
    fn a_slow_disk_is_a_problem_only_if_another_one_is_much_faster() {
        let is_problem =
            |best_peer| Node::new().after(10, |_| Round { read: SLOW, best_peer, ..Round::default() });
        assert_eq!(
            [Some(1), Some(2), None].map(|best| is_problem(best).has_slow_reads),
            [true, false, false]
        );
    }

    #[test]
    fn a_node_is_recovering_after_a_repair_and_after_a_start_with_a_cut_link() {
        let mut node = Node::new();
        let mut after = |seconds, level, peers: &[u32]| {
            let report = node.after(seconds, |_| linked(level, peers));
            (report.level, report.is_recovering, report.bad_links)
        };
        assert_eq!(after(1, CUT, &[2, 3]), (0, true, vec![]));
        assert_eq!(after(9, CUT, &[2]), (CUT, true, vec![2]));
        assert_eq!(after(11, 0, &[]), (0, true, vec![]));
        assert_eq!(after(60, 0, &[]), (0, false, vec![]));
        assert_eq!(after(1, CUT, &[2]), (0, false, vec![]));
    }

    #[test]
    fn a_report_from_before_a_restart_proves_no_link() {
        let lacking = |peer| Impairment {
            links: vec![crate::proto::v1::LinkLevel { peer, level: CUT }],
            ..Impairment::default()
        };
        // Node 1 can't reach node 2. The last probe of node 3 has found node 1 down.
        let reports = [(NodeId(1), lacking(2)), (NodeId(3), lacking(1))].into();
        let round = |_| Round {
            bad_links: judge(NodeId(1), &[NodeId(2), NodeId(3)], &reports),
            best_peer: Some(0),
            ..Round::default()
        };
        assert!(Node::new().after(1, round).is_recovering);
    }

    #[test]
    fn a_young_node_keeps_leading_if_it_is_the_first_to_miss_a_peer() {
        let report =
            Node::new().after(2, |second| if second == 0 { linked(0, &[]) } else { linked(CUT, &[2]) });
        assert_eq!((report.level, report.is_recovering), (0, false));
    }

    #[test]
    fn a_high_load_excuses_slow_links_but_not_cut_ones() {
        let level =
            |level| Node::new().after(30, |_| Round { is_load_high: true, ..linked(level, &[2]) }).level;
        assert_eq!([level(4), level(CUT)], [0, CUT]);
    }
}

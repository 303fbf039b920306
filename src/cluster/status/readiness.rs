//! Decides whether load balancers should send clients to this node. Most problems don't matter here: the node forwards
//! calls, so a partition without a leader or a low disk affects the clients of all nodes alike.

use std::sync::atomic::Ordering;

use super::ClusterStatus;
use crate::meta::{MemberState, Presence};
use crate::problem::{Problem, kinds};
use crate::runtime::unix_ms;

/// For this long after its start, a node is not ready while one of its partitions has no leader. After that, the cause is
/// not the start.
const START_MS: u64 = 30_000;

impl ClusterStatus {
    /// Returns the reasons why another node would serve clients better. The node is ready if there are none.
    pub fn unready(&self) -> Vec<Problem> {
        let mut problems = self.problems();
        let (Some(cluster), Some(me), false) =
            (self.view.cluster(), self.view.local_member(), self.view.is_excluded())
        else {
            return problems;
        };
        if !problems.iter().any(Problem::blocks_startup)
            || unix_ms() > self.router.metadata.started_at_unix_ms + START_MS
        {
            self.has_started.store(true, Ordering::Relaxed);
        }
        let (is_starting, group0) = (!self.has_started.load(Ordering::Relaxed), me.meta.status());
        let is_reached = |node| node == me.number() || self.router.peers.is_connected(node);
        let is_cut_off =
            group0.voters.iter().filter(|it| is_reached(it.node())).count() * 2 <= group0.voters.len();
        problems.retain(|problem| match problem.kind {
            kinds::NODE_FAILED | kinds::USERS_OUTDATED => true,
            kinds::GROUP0_WITHOUT_LEADER => is_starting || is_cut_off,
            _ => is_starting && problem.blocks_startup(),
        });
        if self.is_stopping.load(Ordering::Relaxed) || self.router.leaders.is_closed() {
            problems.push(Problem::new(kinds::SHUTTING_DOWN, "the node is stopping"));
        }
        if cluster.state.presence(me.number()) == Presence::Drained {
            let fix = kinds::NODE_DRAINED.fix.replace(kinds::NODES, self.view.name());
            problems.push(Problem::new(kinds::NODE_DRAINED, "the node is drained").with_fix(fix));
        }
        if cluster.state.members.get(&me.number()).is_some_and(|it| it.state == MemberState::Leaving) {
            problems.push(Problem::new(kinds::NODE_LEAVING, "the node is leaving the cluster"));
        }
        problems
    }
}

//! Spreads linearizable reads over the replicas of a partition, once its leader is busier than they are.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::endpoints::Endpoint;

/// The first cluster version in which followers serve reads. Before, they would only forward them.
pub(super) const FOLLOWERS_READ_FROM: u32 = 4;

/// A read goes to a follower if the leader has more than this many calls more in flight. With fewer, it is faster on the
/// leader, which never has to catch up, and where it shares its messages with the others.
const LEAD_MAX: usize = 16;

/// The number of calls for keys that this client has in flight at a node. A node that is slow collects more.
#[derive(Debug, Default)]
pub(super) struct Load(AtomicUsize);

/// Counts a call until it is dropped.
pub(super) struct InFlight<'a>(&'a Load);

impl Load {
    pub fn add(&self) -> InFlight<'_> {
        self.0.fetch_add(1, Ordering::Relaxed);
        InFlight(self)
    }

    fn get(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Returns the replica that should serve a read in place of `leader`, if there is one.
pub(super) fn relief<'a>(leader: &Endpoint, replicas: &'a [Arc<Endpoint>]) -> Option<&'a Arc<Endpoint>> {
    let limit = leader.load.get().checked_sub(LEAD_MAX + 1)?;
    let idlest = replicas.iter().filter(|one| one.is_healthy()).min_by_key(|one| one.load.get());
    idlest.filter(|one| one.load.get() <= limit)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::endpoints::Pool;

    #[test]
    fn a_read_leaves_its_leader_only_for_a_node_that_is_much_less_busy() {
        let nodes = Pool::new(&crate::Builder::default().endpoint("a:1,b:1,c:1")).unwrap().all();
        let chosen = |loads: [usize; 3]| {
            let calls = nodes.iter().zip(loads).flat_map(|(node, count)| (0..count).map(|_| node.load.add()));
            let _calls = Vec::from_iter(calls);
            relief(&nodes[0], &nodes).map_or("leader", |node| &node.name)
        };
        assert_eq!(chosen([0, 0, 0]), "leader");
        assert_eq!(chosen([16, 0, 0]), "leader");
        assert_eq!(chosen([17, 1, 0]), "c:1");
        assert_eq!(chosen([90, 73, 80]), "b:1");
        assert_eq!(chosen([90, 74, 80]), "leader");
    }
}

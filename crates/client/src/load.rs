//! Spreads linearizable reads over the replicas of a partition, once its leader is busier than they are.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use rushkv_protocol::partitioning::hash;

use crate::Txn;
use crate::endpoints::Endpoint;

/// The first cluster version in which followers serve reads. Before, they would only forward them.
pub(super) const FOLLOWERS_READ_FROM: u32 = 4;

/// The leader gets all reads while it has at most this many calls in flight. They are faster there, because it never has to
/// catch up, and because they share their messages.
const LEAD_MAX: usize = 16;

/// Each further call counts this many times, because the reads on the followers also wait for a busy leader.
const LEADER_WEIGHT: usize = 2;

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
    let limit = LEADER_WEIGHT * leader.load.get().checked_sub(LEAD_MAX)?;
    let followers = replicas.iter().filter(|one| one.name != leader.name && one.is_healthy());
    followers.min_by_key(|one| one.load.get()).filter(|one| one.load.get() < limit)
}

/// Returns the hash whose replicas should run a transaction without writes. Any node can do so, and the highest of many hashes is
/// nearly always in the last partition. A read of two keys stays there, where it needs the fewest messages.
pub(super) fn place_of_read(txn: &Txn, highest: u64) -> u64 {
    txn.accesses().skip(2).last().map_or(highest, |access| hash(access.key()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::endpoints::Pool;

    #[test]
    fn wide_reads_are_spread_over_all_partitions() {
        let mut quarters = [0; 4];
        for read in 0..400 {
            let then = (0..10).map(|key| crate::Op::Get((10 * read + key).to_string().into())).collect();
            let txn = Txn { then, ..Txn::default() };
            quarters[(place_of_read(&txn, hash(&txn.key())) >> 62) as usize] += 1;
        }
        assert!(quarters.iter().all(|count| *count >= 70), "{quarters:?}");
    }

    #[test]
    fn a_read_leaves_its_leader_only_if_that_is_busy() {
        let nodes = Pool::new(&crate::Builder::default().endpoint("a:1,b:1,c:1")).unwrap().all();
        let chosen = |loads: [usize; 3]| {
            let calls = nodes.iter().zip(loads).flat_map(|(node, count)| (0..count).map(|_| node.load.add()));
            let _calls = Vec::from_iter(calls);
            relief(&nodes[0], &nodes).map_or("leader", |node| &node.name)
        };
        assert_eq!(chosen([0, 0, 0]), "leader");
        assert_eq!(chosen([16, 0, 0]), "leader");
        assert_eq!(chosen([17, 2, 1]), "c:1");
        assert_eq!(chosen([50, 67, 80]), "b:1");
        assert_eq!(chosen([50, 68, 80]), "leader");
    }
}

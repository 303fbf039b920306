//! The client's routing table: which node leads the partition of a key.
//!
//! The client starts without a table and sends calls to any endpoint. [`crate::topology`] then keeps the partitions current,
//! and each leader hint ([`Leader`]) in a response updates one entry. Correctness does not depend on the table: if an entry is
//! wrong, the node that receives the call forwards it to the leader.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::RwLock;
use rushkv_protocol::partitioning::{Route, RoutingTable};
use rushkv_protocol::proto::v1;
use rushkv_protocol::rpc::Leader;
use rushkv_protocol::types::{Epoch, PartitionId};

use super::endpoints::{Endpoint, Pool};
use super::load;

/// The partitions of the cluster and their known leaders.
#[derive(Debug)]
struct Table {
    cluster_id: String,
    cluster_version: u32,
    epoch: Epoch,
    routing: RoutingTable,
    leaders: BTreeMap<PartitionId, Arc<Endpoint>>,
    /// The nodes that serve linearizable reads without forwarding them, whichever of them leads.
    readers: BTreeMap<PartitionId, Vec<Arc<Endpoint>>>,
}

/// The routing table, once the client has received one.
#[derive(Debug, Default)]
pub(super) struct Routes {
    table: RwLock<Option<Table>>,
}

impl Routes {
    /// Returns the leader of the partition that a hash belongs to, if it is known.
    pub(super) fn leader_of(&self, hash: u64) -> Option<Arc<Endpoint>> {
        let table = self.table.read();
        let table = table.as_ref()?;
        table.leaders.get(&table.routing.partition_of(hash)).cloned()
    }

    /// Returns the replica that should serve a linearizable read, unless its leader is unknown or has to serve all reads.
    pub(super) fn reader_of(&self, hash: u64) -> Option<Arc<Endpoint>> {
        let table = self.table.read();
        let table = table.as_ref()?;
        let partition = table.routing.partition_of(hash);
        let leader = table.leaders.get(&partition)?;
        let readers = table.readers.get(&partition)?;
        Some(load::relief(leader, readers).unwrap_or(leader).clone())
    }

    /// Forgets the table, because the client has moved to another cluster.
    pub(super) fn clear(&self) {
        *self.table.write() = None;
    }

    /// Groups hashes by the leader of their partition, and returns the positions of the hashes in each group. All
    /// hashes in a partition are in the same group. Hashes without a known leader form one group.
    pub(super) fn group_by_leader(&self, hashes: impl ExactSizeIterator<Item = u64>) -> Vec<Vec<usize>> {
        let table = self.table.read();
        let Some(table) = table.as_ref() else { return vec![(0..hashes.len()).collect()] };
        let mut parts: Vec<(Option<&Arc<Endpoint>>, Vec<usize>)> = Vec::new();
        for (position, hash) in hashes.enumerate() {
            let leader = table.leaders.get(&table.routing.partition_of(hash));
            match parts.iter_mut().find(|(of, _)| *of == leader) {
                Some((_, part)) => part.push(position),
                None => parts.push((leader, vec![position])),
            }
        }
        parts.into_iter().map(|(_, part)| part).collect()
    }

    /// Returns 0 until a topology has arrived.
    pub(super) fn cluster_version(&self) -> u32 {
        self.table.read().as_ref().map_or(0, |table| table.cluster_version)
    }

    /// Records that `endpoint` leads the partition of a hash, because it responded without forwarding the call.
    pub(super) fn set_leader(&self, hash: u64, endpoint: &Arc<Endpoint>) {
        // A call may have started before the client knew its cluster. Later calls must name it.
        if endpoint.cluster.is_some() && self.leader_of(hash).as_ref() != Some(endpoint) {
            self.update(hash, |leaders, partition| {
                leaders.insert(partition, endpoint.clone());
            });
        }
    }

    /// Removes `endpoint`, which has failed, as the leader of a hash's partition. Does nothing if a different leader
    /// has since been recorded.
    pub(super) fn remove_leader(&self, hash: u64, endpoint: &Arc<Endpoint>) {
        if self.leader_of(hash).as_ref() == Some(endpoint) {
            self.update(hash, |leaders, partition| {
                leaders.remove(&partition);
            });
        }
    }

    /// Applies a leader hint. Returns whether the whole table is outdated.
    pub(super) fn apply_hint(&self, hash: u64, leader: &Leader, pool: &Pool) -> bool {
        let mut table = self.table.write();
        let Some(table) = table.as_mut().filter(|table| table.cluster_id == leader.cluster_id) else {
            return true;
        };
        if table.routing.partition_of(hash) != leader.partition {
            // The partitions have changed: either the table or the hint is outdated.
            return leader.epoch > table.epoch;
        }
        if let Some(endpoint) = pool.learn(&leader.address, &leader.cluster_id) {
            table.leaders.insert(leader.partition, endpoint);
        }
        leader.epoch > table.epoch
    }

    fn update(&self, hash: u64, update: impl FnOnce(&mut BTreeMap<PartitionId, Arc<Endpoint>>, PartitionId)) {
        let mut table = self.table.write();
        if let Some(table) = table.as_mut() {
            let partition = table.routing.partition_of(hash);
            update(&mut table.leaders, partition);
        }
    }

    pub(super) fn replace(&self, topology: &v1::Topology, pool: &Pool) -> Result<(), String> {
        if pool.cluster().is_some_and(|own| own != topology.cluster_id) {
            return Err("the client has moved to another cluster".into());
        }
        let addresses: BTreeSet<&str> = topology.nodes.iter().map(|node| node.address.as_str()).collect();
        pool.adopt(&topology.cluster_id, |address| addresses.contains(address));
        let new = Table::from_wire(topology, pool)?;
        // A node that leads nothing now may be the only one that is left later.
        for address in addresses {
            pool.learn(address, &topology.cluster_id);
        }
        let mut table = self.table.write();
        let is_older = |old: &Table| old.cluster_id == new.cluster_id && old.epoch > new.epoch;
        if !table.as_ref().is_some_and(is_older) {
            *table = Some(new);
        }
        Ok(())
    }
}

impl Table {
    fn from_wire(topology: &v1::Topology, pool: &Pool) -> Result<Table, String> {
        let addresses: BTreeMap<&str, &str> =
            topology.nodes.iter().map(|node| (node.name.as_str(), node.address.as_str())).collect();
        let mut routes = Vec::with_capacity(topology.partitions.len());
        let mut leaders = BTreeMap::new();
        let mut readers = BTreeMap::new();
        let endpoint_of = |node: &str| pool.learn(addresses.get(node)?, &topology.cluster_id);
        for one in &topology.partitions {
            let partition = PartitionId(one.id);
            routes.push(Route { first: one.first_hash, last: one.last_hash, partition });
            leaders.extend(endpoint_of(&one.leader).map(|leader| (partition, leader)));
            if topology.cluster_version >= load::FOLLOWERS_READ_FROM {
                // A learner is usually still being filled.
                let voters = one.replicas.iter().filter(|replica| replica.role() != v1::ReplicaRole::Learner);
                readers.insert(partition, voters.filter_map(|replica| endpoint_of(&replica.node)).collect());
            }
        }
        Ok(Table {
            cluster_id: topology.cluster_id.clone(),
            cluster_version: topology.cluster_version,
            epoch: Epoch(topology.epoch),
            routing: RoutingTable::new(routes)?,
            leaders,
            readers,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HALF: u64 = u64::MAX / 2;

    fn topology(epoch: u64, leaders: [&str; 2]) -> v1::Topology {
        let node =
            |name: &str| v1::Node { name: name.into(), address: format!("{name}:1"), ..v1::Node::default() };
        let partition = |id: u32, leader: &str| v1::Partition {
            id,
            first_hash: if id == 0 { 0 } else { HALF + 1 },
            last_hash: if id == 0 { HALF } else { u64::MAX },
            leader: leader.into(),
            ..v1::Partition::default()
        };
        v1::Topology {
            epoch,
            nodes: vec![node("a"), node("b"), node("c")],
            partitions: vec![partition(0, leaders[0]), partition(1, leaders[1])],
            cluster_id: "c1".into(),
            ..v1::Topology::default()
        }
    }

    fn leader(epoch: u64, partition: u32, address: &str) -> Leader {
        Leader {
            cluster_id: "c1".into(),
            epoch: Epoch(epoch),
            partition: PartitionId(partition),
            address: address.into(),
        }
    }

    struct Fixture {
        pool: Pool,
        routes: Routes,
    }

    impl Fixture {
        fn new() -> Fixture {
            let pool = Pool::new(&crate::Builder::default().endpoint("a:1")).unwrap();
            Fixture { pool, routes: Routes::default() }
        }

        fn leader(&self, hash: u64) -> Option<String> {
            self.routes.leader_of(hash).map(|endpoint| endpoint.name.clone())
        }
    }

    #[tokio::test]
    async fn the_first_hint_requests_a_table() {
        let client = Fixture::new();
        assert_eq!(client.leader(0), None);
        client.routes.set_leader(0, &client.pool.fallback());
        assert_eq!(client.leader(0), None, "the partitions are unknown without a table");
        assert!(client.routes.apply_hint(0, &leader(1, 0, "b:1"), &client.pool));
        client.routes.replace(&topology(1, ["b", ""]), &client.pool).unwrap();
        assert_eq!((client.leader(HALF).as_deref(), client.leader(HALF + 1)), (Some("b:1"), None));
    }

    #[tokio::test]
    async fn a_hint_updates_one_entry() {
        let client = Fixture::new();
        client.routes.replace(&topology(5, ["a", "b"]), &client.pool).unwrap();
        assert!(!client.routes.apply_hint(0, &leader(5, 0, "c:1"), &client.pool));
        assert_eq!(
            (client.leader(0).as_deref(), client.leader(u64::MAX).as_deref()),
            (Some("c:1"), Some("b:1"))
        );
        // A hint from a node with an older table still names the correct leader.
        assert!(!client.routes.apply_hint(0, &leader(4, 0, "b:1"), &client.pool));
        assert_eq!(client.leader(0).as_deref(), Some("b:1"));
        // A hint that is based on a newer table starts a fetch, and also updates its entry immediately.
        assert!(client.routes.apply_hint(0, &leader(6, 0, "d:1"), &client.pool));
        assert_eq!(client.leader(0).as_deref(), Some("d:1"));
        // The key belongs to a new partition, which this table does not contain.
        assert!(client.routes.apply_hint(0, &leader(6, 7, "c:1"), &client.pool));
        assert!(
            !client.routes.apply_hint(0, &leader(4, 7, "c:1"), &client.pool),
            "the hint is older than the table"
        );
        assert_eq!(client.leader(0).as_deref(), Some("d:1"));
    }

    #[tokio::test]
    async fn a_failed_leader_is_removed_unless_it_was_replaced() {
        let client = Fixture::new();
        client.routes.replace(&topology(5, ["a", "b"]), &client.pool).unwrap();
        let (a, b) = (client.routes.leader_of(0).unwrap(), client.routes.leader_of(u64::MAX).unwrap());
        client.routes.remove_leader(0, &b);
        assert_eq!(client.leader(0).as_deref(), Some("a:1"));
        client.routes.remove_leader(0, &a);
        assert_eq!(client.leader(0), None);
        client.routes.set_leader(0, &b);
        assert_eq!(client.leader(0).as_deref(), Some("b:1"));
    }

    #[tokio::test]
    async fn only_a_discovery_lets_another_cluster_replace_the_table() {
        let client = Fixture::new();
        client.routes.replace(&topology(5, ["a", "b"]), &client.pool).unwrap();
        let old = client.routes.leader_of(u64::MAX).unwrap();
        let other = Leader { cluster_id: "c2".into(), ..leader(1, 0, "b:1") };
        assert!(client.routes.apply_hint(0, &other, &client.pool));
        let other = v1::Topology { cluster_id: "c2".into(), ..topology(1, ["b", "b"]) };
        client.routes.replace(&other.clone(), &client.pool).unwrap_err();
        assert_eq!(client.routes.leader_of(u64::MAX).unwrap(), old);
        client.pool.adopt("c2", |_| false);
        client.routes.replace(&other, &client.pool).unwrap();
        assert_ne!(client.routes.leader_of(u64::MAX).unwrap(), old);
        assert!(!client.pool.all().contains(&old));
        client.pool.adopt("c1", |_| false);
        client.routes.replace(&topology(1, ["a", "a"]), &client.pool).unwrap();
        client.routes.replace(&topology(3, ["b", "a"]), &client.pool).unwrap();
        client.routes.replace(&topology(2, ["c", "c"]), &client.pool).unwrap();
        assert_eq!(client.leader(0).as_deref(), Some("b:1"), "an older table is ignored");
    }

    #[test]
    fn a_table_with_a_gap_is_rejected() {
        let client = Fixture::new();
        let mut broken = topology(1, ["a", "b"]);
        broken.partitions.pop();
        assert!(client.routes.replace(&broken, &client.pool).is_err());
        assert_eq!(client.leader(0), None);
    }
}

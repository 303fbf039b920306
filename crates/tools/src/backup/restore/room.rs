//! Estimates whether a backup fits on the disks of a cluster. This module has no side effects.

use rushkv_protocol::proto::v1::{Change, Cut, NodeRoom};

use crate::backup::{data_bytes, key_count, place_of};

/// What an engine stores for each record in addition to its key and value.
const RECORD_BYTES: u64 = 64;

/// The log and the engine's journal hold the newest records a second time, up to about this size.
const LOG_BYTES_MAX: u64 = 1 << 30;

/// How the records of a backup spread over the partitions of the new cluster. A large tag makes that uneven.
pub struct Spread<'a> {
    cluster: &'a Cut,
    bytes: Vec<u64>,
}

/// The space of one node, in bytes.
#[derive(Debug, PartialEq, Eq)]
pub struct Need {
    pub node: String,
    pub needed: u64,
    pub free: u64,
}

impl Spread<'_> {
    pub fn new(cluster: &Cut) -> Spread<'_> {
        Spread { cluster, bytes: vec![0; cluster.partitions.len()] }
    }

    /// Counts a change that adds a key.
    pub fn add(&mut self, change: &Change) {
        if change.replaced_hash == 0
            && let Some(bytes) = self.bytes.get_mut(place_of(&self.cluster.partitions, &change.key))
        {
            *bytes += (change.key.len() + change.value.len()) as u64 + RECORD_BYTES;
        }
    }

    /// Returns the need of the node that has the least space left after a restore of `backup`.
    pub fn tightest(&self, backup: &Cut, nodes: &[NodeRoom]) -> Option<Need> {
        let total = data_bytes(backup) as f64 + key_count(backup) as f64 * RECORD_BYTES as f64;
        // The changes include records that were replaced or removed before the point.
        let scale = total / self.bytes.iter().sum::<u64>().max(1) as f64;
        let need = |node: &NodeRoom| {
            let partitions = self.cluster.partitions.iter().zip(&self.bytes);
            let lacking = partitions.filter(|(state, _)| node.partitions.contains(&state.partition)).map(
                |(state, bytes)| {
                    // An unfinished restore has stored some of the records, or others that make room for them.
                    ((*bytes as f64 * scale) as u64)
                        .saturating_sub(state.data_bytes + state.key_count * RECORD_BYTES)
                },
            );
            let records = lacking.fold(0, u64::saturating_add);
            let factor = if node.engine == "sled" { 2.5 } else { 1.25 };
            let needed = ((records as f64 * factor) as u64).saturating_add(records.min(LOG_BYTES_MAX));
            Need { node: node.node.clone(), needed, free: node.free_bytes }
        };
        nodes.iter().map(need).min_by_key(|need| i128::from(need.free) - i128::from(need.needed))
    }
}

#[cfg(test)]
mod tests {
    use rushkv_protocol::proto::v1::PartitionState;

    use super::*;

    #[test]
    fn the_node_with_the_large_tag_is_the_tightest() {
        let half = |partition, last_hash| PartitionState { partition, last_hash, ..Default::default() };
        let cluster = Cut { partitions: vec![half(0, u64::MAX / 2), half(1, u64::MAX)], ..Cut::default() };
        let mut spread = Spread::new(&cluster);
        spread.add(&Change { key: "{tag}1".into(), ..Change::default() });
        let large = place_of(&cluster.partitions, b"{tag}1") as u32;
        let backup = Cut {
            partitions: vec![PartitionState { data_bytes: 7000, ..Default::default() }],
            ..Cut::default()
        };
        let node = |node: &str, partition, free_bytes| NodeRoom {
            node: node.into(),
            engine: "fjall".into(),
            free_bytes,
            partitions: vec![partition],
        };
        let tightest = spread.tightest(&backup, &[node("small", 1 - large, 10), node("large", large, 9000)]);
        assert_eq!(tightest, Some(Need { node: "large".into(), needed: 15_750, free: 9000 }));
    }
}

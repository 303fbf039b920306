//! Leader hints: gRPC metadata that tells a client which node leads a partition.
//!
//! A node that forwards a call adds a hint to the response. The client can then send further requests directly to the
//! leader. Clients can ignore the hints, but then their requests take longer because nodes have to forward them.
//!
//! | metadata | in | value |
//! |---|---|---|
//! | `rushkv-leader` | responses | address of the leader (`host:port`), as other nodes use it |
//! | `rushkv-partition` | responses | partition of the key |
//! | `rushkv-epoch` | responses | epoch of the routing table that the hint is based on |
//! | `rushkv-cluster-id` | responses | id of the cluster |
//! | `rushkv-cluster-id` | requests | id of the cluster that the request is for |
//! | `rushkv-node-number` | requests between nodes | number of the node that the request is for |
//! | `rushkv-forwarded` | requests between nodes | present if the request must not be forwarded again |

use tonic::metadata::{Ascii, MetadataMap, MetadataValue};

use crate::types::{Epoch, PartitionId};

pub const LEADER: &str = "rushkv-leader";
pub const PARTITION: &str = "rushkv-partition";
pub const EPOCH: &str = "rushkv-epoch";

/// The id of the cluster that a request is for. Nodes in other clusters reject the request.
///
/// This is necessary because the address in a hint may lead to a different cluster in the client's network, for example
/// if the client uses a tunnel or runs in a container.
pub const CLUSTER: &str = "rushkv-cluster-id";

/// The metadata key for the intended recipient's node number in a request between nodes. The recipient checks it,
/// because a different node may have taken over the address.
pub const NODE: &str = "rushkv-node-number";

/// The metadata key that a node sets on the error when it rejects a request meant for another cluster. Its value is the
/// id of the requested cluster.
pub const REQUESTED_CLUSTER: &str = "requested_cluster_id";

/// A leader hint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Leader {
    pub cluster_id: String,
    /// The epoch of the routing table that the hint is based on.
    pub epoch: Epoch,
    pub partition: PartitionId,
    /// The address of the leader, as `host:port`.
    pub address: String,
}

impl Leader {
    /// Adds the hint to the metadata of a response.
    pub fn write(&self, metadata: &mut MetadataMap) {
        let texts = [
            (LEADER, self.address.clone()),
            (PARTITION, self.partition.0.to_string()),
            (EPOCH, self.epoch.0.to_string()),
            (CLUSTER, self.cluster_id.clone()),
        ];
        // Write all values or none. If the address is not a valid header value, clients could not connect to it anyway.
        let values: Result<Vec<(_, MetadataValue<Ascii>)>, _> =
            texts.into_iter().map(|(key, text)| Ok::<_, ()>((key, text.parse().map_err(drop)?))).collect();
        for (key, value) in values.into_iter().flatten() {
            metadata.insert(key, value);
        }
    }

    /// Returns the hint in the metadata of a response, or `None` if it is missing, incomplete or malformed.
    pub fn read(metadata: &MetadataMap) -> Option<Leader> {
        let text = |key| metadata.get(key)?.to_str().ok();
        Some(Leader {
            address: text(LEADER)?.to_string(),
            partition: PartitionId(text(PARTITION)?.parse().ok()?),
            epoch: Epoch(text(EPOCH)?.parse().ok()?),
            cluster_id: text(CLUSTER)?.to_string(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hints_can_be_written_and_read() {
        let leader = Leader {
            cluster_id: "00c0ffee".into(),
            epoch: Epoch(7),
            partition: PartitionId(3),
            address: "[::1]:8080".into(),
        };
        let mut metadata = MetadataMap::new();
        assert_eq!(Leader::read(&metadata), None);
        leader.write(&mut metadata);
        assert_eq!(Leader::read(&metadata), Some(leader.clone()));
        metadata.insert(EPOCH, "x".parse().unwrap());
        assert_eq!(Leader::read(&metadata), None, "a malformed epoch invalidates the hint");

        let mut metadata = MetadataMap::new();
        Leader { address: "no\nheader".into(), ..leader }.write(&mut metadata);
        assert!(metadata.is_empty());
    }
}

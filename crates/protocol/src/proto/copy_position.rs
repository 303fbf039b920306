//! Where a backup continues to read a partition.

use super::v1;

impl v1::CopyPosition {
    /// Returns the position from which to copy a partition.
    pub fn start(cluster_id: &str, state: &v1::PartitionState) -> v1::CopyPosition {
        let v1::PartitionState { partition, generation, first_hash, .. } = *state;
        v1::CopyPosition {
            cluster_id: cluster_id.into(),
            partition,
            generation,
            first_hash,
            ..Default::default()
        }
    }

    /// Returns whether all pages have been read.
    pub fn is_complete(&self) -> bool {
        self.revision.is_some() && self.cursor.is_empty()
    }
}

//! The formats of the files `LINEAGE` and `witnessed` (`docs/internals/formats/data-dir.md`).

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use borsh::{BorshDeserialize, BorshSerialize};

use super::greeting::{Runs, Sighting};
use crate::codec::{self, verified, with_checksum};
use crate::raft::StoredDoubts;
use crate::types::NodeId;

pub(super) const LINEAGE: &str = "LINEAGE";
pub(super) const WITNESSED: &str = "witnessed";

/// Size of a sighting with its checksum. None crosses a sector boundary, so a power loss tears none.
const SLOT_BYTES: usize = 32;
const CHECKSUM_BYTES: usize = 4;

/// What a node knows about its own data directory.
#[derive(Debug, Clone, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(super) struct Own {
    pub runs: Runs,
    /// How many doubtful tails of the log have raised a doubt.
    pub doubtful_tails: u64,
    /// If this is an outdated copy at another address: the witness, and what it has seen.
    pub refusal: Option<(NodeId, Sighting)>,
}

/// The contents of `LINEAGE`. They share a file, because a run may only count as covered together with its doubt.
pub(super) type Stored = (Own, StoredDoubts);

/// The contents of `witnessed`, by a hash of the cluster id and the member's number.
pub(super) type Sightings = BTreeMap<u32, Sighting>;

/// Deletes the lineage and the doubts of a stopped node whose replicas a recovery has chosen for a new cluster.
pub fn forget(dir: &Path) -> io::Result<()> {
    crate::disk::remove_file(&dir.join(LINEAGE))
}

pub(super) fn encode_lineage(stored: &Stored) -> Vec<u8> {
    with_checksum(codec::encode(stored))
}

pub(super) fn decode_lineage(content: &[u8]) -> Option<Stored> {
    codec::decode(LINEAGE, verified(content)?).ok()
}

pub(super) fn encode_sightings(sightings: &Sightings) -> Vec<u8> {
    let slot = |entry: (&u32, &Sighting)| {
        let mut slot = codec::encode(&entry).to_vec();
        slot.resize(SLOT_BYTES - CHECKSUM_BYTES, 0);
        with_checksum(slot)
    };
    sightings.iter().flat_map(slot).collect()
}

/// Skips corrupted sightings.
pub(super) fn decode_sightings(content: &[u8]) -> Sightings {
    content
        .chunks(SLOT_BYTES)
        .filter_map(|slot| <(u32, Sighting)>::deserialize(&mut verified(slot)?).ok())
        .collect()
}

//! Imports store records that come from elsewhere, with their versions and revisions, or remove those that a split has
//! moved. Watchers see neither.
//!
//! Each import names the position of
//! the one before it, so a late or repeated one has no effect. The leader checks this, not the replicas (invariant 23).

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use rushkv_base::codec::{decode, encode};
use rushkv_base::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX, check_batch, check_key, check_size};
use rushkv_protocol::error::{Error, Reason, Result};
use rushkv_protocol::proto::v1::ImportRecordsRequest;
use rushkv_protocol::txn::effect::Changed;
use rushkv_raft::{KeyspaceView, Overlay};

use super::assignment::Assignment;
use super::machine::IMPORT;
use super::{Record, StateError};
use crate::placement::{self, Tally};

/// Larger versions and times can't be genuine, and could overflow later.
const NUMBER_MAX: u64 = 1 << 53;

/// See [`ImportRecordsRequest`].
#[derive(Debug, Clone, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Import {
    /// The log index for which the leader has checked the position. At any other, the command has no effect.
    pub index: u64,
    pub generation: u64,
    pub after: Bytes,
    pub position: Bytes,
    pub time: u64,
    pub records: Changed,
    /// The records outside of the partition's range that remain after this import.
    pub moved: Tally,
}

/// The last import of a partition.
#[derive(Debug, Clone, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Imported {
    pub generation: u64,
    pub position: Bytes,
    pub moved: Tally,
}

impl Imported {
    pub fn read(view: &KeyspaceView) -> Result<Imported, StateError> {
        Imported::decode(view.get(IMPORT)?)
    }

    pub(super) fn decode(stored: Option<Bytes>) -> Result<Imported, StateError> {
        Ok(stored.map(|bytes| decode("last import", &bytes)).transpose()?.unwrap_or_default())
    }

    /// Each generation starts without a position.
    pub fn during(self, generation: u64) -> Imported {
        if self.generation == generation { self } else { Imported::default() }
    }
}

impl From<ImportRecordsRequest> for Import {
    fn from(request: ImportRecordsRequest) -> Import {
        let ImportRecordsRequest { generation, after, position, time_ms: time, changes, .. } = request;
        let mut records = Changed::new();
        records.extend(changes.iter().map(|change| (change.key.clone(), Record::after(change))));
        Import { index: 0, generation, after, position, time, records, moved: Tally::default() }
    }
}

impl Import {
    /// Returns the size of all keys and values.
    pub fn bytes(&self) -> usize {
        self.records
            .iter()
            .map(|(key, record)| key.len() + record.as_ref().map_or(0, |it| it.value.len()))
            .sum()
    }

    /// Checks the limits, and that the records fit into a partition with this assignment.
    pub fn check(&self, assignment: &Assignment) -> Result<()> {
        let invalid =
            |problem: &str| Err(Error::new(Reason::InvalidArgument, format!("the import {problem}")));
        check_batch(self.records.len().max(1), self.bytes())?;
        check_size("the position is", self.position.len().max(self.after.len()), 2 * KEY_BYTES_MAX, "bytes")?;
        if self.position.is_empty() || self.time > NUMBER_MAX {
            return invalid("needs a position, and a time below 2^53");
        }
        for (key, record) in &self.records {
            check_key(key)?;
            let is_own = assignment.contains(placement::hash(key));
            if is_own == assignment.is_open || (!is_own && record.is_some()) {
                return invalid("contains a key of another partition, or one that clients can use");
            }
            let Some(record) = record else { continue };
            check_size("the value is", record.value.len(), VALUE_BYTES_MAX, "bytes")?;
            if record.version.max(record.mod_revision).max(record.create_revision) > NUMBER_MAX {
                return invalid("contains a version or a revision above 2^53");
            }
        }
        Ok(())
    }

    /// Returns the command for the overlay's index, or `None` if the partition has moved on.
    pub fn decide(
        mut self,
        overlay: &mut Overlay,
        assignment: &Assignment,
    ) -> Result<Option<Import>, StateError> {
        let current = Imported::decode(overlay.get(IMPORT)?)?.during(assignment.generation).position;
        if assignment.generation != self.generation {
            return Ok(None);
        } else if current == self.position {
            // The entry is still needed: the earlier attempt may be in the same batch, and fail.
            self.records.clear();
        } else if current != self.after && !rushkv_base::runtime::injected!(ImportOrderNotChecked) {
            return Ok(None);
        }
        overlay.set(Bytes::from_static(IMPORT), Some(encode(&self.imported())));
        Ok(Some(Import { index: overlay.index, ..self }))
    }

    pub(super) fn imported(&self) -> Imported {
        Imported { generation: self.generation, position: self.position.clone(), moved: self.moved }
    }
}

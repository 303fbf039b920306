//! Copies what can still be read of a corrupted engine, and says what can't. The original files don't change.

use std::collections::BTreeSet;
use std::path::Path;

use bytes::Bytes;

use super::keyspace::prefix_of;
use super::{Batch, Engine, KeyRange, Kind, Result};

/// Size of the batches in which the records are written.
const BATCH_BYTES: usize = 256 * 1024;

/// A part of an engine that could not be read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Loss {
    /// The value of this key is lost.
    Value(Bytes),
    /// The copy has a value for this key, but a later write to it may be lost.
    Outdated(Bytes),
    /// Keys in this range may be missing from the copy.
    Range(KeyRange),
    /// Writes to unknown keys may be lost, for this reason.
    Unknown(String),
}

/// Copies the readable records of the engine in `dir` to `copy`, which must be empty.
///
/// # Errors
/// Fails if `copy` can't be written, or if `dir` can't be listed.
pub fn salvage(kind: Kind, dir: &Path, copy: &dyn Engine) -> Result<Vec<Loss>> {
    let mut sink =
        Sink { copy, batch: Batch::default(), bytes: 0, keyspaces: BTreeSet::new(), losses: Vec::new() };
    match kind {
        Kind::Fjall => super::fjall::salvage::read(dir, &mut sink)?,
        Kind::Sled => super::sled::salvage::read(dir, &mut sink)?,
        Kind::Memory => {}
    }
    copy.apply(sink.batch)?;
    Ok(sink.losses)
}

/// Receives what an engine can read, and what it can't.
pub(super) struct Sink<'a> {
    pub copy: &'a dyn Engine,
    batch: Batch,
    bytes: usize,
    /// The prefixes of the keyspaces in the copy.
    keyspaces: BTreeSet<Vec<u8>>,
    losses: Vec<Loss>,
}

impl Sink<'_> {
    pub fn put(&mut self, key: Bytes, value: Bytes) -> Result<()> {
        if let Some(prefix) = prefix_of(&key).filter(|prefix| !self.keyspaces.contains(*prefix)) {
            self.copy.load(prefix, &[], true)?;
            self.keyspaces.insert(prefix.to_vec());
        }
        self.bytes += key.len() + value.len();
        self.batch.put(key, value);
        if self.bytes >= BATCH_BYTES {
            self.bytes = 0;
            self.copy.apply(std::mem::take(&mut self.batch))?;
        }
        Ok(())
    }

    pub fn lose(&mut self, loss: Loss) {
        self.losses.push(loss);
    }
}

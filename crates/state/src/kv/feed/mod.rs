//! The feed: the recent changes of a partition, which each replica keeps in memory. The log can't serve this purpose,
//! because it holds commands and not their effects. `docs/decisions/watch.md` explains the design.
//!
//! The state machine records each [`Change`] in the [`Ring`] of its replica. A reader keeps a [`Cursor`], which gives it
//! the next [`Query`], and advances past the [`Read`] that it gets.

mod change;
mod chunk;
mod cursor;
mod read;
mod ring;
#[cfg(test)]
mod tests;
mod wire;

use std::sync::Arc;

use rushkv_base::runtime::injected;
use rushkv_protocol::write::effect::Moment;

use change::time_to_live;
pub use change::{Change, Effect, Replaced, Value, Written};
use chunk::{ChunkWriter, INLINE_BYTES_MAX};
pub use cursor::Cursor;
pub use read::{Batch, Child, Copied, Detail, Page, Query, Read, Stop};
pub use ring::{Backfill, FeedMemory, Ring};

use super::Record;

/// Collects the changes of the batch that a state machine is applying.
#[derive(Debug, Default)]
pub(super) struct Recorder {
    ring: Option<Arc<Ring>>,
    /// `None` during a replay, which skips some changes.
    pending: Option<ChunkWriter>,
}

impl Recorder {
    pub fn new(ring: Arc<Ring>) -> Recorder {
        Recorder { ring: Some(ring), pending: None }
    }

    pub fn pause(&mut self) {
        self.pending = None;
    }

    /// Starts again with an empty ring, at the revision `newest`. Nothing has changed after `floor`.
    pub fn resume(&mut self, floor: u64, newest: u64) {
        let Some(ring) = &self.ring else { return };
        let is_kept = match ring.newest() {
            0 => injected!(RingKeptAfterReplay),
            _ => injected!(RingKeptAfterSnapshot),
        };
        if !is_kept {
            ring.restart(floor, newest);
        }
        self.pending = Some(ChunkWriter::default());
    }

    /// Records that a stored record is replaced. `old` includes its hash. `revision` is that of the entry, and `at` is when
    /// the write was evaluated. They differ only for the records of an intent.
    pub fn record(
        &mut self,
        key: &[u8],
        old: Option<(&Record, u64)>,
        new: Option<&Record>,
        revision: u64,
        at: Moment,
    ) {
        let Some(pending) = &mut self.pending else { return };
        let mut push = |effect, mod_revision, replaced: Option<(&Record, u64)>| {
            let replaced = replaced.map(|(old, hash)| Replaced { hash, expiry: old.expiry });
            pending.push(&Change { key, revision, mod_revision, effect, replaced });
        };
        let current = old.filter(|(old, _)| !old.has_expired(at.now));
        if old.is_some() && current.is_none() && !injected!(ExpiryNotRecorded) {
            push(Effect::Expire, at.revision, old);
        }
        if let Some(new) = new {
            let is_touch = current.is_some_and(|(old, _)| old.etag == new.etag);
            // Watchers don't need the value of a touch, so a large one must not displace those that they do need.
            let value = match new.value.len() {
                bytes if is_touch && bytes > INLINE_BYTES_MAX => Value::Omitted { bytes },
                _ => Value::Present(&new.value[..]),
            };
            let Record { version, create_revision, mod_revision, etag, expiry, .. } = *new;
            let written =
                Written { value, version, create_revision, etag, expiry, ttl_ms: time_to_live(new, at.now) };
            push(if is_touch { Effect::Touch(written) } else { Effect::Put(written) }, mod_revision, current);
        } else if current.is_some() {
            push(Effect::Delete, at.revision, current);
        }
    }

    pub fn elected(&self, revision: u64) {
        self.ring.iter().for_each(|ring| ring.note_election(revision));
    }

    pub fn wake_readers(&self) {
        self.ring.iter().for_each(|ring| ring.wake_all());
    }

    /// Makes the changes up to `revision` readable. Call this once the engine has them.
    pub fn publish(&mut self, revision: u64) {
        if let (Some(ring), Some(pending)) = (&self.ring, &mut self.pending) {
            ring.append(pending, revision);
        }
    }
}

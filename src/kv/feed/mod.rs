//! The feed: the recent changes of a partition, which each replica keeps in memory. The log can't serve this purpose,
//! because it holds commands and not their effects. `docs/decisions/0045-watch.md` explains the design.

mod chunk;
mod ring;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use rushkv_protocol::write::effect::Moment;

use chunk::{Change, ChunkWriter, INLINE_BYTES_MAX};
pub use ring::{Backfill, Detail, FeedMemory, Ring};

use super::Record;
use crate::proto::v1::{Event, EventKind};
use crate::runtime::injected;

/// Returns the key and the revision of an event.
pub fn subject(event: &Event) -> (&[u8], u64) {
    event.record.as_ref().map_or((&[], 0), |record| (&record.key, record.mod_revision))
}

/// Returns the memory that an event needs, which is more than its encoded size.
pub fn event_bytes(event: &Event) -> usize {
    size_of::<Event>() + event.record.as_ref().map_or(0, |record| record.key.len() + record.value.len())
}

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

    /// Starts again with an empty ring.
    pub fn resume(&mut self, revision: u64) {
        let Some(ring) = &self.ring else { return };
        let is_kept = match ring.newest() {
            0 => injected!(RingKeptAfterReplay),
            _ => injected!(RingKeptAfterSnapshot),
        };
        if !is_kept {
            ring.restart(revision);
        }
        self.pending = Some(ChunkWriter::default());
    }

    /// Records that a stored record is replaced. `old` includes its hash.
    pub fn record(&mut self, key: &[u8], old: Option<(&Record, u64)>, new: Option<&Record>, at: Moment) {
        let Some(pending) = &mut self.pending else { return };
        let of = |kind, replaced: Option<(&Record, u64)>| {
            let (replaced_hash, replaced_expiry) = replaced.map_or((0, 0), |(old, hash)| (hash, old.expiry));
            Change { kind, revision: at.revision, key, replaced_hash, replaced_expiry, ..Change::default() }
        };
        let current = old.filter(|(old, _)| !old.has_expired(at.now));
        if old.is_some() && current.is_none() && !injected!(ExpiryNotRecorded) {
            pending.push(&of(EventKind::Expire, old));
        }
        if let Some(new) = new {
            let is_touch = current.is_some_and(|(old, _)| {
                (old.create_revision, old.version) == (new.create_revision, new.version)
            });
            pending.push(&Change {
                // Watchers don't need the value of a touch, so a large one must not displace those that they do need.
                value: if is_touch && new.value.len() > INLINE_BYTES_MAX { &[] } else { &new.value },
                value_bytes: new.value.len(),
                version: new.version,
                create_revision: new.create_revision,
                expiry: new.expiry,
                ttl_ms: if new.expiry == 0 { 0 } else { new.expiry.saturating_sub(at.now).max(1) },
                ..of(if is_touch { EventKind::Touch } else { EventKind::Put }, current)
            });
        } else if current.is_some() {
            pending.push(&of(EventKind::Delete, current));
        }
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

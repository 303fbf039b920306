//! The feed: the recent changes of a partition, which each replica keeps in memory. The log can't serve this purpose,
//! because it holds commands and not their effects. `docs/decisions/0045-watch.md` explains the design.

mod chunk;
mod ring;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use rushkv_client::write::effect::Moment;

use chunk::{Change, ChunkWriter};
pub use ring::{Backfill, FeedMemory, Ring};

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

    /// Records that a stored record is replaced.
    pub fn record(&mut self, key: &[u8], old: Option<&Record>, new: Option<&Record>, at: Moment) {
        let Some(pending) = &mut self.pending else { return };
        let of = |kind| Change { kind, revision: at.revision_base + at.index, key, ..Change::default() };
        let current = old.filter(|old| !old.has_expired(at.now));
        if old.is_some() && current.is_none() && !injected!(ExpiryNotRecorded) {
            pending.push(&of(EventKind::Expire));
        }
        if let Some(new) = new {
            let is_touch = current
                .is_some_and(|old| (old.create_revision, old.version) == (new.create_revision, new.version));
            pending.push(&Change {
                value: if is_touch { &[] } else { &new.value },
                version: new.version,
                create_revision: new.create_revision.wrapping_add(at.revision_base),
                ttl_ms: if new.expiry == 0 { 0 } else { new.expiry.saturating_sub(at.now).max(1) },
                ..of(if is_touch { EventKind::Touch } else { EventKind::Put })
            });
        } else if current.is_some() {
            pending.push(&of(EventKind::Delete));
        }
    }

    /// Makes the changes up to `revision` readable. Call this once the engine has them.
    pub fn publish(&mut self, revision: u64) {
        if let (Some(ring), Some(pending)) = (&self.ring, &mut self.pending) {
            ring.append(pending, revision);
        }
    }
}

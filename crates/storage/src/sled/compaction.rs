//! Compaction for sled: makes sled delete the files of large values that have been deleted or overwritten.
//!
//! sled only deletes such a file when the 512 KiB log segment that records the change is full. On a node that rejects
//! puts, this may never happen. Compaction therefore fills the segment by writing to a tree that is never read.

use super::log::SEGMENT_BYTES;
use super::writer::run_deferred_work;
use super::{Sled, convert};
use crate::Result;

const FILLER_TREE: &str = "filler";

const FILLER_BYTES: usize = 8 * 1024;

/// The size of eight segments. sled needs up to three to finish with the current one. It then moves the pages that still refer to
/// deleted values, and needs as many again before it deletes their files.
const FILLED_BYTES: usize = 8 * SEGMENT_BYTES;

/// Number of filler records between two flushes. They are few, because sled can free segments between them, and must not have
/// many writes queued then: see [`writer`](super::writer).
const STEP_KEYS: usize = 8;

impl Sled {
    pub(super) fn fill_segment(&self) -> Result<()> {
        let to_error = |error| convert(error, || "compacting".into());
        let filler = vec![0x5a; FILLER_BYTES];
        for _ in 0..FILLED_BYTES / (STEP_KEYS * FILLER_BYTES) {
            let mut writer = self.shared.writer.lock();
            writer.write_buffer(&self.shared)?;
            run_deferred_work();
            let db = self.shared.state.read().db()?.clone();
            let tree = self.shared.record_failure(db.open_tree(FILLER_TREE).map_err(to_error))?;
            // Use different keys, because sled does not log a write that leaves a value unchanged.
            let keys = || (0..STEP_KEYS).map(usize::to_be_bytes);
            for key in keys() {
                self.shared.record_failure(tree.insert(key, &filler[..]).map_err(to_error))?;
            }
            self.shared.record_failure(db.flush().map_err(to_error))?;
            for key in keys() {
                self.shared.record_failure(tree.remove(key).map_err(to_error))?;
            }
            self.shared.record_failure(db.flush().map_err(to_error))?;
        }
        Ok(())
    }
}

//! Rolls back a batch that sled has given up halfway, for example because the disk was full.
//!
//! A batch starts with a message that says where it ends, and sled writes that message last. If the batch fails, sled cancels
//! only this message. The rest then looks like single writes, so a start would recover a part of the batch.
//!
//! Without the message, the files are as after a crash during the batch: the log ends there. sled has freed nothing that the batch
//! replaced, because it waits with that until the header of a later segment calls the batch durable.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use super::io_error;
use crate::Result;

/// Where the canceled message of a batch is in the file `db`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FailedBatch {
    pub(super) offset: u64,
    pub(super) message_bytes: usize,
}

impl FailedBatch {
    /// Overwrites the message with zeros. Call this before sled opens the files. A torn write ends the log just as well.
    pub fn roll_back(self, dir: &Path) -> Result<()> {
        let path = dir.join("db");
        tracing::info!(file = %path.display(), offset = self.offset, "rolling back a batch that had failed");
        let erased = File::options().write(true).open(&path).and_then(|file| {
            file.write_all_at(&vec![0; self.message_bytes], self.offset)?;
            file.sync_all()
        });
        erased.map_err(|error| io_error(format!("rolling back a batch in {}", path.display()), error))
    }
}

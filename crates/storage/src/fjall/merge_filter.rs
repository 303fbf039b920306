//! What a merge does with each record, in addition to dropping those that were replaced. fjall calls this a compaction filter.
//!
//! In the last level, a merge removes the [deleted](super::encoding) keys.
//!
//! fjall rewrites a blob file only once 30 % of it is garbage, and that share is stored for good. To empty any other
//! file, a merge writes each of its live values again. fjall then deletes the file, because nothing refers to it.

use std::collections::HashSet;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use fjall::LsmError;
use fjall::compaction::filter::{CompactionFilter, Context, Factory, ItemAccessor, Verdict};
use parking_lot::Mutex;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::encoding::DELETED;
use super::internals::is_in_blob_file;

/// The values that a merge writes again. Only hashes are kept, because a few more values do no harm.
#[derive(Debug, Default)]
pub(super) struct Relocated {
    keys: HashSet<u64>,
    /// The hashes of the keys together with the sizes that the tables have for their values.
    sizes: HashSet<u64>,
}

impl Relocated {
    pub fn insert(&mut self, key: &[u8], value_bytes: u64) {
        self.keys.insert(xxh3_64(key));
        self.sizes.insert(xxh3_64_with_seed(key, value_bytes));
    }

    fn contains(&self, key: &[u8]) -> bool {
        !self.keys.is_empty() && self.keys.contains(&xxh3_64(key))
    }

    fn has_size(&self, key: &[u8], value_bytes: usize) -> bool {
        self.sizes.contains(&xxh3_64_with_seed(key, value_bytes as u64))
    }
}

/// Creates the filter of each merge.
#[derive(Default)]
pub(super) struct MergeFilters {
    relocated: AssertUnwindSafe<Mutex<Arc<Relocated>>>,
}

impl MergeFilters {
    /// Runs a merge that writes the values of these keys to new blob files.
    pub fn relocating<T>(&self, keys: Relocated, merge: impl FnOnce() -> T) -> T {
        *self.relocated.lock() = Arc::new(keys);
        let merged = merge();
        *self.relocated.lock() = Arc::default();
        merged
    }
}

impl Factory for MergeFilters {
    fn name(&self) -> &str {
        "rushkv"
    }

    fn make_filter(&self, _context: &Context) -> Box<dyn CompactionFilter> {
        Box::new(MergeFilter { relocated: self.relocated.lock().clone() })
    }
}

struct MergeFilter {
    relocated: Arc<Relocated>,
}

impl CompactionFilter for MergeFilter {
    fn filter_item(&mut self, item: ItemAccessor<'_>, context: &Context) -> Result<Verdict, LsmError> {
        Ok(match is_in_blob_file(&item) {
            true if self.relocated.contains(item.key()) => {
                // The size in a blob's header has no checksum. If it is wrong, the value is padded with up to 4 GiB.
                // Writing that would give it a checksum, and replace the right size in the table.
                let value = item.value()?;
                match self.relocated.has_size(item.key(), value.len()) {
                    true => Verdict::ReplaceValue(value),
                    false => Verdict::Keep,
                }
            }
            // This makes it one of fjall's tombstones, which disappears together with the older values of its key.
            false if context.is_last_level && *item.value()? == *DELETED => Verdict::Remove,
            _ => Verdict::Keep,
        })
    }
}

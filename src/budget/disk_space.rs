//! Tracks the free space on the data directory's disk, and rejects writes before the disk is full.
//!
//! The process exits if the log or the engine runs out of disk space. To prevent this, the node keeps a reserve for the
//! deferred writes caused by puts: the next log segment, the engine's write buffers and compactions. Puts are rejected
//! when free space falls below the reserve. Deletes and data replicated from other nodes are rejected when it falls
//! below half of the reserve. Without a limit for replicated data, a follower could run out of space because its leader
//! has a larger disk.
//!
//! Some engines keep the space of deleted records in their files and reuse it for new records. This space counts
//! towards the upper half of the reserve. The lower half is for the log, so it has to be free space on the disk.
//!
//! Free space is checked once a second, and after every [`CHECK_BYTES`] of accepted writes, because a fast disk can
//! write more than the reserve in a second.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::disk::Unnamed;
use crate::error::{Error, Reason, Result};
use crate::kv::Write;
use crate::limits::VALUE_BYTES_MAX;
use crate::problem::{Problem, kinds};
use crate::storage::{self, DataDir, Obstacle};

/// After accepting writes of this total size, the node checks the free space again.
const CHECK_BYTES: u64 = 4 * 1024 * 1024;

/// Space that the engine needs for each record in addition to its key and value.
const RECORD_BYTES: u64 = 64;

/// sled's file is 1.6 to 2.5 times as large as the records in it, depending on how they were written. Any space beyond
/// this factor can certainly be reused.
const REFILLED_FACTOR: u64 = 3;

/// The file system of the data directory.
pub trait Volume: std::fmt::Debug + Send + Sync {
    fn path(&self) -> &Path;
    fn free_bytes(&self) -> Result<u64, String>;
    fn total_bytes(&self) -> Result<u64, String>;

    /// The default implementation is for simulated disks.
    fn create_unnamed(&self) -> io::Result<Unnamed> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

impl Volume for DataDir {
    fn path(&self) -> &Path {
        self.path()
    }

    fn free_bytes(&self) -> Result<u64, String> {
        self.free_bytes().map_err(|error| error.to_string())
    }

    fn total_bytes(&self) -> Result<u64, String> {
        storage::total_bytes(self.path()).map_err(|error| error.to_string())
    }

    fn create_unnamed(&self) -> io::Result<Unnamed> {
        Unnamed::create(self.path())
    }
}

/// Space used in the engine's files, in bytes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DiskSpace {
    /// Size of the files, except for those in which the engine reuses the space of deleted records.
    pub disk: u64,
    /// Size of the live records before compression.
    pub live: u64,
    /// Whether the node rejects puts because disk space is low.
    pub is_low: bool,
}

impl DiskSpace {
    pub(crate) fn garbage(self) -> i64 {
        self.disk.cast_signed() - self.live.cast_signed()
    }
}

/// Disk space as of the last check.
#[derive(Debug)]
pub struct Disk {
    data_dir: Arc<dyn Volume>,
    free_bytes: AtomicU64,
    total_bytes: AtomicU64,
    /// Puts are rejected when there is less free space than this.
    pub(crate) reserve_bytes: u64,
    low: AtomicBool,
    /// Whether deletes and replicated data are rejected, too, because less than half of the reserve is free.
    exhausted: AtomicBool,
    /// Size of the live records in the engine, before compression.
    live_bytes: AtomicU64,
    /// Size of the engine's files that a compaction may shrink.
    shrinkable_bytes: AtomicU64,
    /// Space in the engine's files that puts can use before the files grow.
    reusable_bytes: AtomicU64,
    /// Size of the writes accepted since the last check.
    accepted_bytes: AtomicU64,
    /// Why the last compaction has given up, if it has.
    compaction_obstacle: Mutex<Option<Obstacle>>,
}

impl Disk {
    pub(crate) fn new(data_dir: Arc<dyn Volume>, reserve_bytes: u64) -> Disk {
        let disk = Disk {
            data_dir,
            free_bytes: AtomicU64::new(0),
            total_bytes: AtomicU64::new(0),
            reserve_bytes,
            low: AtomicBool::new(false),
            exhausted: AtomicBool::new(false),
            live_bytes: AtomicU64::new(0),
            shrinkable_bytes: AtomicU64::new(0),
            reusable_bytes: AtomicU64::new(0),
            accepted_bytes: AtomicU64::new(0),
            compaction_obstacle: Mutex::default(),
        };
        disk.refresh();
        disk
    }

    pub(crate) fn free_bytes(&self) -> u64 {
        self.free_bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn total_bytes(&self) -> u64 {
        self.total_bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn create_unnamed(&self) -> io::Result<Unnamed> {
        self.data_dir.create_unnamed()
    }

    pub(crate) fn is_low(&self) -> bool {
        self.low.load(Ordering::Relaxed)
    }

    /// Updates the statistics about the engine. `disk_bytes` is the total size of its files, and `reusable_file_bytes`
    /// is the size of those in which the engine reuses the space of deleted records. `data_bytes` is the total size of
    /// all keys and values.
    pub(crate) fn set_engine(&self, disk_bytes: u64, reusable_file_bytes: u64, keys: u64, data_bytes: u64) {
        let live = data_bytes + keys * RECORD_BYTES;
        self.live_bytes.store(live, Ordering::Relaxed);
        self.shrinkable_bytes.store(disk_bytes.saturating_sub(reusable_file_bytes), Ordering::Relaxed);
        self.reusable_bytes
            .store(reusable_file_bytes.saturating_sub(live * REFILLED_FACTOR), Ordering::Relaxed);
    }

    pub(crate) fn set_compaction_obstacle(&self, obstacle: Option<Obstacle>) {
        *self.compaction_obstacle.lock() = obstacle;
    }

    pub(crate) fn engine_space(&self) -> DiskSpace {
        DiskSpace {
            disk: self.shrinkable_bytes.load(Ordering::Relaxed),
            live: self.live_bytes.load(Ordering::Relaxed),
            is_low: self.is_low(),
        }
    }

    /// Reads the free space from the file system. This takes only two system calls, so it is cheap.
    pub(crate) fn refresh(&self) {
        self.accepted_bytes.store(0, Ordering::Relaxed);
        match (self.data_dir.free_bytes(), self.data_dir.total_bytes()) {
            (Ok(free), Ok(total)) => {
                self.free_bytes.store(free, Ordering::Relaxed);
                self.total_bytes.store(total, Ordering::Relaxed);
                let reserve = self.reserve_bytes;
                let reusable = self.reusable_bytes.load(Ordering::Relaxed).min(reserve / 2);
                let (low, exhausted) = (free + reusable < reserve, free < reserve / 2);
                let was_low = self.low.swap(low, Ordering::Relaxed);
                let was_exhausted = self.exhausted.swap(exhausted, Ordering::Relaxed);
                let free_mib = free >> 20;
                if low && !was_low || exhausted && !was_exhausted {
                    tracing::error!(free_mib, "disk is low, rejecting puts: {}", self.hint());
                } else if was_low && !low {
                    tracing::info!(free_mib, "disk has enough free space again, accepting puts");
                }
            }
            (Err(error), _) => tracing::warn!(%error, "failed to read the free disk space"),
            (_, Err(error)) => tracing::warn!(%error, "failed to read the disk size"),
        }
    }

    /// Rejects writes that add data while disk space is low. Rejects others only while less than half of the reserve is
    /// free: a delete needs space in the log before it frees any, and without a touch, a record would expire.
    pub(crate) fn check(&self, write: &Write) -> Result<()> {
        let properties = write.action.properties();
        let bytes = if properties.copies_value { VALUE_BYTES_MAX } else { write.bytes() };
        if properties.adds_data {
            return self.check_added(bytes);
        }
        self.count(bytes as u64);
        self.check_delete()
    }

    /// Checks whether there is space for new data.
    pub(crate) fn check_added(&self, bytes: usize) -> Result<()> {
        self.count(bytes as u64);
        self.problem()
            .map(|problem| problem.to_string())
            .map_or(Ok(()), |message| Err(Error::new(Reason::DiskLow, message)))
    }

    /// Returns why puts are rejected and what the operator can do about it, or `None` if they are accepted.
    pub(crate) fn problem(&self) -> Option<Problem> {
        self.is_low().then(|| {
            let message = format!(
                "the disk of {} has {} MiB free; puts require {} MiB (storage.disk_reserve)",
                self.data_dir.path().display(),
                self.free_bytes() >> 20,
                self.reserve_bytes >> 20,
            );
            let fix = match *self.compaction_obstacle.lock() {
                Some(obstacle) => format!("{} (the last compaction was incomplete: {obstacle})", self.hint()),
                None => self.hint().to_string(),
            };
            Problem::new(kinds::DISK_LOW, message).with_fix(fix)
        })
    }

    fn hint(&self) -> &'static str {
        match self.is_exhausted() {
            false => "delete keys or other files, or grow the disk",
            true => "delete other files, or grow the disk; deletes of keys are rejected, too",
        }
    }

    fn is_exhausted(&self) -> bool {
        self.exhausted.load(Ordering::Relaxed)
    }

    pub(crate) fn check_delete(&self) -> Result<()> {
        if !self.is_exhausted() {
            return Ok(());
        }
        Err(Error::new(
            Reason::DiskLow,
            format!(
                "the disk of {} has {} MiB free; deletes require {} MiB (half of storage.disk_reserve): \
                 delete other files, or grow the disk",
                self.data_dir.path().display(),
                self.free_bytes() >> 20,
                (self.reserve_bytes / 2) >> 20,
            ),
        ))
    }

    /// Rejects entries and snapshots from other nodes while less than half of the reserve is free.
    pub(crate) fn check_received(&self, bytes: usize) -> std::result::Result<(), String> {
        self.count(bytes as u64);
        if !self.is_exhausted() {
            return Ok(());
        }
        Err(format!(
            "the disk of {} has {} MiB free; replication requires {} MiB (half of storage.disk_reserve)",
            self.data_dir.path().display(),
            self.free_bytes() >> 20,
            (self.reserve_bytes / 2) >> 20,
        ))
    }

    pub(crate) fn count(&self, bytes: u64) {
        if self.accepted_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes >= CHECK_BYTES {
            self.refresh();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    use crate::storage::Kind;

    #[test]
    fn puts_are_rejected_before_deletes_and_replicated_data() {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = Arc::new(DataDir::open(dir.path(), Kind::Memory).unwrap());
        let mut disk = Disk::new(data_dir, 0);
        let free = disk.free_bytes();
        let put = Write::put("k", "v");
        let delete = Write::delete("k");
        for (reserve, puts, others) in
            [(0, true, true), (free / 2 * 3, false, true), (free * 3, false, false)]
        {
            disk.reserve_bytes = reserve;
            disk.refresh();
            assert_eq!(disk.check(&put).is_ok(), puts, "{reserve}");
            assert_eq!(disk.check_received(100).is_ok(), others, "{reserve}");
            assert_eq!(disk.check(&delete).is_ok(), others, "{reserve}");
        }
    }

    #[test]
    fn free_space_is_checked_again_after_a_few_touches() {
        let dir = tempfile::tempdir().unwrap();
        let disk = Disk::new(Arc::new(DataDir::open(dir.path(), Kind::Memory).unwrap()), 0);
        disk.free_bytes.store(0, Ordering::Relaxed);
        let touch = Write::new("k", crate::kv::Action::Touch { ttl_ms: 1 });
        for _ in 0..CHECK_BYTES / VALUE_BYTES_MAX as u64 {
            disk.check(&touch).unwrap();
        }
        assert_ne!(disk.free_bytes(), 0);
    }

    #[test]
    fn the_hint_suggests_deleting_keys_only_while_deletes_are_accepted() {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = Arc::new(DataDir::open(dir.path(), Kind::Memory).unwrap());
        let mut disk = Disk::new(data_dir, 0);
        let free = disk.free_bytes();
        assert_eq!(disk.problem(), None);
        for (reserve, hint) in
            [(free / 2 * 3, ": delete keys or other files,"), (free * 3, ": delete other files,")]
        {
            disk.reserve_bytes = reserve;
            disk.refresh();
            let problem = disk.problem().unwrap();
            assert!(problem.to_string().contains(hint), "{problem}");
        }
        disk.set_compaction_obstacle(Some(Obstacle::Space));
        assert!(disk.problem().unwrap().to_string().contains("the last compaction was incomplete"));
    }

    #[test]
    fn room_in_refilled_files_counts_for_half_of_the_reserve() {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = Arc::new(DataDir::open(dir.path(), Kind::Memory).unwrap());
        let mut disk = Disk::new(data_dir, 0);
        let free = disk.free_bytes();
        let mut is_low = |reserve, engine, data| {
            disk.set_engine(engine, engine, 0, data);
            disk.reserve_bytes = reserve;
            disk.refresh();
            disk.is_low()
        };
        assert!(is_low(free / 4 * 5, 0, 0));
        assert!(!is_low(free / 4 * 5, free / 2, 0), "everything was deleted");
        assert!(is_low(free / 4 * 5, free / 2, free / 4), "the file is full");
        assert!(is_low(free / 4 * 9, free * 9, 0), "the log needs free space");
    }
}

//! The temporary file in which a snapshot keeps the records that were overwritten since it was opened.
//!
//! The file is never synced, so its writes usually only reach the page cache. Whatever it does not take stays in memory.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;

use crate::budget::disk_space::Disk;
use crate::disk::Unnamed;
use crate::kv::txn::snapshot::Overflow;

/// The first bytes of a snapshot stay in memory, so that a short one creates no file.
const MEMORY_BYTES: u64 = 256 * 1024;

/// The disk space of all files. They take at most half of what would be free above the reserve without them.
#[derive(Debug)]
pub(super) struct Space {
    disk: Arc<Disk>,
    used_bytes: AtomicU64,
}

impl Space {
    pub fn new(disk: Arc<Disk>) -> Arc<Space> {
        Arc::new(Space { disk, used_bytes: AtomicU64::new(0) })
    }

    fn has_room(&self, bytes: u64) -> bool {
        self.used_bytes.load(Ordering::Relaxed) + bytes + self.disk.reserve_bytes <= self.disk.free_bytes()
    }
}

#[derive(Debug)]
pub(super) struct SnapshotFile {
    space: Arc<Space>,
    /// Holds `None` if the file could not be created.
    file: OnceLock<Option<Unnamed>>,
    offered_bytes: AtomicU64,
    length: AtomicU64,
}

impl SnapshotFile {
    pub fn new(space: Arc<Space>) -> SnapshotFile {
        SnapshotFile { space, file: OnceLock::new(), offered_bytes: 0.into(), length: 0.into() }
    }

    /// Returns whether the file has space that the node needs to accept puts.
    pub fn blocks_puts(&self) -> bool {
        self.length.load(Ordering::Relaxed) > 0 && self.space.disk.is_low()
    }
}

impl Overflow for SnapshotFile {
    fn append(&self, bytes: &[u8]) -> Option<u64> {
        let length = bytes.len() as u64;
        let offered = self.offered_bytes.fetch_add(length, Ordering::Relaxed) + length;
        if offered <= MEMORY_BYTES || !self.space.has_room(length) {
            return None;
        }
        let create = || {
            let created = self.space.disk.create_unnamed();
            created
                .inspect_err(|error| tracing::warn!(%error, "failed to create the file of a snapshot"))
                .ok()
        };
        let file = self.file.get_or_init(create).as_ref()?;
        let offset = self.length.fetch_add(length, Ordering::Relaxed);
        self.space.used_bytes.fetch_add(length, Ordering::Relaxed);
        let written = file.write_at(bytes, offset);
        self.space.disk.count(length);
        written.ok().map(|()| offset)
    }

    fn read(&self, offset: u64, length: usize) -> Option<Bytes> {
        self.file.get()?.as_ref()?.read_at(offset, length).ok().map(Bytes::from)
    }
}

impl Drop for SnapshotFile {
    fn drop(&mut self) {
        self.space.used_bytes.fetch_sub(*self.length.get_mut(), Ordering::Relaxed);
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::path::Path;

    use super::*;
    use crate::budget::disk_space::Volume;

    const MIB: usize = 1 << 20;

    /// A directory whose free space the test sets.
    #[derive(Debug)]
    pub struct TestVolume {
        dir: tempfile::TempDir,
        pub free_bytes: AtomicU64,
    }

    impl Volume for TestVolume {
        fn path(&self) -> &Path {
            self.dir.path()
        }

        fn free_bytes(&self) -> Result<u64, String> {
            Ok(self.free_bytes.load(Ordering::Relaxed))
        }

        fn total_bytes(&self) -> Result<u64, String> {
            Ok(1 << 40)
        }

        fn create_unnamed(&self) -> std::io::Result<Unnamed> {
            Unnamed::create(self.path())
        }
    }

    /// Returns a disk with 2 MiB above its reserve.
    pub fn small_disk() -> (Arc<TestVolume>, Arc<Disk>) {
        let free_bytes = AtomicU64::new(3 * MIB as u64);
        let volume = Arc::new(TestVolume { dir: tempfile::tempdir().unwrap(), free_bytes });
        (volume.clone(), Arc::new(Disk::new(volume, MIB as u64)))
    }

    #[test]
    fn files_share_the_space_above_the_reserve_and_leave_no_trace() {
        let (volume, disk) = small_disk();
        let space = Space::new(disk);
        let [one, other] = [(); 2].map(|()| SnapshotFile::new(space.clone()));
        assert_eq!(one.append(b"small"), None);
        assert_eq!([1, 2].map(|byte| one.append(&vec![byte; MIB])), [Some(0), Some(MIB as u64)]);
        assert_eq!(one.read(MIB as u64 - 1, 2).unwrap(), [1, 2][..]);
        assert_eq!(other.append(&vec![3; MIB]), None);
        drop(one);
        assert_eq!(other.append(&vec![3; MIB]), Some(0));
        assert_eq!(volume.path().read_dir().unwrap().count(), 0);
    }
}

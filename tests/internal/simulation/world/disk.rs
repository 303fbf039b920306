//! An in-memory disk. After a power loss, data that was not fsynced is randomly lost, torn or kept.
//!
//! The node sees the effect of each operation immediately, but operations remain pending until the next fsync returns.
//! After a crash, a random number of the pending operations have reached the disk, in order.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use super::rng::Rng;
use crate::disk::Files;
use crate::wal::fs::{File, Fs};

/// Number of bytes that a disk writes atomically. A torn write mixes old and new sectors.
const SECTOR: usize = 512;

#[derive(Debug, Clone, Default)]
struct Content {
    current: Vec<u8>,
    durable: Vec<u8>,
    unsynced: Vec<(usize, Bytes)>,
}

/// Identifies a file independently of its name.
type Id = u64;

/// The contents of a disk.
#[derive(Debug, Clone, Default)]
pub struct Image {
    names: BTreeMap<PathBuf, Id>,
    durable_names: BTreeMap<PathBuf, Id>,
    files: BTreeMap<Id, Content>,
    /// Small files that are always replaced as a whole.
    small_files: BTreeMap<PathBuf, Bytes>,
    next: Id,
}

#[derive(Debug, Clone)]
enum Operation {
    Create(PathBuf),
    Rename(PathBuf, PathBuf),
    Remove(PathBuf),
    SyncDir,
    Write(Id, usize, Bytes),
    SetLen(Id, usize),
    Sync(Id),
}

fn write(target: &mut Vec<u8>, offset: usize, bytes: &[u8]) {
    let end = offset + bytes.len();
    if target.len() < end {
        target.resize(end, 0);
    }
    target[offset..end].copy_from_slice(bytes);
}

impl Image {
    fn apply(&mut self, operation: &Operation) {
        match operation {
            Operation::Create(path) => {
                self.next += 1;
                self.files.insert(self.next, Content::default());
                self.names.insert(path.clone(), self.next);
            }
            Operation::Rename(from, to) => {
                if let Some(id) = self.names.remove(from) {
                    self.names.insert(to.clone(), id);
                }
            }
            Operation::Remove(path) => drop(self.names.remove(path)),
            Operation::SyncDir => self.durable_names = self.names.clone(),
            Operation::Write(id, offset, bytes) => {
                let content = self.files.get_mut(id).unwrap();
                write(&mut content.current, *offset, bytes);
                content.unsynced.push((*offset, bytes.clone()));
            }
            Operation::SetLen(id, len) => {
                // Treat a truncation as durable immediately, because the log never truncates data that it may still
                // need.
                let content = self.files.get_mut(id).unwrap();
                content.current.resize(*len, 0);
                content.durable.resize(*len, 0);
                content.unsynced.retain(|(offset, bytes)| offset + bytes.len() <= *len);
            }
            Operation::Sync(id) => {
                let content = self.files.get_mut(id).unwrap();
                for (offset, bytes) in std::mem::take(&mut content.unsynced) {
                    write(&mut content.durable, offset, &bytes);
                }
            }
        }
    }

    /// Flips a bit in the last batch of the log, if its last segment has one.
    pub fn damage_tail(&mut self, rng: &Rng) {
        let is_segment = |path: &Path| path.extension().is_some_and(|extension| extension == "wal");
        let Some((_, id)) = self.names.iter().rfind(|(path, _)| is_segment(path)) else { return };
        let content = self.files.get_mut(id).unwrap();
        // A reused file also has batches with the number of another segment.
        let segment = &content.current[16..24];
        let is_batch = |start: &[u8]| start.starts_with(b"RKVB") && start.ends_with(segment);
        let Some(last) = content.current.chunks(16).rposition(is_batch) else { return };
        // The header of the batch and that of its first record have 72 bytes.
        content.current[last * 16 + rng.below(72) as usize] ^= 1 << rng.below(8);
        content.durable = content.current.clone();
        content.unsynced.clear();
    }

    /// Drops some of the data that was not fsynced, as in a power loss.
    fn lose_power(&mut self, rng: &Rng) {
        if rng.chance(50) {
            // File systems journal directory changes. Either all changes since the last fsync survive, or none.
            self.durable_names = self.names.clone();
        }
        self.names = self.durable_names.clone();
        let named: Vec<Id> = self.names.values().copied().collect();
        self.files.retain(|id, _| named.contains(id));
        // The percentage of unsynced sectors that survive.
        let kept = *rng.pick(&[0, 50, 95]);
        for content in self.files.values_mut() {
            for (offset, bytes) in std::mem::take(&mut content.unsynced) {
                let mut at = 0;
                while at < bytes.len() {
                    let end = (((offset + at) / SECTOR + 1) * SECTOR - offset).min(bytes.len());
                    if rng.chance(kept) {
                        write(&mut content.durable, offset + at, &bytes[at..end]);
                    }
                    at = end;
                }
            }
            content.current = content.durable.clone();
        }
    }
}

#[derive(Debug)]
struct State {
    /// The state that the node sees.
    current: Image,
    /// The state after the last operation that reached the disk.
    persisted: Image,
    pending: Vec<Operation>,
    /// Whether the node has crashed. After that, no further operation reaches the disk.
    dead: bool,
    random: u64,
}

/// The disk of one node, between a start and the next crash.
#[derive(Debug, Clone)]
pub struct Disk(Arc<Mutex<State>>);

impl Disk {
    pub fn new(image: Image, random: u64) -> Disk {
        let (current, persisted) = (image.clone(), image);
        Disk(Arc::new(Mutex::new(State { current, persisted, pending: Vec::new(), dead: false, random })))
    }

    fn run(&self, operation: Operation) -> io::Result<()> {
        let mut state = self.0.lock();
        if state.dead {
            return Err(crashed());
        }
        state.current.apply(&operation);
        state.pending.push(operation);
        Ok(())
    }

    fn read_image<T>(&self, read: impl FnOnce(&Image) -> T) -> T {
        read(&self.0.lock().current)
    }

    /// Returns the number of pending operations.
    pub fn pending(&self) -> usize {
        self.0.lock().pending.len()
    }

    /// Marks the first `count` pending operations as persisted, including their fsyncs.
    pub fn persist(&self, count: usize) {
        let mut state = self.0.lock();
        let count = count.min(state.pending.len());
        let persisted: Vec<Operation> = state.pending.drain(..count).collect();
        for operation in &persisted {
            state.persisted.apply(operation);
        }
    }

    /// Returns a copy of the disk as the node sees it now.
    pub fn snapshot(&self) -> Image {
        self.read_image(Image::clone)
    }

    /// Stops the disk and returns its contents after a crash, in which either the power fails or only the process is
    /// killed.
    pub fn crash(&self, power_loss: bool, rng: &Rng) -> Image {
        let mut state = self.0.lock();
        state.dead = true;
        let applied = rng.below(state.pending.len() as u64 + 1) as usize;
        let mut image = std::mem::take(&mut state.persisted);
        for operation in &state.pending[..applied] {
            image.apply(operation);
        }
        // A write that was in progress ends at a sector boundary.
        if let Some(Operation::Write(id, offset, bytes)) = state.pending.get(applied) {
            let end = (offset + bytes.len() - 1) / SECTOR * SECTOR;
            image.apply(&Operation::Write(*id, *offset, bytes.slice(..end.saturating_sub(*offset))));
        }
        if power_loss {
            image.lose_power(rng);
        }
        image
    }
}

fn crashed() -> io::Error {
    io::Error::other("the node has crashed")
}

fn missing(path: &Path) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, path.display().to_string())
}

impl Files for Disk {
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        self.read_image(|image| image.small_files.get(path).map(|bytes| bytes.to_vec()))
            .ok_or_else(|| missing(path))
    }

    fn write_atomic(&self, path: &Path, content: &[u8]) -> io::Result<()> {
        let mut state = self.0.lock();
        if state.dead {
            return Err(crashed());
        }
        // The real function returns only after its fsyncs, and its caller doesn't wait for the simulated ones.
        let State { current, persisted, .. } = &mut *state;
        for image in [current, persisted] {
            image.small_files.insert(path.to_path_buf(), Bytes::copy_from_slice(content));
        }
        Ok(())
    }
}

impl Fs for Disk {
    fn create_dir_all(&self, _dir: &Path) -> io::Result<()> {
        Ok(())
    }

    fn list(&self, _dir: &Path) -> io::Result<Vec<String>> {
        let name = |path: &PathBuf| path.file_name().unwrap().to_str().unwrap().to_string();
        Ok(self.read_image(|image| image.names.keys().map(name).collect()))
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.run(Operation::Create(path.to_path_buf()))?;
        self.open(path)
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        let id = self.read_image(|image| image.names.get(path).copied()).ok_or_else(|| missing(path))?;
        Ok(Arc::new(OpenFile { disk: self.clone(), id }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.open(from)?;
        self.run(Operation::Rename(from.to_path_buf(), to.to_path_buf()))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.open(path)?;
        self.run(Operation::Remove(path.to_path_buf()))
    }

    fn sync_dir(&self, _dir: &Path) -> io::Result<()> {
        self.run(Operation::SyncDir)
    }

    fn random(&self) -> io::Result<u64> {
        let mut state = self.0.lock();
        state.random += 1;
        Ok(state.random)
    }
}

#[derive(Debug)]
struct OpenFile {
    disk: Disk,
    id: Id,
}

impl File for OpenFile {
    fn size(&self) -> io::Result<u64> {
        Ok(self.disk.read_image(|image| image.files[&self.id].current.len() as u64))
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.disk.run(Operation::SetLen(self.id, len as usize))
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.disk.run(Operation::Write(self.id, offset as usize, Bytes::copy_from_slice(bytes)))
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        let offset = offset as usize;
        self.disk.read_image(|image| {
            let found = image.files[&self.id].current.get(offset..offset + bytes.len());
            bytes.copy_from_slice(found.ok_or(io::ErrorKind::UnexpectedEof)?);
            Ok(())
        })
    }

    fn sync(&self) -> io::Result<()> {
        self.disk.run(Operation::Sync(self.id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// After a checkpoint, replicas delete tombstones that a replay from the previous checkpoint would need.
    #[test]
    fn a_replaced_file_survives_any_crash() {
        for seed in 0..20 {
            let (disk, path) = (Disk::new(Image::default(), 0), Path::new("/checkpoint"));
            disk.write_atomic(path, b"new").unwrap();
            let restarted = Disk::new(disk.crash(seed % 2 == 0, &Rng::new(seed, "disk")), 0);
            assert_eq!(restarted.read(path).unwrap(), b"new");
        }
    }
}

//! A simulated in-memory disk that fails on demand. It can also return its state after a power loss: everything that
//! was fsynced, and an arbitrary subset of the sectors that were written since.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Condvar, Mutex};

use crate::wal::fs::{File, Fs};

/// Number of bytes that a disk writes atomically. A torn write leaves a mix of old and new sectors.
const SECTOR: usize = 512;

#[derive(Debug, Default, Clone)]
struct Content {
    /// The contents that readers see.
    now: Vec<u8>,
    /// The contents that survive a power loss.
    durable: Vec<u8>,
    /// Writes since the last fsync.
    unsynced: Vec<(usize, Vec<u8>)>,
}

#[derive(Debug, Default)]
struct Names {
    now: BTreeMap<PathBuf, Arc<SimFile>>,
    durable: BTreeMap<PathBuf, Arc<SimFile>>,
}

/// The type of operation that fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    Write,
    Sync,
}

#[derive(Debug, Default)]
struct Faults {
    armed: Mutex<Option<(Fault, u64)>>,
    /// Number of fsyncs that may finish before the next one blocks, or `None` if fsyncs do not block.
    held: Mutex<Option<u64>>,
    released: Condvar,
    /// The target of the blocked fsync. There is only one writer, so at most one fsync is blocked.
    waiting: Mutex<Option<&'static str>>,
    syncs: AtomicU64,
    /// Locked during every change, so that a crash affects all files at the same point in time.
    crash_lock: Mutex<()>,
}

impl Faults {
    fn pass(&self, what: Fault) -> io::Result<()> {
        let mut armed = self.armed.lock();
        match &mut *armed {
            Some((fault, after)) if *fault == what => {
                if *after == 0 {
                    return Err(io::Error::other("simulated disk failure"));
                }
                *after -= 1;
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn wait_if_held(&self, what: &'static str) {
        let mut held = self.held.lock();
        while *held == Some(0) {
            *self.waiting.lock() = Some(what);
            self.released.wait(&mut held);
        }
        *self.waiting.lock() = None;
        if let Some(passes) = held.as_mut() {
            *passes -= 1;
        }
    }
}

pub(super) struct SyncHold(Arc<Faults>);

impl SyncHold {
    pub(super) fn release_one(&self) {
        *self.0.held.lock().as_mut().unwrap() += 1;
        self.0.released.notify_all();
    }
}

impl Drop for SyncHold {
    fn drop(&mut self) {
        *self.0.held.lock() = None;
        self.0.released.notify_all();
    }
}

#[derive(Debug, Default)]
pub(super) struct Sim {
    names: Mutex<Names>,
    faults: Arc<Faults>,
    random: AtomicU64,
    creates: AtomicU64,
}

#[derive(Debug)]
pub(super) struct SimFile {
    content: Mutex<Content>,
    faults: Arc<Faults>,
}

impl SimFile {
    fn new(content: Content, faults: &Arc<Faults>) -> SimFile {
        SimFile { content: Mutex::new(content), faults: faults.clone() }
    }
}

impl Sim {
    pub(super) fn new() -> Arc<Sim> {
        Arc::default()
    }

    /// Makes all writes or fsyncs fail after `after` more of them have succeeded.
    pub(super) fn fail(&self, fault: Fault, after: u64) {
        *self.faults.armed.lock() = Some((fault, after));
    }

    /// Blocks all fsyncs until the returned value is dropped.
    pub(super) fn hold(&self) -> SyncHold {
        *self.faults.held.lock() = Some(0);
        SyncHold(self.faults.clone())
    }

    /// Waits until an fsync is blocked.
    pub(super) fn wait_for_held(&self) {
        while self.held().is_none() {
            std::thread::yield_now();
        }
    }

    /// Returns the target of the blocked fsync, if any: "a file" or "the directory".
    pub(super) fn held(&self) -> Option<&'static str> {
        let held = self.faults.held.lock();
        // If an fsync was released but has not woken up yet, `waiting` still contains its target. So check `held` as
        // well.
        (*held == Some(0)).then(|| *self.faults.waiting.lock())?
    }

    pub(super) fn syncs(&self) -> u64 {
        self.faults.syncs.load(Ordering::SeqCst)
    }

    /// Returns the disk as it is after a power loss. `choose` is called for each sector that was not fsynced and
    /// decides whether it reached the disk. It is also called once to decide whether unsynced changes to file names
    /// survive.
    pub(super) fn power_loss(&self, mut choose: impl FnMut() -> bool) -> Arc<Sim> {
        let _guard = self.faults.crash_lock.lock();
        let names = self.names.lock();
        let mut left: BTreeMap<&PathBuf, &Arc<SimFile>> = names.durable.iter().collect();
        if choose() {
            // Directories are journaled: either all changes since the last fsync survive, or none.
            left = names.now.iter().collect();
        }
        let left = left.into_iter().map(|(path, file)| {
            let content = file.content.lock();
            let mut bytes = content.durable.clone();
            for (offset, written) in &content.unsynced {
                if bytes.len() < offset + written.len() {
                    bytes.resize(offset + written.len(), 0);
                }
                let mut at = 0;
                while at < written.len() {
                    let next = ((offset + at) / SECTOR + 1) * SECTOR - offset;
                    let end = next.min(written.len());
                    if choose() {
                        bytes[offset + at..offset + end].copy_from_slice(&written[at..end]);
                    }
                    at = end;
                }
            }
            let content = Content { now: bytes.clone(), durable: bytes, unsynced: Vec::new() };
            (path.clone(), content)
        });
        let faults: Arc<Faults> = Arc::default();
        let now: BTreeMap<_, _> =
            left.map(|(path, content)| (path, Arc::new(SimFile::new(content, &faults)))).collect();
        self.successor(Names { durable: now.clone(), now }, faults)
    }

    /// Returns the disk as a killed process leaves it: all writes are visible, but unsynced ones are still not durable.
    pub(super) fn kill(&self) -> Arc<Sim> {
        let _guard = self.faults.crash_lock.lock();
        let names = self.names.lock();
        let faults: Arc<Faults> = Arc::default();
        let mut copies: BTreeMap<*const SimFile, Arc<SimFile>> = BTreeMap::new();
        let mut copy = |names: &BTreeMap<PathBuf, Arc<SimFile>>| {
            let copied = names.iter().map(|(path, file)| {
                let new = || Arc::new(SimFile::new(file.content.lock().clone(), &faults));
                (path.clone(), copies.entry(Arc::as_ptr(file)).or_insert_with(new).clone())
            });
            copied.collect()
        };
        let names = Names { now: copy(&names.now), durable: copy(&names.durable) };
        self.successor(names, faults)
    }

    fn successor(&self, names: Names, faults: Arc<Faults>) -> Arc<Sim> {
        let random = AtomicU64::new(self.random.load(Ordering::SeqCst) + 1000);
        Arc::new(Sim { names: Mutex::new(names), faults, random, creates: AtomicU64::new(0) })
    }

    /// Returns the number of files created.
    pub(super) fn creates(&self) -> u64 {
        self.creates.load(Ordering::SeqCst)
    }

    pub(super) fn paths(&self) -> Vec<PathBuf> {
        self.names.lock().now.keys().cloned().collect()
    }

    pub(super) fn segments(&self) -> Vec<PathBuf> {
        self.paths().into_iter().filter(|path| path.extension().is_some_and(|e| e == "wal")).collect()
    }

    /// Changes a file durably, without the log's knowledge.
    pub(super) fn edit(&self, path: &Path, edit: impl FnOnce(&mut Vec<u8>)) {
        let file = self.names.lock().now[path].clone();
        let mut content = file.content.lock();
        edit(&mut content.now);
        content.durable = content.now.clone();
        content.unsynced.clear();
    }

    pub(super) fn read(&self, path: &Path) -> Vec<u8> {
        self.names.lock().now[path].content.lock().now.clone()
    }
}

fn missing(path: &Path) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, path.display().to_string())
}

impl Fs for Sim {
    fn create_dir_all(&self, _dir: &Path) -> io::Result<()> {
        Ok(())
    }

    fn list(&self, _dir: &Path) -> io::Result<Vec<String>> {
        Ok(self.paths().iter().map(|path| path.file_name().unwrap().to_str().unwrap().to_string()).collect())
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        let _guard = self.faults.crash_lock.lock();
        self.creates.fetch_add(1, Ordering::SeqCst);
        let file = Arc::new(SimFile::new(Content::default(), &self.faults));
        self.names.lock().now.insert(path.to_path_buf(), file.clone());
        Ok(file)
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        let names = self.names.lock();
        Ok(names.now.get(path).ok_or_else(|| missing(path))?.clone())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let _guard = self.faults.crash_lock.lock();
        let mut names = self.names.lock();
        let file = names.now.remove(from).ok_or_else(|| missing(from))?;
        names.now.insert(to.to_path_buf(), file);
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let _guard = self.faults.crash_lock.lock();
        self.names.lock().now.remove(path).map(drop).ok_or_else(|| missing(path))
    }

    fn sync_dir(&self, _dir: &Path) -> io::Result<()> {
        self.faults.wait_if_held("the directory");
        self.faults.pass(Fault::Sync)?;
        let _guard = self.faults.crash_lock.lock();
        let mut names = self.names.lock();
        names.durable = names.now.clone();
        Ok(())
    }

    fn random(&self) -> io::Result<u64> {
        Ok(self.random.fetch_add(1, Ordering::SeqCst))
    }
}

impl File for SimFile {
    fn size(&self) -> io::Result<u64> {
        Ok(self.content.lock().now.len() as u64)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let _guard = self.faults.crash_lock.lock();
        let mut content = self.content.lock();
        // Truncation is treated as durable, because the log never cuts off data that it may still need.
        content.now.resize(len as usize, 0);
        content.durable.resize(len as usize, 0);
        content.unsynced.retain(|(offset, bytes)| offset + bytes.len() <= len as usize);
        Ok(())
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let failed = self.faults.pass(Fault::Write);
        // A failed write may have written part of the data.
        let bytes = if failed.is_err() { &bytes[..bytes.len() / 2] } else { bytes };
        let _guard = self.faults.crash_lock.lock();
        let mut content = self.content.lock();
        let (offset, end) = (offset as usize, offset as usize + bytes.len());
        if content.now.len() < end {
            content.now.resize(end, 0);
        }
        content.now[offset..end].copy_from_slice(bytes);
        content.unsynced.push((offset, bytes.to_vec()));
        failed
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        let content = self.content.lock();
        let offset = offset as usize;
        let part = content.now.get(offset..offset + bytes.len()).ok_or(io::ErrorKind::UnexpectedEof)?;
        bytes.copy_from_slice(part);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        self.faults.wait_if_held("a file");
        if let Err(error) = self.faults.pass(Fault::Sync) {
            // As in a real kernel, the pages now count as clean although they are not on the disk.
            self.content.lock().unsynced.clear();
            return Err(error);
        }
        self.faults.syncs.fetch_add(1, Ordering::SeqCst);
        let _guard = self.faults.crash_lock.lock();
        let mut content = self.content.lock();
        for (offset, bytes) in std::mem::take(&mut content.unsynced) {
            let end = offset + bytes.len();
            if content.durable.len() < end {
                content.durable.resize(end, 0);
            }
            content.durable[offset..end].copy_from_slice(&bytes);
        }
        Ok(())
    }
}

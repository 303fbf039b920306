//! What a RushKV node keeps on disk: the [write-ahead log](wal), and the storage engines that hold applied records. This
//! crate is a part of the server, and its interface may change in any release.
//!
//! | to | use |
//! |---|---|
//! | lock and open a node's directory | [`DataDir`] |
//! | append entries durably | [`wal::Wal`], and a [`wal::Log`] for each group |
//! | read and write records | the [`Engine`] trait; [`open`] returns its implementation for fjall, sled or memory |
//! | read a consistent state | a [`View`] |
//! | find corruption, or save records despite it | [`check`], [`salvage()`] |
//!
//! The log and the engines don't import each other, and neither interprets what it stores.
//!
//! Writes are made durable by the write-ahead log, not by the engine. An engine only has to apply batches atomically
//! and to make them durable at each [`Engine::checkpoint`]. Keys are opaque bytes here, except for the
//! prefixes of [keyspaces](keyspace).
//!
//! `docs/decisions/storage-engines.md` explains why there are two engines and what each of them guarantees.
//! [`DataDir`] manages the directory that contains their files. Every engine has to pass `tests/conformance.rs`.

mod corruption_marker;
mod data_dir;
mod durable_mark;
mod engine_dir;
mod fjall;
pub mod keyspace;
mod memory;
mod os;
mod preimages;
mod read_probe;
mod read_time;
mod record_cache;
mod salvage;
mod sled;
mod stall_detection;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
pub mod wal;

use std::collections::HashSet;
use std::fmt;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

pub use corruption_marker::{clear_corruption_marker, request_rebuild, suspicion};
pub use data_dir::{DataDir, FORMAT_VERSION, FORMATS, Staged, free_bytes, total_bytes};
pub use durable_mark::has_durable_mark;
pub use read_probe::ReadProbe;
use record_cache::CachedEngine;
pub use salvage::{Loss, salvage};
use stall_detection::PROCESS_CALLS;
pub use stall_detection::{InFlightCall, in_flight_calls};

/// The longest key that an engine accepts, in bytes. fjall stores key lengths in 16 bits, and our key encoding may add
/// a byte. [`rushkv_base::limits::KEY_BYTES_MAX`] leaves enough room for the prefixes that are added to user keys.
pub const ENGINE_KEY_BYTES_MAX: usize = u16::MAX as usize - 1;

/// Opens the engine in `dir`, and creates it if the directory is missing or empty. The directory must not contain any
/// other files. [`Kind::Memory`] ignores `dir`.
///
/// Creation is not atomic: a crash can leave an incomplete engine behind. [`DataDir`] handles this case. Other callers
/// have to start again with an empty directory.
///
/// # Errors
/// [`Error::Refused`] if another process is using the files. See [`Error`] for the other variants.
pub fn open(kind: Kind, dir: &Path, options: &Options) -> Result<Arc<dyn Engine>> {
    check(kind, dir)?.open(options)
}

/// The first half of [`open`]: looks for corruption that would prevent it, and changes nothing.
pub fn check(kind: Kind, dir: &Path) -> Result<Checked> {
    let mut failed_batch = None;
    match kind {
        Kind::Fjall => self::fjall::check::check(dir)?,
        Kind::Sled => failed_batch = self::sled::check::check(dir)?,
        Kind::Memory => {}
    }
    Ok(Checked { kind, dir: dir.to_path_buf(), failed_batch })
}

/// An engine that has passed [`check`].
#[derive(Debug)]
pub struct Checked {
    kind: Kind,
    dir: PathBuf,
    failed_batch: Option<self::sled::FailedBatch>,
}

impl Checked {
    /// The second half of [`open`]. No other process may have used the files since the check: [`DataDir`] locks them.
    pub fn open(self, options: &Options) -> Result<Arc<dyn Engine>> {
        if let Some(batch) = self.failed_batch {
            batch.roll_back(&self.dir)?;
        }
        Ok(match self.kind {
            Kind::Fjall => with_record_cache(self::fjall::Fjall::open(&self.dir, options)?, options),
            Kind::Sled => with_record_cache(self::sled::Sled::open(&self.dir, options)?, options),
            Kind::Memory => Arc::new(memory::Memory::default()),
        })
    }
}

fn with_record_cache<E: Engine>(engine: E, options: &Options) -> Arc<dyn Engine> {
    Arc::new(CachedEngine::new(engine, options.record_cache_bytes, PROCESS_CALLS.clone()))
}

/// The available storage engines. The setting `storage.engine` selects one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Kind {
    Fjall,
    Sled,
    /// For tests only: the data is lost when the engine is dropped.
    Memory,
}

/// Limits for the memory that an engine uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Options {
    /// Size of the cache for individual records.
    pub record_cache_bytes: u64,
    /// Size of the engine's own cache for blocks or pages.
    pub engine_cache_bytes: u64,
    /// Maximum size of fjall's memtables, or of the old values that sled keeps for open views.
    pub write_buffer_bytes: u64,
}

impl Default for Options {
    /// Returns the options of a node with the default settings.
    fn default() -> Options {
        const MIB: u64 = 1024 * 1024;
        Options { record_cache_bytes: 24 * MIB, engine_cache_bytes: 24 * MIB, write_buffer_bytes: 64 * MIB }
    }
}

/// An error from a storage engine or from the data directory.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An I/O operation failed. The engine's state is now unknown, so the process must exit.
    #[error("{engine}: {operation}: {source}")]
    Io { engine: Kind, operation: String, source: std::io::Error },
    /// The data on disk is corrupted.
    #[error("{engine}: {message}")]
    Corrupt { engine: Kind, message: String },
    /// The view was open for too long, and the engine has discarded old values that the view needs. To continue a scan,
    /// open a new view and start after the last key that was read.
    #[error("{engine}: the view has expired; open a new one")]
    ViewExpired { engine: Kind },
    /// The engine or data directory can't be used, for example because another process is using it or because it is
    /// closed. If the user can fix the problem, the message includes a hint.
    #[error("{0}")]
    Refused(String),
    /// The data directory needs another engine or another version of the program. The message says which.
    #[error("{0}")]
    Incompatible(String),
}

pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Returns the error that all methods of a closed engine return.
fn closed_error(engine: Kind) -> Error {
    Error::Refused(format!("{engine}: the engine is not open"))
}

pub type Pair = (Bytes, Bytes);

/// A key with its value, or with `None` if it was deleted.
pub type Entry = (Bytes, Option<Bytes>);

/// A range of keys. If its end is before its start, the range is empty; this is not an error.
pub type KeyRange = (Bound<Bytes>, Bound<Bytes>);

/// Returns true if `range` can't contain any keys. Some tree implementations panic if they are given such a range.
fn is_empty_range(range: &KeyRange) -> bool {
    match range {
        (Bound::Included(low), Bound::Included(high)) => low > high,
        (Bound::Included(low) | Bound::Excluded(low), Bound::Excluded(high))
        | (Bound::Excluded(low), Bound::Included(high)) => low >= high,
        _ => false,
    }
}

/// Shortens the bounds of `range` to at most [`ENGINE_KEY_BYTES_MAX`] bytes. This does not change which valid keys the
/// range contains: a valid key is greater than an overlong bound if and only if it is greater than the first
/// [`ENGINE_KEY_BYTES_MAX`] bytes of that bound.
fn clamp_bounds(range: KeyRange) -> KeyRange {
    let shorten = |key: &Bytes| (key.len() > ENGINE_KEY_BYTES_MAX).then(|| key.slice(..ENGINE_KEY_BYTES_MAX));
    let (mut low, mut high) = range;
    if let Bound::Included(key) | Bound::Excluded(key) = &low
        && let Some(shortened) = shorten(key)
    {
        low = Bound::Excluded(shortened);
    }
    if let Bound::Included(key) | Bound::Excluded(key) = &high
        && let Some(shortened) = shorten(key)
    {
        high = Bound::Included(shortened);
    }
    (low, high)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Order {
    Ascending,
    Descending,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Write {
    Put(Bytes, Bytes),
    Delete(Bytes),
}

/// Writes that are applied atomically and in order. If several writes have the same key, the last one wins.
#[derive(Debug, Clone, Default)]
pub struct Batch {
    pub writes: Vec<Write>,
}

impl Batch {
    pub fn put(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.writes.push(Write::Put(key.into(), value.into()));
    }

    pub fn delete(&mut self, key: impl Into<Bytes>) {
        self.writes.push(Write::Delete(key.into()));
    }

    pub fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }

    /// Returns only the last write to each key. If a batch contained two writes to the same key, fjall would store both
    /// under the same sequence number.
    fn into_last_writes(self) -> Vec<Write> {
        let mut seen = HashSet::with_capacity(self.writes.len());
        let is_last: Vec<bool> = self.writes.iter().rev().map(|write| seen.insert(write.key())).collect();
        let mut is_last = is_last.into_iter().rev();
        let mut writes = self.writes;
        writes.retain(|_| is_last.next().unwrap_or(true));
        writes
    }
}

/// Returns [`Error::Refused`] if a key is longer than [`ENGINE_KEY_BYTES_MAX`].
fn check_keys(writes: &[Write], engine: Kind) -> Result<()> {
    match writes.iter().map(|write| write.key().len()).max() {
        Some(longest) if longest > ENGINE_KEY_BYTES_MAX => Err(Error::Refused(format!(
            "{engine}: key is {longest} bytes; the engine's limit is {ENGINE_KEY_BYTES_MAX}"
        ))),
        _ => Ok(()),
    }
}

impl Write {
    pub fn key(&self) -> &Bytes {
        match self {
            Write::Put(key, _) | Write::Delete(key) => key,
        }
    }
}

/// The disk space and memory that an engine uses.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Sizes {
    pub disk_bytes: u64,
    /// Estimated size of the engine's caches and write buffers.
    pub memory_bytes: u64,
}

/// How much a compaction may rewrite to free space.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effort {
    /// Leaves the garbage in files that consist mostly of live records.
    Economical,
    /// Also rewrites files of which only a twentieth is garbage.
    Thorough,
}

/// Why a compaction has ended although much garbage may be left.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    #[error("the next step needs more free disk space; add space, and compact again")]
    Space,
    #[error("a long read, such as a scrub or a snapshot, still needs the old files; compact again later")]
    Readers,
    #[error("clients write faster than the files are merged; compact again under a lower load")]
    Writes,
    #[error("the files of a replica are corrupted; see rushkvctl cluster health")]
    Corruption,
}

/// An ordered key-value store. Its methods may block on the disk, so async callers should use `spawn_blocking` or a
/// dedicated thread.
pub trait Engine: fmt::Debug + Send + Sync + 'static {
    fn kind(&self) -> Kind;

    /// Returns whether the engine always recovers a prefix of the applied batches after a power loss, without gaps. If
    /// it does not (sled), the layer above has to replay the log from the last checkpoint.
    fn recovers_prefix(&self) -> bool;

    /// Returns the value of `key`. Keys longer than [`ENGINE_KEY_BYTES_MAX`] have no value.
    ///
    /// The result reflects all batches that were applied before the call, and possibly some that are applied during it.
    /// Batches are atomic: once a call has seen one write of a batch, all later calls and views see the whole batch.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>>;

    /// Like [`Engine::get`], for a key that is probably not read again soon. It displaces no other key from the record cache.
    fn get_once(&self, key: &[u8]) -> Result<Option<Bytes>> {
        self.get(key)
    }

    /// Returns about how large the value of `key` is, or 0 if there is none. This can be much cheaper than reading it.
    fn value_bytes(&self, key: &[u8]) -> Result<usize> {
        Ok(self.get(key)?.map_or(0, |value| value.len()))
    }

    /// Returns the result of [`Engine::get`] if it is in the record cache, otherwise `None`. Never blocks on the disk.
    fn cached(&self, _key: &[u8]) -> Option<Option<Bytes>> {
        None
    }

    /// Returns whether recent uncached reads have hardly waited for the disk.
    fn reads_are_fast(&self) -> bool {
        true
    }

    /// Returns whether the engine can probably apply a batch now without waiting for the disk.
    fn is_ready(&self) -> bool {
        false
    }

    /// Applies a batch atomically. The batch is visible when the call returns, and durable after the next checkpoint.
    ///
    /// # Errors
    /// [`Error::Refused`] if a key is longer than [`ENGINE_KEY_BYTES_MAX`]. In this case, nothing is applied.
    fn apply(&self, batch: Batch) -> Result<()> {
        self.write(&batch.into_last_writes())
    }

    /// Applies writes atomically, like [`Engine::apply`]. Each key must occur only once.
    fn write(&self, writes: &[Write]) -> Result<()>;

    /// Opens a view of the current state. Later batches do not change what the view returns, but the view may expire
    /// ([`Error::ViewExpired`]). While the view is open, the engine may keep all later writes in memory, so close it
    /// within seconds. For longer reads, see [`Engine::long_view_of`].
    fn view(&self) -> Result<Box<dyn View>>;

    /// Opens a view of the keys that start with `prefix`. This can be cheaper than [`Engine::view`], because the engine
    /// does not have to keep old values of other keys. If the view is used to read other keys, it may return values
    /// from any point in time.
    fn view_of(&self, _prefix: Bytes) -> Result<Box<dyn View>> {
        self.view()
    }

    /// Like [`Engine::view_of`], but for views that may stay open for minutes. Such a view needs little memory, no
    /// matter how much is written in the meantime. However, opening or closing it can block on the disk, and it may
    /// only be read forward: each get or scan must start after the records that earlier ones have passed.
    fn long_view_of(&self, prefix: Bytes) -> Result<Box<dyn View>> {
        self.view_of(prefix)
    }

    /// Deletes all keys in the range. This is not necessarily atomic: if a crash interrupts the call, some of the keys
    /// may remain until the call is repeated.
    fn delete_range(&self, range: KeyRange) -> Result<()> {
        for chunk in chunks(self, range) {
            self.apply(Batch { writes: chunk?.into_iter().map(|(key, _)| Write::Delete(key)).collect() })?;
        }
        Ok(())
    }

    /// Returns the size of the pieces that suit [`Engine::load`].
    fn load_bytes(&self) -> usize {
        0
    }

    /// Adds a piece to a new [keyspace], which nothing else uses until the last piece. The writes of all pieces must be puts
    /// in ascending key order. They are durable after the next checkpoint, or earlier. An engine may store a keyspace separately
    /// if it was created in this way, even with one empty piece.
    fn load(&self, _prefix: &[u8], writes: &[Write], _is_last: bool) -> Result<()> {
        if writes.is_empty() { Ok(()) } else { self.write(writes) }
    }

    /// Deletes a [keyspace] that nothing reads or writes, without reading its records. Returns false if the engine can't.
    fn drop_keyspace(&self, _prefix: &[u8]) -> Result<bool> {
        Ok(false)
    }

    /// Returns the corruption that has stopped the merges of a [keyspace]. It may be in records that were deleted. Writes to the
    /// keyspace succeed for a while, and then fail with [`Error::Corrupt`].
    fn merge_failure(&self, _prefix: &[u8]) -> Option<String> {
        None
    }

    /// Gets rid of the overwritten values in memory that scans of a [keyspace] step over, if there may be many. The empty
    /// prefix stands for all keyspaces. Call this after a slow scan. It can block on the disk.
    fn drop_old_values(&self, _prefix: &[u8]) -> Result<()> {
        Ok(())
    }

    /// Lets the engine store new records in the formats that this cluster version allows. Never blocks.
    fn set_cluster_version(&self, _version: u32) {}

    /// Returns the oldest cluster version that allows the formats in which the engine stores new records.
    fn cluster_version(&self) -> u32 {
        rushkv_base::version::FIRST_VERSION
    }

    /// Makes all batches that were applied before the call durable, using a real fsync.
    fn checkpoint(&self) -> Result<()>;

    /// Frees the disk space of deleted and overwritten records. This can take a long time after many deletions, but
    /// reads and writes continue in the meantime. `live_bytes` is an upper bound for the total size of the remaining
    /// records before compression. Returns the obstacle if the engine has given up.
    fn compact(&self, _live_bytes: u64, _effort: Effort) -> Result<Option<Obstacle>> {
        Ok(None)
    }

    /// Returns the total size of files that do not shrink when records are deleted, because the engine reuses the free
    /// space in them for new records.
    fn reusable_file_bytes(&self) -> u64 {
        0
    }

    fn sizes(&self) -> Result<Sizes>;

    /// Creates a checkpoint and closes the files. Later calls fail with [`Error::Refused`], including calls to open
    /// views. Iterators that already exist may still finish.
    fn close(&self) -> Result<()>;
}

/// A consistent view of an engine's state.
pub trait View: Send {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>>;

    /// Returns the key-value pairs in a range. The bounds of the range may be longer than a valid key. The iterator
    /// ends after the first error.
    fn scan(&self, range: KeyRange, order: Order) -> Box<dyn Iterator<Item = Result<Pair>> + Send + '_>;

    /// Like [`View::scan`], but also returns the deleted keys that the engine has to step over. Each step thus takes a
    /// bounded time, and the caller can count them and stop.
    fn entries(&self, range: KeyRange, order: Order) -> Box<dyn Iterator<Item = Result<Entry>> + Send + '_> {
        Box::new(self.scan(range, order).map(|pair| pair.map(|(key, value)| (key, Some(value)))))
    }
}

/// Maximum number of records in each of the [`chunks`], and so in a batch. The limit is low enough not to strain the
/// engine's log and write buffer, and high enough to make the fixed cost of a batch negligible.
const CHUNK_RECORDS: usize = 1024;

/// Maximum total size of the records in a chunk. The size matters because sled rewrites all pages that contained
/// deleted records.
const CHUNK_BYTES: usize = 256 * 1024;

/// Reads a range in chunks, none of which is empty, and ends after an error. Each chunk comes from a new view, because
/// an old view would keep deleted records alive and scan them again.
pub fn chunks<E: Engine + ?Sized>(engine: &E, range: KeyRange) -> impl Iterator<Item = Result<Vec<Pair>>> {
    let mut rest = Some(range);
    std::iter::from_fn(move || {
        let (low, high) = rest.take()?;
        let chunk = first_chunk(engine, (low, high.clone()));
        if let Ok(pairs) = &chunk {
            let (last, _) = pairs.last()?;
            rest = Some((Bound::Excluded(last.clone()), high));
        }
        Some(chunk)
    })
}

fn first_chunk<E: Engine + ?Sized>(engine: &E, range: KeyRange) -> Result<Vec<Pair>> {
    let view = engine.view()?;
    let mut pairs = Vec::new();
    let mut bytes = 0;
    for pair in view.scan(range, Order::Ascending).take(CHUNK_RECORDS) {
        let (key, value) = pair?;
        bytes += key.len() + value.len();
        pairs.push((key, value));
        if bytes >= CHUNK_BYTES {
            break;
        }
    }
    Ok(pairs)
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Kind::Fjall => "fjall",
            Kind::Sled => "sled",
            Kind::Memory => "memory",
        })
    }
}

/// Returns the range of all keys that start with `prefix`.
pub fn prefix_range(prefix: &[u8]) -> KeyRange {
    let end = rushkv_protocol::prefix_end(prefix).map_or(Bound::Unbounded, Bound::Excluded);
    (Bound::Included(Bytes::copy_from_slice(prefix)), end)
}

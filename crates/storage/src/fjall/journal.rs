//! [Checks](check) fjall's journal, and repairs it in two cases that fjall 3.1 does not handle. [`cut_torn_batch`] removes a kind of torn tail
//! that prevents fjall from opening the database. [`rewrite_undurable`] rewrites batches whose fsync may have failed.
//!
//! After a power loss, any page that was not fsynced may be missing. If fjall finds zeros in place of a batch during
//! replay, it correctly treats them as the end of the journal. But if only a page in the middle of a *value* is
//! missing, fjall can still parse the batch and finds a wrong checksum. It then returns an error, and the database can
//! no longer be opened.
//!
//! Such a batch is a torn tail, too. The journal can be truncated before it, provided that the batch was never
//! checkpointed. The [`DurableMark`](crate::durable_mark::DurableMark) records which batches were checkpointed. Without this information, a flipped bit
//! in a checkpointed batch could be mistaken for a torn tail.
//!
//! # Journal format
//! This is the format that `journal/entry.rs` in fjall 3.1.14 writes if compression is disabled. Integers are
//! little-endian. A batch consists of a start, `count` items, and an end with the XXH3 checksum of the items.
//! ```text
//! start  01 | count u32 | sequence number u64
//! item   02 | value type u8 | compression u8 | keyspace u64 | key length u16 | value length u32
//!           | stored value length u32 | key | stored value
//! end    03 | checksum u64 | "FJL" 03
//! clear  04 | keyspace u64          (never written by RushKV)
//! ```

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, BufReader, ErrorKind, Read, Seek as _, SeekFrom};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{SyncSender, sync_channel};

use bytes::Buf as _;
use rushkv_base::disk;
use rushkv_base::disk::ignore_missing;
use xxhash_rust::xxh3::Xxh3;

use super::version::invalid;

const START: u8 = 1;
const ITEM: u8 = 2;
const END: u8 = 3;
/// Number of bytes that [`rewrite_undurable`] reads and writes per step.
const REWRITE_STEP_BYTES: usize = 1 << 20;

const TRAILER: [u8; 4] = *b"FJL\x03";

/// The size of an item without its key and its value.
const ITEM_HEAD_BYTES: usize = 21;

/// Passes the intact batches of all journals to `visit`, each with its sequence number. Returns the active journal, and
/// where its intact batches end. Changes nothing.
///
/// # Errors
/// Returns invalid data if a sealed journal is corrupted, because fjall would skip the rest of it and continue with the next
/// one. The same applies if the sequence numbers, which have no checksum, are out of order.
pub(super) fn check(dir: &Path, mut visit: impl FnMut(u64, &[Item])) -> io::Result<Option<(PathBuf, u64)>> {
    let (mut previous, mut last) = (None, None);
    let mut paths = journals(dir)?.into_values().peekable();
    while let Some(path) = paths.next() {
        let mut reader = BufReader::with_capacity(1 << 20, File::open(&path)?);
        let (mut end, mut items) = (0, Vec::new());
        let corrupted = |at: u64| invalid(format!("{} is corrupted at byte {at}", path.display()));
        while let Batch::Whole { sequence_number, bytes } = read_batch(&mut reader, &mut items)? {
            // lsm-tree panics if the highest bit is set.
            if previous.replace(sequence_number) >= Some(sequence_number) || sequence_number >> 63 != 0 {
                return Err(corrupted(end));
            }
            visit(sequence_number, &items);
            end += bytes;
        }
        if paths.peek().is_some() && !is_zero_from(&mut reader, end)? {
            return Err(corrupted(end));
        }
        last = Some((path, end));
    }
    Ok(last)
}

/// Returns whether the rest of a file has never been written.
fn is_zero_from(reader: &mut BufReader<File>, at: u64) -> io::Result<bool> {
    reader.seek(SeekFrom::Start(at))?;
    for byte in reader.bytes() {
        if byte? != 0 {
            return Ok(false);
        }
    }
    Ok(true)
}

/// The result of [`cut_torn_batch`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum JournalTail {
    /// All batches are intact up to the end of the journal, or up to the point that fjall itself treats as the end.
    Intact,
    /// The journal was truncated at byte `at`, before the batch with this sequence number. The change is durable.
    Cut { sequence_number: u64, at: u64 },
    /// The batch with this sequence number is corrupted although it was durable. A power loss can't cause this, so the
    /// disk is probably faulty.
    Corrupt { sequence_number: u64, at: u64 },
}

/// Truncates the active journal in `dir` before its first broken batch. If this batch was already durable, that is, if
/// its sequence number is below `durable`, the journal is not changed.
///
/// Sealed journals can't have a torn tail, because fjall fsyncs a journal before it creates the next one. So this
/// function ignores them.
pub(super) fn cut_torn_batch(dir: &Path, durable: u64) -> io::Result<JournalTail> {
    let Some(path) = active_journal(dir)? else { return Ok(JournalTail::Intact) };
    let WholeBatches { end: at, broken, .. } = whole_batches(&path, durable)?;
    match broken {
        None => Ok(JournalTail::Intact),
        Some(sequence_number) if sequence_number < durable => {
            Ok(JournalTail::Corrupt { sequence_number, at })
        }
        Some(sequence_number) => {
            let file = OpenOptions::new().write(true).open(&path)?;
            file.set_len(at)?;
            file.sync_all()?;
            Ok(JournalTail::Cut { sequence_number, at })
        }
    }
}

/// Rewrites all batches whose sequence number is at least `durable`: writes the same bytes to the same place again, and
/// fsyncs them. Returns the number of bytes written.
///
/// An fsync alone would not be enough. After a failed fsync, the kernel marks the pages as clean although they never
/// reached the disk. The next process reads these pages from the page cache, and its own fsync succeeds without writing
/// anything. If a checkpoint relied on that fsync, the write-ahead log would delete the only durable copy of the data.
/// Sealed journals are rewritten as well, because fjall may have sealed a journal between the failed fsync and the exit
/// of the process.
///
/// After a clean stop, nothing is rewritten, because the last checkpoint covers all batches.
pub(super) fn rewrite_undurable(dir: &Path, durable: u64) -> io::Result<u64> {
    // Fsync the directory first, because the entry of a new journal may not be durable yet.
    disk::sync_dir(dir)?;
    let mut buffer = vec![0; REWRITE_STEP_BYTES];
    let mut written = 0;
    for path in journals(dir)?.into_values() {
        let WholeBatches { undurable: from, end, .. } = whole_batches(&path, durable)?;
        if from == end {
            continue;
        }
        let file = OpenOptions::new().read(true).write(true).open(&path)?;
        let mut at = from;
        while at < end {
            let step = buffer.len().min((end - at) as usize);
            file.read_exact_at(&mut buffer[..step], at)?;
            file.write_all_at(&buffer[..step], at)?;
            at += step as u64;
        }
        file.sync_all()?;
        written += end - from;
    }
    Ok(written)
}

/// Describes the intact batches at the beginning of a journal.
struct WholeBatches {
    /// Offset of the first batch that is not known to be durable; `end` if there is none.
    undurable: u64,
    end: u64,
    /// The sequence number of the broken batch at `end`, or `None` if there is none.
    broken: Option<u64>,
}

fn whole_batches(path: &Path, durable: u64) -> io::Result<WholeBatches> {
    let mut reader = BufReader::with_capacity(1 << 20, File::open(path)?);
    let (mut undurable, mut end, mut items) = (None, 0, Vec::new());
    let broken = loop {
        match read_batch(&mut reader, &mut items)? {
            Batch::Whole { sequence_number, bytes } => {
                if sequence_number >= durable {
                    undurable.get_or_insert(end);
                }
                end += bytes;
            }
            Batch::Unreadable => break None,
            Batch::Broken { sequence_number } => break Some(sequence_number),
        }
    };
    Ok(WholeBatches { undurable: undurable.unwrap_or(end), end, broken })
}

/// Returns the journal with the highest number.
fn active_journal(dir: &Path) -> io::Result<Option<PathBuf>> {
    Ok(journals(dir)?.pop_last().map(|(_, path)| path))
}

/// Returns the paths of all journals, keyed by journal number.
pub(super) fn journals(dir: &Path) -> io::Result<BTreeMap<u64, PathBuf>> {
    let mut journals = BTreeMap::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "jnl")
            && let Some(number) = path.file_stem().and_then(|stem| stem.to_str()?.parse().ok())
        {
            journals.insert(number, path);
        }
    }
    Ok(journals)
}

/// Returns `None` if the journal has no batch, or if fjall has just deleted it.
pub(super) fn first_sequence_number(path: &Path) -> io::Result<Option<u64>> {
    let Some(mut file) = ignore_missing(File::open(path))? else { return Ok(None) };
    let Some([START, _, _, _, _, number @ ..]) = read_array::<13>(&mut file)? else { return Ok(None) };
    Ok(Some(u64::from_le_bytes(number)))
}

pub(super) enum Batch {
    Whole {
        sequence_number: u64,
        bytes: u64,
    },
    /// The batch can be parsed, but its checksum or item count is wrong.
    Broken {
        sequence_number: u64,
    },
    /// The end of the file, or bytes that fjall treats as the end.
    Unreadable,
}

/// Returns the offset of the first intact batch in `bytes`.
pub(super) fn find_batch(bytes: &[u8]) -> Option<usize> {
    let is_intact = |at: &usize| {
        let mut rest = &bytes[*at..];
        matches!(rest, [START, _, _, _, _, _, _, _, _, _, _, _, _, ITEM, ..])
            && matches!(read_batch(&mut rest, &mut Vec::new()), Ok(Batch::Whole { .. }))
    };
    (0..bytes.len()).find(is_intact)
}

/// A write in a batch.
pub(super) struct Item {
    pub keyspace: u64,
    /// The whole item as it is stored.
    bytes: Vec<u8>,
    key_end: usize,
}

impl Item {
    pub fn key(&self) -> &[u8] {
        &self.bytes[ITEM_HEAD_BYTES..self.key_end]
    }

    pub fn value(&self) -> &[u8] {
        &self.bytes[self.key_end..]
    }
}

/// Reads the next batch, and replaces `items` with as many of its items as can be parsed.
pub(super) fn read_batch(reader: &mut impl Read, items: &mut Vec<Item>) -> io::Result<Batch> {
    let mut hasher = Xxh3::new();
    items.clear();
    let Some([START, start @ ..]) = read_array::<13>(reader)? else { return Ok(Batch::Unreadable) };
    let [c0, c1, c2, c3, sequence_number @ ..] = start;
    let count = u32::from_le_bytes([c0, c1, c2, c3]);
    let sequence_number = u64::from_le_bytes(sequence_number);
    let mut bytes = 13;
    loop {
        match read_array(reader)? {
            Some([ITEM]) => {
                let Some(head) = read_array::<20>(reader)? else { return Ok(Batch::Unreadable) };
                let compression = head[1];
                if compression != 0 {
                    return Ok(Batch::Unreadable);
                }
                let key_len = u64::from(u16::from_le_bytes([head[10], head[11]]));
                let value_len = u64::from(u32::from_le_bytes([head[16], head[17], head[18], head[19]]));
                let item_len = key_len + value_len;
                // The lengths may be corrupted, so a large item only grows as its bytes are found.
                let mut item = Vec::with_capacity(ITEM_HEAD_BYTES + item_len.min(64 << 10) as usize);
                item.push(ITEM);
                item.extend(head);
                if reader.by_ref().take(item_len).read_to_end(&mut item)? as u64 != item_len {
                    return Ok(Batch::Unreadable);
                }
                hasher.update(&item);
                bytes += item.len() as u64;
                let keyspace = (&head[2..]).get_u64_le();
                let key_end = ITEM_HEAD_BYTES + key_len as usize;
                items.push(Item { keyspace, bytes: item, key_end });
                if items.len() > count as usize {
                    return Ok(Batch::Broken { sequence_number });
                }
            }
            Some([END]) => {
                let Some([checksum @ .., t0, t1, t2, t3]) = read_array::<12>(reader)? else {
                    return Ok(Batch::Unreadable);
                };
                if [t0, t1, t2, t3] != TRAILER {
                    return Ok(Batch::Unreadable);
                }
                bytes += 13;
                let is_whole =
                    items.len() == count as usize && hasher.digest() == u64::from_le_bytes(checksum);
                return Ok(if is_whole {
                    Batch::Whole { sequence_number, bytes }
                } else {
                    Batch::Broken { sequence_number }
                });
            }
            _ => return Ok(Batch::Unreadable),
        }
    }
}

/// Reads `N` bytes. Returns `None` if fewer bytes are left in the file.
fn read_array<const N: usize>(reader: &mut impl Read) -> io::Result<Option<[u8; N]>> {
    let mut bytes = [0; N];
    match reader.read_exact(&mut bytes) {
        Ok(()) => Ok(Some(bytes)),
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => Ok(None),
        Err(error) => Err(error),
    }
}

/// Writes most of the journal to disk, so that fjall's own fsync, which blocks all writers, is short.
pub(super) fn sync_ahead(dir: &Path) -> io::Result<()> {
    match active_journal(dir)?.map(std::fs::File::open) {
        Some(Ok(file)) => file.sync_data(),
        // fjall has just deleted the file.
        _ => Ok(()),
    }
}

/// A thread that starts to write the active journal to disk, and drops the written part from the page cache. It makes nothing
/// durable, and ends when this is dropped.
pub(super) struct WriteBack(SyncSender<()>);

impl WriteBack {
    pub(super) fn start(dir: &Path) -> io::Result<WriteBack> {
        let (dir, (sender, requests)) = (dir.to_path_buf(), sync_channel(1));
        std::thread::Builder::new().name("fjall:journal".into()).spawn(move || {
            for () in requests {
                // fjall's next fsync reports a failed write.
                if let Ok(Some(Ok(file))) = active_journal(&dir).map(|path| path.map(File::open)) {
                    let _ = crate::os::start_write_back(&file);
                }
            }
        })?;
        Ok(WriteBack(sender))
    }

    /// Never waits. A pending request also covers later writes.
    pub(super) fn request(&self) {
        let _ = self.0.try_send(());
    }
}

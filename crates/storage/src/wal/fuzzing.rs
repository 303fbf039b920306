//! Fuzzing of recovery. The input is turned into arbitrary segments. The log must either open them or return an error.
//! If it opens them, opening them a second time must yield the same contents.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use rushkv_base::types::{GroupId, LogId, LogKey, ReplicaId};

use super::format::{FRAME_ALIGN, FrameWriter, Salt, SegmentHeader};
use super::fs::{File, Fs};
use super::recovery::recover;
use super::segments::segment_name;
use super::{Metrics, OpenError, Options};

/// The contents of a log: its vote, purge point and entries.
type LogContents = (Option<Bytes>, Option<LogId>, Vec<(LogId, u32)>);

/// A file system in memory that never fails.
#[derive(Debug, Default)]
struct MemoryFs(Mutex<BTreeMap<PathBuf, Arc<MemoryFile>>>);

#[derive(Debug, Default)]
struct MemoryFile(Mutex<Vec<u8>>);

fn not_found() -> io::Error {
    io::ErrorKind::NotFound.into()
}

impl MemoryFs {
    fn files(&self) -> parking_lot::MutexGuard<'_, BTreeMap<PathBuf, Arc<MemoryFile>>> {
        self.0.lock()
    }
}

impl Fs for MemoryFs {
    fn create_dir_all(&self, _dir: &Path) -> io::Result<()> {
        Ok(())
    }

    fn list(&self, _dir: &Path) -> io::Result<Vec<String>> {
        let files = self.files();
        let names = files.keys().filter_map(|path| path.file_name());
        Ok(names.map(|name| name.to_string_lossy().into_owned()).collect())
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        let file = Arc::<MemoryFile>::default();
        self.files().insert(path.to_path_buf(), file.clone());
        Ok(file)
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        Ok(self.files().get(path).ok_or_else(not_found)?.clone())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let file = self.files().remove(from).ok_or_else(not_found)?;
        self.files().insert(to.to_path_buf(), file);
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.files().remove(path).map(drop).ok_or_else(not_found)
    }

    fn sync_dir(&self, _dir: &Path) -> io::Result<()> {
        Ok(())
    }

    fn random(&self) -> io::Result<u64> {
        Ok(77)
    }
}

impl MemoryFile {
    fn content(&self) -> parking_lot::MutexGuard<'_, Vec<u8>> {
        self.0.lock()
    }
}

impl File for MemoryFile {
    fn size(&self) -> io::Result<u64> {
        Ok(self.content().len() as u64)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.content().resize(len as usize, 0);
        Ok(())
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let (mut content, offset) = (self.content(), offset as usize);
        if content.len() < offset + bytes.len() {
            content.resize(offset + bytes.len(), 0);
        }
        content[offset..offset + bytes.len()].copy_from_slice(bytes);
        Ok(())
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        let content = self.content();
        let part = content.get(offset as usize..).and_then(|rest| rest.get(..bytes.len()));
        bytes.copy_from_slice(part.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }
}

/// A generated segment, the offset at which its last batch ends, and the number of the next batch.
struct BuiltSegment {
    content: Vec<u8>,
    end: u64,
    next_batch: u64,
}

/// Builds a segment with valid checksums, because otherwise recovery would stop before it decodes the records. `script`
/// is a sequence of records, each of which consists of kind, flags, log, length and body. Kind 0 starts a new batch.
/// Any remaining bytes are appended unchanged after the last batch.
fn segment(number: u64, before: Option<&BuiltSegment>, script: &[u8]) -> BuiltSegment {
    let salt = Salt { segment: number, random: 7 };
    let (previous_end, mut batch) = before.map_or((0, 1), |before| (before.end, before.next_batch));
    let header =
        SegmentHeader { salt, bytes: 0, first_batch: batch, previous_end, oldest: 1, doubtful_tails: 0 };
    let (mut content, mut rest, mut frame) = (header.encode(), script, Vec::new());
    loop {
        let mut writer = FrameWriter::new(salt, content.len() as u64, &mut frame);
        let mut closed = false;
        while let [kind, flags, log, length, tail @ ..] = rest {
            let body = &tail[..tail.len().min(usize::from(*length))];
            rest = &tail[body.len()..];
            if *kind == 0 {
                closed = flags % 8 == 7;
                break;
            }
            let key =
                LogKey { group: GroupId(u32::from(log % 3)), replica: ReplicaId(u64::from(log / 3 % 2)) };
            writer.record(key, *kind, *flags, &[body]);
        }
        writer.finish(batch, 1, closed);
        content.extend_from_slice(&frame);
        batch += 1;
        if rest.len() < 4 {
            let end = content.len() as u64;
            content.extend_from_slice(rest);
            content.resize(content.len().next_multiple_of(FRAME_ALIGN), 0);
            return BuiltSegment { content, end, next_batch: batch };
        }
    }
}

fn open(fs: &Arc<MemoryFs>) -> Result<BTreeMap<LogKey, LogContents>, OpenError> {
    let options = Options { segment_bytes: Options::SEGMENT_BYTES_MIN, ..Options::new("/wal") };
    let metrics = Metrics::register(&prometheus::Registry::new()).expect("the registry is empty");
    let recovered = recover(fs.clone(), &options, metrics)?;
    let contents = recovered.cells.iter().map(|(key, cell)| {
        let state = cell.lock();
        let entries = state.slots().map(|slot| (slot.id, slot.payload_bytes)).collect();
        (*key, (state.vote.clone(), state.purged, entries))
    });
    Ok(contents.filter(|(_, contents)| *contents != LogContents::default()).collect())
}

/// Runs one fuzzing input. Returns true if the log could be opened. The first byte selects how the rest of the input is
/// used: as the script of a segment, as a script followed by bytes that define corruption, as the scripts of two
/// segments, or as the contents of a segment file.
pub fn run(input: &[u8]) -> bool {
    let Some((&mode, input)) = input.split_first() else { return false };
    let fs = Arc::new(MemoryFs::default());
    let add = |number: u64, content: Vec<u8>| {
        let path = Path::new("/wal").join(segment_name(number));
        fs.files().insert(path, Arc::new(MemoryFile(Mutex::new(content))));
    };
    match mode % 4 {
        0 => add(1, segment(1, None, input).content),
        1 => {
            let (script, damage) = input.split_at(input.len().saturating_sub(6));
            let mut content = segment(1, None, script).content;
            for at in damage.as_chunks::<3>().0 {
                let location = usize::from(u16::from_le_bytes([at[0], at[1]])) % content.len();
                content[location] ^= at[2];
            }
            add(1, content);
        }
        2 => {
            let (one, other) = input.split_at(input.len() / 2);
            let one = segment(1, None, one);
            add(2, segment(2, Some(&one), other).content);
            add(1, one.content);
        }
        _ => add(1, input.to_vec()),
    }
    let Ok(found) = open(&fs) else { return false };
    // If the process crashed now, the next start would have to find the same data.
    let again = open(&fs).expect("a log that was opened once can be opened again");
    assert_eq!(found, again);
    true
}

/// Returns the fuzzer's seed inputs. They cover every record kind, in both single and multiple batches.
pub fn seeds() -> Vec<Vec<u8>> {
    let id = |term: u64, index: u64| [term.to_le_bytes(), index.to_le_bytes()].concat();
    let record = |kind: u8, flags: u8, body: &[u8]| [&[kind, flags, 1, body.len() as u8], body].concat();
    let all = [
        record(2, 0, b"a vote"),
        record(1, 0, &[id(1, 1), b"payload".to_vec()].concat()),
        record(1, 0, &[id(1, 2), b"payload".to_vec()].concat()),
        record(0, 0, b""),
        record(3, 0, &2u64.to_le_bytes()),
        record(4, 0, &id(1, 1)),
        record(6, 7, &[id(1, 1), b"vote".to_vec()].concat()),
        record(1, 0, &[id(2, 2), vec![]].concat()),
        record(0, 7, b""),
    ];
    let script = all.concat();
    let one_log = [record(1, 0, &id(1, 5)), record(5, 0, b"")].concat();
    let whole = segment(1, None, &script).content;
    let seeds: [(u8, &[&[u8]]); 4] =
        // In the second seed, the six zero bytes after the script mean "no corruption". The third seed repeats
        // `one_log` because `run` splits that input in half, one half for each segment.
        [(0, &[&script]), (1, &[&script, &[0; 6]]), (2, &[&one_log, &one_log]), (3, &[&whole])];
    seeds.into_iter().map(|(mode, parts)| [&[mode][..], &parts.concat()].concat()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(kind: u8, flags: u8, body: &[u8]) -> Vec<u8> {
        [&[kind, flags, 1, body.len() as u8], body].concat()
    }

    fn id(index: u64) -> Vec<u8> {
        [1u64.to_le_bytes(), index.to_le_bytes()].concat()
    }

    /// Regression test for a bug that was found by fuzzing: the purge point was kept although the segment that
    /// contained it had been released.
    #[test]
    fn a_state_record_without_a_purge_point_removes_it() {
        let no_vote_no_purge = record(6, 0, &id(0));
        assert!(run(&[vec![0], record(4, 0, &id(5)), no_vote_no_purge].concat()));
        // If a later record moves the purge point back, the old purge point must not be kept either.
        assert!(run(&[vec![2], record(4, 0, &id(5)), record(4, 0, &id(3))].concat()));
    }

    /// Regression test for a bug found by fuzzing: if a state record's purge point was beyond the last entry, the
    /// segment usage still included the purged entries. The next entry then appeared to leave a gap, which crashed the
    /// process.
    #[test]
    fn a_state_record_can_purge_beyond_the_last_entry() {
        let (purged, entry) = (record(6, 4, &id(5)), |index| record(1, 0, &id(index)));
        assert!(run(&[vec![0], entry(1), entry(2), purged.clone(), entry(6)].concat()));
        assert!(!run(&[vec![0], entry(1), entry(2), purged, entry(9)].concat()));
    }

    /// A batch with valid checksums was written by the log itself, and may have been acknowledged. So the log must
    /// refuse to open, even if the batch is in a position where a torn batch would be discarded.
    #[test]
    fn an_invalid_record_with_a_valid_checksum_is_not_treated_as_torn() {
        let last = id(u64::MAX);
        let beyond = [record(1, 0, &last), record(4, 0, &last), record(6, 4, &last)];
        let unknown = [record(9, 0, b""), record(3, 0, b"short"), record(5, 0, b"long")];
        for record in beyond.into_iter().chain(unknown) {
            assert!(!run(&[vec![0], record.clone()].concat()), "{record:?}");
        }
    }
}

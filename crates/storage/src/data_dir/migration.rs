//! Changes the format of a data directory in a way that survives a crash or a full disk at any moment.
//!
//! 1. The caller *stages* all changes in `migration.rushkv/`. The directory keeps its format, and a start discards them.
//! 2. One write of `VERSION` commits them.
//! 3. They are carried out. Each of them can be repeated, so a start begins again wherever this has stopped.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use bytes::{Bytes, BytesMut};
use rushkv_base::codec::{Malformed, Reader, Writer as _, verified, with_checksum};
use rushkv_base::{crash_point, disk};

use super::version_file::{MIGRATING, format_text};
use super::{DataDir, VERSION, WAL, remove_dir};
use crate::{Batch, Error, Options, Pair, Result, engine_dir};

/// A start deletes this folder, so it has a name that no operator would choose.
pub(super) const MIGRATION: &str = "migration.rushkv";

/// The file in [`MIGRATION`] with the records to put into the engine.
const RECORDS: &str = "records";

/// This empty file in [`MIGRATION`] says that the old log is gone, or stays. Without it, a missing new log has been lost, and not renamed.
const LOG_SETTLED: &str = "log-settled";

/// The changes of a migration that is not committed yet.
#[derive(Debug)]
pub struct Staged {
    dir: PathBuf,
    records: Vec<Pair>,
}

impl Staged {
    /// Returns where to write a log that replaces the present one.
    pub fn wal_dir(&self) -> PathBuf {
        self.dir.join(WAL)
    }

    /// Replaces a record of the engine. All of them are held in memory, and written as one batch.
    pub fn put(&mut self, key: Bytes, value: Bytes) {
        self.records.push((key, value));
    }
}

impl DataDir {
    /// Begins a migration.
    ///
    /// # Errors
    /// [`Error::Refused`] if the log is on another file system, where no rename could replace it.
    pub fn stage_migration(&self) -> Result<Staged> {
        let device = |path: &Path| fs::metadata(path).map(|found| found.dev()).ok();
        if device(&self.wal_dir()).is_some_and(|of_log| Some(of_log) != device(&self.path)) {
            return Err(self.context().refused(format_args!(
                "has its folder {WAL} on another file system; move it into the data directory until the migration is done"
            )));
        }
        self.discard_migration()?;
        let dir = self.path.join(MIGRATION);
        fs::create_dir(&dir).map_err(|error| self.context().io("creating migration.rushkv", error))?;
        Ok(Staged { dir, records: Vec::new() })
    }

    /// Frees the space of a migration that was not committed.
    pub fn discard_migration(&self) -> Result<()> {
        remove_dir(&self.path.join(MIGRATION))
            .map_err(|error| self.context().io("removing migration.rushkv", error))
    }

    /// Makes the staged changes, and gives the directory the format `to`. The engine and both logs must be closed.
    ///
    /// # Errors
    /// The directory either keeps its format, or the next start finishes the migration.
    pub fn commit_migration(&mut self, staged: Staged, to: u32) -> Result<()> {
        let keeps_log = !staged.wal_dir().exists();
        disk::write_atomic(&staged.dir.join(RECORDS), &encode(&staged.records))
            .and_then(
                |()| if keeps_log { disk::write_atomic(&staged.dir.join(LOG_SETTLED), b"") } else { Ok(()) },
            )
            .and_then(|()| engine_dir::sync_tree(&staged.dir, &mut |_| false))
            .and_then(|()| disk::sync_dir(&self.path))
            .map_err(|error| self.context().io("syncing migration.rushkv", error))?;
        crash_point::reached("migration.staged");
        self.write_format(MIGRATING + to)?;
        crash_point::reached("migration.committed");
        self.finish_migration(to)
    }

    pub(super) fn finish_migration(&mut self, to: u32) -> Result<()> {
        let records = self.staged_records()?;
        // The log is first, because the old one makes room for the engine's writes.
        self.replace_log()?;
        crash_point::reached("migration.log-replaced");

        let clean = self.take_clean_stop()?;
        let engine = crate::open(self.engine, &self.engine_dir(), &Options::default())?;
        engine.apply(records)?;
        crash_point::reached("migration.records-written");
        engine.close()?;
        if clean {
            self.mark_clean_stop()?;
        }

        self.write_format(to)?;
        crash_point::reached("migration.finished");
        self.discard_migration()
    }

    fn replace_log(&self) -> Result<()> {
        let io = |error| self.context().io("replacing its log", error);
        let dir = self.path.join(MIGRATION);
        let (new, settled) = (dir.join(WAL), dir.join(LOG_SETTLED));
        if new.try_exists().map_err(io)? && fs::read_dir(&new).map_err(io)?.next().is_some() {
            remove_dir(&self.wal_dir()).and_then(|()| disk::write_atomic(&settled, b"")).map_err(io)?;
            crash_point::reached("migration.log-removed");
            fs::rename(&new, self.wal_dir()).map_err(io)?;
        } else if !settled.try_exists().map_err(io)? {
            return Err(self.lost(WAL, "it is missing or empty"));
        }
        disk::sync_dir(&dir).and_then(|()| disk::sync_dir(&self.path)).map_err(io)
    }

    /// Returns the error for a staged file without which the migration can't be finished.
    fn lost(&self, name: &str, problem: impl std::fmt::Display) -> Error {
        let path = self.path.join(MIGRATION).join(name);
        let message = format!(
            "{}: {problem}, so the migration can't be finished; put it back, or restore a backup, or see \
             docs/operations/replace-node.md",
            path.display()
        );
        Error::Corrupt { engine: self.engine, message }
    }

    fn staged_records(&self) -> Result<Batch> {
        match fs::read(self.path.join(MIGRATION).join(RECORDS)) {
            Ok(content) => decode(content.into()).map_err(|malformed| self.lost(RECORDS, malformed)),
            Err(error) if error.kind() == ErrorKind::NotFound => Err(self.lost(RECORDS, "it is missing")),
            Err(error) => Err(self.context().io("reading migration.rushkv/records", error)),
        }
    }

    fn write_format(&mut self, format: u32) -> Result<()> {
        let text = format_text(format, self.engine, &self.disk_id);
        disk::write_atomic(&self.path.join(VERSION), text.as_bytes())
            .map_err(|error| self.context().io("writing VERSION", error))?;
        self.format = format;
        Ok(())
    }
}

fn encode(records: &[Pair]) -> Bytes {
    let mut out = BytesMut::new();
    for (key, value) in records {
        out.write_bytes(key);
        out.write_bytes(value);
    }
    with_checksum(out).into()
}

fn decode(content: Bytes) -> Result<Batch, Malformed> {
    const WHAT: &str = "records of a migration";
    let body = verified(&content).ok_or_else(|| Malformed::new(WHAT, "checksum mismatch"))?;
    let mut input = Reader::new(WHAT, content.slice_ref(body));
    let mut batch = Batch::default();
    while input.remaining() > 0 {
        batch.put(input.bytes()?, input.bytes()?);
    }
    Ok(batch)
}

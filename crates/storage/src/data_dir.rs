//! The data directory: its creation and identity, its lock, and the marker for a clean stop.
//!
//! `docs/internals/formats/data-dir.md` describes the layout. This module manages the top-level files and knows the
//! names of the subdirectories. The contents of `wal/` and `engine/` are managed by their own modules.

mod migration;
mod version_file;

use std::fmt::Write as _;
use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Read as _, Seek as _, Write as _};
use std::path::{Path, PathBuf};

use rushkv_base::crash_point;
use rushkv_base::disk::{self, ignore_missing, remove_dir};
use rushkv_base::hint::START_OVER;
use rustix::fs::{FlockOperation, flock, statvfs};

use super::{Error, Kind, Options, Result, engine_dir};
use migration::MIGRATION;
pub use migration::Staged;
pub use version_file::{FORMAT_VERSION, FORMATS};
use version_file::{Format, format_text, migration_target, parse};

/// Name of the file that identifies the directory and its format.
const VERSION: &str = "VERSION";

const LOCK: &str = "LOCK";
/// This file exists while the directory is being created. If a node starts and finds this file but no `VERSION` file,
/// it deletes the incomplete contents and creates them again. If the file contains a disk id, the contents are those of
/// that disk, and are set aside instead.
const CREATING: &str = "CREATING";
/// Files that are allowed in a directory that does not contain any data yet. They may be left over from an interrupted
/// start, or belong to the root of a new file system.
const ALLOWED_BEFORE_CREATION: [&str; 3] = [LOCK, "CREATING.new", "lost+found"];
/// This file exists between a clean stop and the next start.
const CLEAN: &str = "CLEAN";
const WAL: &str = "wal";
const ENGINE: &str = "engine";
/// Directory of a new engine while the readable records of a corrupted engine are being copied to it.
const ENGINE_NEW: &str = "engine.new";
/// Directory of the corrupted engine after it has been replaced.
const ENGINE_OLD: &str = "engine.old";
const SUBDIRECTORIES: [&str; 5] = [ENGINE, ENGINE_NEW, ENGINE_OLD, WAL, MIGRATION];
/// Start of the name of a subdirectory with data that was set aside. The old disk id follows.
const ASIDE_PREFIX: &str = "removed-";
/// Files that are useless without the subdirectories and are deleted along with them. Most of these files belong to
/// higher layers.
const OTHER_FILES: [&str; 9] =
    [CLEAN, "IDENTITY", "BOOTSTRAP", "FENCE", "FEED", "LINEAGE", "committed", "checkpoint", "witnessed"];

/// Hint for a directory that only the start of a node can open.
const MIGRATE: &str =
    "start the node once with this rushkv, which migrates it; see docs/operations/upgrade.md";

/// A data directory that is locked by this process until the value is dropped.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    engine: Kind,
    disk_id: String,
    format: u32,
    /// The open file holds the lock.
    _lock: File,
}

impl DataDir {
    /// Locks the directory at `path` for this process. If it is missing or empty, creates it durably, with an identity
    /// and an empty engine of the given kind. The caller then opens the engine in [`DataDir::engine_dir`] with
    /// [`super::open`]. The write-ahead log creates its own directory.
    ///
    /// # Errors
    /// [`Error::Refused`] if the directory is in use, incomplete or not accessible, or belongs to another program.
    /// [`Error::Incompatible`] if it was written with another engine or in another format. [`Error::Corrupt`] if the file
    /// `VERSION` is corrupted.
    pub fn open(path: &Path, engine: Kind) -> Result<DataDir> {
        let dir = DataDir::open_to_migrate(path, engine)?;
        if dir.format < FORMAT_VERSION {
            return Err(dir.context().incompatible(format_args!("has format {}; {MIGRATE}", dir.format)));
        }
        Ok(dir)
    }

    /// Like [`DataDir::open`], but accepts each of [`FORMATS`]. Both finish a migration that was interrupted after its commit.
    pub fn open_to_migrate(path: &Path, engine: Kind) -> Result<DataDir> {
        let context = Context { path, engine };
        disk::create_dir_all(path).map_err(|error| context.io("creating it", error))?;
        context.refuse_foreign()?;
        let lock = context.lock()?;
        let (format, disk_id) =
            match read(&path.join(VERSION)).map_err(|error| context.io("reading VERSION", error))? {
                Some(text) => context.check_format(&text)?,
                None => (FORMAT_VERSION, context.create()?),
            };
        let mut dir = DataDir { path: path.to_path_buf(), engine, disk_id, format, _lock: lock };
        match migration_target(format) {
            Some(to) => {
                tracing::info!(to, "finishing the interrupted migration of the data directory");
                dir.finish_migration(to)?;
            }
            None => dir.discard_migration()?,
        }
        Ok(dir)
    }

    /// Opens an existing directory like [`DataDir::open`], with the engine that wrote it. Never creates a directory.
    pub fn open_existing(path: &Path) -> Result<DataDir> {
        let context = Context { path, engine: Kind::Fjall };
        let text = read(&path.join(VERSION)).map_err(|error| context.io("reading VERSION", error))?;
        let Some(text) = text else {
            return Err(context.refused("is not a data directory: it has no file VERSION"));
        };
        let format = parse(&text).map_err(|problem| context.corrupt(&problem))?;
        let engine = [Kind::Fjall, Kind::Sled].into_iter().find(|one| format.engine == Some(one.to_string()));
        DataDir::open(path, engine.unwrap_or(Kind::Fjall))
    }

    /// Keeps nodes from opening a data directory until the result is dropped. Writes nothing.
    ///
    /// # Errors
    /// [`Error::Refused`] if this is not a data directory, or if a process is using it.
    pub fn lock_to_read(path: &Path) -> Result<File> {
        let context = Context { path, engine: Kind::Fjall };
        // A corrupted directory may have lost the first one.
        let proof =
            File::open(path.join(VERSION)).or_else(|error| File::open(path.join(ENGINE)).or(Err(error)));
        let proof = proof.map_err(|error| match error.kind() {
            std::io::ErrorKind::NotFound => {
                context.refused("is not a data directory: it has no file VERSION")
            }
            _ => context.io("reading VERSION", error),
        })?;
        // A copy may lack this file, but then no process is using the copy.
        let Ok(file) = File::open(path.join(LOCK)) else { return Ok(proof) };
        match flock(&file, FlockOperation::NonBlockingLockShared) {
            Ok(()) => Ok(file),
            Err(rustix::io::Errno::WOULDBLOCK) => {
                Err(context.refused("is in use by another process; stop the node"))
            }
            Err(errno) => Err(context.io("locking LOCK", errno.into())),
        }
    }

    /// Returns the engine of a directory that may be corrupted. Writes nothing.
    ///
    /// # Errors
    /// [`Error::Refused`] if `VERSION` is intact, and names another format.
    pub fn guess_engine(path: &Path) -> Result<Kind> {
        let is_sled = ["db", "conf"].iter().any(|name| path.join(ENGINE).join(name).exists());
        let engine = if is_sled { Kind::Sled } else { Kind::Fjall };
        let format = read(&path.join(VERSION)).ok().flatten().and_then(|text| parse(&text).ok());
        let Some(Format { version, checksum_matches: true, .. }) = format else { return Ok(engine) };
        let hint = match FORMATS.contains(&version) {
            true if version >= FORMAT_VERSION => return Ok(engine),
            false if migration_target(version).is_some() => MIGRATE,
            _ => "use the version that wrote it",
        };
        Err(Context { path, engine }
            .refused(format_args!("has format {version}, but this rushkv reads {FORMAT_VERSION}; {hint}")))
    }

    /// Returns one of [`FORMATS`].
    pub fn format(&self) -> u32 {
        self.format
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn engine(&self) -> Kind {
        self.engine
    }

    /// Returns the directory's random id: 32 hexadecimal digits, generated when the directory was created. A copy of
    /// the directory has the same id.
    pub fn disk_id(&self) -> &str {
        &self.disk_id
    }

    pub fn wal_dir(&self) -> PathBuf {
        self.path.join(WAL)
    }

    pub fn engine_dir(&self) -> PathBuf {
        self.path.join(ENGINE)
    }

    /// Creates an empty directory for a new engine that will replace the current one.
    ///
    /// # Errors
    /// [`Error::Refused`] if the old engine from the previous replacement still exists.
    pub fn create_new_engine(&self) -> Result<PathBuf> {
        if self.has_old_engine() {
            return Err(self.context().refused(format_args!(
                "has a corrupted engine again, and the previous one is still kept in {ENGINE_OLD} because it may \
                 hold the only copy of some records; move {ENGINE_OLD} out of the data directory to continue \
                 without it"
            )));
        }
        let dir = self.path.join(ENGINE_NEW);
        let made = remove_dir(&dir).and_then(|()| fs::create_dir(&dir));
        made.map_err(|error| self.context().io("creating engine.new", error))?;
        Ok(dir)
    }

    /// Removes the directory that [`DataDir::create_new_engine`] created.
    pub fn discard_new_engine(&self) -> Result<()> {
        remove_dir(&self.path.join(ENGINE_NEW))
            .map_err(|error| self.context().io("removing engine.new", error))
    }

    /// Durably replaces the current engine with the one in the directory that [`DataDir::create_new_engine`] created.
    /// The new engine must be closed. The old engine is kept. If a crash interrupts the replacement, the next start
    /// either completes or reverts it.
    pub fn replace_engine(&self) -> Result<()> {
        let (engine, new) = (self.path.join(ENGINE), self.path.join(ENGINE_NEW));
        let replaced = engine_dir::sync_tree(&new, &mut |_| false)
            .and_then(|()| disk::sync_dir(&self.path))
            .and_then(|()| fs::rename(&engine, self.path.join(ENGINE_OLD)))
            .and_then(|()| disk::sync_dir(&self.path))
            .and_then(|()| {
                crash_point::reached("data-dir.engine-set-aside");
                fs::rename(&new, &engine)
            })
            .and_then(|()| disk::sync_dir(&self.path));
        replaced.map_err(|error| self.context().io("replacing its engine", error))
    }

    /// Returns whether the old engine from a replacement still exists.
    pub fn has_old_engine(&self) -> bool {
        self.path.join(ENGINE_OLD).exists()
    }

    pub fn remove_old_engine(&self) -> Result<()> {
        remove_dir(&self.path.join(ENGINE_OLD))
            .map_err(|error| self.context().io("removing engine.old", error))
    }

    /// Returns true if the last process that used the directory stopped cleanly, or if the directory is new. Durably
    /// removes the marker for a clean stop, so that a later crash is detected. Call this once, before the engine is opened.
    pub fn take_clean_stop(&self) -> Result<bool> {
        let taken = ignore_missing(fs::remove_file(self.path.join(CLEAN))).map(|removed| removed.is_some());
        // Fsync the directory even if the file was missing: the process that removed it may have been killed before the
        // fsync.
        let taken = taken.and_then(|taken| disk::sync_dir(&self.path).map(|()| taken));
        taken.map_err(|error| self.context().io("removing CLEAN", error))
    }

    /// Durably marks a clean stop. Call this after the engine's last checkpoint, immediately before the process exits.
    pub fn mark_clean_stop(&self) -> Result<()> {
        disk::write_atomic(&self.path.join(CLEAN), b"")
            .map_err(|error| self.context().io("writing CLEAN", error))
    }

    /// Deletes all data and recreates the directory with a new id. A node does this after dissolving its own cluster.
    /// If a crash interrupts the call, the next start finishes the job.
    ///
    /// # Errors
    /// Returns an error if any step fails. The next start then tries again.
    pub fn recreate(self) -> Result<DataDir> {
        let DataDir { path, engine, _lock, .. } = self;
        let context = Context { path: &path, engine };
        disk::write_atomic(&path.join(CREATING), b"")
            .map_err(|error| context.io("writing CREATING", error))?;
        crash_point::reached("data-dir.recreate-started");
        fs::remove_file(path.join(VERSION)).map_err(|error| context.io("removing VERSION", error))?;
        disk::sync_dir(&path).map_err(|error| context.io("syncing it", error))?;
        crash_point::reached("data-dir.version-removed");
        let disk_id = context.create()?;
        Ok(DataDir { path, engine, disk_id, format: FORMAT_VERSION, _lock })
    }

    /// Returns the subdirectory to which [`DataDir::set_aside`] moves the data.
    pub fn aside_dir(&self) -> PathBuf {
        self.path.join(format!("{ASIDE_PREFIX}{}", self.disk_id))
    }

    /// Like [`DataDir::recreate`], but keeps the data as a complete data directory in [`DataDir::aside_dir`]. That is
    /// inside this directory, because its parent may be on another disk, or read-only.
    pub fn set_aside(self) -> Result<DataDir> {
        let aside = self.aside_dir();
        let DataDir { path, engine, disk_id, _lock, .. } = self;
        let context = Context { path: &path, engine };
        disk::create_dir_all(&aside)
            .and_then(|()| disk::write_atomic(&path.join(CREATING), disk_id.as_bytes()))
            .inspect(|()| crash_point::reached("data-dir.aside-started"))
            .and_then(|()| move_files(&path, &aside, [VERSION]))
            .map_err(|error| context.io("setting its data aside", error))?;
        crash_point::reached("data-dir.version-set-aside");
        let disk_id = context.create()?;
        Ok(DataDir { path, engine, disk_id, format: FORMAT_VERSION, _lock })
    }

    /// Returns the free space of the directory's file system, in bytes.
    pub fn free_bytes(&self) -> Result<u64> {
        free_bytes(&self.path)
            .map_err(|error| self.context().io("reading the free space of its file system", error))
    }

    fn context(&self) -> Context<'_> {
        Context { path: &self.path, engine: self.engine }
    }
}

/// Returns the free space on the file system that contains `path`, in bytes. Space that is reserved for root is not
/// included.
pub fn free_bytes(path: &Path) -> io::Result<u64> {
    let stat = statvfs(path)?;
    Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
}

/// Returns the size of the file system that contains `path`, in bytes.
pub fn total_bytes(path: &Path) -> io::Result<u64> {
    let stat = statvfs(path)?;
    Ok(stat.f_blocks.saturating_mul(stat.f_frsize))
}

/// The directory and engine to mention in error messages.
struct Context<'a> {
    path: &'a Path,
    engine: Kind,
}

impl Context<'_> {
    fn io(&self, operation: &str, source: io::Error) -> Error {
        let path = self.path.display();
        match source.kind() {
            ErrorKind::PermissionDenied => Error::Refused(format!(
                "data directory {path}: {operation}: {source}; it must belong to the user that runs rushkv"
            )),
            ErrorKind::NotADirectory | ErrorKind::ReadOnlyFilesystem => Error::Refused(format!(
                "data directory {path}: {operation}: {source}; choose another data_dir"
            )),
            _ => Error::Io {
                engine: self.engine,
                operation: format!("data directory {path}: {operation}"),
                source,
            },
        }
    }

    fn refused(&self, what: impl std::fmt::Display) -> Error {
        Error::Refused(format!("data directory {} {what}", self.path.display()))
    }

    fn incompatible(&self, what: impl std::fmt::Display) -> Error {
        Error::Incompatible(format!("data directory {} {what}", self.path.display()))
    }

    fn corrupt(&self, problem: &str) -> Error {
        let message = format!(
            "data directory {}: {VERSION} can't be read: {problem}; restore this file from a backup, or {START_OVER}",
            self.path.display()
        );
        Error::Corrupt { engine: self.engine, message }
    }

    /// Returns the file names in the directory, sorted.
    fn names(&self) -> Result<Vec<String>> {
        let names = fs::read_dir(self.path).and_then(|entries| {
            entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
        });
        let mut names: Vec<String> = names.map_err(|error| self.io("listing it", error))?;
        names.sort();
        Ok(names)
    }

    /// Returns an error if the directory contains files that RushKV did not create. A directory with a `VERSION` file
    /// is accepted, and so is one whose creation was interrupted. Apart from creating a missing directory, nothing is
    /// written before this check.
    fn refuse_foreign(&self) -> Result<()> {
        let names = self.names()?;
        if names.iter().any(|name| name == VERSION || name == CREATING) {
            return Ok(());
        }
        let is_own = |name: &&str| ALLOWED_BEFORE_CREATION.contains(name) || name.starts_with(ASIDE_PREFIX);
        let foreign: Vec<&str> = names.iter().map(String::as_str).filter(|name| !is_own(name)).collect();
        match foreign[..] {
            [] => Ok(()),
            [first] => Err(self.refused(foreign_files_message(first))),
            [first, second] => Err(self.refused(foreign_files_message(&format!("{first} and {second}")))),
            [first, second, ..] => {
                let rest = foreign.len() - 2;
                Err(self.refused(foreign_files_message(&format!("{first}, {second} and {rest} more"))))
            }
        }
    }

    fn lock(&self) -> Result<File> {
        let mut file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(self.path.join(LOCK))
            .map_err(|error| self.io("opening LOCK", error))?;
        match flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => {}
            Err(rustix::io::Errno::WOULDBLOCK) => {
                let mut holder = String::new();
                // Ignore errors: the pid is only used in the message, and may be missing if the other process has just
                // started.
                let _ = file.read_to_string(&mut holder);
                let holder = match holder.trim() {
                    "" => String::new(),
                    pid => format!(" (pid {pid})"),
                };
                return Err(self.refused(format_args!(
                    "is in use by another process{holder}; stop that process, or give this node its own \
                     data_dir"
                )));
            }
            Err(errno) => return Err(self.io("locking LOCK", errno.into())),
        }
        let written = file.set_len(0).and_then(|()| {
            file.rewind()?;
            writeln!(file, "{}", std::process::id())
        });
        written.map_err(|error| self.io("writing LOCK", error))?;
        Ok(file)
    }

    /// Creates the contents of an empty directory. VERSION is written last: if it exists, the directory is complete.
    fn create(&self) -> Result<String> {
        let io = |operation: &'static str| move |error| self.io(operation, error);
        let old_disk_id =
            read(&self.path.join(CREATING)).map_err(io("reading CREATING"))?.unwrap_or_default();
        if !old_disk_id.is_empty() {
            let aside = self.path.join(format!("{ASIDE_PREFIX}{old_disk_id}"));
            move_files(self.path, &aside, SUBDIRECTORIES.into_iter().chain(OTHER_FILES))
                .map_err(io("setting its data aside"))?;
            crash_point::reached("data-dir.set-aside");
        }
        disk::write_atomic(&self.path.join(CREATING), b"").map_err(io("writing CREATING"))?;
        self.empty()?;
        crash_point::reached("data-dir.emptied");
        let engine_dir = self.path.join(ENGINE);
        if self.engine != Kind::Memory {
            fs::create_dir(&engine_dir).map_err(io("creating engine"))?;
            super::open(self.engine, &engine_dir, &Options::default())?.close()?;
            // Fsync the whole tree, because the engines do not fsync all files that they create.
            engine_dir::sync_tree(&engine_dir, &mut |_| false).map_err(io("syncing engine"))?;
        }
        disk::write_atomic(&self.path.join(CLEAN), b"").map_err(io("writing CLEAN"))?;
        let mut id = [0; 16];
        getrandom::fill(&mut id)
            .map_err(|error| self.io("generating its id", io::Error::other(error.to_string())))?;
        let disk_id = id.iter().fold(String::new(), |mut text, byte| {
            let _ = write!(text, "{byte:02x}");
            text
        });
        let text = format_text(FORMAT_VERSION, self.engine, &disk_id);
        disk::write_atomic(&self.path.join(VERSION), text.as_bytes()).map_err(io("writing VERSION"))?;
        fs::remove_file(self.path.join(CREATING)).map_err(io("removing CREATING"))?;
        disk::sync_dir(self.path).map_err(io("syncing it"))?;
        Ok(disk_id)
    }

    /// Completes [`DataDir::replace_engine`] after a crash. If the old engine has already been moved away, the new one
    /// is complete and takes its place. Otherwise, the new one is deleted.
    fn finish_engine_replacement(&self) -> Result<()> {
        let (engine, new) = (self.path.join(ENGINE), self.path.join(ENGINE_NEW));
        let finished = if engine.exists() {
            remove_dir(&new)
        } else if new.exists() && self.path.join(ENGINE_OLD).exists() {
            fs::rename(&new, &engine).and_then(|()| disk::sync_dir(self.path))
        } else {
            Ok(())
        };
        finished.map_err(|error| self.io("finishing the replacement of its engine", error))
    }

    /// Durably removes the contents of a directory that is incomplete or is being recreated.
    fn empty(&self) -> Result<()> {
        for part in SUBDIRECTORIES {
            remove_dir(&self.path.join(part)).map_err(|error| self.io(&format!("removing {part}"), error))?;
        }
        for file in OTHER_FILES {
            ignore_missing(fs::remove_file(self.path.join(file)))
                .map_err(|error| self.io(&format!("removing {file}"), error))?;
        }
        disk::sync_dir(self.path).map_err(|error| self.io("syncing it", error))
    }

    /// Checks the contents of VERSION, and returns the format and the disk id.
    fn check_format(&self, text: &str) -> Result<(u32, String)> {
        let format = parse(text).map_err(|problem| self.corrupt(&problem))?;
        let newest = FORMATS[FORMATS.len() - 1];
        let is_known = FORMATS.contains(&format.version) || migration_target(format.version).is_some();
        if !is_known && format.version > newest {
            return Err(self.incompatible(format_args!(
                "was written by a newer rushkv (format {}, this one reads up to {newest}); start that \
                 version",
                format.version
            )));
        }
        if !format.checksum_matches {
            return Err(self.corrupt("its checksum does not match"));
        }
        if !is_known {
            return Err(self.incompatible(format_args!(
                "was written by an older rushkv (format {}, this one reads {FORMAT_VERSION}); export the keys with \
                 that version, and import them into a cluster with empty data directories",
                format.version
            )));
        }
        let (Some(engine), Some(disk_id)) = (format.engine, format.disk_id) else {
            return Err(self.corrupt("a line is missing"));
        };
        if engine != self.engine.to_string() {
            return Err(self.incompatible(format_args!(
                "was written with {engine}, but storage.engine is {}; set storage.engine = \"{engine}\", or give \
                 this node a new data_dir",
                self.engine
            )));
        }
        self.finish_engine_replacement()?;
        if self.engine != Kind::Memory && !self.path.join(ENGINE).is_dir() {
            return Err(self.refused(format_args!(
                "has lost its {ENGINE} folder, which contains this node's data; restore the folder, or give this \
                 node a new data_dir"
            )));
        }
        // `CREATING` still exists if the creation was interrupted in its last step.
        ignore_missing(fs::remove_file(self.path.join(CREATING)))
            .map_err(|error| self.io("removing CREATING", error))?;
        Ok((format.version, disk_id))
    }
}

/// Durably moves those of the named files and directories that exist.
fn move_files<'a>(from: &Path, to: &Path, names: impl IntoIterator<Item = &'a str>) -> io::Result<()> {
    for name in names {
        if from.join(name).try_exists()? {
            fs::rename(from.join(name), to.join(name))?;
        }
    }
    disk::sync_dir(to).and_then(|()| disk::sync_dir(from))
}

fn foreign_files_message(found: &str) -> String {
    format!(
        "is not empty and was not created by rushkv: it holds {found}; choose an empty or new directory as \
         data_dir"
    )
}

fn read(path: &Path) -> io::Result<Option<String>> {
    // If the text is not valid UTF-8, its checksum will not match later.
    Ok(ignore_missing(fs::read(path))?.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_clean_stop_marker_is_removed_durably_even_if_it_is_already_gone() {
        let root = tempfile::tempdir().unwrap();
        let dir = DataDir::open(root.path(), Kind::Memory).unwrap();
        for clean in [true, false] {
            let synced = disk::testing::synced_by(|| assert_eq!(dir.take_clean_stop().unwrap(), clean));
            assert_eq!(synced, [root.path()]);
        }
    }

    /// Returns the names of the `is-*` files in the current engine's directory. The test creates these files to tell
    /// the old engine from the new one.
    fn engine_in_place(path: &Path) -> Vec<String> {
        let names = fs::read_dir(path.join(ENGINE)).unwrap().map(|entry| entry.unwrap().file_name());
        names.map(|name| name.into_string().unwrap()).filter(|name| name.starts_with("is-")).collect()
    }

    #[test]
    fn a_crash_during_engine_replacement_leaves_one_complete_engine() {
        let root = tempfile::tempdir().unwrap();
        let open = || DataDir::open(root.path(), Kind::Fjall).unwrap();
        fs::write(open().engine_dir().join("is-old"), b"").unwrap();
        let begin = || {
            let dir = open();
            let new = dir.create_new_engine().unwrap();
            fs::write(new.join("is-new"), b"").unwrap();
            dir
        };
        // Simulate a crash while records are being copied to the new engine. The next start deletes the new engine.
        drop(begin());
        drop(open());
        assert_eq!(engine_in_place(root.path()), ["is-old"]);
        assert!(!root.path().join(ENGINE_NEW).exists());
        // Simulate a crash between the two renames. The next start completes the replacement.
        drop(begin());
        fs::rename(root.path().join(ENGINE), root.path().join(ENGINE_OLD)).unwrap();
        drop(open());
        assert_eq!(engine_in_place(root.path()), ["is-new"]);

        let refused = open().create_new_engine().unwrap_err().to_string();
        assert!(refused.contains("move engine.old out of"), "{refused}");
        open().remove_old_engine().unwrap();
        begin().replace_engine().unwrap();
        assert_eq!(engine_in_place(root.path()), ["is-new"]);
        assert!(open().has_old_engine());
        // Recreating the directory also deletes the old engine.
        let recreated = open().recreate().unwrap();
        assert!(!recreated.has_old_engine());
    }
}

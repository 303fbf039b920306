//! Rebuilds a corrupted storage engine at startup from the records that are still readable. If that fails, the node
//! uses the engine as it is.

use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use super::Integrity;
use crate::cluster::options::Options;
use crate::corruption::Cause;
use crate::error::{Error, Result, refused};
use crate::hint::START_OVER;
use crate::raft;
use crate::storage::{self, Checked, DataDir, Engine};

/// Checks that the storage engine can be opened, without changing anything.
pub(crate) fn check_engine(data_dir: &DataDir) -> Result<Checked> {
    if data_dir.engine() == storage::Kind::Sled {
        raft::Store::check_checkpoint_file(data_dir.path()).map_err(refused)?;
    }
    let dir = data_dir.engine_dir();
    storage::check(data_dir.engine(), &dir).map_err(|error| open_error(&dir, &error))
}

/// Opens the storage engine. If it is corrupted, rebuilds it first. `clean` says whether the last shutdown was clean.
pub(crate) fn open_engine(
    data_dir: &DataDir,
    checked: Checked,
    options: &Options,
    clean: bool,
) -> Result<Arc<dyn Engine>> {
    let dir = data_dir.engine_dir();
    let open =
        |checked: Checked| checked.open(&options.memory.engine).map_err(|error| open_error(&dir, &error));
    let engine = open(checked)?;
    let suspicion = storage::suspicion(&dir).map_err(refused)?;
    if let Some(why) = &suspicion {
        tracing::warn!(
            why = &*why.text,
            "a write found possible corruption: verifying the whole storage engine"
        );
        // Clear the marker before verifying. If verifying takes so long that this start times out, the next start must
        // not do it again and time out, too.
        storage::clear_corruption_marker(&dir).map_err(refused)?;
    }
    let reason = match suspicion {
        Some(why) if why.cause == Cause::FailedMerge => Ok(Some(why.to_string())),
        _ => raft::rebuild_reason(engine.as_ref(), suspicion.is_some()),
    };
    let why = match reason {
        Ok(None) => return Ok(engine),
        Ok(Some(why)) => why,
        Err(error) => {
            tracing::error!(%error, "failed to verify the storage engine; it is used as it is");
            return Ok(engine);
        }
    };
    if let Some(obstacle) = obstacle(data_dir, engine.as_ref())? {
        tracing::error!(
            why,
            obstacle,
            "storage engine is corrupted and could not be rebuilt; the process may crash"
        );
        return Ok(engine);
    }
    if clean {
        // Mark the stop as clean again while the engine is being rebuilt, because the old engine does not change until
        // the new one replaces it. This way, the next start can still rely on the old engine if the rebuild is
        // interrupted.
        data_dir.mark_clean_stop().map_err(refused)?;
    }
    let rebuilt = rebuild(data_dir, options, engine.as_ref(), &why)?;
    if clean {
        data_dir.take_clean_stop().map_err(refused)?;
    }
    if !rebuilt {
        return Ok(engine);
    }
    drop(engine);
    open(check_engine(data_dir)?)
}

/// Converts an error from opening the engine. If the engine is corrupted, adds the directory and a hint.
fn open_error(dir: &Path, error: &storage::Error) -> Error {
    match error {
        storage::Error::Corrupt { .. } => {
            let copied = "if this is a copy over an earlier copy, files of that one are left over; repeat it with rsync --delete; otherwise";
            refused(format!(
                "{}: the storage engine is corrupted: {error}: {copied}, {START_OVER}",
                dir.display()
            ))
        }
        _ => refused(error),
    }
}

/// Returns what prevents a rebuild of the engine, if anything.
fn obstacle(data_dir: &DataDir, engine: &dyn Engine) -> Result<Option<String>> {
    if data_dir.has_old_engine() {
        match raft::has_damage(engine) {
            Ok(false) => data_dir.remove_old_engine().map_err(refused)?,
            Ok(true) => {
                let why = "engine.old still exists from the last rebuild and may hold the only copy of some data; \
                           move it out of the data directory, or follow docs/operations/replace-node.md";
                return Ok(Some(why.into()));
            }
            Err(error) => return Ok(Some(error.to_string())),
        }
    }
    let (needed, free) =
        (engine.sizes().map_err(refused)?.disk_bytes, data_dir.free_bytes().map_err(refused)?);
    let lacks_room = || {
        format!(
            "copying the readable records takes up to {needed} bytes of disk space; {free} bytes are free"
        )
    };
    Ok((free < needed).then(lacks_room))
}

/// Creates a new engine in `dir` with the readable records of `old`.
fn copy(options: &Options, old: &dyn Engine, dir: &Path) -> Result<raft::RebuildReport, String> {
    let new =
        storage::open(options.engine, dir, &options.memory.engine).map_err(|error| error.to_string())?;
    let rebuilt = raft::rebuild(old, new.as_ref()).map_err(|error| error.to_string())??;
    new.close().map_err(|error| error.to_string())?;
    Ok(rebuilt)
}

/// Rebuilds the engine. Returns false if this is impossible, in which case nothing has changed.
fn rebuild(data_dir: &DataDir, options: &Options, old: &dyn Engine, why: &str) -> Result<bool> {
    tracing::warn!(why, "storage engine is corrupted: copying its readable records");
    let started = Instant::now();
    let dir = data_dir.create_new_engine().map_err(refused)?;
    let rebuilt = match copy(options, old, &dir) {
        Ok(rebuilt) => rebuilt,
        Err(obstacle) => {
            tracing::error!(
                obstacle,
                "failed to rebuild the corrupted storage engine; the process may crash; {START_OVER}"
            );
            data_dir.discard_new_engine().map_err(refused)?;
            return Ok(false);
        }
    };
    if let Err(error) = old.close() {
        // Only log the error, because the old engine is no longer used.
        tracing::warn!(%error, "failed to close the corrupted storage engine");
    }
    data_dir.replace_engine().map_err(refused)?;
    tracing::warn!(
        records = rebuilt.records,
        corrupted_replicas = ?rebuilt.damaged,
        seconds = started.elapsed().as_secs_f64(),
        "storage engine was rebuilt; the corrupted one is kept in engine.old until all replicas are complete"
    );
    Ok(true)
}

impl Integrity {
    /// Returns whether the next start could rebuild the engine. If not, an exit would only lead to the next one.
    pub(super) fn can_rebuild_engine(&self) -> bool {
        let has_room = self.replicas.disk.free_bytes() >= self.replicas.disk.engine_space().disk;
        has_room && self.replicas.all().iter().all(|(_, replica)| replica.group.condition().is_intact())
    }

    pub(super) fn exit_for_rebuild(&self, why: &str) {
        storage::request_rebuild(&self.data_dir.engine_dir(), why);
        self.supervisor.fail(format!("{why}; the next start rebuilds the storage engine"));
    }

    /// Removes the old engine after a rebuild, once no replica on this node is missing data that the old engine may
    /// still contain. Blocks on disk I/O.
    pub(super) fn remove_replaced_engine(&self) -> Result<()> {
        if !self.data_dir.has_old_engine() || self.replicas.store.has_damage().map_err(refused)? {
            return Ok(());
        }
        self.data_dir.remove_old_engine().map_err(refused)?;
        tracing::info!("removed the corrupted storage engine: all replicas are complete");
        Ok(())
    }
}

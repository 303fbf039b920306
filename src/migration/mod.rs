//! Brings a data directory to the newest format that its cluster allows, at the start of the node.
//!
//! There is one [`Step`] from each format to the next, and only the steps know old formats. A step reads the directory, and
//! stages what has to change. [`DataDir`] then makes all these changes or none. `docs/decisions/formats.md` has the reasons.

mod format15;
mod progress;
#[cfg(test)]
mod tests;

use std::io;
use std::time::Instant;

use crate::cluster::options::Options;
use crate::error::{Result, refused};
use crate::integrity::rebuild_engine;
use crate::storage::{DataDir, FORMAT_VERSION, Staged};
use crate::types::GroupId;
use crate::{meta, raft};

/// The change from one format to the next.
struct Step {
    from: u32,
    to: u32,
    /// The step waits for this cluster version, so that the node can go back to the previous release until then. `None` is only
    /// for a format on which no node can serve.
    cluster_version: Option<u32>,
    /// Must leave a directory that the program for the old format can still open, wherever it stops.
    stage: fn(&Source<'_>, &mut Staged) -> io::Result<()>,
}

/// A step for each of [`FORMATS`](crate::storage::FORMATS) but the last.
const STEPS: &[Step] = &[Step { from: 15, to: 19, cluster_version: None, stage: format15::stage }];

/// The directory that a step reads.
struct Source<'a> {
    dir: &'a DataDir,
    store: &'a raft::Store,
    options: &'a Options,
}

/// Runs the steps that are due. Blocks on disk I/O, and needs a thread of [`tokio::task::spawn_blocking`].
pub(crate) fn run(dir: &mut DataDir, options: &Options) -> Result<()> {
    run_steps(STEPS, dir, options)
}

fn run_steps(steps: &[Step], dir: &mut DataDir, options: &Options) -> Result<()> {
    while let Some(step) = steps.iter().find(|step| step.from == dir.format()) {
        let (from, to, started) = (step.from, step.to, Instant::now());
        let staged = match stage(step, dir, options) {
            Ok(Some(staged)) => staged,
            Ok(None) => break,
            Err(error) => {
                dir.discard_migration().map_err(refused)?;
                let path = dir.path().display();
                let message = format!(
                    "can't migrate the data directory {path} to format {to}, so it keeps format {from} (to salvage or \
                     recover it, use the old release): {error}"
                );
                if from < FORMAT_VERSION {
                    return Err(refused(message));
                }
                tracing::warn!("{message}; the next start tries again");
                break;
            }
        };
        dir.commit_migration(staged, to).map_err(refused)?;
        tracing::info!(from, to, seconds = started.elapsed().as_secs_f64(), "data directory migrated");
    }
    Ok(())
}

/// Returns the changes of a step, or `None` if it has to wait.
fn stage(step: &Step, dir: &DataDir, options: &Options) -> io::Result<Option<Staged>> {
    let checked = rebuild_engine::check_engine(dir).map_err(io::Error::other)?;
    let clean = dir.take_clean_stop().map_err(io::Error::other)?;
    let engine = rebuild_engine::open_engine(dir, checked, options, clean).map_err(io::Error::other)?;
    let store = raft::Store::open(engine, dir.path(), clean).map_err(io::Error::other)?;
    let staged = stage_if_due(step, &Source { dir, store: &store, options });
    let closed = store.engine().close().and_then(|()| if clean { dir.mark_clean_stop() } else { Ok(()) });
    staged.and_then(|staged| closed.map(|()| staged).map_err(io::Error::other))
}

fn stage_if_due(step: &Step, source: &Source<'_>) -> io::Result<Option<Staged>> {
    let Step { from, to, .. } = *step;
    if let Some(needed) = step.cluster_version
        && stored_cluster_version(source.store)? < needed
    {
        tracing::info!(
            from,
            to,
            needed,
            "the data directory keeps its format until the cluster version is raised"
        );
        return Ok(None);
    }
    tracing::info!(from, to, "migrating the data directory; older releases can't open it afterwards");
    let mut staged = source.dir.stage_migration().map_err(io::Error::other)?;
    (step.stage)(source, &mut staged)?;
    Ok(Some(staged))
}

/// Returns the cluster version that this node has applied, or 0 if it has no cluster.
fn stored_cluster_version(store: &raft::Store) -> io::Result<u32> {
    let mut version = 0;
    for key in store.present().map_err(io::Error::other)?.into_iter().filter(|key| key.group == GroupId::META)
    {
        let keyspace = raft::migration::keyspace_of(store, key).map_err(io::Error::other)?;
        if let Some(stored) = keyspace.get(meta::STATE_KEY).map_err(io::Error::other)? {
            version = version.max(meta::decode_state(stored).map_err(io::Error::other)?.0.version);
        }
    }
    Ok(version)
}

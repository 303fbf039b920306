//! Opens the data directory, checks that it belongs to this node, and recovers its log and its engine.

use std::path::Path;
use std::sync::Arc;

use tokio::time::Instant;

use crate::cluster::membership::bootstrap::intent::{BOOTSTRAP, JOINING};
use crate::cluster::options::Options;
use crate::cluster::recovery;
use crate::error::{Error, Reason, Result, refused};
use crate::hint::START_OVER;
use crate::integrity::rebuild_engine;
use crate::lineage::Lineage;
use crate::proto::v1::{Bootstrap, JoinIntent};
use crate::storage::DataDir;
use crate::view::identity::Identity;
use crate::{disk, migration, raft, wal};

/// The state that is recovered from disk before any group starts.
pub(super) struct RecoveredState {
    pub data_dir: Arc<DataDir>,
    pub wal: wal::Wal,
    pub store: Arc<raft::Store>,
    pub lineage: Arc<Lineage>,
    pub identity: Option<Identity>,
    pub bootstrap: Option<Bootstrap>,
    pub join_intent: Option<JoinIntent>,
}

/// Returns whether the node with this data directory is a member of a cluster, or has agreed to become one. Also
/// returns true if one of its files can't be read.
pub fn has_cluster(data_dir: &Path) -> bool {
    !matches!(Identity::read(data_dir), Ok(None))
        || !matches!(BOOTSTRAP.read(data_dir), Ok(None))
        || !matches!(JOINING.read(data_dir), Ok(None))
}

/// Returns the name of the member that this data directory belongs to.
pub fn recorded_name(data_dir: &Path) -> Option<String> {
    Some(Identity::read(data_dir).ok()??.name)
}

pub(super) fn recover(options: &Options, wal_metrics: wal::Metrics) -> Result<RecoveredState> {
    let mut data_dir =
        DataDir::open_to_migrate(&options.data_dir, options.engine).map_err(|error| match error {
            crate::storage::Error::Incompatible(why) => mismatch(why),
            error => refused(error),
        })?;
    let join_intent = JOINING.read(data_dir.path()).map_err(refused)?;
    if let Some(join_intent) =
        join_intent.as_ref().filter(|join_intent| join_intent.left_disk_id == data_dir.disk_id())
    {
        let cluster_id = &join_intent.cluster_id;
        let emptied = if join_intent.keeps_data {
            let path = data_dir.aside_dir();
            tracing::info!(cluster_id, path = %path.display(), "setting the old data aside to join again");
            data_dir.set_aside()
        } else {
            tracing::info!(cluster_id, "emptying the data directory to join another cluster");
            data_dir.recreate()
        };
        data_dir = emptied.map_err(refused)?;
    }
    recovery::refuse_interrupted(data_dir.path()).map_err(refused)?;
    let identity = match Identity::read(data_dir.path()).map_err(refused)? {
        Some(identity) => {
            identity.check(data_dir.path(), &options.name, data_dir.disk_id()).map_err(mismatch)?;
            Some(identity)
        }
        None => None,
    };
    // If the node has an identity, the bootstrap file is obsolete and is deleted later.
    let bootstrap = match identity {
        Some(_) => None,
        None => BOOTSTRAP.read(data_dir.path()).map_err(refused)?,
    };
    let members = bootstrap.iter().flat_map(|bootstrap| &bootstrap.initial_members);
    if let Some(me) = members.into_iter().find(|one| one.disk_id == data_dir.disk_id())
        && me.name != options.name
    {
        return Err(mismatch(format!(
            "the data directory {} takes part in a bootstrap as \"{2}\", but node_id is \"{1}\" (if empty, the \
             host name): if the host was renamed, set node_id = \"{2}\"; if the directory is a copy, start with \
             a new data_dir",
            options.data_dir.display(),
            options.name,
            me.name
        )));
    }
    // Opening the log would create an empty one.
    if identity.is_some() && !wal::exists(&data_dir.wal_dir()).map_err(refused)? {
        let dir = data_dir.wal_dir();
        return Err(refused(format!(
            "{} has no segment: the log is incomplete: {START_OVER}",
            dir.display()
        )));
    }
    migration::run(&mut data_dir, options)?;
    let data_dir = Arc::new(data_dir);
    let engine = rebuild_engine::check_engine(&data_dir)?;
    // The log is checked while it is opened, also before anything changes. From then on, the node writes to the directory.
    let started = Instant::now();
    let wal_options = wal::Options {
        cache_bytes: options.memory.log_cache_bytes,
        queue_bytes: options.memory.log_queue_bytes,
        ..wal::Options::new(data_dir.wal_dir())
    };
    let wal = wal::Wal::open(wal_options, wal_metrics).map_err(refused)?;
    tracing::info!(seconds = started.elapsed().as_secs_f64(), "write-ahead log recovered");
    if identity.is_none() && bootstrap.is_none() && !wal.keys().is_empty() {
        return Err(refused(format!(
            "{}: the file IDENTITY is missing, but there is a log: {START_OVER}",
            options.data_dir.display()
        )));
    }
    let lineage = Lineage::open(Arc::new(disk::Disk), data_dir.path(), &options.advertise_addr, &wal)
        .map_err(refused)?;

    let started = Instant::now();
    let clean = data_dir.take_clean_stop().map_err(refused)?;
    let engine = rebuild_engine::open_engine(&data_dir, engine, options, clean)?;
    let store = raft::Store::open(engine, data_dir.path(), clean).map_err(refused)?;
    store.limit_requests(options.memory.outcome_bytes);
    tracing::info!(engine = %options.engine, clean, seconds = started.elapsed().as_secs_f64(), "engine opened");
    Ok(RecoveredState {
        data_dir,
        wal,
        store: Arc::new(store.with_doubts(lineage.doubts().clone())),
        lineage,
        identity,
        bootstrap,
        join_intent,
    })
}

/// Returns the error for options that don't fit the data directory.
fn mismatch(message: String) -> Error {
    Error::new(Reason::InvalidArgument, message)
}

//! Opens and inspects the data directory of a stopped node.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;

use super::{Cluster, Replica, Report, VERSION};
use crate::cluster::membership::bootstrap::intent::BOOTSTRAP;
use crate::lineage::Lineage;
use crate::storage::{self, DataDir};
use crate::types::{GroupId, LogKey};
use crate::view::identity::Identity;
use crate::{kv, meta, raft, wal};

/// An open data directory, with its log and its engine.
pub(super) struct StoppedNode {
    pub data_dir: DataDir,
    pub identity: Identity,
    pub wal: wal::Wal,
    pub store: Arc<raft::Store>,
    pub metrics: raft::Metrics,
}

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

impl StoppedNode {
    pub async fn open(dir: &Path) -> Result<StoppedNode, String> {
        check_owner(dir)?;
        let data_dir = DataDir::open_existing(dir).map_err(text)?;
        let identity = read_identity(&data_dir)?;
        let registry = prometheus::Registry::new();
        let metrics = raft::Metrics::register(&registry).map_err(text)?;
        let wal_metrics = wal::Metrics::register(&registry).map_err(text)?;
        let clean = data_dir.take_clean_stop().map_err(text)?;
        let wal = wal::Wal::open(wal::Options::new(data_dir.wal_dir()), wal_metrics).map_err(text)?;
        let engine = storage::open(data_dir.engine(), &data_dir.engine_dir(), &storage::Options::default());
        let store = raft::Store::open(engine.map_err(text)?, dir, clean).map_err(text)?;
        raft::complete_deletions(&store, &wal).await.map_err(text)?;
        Ok(StoppedNode { data_dir, identity, wal, store: Arc::new(store), metrics })
    }

    /// Makes all changes durable, and closes the data directory.
    pub fn close(self) -> Result<(), String> {
        self.store.checkpoint().map_err(text)?;
        self.store.engine().close().map_err(text)?;
        self.wal.close().map_err(text)?;
        // If the log had to be replayed after an unclean stop, don't mark this stop as clean, so that the next start
        // replays the whole log again.
        match self.store.is_replay() {
            true => Ok(()),
            false => self.data_dir.mark_clean_stop().map_err(text),
        }
    }

    async fn report(&self) -> Result<Report, String> {
        let mut replicas = Vec::new();
        let mut cluster = None;
        let lineage =
            Lineage::open(Arc::new(crate::disk::Disk), self.data_dir.path(), "", &self.wal).map_err(text)?;
        let doubts = lineage.doubts();
        for survivor in raft::survivors(&self.store, &self.wal).map_err(text)? {
            let (key, machine) = (survivor.key, kv::Machine::new(self.store.engine().recovers_prefix()));
            let totals = machine.totals();
            let loaded = match (&survivor.problem, key.group) {
                (Some(_), _) => Ok(()),
                (None, GroupId::META) => self.cluster(key).await.map(|read| cluster = Some(read)),
                (None, _) => self.load(key, machine).await,
            };
            let problem = match loaded {
                Ok(()) => survivor.problem,
                // The replica is intact, so a plan must not leave it out.
                Err(error) if error.is_unsupported => return Err(text(error)),
                Err(error) => Some(text(error)),
            };
            replicas.push(Replica {
                group: key.group.0,
                replica: key.replica.0,
                last_entry: survivor.last.index,
                last_term: survivor.last.term,
                term: survivor.term,
                last_hash: totals.assignment().filter(|it| it.is_open).map(|it| it.last),
                voters: survivor.voters.iter().map(|set| set.iter().map(|id| id.0).collect()).collect(),
                problem,
                is_doubtful: lineage.is_isolated() || doubts.log(key) != crate::raft::Log::Trusted,
            });
        }
        Ok(Report {
            version: VERSION,
            id: crate::cluster::membership::random_id().map_err(|error| error.message)?,
            cluster_id: self.identity.cluster_id.clone(),
            node: self.identity.name.clone(),
            number: self.identity.number.0,
            disk_id: self.identity.disk_id.clone(),
            replicas,
            cluster,
        })
    }

    async fn load(&self, key: LogKey, machine: impl raft::Machine) -> Result<(), raft::OpenError> {
        raft::load(key, self.store.clone(), self.wal.log(key), machine, &self.metrics).await
    }

    /// Reads the cluster's members and partitions from this replica of the metadata group.
    async fn cluster(&self, key: LogKey) -> Result<Cluster, raft::OpenError> {
        let (machine, state) = meta::Machine::new();
        self.load(key, machine).await?;
        let state = state.borrow().clone();
        let members = state.members.iter().map(|(number, member)| (number.0, member.name.clone()));
        let partitions = state.partitions.iter().map(|(id, partition)| {
            let named = partition.replicas.iter().chain(&partition.holders.replicas);
            (id.0, named.map(|replica| replica.0).collect())
        });
        let addresses = state.members.values().map(|member| member.address.clone()).collect();
        let last_hashes =
            state.routing().iter().flat_map(|it| it.routes()).map(|it| (it.partition.0, it.last)).collect();
        Ok(Cluster { last_hashes, members: members.collect(), addresses, partitions: partitions.collect() })
    }
}

/// Returns the member that a data directory belongs to. A node of a new cluster acknowledges writes shortly before it
/// stores its identity, so until then, its bootstrap counts.
pub(super) fn read_identity(data_dir: &DataDir) -> Result<Identity, String> {
    let dir = data_dir.path();
    if let Some(identity) = Identity::read(dir)? {
        return Ok(identity);
    }
    BOOTSTRAP
        .read(dir)?
        .and_then(|bootstrap| Identity::in_bootstrap(&bootstrap, data_dir.disk_id()))
        .ok_or_else(|| format!("{}: this node was never a member of a cluster", dir.display()))
}

/// Checks that this process runs as the owner of the directory. Otherwise the node could not access the files that this
/// process creates.
pub(super) fn check_owner(dir: &Path) -> Result<(), String> {
    let owner = std::fs::metadata(dir).map_err(|error| format!("{}: {error}", dir.display()))?.uid();
    let here = rustix::process::geteuid().as_raw();
    match owner == here {
        true => Ok(()),
        false => Err(format!(
            "{} belongs to user {owner}, and this process runs as user {here}: run it as the owner (sudo -u \
             '#{owner}' rushkv recover ...)",
            dir.display()
        )),
    }
}

/// Returns a report on the stopped node with this data directory. The directory does not change: the log and the engines
/// write when they are opened, so this opens a temporary copy in `scratch`.
///
/// # Errors
/// Returns an error if the directory is in use, can't be read, or was written by a newer version.
pub async fn inspect(dir: &Path, scratch: &Path) -> Result<Report, String> {
    super::apply::refuse_interrupted(dir)?;
    let copy = super::copy::Temporary::new(dir, scratch)?;
    let report = async {
        let stopped = StoppedNode::open(copy.path()).await?;
        let report = stopped.report().await;
        stopped.close()?;
        report
    };
    report.await.map_err(|why: String| why.replace(&*copy.path().to_string_lossy(), &dir.to_string_lossy()))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;

    use super::*;
    use crate::raft::{ApplyBatch, Keyspace, StateError};
    use crate::storage::Kind;
    use crate::types::{NodeId, ReplicaId};

    /// The state machine of a newer version, which stores the totals of a partition in an unknown layout.
    struct NewerMachine;

    const TOTALS: &[u8] = b"t";

    impl raft::Machine for NewerMachine {
        fn load(&mut self, _space: &Keyspace, _replay: bool) -> Result<u64, StateError> {
            Ok(0)
        }

        fn apply(
            &mut self,
            _index: u64,
            _command: Bytes,
            _batch: &mut ApplyBatch<'_>,
        ) -> Result<Bytes, StateError> {
            Ok(Bytes::new())
        }

        fn finish(&mut self, batch: &mut ApplyBatch<'_>) -> Result<(), StateError> {
            let mut totals = vec![1; 48];
            totals.extend(crc32c::crc32c(&totals).to_le_bytes());
            batch.put(batch.key([TOTALS]), totals.into());
            Ok(())
        }

        fn published(&mut self, _index: u64) {}

        fn checkpointed(&mut self, _index: u64) {}
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn data_of_a_newer_version_is_an_error_and_not_a_corrupted_replica() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path();
        let disk_id = DataDir::open(dir, Kind::Fjall).unwrap().disk_id().to_string();
        let (cluster_id, name) = ("c0ffee".to_string(), "node1".to_string());
        let identity = Identity {
            cluster_id,
            number: NodeId(1),
            name,
            disk_id,
            bootstrapped_alone: true,
            former_cluster_ids: Vec::new(),
        };
        identity.write(dir).unwrap();
        let node = StoppedNode::open(dir).await.unwrap();
        let key = LogKey { group: GroupId(1), replica: ReplicaId(1) };
        let (store, log, peers) = (node.store.clone(), node.wal.log(key), Arc::new(raft::NoPeers));
        let group = raft::Group::open(key, store, log, NewerMachine, &node.metrics, peers).await.unwrap();
        group.initialize(&[key.replica]).await.unwrap();
        group.elect_if_alone().await;
        while group.stale().unwrap().get(TOTALS).unwrap().is_none() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        group.shutdown().await;
        drop(group);
        node.close().unwrap();

        let error = inspect(dir, &std::env::temp_dir()).await.unwrap_err();
        assert!(error.contains("start the newer version"), "{error}");
        let node = StoppedNode::open(dir).await.unwrap();
        assert!(!node.store.has_damage().unwrap());
    }
}

//! Deletes replicas. A replica's state is deleted first, leaving a deletion marker, and then its log (invariant 8).

use rushkv_base::runtime;
use rushkv_base::types::LogKey;
use rushkv_storage::wal;
use tokio::sync::oneshot;

use super::{Group, OpenError};
use crate::state::replica_store::Store;

impl Group {
    /// Stops the replica and deletes its log and state. Only a deletion marker remains.
    pub async fn destroy(&self) -> Result<(), OpenError> {
        self.shutdown().await;
        let (store, key, keyspace) = (self.store.clone(), self.key, self.keyspace.get());
        // Write the deletion marker first, so that the replica can't be created again after a crash.
        runtime::try_blocking(move || store.destroy(key, keyspace))
            .await
            .map_err(|error| failed(key, &error))?;
        destroy_log(&self.log).await
    }
}

/// Completes deletions that were interrupted by a crash after the deletion marker was written. Otherwise, the write-ahead log
/// would have to keep the unused log forever. Call this before you open any replica.
pub async fn complete_deletions(store: &Store, wal: &wal::Wal) -> Result<(), OpenError> {
    let logs = wal.keys();
    let Some(any) = logs.first().copied() else { return Ok(()) };
    for key in store.destroyed_replicas().map_err(|error| failed(any, &error))? {
        if logs.contains(&key) {
            tracing::info!(%key, "deleting the log of a destroyed replica");
            destroy_log(&wal.log(key)).await?;
        }
    }
    Ok(())
}

/// Deletes a log. Returns once the deletion is durable.
pub(crate) async fn destroy_log(log: &wal::Log) -> Result<(), OpenError> {
    let key = log.key();
    let (done, durable) = oneshot::channel();
    let destroyed = log.destroy(Box::new(move |result| {
        // Ignore a failed send: the receiver is gone only if the process is exiting.
        let _ = done.send(result);
    }));
    destroyed.await.map_err(|error| failed(key, &error))?;
    durable.await.map_err(|error| failed(key, &error))?.map_err(|error| failed(key, &error))
}

fn failed(key: LogKey, error: &dyn std::fmt::Display) -> OpenError {
    OpenError::new(key, error)
}

#[cfg(test)]
mod tests {
    use rushkv_storage::Kind;

    use super::*;
    use crate::state::keyspace::Keyspace;
    use crate::tests::cluster::{Cluster, key};
    use crate::tests::storage_suite::{SLOW, SLOW_BEGUN, open};
    use crate::types::StoredMembership;

    /// Checks that a destroyed replica stays destroyed even if an apply or a snapshot installation finishes afterwards.
    async fn install_after_destroy(kind: Kind) {
        let mut cluster = Cluster::new(kind, 1).await;
        cluster.write("something ").await;
        let group = cluster.group(1).clone();
        let (keyspace, applied) = (group.keyspace.get(), group.status().applied);
        group.destroy().await.unwrap();
        let disk = cluster.take_disk(1).await;
        let newer = Keyspace::new(disk.store.engine().clone(), disk.store.new_keyspace());
        disk.store.activate(key(1), &keyspace, &newer, applied, &StoredMembership::default()).unwrap();
        drop((group, keyspace, newer));
        disk.store.engine().close().unwrap();
        disk.wal.close().unwrap();
        drop(disk);
        let disk = open(&cluster.path(1), kind, true);
        assert_eq!((disk.store.unopened(), disk.store.destroyed_replicas().unwrap()), (vec![], vec![key(1)]));
    }

    #[tokio::test]
    async fn a_destroyed_replica_stays_destroyed_on_fjall() {
        install_after_destroy(Kind::Fjall).await;
    }

    #[tokio::test]
    async fn a_destroyed_replica_stays_destroyed_on_sled() {
        install_after_destroy(Kind::Sled).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn shutdown_waits_for_a_running_apply() {
        let cluster = Cluster::new(Kind::Fjall, 1).await;
        cluster.write("something ").await;
        let group = cluster.group(1).clone();
        let proposing = group.clone();
        let deadline = tokio::time::Instant::now() + std::time::Duration::from_secs(30);
        tokio::spawn(async move { proposing.propose(bytes::Bytes::from_static(SLOW), deadline).await });
        while !SLOW_BEGUN.load(std::sync::atomic::Ordering::SeqCst) {
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        }
        group.shutdown().await;
        let record = group.keyspace.get().get(b"journal").unwrap().unwrap();
        assert!(record.ends_with(SLOW), "the apply is still running: {record:?}");
    }

    async fn interrupted(kind: Kind) {
        let mut cluster = Cluster::new(kind, 1).await;
        cluster.write("something ").await;
        let group = cluster.group(1).clone();
        let disk = cluster.take_disk(1).await;
        // Simulate a crash after the deletion marker was written.
        disk.store.destroy(key(1), group.keyspace.get()).unwrap();
        assert_eq!(disk.wal.keys(), [key(1)]);
        complete_deletions(&disk.store, &disk.wal).await.unwrap();
        assert_eq!(disk.wal.keys(), []);
        // Another call must not touch the log of another replica.
        let other = LogKey { replica: rushkv_base::types::ReplicaId(2), ..key(1) };
        cluster.start_on(2, disk).await;
        cluster.group(2).initialize(&[other.replica]).await.unwrap();
        let disk = cluster.take_disk(2).await;
        complete_deletions(&disk.store, &disk.wal).await.unwrap();
        assert_eq!(disk.wal.keys(), [other]);
    }

    #[tokio::test]
    async fn an_interrupted_deletion_is_completed_on_fjall() {
        interrupted(Kind::Fjall).await;
    }

    #[tokio::test]
    async fn an_interrupted_deletion_is_completed_on_sled() {
        interrupted(Kind::Sled).await;
    }
}

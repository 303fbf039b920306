//! Tests that the other tasks of a node can run while a snapshot waits for the engine.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::sync_channel;
use std::time::Duration;

use bytes::Bytes;
use openraft::storage::RaftStateMachine as _;
use rushkv_storage::{Engine, KeyRange, Kind, Order, Pair, Result, Sizes, View, Write};

use super::storage_suite::{OpenDisk, group, open, propose};
use crate::Store;

/// An engine whose long views are opened and closed only after another task has run.
#[derive(Debug)]
struct SlowViews {
    engine: Arc<dyn Engine>,
    blocks_tasks: Arc<AtomicBool>,
}

struct SlowView {
    view: Box<dyn View>,
    blocks_tasks: Arc<AtomicBool>,
}

/// Waits until another task has run. Sets `blocks_tasks` if none could run in time.
fn wait_for_another_task(blocks_tasks: &AtomicBool) {
    let (run, has_run) = sync_channel(1);
    tokio::spawn(async move { run.send(()) });
    if has_run.recv_timeout(Duration::from_secs(10)).is_err() {
        blocks_tasks.store(true, Ordering::SeqCst);
    }
}

impl Engine for SlowViews {
    fn kind(&self) -> Kind {
        self.engine.kind()
    }

    fn recovers_prefix(&self) -> bool {
        self.engine.recovers_prefix()
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        self.engine.get(key)
    }

    fn write(&self, writes: &[Write]) -> Result<()> {
        self.engine.write(writes)
    }

    fn view(&self) -> Result<Box<dyn View>> {
        self.engine.view()
    }

    fn long_view_of(&self, prefix: Bytes) -> Result<Box<dyn View>> {
        wait_for_another_task(&self.blocks_tasks);
        let view = self.engine.long_view_of(prefix)?;
        Ok(Box::new(SlowView { view, blocks_tasks: self.blocks_tasks.clone() }))
    }

    fn delete_range(&self, range: KeyRange) -> Result<()> {
        self.engine.delete_range(range)
    }

    fn checkpoint(&self) -> Result<()> {
        self.engine.checkpoint()
    }

    fn sizes(&self) -> Result<Sizes> {
        self.engine.sizes()
    }

    fn close(&self) -> Result<()> {
        self.engine.close()
    }
}

impl View for SlowView {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        self.view.get(key)
    }

    fn scan(&self, range: KeyRange, order: Order) -> Box<dyn Iterator<Item = Result<Pair>> + Send + '_> {
        self.view.scan(range, order)
    }
}

impl Drop for SlowView {
    fn drop(&mut self) {
        wait_for_another_task(&self.blocks_tasks);
    }
}

/// A node with two cores has only one thread for its tasks, which include the heartbeats of all groups.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn snapshots_are_opened_and_closed_without_blocking_other_tasks() {
    let dir = tempfile::tempdir().unwrap();
    let OpenDisk { wal, store } = open(dir.path(), Kind::Memory, true);
    let blocks_tasks = Arc::new(AtomicBool::new(false));
    let engine = SlowViews { engine: store.engine().clone(), blocks_tasks: blocks_tasks.clone() };
    let store = Arc::new(Store::open(Arc::new(engine), dir.path(), true).unwrap());
    let disk = OpenDisk { wal, store };
    let group = group(&disk).await;
    propose(&group, "a").await;
    let has_snapshot = group.raft.with_state_machine(|machine| {
        // The snapshot is dropped immediately, as after a cancelled transfer.
        Box::pin(async move { machine.get_current_snapshot().await.is_ok_and(|snapshot| snapshot.is_some()) })
    });
    assert!(has_snapshot.await.unwrap());
    assert!(!blocks_tasks.load(Ordering::SeqCst), "no other task could run");
}

//! Snapshots. A snapshot is a pinned view of a replica's key [keyspace](super::keyspace), together with the log id of the
//! last applied entry and the membership. Creating a snapshot writes nothing. Its records are read while they are sent,
//! and the receiver writes them to a new keyspace as they arrive.

use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use openraft::storage::RaftSnapshotBuilder;
use parking_lot::Mutex;
use rushkv_storage::{self as storage, Order, Pair, Write};

use super::keyspace::{Keyspace, KeyspaceView};
use super::replica_store::Store;
use super::state_machine::{DamageMark, blocking};
use crate::types::TypeConfig;

pub(crate) type RaftSnapshot = openraft::alias::SnapshotOf<TypeConfig, SnapshotData>;

/// The records of a snapshot.
#[derive(Debug)]
pub enum SnapshotData {
    /// A view of this replica's records.
    Pinned(Pinned),
    /// Records that another replica has sent.
    Received(Received),
}

/// A view that is read once, from the first record to the last.
#[derive(Debug)]
pub struct Pinned {
    /// `None` only while this value is being dropped.
    view: Option<KeyspaceView>,
    /// The last key that was read, or `None` before the first read.
    after: Option<Bytes>,
    damage: DamageMark,
}

impl Pinned {
    pub(crate) fn new(view: KeyspaceView, damage: DamageMark) -> Pinned {
        Pinned { view: Some(view), after: None, damage }
    }

    /// Returns the next records, with a total size of about `bytes_max` bytes. Returns at least one record, except at
    /// the end. If the records are unreadable, this replica is quarantined. Blocks on disk I/O.
    pub fn read(&mut self, bytes_max: usize) -> storage::Result<Vec<Pair>> {
        let Some(view) = &self.view else { return Ok(Vec::new()) };
        let start = match &self.after {
            Some(key) => Bound::Excluded(key.clone()),
            None => Bound::Unbounded,
        };
        let mut records = Vec::new();
        let mut bytes = 0;
        for pair in view.scan((start, Bound::Unbounded), Order::Ascending) {
            let (key, value) = pair.inspect_err(|error| self.damage.note(error))?;
            bytes += key.len() + value.len();
            records.push((key, value));
            if bytes >= bytes_max {
                break;
            }
        }
        if let Some((key, _)) = records.last() {
            self.after = Some(key.clone());
        }
        Ok(records)
    }
}

impl Drop for Pinned {
    /// Closes the view without blocking other tasks. Closing can be slow, because the engine may delete many obsolete
    /// files. This matters when a transfer fails or is cancelled, because the view is then dropped in an async task.
    fn drop(&mut self) {
        let view = self.view.take();
        blocking(|| drop(view));
    }
}

/// A new keyspace for records received from another replica. Dropping this value before the keyspace is installed deletes the
/// keyspace.
#[derive(Debug)]
pub struct Received {
    store: Arc<Store>,
    /// `None` once the keyspace has been taken for installation.
    keyspace: Option<Keyspace>,
    pending: Mutex<Pending>,
}

/// Records that are not in the engine yet.
#[derive(Debug, Default)]
struct Pending {
    writes: Vec<Write>,
    bytes: usize,
    last_key: Bytes,
}

impl Received {
    pub(crate) fn new(store: Arc<Store>) -> Received {
        let keyspace = Keyspace::new(store.engine().clone(), store.new_keyspace());
        Received { store, keyspace: Some(keyspace), pending: Mutex::default() }
    }

    /// Adds records, which must be in key order. They can be read after the last ones. Blocks on disk I/O.
    pub(crate) fn write(&self, records: Vec<Pair>, is_last: bool) -> storage::Result<()> {
        let Some(keyspace) = &self.keyspace else { return Ok(()) };
        let mut pending = self.pending.lock();
        for (key, value) in records {
            let key = keyspace.key(&key);
            if std::mem::replace(&mut pending.last_key, key.clone()) >= key {
                return Err(storage::Error::Refused(
                    "the records of the snapshot are not in key order".into(),
                ));
            }
            pending.bytes += size_of::<Write>() + key.len() + value.len();
            pending.writes.push(Write::Put(key, value));
        }
        if !is_last && pending.bytes < keyspace.engine().load_bytes() {
            return Ok(());
        }
        pending.bytes = 0;
        keyspace.engine().load(&keyspace.key(&[]), &std::mem::take(&mut pending.writes), is_last)
    }

    pub(crate) fn keyspace(&self) -> Option<Keyspace> {
        self.keyspace.clone()
    }

    /// Returns the keyspace for installation.
    pub(crate) fn take(mut self) -> Keyspace {
        self.keyspace.take().expect("the keyspace is taken only once")
    }
}

impl Drop for Received {
    fn drop(&mut self) {
        if let Some(keyspace) = self.keyspace.take() {
            self.store.discard(keyspace);
        }
    }
}

/// Returns the snapshot that was pinned when openraft requested this builder.
#[derive(Debug, Default)]
pub struct SnapshotBuilder {
    /// The snapshot, or `None` if no view could be created. The mutex is needed only because openraft requires builders
    /// to be `Sync`, and views are not.
    pinned: Mutex<Option<RaftSnapshot>>,
}

impl SnapshotBuilder {
    pub(crate) fn new(snapshot: RaftSnapshot) -> SnapshotBuilder {
        SnapshotBuilder { pinned: Mutex::new(Some(snapshot)) }
    }
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> std::io::Result<RaftSnapshot> {
        let pinned = self.pinned.get_mut();
        pinned.take().ok_or_else(|| std::io::Error::other("can't create a view for a snapshot"))
    }
}

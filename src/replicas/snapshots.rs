//! The snapshots that clients have open, as far as this node has their [pins](Pin). A node keeps its pins when it stops leading.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use rushkv_protocol::keys::quoted;
use tokio::time::Instant;

use super::snapshot_file::{SnapshotFile, Space};
use super::{LocalReplica, Replica, Replicas, costs};
use crate::budget::Call;
use crate::budget::disk_space::Disk;
use crate::budget::work::Kind;
use crate::error::{Error, Reason, Result, invalid};
use crate::fair_limit::{FairLimit, Holder, Reservation};
use crate::kv::Record;
use crate::kv::txn::snapshot::{Ending, Pin, Room, Scope};
use crate::limits::{MESSAGE_BYTES_MAX, SNAPSHOT_IDLE_MAX, SNAPSHOTS_MAX};
use crate::raft::{Keyspace, KeyspaceId};
use crate::request::{KeepSnapshot, SnapshotId};
use crate::types::{NodeId, PartitionId};
use crate::waits::Wait;

/// Returns the error for a snapshot that can no longer be read.
pub(crate) fn expired(why: &str) -> Error {
    Error::new(Reason::SnapshotExpired, format!("the snapshot has ended: {why}"))
}

fn unknown() -> Error {
    let seconds = SNAPSHOT_IDLE_MAX.as_secs();
    expired(&format!(
        "it was closed, was not read for {seconds} s, belongs to another user, or a node has restarted or has a full disk"
    ))
}

/// The open snapshots of a node, by user and number.
#[derive(Debug)]
pub(crate) struct Snapshots {
    open: Mutex<BTreeMap<(Holder, u64), Snapshot>>,
    slots: Arc<FairLimit>,
    memory: Arc<FairLimit>,
    space: Arc<Space>,
}

#[derive(Debug)]
struct Snapshot {
    scope: Scope,
    pins: BTreeMap<PartitionId, Pinned>,
    file: Arc<SnapshotFile>,
    /// All nodes that have a part of it. Not set until a pass has succeeded.
    nodes: Option<Arc<[NodeId]>>,
    used_at: Instant,
    _slot: Reservation,
    _memory: Reservation,
}

/// A pin, and the records that it refers to. It keeps neither the replica nor its files alive.
#[derive(Debug, Clone)]
pub(super) struct Pinned {
    pub pin: Arc<Pin>,
    pub replica: Weak<LocalReplica>,
    pub keyspace: KeyspaceId,
}

/// A pin that is being read.
#[derive(Debug)]
pub(super) struct OpenPin {
    pub partition: PartitionId,
    pub pin: Arc<Pin>,
    pub replica: Replica,
    pub keyspace: Keyspace,
}

impl Snapshots {
    /// All scopes and old records together may have `bytes` of memory.
    pub(super) fn new(bytes: usize, disk: Arc<Disk>) -> Snapshots {
        Snapshots {
            open: Mutex::default(),
            slots: FairLimit::new(SNAPSHOTS_MAX),
            memory: FairLimit::new(bytes),
            space: Space::new(disk),
        }
    }

    pub fn count(&self) -> usize {
        self.open.lock().len()
    }

    /// Ends the snapshots whose clients have gone, and those whose files are on a full disk.
    pub fn close_idle(&self) {
        let is_idle = |snapshot: &Snapshot| snapshot.used_at.elapsed() >= SNAPSHOT_IDLE_MAX;
        let must_end = |_: &_, snapshot: &mut Snapshot| is_idle(snapshot) || snapshot.file.blocks_puts();
        let ended: Vec<_> = self.open.lock().extract_if(.., must_end).collect();
        // Freeing many records takes a while, so it happens without the lock.
        drop(ended);
    }

    /// Reserves room for a snapshot, unless it has some. Returns what all its pins share.
    pub(super) fn begin(&self, user: Holder, number: u64, scope: &Scope) -> Result<(Scope, Room)> {
        self.close_idle();
        let shared = |snapshot: &Snapshot| {
            let room = Room { memory: self.memory.clone(), user, overflow: snapshot.file.clone() };
            (snapshot.scope.clone(), room)
        };
        let mut open = self.open.lock();
        if let Some(snapshot) = open.get(&(user, number)) {
            return Ok(shared(snapshot));
        }
        let full = || Error::new(Reason::Overloaded, "too many snapshots are open; close some");
        let snapshot = Snapshot {
            _slot: self.slots.reserve(user, 1).ok_or_else(full)?,
            _memory: self.memory.reserve(user, scope.bytes()).ok_or_else(full)?,
            scope: scope.detached(),
            pins: BTreeMap::new(),
            file: Arc::new(SnapshotFile::new(self.space.clone())),
            nodes: None,
            used_at: Instant::now(),
        };
        Ok(shared(open.entry((user, number)).or_insert(snapshot)))
    }

    /// Adds the pin of a pass. It replaces that of an earlier pass.
    pub(super) fn add(&self, user: Holder, number: u64, partition: PartitionId, pinned: Pinned) {
        let mut open = self.open.lock();
        // An Open can arrive long after its pass has failed.
        if let Some(snapshot) = open.get_mut(&(user, number)).filter(|snapshot| snapshot.nodes.is_none()) {
            snapshot.pins.insert(partition, pinned);
        }
    }

    /// Makes a snapshot readable with exactly the pins of its last pass. Returns false if one of them is gone.
    pub fn keep(&self, user: Holder, KeepSnapshot { id, indexes }: KeepSnapshot) -> bool {
        let mut open = self.open.lock();
        let Some(snapshot) = open.get_mut(&(user, id.number)) else { return false };
        snapshot.pins.retain(|partition, pinned| indexes.get(partition) == Some(&pinned.pin.index()));
        let is_complete = snapshot.pins.len() == indexes.len();
        snapshot.nodes = is_complete.then_some(id.nodes);
        snapshot.used_at = Instant::now();
        is_complete
    }

    pub fn close(&self, user: Holder, number: u64) {
        let closed = self.open.lock().remove(&(user, number));
        drop(closed);
    }

    fn pins(&self, user: Holder, id: &SnapshotId) -> Result<BTreeMap<PartitionId, Pinned>> {
        let mut open = self.open.lock();
        // With an id that lacks a node, a scan would miss keys.
        let is_readable = |snapshot: &&mut Snapshot| {
            snapshot.nodes.as_ref() == Some(&id.nodes) && snapshot.used_at.elapsed() < SNAPSHOT_IDLE_MAX
        };
        let snapshot = open.get_mut(&(user, id.number)).filter(is_readable).ok_or_else(unknown)?;
        snapshot.used_at = Instant::now();
        Ok(snapshot.pins.clone())
    }
}

/// The result for a key: `None` if another node has its pin.
pub(crate) type PinnedRecord = Option<Option<Record>>;

impl Replicas {
    /// Returns this node's part of a snapshot. Call [`Replicas::check_pin`] for each pin after reading it.
    pub(super) fn open_pins(&self, id: &SnapshotId, call: &Call) -> Result<Vec<OpenPin>> {
        let open = |(partition, Pinned { pin, replica, keyspace }): (PartitionId, Pinned)| {
            let replica = replica.upgrade().ok_or_else(|| replaced(partition))?;
            let current = replica.group.stale().ok().filter(|current| current.id() == keyspace);
            let open =
                OpenPin { partition, pin, replica, keyspace: current.ok_or_else(|| replaced(partition))? };
            self.check_pin(&open).map(|()| open)
        };
        self.snapshots.pins(call.user.client(), id)?.into_iter().map(open).collect()
    }

    /// Checks that a pin still has all old records, and that its replica has all others.
    pub(super) fn check_pin(&self, OpenPin { partition, pin, replica, .. }: &OpenPin) -> Result<()> {
        let is_in_service = self.replica(*partition).is_some_and(|current| Arc::ptr_eq(&current, replica));
        match pin.ending() {
            None if is_in_service && replica.is_intact() => Ok(()),
            None | Some(Ending::Replaced) => Err(replaced(*partition)),
            Some(Ending::Unreadable) => Err(expired("a node can't read its temporary file; check the disks")),
            Some(Ending::Memory) => Err(expired(
                "too many of its records have been overwritten; read it sooner, choose fewer keys, or raise the setting memory",
            )),
        }
    }

    /// Reads keys from this node's part of a snapshot. Stops when the records fill a message.
    pub(crate) async fn read_pinned(
        &self,
        id: &SnapshotId,
        keys: Vec<Bytes>,
        call: &Call,
    ) -> Result<Vec<PinnedRecord>> {
        let pins: Arc<[OpenPin]> = self.open_pins(id, call)?.into();
        if let Some(key) =
            keys.iter().find(|key| pins.first().is_some_and(|open| !open.pin.scope().contains(key)))
        {
            return invalid(format!(
                "the snapshot does not contain the key {}; open one that does",
                quoted(key)
            ));
        }
        let permit = self.work.wait_for_turn(Kind::Get, costs::LARGE_READ, call).await?;
        let read = {
            let pins = pins.clone();
            let reserve = call.reserver();
            move || read_keys(&pins, &keys, reserve)
        };
        let found = call.waits.during(Wait::Disk, permit.run(read)).await?;
        pins.iter().try_for_each(|open| self.check_pin(open))?;
        found.map_err(|(partition, error)| self.read_error(partition, &error))?
    }
}

fn replaced(partition: PartitionId) -> Error {
    expired(&format!("its replica of partition {partition} has been moved or replaced"))
}

/// Reads records until they fill a message, or until `reserve` fails. The inner result is an error if it fails for the first one.
fn read_keys(
    pins: &[OpenPin],
    keys: &[Bytes],
    reserve: impl Fn(usize) -> Result<()>,
) -> std::result::Result<Result<Vec<PinnedRecord>>, (PartitionId, crate::kv::StateError)> {
    let mut results = Vec::with_capacity(keys.len());
    let mut bytes = 0;
    for key in keys {
        let read = |OpenPin { partition, pin, keyspace, .. }: &OpenPin| {
            let record = keyspace.view().map_err(Into::into).and_then(|view| pin.get(&view, key));
            record.map_err(|error| (*partition, error))
        };
        let found = pins.iter().find(|open| open.pin.holds(key)).map(read).transpose()?;
        if let Some(Some(record)) = &found {
            bytes += key.len() + record.value.len();
            match reserve(record.value.len()) {
                Err(error) if results.is_empty() => return Ok(Err(error)),
                Err(_) => break,
                Ok(()) => {}
            }
        }
        results.push(found);
        if bytes >= MESSAGE_BYTES_MAX {
            break;
        }
    }
    Ok(Ok(results))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::Keys;
    use crate::replicas::snapshot_file::tests::small_disk;

    #[test]
    fn a_scope_is_copied_and_counted_once() {
        let request = Bytes::from(vec![1; 1000]);
        let scope = Scope::new(vec![Keys { start: request.slice(..500), end: Bytes::new() }]);
        let snapshots = Snapshots::new(2 * scope.bytes(), small_disk().1);
        let (first, _) = snapshots.begin(Some(1), 1, &scope).unwrap();
        let (again, _) = snapshots.begin(Some(1), 1, &scope.detached()).unwrap();
        assert!(std::ptr::eq(first.ranges(), again.ranges()));
        assert_eq!(snapshots.begin(Some(1), 2, &scope).unwrap_err().reason, Reason::Overloaded);
        drop(scope);
        assert!(request.is_unique());
    }

    #[test]
    fn a_full_disk_ends_only_the_snapshots_that_have_files() {
        let (volume, disk) = small_disk();
        let snapshots = Snapshots::new(1 << 20, disk.clone());
        let [(_, room), _] =
            [1, 2].map(|number| snapshots.begin(None, number, &Scope::everything()).unwrap());
        room.overflow.append(&vec![0; 1 << 20]).unwrap();
        volume.free_bytes.store(0, std::sync::atomic::Ordering::Relaxed);
        disk.refresh();
        snapshots.close_idle();
        assert_eq!(Vec::from_iter(snapshots.open.lock().keys().copied()), [(None, 2)]);
    }
}

//! A partition that a range is read from: as it is now, or as a pin has it.

use crate::budget::Call;
use crate::error::{Result, invalid};
use crate::kv::txn::Wanted;
use crate::kv::{self, Keys, StateError};
use crate::raft::{Keyspace, KeyspaceView};
use crate::replicas::serve::errors::with_partition;
use crate::replicas::serve::txn::Cleared;
use crate::replicas::snapshots::OpenPin;
use crate::replicas::{Replica, Replicas, Source};
use crate::request::SnapshotId;
use crate::storage::Order;
use crate::types::PartitionId;
use crate::waits::Wait;
use crate::{placement, runtime};

pub(super) type Entries<'a> = Box<dyn Iterator<Item = Result<kv::Entry, StateError>> + 'a>;

/// What has gone wrong with the records of a partition.
pub(super) type Failure = (PartitionId, StateError);

pub(super) struct Input {
    pub partition: PartitionId,
    pub replica: Replica,
    /// Each write to the range up to this revision has been applied, and each one that was acknowledged before the call is
    /// among them.
    pub revision: u64,
    keyspace: Keyspace,
    state: State,
}

enum State {
    Current { range: kv::Assignment, cleared: Cleared },
    Pinned(OpenPin),
}

impl Replicas {
    /// Waits until a range of a partition can be read. A replica that leads needs no leader to follow.
    pub(super) async fn current_input(
        &self,
        (partition, generation): (PartitionId, u64),
        keys: &Keys,
        source: Source,
        call: &Call,
    ) -> Result<Input> {
        let leads = || self.replica(partition).is_some_and(|replica| replica.group.leads());
        let source = if source == Source::Follower && leads() { Source::Leader } else { source };
        let confirmed = self.readable_replica(partition, source, call.deadline);
        let (replica, keyspace) = call.waits.during(Wait::Replication, confirmed).await?;
        self.check_complete(partition, &replica)?;
        let range = replica.totals.assignment().filter(|range| range.generation == generation);
        let range = range.ok_or_else(|| self.view.moved_error(partition, [].iter()))?;
        // Read this before the wait, because the records of an intent get the revision of its Prepare.
        let revision = replica.feed.newest();
        let cleared = match source {
            Source::Leader | Source::Follower => {
                let wanted = Wanted::Ranges(std::slice::from_ref(keys));
                let _waiting = call.waits.begin(Wait::Lock);
                self.await_locks(partition, (&replica, &keyspace), wanted, call.deadline).await?
            }
            Source::Stale => Cleared::default(),
        };
        Ok(Input { partition, replica, revision, keyspace, state: State::Current { range, cleared } })
    }

    pub(super) fn pinned_inputs(&self, id: &SnapshotId, keys: &Keys, call: &Call) -> Result<Vec<Input>> {
        let pins = self.open_pins(id, call)?;
        if pins.first().is_some_and(|open| !open.pin.scope().covers(keys)) {
            return invalid(format!("the snapshot does not contain {keys}; open one that does"));
        }
        let input = |open: OpenPin| Input {
            partition: open.partition,
            replica: open.replica.clone(),
            revision: open.pin.revision(),
            keyspace: open.keyspace.clone(),
            state: State::Pinned(open),
        };
        Ok(pins.into_iter().map(input).collect())
    }

    /// Checks an input after the read, because a partition may delete the records of keys that it no longer holds.
    pub(super) fn check_input(&self, Input { partition, replica, state, .. }: &Input) -> Result<()> {
        match state {
            State::Pinned(open) => self.check_pin(open),
            State::Current { range, .. } => {
                match replica.totals.assignment().is_some_and(|now| now.generation == range.generation) {
                    true => Ok(()),
                    false => Err(with_partition(self.view.moved_error(*partition, [].iter()), *partition)),
                }
            }
        }
    }
}

impl Input {
    pub fn view(&self) -> Result<KeyspaceView, Failure> {
        self.keyspace.view().map_err(|error| (self.partition, error.into()))
    }

    /// Iterates over the entries in a range of [a view](Input::view).
    pub fn entries<'a>(
        &'a self,
        view: &'a KeyspaceView,
        keys: &'a Keys,
        order: Order,
    ) -> Result<Entries<'a>, Failure> {
        let (range, cleared) = match &self.state {
            State::Pinned(open) => return Ok(Box::new(open.pin.entries(view, keys, order))),
            State::Current { range, cleared } => (range, cleared),
        };
        let frozen = cleared.frozen_in(view).map_err(|error| (self.partition, error))?;
        let entries = kv::entries(view, keys, order, frozen);
        if (range.first, range.last) == (0, u64::MAX) || runtime::injected!(ScanNotFiltered) {
            return Ok(Box::new(entries));
        }
        // After a split, the partition has records of the other half for a while.
        Ok(Box::new(entries.map(|entry| {
            let (key, record) = entry?;
            let own = record.filter(|_| range.contains(placement::hash(&key)));
            Ok((key, own))
        })))
    }
}

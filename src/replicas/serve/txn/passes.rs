//! The two rounds of a [pass](crate::kv::txn::snapshot), in one partition.

use std::sync::Arc;

use prost::Message as _;

use super::Participant;
use crate::budget::work::Permit;
use crate::error::{Result, invalid, refused};
use crate::kv::Txn;
use crate::kv::txn::snapshot::{Content, Open, Opened, Reading, Seen, Standing, Validity};
use crate::kv::txn::{Evaluated, Report, Wanted, steps};
use crate::raft::{Keyspace, KeyspaceView, Overlay};
use crate::replicas::snapshots::Pinned;
use crate::replicas::{Replica, Source};
use crate::runtime;
use crate::waits::Wait;

/// A view of a partition, and what its replica had in memory at the same log index.
struct Sight {
    view: KeyspaceView,
    standing: Standing,
    /// See [`Seen::alive_until`].
    alive_until: u64,
}

impl Participant<'_> {
    pub(super) async fn open(&self, open: Open) -> Result<Opened> {
        let Participant { replicas, partition, call, .. } = *self;
        let (replica, keyspace) = self.await_writers(&open).await?;
        let describe = |sight: &Sight| {
            let seen = Seen {
                generation: open.generation,
                index: sight.standing.index,
                alive_until: sight.alive_until,
            };
            let writers = sight.standing.writers.clone();
            move |content| Opened { seen, writers, content }
        };
        match &open.reading {
            Reading::Slice(slice) => {
                let permit = self.admit_slice(&replica, slice).await?;
                let (sight, ()) = self.look(&replica, &open, |_| ()).await?;
                let opened = describe(&sight);
                Ok(opened(Content::Report(self.read_slice(slice.clone(), keyspace, sight, permit).await?)))
            }
            Reading::Pin(number) => {
                let pending = replica.pending.clone();
                let user = call.user.client();
                let (scope, room) = replicas.snapshots.begin(user, *number, &open.scope)?;
                let add_pin = move |standing: &Standing| pending.pins.add(scope, standing.clone(), room);
                let (sight, pin) = self.look(&replica, &open, add_pin).await?;
                let pinned = Pinned { pin, replica: Arc::downgrade(&replica), keyspace: keyspace.id() };
                replicas.snapshots.add(user, *number, partition, pinned);
                Ok(describe(&sight)(Content::Pinned(replica.group.key().replica.node())))
            }
            Reading::State => {
                let (sight, ()) = self.look(&replica, &open, |_| ()).await?;
                let opened = describe(&sight);
                let state = replicas.state_in(partition, sight.view, sight.standing.index).await?;
                Ok(opened(Content::State(state.encode_to_vec())))
            }
        }
    }

    /// Opens the view of an Open, and calls `meanwhile` before the next entry is applied.
    async fn look<T: Send + 'static>(
        &self,
        replica: &Replica,
        open: &Open,
        meanwhile: impl FnOnce(&Standing) -> T + Send + 'static,
    ) -> Result<(Sight, T)> {
        let Participant { replicas, partition, call, .. } = *self;
        let totals = replica.totals.clone();
        let scope = open.scope.clone();
        let look = move |index| {
            let standing = Standing::of(&totals, &scope, index);
            (meanwhile(&standing), standing)
        };
        let (view, (result, standing)) =
            replicas.view_as(self.source, partition, replica, look, call.deadline).await?;
        if !standing.serves(open.generation) {
            return Err(replicas.view.moved_error(partition, [].iter()));
        }
        if !standing.has_stopped_clocks() {
            return Ok((Sight { view, alive_until: standing.time, standing }, result));
        }
        let scope = open.scope.clone();
        let search = move || {
            standing.alive_until(&view, &scope).map(|alive_until| Sight { view, standing, alive_until })
        };
        let sight = runtime::spawn_blocking(search).await.map_err(refused)?;
        Ok((sight.map_err(|error| replicas.read_error(partition, &error))?, result))
    }

    /// Checks a slice from another node, and waits for its turn unless it is cheap.
    async fn admit_slice(&self, replica: &Replica, slice: &Txn) -> Result<Option<Permit>> {
        slice.check()?;
        if !slice.is_read_only() {
            return invalid("a slice with a write has to be prepared");
        }
        self.wait_unless_cheap(replica, slice).await
    }

    async fn read_slice(
        &self,
        slice: Arc<Txn>,
        keyspace: Keyspace,
        sight: Sight,
        permit: Option<Permit>,
    ) -> Result<Report> {
        let Sight { view, standing, .. } = sight;
        let reserve = self.call.reserver();
        let read = move || -> Evaluated<Report> {
            let overlay = &mut Overlay::new(keyspace, Some(view), standing.index);
            let report = steps::read_slice(&slice, &standing.frozen, standing.assignment, overlay)?;
            reserve(report.bytes())?;
            Ok(report)
        };
        self.evaluate(permit, read).await
    }

    /// Places the hold of an Open, and waits for the intents that would make its pass fail.
    async fn await_writers(&self, open: &Open) -> Result<(Replica, Keyspace)> {
        let Participant { replicas, partition, call, .. } = *self;
        let is_leader = self.source == Source::Leader;
        let replica = if is_leader { replicas.led_replica(partition)? } else { self.replica.clone() };
        let wanted = match open.hold {
            Some(hold) => {
                replica.pending.holds.place(hold, &open.scope, call.user.client());
                Wanted::Intents(&open.ended)
            }
            None => Wanted::Scope(&open.scope),
        };
        // An outdated view does no harm if a Validate follows. But that of a follower would often make it fail.
        let source = if is_leader && !open.confirms { Source::Stale } else { self.source };
        let confirmed = replicas.readable_replica(partition, source, call.deadline);
        let (replica, keyspace) = call.waits.during(Wait::Replication, confirmed).await?;
        let cleared = replicas.await_locks(partition, (&replica, &keyspace), wanted, call.deadline);
        call.waits.during(Wait::Lock, cleared).await?;
        Ok((replica, keyspace))
    }

    /// Returns whether what an Open has seen has been true ever since, and no other transaction is about to change it.
    pub(super) async fn validate(&self, validity: Validity) -> Result<bool> {
        let Participant { replicas, partition, call, .. } = *self;
        let confirmed = replicas.readable_replica(partition, self.source, call.deadline);
        let (replica, _) = call.waits.during(Wait::Replication, confirmed).await?;
        let totals = replica.totals.clone();
        let scope = validity.scope.clone();
        let look = move |index| Standing::of(&totals, &scope, index);
        // Up to this view, each change is either in the feed, or still in an intent.
        let (view, standing) =
            replicas.view_as(self.source, partition, &replica, look, call.deadline).await?;
        if !standing.is_unchanged(&replica.feed, &validity) {
            return Ok(false);
        }
        if standing.time <= validity.seen.alive_until || !standing.has_expiring_keys {
            return Ok(true);
        }
        let has_expiry = move |view: &_| standing.has_expiry(view, &validity);
        Ok(!replicas.read_view(partition, view, has_expiry).await?)
    }
}

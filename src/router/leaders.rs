//! The one way to a leader. [`Leaders::call`] finds it, sends it a request, and repeats that as far as [`Retry`] allows.
//!
//! If the leader changes during a call, one of three things happens:
//!
//! 1. The old leader refuses the request, or can't be reached. It had no effect, so it goes to the new leader after a pause.
//! 2. The old leader stays silent. A second after this node has learned of the new one, a read is repeated there, and a write
//!    ends with an unknown outcome. Only its client can repeat it safely, with its request id. A node without a replica of
//!    the group does not learn of elections, and waits until the connection breaks or the deadline passes.
//! 3. The old leader has logged a write, and loses its term. The outcome is unknown, too.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep};

use super::metrics::Metrics;
use super::retry::{Moment, PAUSE, Retry, Rule, is_worth_repeating};
use crate::budget::Call;
use crate::budget::forward_limit::Lane;
use crate::error::{Error, Reason, Result, refused};
use crate::kv::txn::is_locked_error;
use crate::peer;
use crate::peer::{Handler, Peers, Properties, Request};
use crate::replicas::Replicas;
use crate::request::{Deadline, Routed};
use crate::transport::Kind;
use crate::types::{GroupId, NodeId, PartitionId};
use crate::view::ClusterView;
use crate::waits::Wait;

/// Maximum number of concurrent calls. Each call holds a permit, so that a shutdown can wait until all calls have
/// finished.
pub(super) const CALLS_MAX: u32 = 1 << 20;

/// How often a call that waits for another node checks whether that still leads. Most calls finish before the first check.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// How long to wait for a former leader's responses. After a transfer, its requests are already committed, so it responds at
/// once. One that is cut off never does, and it can take seconds to notice that its connection is broken.
const GRACE_PERIOD: Duration = Duration::from_secs(1);

/// The result of a call, and the node that its last attempt went to.
#[derive(Debug)]
pub(crate) struct Delivery<T> {
    pub result: Result<T>,
    pub node: Option<NodeId>,
}

/// Where calls go.
#[derive(Debug)]
pub struct Leaders {
    pub(super) view: Arc<ClusterView>,
    pub(super) replicas: Arc<Replicas>,
    pub(super) peers: Arc<Peers>,
    pub(super) metrics: Arc<Metrics>,
    /// Last known leaders of partitions without a replica on this node.
    pub(super) hints: Mutex<BTreeMap<GroupId, NodeId>>,
    /// Has one permit per concurrent call. Closed during a shutdown.
    pub(super) calls: Arc<Semaphore>,
}

impl Leaders {
    /// Runs a request on the leader of its group. `here` runs it if that is this node.
    pub(crate) async fn call<R: Request + Clone>(
        &self,
        here: &impl Handler<R>,
        request: R,
        call: &Call,
    ) -> Delivery<R::Response> {
        let rule = |properties: Properties| match properties.lane {
            Lane::Step | Lane::LongStep => Rule::Step,
            Lane::SingleKey | Lane::Batch => Rule::Group(properties.kind),
        };
        self.reach(here, || Ok(request.clone()), rule, call).await
    }

    /// Like [`Leaders::call`], for whichever partition holds a key. Also returns the leader if that is another node.
    pub(super) async fn call_by_key<R: Request>(
        &self,
        here: &impl Handler<R>,
        key: &[u8],
        request: impl Fn(PartitionId) -> R,
        call: &Call,
    ) -> Routed<R::Response> {
        let request = || Ok(request(self.view.locate(key)?.1));
        self.routed(key, self.reach(here, request, |properties| Rule::Key(properties.kind), call).await)
    }

    pub(super) fn routed<T>(&self, key: &[u8], Delivery { result, node }: Delivery<T>) -> Routed<T> {
        Routed { leader: self.leader_hint(key, &result, node), result }
    }

    /// Proposes a command to the leader of a group, and returns the response.
    pub(crate) async fn propose(&self, group: GroupId, command: Bytes, call: &Call) -> Result<Bytes> {
        self.call(&*self.replicas, peer::Propose { group, command, attempt: None }, call).await.result
    }

    async fn reach<R: Request>(
        &self,
        here: &impl Handler<R>,
        request: impl Fn() -> Result<R>,
        rule: impl FnOnce(Properties) -> Rule,
        call: &Call,
    ) -> Delivery<R::Response> {
        let mut node = None;
        let result = async {
            let mut next = request()?;
            let mut retry = Retry::new(rule(next.properties()));
            self.peers.check_rights(retry.kind(), call)?;
            loop {
                let properties = next.properties();
                let leader = self.leader_of(properties.group);
                node = leader.as_ref().ok().copied();
                let result = match leader {
                    Ok(node) => {
                        self.attempt_at(here, node, &[properties.group], properties, next, call).await
                    }
                    Err(error) => Err(error),
                };
                match result {
                    Err(error) => self.pause(&mut retry, error, call).await?,
                    done => return done,
                }
                next = request()?;
            }
        };
        Delivery { result: result.await, node }
    }

    /// Repeats work that chooses its nodes by itself.
    pub(super) async fn repeat<T, F: Future<Output = Result<T>>>(
        &self,
        rule: Rule,
        call: &Call,
        work: impl Fn() -> F,
    ) -> Result<T> {
        let mut retry = Retry::new(rule);
        loop {
            match work().await {
                Err(error) => self.pause(&mut retry, error, call).await?,
                done => return done,
            }
        }
    }

    /// Waits for the next attempt after an error, or returns the error that the call ends with.
    pub(super) async fn pause(&self, retry: &mut Retry, error: Error, call: &Call) -> Result<()> {
        let now = Moment {
            time_left: call.deadline.saturating_duration_since(Instant::now()),
            is_stopping: self.is_closed(),
            serves_keys: self.view.cluster().is_some_and(|cluster| !cluster.state.backups.is_closed()),
        };
        retry.next(error, now)?;
        let _waiting = call.waits.begin(Wait::Replication);
        sleep(PAUSE).await;
        self.peers.check_rights(retry.kind(), call)
    }

    /// Makes one attempt to run a request on the leader of its group.
    pub(super) async fn attempt<R: Request>(
        &self,
        here: &impl Handler<R>,
        request: R,
        call: &Call,
    ) -> Result<R::Response> {
        let properties = request.properties();
        self.attempt_at(
            here,
            self.leader_of(properties.group)?,
            &[properties.group],
            properties,
            request,
            call,
        )
        .await
    }

    /// Makes one attempt to run a request on a node that should lead all of `groups`. The caller passes its properties,
    /// because a future that looks at the request needs memory for a second copy.
    pub(super) async fn attempt_at<R: Request>(
        &self,
        here: &impl Handler<R>,
        node: NodeId,
        groups: &[GroupId],
        Properties { kind, is_counted, .. }: Properties,
        request: R,
        call: &Call,
    ) -> Result<R::Response> {
        let is_local = self.view.own_number() == Some(node);
        if is_counted {
            self.metrics.count_attempt(is_local);
        }
        if is_local {
            return here.run(request, call).await;
        }
        let sent = Instant::now();
        let result = tokio::select! {
            biased;
            result = self.peers.send(node, request, call) => result,
            error = self.wait_until_deposed(groups, node, kind) => Err(error),
        };
        result.inspect_err(|error| {
            // Only a leader knows of locks. A short deadline says nothing about the node.
            let is_silent = error.reason == Reason::DeadlineExceeded && sent.elapsed() >= GRACE_PERIOD;
            let is_refused = is_worth_repeating(error) && !is_locked_error(error);
            if is_silent || is_refused || error.reason == Reason::ReplicaCorrupted {
                let named = error.partition.map(PartitionId::group).filter(|named| groups.contains(named));
                let failed = groups.iter().filter(|group| named.is_none_or(|named| named == **group));
                failed.for_each(|group| self.ask_elsewhere(*group, node, error));
            }
        })
    }

    /// Resolves when `asked` has not led one of the groups for a while, according to this node's own replica. Returns the error
    /// for the call.
    async fn wait_until_deposed(&self, groups: &[GroupId], asked: NodeId, kind: Kind) -> Error {
        let mut left = GRACE_PERIOD;
        while !left.is_zero() {
            sleep(CHECK_INTERVAL).await;
            let is_deposed =
                groups.iter().any(|group| self.known_leader(*group).is_some_and(|leader| leader != asked));
            left = if is_deposed { left.saturating_sub(CHECK_INTERVAL) } else { GRACE_PERIOD };
        }
        let what = format!("{} does not respond and is no longer the leader", self.view.member_name(asked));
        match kind {
            Kind::Read => refused(what),
            Kind::Write => Error::new(
                Reason::OutcomeUnknown,
                format!("{what}; the write may have taken place, or may still take place"),
            ),
        }
    }

    /// Registers a call, so that a shutdown waits for it. Returns an error if the node is already stopping, or
    /// was removed. A removed node must not forward calls, because it no longer learns which tokens are revoked.
    pub(crate) fn enter(&self) -> Result<OwnedSemaphorePermit> {
        self.view.require_member()?;
        self.calls.clone().try_acquire_owned().map_err(|_| {
            Error::new(Reason::ShuttingDown, format!("node \"{}\" is stopping", self.view.name()))
        })
    }

    /// Rejects new calls, and waits for those in flight. Returns false if some are left at the deadline.
    pub(crate) async fn close(&self, deadline: Deadline) -> bool {
        // New calls are rejected because no permit is free, and later because the semaphore is closed.
        let drained = tokio::time::timeout_at(deadline, self.calls.acquire_many(CALLS_MAX)).await;
        self.calls.close();
        drained.is_ok()
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.calls.is_closed()
    }
}

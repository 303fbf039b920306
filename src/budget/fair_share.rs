//! Divides a port's resources fairly among users, and among the connections of each user.
//!
//! With only a global limit, one client could take all resources and keep them. Therefore, each holder may only have a
//! fraction of what the others leave free ([`crate::fair_limit`]):
//!
//! - A user may hold three quarters of what the other users leave, and `anonymous` one quarter.
//! - A connection may hold a quarter of what is free, and at most as much as its user may still reserve.
//!
//! A single greedy connection thus gets a fifth of the total. On an open node, which has no users, N greedy connections
//! that start together get 1/(N+4) each. Resources are never revoked. If greedy connections start one after another,
//! each of them takes a part of the remainder, so large requests are rejected long before small ones.

use core::net::SocketAddr;
use std::collections::BTreeMap;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use prometheus::IntGauge;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::{UserHash, refusal_log};
use crate::error::{Error, Reason, Result};
use crate::fair_limit::Fraction;
use crate::limits::{STREAM_BYTES_MAX, USERS_MAX};
use crate::meta::ANONYMOUS;
use crate::problem::{Problem, kinds};
use crate::traffic::UserTraffic;

/// The pause for each rejected call of a user, and the longest pause. Parsing and rejecting a call with many headers takes
/// a tenth of the former.
const REFUSAL_PAUSE: Duration = Duration::from_micros(300);
const REFUSAL_PAUSE_MAX: Duration = Duration::from_millis(250);

/// See [`Share::watch_permits`].
pub const WATCH_PERMITS: usize = 4;

/// Something that all connections of a port share. Each resource has a pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resource {
    Connections,
    /// Calls in flight, apart from endless streams.
    Calls,
    /// The memory of endless streams, in bytes.
    Streams,
    /// The memory of calls in flight, in bytes.
    Requests,
    /// The memory of responses that have not left the process, in bytes.
    Responses,
}

const RESOURCES: [Resource; 5] = {
    use Resource::{Calls, Connections, Requests, Responses, Streams};
    [Connections, Calls, Streams, Requests, Responses]
};

impl Resource {
    fn name(self) -> &'static str {
        match self {
            Resource::Connections => "connections",
            Resource::Calls => "calls in flight",
            Resource::Streams => "bytes for endless streams",
            Resource::Requests => "bytes for in-flight requests",
            Resource::Responses => "bytes for unread responses",
        }
    }

    /// A connection may hold `1 / parts` of the free amount.
    fn parts(self) -> usize {
        match self {
            Resource::Connections => 1,
            Resource::Calls | Resource::Streams | Resource::Requests | Resource::Responses => 4,
        }
    }
}

/// The amount of each resource that a holder has reserved.
type Held = [AtomicUsize; RESOURCES.len()];

/// The size of each pool.
#[derive(Debug, Clone, Copy)]
pub struct Sizes {
    pub connections: usize,
    pub calls: usize,
    pub stream_bytes: usize,
    pub request_bytes: usize,
    pub response_bytes: usize,
}

impl Sizes {
    pub fn all(size: usize) -> Sizes {
        Sizes {
            connections: size,
            calls: size,
            stream_bytes: size,
            request_bytes: size,
            response_bytes: size,
        }
    }
}

/// The pools of a port.
#[derive(Debug)]
pub struct Pools {
    max: [usize; RESOURCES.len()],
    total: Held,
    users: Mutex<BTreeMap<String, Arc<User>>>,
    /// Exports the total of [`Resource::Responses`].
    response_bytes: IntGauge,
}

/// What a user holds on all connections.
#[derive(Debug)]
struct User {
    name: String,
    held: Held,
    /// The part of `held` that the pool does not count. Only responses can't be refused.
    overdraft: AtomicUsize,
    /// The time at which the user's rejected calls will have been paid for. See [`Share::pause_after_refusal`].
    paused_until: Mutex<Instant>,
    watch_permits: Arc<Semaphore>,
}

impl Pools {
    /// Creates the pools for a port. `response_bytes` is the gauge for the memory that responses use.
    pub fn new(sizes: Sizes, response_bytes: IntGauge) -> Arc<Pools> {
        let max = RESOURCES.map(|resource| match resource {
            Resource::Connections => sizes.connections,
            Resource::Calls => sizes.calls,
            Resource::Streams => sizes.stream_bytes,
            Resource::Requests => sizes.request_bytes,
            Resource::Responses => sizes.response_bytes,
        });
        Arc::new(Pools { max, total: Held::default(), users: Mutex::default(), response_bytes })
    }

    /// Creates the share of a connection, for the calls of one user or of callers that need no token.
    pub fn share(self: &Arc<Self>, user: Option<&str>, client: Option<SocketAddr>) -> Arc<Share> {
        let new_permits = || Arc::new(Semaphore::new(WATCH_PERMITS));
        let user = user.map(|name| {
            let mut users = self.users.lock();
            users.retain(|_, user| Arc::strong_count(user) > 1);
            let new = || {
                Arc::new(User {
                    name: name.into(),
                    held: Held::default(),
                    overdraft: AtomicUsize::new(0),
                    paused_until: Mutex::new(Instant::now()),
                    watch_permits: new_permits(),
                })
            };
            users.entry(name.into()).or_insert_with(new).clone()
        });
        let watch_permits = user.as_ref().map_or_else(new_permits, |user| user.watch_permits.clone());
        Arc::new(Share {
            pools: self.clone(),
            user,
            client,
            own: Held::default(),
            watch_permits,
            forwarded: Mutex::default(),
            traffic: OnceLock::new(),
        })
    }

    /// Creates a share that competes with no other: it has room for `calls` calls, and for `bytes` of requests and of
    /// responses each.
    pub fn private_share(&self, calls: usize, bytes: usize, client: Option<SocketAddr>) -> Arc<Share> {
        // The only holder of a pool gets `1 / (parts + 1)` of it.
        let [calls, bytes] = [calls, bytes].map(|max| max * (Resource::Calls.parts() + 1));
        Pools::new(
            Sizes { calls, stream_bytes: STREAM_BYTES_MAX, ..Sizes::all(bytes) },
            self.response_bytes.clone(),
        )
        .share(None, client)
    }

    /// Returns the size of a pool for `user`, and how much of it the user may hold if the others have reserved `others`.
    fn limit(&self, resource: Resource, user: Option<&User>, others: usize) -> (usize, usize) {
        let max = self.max[resource as usize];
        let Some(user) = user else { return (max, max.saturating_sub(others)) };
        // A quarter is reserved for other nodes and the administrators of this machine. Otherwise, an administrator could
        // not revoke the tokens of users that use up everything. Their connections are not counted.
        let max = if resource == Resource::Connections { max } else { max - max / 4 };
        let fraction = if user.name == ANONYMOUS { Fraction::Quarter } else { Fraction::ThreeQuarters };
        (max, fraction.of_rest(max, others))
    }

    /// Returns a problem for each user that has almost used up a share. If a whole pool is almost used up, names the
    /// user that holds most of it.
    pub fn shortages(&self) -> Vec<Problem> {
        let users = self.users.lock();
        let mut shortages = Vec::new();
        for resource in RESOURCES {
            let (name, total) = (resource.name(), self.total[resource as usize].load(Relaxed));
            let held_by = |user: &User| user.held[resource as usize].load(Relaxed);
            let largest = users.values().filter(|user| held_by(user) > 0).max_by_key(|user| held_by(user));
            let is_exhausted = |user: &User| {
                let (_, limit) = self.limit(resource, Some(user), total.saturating_sub(held_by(user)));
                held_by(user) > limit - limit / 4
            };
            let (max, _) = self.limit(resource, largest.map(|user| &**user), 0);
            let is_full = total > max - max / 8;
            let culprits = users.values().filter(|user| match is_full {
                true => largest.is_some_and(|largest| largest.name == user.name),
                false => is_exhausted(user),
            });
            shortages.extend(culprits.map(|user| {
                let user = &user.name;
                let message = format!(
                    "the user {user} has used up its share of the {max} {name}, so its calls may be rejected"
                );
                let fix = format!(
                    "reduce the load of its clients; if they are not yours, run: rushkvctl user remove {user}"
                );
                Problem::new(kinds::POOL_EXHAUSTED, message).with_fix(fix)
            }));
            if is_full && largest.is_none() {
                let message = format!("clients have used up the {max} {name}");
                shortages.push(Problem::new(kinds::POOL_EXHAUSTED, message));
            }
        }
        shortages
    }
}

/// What one connection holds for one user.
#[derive(Debug)]
pub struct Share {
    pools: Arc<Pools>,
    user: Option<Arc<User>>,
    /// The address of the client, for the log.
    client: Option<SocketAddr>,
    own: Held,
    /// Limits how many watches of the user, or else of the connection, catch up concurrently. Thousands can start or be
    /// reset together, so they wait instead of being rejected.
    pub watch_permits: Arc<Semaphore>,
    /// For the connection of another node: see [`Share::forwarded`].
    forwarded: Mutex<BTreeMap<Option<UserHash>, Arc<Share>>>,
    /// The counters of the user, from the first call for keys on.
    pub traffic: OnceLock<Arc<UserTraffic>>,
}

impl Share {
    /// Returns the share for the calls that the node on this connection makes for a client, or else for itself. `name` finds
    /// the name of the user, whose calls then count together with those that it sends to this node directly.
    pub fn forwarded(
        &self,
        client: Option<UserHash>,
        name: impl FnOnce(UserHash) -> Option<String>,
    ) -> Arc<Share> {
        let mut shares = self.forwarded.lock();
        if let Some(share) = shares.get(&client) {
            return share.clone();
        }
        if shares.len() > 2 * USERS_MAX {
            shares.retain(|_, share| Arc::strong_count(share) > 1);
        }
        let name = client.and_then(name);
        // A user that this node does not know yet counts as a caller without a token.
        let key = client.map(|hash| if name.is_some() { hash } else { 0 });
        shares.entry(key).or_insert_with(|| self.pools.share(name.as_deref(), self.client)).clone()
    }

    /// Returns how much of a resource the connection may hold at the moment.
    pub fn part(&self, resource: Resource) -> usize {
        self.part_at(resource, self.pools.total[resource as usize].load(Relaxed))
    }

    fn part_at(&self, resource: Resource, total: usize) -> usize {
        let user = self.user.as_deref();
        let held = user.map_or(0, |user| user.held[resource as usize].load(Relaxed));
        let (max, limit) = self.pools.limit(resource, user, total.saturating_sub(held));
        let part = (max.saturating_sub(total) / resource.parts()).min(limit.saturating_sub(held));
        // Responses that can't be refused may overfill the pool. Without users, nothing else then leaves room for a small one.
        if user.is_none() && matches!(resource, Resource::Responses) { part.max(max >> 16) } else { part }
    }

    /// Returns how much of a resource the connection holds.
    pub fn own(&self, resource: Resource) -> usize {
        self.own[resource as usize].load(Relaxed)
    }

    /// Returns whether the connection holds anything for calls or their responses.
    pub fn is_in_use(&self) -> bool {
        RESOURCES.into_iter().any(|resource| resource != Resource::Connections && self.own(resource) > 0)
    }

    /// Records a rejected call. Returns until when the server reads nothing from the connection, if it has a user. The
    /// pauses of all connections of a user add up, so that more connections don't get more CPU time.
    pub fn pause_after_refusal(&self) -> Option<Instant> {
        let mut until = self.user.as_ref()?.paused_until.lock();
        let now = Instant::now();
        *until = (now.max(*until) + REFUSAL_PAUSE).min(now + REFUSAL_PAUSE_MAX);
        Some(*until)
    }

    /// Checks that the connection may reserve `more` units, without reserving them.
    ///
    /// # Errors
    /// Returns [`Reason::Overloaded`] if the connection has used up its share or would exceed it.
    pub fn check_room(&self, resource: Resource, more: usize) -> Result<()> {
        match self.own(resource).saturating_add(more) <= self.part(resource) {
            true => Ok(()),
            false => Err(self.overloaded(resource)),
        }
    }

    fn overloaded(&self, resource: Resource) -> Error {
        let (at, name) = (resource as usize, resource.name());
        let (total, max) = (self.pools.total[at].load(Relaxed), self.pools.max[at]);
        let of_user =
            |user: &Arc<User>| format!("{} by the user {}, ", user.held[at].load(Relaxed), user.name);
        let message = format!(
            "{total} of {max} {name} are in use: {}{} on this connection, whose share is currently {}",
            self.user.as_ref().map(of_user).unwrap_or_default(),
            self.own(resource),
            self.part(resource)
        );
        refusal_log::limit_reached(name, self.client, &message);
        Error::new(Reason::Overloaded, message)
    }

    /// Reserves `amount` if the share is large enough.
    ///
    /// # Errors
    /// Returns [`Reason::Overloaded`] if the share is too small.
    pub fn reserve(self: &Arc<Self>, resource: Resource, amount: usize) -> Result<Grant> {
        let grant = self.empty_grant(resource);
        grant.try_add(amount).map(|()| grant)
    }

    /// Reserves `amount` regardless of the limit. Beyond the share of the user, this takes nothing from other users.
    pub fn reserve_unchecked(self: &Arc<Self>, resource: Resource, amount: usize) -> Grant {
        let mut grant = self.empty_grant(resource);
        grant.is_overdraft = self.user.is_some() && amount > self.part(resource);
        self.own[resource as usize].fetch_add(amount, Relaxed);
        grant.total().fetch_add(amount, Relaxed);
        grant.record(amount);
        grant
    }

    /// Returns whether the responses that could not be refused exceed the user's share by much.
    pub fn is_overdrawn(&self) -> bool {
        let overdraft = |user: &Arc<User>| user.overdraft.load(Relaxed);
        self.user
            .as_ref()
            .is_some_and(|user| overdraft(user) > self.pools.max[Resource::Responses as usize] / 16)
    }

    /// Creates an empty grant, which can be extended later.
    pub fn empty_grant(self: &Arc<Self>, resource: Resource) -> Grant {
        Grant { share: self.clone(), resource, amount: AtomicUsize::new(0), is_overdraft: false }
    }
}

/// An amount that is reserved from a share. It is released when the grant is dropped.
#[derive(Debug)]
pub struct Grant {
    share: Arc<Share>,
    resource: Resource,
    amount: AtomicUsize,
    is_overdraft: bool,
}

impl Grant {
    pub fn share(&self) -> &Arc<Share> {
        &self.share
    }

    /// Returns the reserved amount.
    pub fn amount(&self) -> usize {
        self.amount.load(Relaxed)
    }

    /// Extends the grant by `amount` if the share is large enough. If two concurrent calls on a connection would fit
    /// individually but not together, at most one of them succeeds. A rejected call does not reduce the amount that
    /// other connections can reserve.
    ///
    /// # Errors
    /// Returns [`Reason::Overloaded`] if the share is too small.
    pub fn try_add(&self, amount: usize) -> Result<()> {
        let (share, at) = (&*self.share, self.resource as usize);
        let own = share.own[at].fetch_add(amount, Relaxed) + amount;
        let with = |total| (own <= share.part_at(self.resource, total)).then_some(total + amount);
        if share.pools.total[at].try_update(Relaxed, Relaxed, with).is_err() {
            share.own[at].fetch_sub(amount, Relaxed);
            return Err(share.overloaded(self.resource));
        }
        self.record(amount);
        Ok(())
    }

    /// Returns the total that the grant is part of.
    fn total(&self) -> &AtomicUsize {
        match &self.share.user {
            Some(user) if self.is_overdraft => &user.overdraft,
            _ => &self.share.pools.total[self.resource as usize],
        }
    }

    /// Completes a reservation that the connection and the pool already count.
    fn record(&self, amount: usize) {
        self.amount.fetch_add(amount, Relaxed);
        if let Some(user) = &self.share.user {
            user.held[self.resource as usize].fetch_add(amount, Relaxed);
        }
        if self.resource == Resource::Responses {
            self.share.pools.response_bytes.add(amount.cast_signed() as i64);
        }
    }

    /// Releases everything but `kept`, and returns the released amount.
    pub fn shrink_to(&self, kept: usize) -> usize {
        let amount = self.amount.fetch_min(kept, Relaxed).saturating_sub(kept);
        let Share { pools, user, own, .. } = &*self.share;
        self.total().fetch_sub(amount, Relaxed);
        for held in [own].into_iter().chain(user.as_ref().map(|user| &user.held)) {
            held[self.resource as usize].fetch_sub(amount, Relaxed);
        }
        if self.resource == Resource::Responses {
            pools.response_bytes.sub(amount.cast_signed() as i64);
        }
        amount
    }
}

impl Drop for Grant {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}

#[cfg(test)]
pub mod tests {
    use super::Resource::{Calls, Requests, Responses, Streams};
    use super::*;

    /// Returns pools that all have this size.
    pub fn pools(max: usize) -> Arc<Pools> {
        Pools::new(Sizes::all(max), IntGauge::new("response_bytes", "Not registered.").unwrap())
    }

    /// Lets `count` connections reserve `unit` in turn, until all of them are rejected.
    fn fill(
        pools: &Arc<Pools>,
        user: Option<&str>,
        count: usize,
        resource: Resource,
        unit: usize,
    ) -> Vec<Grant> {
        let grants: Vec<Grant> = (0..count).map(|_| pools.share(user, None).empty_grant(resource)).collect();
        while grants.iter().filter(|grant| grant.try_add(unit).is_ok()).count() > 0 {}
        grants
    }

    fn sum(grants: &[Grant]) -> usize {
        grants.iter().map(Grant::amount).sum()
    }

    #[test]
    fn greedy_connections_leave_a_fair_share() {
        for hogs in [1, 2, 9, 99] {
            let (pools, parts) = (pools(100_000), Calls.parts());
            let held = fill(&pools, None, hogs, Calls, 10);
            let (free, fair) = (100_000 - sum(&held), 100_000 * parts / (hogs + parts));
            assert!(free.abs_diff(fair) <= fair / 5 + 50, "{hogs} connections leave {free}, not {fair}");
            // A new connection can still reserve a part of its share.
            pools.share(None, None).reserve(Calls, fair / parts / 2).unwrap();
            drop(held);
            assert_eq!(pools.share(None, None).part(Calls), 100_000 / parts);
        }
    }

    #[test]
    fn a_user_with_many_connections_leaves_room_for_others_in_every_pool() {
        for resource in [Calls, Streams, Requests, Responses] {
            for (name, limit) in [("guest", 56_250), (ANONYMOUS, 18_750)] {
                let pools = pools(100_000);
                let held = fill(&pools, Some(name), 200, resource, 10);
                assert!((limit * 9 / 10..=limit).contains(&sum(&held)), "{name}: {}", sum(&held));
                pools.share(Some("app"), None).reserve(resource, 4000).unwrap();
                // A new connection of the same user gets a share, too.
                pools.share(Some(name), None).reserve(resource, 10).unwrap();
                let shortages = pools.shortages();
                let [Problem { message, .. }] = &shortages[..] else { panic!("{shortages:?}") };
                assert!(message.contains(name) && message.contains(resource.name()), "{message}");
                drop(held);
                assert_eq!(pools.shortages(), []);
            }
        }
    }

    #[test]
    fn responses_beyond_the_share_of_a_user_take_nothing_from_others() {
        let pools = pools(100_000);
        let (_held, guest) =
            (fill(&pools, Some("guest"), 200, Responses, 10), pools.share(Some("guest"), None));
        let unchecked: Vec<Grant> = (0..100).map(|_| guest.reserve_unchecked(Responses, 1000)).collect();
        let app = pools.share(Some("app"), None);
        app.reserve(Responses, 4000).unwrap();
        assert_eq!((guest.is_overdrawn(), guest.part(Responses), app.is_overdrawn()), (true, 0, false));
        drop(unchecked);
        assert!(!guest.is_overdrawn());
    }

    #[test]
    fn one_busy_connection_is_no_problem() {
        for user in [None, Some("app"), Some(ANONYMOUS)] {
            let pools = pools(100_000);
            let _held = fill(&pools, user, 1, Calls, 10);
            assert_eq!(pools.shortages(), [], "{user:?}");
        }
        let open = pools(100_000);
        let _held = fill(&open, None, 100, Calls, 10);
        assert_eq!(open.shortages().len(), 1);
    }

    #[test]
    fn small_requests_fit_after_many_connections_took_large_ones() {
        for user in [None, Some("app")] {
            let pools = pools(256 << 20);
            let _held: Vec<_> = (0..1000).map(|_| fill(&pools, user, 1, Requests, 3 << 20)).collect();
            pools.share(user.and(Some("other")), None).reserve(Requests, 2 << 20).unwrap();
        }
    }

    #[test]
    fn a_small_response_fits_after_others_have_overfilled_the_pool() {
        let pools = pools(256 << 20);
        let _held = pools.share(None, None).reserve_unchecked(Responses, 257 << 20);
        let share = pools.share(None, None);
        let _small = share.reserve(Responses, 4096).unwrap();
        share.check_room(Responses, 1).unwrap_err();
    }

    #[test]
    fn users_leave_a_reserve_to_nodes_and_administrators() {
        let pools = pools(1000);
        let _held: Vec<_> =
            (0..100).map(|user| fill(&pools, Some(&user.to_string()), 10, Calls, 1)).collect();
        pools.share(Some("late"), None).reserve(Calls, 1).unwrap_err();
        pools.share(None, None).reserve(Calls, 60).unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn the_pauses_of_a_user_add_up_and_delay_no_other_user() {
        let (pools, now) = (pools(10), Instant::now());
        let shares: Vec<_> = (0..1000).map(|_| pools.share(Some("guest"), None)).collect();
        let pauses: Vec<_> = shares.iter().map(|share| share.pause_after_refusal().unwrap() - now).collect();
        assert_eq!((pauses[9], pauses[999]), (10 * REFUSAL_PAUSE, REFUSAL_PAUSE_MAX));
        assert_eq!(pools.share(Some("app"), None).pause_after_refusal(), Some(now + REFUSAL_PAUSE));
        assert_eq!(pools.share(None, None).pause_after_refusal(), None);
    }

    #[test]
    fn refused_amounts_are_not_counted() {
        let pools = pools(40);
        let share = pools.share(None, None);
        let six = share.reserve(Responses, 6).unwrap();
        let expected =
            "6 of 40 bytes for unread responses are in use: 6 on this connection, whose share is currently 8";
        assert_eq!(share.check_room(Responses, 3).unwrap_err().message, expected);
        assert_eq!(six.try_add(3).unwrap_err().reason, Reason::Overloaded);
        let unchecked = share.reserve_unchecked(Responses, 100);
        assert_eq!((share.own(Responses), pools.response_bytes.get()), (106, 106));
        assert_eq!((unchecked.shrink_to(30), share.own(Responses)), (70, 36));
        drop((six, unchecked));
        assert_eq!((share.is_in_use(), share.part(Responses), pools.response_bytes.get()), (false, 10, 0));
    }
}

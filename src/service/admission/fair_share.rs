//! Divides a port's resources fairly among its connections.
//!
//! With only a global limit, one client could take all resources and keep them. Therefore, a connection may only hold a
//! fraction of the resources that are still free ("dynamic thresholds", Choudhury and Hahne, 1998).
//!
//! If this fraction is a quarter, a single greedy connection gets a fifth of the total. N greedy connections that start
//! together get 1/(N+4) each, and 4/(N+4) stay free for new connections. Resources are never revoked. If greedy
//! connections start one after another, each of them takes a fifth of the remainder, so large requests are rejected
//! long before small ones.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use prometheus::IntGauge;
use tokio::sync::Semaphore;

use super::caller::LastSession;
use super::response::{Lingering, ResponseMemory};
use crate::limits::{PIPELINES_PER_CONNECTION_MAX, PROBE_BYTES_MAX, PROBES_PER_CONNECTION_MAX};
use crate::service::server::connection::Remote;
use crate::service::server::grpc::Options;
use crate::service::server::listen::Replaceable;

/// A resource that is limited per port.
#[derive(Debug, Clone)]
pub(super) struct Pool {
    total: Arc<AtomicUsize>,
    max: usize,
    /// A connection may hold `1 / parts` of the free amount.
    parts: usize,
}

/// One connection's share of a pool.
#[derive(Debug, Clone)]
pub(in crate::service) struct Share(Arc<ShareState>);

#[derive(Debug)]
struct ShareState {
    pool: Pool,
    own: AtomicUsize,
}

/// An amount that is reserved from a share. It is released when the grant is dropped.
#[derive(Debug)]
pub(in crate::service) struct Grant {
    share: Share,
    amount: AtomicUsize,
}

/// Error for a reservation that would exceed the connection's share.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::service) struct QuotaExceeded {
    /// The amount that all connections hold together.
    pub total: usize,
    /// The amount that this connection holds.
    pub own: usize,
    /// The amount that this connection may currently hold.
    pub part: usize,
    pub max: usize,
}

impl Pool {
    /// Creates a pool of `max` units. A connection may hold `1 / parts` of the free units.
    pub fn new(max: usize, parts: usize) -> Pool {
        Pool { total: Arc::default(), max, parts }
    }

    /// Checks that a connection may reserve `more` units. It already holds `own` units, and all connections together
    /// hold `total` units.
    fn check_room(&self, own: usize, more: usize, total: usize) -> Result<(), QuotaExceeded> {
        let (max, part) = (self.max, self.max.saturating_sub(total) / self.parts);
        match own.saturating_add(more) <= part {
            true => Ok(()),
            false => Err(QuotaExceeded { total, own, part, max }),
        }
    }

    /// Returns the same pool without its reserve, for connections from clients.
    fn without_reserve(&self) -> Pool {
        Pool { max: self.max - self.max / RESERVE_PARTS, ..self.clone() }
    }

    /// Creates a share for a new connection.
    pub fn share(&self) -> Share {
        Share(Arc::new(ShareState { pool: self.clone(), own: AtomicUsize::new(0) }))
    }
}

impl Share {
    /// Checks that the connection may reserve `more` units, without reserving them.
    ///
    /// # Errors
    /// Returns an error if the connection has used up its share or would exceed it.
    pub fn check_room(&self, more: usize) -> Result<(), QuotaExceeded> {
        let pool = &self.0.pool;
        pool.check_room(self.0.own.load(Ordering::Relaxed), more, pool.total.load(Ordering::Relaxed))
    }

    /// Creates an empty grant, which can be extended later.
    pub fn empty_grant(&self) -> Grant {
        Grant { share: self.clone(), amount: AtomicUsize::new(0) }
    }

    /// Reserves `amount` if the connection's share is large enough.
    ///
    /// # Errors
    /// Returns an error if the share is too small.
    pub fn reserve(&self, amount: usize) -> Result<Grant, QuotaExceeded> {
        let grant = self.empty_grant();
        grant.try_add(amount).map(|()| grant)
    }

    /// Reserves `amount` regardless of the limit.
    pub fn reserve_unchecked(&self, amount: usize) -> Grant {
        let grant = self.empty_grant();
        grant.add_unchecked(amount);
        grant
    }

    #[cfg(test)]
    pub fn total(&self) -> usize {
        self.0.pool.total.load(Ordering::Relaxed)
    }
}

impl Grant {
    /// Extends the grant regardless of the limit.
    fn add_unchecked(&self, amount: usize) {
        self.amount.fetch_add(amount, Ordering::Relaxed);
        self.share.0.own.fetch_add(amount, Ordering::Relaxed);
        self.share.0.pool.total.fetch_add(amount, Ordering::Relaxed);
    }

    /// Returns the reserved amount.
    pub fn amount(&self) -> usize {
        self.amount.load(Ordering::Relaxed)
    }

    /// Releases the whole grant and returns its amount.
    pub fn release(&self) -> usize {
        let amount = self.amount.swap(0, Ordering::Relaxed);
        self.subtract(amount);
        amount
    }

    fn subtract(&self, amount: usize) {
        self.share.0.own.fetch_sub(amount, Ordering::Relaxed);
        self.share.0.pool.total.fetch_sub(amount, Ordering::Relaxed);
    }

    /// Extends the grant by `amount` if the connection's share is large enough. If two concurrent calls would fit
    /// individually but not together, at most one of them succeeds. A rejected call does not reduce the amount that
    /// other connections can reserve.
    ///
    /// # Errors
    /// Returns an error if the share is too small.
    pub fn try_add(&self, amount: usize) -> Result<(), QuotaExceeded> {
        let ShareState { pool, own } = &*self.share.0;
        let had = own.fetch_add(amount, Ordering::Relaxed);
        let with = |total| pool.check_room(had, amount, total).is_ok().then_some(total + amount);
        match pool.total.fetch_update(Ordering::Relaxed, Ordering::Relaxed, with) {
            Ok(_) => {
                self.amount.fetch_add(amount, Ordering::Relaxed);
                Ok(())
            }
            Err(total) => {
                own.fetch_sub(amount, Ordering::Relaxed);
                pool.check_room(had, amount, total)
            }
        }
    }
}

impl Drop for Grant {
    fn drop(&mut self) {
        self.release();
    }
}

/// A connection may hold `1 / PARTS` of the free amount.
const PARTS: usize = 4;

/// `1 / RESERVE_PARTS` of each pool is reserved for other nodes and the administrators of this machine. Otherwise, an
/// administrator could not revoke the token of a client that uses up everything. Without TLS, a node can't distinguish
/// clients from other nodes, so there is no reserve.
const RESERVE_PARTS: usize = 4;

/// The resources that all connections of a port share.
#[derive(Debug)]
pub(in crate::service) struct Pools {
    calls: Pool,
    requests: Pool,
    scans: Pool,
    responses: Pool,
    response_bytes: IntGauge,
}

impl Pools {
    /// Creates the pools for a port. `response_bytes` is the gauge for the memory that responses use, in bytes.
    pub fn new(options: &Options, response_bytes: IntGauge) -> Pools {
        Pools {
            calls: Pool::new(options.calls_max, PARTS),
            requests: Pool::new(options.request_bytes_max, PARTS),
            // A connection may reserve all free scan slots, because a connection from another node carries scans for
            // all of that node's clients. Every scan has a deadline, so no client can block the others indefinitely.
            scans: Pool::new(options.scans_max, 1),
            responses: Pool::new(options.response_bytes_max, PARTS),
            response_bytes,
        }
    }

    /// Creates the state for a connection. If `replaceable` is set, the server may close the connection to make room
    /// for others until the client sends a valid token.
    pub fn connection(&self, remote: Remote, replaceable: Option<Replaceable>) -> Arc<Connection> {
        let is_client = matches!(remote, Remote::Client(_) | Remote::Anonymous);
        let share = |pool: &Pool| match is_client {
            true => pool.without_reserve().share(),
            false => pool.share(),
        };
        // A connection may hold only as much as remains free, so even a pool's sole user gets just half of it. Double
        // the size to compensate.
        let own = |max: usize| Pool::new(2 * max, 1).share();
        Arc::new(Connection {
            remote,
            replaceable: Mutex::new(replaceable),
            last_session: LastSession::default(),
            calls: share(&self.calls),
            requests: share(&self.requests),
            probes: own(PROBES_PER_CONNECTION_MAX),
            probe_bytes: own(PROBE_BYTES_MAX),
            probe_memory: ResponseMemory::new(self.response_bytes.clone(), own(PROBE_BYTES_MAX)),
            scans: share(&self.scans),
            response_memory: ResponseMemory::new(self.response_bytes.clone(), share(&self.responses)),
            lingering: Arc::default(),
            pipelines: Arc::new(Semaphore::new(PIPELINES_PER_CONNECTION_MAX)),
        })
    }
}

/// Who opened a connection, and the resources that it holds.
#[derive(Debug)]
pub(in crate::service) struct Connection {
    pub remote: Remote,
    /// `None` once the client has sent a valid token, or if it needs none.
    replaceable: Mutex<Option<Replaceable>>,
    pub last_session: LastSession,
    /// The number of in-flight calls.
    pub calls: Share,
    /// The total size of in-flight requests, in bytes.
    pub requests: Share,
    /// The number of health checks and reflection calls in flight.
    pub probes: Share,
    /// The total request size of these calls, in bytes.
    pub probe_bytes: Share,
    /// The memory for the responses to these calls.
    pub probe_memory: ResponseMemory,
    pub scans: Share,
    pub response_memory: ResponseMemory,
    pub lingering: Arc<Lingering>,
    /// One permit per pipeline.
    pub pipelines: Arc<Semaphore>,
}

impl Connection {
    /// Records that the client has sent a valid token. From now on, the server does not close the connection to make
    /// room for others.
    pub fn keep(&self) {
        *self.replaceable.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn greedy_connections_leave_a_fair_share() {
        for (hogs, parts) in [1, 2, 9, 99].into_iter().flat_map(|hogs| [(hogs, 1), (hogs, 4)]) {
            let pool = Pool::new(100_000, parts);
            let hold: Vec<(Share, Grant)> =
                (0..hogs).map(|_| pool.share()).map(|one| (one.clone(), one.empty_grant())).collect();
            let more =
                |(share, grant): &(Share, Grant)| share.check_room(10).is_ok() && grant.try_add(10).is_ok();
            while hold.iter().filter(|one| more(one)).count() > 0 {}
            let free = 100_000 - pool.share().total();
            let fair = 100_000 * parts / (hogs + parts);
            assert!(
                free.abs_diff(fair) <= fair / 5 + 50,
                "{hogs} greedy connections leave {free} free; a fair share is {fair}"
            );
            // A new connection can still reserve a part of its share.
            pool.share().reserve(fair / parts / 2).unwrap();
            drop(hold);
            assert_eq!(pool.share().total(), 0);
        }
    }

    #[test]
    fn small_requests_fit_after_many_connections_took_large_ones() {
        let pool = Pool::new(256 << 20, PARTS);
        let mut held = Vec::new();
        for hog in (0..1000).map(|_| pool.share()) {
            held.extend(std::iter::from_fn(|| hog.reserve(3 << 20).ok()));
        }
        pool.share().reserve(2 << 20).unwrap();
    }

    #[test]
    fn clients_leave_a_reserve_to_nodes_and_administrators() {
        let response_bytes = IntGauge::new("response_bytes", "Not registered.").unwrap();
        let pools = Pools::new(&Options { calls_max: 1000, ..Options::default() }, response_bytes);
        let mut held = Vec::new();
        for _ in 0..1000 {
            let client = pools.connection(Remote::Client(None), None);
            held.extend(std::iter::from_fn(|| client.calls.reserve(1).ok()));
        }
        pools.connection(Remote::Anonymous, None).calls.reserve(1).unwrap_err();
        for remote in [Remote::Node, Remote::Local(0)] {
            pools.connection(remote, None).calls.reserve(60).unwrap();
        }
    }

    #[test]
    fn refused_amounts_are_not_counted() {
        let share = Pool::new(10, 1).share();
        let six = share.reserve(6).unwrap();
        assert_eq!(share.check_room(5), Err(QuotaExceeded { total: 6, own: 6, part: 4, max: 10 }));
        assert!(share.reserve(5).is_err());
        assert_eq!(share.total(), 6);
        let other = share.0.pool.share();
        other.reserve(4).unwrap();
        let refused = other.empty_grant();
        assert_eq!(refused.try_add(5), Err(QuotaExceeded { total: 6, own: 0, part: 4, max: 10 }));
        assert_eq!(share.total(), 6);
        let unchecked = share.reserve_unchecked(100);
        assert_eq!(share.total(), 106);
        drop((six, refused, unchecked));
        assert_eq!(share.total(), 0);
    }
}

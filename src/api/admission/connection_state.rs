//! What the server knows about a connection: its users, their shares, and whether it has to end.
//!
//! On a secured node, a client is a *stranger* until it sends a valid token. A stranger has no share of the port's pools.
//! Instead, it has a small budget of its own.

use std::net::SocketAddr;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use rushkv_protocol::token::TokenHash;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::Instant;

use super::authenticator::LastSession;
use super::response::Lingering;
use crate::api::listen::Replaceable;
use crate::budget::fair_share::{Grant, Pools, Resource, Share};
use crate::error::Result;
use crate::limits::{
    CALL_BYTES, HEADER_BYTES_MAX, PIPELINES_PER_CONNECTION_MAX, PROBES_PER_CONNECTION_MAX,
    STRANGER_BYTES_MAX, STRANGER_PROBES_MAX, STRANGER_REFUSALS_MAX,
};

const READ_STEP_BYTES: usize = 256 * 1024;

/// Who opened a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::api) enum Remote {
    /// Another node, which has proved that it has the cluster secret.
    Node,
    /// A client that uses TLS.
    Client,
    /// A client that can't use TLS, on the port that is reserved for such clients.
    Anonymous,
    /// A program on the same machine that uses the Unix socket, with the ID of its user.
    Local(u32),
    /// Like [`Remote::Local`], on the socket for backups.
    LocalBackup(u32),
    /// A client or a node that does not use TLS. Since it may be a node, all calls are allowed. A secured node does not
    /// accept such connections.
    Unknown,
}

/// Who opened a connection, and the resources that it holds.
#[derive(Debug)]
pub(in crate::api) struct Connection {
    pub remote: Remote,
    /// The address of the client. `None` for the Unix socket.
    pub address: Option<SocketAddr>,
    pools: Arc<Pools>,
    is_stranger: AtomicBool,
    /// What is left of a stranger's budget. Input and rejected calls use it up.
    budget: AtomicUsize,
    /// How many more bytes are read in small steps, because a call was rejected.
    slow_bytes: AtomicUsize,
    paused_until: Mutex<Option<Instant>>,
    /// `None` once the client has sent a valid token, or if it needs none.
    replaceable: Mutex<Option<Replaceable>>,
    pub last_session: LastSession,
    users: Mutex<Vec<User>>,
    /// For callers that need no token.
    pub share: Arc<Share>,
    probes: OnceLock<Arc<Share>>,
    pub lingering: Arc<Lingering>,
    /// One permit per pipeline.
    pub pipelines: Arc<Semaphore>,
    /// The number of bytes that were read. Receivers are only notified once per [`READ_STEP_BYTES`].
    pub read_bytes: watch::Sender<usize>,
    /// Notified when a stranger has spent its budget.
    pub over_budget: Notify,
    /// Notified when so many response headers are queued that the connection must be closed immediately.
    pub overflow: Notify,
}

/// A user who has made calls on a connection. Only proxies have more than one.
#[derive(Debug)]
struct User {
    name: String,
    /// The token that the user sent last. The user `anonymous` has none.
    token: Option<TokenHash>,
    share: Arc<Share>,
    _connection: Grant,
}

impl Connection {
    /// Creates the state of a connection. `replaceable` is dropped when a stranger sends a valid token.
    pub fn new(
        pools: &Arc<Pools>,
        (remote, address): (Remote, Option<SocketAddr>),
        is_stranger: bool,
        replaceable: Option<Replaceable>,
    ) -> Arc<Connection> {
        Arc::new(Connection {
            remote,
            address,
            pools: pools.clone(),
            is_stranger: AtomicBool::new(is_stranger),
            budget: AtomicUsize::new(STRANGER_BYTES_MAX),
            slow_bytes: AtomicUsize::new(0),
            paused_until: Mutex::default(),
            replaceable: Mutex::new(replaceable),
            last_session: LastSession::default(),
            users: Mutex::default(),
            share: pools.share(None, address),
            probes: OnceLock::new(),
            lingering: Arc::default(),
            pipelines: Arc::new(Semaphore::new(PIPELINES_PER_CONNECTION_MAX)),
            read_bytes: watch::Sender::new(0),
            over_budget: Notify::new(),
            overflow: Notify::new(),
        })
    }

    pub fn is_stranger(&self) -> bool {
        self.is_stranger.load(Relaxed)
    }

    /// Records that the client has sent a valid token. From now on, the server does not close the connection to make
    /// room for others.
    pub fn trust(&self) {
        self.is_stranger.store(false, Relaxed);
        *self.replaceable.lock() = None;
    }

    /// Returns whether the server reads the connection in small steps, and serves others in between. This applies to
    /// strangers, and after a rejected call.
    pub fn is_read_slowly(&self) -> bool {
        self.is_stranger() || self.slow_bytes.load(Relaxed) > 0
    }

    /// Returns until when the server reads nothing, if calls were rejected since this was last called.
    pub fn take_pause(&self) -> Option<Instant> {
        self.paused_until.lock().take()
    }

    /// Records that the server has read `bytes`.
    pub fn count_input(&self, bytes: usize) {
        self.slow_bytes.store(self.slow_bytes.load(Relaxed).saturating_sub(bytes), Relaxed);
        self.read_bytes.send_if_modified(|total| {
            std::mem::replace(total, *total + bytes) / READ_STEP_BYTES != *total / READ_STEP_BYTES
        });
        self.spend(bytes);
    }

    /// Charges a stranger's budget.
    fn spend(&self, bytes: usize) {
        let rest = |budget: usize| (budget > 0).then_some(budget.saturating_sub(bytes));
        if self.is_stranger() && self.budget.try_update(Relaxed, Relaxed, rest).is_ok_and(|had| had <= bytes)
        {
            self.over_budget.notify_one();
        }
    }

    /// Records a rejected call, and returns the share that the error counts towards.
    pub fn refuse(&self) -> Arc<Share> {
        if !self.is_stranger() {
            let share = self.last_session.share().unwrap_or_else(|| self.share.clone());
            self.slow_down(&share);
            if let Some(traffic) = share.traffic.get() {
                traffic.refuse();
            }
            return share;
        }
        self.spend(STRANGER_BYTES_MAX / STRANGER_REFUSALS_MAX);
        self.probes().clone()
    }

    /// Reads the next calls slowly, because one of `share` was rejected.
    pub fn slow_down(&self, share: &Share) {
        self.slow_bytes.store(HEADER_BYTES_MAX as usize, Relaxed);
        *self.paused_until.lock() = share.pause_after_refusal();
    }

    /// Returns the share for health checks.
    pub fn probes(&self) -> &Arc<Share> {
        self.probes.get_or_init(|| {
            let calls = if self.is_stranger() { STRANGER_PROBES_MAX } else { PROBES_PER_CONNECTION_MAX };
            self.pools.private_share(calls, 2 * calls * CALL_BYTES, self.address)
        })
    }

    /// Returns the share of a user who has sent `token`.
    ///
    /// # Errors
    /// Returns an error if the user is new on this connection, and already has too many others.
    pub fn share_of(&self, name: &str, token: Option<TokenHash>) -> Result<Arc<Share>> {
        let mut users = self.users.lock();
        if let Some(user) = users.iter_mut().find(|user| user.name == name) {
            user.token = token;
            return Ok(user.share.clone());
        }
        let share = self.pools.share(Some(name), self.address);
        let _connection = share.reserve(Resource::Connections, 1)?;
        users.push(User { name: name.into(), token, share: share.clone(), _connection });
        Ok(share)
    }

    /// Returns whether the connection has to end, because `is_valid` rejects the tokens of its users.
    pub fn is_revoked(&self, is_valid: impl Fn(Option<&TokenHash>) -> bool) -> bool {
        let users = self.users.lock();
        let rejected: Vec<&User> = users.iter().filter(|user| !is_valid(user.token.as_ref())).collect();
        let is_useless = !users.is_empty() && rejected.len() == users.len();
        is_useless || rejected.iter().any(|user| user.share.is_in_use())
    }
}

//! Identifies callers, and decides whether they may use a method. A node looks up users in its own copy of the metadata, so
//! this needs no other node. If that copy may lack a revocation, users get only stale reads.
//!
//! On an open node, everyone has full access, and these checks are skipped.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rushkv_protocol::token::{TokenHash, USER_HEADER, is_same_header};
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::codegen::http::{HeaderMap, HeaderValue, header};

use super::caller::{Caller, NO_TOKEN};
use super::connection_state::{Connection, Remote};
use super::session::Session;
use crate::access::{Action, Method, Right};
use crate::api::ControlPlane;
use crate::budget::fair_share::Share;
use crate::budget::refusal_log;
use crate::error::{Error, Reason, Result, refused};
use crate::meta::{ANONYMOUS, TokenError, TokenIndex};
use crate::metrics;
use crate::runtime::unix_ms;

/// How often to check whether the token of an open connection has expired.
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// A connection's most recent user. Most clients send the same token with every call, so this cache avoids hashing it
/// and looking it up each time.
#[derive(Default)]
pub(in crate::api) struct LastSession(Mutex<Option<(Option<HeaderValue>, Arc<Session>)>>);

impl LastSession {
    /// Returns the share of the last user, if there was one.
    pub fn share(&self) -> Option<Arc<Share>> {
        let last = self.0.lock();
        last.as_ref().map(|(_, session)| session.share.clone())
    }
}

impl fmt::Debug for LastSession {
    /// Omits the header, because it contains the token.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LastSession").finish_non_exhaustive()
    }
}

/// Which calls need a token.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mode {
    /// The node is open: no call needs a token, and tokens are ignored.
    Open,
    /// The cluster is switching to TLS. No call needs a token, but invalid tokens are rejected, so that mistakes are
    /// found before the last step.
    Transition,
    Secured,
}

/// Authenticates the callers of a port, and checks whether they may use a method.
pub(in crate::api) struct Authenticator {
    mode: Mode,
    pub(super) tokens: watch::Receiver<Arc<TokenIndex>>,
    knows_all_tokens: Box<dyn Fn() -> bool + Send + Sync>,
    metrics: Arc<metrics::Grpc>,
}

impl Authenticator {
    pub fn new<N: ControlPlane>(node: Arc<N>, metrics: Arc<metrics::Grpc>) -> Arc<Authenticator> {
        let mode = match node.tls().map(|tls| tls.transition()) {
            None => Mode::Open,
            Some(Some(_)) => Mode::Transition,
            Some(None) => Mode::Secured,
        };
        Arc::new(Authenticator {
            mode,
            tokens: node.tokens(),
            knows_all_tokens: Box::new(move || node.knows_all_tokens()),
            metrics,
        })
    }

    /// Returns whether clients that connect like this are strangers until they send a valid token.
    pub fn needs_token(&self, remote: Remote) -> bool {
        match remote {
            Remote::Client => self.mode == Mode::Secured,
            Remote::Anonymous => self.mode != Mode::Open,
            Remote::Node | Remote::Local(_) | Remote::LocalBackup(_) | Remote::Unknown => false,
        }
    }

    /// Counts a new connection to the plaintext port towards the share of the user `anonymous`, if this user exists.
    /// Returns false if the share is used up.
    pub fn admit_anonymous(self: &Arc<Self>, connection: &Connection) -> bool {
        let has_user = self.tokens.borrow().log_in(None, 0).is_ok();
        !has_user || self.session(None, connection).is_ok()
    }

    /// Identifies the caller.
    ///
    /// # Errors
    /// Returns an error if the caller may not use this method.
    pub fn identify(
        self: &Arc<Self>,
        Method { path, right, .. }: &Method,
        headers: &HeaderMap,
        connection: &Connection,
    ) -> Result<Caller> {
        let (remote, client) = (connection.remote, connection.address);
        // During a transition, nodes may connect without TLS, so they can't prove that they are nodes.
        let may_be_node = matches!(remote, Remote::Node | Remote::Unknown) || self.mode == Mode::Open;
        if !may_be_node && *right == Right::Nodes {
            let message = format!("{path}: only other nodes may send this request");
            return Err(self.refuse("not_a_node", client, Reason::PermissionDenied, message));
        }
        let caller = match (headers.get(header::AUTHORIZATION), remote, self.mode) {
            _ if *right == Right::Anyone => Caller::Unidentified,
            (_, Remote::Node, _) => Caller::Node,
            (_, Remote::Local(user_id), Mode::Open) | (None, Remote::Local(user_id), _) => {
                Caller::LocalAdministrator(user_id)
            }
            (_, Remote::LocalBackup(user_id), _) => Caller::LocalBackup(user_id),
            (_, _, Mode::Open) => Caller::Anyone,
            // Ignore the token: it was sent without encryption, so others may have read it.
            (_, Remote::Anonymous, _) => Caller::User(self.session(None, connection)?),
            (header @ Some(_), ..) => Caller::User(self.session(header, connection)?),
            (None, _, Mode::Transition) if *right != Right::ChangeUsers => Caller::Anyone,
            (None, _, Mode::Transition) => {
                let message = "this node has a secret, so a change of users needs a token; or run the command on a \
                               node, as root and without -s";
                return Err(self.refuse("no_token", client, Reason::Unauthenticated, message.into()));
            }
            (None, ..) => {
                return Err(self.refuse("no_token", client, Reason::Unauthenticated, NO_TOKEN.into()));
            }
        };
        if let Caller::User(session) = &caller {
            session.check_served()?;
            let user = &session.login.user.name;
            if headers.get(USER_HEADER).is_some_and(|expected| expected != user) {
                let message = format!(
                    "the new token belongs to the user {user}, but the client has started as another one; use a token of \
                     the same user, or restart the program"
                );
                return Err(self.refuse("invalid_token", client, Reason::Unauthenticated, message));
            }
        }
        let action = match right {
            Right::Monitor => Action::Monitor,
            Right::Backup => Action::Backup,
            Right::Admin | Right::ChangeUsers => Action::Admin,
            Right::Anyone | Right::AnyUser | Right::Keys | Right::Nodes => return Ok(caller),
        };
        caller.check_action(action)?;
        // Monitoring reads what this node knows, like a stale read, and has to show why the node is cut off.
        if action != Action::Monitor {
            caller.check_not_cut_off()?;
        }
        Ok(caller)
    }

    /// Returns the user whose token is in an `authorization` header. Without a header, this is the user `anonymous`.
    fn session(
        self: &Arc<Self>,
        header: Option<&HeaderValue>,
        connection: &Connection,
    ) -> Result<Arc<Session>> {
        let is_same = |known: &Option<HeaderValue>| match (known, header) {
            (Some(known), Some(header)) => is_same_header(known.as_bytes(), header.as_bytes()),
            (known, header) => known.is_none() && header.is_none(),
        };
        let mut last = connection.last_session.0.lock();
        let token = match (last.as_ref().filter(|(known, _)| is_same(known)), header) {
            (Some((_, session)), _) if session.is_current() => return Ok(session.clone()),
            (Some((_, session)), _) => session.login.token,
            (None, Some(header)) => Some(TokenHash::from_header(header.as_bytes()).ok_or_else(|| {
                let message = "the authorization header must have the form \"Bearer TOKEN\"".to_string();
                self.refuse("invalid_token", connection.address, Reason::Unauthenticated, message)
            })?),
            (None, None) => None,
        };
        let session = self.log_in(token, connection.address, |name| connection.share_of(name, token))?;
        connection.trust();
        *last = Some((header.cloned(), session.clone()));
        Ok(session)
    }

    /// Returns whether a connection has to end, because tokens that were used on it are no longer accepted.
    pub fn is_revoked(&self, connection: &Connection) -> bool {
        let index = self.tokens.borrow().clone();
        connection.is_revoked(|token| index.log_in(token, unix_ms()).is_ok())
    }

    /// Resolves when [`Authenticator::is_revoked`] becomes true.
    pub async fn revoked(&self, connection: &Connection) {
        let mut tokens = self.tokens.clone();
        tokens.mark_unchanged();
        while !self.is_revoked(connection) {
            // An open node never rejects users. If the node is closing, the users no longer change.
            if self.mode == Mode::Open
                || matches!(timeout(EXPIRY_CHECK_INTERVAL, tokens.changed()).await, Ok(Err(_)))
            {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Finds the user of a token, or the user `anonymous`. `share` returns the share of the user with a given name.
    pub(super) fn log_in(
        self: &Arc<Self>,
        token: Option<TokenHash>,
        client: Option<SocketAddr>,
        share: impl FnOnce(&str) -> Result<Arc<Share>>,
    ) -> Result<Arc<Session>> {
        let mut tokens = self.tokens.clone();
        let index = tokens.borrow_and_update().clone();
        let error = match index.log_in(token.as_ref(), unix_ms()) {
            Ok(login) => {
                let share = share(&login.user.name)?;
                return Ok(Session::new(self.clone(), client, share, login, &index, tokens));
            }
            Err(error) => error,
        };
        let may_lag = index.outdated.is_some() || index.cut_off.is_some();
        if error == TokenError::Unknown && (may_lag || !(self.knows_all_tokens)()) {
            let message = "this node does not know the user, who may be new: the node can't reach the leader of \
                           the metadata group, or is catching up, or the cluster is a standby, or waits for the end of a restore";
            return Err(refused(message));
        }
        let Some(token) = token else {
            let message = format!(
                "there is no user for clients without a token; to create it, run: \
                 rushkvctl user add {ANONYMOUS} --no-token --allow RULE"
            );
            return Err(self.refuse("no_token", client, Reason::Unauthenticated, message));
        };
        let (label, problem) = match error {
            TokenError::Unknown => {
                ("invalid_token", "is mistyped, was revoked, or belongs to another cluster")
            }
            TokenError::Expired => ("expired_token", "has expired"),
        };
        // The ID helps to find the token in the audit log.
        let message = format!(
            "the token with the ID {} {problem}; use a current token of the user, or create one with: \
             rushkvctl user rotate NAME --keep",
            token.id()
        );
        Err(self.refuse(label, client, Reason::Unauthenticated, message))
    }

    /// Counts and logs a rejected call, and returns the error for it.
    fn refuse(
        &self,
        label: &'static str,
        client: Option<SocketAddr>,
        reason: Reason,
        message: String,
    ) -> Error {
        self.record_refusal(label, client, &message);
        Error::new(reason, message)
    }

    /// Counts and logs a rejected call. `label` is one of a few fixed strings.
    pub fn record_refusal(&self, label: &'static str, client: Option<SocketAddr>, problem: &str) {
        self.metrics.access_denied(label);
        refusal_log::access_denied(client, problem);
    }
}

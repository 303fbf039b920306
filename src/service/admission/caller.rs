//! Authenticates callers, and checks what they may do.
//!
//! For each call, the [`Authenticator`] decides whether the caller may use the method. The service then checks the
//! keys, after it has decoded the request. A node looks up users in its own copy of the metadata, so authentication
//! works without a leader.
//!
//! On an open node, everyone has full access, and these checks are skipped.

use std::fmt;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use rushkv_client::prefix_end;
use rushkv_client::token::{TokenHash, is_same_header};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tonic::codegen::http::{HeaderValue, Request, header};

use super::fair_share::Connection;
use crate::access::{Action, Right, Rule, Rules, range_prefix, right};
use crate::error::{Error, Reason, Result};
use crate::meta::{ANONYMOUS, Login, TokenError, TokenIndex};
use crate::metrics;
use crate::node::unix_ms;
use crate::service::Backend;
use crate::service::server::connection::Remote;
use crate::transport::FORWARDED;

/// The user name recorded in the audit log for changes made with the cluster secret.
const SECRET_HOLDER: &str = "cluster-secret";

/// Maximum number of bytes of a key that an error shows, or suggests as the prefix of a rule. The whole error has to
/// fit in the response headers.
const SHOWN_KEY_BYTES_MAX: usize = 64;

/// Maximum number of refusals that are logged within [`LOG_INTERVAL`]. The others are only counted.
const LOGGED_MAX: u32 = 100;
const LOG_INTERVAL: Duration = Duration::from_secs(1);

/// How often to check whether the token of an open connection has expired.
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The origin of a call. The dispatcher adds this to every request's extensions.
#[derive(Debug, Clone)]
pub(in crate::service) struct Origin {
    pub connection: Arc<Connection>,
    pub caller: Caller,
}

impl Origin {
    pub fn of<T>(request: &tonic::Request<T>) -> &Origin {
        request.extensions().get().expect("the dispatcher adds the origin to every request")
    }
}

/// The identity of a caller.
#[derive(Debug, Clone)]
pub(in crate::service) enum Caller {
    /// Anyone who can connect to a node that does not require tokens. Has full access.
    Anyone,
    /// Another node, or someone else who has the cluster secret. Has full access.
    Node,
    /// The administrator of this machine, with the ID of the local user. Has full access.
    LocalAdministrator(u32),
    User(Arc<Session>),
    /// A client that was not identified, because its call needs no rights, such as a health check. Has no access to
    /// keys.
    Unidentified,
}

impl Caller {
    /// Returns the caller of a request.
    pub fn of<T>(request: &tonic::Request<T>) -> Caller {
        Origin::of(request).caller.clone()
    }

    /// Returns the name of the caller for the audit log.
    pub fn name(&self) -> String {
        match self {
            Caller::User(session) => session.login.user.name.clone(),
            Caller::LocalAdministrator(id) => format!("uid-{id}"),
            Caller::Node => SECRET_HOLDER.into(),
            Caller::Anyone | Caller::Unidentified => ANONYMOUS.into(),
        }
    }

    /// Returns whether the caller may perform an action in the whole cluster.
    pub fn may(&self, action: Action) -> bool {
        match self {
            Caller::Anyone | Caller::Node | Caller::LocalAdministrator(_) => true,
            Caller::User(session) => session.login.user.rules.allow(action),
            Caller::Unidentified => false,
        }
    }

    /// Checks that the caller may perform an action on a key.
    ///
    /// # Errors
    /// Returns [`Reason::PermissionDenied`] if no rule of the user allows it.
    pub fn check_key(&self, action: Action, key: &[u8]) -> Result<()> {
        self.check(action, |rules| rules.allow_key(action, key), Keys::One(key))
    }

    /// Checks that the caller may perform an action on all keys from `start` (inclusive) to `end` (exclusive). `None`
    /// means unbounded.
    ///
    /// # Errors
    /// Returns [`Reason::PermissionDenied`] if no rule of the user allows it.
    pub fn check_range(&self, action: Action, start: Option<&[u8]>, end: Option<&[u8]>) -> Result<()> {
        self.check(action, |rules| rules.allow_range(action, start, end), Keys::Range(start, end))
    }

    /// Returns an error unless `is_allowed` accepts the user's rules. The error names `keys`.
    fn check(&self, action: Action, is_allowed: impl FnOnce(&Rules) -> bool, keys: Keys<'_>) -> Result<()> {
        let session = match self {
            Caller::Anyone | Caller::Node | Caller::LocalAdministrator(_) => return Ok(()),
            Caller::Unidentified => return Err(Error::new(Reason::Unauthenticated, NO_TOKEN)),
            Caller::User(session) => session,
        };
        match is_allowed(&session.login.user.rules) {
            true => Ok(()),
            false => Err(session.not_allowed(action, keys)),
        }
    }

    /// Updates the user's rules if they have changed since the call began.
    ///
    /// # Errors
    /// Returns an error if the token was revoked or has expired in the meantime.
    pub fn refresh(&mut self) -> Result<()> {
        if let Caller::User(session) = self
            && !session.is_current()
        {
            *session = session.renew()?;
        }
        Ok(())
    }

    /// Returns a future that resolves to an error when the caller's token is no longer accepted or the user's rules
    /// change. Returns `None` if this caller's rights never change.
    pub fn revoked(&self) -> Option<BoxFuture<'static, Error>> {
        match self {
            Caller::User(session) => Some(session.clone().ended().boxed()),
            _ => None,
        }
    }

    /// Returns the credential that this caller's rights depend on, if any. `stopping` becomes true when the connection
    /// must close.
    pub fn credential(&self, stopping: &watch::Receiver<bool>) -> Option<Credential> {
        match self {
            Caller::User(session) => Some(Credential::Token(session.clone())),
            Caller::Node => Some(Credential::Secret(stopping.clone())),
            Caller::Anyone | Caller::LocalAdministrator(_) | Caller::Unidentified => None,
        }
    }
}

/// The credential that authorized a call. It may become invalid while the request is still arriving.
#[derive(Debug)]
pub(in crate::service) enum Credential {
    Token(Arc<Session>),
    /// The cluster secret. The flag becomes true when a secret is removed or the server stops.
    Secret(watch::Receiver<bool>),
}

impl Credential {
    /// Checks that the caller still has the rights it had at the start of the call.
    ///
    /// # Errors
    /// Returns an error if the token is no longer accepted, if the rules of its user have changed, or if the connection
    /// from another node has to end.
    pub fn check(&mut self) -> Result<()> {
        match self {
            Credential::Token(session) if !session.is_current() => *session = session.renew_unchanged()?,
            Credential::Secret(stopping) if *stopping.borrow() => return Err(connection_closing()),
            Credential::Token(_) | Credential::Secret(_) => {}
        }
        Ok(())
    }
}

/// Returns the error for another node's calls on a connection that must close. That node retries the calls.
pub(in crate::service) fn connection_closing() -> Error {
    Error::new(Reason::ShuttingDown, "the node is closing this connection")
}

const NO_TOKEN: &str =
    "the call has no token; to create a user with a token, run: rushkvctl user add NAME --allow RULE";

/// A user who has sent a valid token.
pub(in crate::service) struct Session {
    authenticator: Arc<Authenticator>,
    remote: Remote,
    /// `None` for the user `anonymous`.
    token: Option<TokenHash>,
    login: Login,
    /// Reports a change when `login` may be outdated.
    tokens: watch::Receiver<Arc<TokenIndex>>,
}

impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Session").field("user", &self.login.user.name).finish_non_exhaustive()
    }
}

impl Session {
    fn is_current(&self) -> bool {
        let is_expired = self.login.expires_at.is_some_and(|at| at <= unix_ms());
        // `has_changed` fails if the node is closing, in which case the users no longer change.
        !is_expired && !self.tokens.has_changed().unwrap_or(false)
    }

    /// Looks up the token again.
    fn renew(&self) -> Result<Arc<Session>> {
        self.authenticator.log_in(self.token, self.remote)
    }

    /// Looks up the token again, and fails if the user's rules have changed.
    fn renew_unchanged(&self) -> Result<Arc<Session>> {
        let new = self.renew()?;
        match new.login.user.rules == self.login.user.rules {
            true => Ok(new),
            // The new rules may still allow the call. They are checked when the client retries it.
            false => Err(Error::new(Reason::Unavailable, "the rules of the user have changed; try again")),
        }
    }

    /// Resolves when the token is no longer accepted or the user's rules change.
    async fn ended(self: Arc<Self>) -> Error {
        let mut session = self;
        loop {
            session.outdated().await;
            match session.renew_unchanged() {
                Ok(new) => session = new,
                Err(error) => return error,
            }
        }
    }

    /// Resolves when the users have changed, or when the token has expired.
    async fn outdated(&self) {
        let mut tokens = self.tokens.clone();
        let expired = async {
            match self.login.expires_at {
                Some(at) => sleep(Duration::from_millis(at.saturating_sub(unix_ms()))).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            Ok(()) = tokens.changed() => {}
            () = expired => {}
        }
    }

    fn not_allowed(&self, action: Action, keys: Keys<'_>) -> Error {
        let user = &self.login.user.name;
        let problem = |keys: &str| match action {
            Action::Read => format!("the user {user} may not read {keys}"),
            Action::Write => format!("the user {user} may not write {keys}"),
            Action::Monitor => format!("the user {user} may not read the state of the cluster"),
            Action::Admin => format!("the user {user} may not administer the cluster"),
        };
        // Don't log the key: readers of the log may not be allowed to see it.
        self.authenticator.record_refusal("not_allowed", self.remote.address(), &problem("a requested key"));
        let problem = problem(&keys.describe());
        let rule = quote(&Rule::new(action, shortened(keys.prefix())).text());
        let message = format!("{problem}; to allow it, run: rushkvctl user allow {user} --add {rule}");
        Error::new(Reason::PermissionDenied, message)
    }
}

/// The keys that a call accesses.
#[derive(Debug, Clone, Copy)]
enum Keys<'a> {
    One(&'a [u8]),
    /// The start (inclusive) and the end (exclusive). `None` means unbounded.
    Range(Option<&'a [u8]>, Option<&'a [u8]>),
}

impl<'a> Keys<'a> {
    /// Returns the longest prefix that a rule can have and still allow these keys.
    fn prefix(self) -> &'a [u8] {
        match self {
            Keys::One(key) => key,
            Keys::Range(start, end) => range_prefix(start, end),
        }
    }

    /// Names the keys for an error.
    fn describe(self) -> String {
        let show = |key: &[u8]| match key.len() > SHOWN_KEY_BYTES_MAX {
            true => format!("{}... ({} bytes)", quote(shortened(key)), key.len()),
            false => quote(key),
        };
        match self {
            Keys::One(key) => format!("the key {}", show(key)),
            Keys::Range(None, None) => "all keys".to_string(),
            Keys::Range(Some(start), end) if prefix_end(start).as_deref() == end => {
                format!("all keys with the prefix {}", show(start))
            }
            Keys::Range(Some(start), Some(end)) => format!("all keys from {} to {}", show(start), show(end)),
            Keys::Range(Some(start), None) => format!("all keys from {} onwards", show(start)),
            Keys::Range(None, Some(end)) => format!("all keys before {}", show(end)),
        }
    }
}

/// Returns the part of a key that fits in an error.
fn shortened(key: &[u8]) -> &[u8] {
    &key[..key.len().min(SHOWN_KEY_BYTES_MAX)]
}

/// Quotes an argument of a command for a shell.
fn quote(text: &[u8]) -> String {
    let is_printable = |letter: char| !letter.is_control() && letter != '\'';
    match std::str::from_utf8(text) {
        Ok(text) if text.chars().all(is_printable) => format!("'{text}'"),
        _ => format!("$'{}'", text.escape_ascii()),
    }
}

/// A connection's most recent user. Most clients send the same token with every call, so this cache avoids hashing it
/// and looking it up each time.
#[derive(Default)]
pub(in crate::service) struct LastSession(Mutex<Option<(Option<HeaderValue>, Arc<Session>)>>);

impl LastSession {
    /// Returns the token of the last user, if there was one. The user `anonymous` has none.
    fn token(&self) -> Option<Option<TokenHash>> {
        let last = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        last.as_ref().map(|(_, session)| session.token)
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
pub(in crate::service) struct Authenticator {
    mode: Mode,
    tokens: watch::Receiver<Arc<TokenIndex>>,
    knows_all_tokens: Box<dyn Fn() -> bool + Send + Sync>,
    metrics: Arc<metrics::Grpc>,
    log_limit: Mutex<LogLimit>,
}

impl Authenticator {
    pub fn new<N: Backend>(node: Arc<N>, metrics: Arc<metrics::Grpc>) -> Arc<Authenticator> {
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
            log_limit: Mutex::default(),
        })
    }

    /// Identifies the caller.
    ///
    /// # Errors
    /// Returns an error if the caller may not use this method.
    pub fn identify<B>(self: &Arc<Self>, request: &Request<B>, connection: &Connection) -> Result<Caller> {
        let remote = connection.remote;
        match (remote, self.mode) {
            (Remote::Node, _) => return Ok(Caller::Node),
            (Remote::Local(user_id), Mode::Open) => return Ok(Caller::LocalAdministrator(user_id)),
            (_, Mode::Open) => return Ok(Caller::Anyone),
            (_, Mode::Transition | Mode::Secured) => {}
        }
        let (path, headers) = (request.uri().path(), request.headers());
        let Some(right) = right(path) else {
            return Err(Error::new(Reason::Unimplemented, format!("this server has no method {path:?}")));
        };
        // During a transition, nodes may connect without TLS, so they can't prove that they are nodes.
        let may_be_node = remote == Remote::Unknown;
        if !may_be_node && (right == Right::Nodes || headers.contains_key(FORWARDED)) {
            let message = format!("{path}: only other nodes may send this request");
            return Err(self.refuse("not_a_node", remote, Reason::PermissionDenied, message));
        }
        if right == Right::Anyone {
            return Ok(Caller::Unidentified);
        }
        let caller = match (headers.get(header::AUTHORIZATION), remote, self.mode) {
            // Ignore the token: it was sent without encryption, so others may have read it.
            (_, Remote::Anonymous, _) => Caller::User(self.session(None, connection)?),
            (header @ Some(_), ..) => Caller::User(self.session(header, connection)?),
            (None, Remote::Local(user_id), _) => Caller::LocalAdministrator(user_id),
            (None, _, Mode::Transition) => Caller::Anyone,
            (None, ..) => {
                return Err(self.refuse("no_token", remote, Reason::Unauthenticated, NO_TOKEN.into()));
            }
        };
        if let Right::Cluster(action) = right {
            caller.check(action, |rules| rules.allow(action), Keys::Range(None, None))?;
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
        let mut last = connection.last_session.0.lock().unwrap_or_else(PoisonError::into_inner);
        let token = match (last.as_ref().filter(|(known, _)| is_same(known)), header) {
            (Some((_, session)), _) if session.is_current() => return Ok(session.clone()),
            (Some((_, session)), _) => session.token,
            (None, Some(header)) => Some(TokenHash::from_header(header.as_bytes()).ok_or_else(|| {
                let message = "the authorization header must have the form \"Bearer TOKEN\"".to_string();
                self.refuse("invalid_token", connection.remote, Reason::Unauthenticated, message)
            })?),
            (None, None) => None,
        };
        let session = self.log_in(token, connection.remote)?;
        connection.keep();
        *last = Some((header.cloned(), session.clone()));
        Ok(session)
    }

    /// Returns a future that resolves when the token last used on a connection is no longer accepted. At that point,
    /// the connection is useless to the client but still counts towards the limit.
    pub fn user_rejected(self: &Arc<Self>, connection: &Arc<Connection>) -> BoxFuture<'static, ()> {
        match self.mode {
            // An open node never rejects users. This future needs no memory, which matters if there are many idle
            // connections.
            Mode::Open => std::future::pending().boxed(),
            Mode::Transition | Mode::Secured => self.clone().watch_user(connection.clone()).boxed(),
        }
    }

    async fn watch_user(self: Arc<Self>, connection: Arc<Connection>) {
        let mut tokens = self.tokens.clone();
        loop {
            if let Ok(Err(_)) = timeout(EXPIRY_CHECK_INTERVAL, tokens.changed()).await {
                // The node is closing, so the users no longer change.
                return std::future::pending().await;
            }
            let token = connection.last_session.token();
            if token.is_some_and(|token| find(&tokens.borrow(), token.as_ref()).is_err()) {
                return;
            }
        }
    }

    /// Finds the user of a token, or the user `anonymous`.
    fn log_in(self: &Arc<Self>, token: Option<TokenHash>, remote: Remote) -> Result<Arc<Session>> {
        let mut tokens = self.tokens.clone();
        let index = tokens.borrow_and_update().clone();
        let error = match find(&index, token.as_ref()) {
            Ok(login) => {
                let authenticator = self.clone();
                return Ok(Arc::new(Session { authenticator, remote, token, login, tokens }));
            }
            Err(error) => error,
        };
        if error == TokenError::Unknown && !(self.knows_all_tokens)() {
            let message = "this node does not know the user, who may be new: the node can't reach the leader of \
                           the metadata group, or is catching up";
            return Err(Error::new(Reason::Unavailable, message));
        }
        let Some(token) = token else {
            let message = format!(
                "there is no user for clients without a token; to create it, run: \
                 rushkvctl user add {ANONYMOUS} --no-token --allow RULE"
            );
            return Err(self.refuse("no_token", remote, Reason::Unauthenticated, message));
        };
        let (label, problem) = match error {
            TokenError::Unknown => ("invalid_token", "was revoked, or belongs to another cluster"),
            TokenError::Expired => ("expired_token", "has expired"),
        };
        // The ID helps to find the token in the audit log.
        let message = format!(
            "the token with the ID {} {problem}; to create a new one, run: rushkvctl user rotate NAME",
            token.id()
        );
        Err(self.refuse(label, remote, Reason::Unauthenticated, message))
    }

    /// Counts and logs a rejected call, and returns the error for it.
    fn refuse(&self, label: &'static str, remote: Remote, reason: Reason, message: String) -> Error {
        self.record_refusal(label, remote.address(), &message);
        Error::new(reason, message)
    }

    /// Counts and logs a rejected call. `label` is one of a few fixed strings.
    pub fn record_refusal(&self, label: &'static str, client: Option<SocketAddr>, problem: &str) {
        self.metrics.access_denied(label);
        let mut limit = self.log_limit.lock().unwrap_or_else(PoisonError::into_inner);
        let omitted = limit.admit(Instant::now());
        drop(limit);
        if let Some(omitted) = omitted {
            let client = client.map(tracing::field::display);
            let omitted = (omitted > 0).then_some(omitted);
            tracing::warn!(client, omitted, "call rejected: {problem}");
        }
    }
}

/// Finds the user of a token. Without a token, this is the user `anonymous`.
fn find(index: &TokenIndex, token: Option<&TokenHash>) -> Result<Login, TokenError> {
    match token {
        Some(token) => index.find(token, unix_ms()),
        None => index.anonymous().ok_or(TokenError::Unknown),
    }
}

/// Limits how many refusals are logged.
#[derive(Debug, Default)]
struct LogLimit {
    /// The start of the current interval.
    since: Option<Instant>,
    /// The number of refusals that were logged in the current interval.
    logged: u32,
    /// The number of refusals that were omitted since the last one that was logged.
    omitted: u64,
}

impl LogLimit {
    /// Returns the number of refusals that were omitted before this one, or `None` if this one must be omitted, too.
    fn admit(&mut self, now: Instant) -> Option<u64> {
        if self.since.is_none_or(|since| now >= since + LOG_INTERVAL) {
            (self.since, self.logged) = (Some(now), 0);
        }
        if self.logged == LOGGED_MAX {
            self.omitted += 1;
            return None;
        }
        self.logged += 1;
        Some(std::mem::take(&mut self.omitted))
    }
}

#[cfg(test)]
impl Caller {
    /// Returns a user named `app` with these rules.
    pub fn user(rules: &[&str]) -> Caller {
        let metrics = metrics::Grpc::register(&prometheus::Registry::new()).unwrap();
        let authenticator = Authenticator::new(Arc::new(crate::service::fake::Fake::default()), metrics);
        let rules = Rules(rules.iter().map(|rule| Rule::parse(rule.as_bytes()).unwrap()).collect());
        let user = crate::meta::User { name: "app".into(), rules, tokens: Vec::new() };
        Caller::User(Arc::new(Session {
            remote: Remote::Unknown,
            token: None,
            login: Login { user: Arc::new(user), expires_at: None },
            tokens: authenticator.tokens.clone(),
            authenticator,
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_refusals_is_counted_but_not_logged() {
        let mut limit = LogLimit::default();
        let now = Instant::now();
        let logged = (0..1000).filter(|_| limit.admit(now).is_some()).count();
        assert_eq!(logged, LOGGED_MAX as usize);
        assert_eq!(limit.admit(now + LOG_INTERVAL), Some(900));
        assert_eq!(limit.admit(now + LOG_INTERVAL), Some(0));
    }

    #[test]
    fn errors_name_the_keys_that_were_denied() {
        assert_eq!(Keys::One(b"app/1").describe(), "the key 'app/1'");
        assert_eq!(Keys::One(b"a\n\xff").describe(), r"the key $'a\n\xff'");
        let long = format!("the key '{}'... (4096 bytes)", "k".repeat(SHOWN_KEY_BYTES_MAX));
        assert_eq!(Keys::One(&[b'k'; 4096]).describe(), long);
        for (start, end, expected) in [
            (None, None, "all keys"),
            (Some("app/"), Some("app0"), "all keys with the prefix 'app/'"),
            (Some("a"), Some("c"), "all keys from 'a' to 'c'"),
            (Some("a"), None, "all keys from 'a' onwards"),
            (None, Some("c"), "all keys before 'c'"),
        ] {
            assert_eq!(Keys::Range(start.map(str::as_bytes), end.map(str::as_bytes)).describe(), expected);
        }
    }

    #[test]
    fn suggested_rules_can_be_copied_into_a_shell() {
        assert_eq!(quote(b"read app/*"), "'read app/*'");
        assert_eq!(quote("read ä*".as_bytes()), "'read ä*'");
        assert_eq!(quote(b"read it's\n\xff*"), r"$'read it\'s\n\xff*'");
    }
}

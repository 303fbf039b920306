//! Authenticates callers, and checks what they may do.
//!
//! For each call, the [`Authenticator`] decides whether the caller may use the method. The service then checks the
//! keys, after it has decoded the request. A node looks up users in its own copy of the metadata, so authentication
//! needs no other node. If that copy may lack a revocation, users get only stale reads.
//!
//! On an open node, everyone has full access, and these checks are skipped.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use rushkv_protocol::token::{TokenHash, USER_HEADER, is_same_header};
use rushkv_protocol::{prefix_end, shell};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tonic::codegen::http::{HeaderMap, HeaderValue, header};

use super::connection_state::{Connection, Remote};
use super::origin::Origin;
use crate::access::{Action, Method, Right, Rule, Rules, range_prefix};
use crate::api::ControlPlane;
use crate::budget::fair_share::Share;
use crate::budget::refusal_log;
use crate::error::{EXCERPT_BYTES_MAX, Error, Reason, Result};
use crate::meta::{ANONYMOUS, Login, TokenError, TokenIndex};
use crate::metrics;
use crate::runtime::unix_ms;

/// How often to check whether the token of an open connection has expired.
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The identity of a caller.
#[derive(Debug, Clone)]
pub(in crate::api) enum Caller {
    /// Anyone who can connect to a node that does not require tokens. Has full access.
    Anyone,
    /// Another node, or someone else who has the cluster secret. Has full access.
    Node,
    /// The administrator of this machine, with the ID of the local user. Has full access.
    LocalAdministrator(u32),
    /// The backup service of this machine, with the ID of the local user. Has only the rule `backup`.
    LocalBackup(u32),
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

    /// Returns the user and its token, if the caller needs one.
    pub fn login(&self) -> Option<&Login> {
        match self {
            Caller::User(session) => Some(&session.login),
            Caller::Anyone
            | Caller::Node
            | Caller::LocalAdministrator(_)
            | Caller::LocalBackup(_)
            | Caller::Unidentified => None,
        }
    }

    /// Returns whether the caller may perform an action in the whole cluster.
    pub fn may(&self, action: Action) -> bool {
        match self {
            Caller::Anyone | Caller::Node | Caller::LocalAdministrator(_) => true,
            Caller::LocalBackup(_) => action == Action::Backup,
            Caller::User(session) => session.login.user.rules.allow(action),
            Caller::Unidentified => false,
        }
    }

    /// Returns whether the caller may read a key. Unlike a check, this logs no refusal.
    pub fn may_read(&self, key: &[u8]) -> bool {
        self.login()
            .map_or_else(|| self.may(Action::Read), |login| login.user.rules.allow_key(Action::Read, key))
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
            Caller::LocalBackup(_) if action == Action::Backup => return Ok(()),
            Caller::LocalBackup(_) => return Err(Error::new(Reason::PermissionDenied, ONLY_BACKUPS)),
            Caller::Unidentified => return Err(Error::new(Reason::Unauthenticated, NO_TOKEN)),
            Caller::User(session) => session,
        };
        match is_allowed(&session.login.user.rules) {
            true => Ok(()),
            false => Err(session.not_allowed(action, keys)),
        }
    }

    /// Checks that the caller may do more than stale reads on this node.
    ///
    /// # Errors
    /// Returns [`Reason::Unavailable`] if the caller is a user, and the node would not have learned of a revocation.
    pub fn check_not_cut_off(&self) -> Result<()> {
        match self {
            Caller::User(session) => session.check_not_cut_off(),
            _ => Ok(()),
        }
    }

    /// Updates the user's rules if they have changed since the call began.
    ///
    /// # Errors
    /// Returns an error if the token was revoked or has expired in the meantime, or if the node serves no users.
    pub fn refresh(&mut self) -> Result<()> {
        let Caller::User(session) = self else { return Ok(()) };
        if !session.is_current() {
            *session = session.renew()?;
        }
        session.check_served()
    }

    /// Returns a future that resolves to an error when the caller's token is no longer accepted or the user's rules
    /// change. Returns `None` if this caller's rights never change.
    pub fn revoked(&self) -> Option<BoxFuture<'static, Error>> {
        match self {
            Caller::User(session) => Some(session.clone().ended().boxed()),
            _ => None,
        }
    }

    /// Returns a future that resolves when the caller's token is no longer accepted, regardless of the user's rules.
    pub fn rejected(&self) -> BoxFuture<'static, ()> {
        let Caller::User(session) = self else { return std::future::pending().boxed() };
        let mut session = session.clone();
        async move {
            loop {
                session.changed().await;
                let Ok(new) = session.renew() else { return };
                session = new;
            }
        }
        .boxed()
    }

    /// Returns the share that the caller's calls on `connection` count towards.
    pub fn share<'a>(&'a self, connection: &'a Connection) -> &'a Arc<Share> {
        match self {
            Caller::User(session) => &session.share,
            Caller::Anyone | Caller::Node | Caller::LocalAdministrator(_) | Caller::LocalBackup(_) => {
                &connection.share
            }
            Caller::Unidentified => connection.probes(),
        }
    }

    /// Returns the credential that this caller's rights depend on, if any. `stopping` becomes true when the connection
    /// must close.
    pub fn credential(&self, stopping: &watch::Receiver<bool>) -> Option<Credential> {
        match self {
            Caller::User(session) => Some(Credential::Token(session.clone())),
            Caller::Node => Some(Credential::Secret(stopping.clone())),
            Caller::Anyone
            | Caller::LocalAdministrator(_)
            | Caller::LocalBackup(_)
            | Caller::Unidentified => None,
        }
    }
}

/// The credential that authorized a call. It may become invalid while the request is still arriving.
#[derive(Debug)]
pub(in crate::api) enum Credential {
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
pub(in crate::api) fn connection_closing() -> Error {
    Error::new(Reason::ShuttingDown, "the node is closing this connection")
}

const ONLY_BACKUPS: &str = "this socket is only for backups; use the socket for administrators, or a token";

const NO_TOKEN: &str =
    "the call has no token; to create a user with a token, run: rushkvctl user add NAME --allow RULE";

/// A user who has sent a valid token.
pub(in crate::api) struct Session {
    authenticator: Arc<Authenticator>,
    client: Option<SocketAddr>,
    share: Arc<Share>,
    pub(super) login: Login,
    /// Why the node serves no users, if that is so.
    outdated: Option<String>,
    /// Why the node serves users only stale reads, if that is so.
    cut_off: Option<String>,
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
        self.authenticator.log_in(self.login.token, self.client, |_| Ok(self.share.clone()))
    }

    /// Fails if the node's users are outdated, so that the token may have been revoked.
    fn check_served(&self) -> Result<()> {
        self.outdated.as_ref().map_or(Ok(()), |why| Err(Error::new(Reason::Unavailable, why)))
    }

    fn check_not_cut_off(&self) -> Result<()> {
        self.cut_off.as_ref().map_or(Ok(()), |why| Err(Error::new(Reason::Unavailable, why)))
    }

    /// Looks up the token again, and fails if the user's rules have changed, or if the node has been cut off since.
    fn renew_unchanged(&self) -> Result<Arc<Session>> {
        let new = self.renew()?;
        new.check_served()?;
        // A call that began on a cut-off node needs no more than such a node serves.
        if self.cut_off.is_none() {
            new.check_not_cut_off()?;
        }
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
            session.changed().await;
            match session.renew_unchanged() {
                Ok(new) => session = new,
                Err(error) => return error,
            }
        }
    }

    /// Resolves when the users have changed, or when the token has expired.
    async fn changed(&self) {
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
            Action::Backup => format!("the user {user} may not make backups, which read all data"),
            Action::Admin => format!("the user {user} may not administer the cluster"),
        };
        // Don't log the key: readers of the log may not be allowed to see it.
        self.authenticator.record_refusal("not_allowed", self.client, &problem("a requested key"));
        let problem = problem(&keys.describe());
        if action == Action::Admin {
            // An operator has probably used the URL of an application, which must not become an administrator.
            let message =
                format!("{problem}; use the token of an administrator, or on a node, unset RUSHKV_URL");
            return Error::new(Reason::PermissionDenied, message);
        }
        let hint = match shell::word(Rule::new(action, shortened(keys.prefix())).typed_text()) {
            Some(rule) => format!("to allow more, run: rushkvctl user allow {user} --add {rule}"),
            // The part before the zero byte can be empty, which would stand for all keys.
            None => "a shell can't pass a zero byte; put such a rule into the file of user apply".into(),
        };
        // The usual cause is a wrong prefix in the application, which the present rules reveal.
        let message = format!("{problem}; it has {}; {hint}", describe_rules(&self.login.user.rules));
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
        let show = |key: &[u8]| match key.len() > EXCERPT_BYTES_MAX {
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

/// Names the first rules of a user for an error.
fn describe_rules(rules: &Rules) -> String {
    const SHOWN: usize = 3;
    let shown: Vec<String> =
        rules.0.iter().take(SHOWN).map(|rule| quote(shortened(&rule.typed_text()))).collect();
    match rules.0.len() {
        0 => "no rules".to_string(),
        1 => format!("only the rule {}", shown[0]),
        2..=SHOWN => format!("the rules {}", shown.join(", ")),
        count => format!("the rules {} and {} more", shown.join(", "), count - SHOWN),
    }
}

/// Returns the part of a key that fits in an error.
fn shortened(key: &[u8]) -> &[u8] {
    &key[..key.len().min(EXCERPT_BYTES_MAX)]
}

/// Quotes a key or a rule in the text of an error.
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
    tokens: watch::Receiver<Arc<TokenIndex>>,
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
        caller.check(action, |rules| rules.allow(action), Keys::Range(None, None))?;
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
    fn log_in(
        self: &Arc<Self>,
        token: Option<TokenHash>,
        client: Option<SocketAddr>,
        share: impl FnOnce(&str) -> Result<Arc<Share>>,
    ) -> Result<Arc<Session>> {
        let mut tokens = self.tokens.clone();
        let index = tokens.borrow_and_update().clone();
        let error = match index.log_in(token.as_ref(), unix_ms()) {
            Ok(login) => {
                let (authenticator, share) = (self.clone(), share(&login.user.name)?);
                let outdated = index.outdated.clone();
                let cut_off = index.cut_off.clone();
                return Ok(Arc::new(Session {
                    authenticator,
                    client,
                    share,
                    login,
                    outdated,
                    cut_off,
                    tokens,
                }));
            }
            Err(error) => error,
        };
        let may_lag = index.outdated.is_some() || index.cut_off.is_some();
        if error == TokenError::Unknown && (may_lag || !(self.knows_all_tokens)()) {
            let message = "this node does not know the user, who may be new: the node can't reach the leader of \
                           the metadata group, or is catching up, or the cluster waits for the end of a restore";
            return Err(Error::new(Reason::Unavailable, message));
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

#[cfg(test)]
impl Caller {
    /// Returns a user named `app` with these rules.
    pub fn user(rules: &[&str]) -> Caller {
        let metrics = metrics::Grpc::register(&prometheus::Registry::new()).unwrap();
        let authenticator = Authenticator::new(Arc::new(crate::api::fake::Fake::default()), metrics);
        let rules = Rules(rules.iter().map(|rule| Rule::parse(rule.as_bytes()).unwrap()).collect());
        let user = crate::meta::User { name: "app".into(), rules, tokens: Vec::new() };
        Caller::User(Arc::new(Session {
            client: None,
            share: crate::budget::fair_share::tests::pools(1).share(Some("app"), None),
            outdated: None,
            cut_off: None,
            login: Login { user: Arc::new(user), token: None, expires_at: None },
            tokens: authenticator.tokens.clone(),
            authenticator,
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_name_the_keys_that_were_denied() {
        assert_eq!(Keys::One(b"app/1").describe(), "the key 'app/1'");
        assert_eq!(Keys::One(b"a\n\xff").describe(), r"the key $'a\n\xff'");
        let long = format!("the key '{}'... (4096 bytes)", "k".repeat(EXCERPT_BYTES_MAX));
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

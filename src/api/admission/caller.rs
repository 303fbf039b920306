//! What a caller may do. The [authenticator](super::authenticator) has checked the method; the service checks the keys with
//! this, after it has decoded the request.

use std::sync::Arc;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use rushkv_protocol::{prefix_end, shell};
use tokio::sync::watch;

use super::connection_state::Connection;
use super::origin::Origin;
use super::session::Session;
use crate::access::{Action, Rule, Rules, range_prefix};
use crate::budget::fair_share::Share;
use crate::error::{EXCERPT_BYTES_MAX, Error, Reason, Result};
use crate::meta::Login;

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

    /// Checks that the caller [may](Caller::may) perform an action in the whole cluster.
    pub(super) fn check_action(&self, action: Action) -> Result<()> {
        self.check(action, |rules| rules.allow(action), Keys::Range(None, None))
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
            false => Err(not_allowed(session, action, keys)),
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

pub(super) const NO_TOKEN: &str =
    "the call has no token; to create a user with a token, run: rushkvctl user add NAME --allow RULE";

fn not_allowed(session: &Session, action: Action, keys: Keys<'_>) -> Error {
    let user = &session.login.user.name;
    let problem = |keys: &str| match action {
        Action::Read => format!("the user {user} may not read {keys}"),
        Action::Write => format!("the user {user} may not write {keys}"),
        Action::Monitor => format!("the user {user} may not read the state of the cluster"),
        Action::Backup => format!("the user {user} may not make backups, which read all data"),
        Action::Admin => format!("the user {user} may not administer the cluster"),
    };
    // Don't log the key: readers of the log may not be allowed to see it.
    session.record_refusal(&problem("a requested key"));
    let problem = problem(&keys.describe());
    if action == Action::Admin {
        // An operator has probably used the URL of an application, which must not become an administrator.
        let message = format!("{problem}; use the token of an administrator, or on a node, unset RUSHKV_URL");
        return Error::new(Reason::PermissionDenied, message);
    }
    let hint = match shell::word(Rule::new(action, shortened(keys.prefix())).typed_text()) {
        Some(rule) => format!("to allow more, run: rushkvctl user allow {user} --add {rule}"),
        // The part before the zero byte can be empty, which would stand for all keys.
        None => "a shell can't pass a zero byte; put such a rule into the file of user apply".into(),
    };
    // The usual cause is a wrong prefix in the application, which the present rules reveal.
    let message = format!("{problem}; it has {}; {hint}", describe_rules(&session.login.user.rules));
    Error::new(Reason::PermissionDenied, message)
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

//! The login of a user, which can end while its calls run.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;

use super::authenticator::Authenticator;
use crate::budget::fair_share::Share;
use crate::error::{Error, Result, refused};
use crate::meta::{Login, TokenIndex};
use crate::runtime::unix_ms;

/// A user who has sent a valid token.
pub(in crate::api) struct Session {
    authenticator: Arc<Authenticator>,
    client: Option<SocketAddr>,
    pub(super) share: Arc<Share>,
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
    /// `index` is where `login` comes from, and `tokens` has seen it.
    pub(super) fn new(
        authenticator: Arc<Authenticator>,
        client: Option<SocketAddr>,
        share: Arc<Share>,
        login: Login,
        index: &TokenIndex,
        tokens: watch::Receiver<Arc<TokenIndex>>,
    ) -> Arc<Session> {
        let outdated = index.outdated.clone();
        let cut_off = index.cut_off.clone();
        Arc::new(Session { authenticator, client, share, login, outdated, cut_off, tokens })
    }

    pub(super) fn record_refusal(&self, problem: &str) {
        self.authenticator.record_refusal("not_allowed", self.client, problem);
    }

    pub(super) fn is_current(&self) -> bool {
        let is_expired = self.login.expires_at.is_some_and(|at| at <= unix_ms());
        // `has_changed` fails if the node is closing, in which case the users no longer change.
        !is_expired && !self.tokens.has_changed().unwrap_or(false)
    }

    /// Looks up the token again.
    pub(super) fn renew(&self) -> Result<Arc<Session>> {
        self.authenticator.log_in(self.login.token, self.client, |_| Ok(self.share.clone()))
    }

    /// Fails if the node's users are outdated, so that the token may have been revoked.
    pub(super) fn check_served(&self) -> Result<()> {
        self.outdated.as_ref().map_or(Ok(()), |why| Err(refused(why)))
    }

    pub(super) fn check_not_cut_off(&self) -> Result<()> {
        self.cut_off.as_ref().map_or(Ok(()), |why| Err(refused(why)))
    }

    /// Looks up the token again, and fails if the user's rules have changed, or if the node has been cut off since.
    pub(super) fn renew_unchanged(&self) -> Result<Arc<Session>> {
        let new = self.renew()?;
        new.check_served()?;
        // A call that began on a cut-off node needs no more than such a node serves.
        if self.cut_off.is_none() {
            new.check_not_cut_off()?;
        }
        match new.login.user.rules == self.login.user.rules {
            true => Ok(new),
            // The new rules may still allow the call. They are checked when the client retries it.
            false => Err(refused("the rules of the user have changed; try again")),
        }
    }

    /// Resolves when the token is no longer accepted or the user's rules change.
    pub(super) async fn ended(self: Arc<Self>) -> Error {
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
    pub(super) async fn changed(&self) {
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
}

#[cfg(test)]
impl super::caller::Caller {
    /// Returns a user named `app` with these rules.
    pub fn user(rules: &[&str]) -> Self {
        use crate::access::{Rule, Rules};

        let metrics = crate::metrics::Grpc::register(&prometheus::Registry::new()).unwrap();
        let authenticator = Authenticator::new(Arc::new(crate::api::fake::Fake::default()), metrics);
        let rules = Rules(rules.iter().map(|rule| Rule::parse(rule.as_bytes()).unwrap()).collect());
        let user = crate::meta::User { name: "app".into(), rules, tokens: Vec::new() };
        Self::User(Arc::new(Session {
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

//! Publishes the tokens of all users, and changes users.
//!
//! Each node uses its own copy of group 0, so a call needs no leader to check its token. A change is complete when all
//! reachable nodes have applied it. A node whose copy is or may be outdated restricts its users: see [`lag`].

mod declared;
pub mod expiry;
pub mod lag;
mod restrictions;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use rushkv_protocol::rpc::HAS_HINT;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

use crate::error::{Error, Reason, Result, excerpt, refused};
use crate::meta::{self, Actor, QuotaUpdate, TokenIndex, User, UserChange};
use crate::peer;
use crate::proto::v1;
use crate::replicas::Local;
use crate::router::Router;
use crate::runtime::unix_ms;
use crate::supervisor::{Ending, Pulse};
use crate::transport::Transport;
use crate::types::NodeId;
use crate::view::ClusterView;
pub use declared::Declaration;
use declared::Plan;
use lag::{Lag, Revisions};
use restrictions::History;

/// How long a change waits for the nodes to apply it.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(2);

/// Pause before a node is asked again whether it has applied a change. Followers usually apply it after the next
/// heartbeat. A node that lacks a change checks its own users at the same interval.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How often the leader of group 0 renews its word, and each node checks the age of the last one.
const CONTACT_INTERVAL: Duration = Duration::from_millis(250);

/// The action of a declaration. The audit log gets a more detailed one for each user that changes.
const APPLY: &str = "user apply";

/// The users, according to this node's copy of group 0.
#[derive(Debug)]
pub struct UserDirectory {
    view: Arc<ClusterView>,
    router: Arc<Router>,
    transport: Arc<Transport>,
    tokens: watch::Sender<Arc<TokenIndex>>,
    is_secured: bool,
}

impl UserDirectory {
    pub(crate) fn new(
        local: &Local,
        router: Arc<Router>,
        transport: Arc<Transport>,
        tokens: watch::Sender<Arc<TokenIndex>>,
        is_secured: bool,
    ) -> Arc<UserDirectory> {
        Arc::new(UserDirectory { view: local.view.clone(), router, transport, tokens, is_secured })
    }
}

/// Publishes the users again whenever they change, or become outdated or current. If `is_review_due`, lists them once.
pub(crate) async fn run(
    users: Arc<UserDirectory>,
    pulse: Pulse,
    mut lag: Lag,
    mut is_review_due: bool,
) -> Ending {
    loop {
        let mut local_members = users.view.local_member.subscribe();
        let local_member = local_members.borrow_and_update().clone();
        let mut states = local_member.map(|local_member| local_member.state.clone());
        if let Some(states) = &mut states {
            states.mark_unchanged();
        }
        let (mut reported, mut removed) =
            (users.transport.users_revision().newest(), users.view.exclusions.subscribe());
        if users.publish_users(&mut lag) && std::mem::take(&mut is_review_due) {
            users.list_users_for_review();
        }
        let is_waiting = lag.is_waiting() || lag::is_cut_off(users.transport.leader_contact().silence());
        let state_changed = async {
            if let Some(states) = &mut states
                && states.changed().await.is_ok()
            {
                return;
            }
            // There is no copy of group 0, or it was closed. Wait for the next one.
            std::future::pending().await
        };
        let trigger = async {
            tokio::select! {
                () = state_changed => {}
                _ = local_members.changed() => {}
                Ok(()) = reported.changed() => {}
                _ = removed.changed() => {}
                () = sleep(if is_waiting { POLL_INTERVAL } else { CONTACT_INTERVAL }) => {}
            }
        };
        pulse.wait(trigger).await;
    }
}

impl UserDirectory {
    /// Returns the tokens of all users. The receiver is notified when a user, a rule or a token has changed, but not
    /// when a token expires: see [`expires_at`](meta::Login::expires_at).
    pub fn tokens(&self) -> watch::Receiver<Arc<TokenIndex>> {
        self.tokens.subscribe()
    }

    /// Returns whether this node has applied all changes to users that were committed before the last message from the
    /// leader of group 0. Returns false if there is no such leader, and before a restore has added its users.
    pub fn knows_all_tokens(&self) -> bool {
        self.view.local_member().is_some_and(|local_member| {
            let state = local_member.state.borrow().clone();
            local_member.meta.has_caught_up()
                && state.users.revision == self.users_revision()
                && !state.backups.is_closed()
        })
    }

    /// Publishes the users in this node's copy of group 0, unless they are unchanged. Returns whether they are current.
    pub(crate) fn publish_users(&self, lag: &mut Lag) -> bool {
        let local_member = self.view.local_member();
        let state = local_member.as_ref().map(|it| it.state.borrow().clone()).unwrap_or_default();
        if !state.has_cluster() {
            // A node that joins receives the whole history of the users, including those that were removed since.
            *lag = Lag::new(Instant::now());
        }
        let contact = self.transport.leader_contact();
        if let Some(age) = local_member.as_ref().and_then(|me| me.meta.status().quorum_acked) {
            contact.confirm(age);
        }
        // Read this before the revisions, because a member counts as reached once its revision was reported.
        let is_complete = local_member.is_some_and(|me| {
            let reached = self.transport.reached().borrow().clone();
            let has_reported = |number: &NodeId| *number == me.number() || reached.contains_key(number);
            let is_latest = me.meta.has_caught_up() && Arc::ptr_eq(&state, &me.state.borrow());
            is_latest && state.has_cluster() && state.members.keys().all(has_reported)
        });
        let (own, newest) = (state.users.revision, *self.transport.users_revision().newest().borrow());
        let why = lag.update(Revisions { own, newest, is_complete }, Instant::now());
        let lags = why.map(|why| format!("node \"{}\" serves no users: it {why}", self.view.name()));
        let outdated = self.view.exclusions().removed.or(lags);
        // Open nodes don't check tokens.
        let outdated = outdated.filter(|_| self.is_secured);
        let is_cut_off = self.is_secured && outdated.is_none() && lag::is_cut_off(contact.silence());
        let cut_off = is_cut_off.then(|| {
            format!(
                "node \"{}\" serves users only stale reads: it has no contact with a leader of the metadata group, so \
                 it can't know whether a token was revoked; to administer it, run rushkvctl as root on the node",
                self.view.name()
            )
        });
        let (is_current, published) = (outdated.is_none(), self.tokens.borrow().clone());
        if (published.users(), &published.outdated, &published.cut_off) != (&state.users, &outdated, &cut_off)
        {
            let mut index = TokenIndex::new(state.users.clone());
            index.outdated = outdated;
            index.cut_off = cut_off;
            self.transport.users_revision().set_own(own);
            self.tokens.send_replace(Arc::new(index));
        }
        is_current
    }

    /// Logs all users, when this node requires TLS for the first time. Until then, anyone could pose as a node.
    fn list_users_for_review(&self) {
        for User { name, rules, tokens } in self.tokens.borrow().users().by_name.values().map(|user| &**user)
        {
            let rules: Vec<String> =
                rules.0.iter().map(|rule| rule.text().escape_ascii().to_string()).collect();
            let tokens: Vec<String> = tokens.iter().map(|token| token.hash.id()).collect();
            tracing::warn!(
                user = name,
                rules = rules.join("; "),
                tokens = tokens.join(","),
                "review this user, which was added while the cluster was not secured; remove it if you don't know it"
            );
        }
    }

    /// Returns the number of changes to users that this node has applied.
    pub fn users_revision(&self) -> u64 {
        self.tokens.borrow().users().revision
    }

    /// Returns the user named `name`.
    ///
    /// # Errors
    /// Returns [`Reason::NotFound`] if there is no such user.
    pub fn user(&self, name: &str) -> Result<Arc<User>> {
        let user = self.view.metadata()?.users.by_name.get(name).cloned();
        user.ok_or_else(|| {
            Error::new(Reason::NotFound, format!("the cluster has no user \"{}\"", excerpt(name)))
        })
    }

    /// Changes the user named `name`, on behalf of `by`. Returns the names of the nodes that have not applied
    /// the change yet, because they are down or slow. Repeated calls change nothing, but removing a user again
    /// returns an error.
    ///
    /// # Errors
    /// Returns [`Reason::NotFound`] if there is no such user, and [`Reason::ClusterRefused`] if the change is rejected.
    pub async fn change_user(
        &self,
        name: &str,
        change: UserChange,
        by: &Actor,
        deadline: Instant,
    ) -> Result<Vec<String>> {
        let _call = self.router.leaders.enter()?;
        let action = change.describe(name);
        let is_new = matches!(change, UserChange::Add { .. });
        let command = meta::Command::ChangeUser { name: name.into(), change };
        meta::check_bounds(&command).map_err(|why| Error::new(Reason::InvalidArgument, why))?;
        if !is_new {
            self.user(name)?;
        }
        let revision = self.propose(by, &action, command, deadline).await?;
        Ok(self.outdated_nodes(revision, deadline).await)
    }

    /// Returns what the caller may not expect of a change.
    pub fn warnings(&self, name: &str, change: &UserChange, by: &Actor) -> Vec<String> {
        let mut warnings = Vec::new();
        if let UserChange::Add { token: Some(new), .. } | UserChange::AddToken { token: new, .. } = change
            && let Some(own_expiry) = self.expiry_of(by)
            && new.expires_at.is_none_or(|at| at > own_expiry)
        {
            warnings.push("the new token stays valid after the one that you are using has expired".into());
        }
        let advice = match change {
            UserChange::SetRules(_) | UserChange::AddRules(_) => {
                "user apply takes away rights that the file lacks, and gives none back until the file adds one"
            }
            UserChange::AddToken { .. } => "declare the new token there, or user apply may revoke it",
            UserChange::Add { .. } | UserChange::Remove | UserChange::RevokeToken(_) => return warnings,
        };
        if self.user(name).is_ok_and(|user| user.tokens.iter().any(|token| token.is_declared)) {
            warnings.push(format!("{name} is declared in a file; {advice}"));
        }
        warnings
    }

    /// Returns when the token of a caller expires.
    fn expiry_of(&self, by: &Actor) -> Option<u64> {
        self.tokens.borrow().find(&by.token?, 0).ok()?.expires_at
    }

    /// Makes the users and the quotas match a declaration, on behalf of `by`. With `dry_run`, nothing changes. Repeated
    /// calls change nothing.
    ///
    /// # Errors
    /// Returns [`Reason::InvalidArgument`] if a user is invalid, and [`Reason::ClusterRefused`] if a token would belong
    /// to two users, if there would be too many users or quotas, or if an unexpected number of users would be removed.
    pub async fn apply_users(
        &self,
        declaration: &Declaration,
        dry_run: bool,
        by: &Actor,
        deadline: Instant,
    ) -> Result<v1::ApplyUsersResponse> {
        let plan = |meta::State { users, audit_log, .. }: &meta::State| {
            declared::plan(users, History { last: &users.last_declared, audit_log }, declaration, unix_ms())
        };
        self.update(&plan, dry_run, by, deadline).await
    }

    /// Like [`UserDirectory::apply_users`], for one quota.
    pub async fn set_quota(
        &self,
        update: QuotaUpdate,
        by: &Actor,
        deadline: Instant,
    ) -> Result<v1::SetQuotaResponse> {
        let plan = |state: &meta::State| {
            let mut plan = Plan::default();
            plan.set_quota(&state.users, update.clone());
            plan
        };
        let applied = self.update(&plan, false, by, deadline).await?;
        Ok(v1::SetQuotaResponse {
            changed: !applied.differences.is_empty(),
            outdated_nodes: applied.outdated_nodes,
        })
    }

    async fn update(
        &self,
        plan: &(dyn Fn(&meta::State) -> Plan + Sync),
        dry_run: bool,
        by: &Actor,
        deadline: Instant,
    ) -> Result<v1::ApplyUsersResponse> {
        let _call = self.router.leaders.enter()?;
        loop {
            let state = self.current_state(by, deadline).await?;
            let mut users = state.users.clone();
            let plan = plan(&state);
            let command = plan.command(users.revision, state.version);
            let Plan { updates, quotas, differences, undeclared, mut warnings, obstacle, .. } = plan;
            meta::check_bounds(&command).map_err(|why| Error::new(Reason::InvalidArgument, why))?;
            users
                .update(users.revision, updates, quotas)
                .map_err(|why| Error::new(Reason::ClusterRefused, why))?;
            match obstacle {
                Some(why) if !dry_run => {
                    return Err(Error::new(Reason::ClusterRefused, why).with(HAS_HINT, true));
                }
                obstacle => warnings.extend(obstacle),
            }
            let mut response = v1::ApplyUsersResponse {
                differences,
                undeclared_users: undeclared,
                outdated_nodes: Vec::new(),
                warnings,
            };
            if dry_run {
                return Ok(response);
            }
            // Even without differences, a node that is down may still accept a token that an earlier run has revoked.
            match self.propose(by, APPLY, command, deadline).await {
                Ok(revision) => {
                    response.outdated_nodes = self.outdated_nodes(revision, deadline).await;
                    return Ok(response);
                }
                // Someone else has changed the users since the plan.
                Err(error) if error.reason == Reason::ClusterRefused && Instant::now() < deadline => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns the state with all changes to users that were complete before the call. This node's own copy may lag.
    async fn current_state(&self, by: &Actor, deadline: Instant) -> Result<Arc<meta::State>> {
        let read = meta::Command::UpdateUsers { revision: 0, updates: Vec::new(), quotas: Vec::new() };
        // The command changes nothing, so its outcome does not matter to the caller.
        let revision = self.propose(by, APPLY, read, deadline).await.map_err(|error| match error.reason {
            Reason::OutcomeUnknown => refused(error.message),
            _ => error,
        })?;
        let mut tokens = self.tokens.subscribe();
        let applied = tokens.wait_for(|index| index.users().revision >= revision);
        let has_applied = matches!(timeout_at(deadline, applied).await, Ok(Ok(_)));
        // The tokens are published from this state, so it is at least as new.
        match self.view.local_member().filter(|_| has_applied) {
            Some(me) => Ok(me.state.borrow().clone()),
            None => Err(refused("this node has not applied the latest users yet; try again")),
        }
    }

    /// Proposes a command for the users, and returns their revision afterwards.
    async fn propose(
        &self,
        by: &Actor,
        action: &str,
        command: meta::Command,
        deadline: Instant,
    ) -> Result<u64> {
        match self.router.metadata.change_audited(by, action, command, deadline).await? {
            meta::Response::Users(revision) => Ok(revision),
            _ => Err(Error::new(Reason::Internal, "group 0 did not return the revision of the users")),
        }
    }

    /// Waits until all reachable nodes have this revision of the users. Returns the names of the others.
    async fn outdated_nodes(&self, revision: u64, deadline: Instant) -> Vec<String> {
        let until = deadline.min(Instant::now() + PROPAGATION_TIMEOUT);
        let (Some(cluster), Some(local_member)) = (self.view.cluster(), self.view.local_member()) else {
            return Vec::new();
        };
        let me = local_member.number();
        let waits = cluster.state.members.iter().map(|(number, member)| async move {
            let applied = async {
                loop {
                    let known = match *number == me {
                        true => self.users_revision(),
                        false => match self.router.peers.ask(*number, peer::Describe {}, until).await {
                            Ok(answer) => answer.users_revision,
                            Err(_) => return false,
                        },
                    };
                    if known >= revision {
                        return true;
                    }
                    sleep(POLL_INTERVAL).await;
                }
            };
            let is_current = timeout_at(until, applied).await.unwrap_or(false);
            (!is_current).then(|| member.name.clone())
        });
        join_all(waits).await.into_iter().flatten().collect()
    }
}

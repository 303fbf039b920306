//! The users in the metadata group's state, with their rules and the hashes of their tokens. The quotas are
//! here, too, because one declaration changes both in one step.
//!
//! The limits on users, on tokens and (when rules are added) on rules per user are enforced when a change is applied.
//! All nodes must apply a change in the same way, so changing a limit requires a new cluster version.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use borsh::{BorshDeserialize, BorshSerialize};
use rushkv_base::limits::{
    AUDIT_ACTION_BYTES_MAX, NAME_BYTES_MAX, QUOTAS_MAX, TOKENS_PER_USER_MAX, USERS_MAX,
};
use rushkv_protocol::token::TokenHash;
use rushkv_protocol::units::show_size;

use super::declared::LastDeclared;
use super::limits::check_rules;
use super::revocations::Revocations;
use crate::access::Rules;

/// The user that stands for clients without a token. It has no tokens, and can't be an administrator.
pub const ANONYMOUS: &str = "anonymous";

/// Maximum size of the rules in the description of a change. It leaves room for the user's name and a token in the
/// audit entry.
const DESCRIBED_RULES_BYTES_MAX: usize = AUDIT_ACTION_BYTES_MAX - NAME_BYTES_MAX - 64;

const CONFLICT: &str = "the users were changed at the same time; try again";

/// A token of a user. All times are in milliseconds since the Unix epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Token {
    pub hash: TokenHash,
    pub created_at: u64,
    /// `None` if the token does not expire.
    pub expires_at: Option<u64>,
    /// Whether a declaration has named the token.
    pub is_declared: bool,
}

impl Token {
    pub fn is_expired(&self, now: u64) -> bool {
        self.expires_at.is_some_and(|at| at <= now)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct User {
    pub name: String,
    pub rules: Rules,
    /// Sorted by age, starting with the oldest.
    pub tokens: Vec<Token>,
}

impl User {
    fn has(&self, hash: &TokenHash) -> bool {
        self.tokens.iter().any(|token| token.hash == *hash)
    }
}

/// All users of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default, BorshSerialize, BorshDeserialize)]
pub struct Users {
    /// Incremented with each change.
    pub revision: u64,
    /// Each user is in an `Arc`, because the whole state is cloned after each change.
    pub by_name: BTreeMap<String, Arc<User>>,
    /// The tokens that no user has any more.
    pub revocations: Arc<Revocations>,
    pub quotas: Arc<QuotaLimits>,
    /// Stored after the rest of the state, whose encoding is older.
    #[borsh(skip)]
    pub last_declared: Arc<LastDeclared>,
}

/// The limit in bytes for each prefix that has a quota.
pub type QuotaLimits = BTreeMap<String, u64>;

/// The new limit of one prefix.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct QuotaUpdate {
    pub prefix: String,
    /// `None` removes the quota.
    pub limit: Option<u64>,
}

impl QuotaUpdate {
    /// Describes the change for the audit log.
    pub fn describe(&self) -> String {
        match self.limit {
            Some(limit) => format!("quota set {}* {}", self.prefix, show_size(limit)),
            None => format!("quota remove {}*", self.prefix),
        }
    }
}

/// A change to a user.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum UserChange {
    Add {
        rules: Rules,
        token: Option<Token>,
    },
    /// Replaces all rules.
    SetRules(Rules),
    /// Keeps the current rules, and adds these.
    AddRules(Rules),
    Remove,
    AddToken {
        token: Token,
        /// If set, all other tokens of the user expire at this time, unless they expire earlier.
        others_expire_at: Option<u64>,
    },
    RevokeToken(TokenHash),
}

/// The new state of one user.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct UserUpdate {
    pub name: String,
    /// `None` removes the user.
    pub user: Option<User>,
    /// The text for the audit log.
    pub action: String,
}

impl UserChange {
    /// Describes the change for the audit log, in the style of the corresponding `rushkvctl` command.
    pub fn describe(&self, name: &str) -> String {
        match self {
            UserChange::Add { rules, token: None } => format!("user add {name}: {}", text(rules)),
            UserChange::Add { rules, token: Some(token) } => {
                format!("user add {name}: {}; token {}", text(rules), token.hash.id())
            }
            UserChange::SetRules(rules) => format!("user allow {name}: {}", text(rules)),
            UserChange::AddRules(rules) => format!("user allow {name} --add: {}", text(rules)),
            UserChange::Remove => format!("user remove {name}"),
            UserChange::AddToken { token, others_expire_at: None } => {
                format!("user rotate {name} --keep: token {}", token.hash.id())
            }
            UserChange::AddToken { token, others_expire_at: Some(_) } => {
                format!("user rotate {name}: token {}", token.hash.id())
            }
            UserChange::RevokeToken(hash) => format!("user revoke {name} {}", hash.id()),
        }
    }
}

/// Formats rules as text. Cluster rules come first, because long descriptions are truncated.
fn text(Rules(rules): &Rules) -> String {
    let texts = rules.iter().map(|rule| String::from_utf8_lossy(&rule.text()).into_owned());
    let mut texts: Vec<String> = texts.collect();
    // Only rules for keys contain a space.
    texts.sort_by_key(|text| text.contains(' '));
    let mut text = texts.join("; ");
    if text.len() > DESCRIBED_RULES_BYTES_MAX {
        text.truncate(text.floor_char_boundary(DESCRIBED_RULES_BYTES_MAX));
        text.push_str("...");
    }
    text
}

impl Users {
    /// Applies a change to the user named `name`, and returns the revision. A change that has already taken effect
    /// changes nothing.
    ///
    /// # Errors
    /// Returns the reason if the change is rejected. In that case, nothing changes.
    pub(super) fn apply(&mut self, name: String, change: UserChange) -> Result<u64, String> {
        let before = self.by_name.get(&name).cloned();
        let has_changed = match change {
            UserChange::Add { rules, token } => self.add(name, rules, token)?,
            UserChange::SetRules(rules) => self.set_rules(&name, rules)?,
            UserChange::AddRules(rules) => self.add_rules(&name, rules)?,
            UserChange::Remove => self.by_name.remove(&name).is_some(),
            UserChange::AddToken { token, others_expire_at } => {
                self.add_token(&name, token, others_expire_at)?
            }
            UserChange::RevokeToken(hash) => self.revoke_token(&name, &hash),
        };
        self.remember_revoked(before.as_slice());
        self.revision += u64::from(has_changed);
        Ok(self.revision)
    }

    /// Makes all updates that were planned at this revision, or none of them. Returns the revision afterwards.
    ///
    /// # Errors
    /// Returns the reason if the users have changed in another way since then, or if the result would be invalid.
    pub fn update(
        &mut self,
        revision: u64,
        updates: Vec<UserUpdate>,
        quotas: Vec<QuotaUpdate>,
    ) -> Result<u64, String> {
        let is_made = |it: &UserUpdate| self.by_name.get(&it.name).map(|user| &**user) == it.user.as_ref();
        let is_set = |quota: &QuotaUpdate| self.quotas.get(&quota.prefix) == quota.limit.as_ref();
        if updates.iter().all(is_made) && quotas.iter().all(is_set) {
            return Ok(self.revision);
        }
        if revision != self.revision {
            return Err(CONFLICT.into());
        }
        let mut next = Users { revision: revision + 1, ..self.clone() };
        // Remove the users first, so that a token can move from one to another.
        let before: Vec<Arc<User>> =
            updates.iter().filter_map(|update| next.by_name.remove(&update.name)).collect();
        updates.into_iter().filter_map(|update| update.user).try_for_each(|user| next.insert(user))?;
        next.remember_revoked(&before);
        next.set_quotas(quotas)?;
        *self = next;
        Ok(self.revision)
    }

    /// Like [`Users::update`], and remembers what was declared.
    pub(super) fn declare(
        &mut self,
        revision: u64,
        updates: Vec<UserUpdate>,
        quotas: Vec<QuotaUpdate>,
        declared: LastDeclared,
    ) -> Result<u64, String> {
        if *self.last_declared == declared {
            return self.update(revision, updates, quotas);
        }
        if revision != self.revision {
            return Err(CONFLICT.into());
        }
        self.update(revision, updates, quotas)?;
        self.last_declared = Arc::new(declared);
        self.revision = revision + 1;
        Ok(self.revision)
    }

    /// Adds the users and the quotas of a backup whose names are not taken, or nothing. A token stays revoked, and keeps its
    /// expiry, whichever side knows of that: automation may have declared it in this cluster before the restore.
    /// For the same reason, a user with a token that the backup knows is the same user, and gets its other tokens back.
    pub(super) fn restore(
        &mut self,
        users: Vec<User>,
        revocations: Revocations,
        quotas: QuotaLimits,
    ) -> Result<(), String> {
        let mut next = Users { revision: self.revision + 1, ..self.clone() };
        for saved in &users {
            let is_known = |token: &Token| saved.has(&token.hash) || revocations.contains(&token.hash);
            if let Some(user) =
                next.by_name.get_mut(&saved.name).filter(|user| user.tokens.iter().any(is_known))
            {
                let tokens = &mut Arc::make_mut(user).tokens;
                let room = TOKENS_PER_USER_MAX.saturating_sub(tokens.len());
                let missing = saved.tokens.iter().filter(|token| self.check_unused(&token.hash).is_ok());
                tokens.extend(missing.rev().take(room));
                tokens.sort_by_key(|token| token.created_at);
            }
        }
        Arc::make_mut(&mut next.revocations).add_older(revocations);
        let saved = users.iter().flat_map(|user| &user.tokens);
        let expiries: BTreeMap<u64, u64> =
            saved.filter_map(|token| Some((token.hash.start(), token.expires_at?))).collect();
        let revocations = next.revocations.clone();
        let restrict = |user: &mut User| {
            user.tokens.retain(|token| !revocations.contains(&token.hash));
            for token in &mut user.tokens {
                token.expires_at =
                    token.expires_at.into_iter().chain(expiries.get(&token.hash.start()).copied()).min();
            }
        };
        next.by_name.values_mut().for_each(|user| restrict(Arc::make_mut(user)));
        for mut user in users.iter().filter(|user| !self.by_name.contains_key(&user.name)).cloned() {
            restrict(&mut user);
            // A token that this cluster has given to another user stays there.
            user.tokens.retain(|token| self.check_unused(&token.hash).is_ok());
            next.insert(user)?;
        }
        // A declaration would make the tokens permanent that were left out.
        let expiring = |mut user: User| {
            user.tokens.retain(|token| token.expires_at.is_some() && !revocations.contains(&token.hash));
            Arc::new(user)
        };
        next.remember_revoked(&Vec::from_iter(users.into_iter().map(expiring)));
        let missing = quotas.into_iter().filter(|(prefix, _)| !self.quotas.contains_key(prefix));
        next.set_quotas(missing.map(|(prefix, limit)| QuotaUpdate { prefix, limit: Some(limit) }).collect())?;
        *self = next;
        Ok(())
    }

    /// Returns the tokens of all users, including expired ones that no change has removed yet.
    pub fn tokens(&self) -> impl Iterator<Item = &Token> {
        self.by_name.values().flat_map(|user| &user.tokens)
    }

    /// Remembers the tokens that these users had before a change, unless a user still has them.
    fn remember_revoked(&mut self, before: &[Arc<User>]) {
        let present: BTreeSet<&[u8; 32]> = self.tokens().map(|token| token.hash.as_bytes()).collect();
        let earlier = before.iter().flat_map(|user| &user.tokens);
        let revoked: Vec<&Token> = earlier.filter(|token| !present.contains(token.hash.as_bytes())).collect();
        revoked.into_iter().for_each(|token| Arc::make_mut(&mut self.revocations).add(token));
    }

    /// After an error, the caller has to discard `self`.
    fn set_quotas(&mut self, updates: Vec<QuotaUpdate>) -> Result<(), String> {
        let quotas = Arc::make_mut(&mut self.quotas);
        for QuotaUpdate { prefix, limit } in updates {
            quotas.remove(&prefix);
            quotas.extend(limit.map(|limit| (prefix, limit)));
        }
        match quotas.len() {
            count if count > QUOTAS_MAX => {
                Err(format!("the cluster would have {count} quotas; the limit is {QUOTAS_MAX}"))
            }
            _ => Ok(()),
        }
    }

    fn insert(&mut self, User { name, rules, tokens }: User) -> Result<(), String> {
        tokens.iter().try_for_each(|token| self.check_unused(&token.hash))?;
        self.add(name.clone(), rules, None)?;
        Arc::make_mut(self.existing(&name)?).tokens = tokens;
        Ok(())
    }

    fn add(&mut self, name: String, rules: Rules, token: Option<Token>) -> Result<bool, String> {
        if let Some(user) = self.by_name.get(&name) {
            // Tokens are unique, so if the user already has this one, the command is being repeated.
            let is_repeated = match &token {
                Some(token) => user.has(&token.hash),
                None => user.rules == rules,
            };
            return match is_repeated {
                true => Ok(false),
                false => Err(format!(
                    "the user {name} exists already; to replace its token, use rushkvctl user rotate {name}"
                )),
            };
        }
        if self.by_name.len() >= USERS_MAX {
            return Err(format!("the cluster has {} users; the limit is {USERS_MAX}", self.by_name.len()));
        }
        if let Some(token) = &token {
            self.check_unused(&token.hash)?;
        }
        let user = User { name: name.clone(), rules, tokens: token.into_iter().collect() };
        self.by_name.insert(name, Arc::new(user));
        Ok(true)
    }

    fn set_rules(&mut self, name: &str, rules: Rules) -> Result<bool, String> {
        let user = self.existing(name)?;
        let is_new = user.rules != rules;
        if is_new {
            Arc::make_mut(user).rules = rules;
        }
        Ok(is_new)
    }

    fn add_rules(&mut self, name: &str, Rules(new): Rules) -> Result<bool, String> {
        let mut rules = self.existing(name)?.rules.clone();
        for rule in new {
            if !rules.0.contains(&rule) {
                rules.0.push(rule);
            }
        }
        check_rules(&rules)?;
        self.set_rules(name, rules)
    }

    fn add_token(&mut self, name: &str, token: Token, others_expire_at: Option<u64>) -> Result<bool, String> {
        if self.existing(name)?.has(&token.hash) {
            return Ok(false);
        }
        self.check_unused(&token.hash)?;
        let user = self.existing(name)?;
        let mut tokens = user.tokens.clone();
        if let Some(limit) = others_expire_at {
            for other in &mut tokens {
                other.expires_at = Some(other.expires_at.map_or(limit, |at| at.min(limit)));
            }
        }
        tokens.retain(|other| !other.is_expired(token.created_at));
        if tokens.len() >= TOKENS_PER_USER_MAX {
            return Err(format!(
                "the user {name} has {} tokens; the limit is {TOKENS_PER_USER_MAX}; revoke one of them first",
                tokens.len()
            ));
        }
        tokens.push(token);
        Arc::make_mut(user).tokens = tokens;
        Ok(true)
    }

    fn revoke_token(&mut self, name: &str, hash: &TokenHash) -> bool {
        let Some(user) = self.by_name.get_mut(name).filter(|user| user.has(hash)) else { return false };
        Arc::make_mut(user).tokens.retain(|token| token.hash != *hash);
        true
    }

    fn existing(&mut self, name: &str) -> Result<&mut Arc<User>, String> {
        self.by_name.get_mut(name).ok_or_else(|| format!("the cluster has no user \"{name}\""))
    }

    /// Checks that no user has or had this token. Otherwise, it would not identify a single user.
    fn check_unused(&self, hash: &TokenHash) -> Result<(), String> {
        if self.revocations.contains(hash) {
            return Err(format!("the token {} was revoked or has expired; generate a new one", hash.id()));
        }
        match self.by_name.values().find(|user| user.has(hash)) {
            Some(user) => Err(format!("the token {} belongs to the user {}", hash.id(), user.name)),
            None => Ok(()),
        }
    }
}

//! The users in the metadata group's state, with their rules and the hashes of their tokens.
//!
//! The limits on users, on tokens and (when rules are added) on rules per user are enforced when a change is applied.
//! All nodes must apply a change in the same way, so changing a limit requires a new cluster version.

use std::collections::BTreeMap;
use std::sync::Arc;

use borsh::{BorshDeserialize, BorshSerialize};
use rushkv_base::limits::{AUDIT_ACTION_BYTES_MAX, NAME_BYTES_MAX, TOKENS_PER_USER_MAX, USERS_MAX};
use rushkv_protocol::token::TokenHash;

use super::limits::check_rules;
use crate::access::Rules;

/// The user that stands for clients without a token. It has no tokens, and can't be an administrator.
pub const ANONYMOUS: &str = "anonymous";

/// Maximum size of the rules in the description of a change. It leaves room for the user's name and a token in the
/// audit entry.
const DESCRIBED_RULES_BYTES_MAX: usize = AUDIT_ACTION_BYTES_MAX - NAME_BYTES_MAX - 64;

/// A token of a user. All times are in milliseconds since the Unix epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Token {
    pub hash: TokenHash,
    pub created_at: u64,
    /// `None` if the token does not expire.
    pub expires_at: Option<u64>,
}

impl Token {
    pub(super) fn is_expired(&self, now: u64) -> bool {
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
        self.revision += u64::from(has_changed);
        Ok(self.revision)
    }

    /// Makes all updates that were planned at this revision, or none of them. Returns the revision afterwards.
    ///
    /// # Errors
    /// Returns the reason if the users have changed in another way since then, or if the result would be invalid.
    pub fn update(&mut self, revision: u64, updates: Vec<UserUpdate>) -> Result<u64, String> {
        let is_made = |it: &UserUpdate| self.by_name.get(&it.name).map(|user| &**user) == it.user.as_ref();
        if updates.iter().all(is_made) {
            return Ok(self.revision);
        }
        if revision != self.revision {
            return Err("the users were changed at the same time; try again".into());
        }
        // Remove the users first, so that a token can move from one to another.
        let mut rest = self.clone();
        for update in &updates {
            rest.by_name.remove(&update.name);
        }
        rest.add_missing(updates.into_iter().filter_map(|update| update.user).collect())?;
        *self = rest;
        Ok(self.revision)
    }

    /// Adds the users whose names are not taken, or none of them.
    pub(super) fn add_missing(&mut self, users: Vec<User>) -> Result<(), String> {
        let mut all = self.clone();
        for User { name, rules, tokens } in
            users.into_iter().filter(|it| !self.by_name.contains_key(&it.name))
        {
            tokens.iter().try_for_each(|token| all.check_unused(&token.hash))?;
            all.add(name.clone(), rules, None)?;
            Arc::make_mut(all.existing(&name)?).tokens = tokens;
        }
        *self = Users { revision: self.revision + 1, ..all };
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

    /// Checks that no user has this token. Otherwise, it would not identify a single user.
    fn check_unused(&self, hash: &TokenHash) -> Result<(), String> {
        match self.by_name.values().find(|user| user.has(hash)) {
            Some(user) => Err(format!("the token {} belongs to the user {}", hash.id(), user.name)),
            None => Ok(()),
        }
    }
}

//! The audit log: the latest administrative changes to the cluster, and who made them.

use std::sync::Arc;

use borsh::{BorshDeserialize, BorshSerialize};
use rushkv_base::limits::AUDIT_ACTION_BYTES_MAX;
use rushkv_protocol::token::{TokenHash, mask};

use super::state::State;
use super::users::ANONYMOUS;
use crate::access::Action;

/// How many entries to keep. All nodes must keep the same entries, so changing this number requires a new cluster
/// version.
pub(super) const ENTRIES_MAX: usize = 1000;

/// For this many milliseconds, [`Command::RecordOnce`](super::Command::RecordOnce) does not repeat an entry.
const RECENT_MS: u64 = 600_000;

/// The name of someone who has used the cluster secret.
const SECRET_HOLDER: &str = "cluster-secret";

/// The start of the names of local users, which end with the user's ID.
const LOCAL_PREFIX: &str = "uid-";

/// Who makes an administrative change.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Actor {
    pub name: String,
    /// The token of a user. Group 0 checks it again when it applies the change.
    pub token: Option<TokenHash>,
    /// The address of the client. Empty if the change is made on a node itself.
    pub address: String,
}

impl Actor {
    /// Returns an actor without a token or an address.
    pub fn named(name: impl Into<String>) -> Actor {
        Actor { name: name.into(), token: None, address: String::new() }
    }

    /// Returns the user of a node's machine that has this ID.
    pub fn local(user_id: u32) -> Actor {
        Actor::named(format!("{LOCAL_PREFIX}{user_id}"))
    }

    /// Returns a node. The names of users can't contain a colon.
    pub fn node(name: &str) -> Actor {
        Actor::named(format!("node:{name}"))
    }

    pub fn secret_holder() -> Actor {
        Actor::named(SECRET_HOLDER)
    }

    /// Returns whether a user with this name could be mistaken for another kind of actor.
    pub(super) fn is_reserved(name: &str) -> bool {
        let lower = name.to_ascii_lowercase();
        lower.starts_with(LOCAL_PREFIX) || lower == SECRET_HOLDER || (lower == ANONYMOUS && name != ANONYMOUS)
    }
}

/// An administrative change.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct AuditEntry {
    /// The position in the audit log, starting at 1. It is 0 until the entry is applied.
    pub number: u64,
    /// When the leader of group 0 received the change, in milliseconds since the Unix epoch.
    pub at: u64,
    pub actor: Actor,
    /// A description of the change, in the style of a `rushkvctl` command.
    pub action: String,
}

impl AuditEntry {
    /// Creates an entry. Truncates `action`, masks its tokens, and escapes its control characters, with which it could forge a line.
    pub fn new(at: u64, actor: Actor, action: &str) -> AuditEntry {
        let escape = |it: char| {
            if it.is_control() || (!it.is_ascii() && it.escape_debug().len() > 1) {
                it.escape_debug().collect()
            } else {
                it.to_string()
            }
        };
        let mut action: String = mask(action).chars().take(AUDIT_ACTION_BYTES_MAX).map(escape).collect();
        action.truncate(action.floor_char_boundary(AUDIT_ACTION_BYTES_MAX));
        AuditEntry { number: 0, at, actor, action }
    }

    /// Returns the ID of the actor's token, which is empty if there is none.
    pub fn token_id(&self) -> String {
        self.actor.token.map(|token| token.id()).unwrap_or_default()
    }
}

impl State {
    /// Returns whether the actor of a change may administer the cluster at the time of the change. The node that received
    /// the call has checked this, too, but its users may be outdated.
    pub(super) fn authorizes(&self, AuditEntry { at, actor, .. }: &AuditEntry) -> bool {
        let Some(hash) = actor.token else { return true };
        self.users.by_name.get(&actor.name).is_some_and(|user| {
            user.rules.allow(Action::Admin)
                && user.tokens.iter().any(|it| it.hash == hash && !it.is_expired(*at))
        })
    }

    /// Returns whether the same user has recently done the same thing with the same token.
    pub(super) fn has_recent(&self, new: &AuditEntry) -> bool {
        self.audit_log.iter().any(|old| {
            (&old.actor.name, old.actor.token, &old.action) == (&new.actor.name, new.actor.token, &new.action)
                && old.at.abs_diff(new.at) < RECENT_MS
        })
    }

    /// Returns the number of the latest entry, or 0 if there is none.
    pub(super) fn last_audit_number(&self) -> u64 {
        self.audit_log.back().map_or(0, |entry| entry.number)
    }

    pub(super) fn record(&mut self, entry: AuditEntry) {
        let number = self.last_audit_number().saturating_add(1);
        if self.audit_log.len() >= ENTRIES_MAX {
            self.audit_log.pop_front();
        }
        self.audit_log.push_back(Arc::new(AuditEntry { number, ..entry }));
    }
}

//! Decides which restrictions a declaration leaves in place. This module has no side effects.
//!
//! If the cluster allows less than a declaration, either the file was edited, or an operator has restricted the cluster by hand. It
//! is the latter if the entry gives nothing beyond that of the last apply. Group 0 stores those entries from cluster version 3 on. For an entry
//! that it lacks, as after an upgrade or a restore, the audit log is the only evidence, and a doubt keeps the restriction.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::meta::{AuditEntry, LastDeclared, QuotaUpdate, User};

/// Starts the details of an apply in the audit log, if it has changed a user but has kept its restriction.
pub const STAYS_RESTRICTED: &str = "stays restricted; ";

/// What the cluster knows about earlier declarations.
#[derive(Debug, Clone, Copy)]
pub struct History<'a> {
    pub last: &'a LastDeclared,
    pub audit_log: &'a VecDeque<Arc<AuditEntry>>,
}

impl History<'_> {
    /// Returns whether the rights that a user lacks were taken away by hand. `present` is `None` if it does not exist.
    /// `is_adopted` says that no declaration can have named the user before.
    pub fn keeps_rules(self, declared: &User, present: Option<&User>, is_adopted: bool) -> bool {
        if let Some(is_nothing_new) = self.last.had_all(&declared.name, &declared.rules) {
            return is_nothing_new;
        }
        let was_by_hand = self.audit_log.iter().rev().find_map(|entry| is_by_hand(entry, &declared.name));
        // Before the first apply that is remembered, a missing user may have been removed at a time that the log lacks.
        let may_be_removed = self.last.rules.is_empty() && !self.has_all_changes();
        was_by_hand.unwrap_or(!is_adopted && (present.is_some() || may_be_removed))
    }

    /// Returns whether the audit log has every change of the users. A restore brings them without their entries.
    fn has_all_changes(self) -> bool {
        self.audit_log.front().is_none_or(|entry| entry.number == 1)
            && !self.audit_log.iter().any(|entry| entry.action.starts_with("restore "))
    }

    /// Returns whether a quota that is lower than `declared` was lowered by hand.
    pub fn keeps_quota(self, prefix: &str, declared: u64) -> bool {
        if let Some(last) = self.last.quotas.get(prefix) {
            return declared <= *last;
        }
        // An apply and an operator leave the same entries, so only a limit that the quota has never had is certainly an edit.
        let earlier = QuotaUpdate { prefix: prefix.into(), limit: Some(declared) }.describe();
        let any_limit = format!("quota set {prefix}* ");
        let is_complete = self.audit_log.front().is_some_and(|entry| entry.number == 1);
        let was_set_here = self.audit_log.iter().any(|entry| entry.action.starts_with(&any_limit));
        !is_complete || !was_set_here || self.audit_log.iter().any(|entry| entry.action == earlier)
    }
}

/// Returns whether an operator has replaced the rules of this user, or removed it. Returns `None` if the entry says nothing about
/// where its rules come from.
fn is_by_hand(entry: &AuditEntry, name: &str) -> Option<bool> {
    let (command, details) = entry.action.split_once(": ").unwrap_or((&entry.action, ""));
    let verb = command.strip_prefix("user ")?.strip_suffix(name)?;
    let sets_rules =
        |part: &str| ["add user", "remove user", "add rule "].iter().any(|start| part.starts_with(start));
    match verb {
        "allow " | "remove " => Some(true),
        "add " => Some(false),
        "apply " if details.starts_with(STAYS_RESTRICTED) => Some(true),
        "apply " => details.split("; ").any(sets_rules).then_some(false),
        _ => None,
    }
}

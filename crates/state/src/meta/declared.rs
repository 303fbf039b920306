//! What the last declaration has said about each user and quota. With this, the next one can tell an edit of its file from a
//! restriction that an operator has made by hand.

use std::collections::{BTreeMap, BTreeSet};

use borsh::{BorshDeserialize, BorshSerialize};

use super::users::QuotaLimits;
use crate::access::{Action, Rule, Rules};

/// The entries of the last declarations. It is empty below cluster version 3.
#[derive(Debug, Clone, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct LastDeclared {
    /// The [fingerprints](LastDeclared::fingerprints) of each user's rules. The rules themselves would not always fit into the
    /// command beside the users.
    pub rules: BTreeMap<String, BTreeSet<u64>>,
    pub quotas: QuotaLimits,
}

impl LastDeclared {
    /// Returns a hash for each action on each prefix.
    pub fn fingerprints(rules: &Rules) -> BTreeSet<u64> {
        rules.rights().map(|(action, prefix)| fingerprint(action, prefix)).collect()
    }

    /// Returns whether the last declaration of a user had all these rights, or `None` if there was none.
    pub fn had_all(&self, name: &str, rules: &Rules) -> Option<bool> {
        let last = self.rules.get(name)?;
        Some(rules.rights().all(|(action, prefix)| {
            (0..=prefix.len()).rev().any(|length| last.contains(&fingerprint(action, &prefix[..length])))
        }))
    }
}

/// It is stored, so it must never change.
fn fingerprint(action: Action, prefix: &[u8]) -> u64 {
    xxhash_rust::xxh3::xxh3_64(&Rule::new(action, prefix).text())
}

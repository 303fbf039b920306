//! What the last declaration has said about each user and quota. With this, the next one can tell an edit of its file from a
//! restriction that an operator has made by hand.

use std::collections::BTreeMap;

use borsh::{BorshDeserialize, BorshSerialize};

use super::users::QuotaLimits;
use crate::access::{Rule, Rules};

/// The entries of the last declarations. It is empty below cluster version 3.
#[derive(Debug, Clone, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct LastDeclared {
    /// The [fingerprint](LastDeclared::fingerprint) of each user's rules.
    pub rules: BTreeMap<String, u64>,
    pub quotas: QuotaLimits,
}

impl LastDeclared {
    /// Returns a hash that does not depend on the order of the rules. It is stored, so it must never change.
    pub fn fingerprint(rules: &Rules) -> u64 {
        let mut texts = Vec::from_iter(rules.0.iter().map(Rule::text));
        texts.sort_unstable();
        texts.dedup();
        xxhash_rust::xxh3::xxh3_64(&rushkv_base::codec::encode(&texts))
    }
}

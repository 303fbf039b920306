//! What a partition does for quotas: it counts the bytes below their prefixes, and its leader refuses to add to full ones.
//!
//! Neither is stored or replicated, and applying an entry never depends on them.
//! `docs/decisions/fair-shares.md` has the reasons.

mod full;
mod prefixes;
mod usage;

pub use full::FullQuotas;
pub use usage::{Count, PrefixUsage};

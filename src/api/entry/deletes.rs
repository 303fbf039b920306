//! Counts the keys that a call has deleted, for the audit log.

use bytes::Bytes;
use rushkv_protocol::Action;

use crate::api::admission::origin::Origin;
use crate::kv::Write;
use crate::runtime::unix_ms;
use crate::traffic::{Traffic, directory};

/// The deletes of a call that is about to run.
pub(super) struct Deletes {
    /// Each with its position among the operations.
    keys: Vec<(usize, Bytes)>,
    began: u64,
}

impl Deletes {
    /// `None` stands for an operation that only reads.
    pub fn among<'a>(operations: impl IntoIterator<Item = Option<&'a Write>>) -> Deletes {
        let key = |(at, write): (usize, Option<&Write>)| {
            write.filter(|write| write.action == Action::Delete).map(|write| (at, write.key.clone()))
        };
        let keys: Vec<_> = operations.into_iter().enumerate().filter_map(key).collect();
        Deletes { began: if keys.is_empty() { 0 } else { unix_ms() }, keys }
    }

    /// `existed` says whether the operation at a position has found its key.
    pub fn count(mut self, traffic: &Traffic, origin: &Origin, existed: impl Fn(usize) -> bool) {
        self.keys.retain(|(at, _)| existed(*at));
        if self.keys.is_empty() {
            return;
        }
        let (by, time) = (origin.actor(), (self.began, unix_ms()));
        let mut deletions = traffic.deletions.lock();
        for same in self.keys.chunk_by(|(_, one), (_, next)| directory(one) == directory(next)) {
            deletions.add(&by, directory(&same[0].1), same.len() as u64, time);
        }
    }
}

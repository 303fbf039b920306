//! Tracks suspect replicas. Their records are readable but failed verification. A suspect replica still votes and
//! replicates its log. The suspicion applies to a single keyspace, and ends when a snapshot replaces that keyspace.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use rushkv_base::corruption::Corruption;
use rushkv_base::runtime;

use super::{Group, OpenError};
use crate::state::keyspace::{Keyspace, KeyspaceId};

/// Records whether a replica is suspect, and why.
#[derive(Debug, Default)]
pub(super) struct Suspicion {
    /// Whether this replica has ever been suspect. Most replicas never are, so this flag usually lets client calls skip
    /// the mutex.
    is_any: AtomicBool,
    current: Mutex<Option<(KeyspaceId, Corruption)>>,
}

impl Suspicion {
    /// Restores a suspicion that was stored before the restart.
    pub(super) fn restore(keyspace: KeyspaceId, why: Option<String>) -> Arc<Suspicion> {
        let current = why.map(|why| (keyspace, Corruption::decode(&why)));
        Arc::new(Suspicion { is_any: current.is_some().into(), current: current.into() })
    }

    /// Returns why the keyspace is suspect, or `None` if it is not.
    pub(super) fn reason(&self, keyspace: impl FnOnce() -> KeyspaceId) -> Option<Corruption> {
        let (of, why) = self.is_any.load(Ordering::Acquire).then(|| self.current.lock().clone())??;
        (of == keyspace()).then_some(why)
    }

    /// Marks `keyspace` as suspect. Returns `false` if it was already marked.
    fn mark(&self, keyspace: KeyspaceId, why: &str) -> bool {
        let mut current = self.current.lock();
        let is_new = current.as_ref().is_none_or(|(before, _)| *before != keyspace);
        if is_new {
            *current = Some((keyspace, Corruption::decode(why)));
            self.is_any.store(true, Ordering::Release);
        }
        is_new
    }
}

impl Group {
    /// Marks this replica as suspect. The mark takes effect immediately, and is durable once this returns. Does nothing
    /// if a snapshot has already replaced `keyspace`. Returns whether the replica was newly marked. If this returns an
    /// error, the process must exit.
    pub async fn mark_suspect(&self, keyspace: &Keyspace, why: &str) -> Result<bool, OpenError> {
        if !self.suspicion.mark(keyspace.id(), why) {
            return Ok(false);
        }
        let (store, key, of, why) = (self.store.clone(), self.key, keyspace.id(), why.to_string());
        runtime::try_blocking(move || store.mark_suspect(key, of, &why))
            .await
            .map_err(|error| OpenError::new(key, error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_suspicion_applies_to_one_keyspace() {
        let reason =
            |suspicion: &Suspicion, id| suspicion.reason(|| KeyspaceId(id)).map(|why| why.to_string());
        let suspicion = Suspicion::restore(KeyspaceId(7), None);
        assert_eq!(reason(&suspicion, 7), None);
        assert!(suspicion.mark(KeyspaceId(7), "the first"));
        assert!(!suspicion.mark(KeyspaceId(7), "the second"));
        assert_eq!(reason(&suspicion, 7).unwrap(), "the first");
        assert_eq!(reason(&suspicion, 8), None, "another keyspace is not suspect");
        assert!(suspicion.mark(KeyspaceId(8), "again"), "a new keyspace can become suspect, too");
        assert_eq!(reason(&suspicion, 8).unwrap(), "again");
        assert_eq!(reason(&Suspicion::restore(KeyspaceId(7), Some("noted".into())), 7).unwrap(), "noted");
    }
}

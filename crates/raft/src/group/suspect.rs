//! Tracks suspect replicas. Their records are readable but failed verification. A suspect replica still votes and
//! replicates its log. The suspicion applies to a single keyspace, and ends when a snapshot replaces that keyspace.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{Mutex, MutexGuard};
use rushkv_base::runtime;

use super::{Group, OpenError};
use crate::state::keyspace::{Keyspace, KeyspaceId};

/// Records whether a replica is suspect, and why. Clones share this state.
#[derive(Debug, Clone, Default)]
pub(crate) struct Suspicion(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    /// Whether this replica has ever been suspect. Most replicas never are, so this flag usually lets client calls skip
    /// the mutex.
    is_any: AtomicBool,
    current: Mutex<Option<(KeyspaceId, Arc<str>)>>,
}

impl Suspicion {
    /// Restores a suspicion that was stored before the restart.
    pub(crate) fn restore(keyspace: KeyspaceId, why: Option<String>) -> Suspicion {
        let suspicion = Suspicion::default();
        if let Some(why) = why {
            suspicion.mark(keyspace, &why);
        }
        suspicion
    }

    fn lock(&self) -> MutexGuard<'_, Option<(KeyspaceId, Arc<str>)>> {
        self.0.current.lock()
    }

    /// Returns why `keyspace` is suspect, or `None` if it is not.
    fn reason(&self, keyspace: KeyspaceId) -> Option<Arc<str>> {
        let is_any = self.0.is_any.load(Ordering::Acquire);
        is_any.then(|| self.lock().clone()).flatten().filter(|(of, _)| *of == keyspace).map(|(_, why)| why)
    }

    /// Marks `keyspace` as suspect. Returns `false` if it was already marked.
    fn mark(&self, keyspace: KeyspaceId, why: &str) -> bool {
        let mut current = self.lock();
        let is_new = current.as_ref().is_none_or(|(before, _)| *before != keyspace);
        if is_new {
            *current = Some((keyspace, why.into()));
            self.0.is_any.store(true, Ordering::Release);
        }
        is_new
    }
}

impl Group {
    /// Returns why this replica is suspect, or `None` if it is not. A suspect replica still takes part in replication,
    /// but must not accept writes or linearizable reads.
    pub fn suspicion(&self) -> Option<Arc<str>> {
        self.suspicion.reason(self.keyspace.get().id())
    }

    pub fn is_suspect(&self) -> bool {
        self.suspicion().is_some()
    }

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
        let suspicion = Suspicion::restore(KeyspaceId(7), None);
        assert_eq!(suspicion.reason(KeyspaceId(7)), None);
        assert!(suspicion.mark(KeyspaceId(7), "the first"));
        assert!(!suspicion.mark(KeyspaceId(7), "the second"));
        assert_eq!(suspicion.reason(KeyspaceId(7)).as_deref(), Some("the first"));
        assert_eq!(suspicion.reason(KeyspaceId(8)), None, "another keyspace is not suspect");
        assert!(suspicion.mark(KeyspaceId(8), "again"), "a new keyspace can become suspect, too");
        assert_eq!(suspicion.reason(KeyspaceId(8)).as_deref(), Some("again"));
        assert_eq!(
            Suspicion::restore(KeyspaceId(7), Some("noted".into())).reason(KeyspaceId(7)).as_deref(),
            Some("noted")
        );
    }
}

//! Tracks suspect replicas. Their records are readable but failed verification. A suspect replica still votes and
//! replicates its log. The suspicion applies to a single space, and ends when a snapshot replaces that space.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{Mutex, MutexGuard};
use rushkv_base::runtime;

use super::{Group, OpenError};
use crate::state::keyspace::{Space, SpaceId};

/// Records whether a replica is suspect, and why. Clones share this state.
#[derive(Debug, Clone, Default)]
pub(crate) struct Suspicion(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    /// Whether this replica has ever been suspect. Most replicas never are, so this flag usually lets client calls skip
    /// the mutex.
    is_any: AtomicBool,
    current: Mutex<Option<(SpaceId, Arc<str>)>>,
}

impl Suspicion {
    /// Restores a suspicion that was stored before the restart.
    pub(crate) fn restore(space: SpaceId, why: Option<String>) -> Suspicion {
        let suspicion = Suspicion::default();
        if let Some(why) = why {
            suspicion.mark(space, &why);
        }
        suspicion
    }

    fn lock(&self) -> MutexGuard<'_, Option<(SpaceId, Arc<str>)>> {
        self.0.current.lock()
    }

    /// Returns why `space` is suspect, or `None` if it is not.
    fn reason(&self, space: SpaceId) -> Option<Arc<str>> {
        let is_any = self.0.is_any.load(Ordering::Acquire);
        is_any.then(|| self.lock().clone()).flatten().filter(|(of, _)| *of == space).map(|(_, why)| why)
    }

    /// Marks `space` as suspect. Returns `false` if it was already marked.
    fn mark(&self, space: SpaceId, why: &str) -> bool {
        let mut current = self.lock();
        let is_new = current.as_ref().is_none_or(|(before, _)| *before != space);
        if is_new {
            *current = Some((space, why.into()));
            self.0.is_any.store(true, Ordering::Release);
        }
        is_new
    }
}

impl Group {
    /// Returns why this replica is suspect, or `None` if it is not. A suspect replica still takes part in replication,
    /// but must not accept writes or linearizable reads.
    pub fn suspicion(&self) -> Option<Arc<str>> {
        self.suspicion.reason(self.space.get().id())
    }

    pub fn is_suspect(&self) -> bool {
        self.suspicion().is_some()
    }

    /// Marks this replica as suspect. The mark takes effect immediately, and is durable once this returns. Does nothing
    /// if a snapshot has already replaced `space`. Returns whether the replica was newly marked. If this returns an
    /// error, the process must exit.
    pub async fn mark_suspect(&self, space: &Space, why: &str) -> Result<bool, OpenError> {
        if !self.suspicion.mark(space.id(), why) {
            return Ok(false);
        }
        let (store, key, of, why) = (self.store.clone(), self.key, space.id(), why.to_string());
        runtime::spawn_blocking(move || store.mark_suspect(key, of, &why))
            .await
            .map_err(|error| OpenError::new(key, error))?
            .map_err(|error| OpenError::new(key, error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_suspicion_applies_to_one_space() {
        let suspicion = Suspicion::restore(SpaceId(7), None);
        assert_eq!(suspicion.reason(SpaceId(7)), None);
        assert!(suspicion.mark(SpaceId(7), "the first"));
        assert!(!suspicion.mark(SpaceId(7), "the second"));
        assert_eq!(suspicion.reason(SpaceId(7)).as_deref(), Some("the first"));
        assert_eq!(suspicion.reason(SpaceId(8)), None, "another space is not suspect");
        assert!(suspicion.mark(SpaceId(8), "again"), "a new space can become suspect, too");
        assert_eq!(suspicion.reason(SpaceId(8)).as_deref(), Some("again"));
        assert_eq!(
            Suspicion::restore(SpaceId(7), Some("noted".into())).reason(SpaceId(7)).as_deref(),
            Some("noted")
        );
    }
}

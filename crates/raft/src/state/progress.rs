//! How far a state machine has applied its log. openraft publishes the same, but only some time after reads can see it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use rushkv_base::types::LogId;
use tokio::sync::watch;

/// Clones share the value.
#[derive(Debug, Clone)]
pub(crate) struct Progress {
    /// The index of the last entry that reads may already see.
    begun: Arc<AtomicU64>,
    /// The last entry that all reads see.
    applied: watch::Sender<Option<LogId>>,
}

impl Progress {
    pub(super) fn new(applied: Option<LogId>) -> Progress {
        Progress { begun: Arc::default(), applied: watch::Sender::new(applied) }
    }

    /// Call this before anything of the entries up to `index` is visible.
    pub(super) fn begin(&self, index: u64) {
        self.begun.store(index, Ordering::SeqCst);
    }

    pub(super) fn end(&self, applied: Option<LogId>) {
        self.applied.send_replace(applied);
    }

    pub fn has_applied(&self, entry: LogId) -> bool {
        *self.applied.borrow() >= Some(entry)
    }

    /// Waits until `entry` is applied. That never happens if the replica stops first.
    pub async fn wait_for(&self, entry: LogId) {
        self.wait_until(|applied| applied >= entry).await;
    }

    /// Returns an entry that all later reads see, and beyond which no earlier read has seen anything. This waits for an apply
    /// that is running.
    pub async fn settled(&self) -> Option<LogId> {
        let begun = self.begun.load(Ordering::SeqCst);
        self.wait_until(|applied| applied.index >= begun).await
    }

    async fn wait_until(&self, is_reached: impl Fn(LogId) -> bool) -> Option<LogId> {
        let mut applied = self.applied.subscribe();
        *applied.wait_for(|applied| applied.is_some_and(&is_reached)).await.ok()?
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn no_position_is_named_during_an_apply() {
        let id = |index| LogId { term: 2, index };
        let progress = Progress::new(Some(id(3)));
        assert_eq!(progress.settled().now_or_never(), Some(Some(id(3))));
        progress.begin(5);
        let mut settled = pin!(progress.settled());
        assert_eq!((&mut settled).now_or_never(), None);
        assert!(!progress.has_applied(id(4)));
        progress.end(Some(id(5)));
        progress.begin(9);
        assert_eq!(settled.now_or_never(), Some(Some(id(5))), "a later apply does not delay it");
        assert!(!progress.has_applied(LogId { term: 3, index: 4 }), "that entry is from another history");
    }
}

//! Aborts the process if it hangs. The service manager's watchdog is not sufficient: not every node runs under a
//! service manager, and the loops that feed that watchdog keep running even if a call into the storage engine never
//! returns.
//!
//! The checks run every second on their own thread, because all threads of the runtime may be blocked. Time is measured
//! by counting checks, not with a clock, so that a process that was suspended for a while is not considered hung.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::process;
use crate::storage::InFlightCall;

/// Interval between two checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum time without a heartbeat before the node's loops are considered hung. The loops may wait for a write to the
/// storage engine. This limit is longer than the limit for a write to sled, so that the write is reported as the cause
/// if it hangs. Writes to fjall may take even longer.
const SILENCE_MAX: Duration = Duration::from_secs(150);

/// Counts heartbeats of the node's loops.
#[derive(Debug, Clone, Default)]
pub struct Heartbeat(Arc<AtomicU64>);

impl Heartbeat {
    pub fn beat(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    fn beats(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Starts a thread that aborts the process if it hangs. `pending_calls` lists the unfinished calls into the storage
/// engine. The thread stops when `pending_calls` returns `None`.
///
/// # Errors
/// Returns an error if the thread can't be started.
pub fn watch(
    heartbeat: Heartbeat,
    pending_calls: impl Fn() -> Option<Vec<InFlightCall>> + Send + 'static,
) -> std::io::Result<()> {
    let check = move || {
        let mut detector = HangDetector::default();
        while let Some(calls) = pending_calls() {
            if let Some(hung) = detector.check(heartbeat.beats(), &calls) {
                abort(&hung);
            }
            std::thread::sleep(CHECK_INTERVAL);
        }
    };
    std::thread::Builder::new().name("rushkv-watch".into()).spawn(check).map(drop)
}

/// Logs the reason and aborts the process. Files can no longer be closed cleanly, but all acknowledged writes are in
/// the log.
fn abort(hung: &str) -> ! {
    process::abort(&format!(
        "{hung}; aborting the process; the next start recovers acknowledged writes from the log"
    ))
}

/// The results of earlier checks. Durations are expressed as numbers of checks.
#[derive(Debug, Default)]
struct HangDetector {
    beats: u64,
    silent: u32,
    /// For each pending call, the number of earlier checks that saw it.
    seen: HashMap<u64, u32>,
}

impl HangDetector {
    /// Returns a description of the hang, if there is one.
    fn check(&mut self, beats: u64, calls: &[InFlightCall]) -> Option<String> {
        // Don't count before the first heartbeat: the loops are not running yet, and startup may take a long time.
        self.silent = if beats == self.beats && beats > 0 { self.silent + 1 } else { 0 };
        self.beats = beats;
        self.seen = calls
            .iter()
            .map(|call| (call.id, self.seen.get(&call.id).map_or(0, |checks| checks + 1)))
            .collect();
        if CHECK_INTERVAL * self.silent >= SILENCE_MAX {
            return Some(format!("the node's loops have not responded for {} s", SILENCE_MAX.as_secs()));
        }
        let hung = calls.iter().find(|call| CHECK_INTERVAL * self.seen[&call.id] >= call.limit)?;
        Some(format!("the engine has been {} for {} s", hung.operation, hung.limit.as_secs()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(id: u64, seconds: u64) -> InFlightCall {
        InFlightCall { id, operation: "applying a batch", limit: Duration::from_secs(seconds) }
    }

    #[test]
    fn rare_heartbeats_are_sufficient() {
        let mut detector = HangDetector::default();
        for check in 0..1000 {
            assert_eq!(detector.check(check / 80, &[]), None, "{check}");
        }
    }

    #[test]
    fn detects_missing_heartbeats() {
        let mut detector = HangDetector::default();
        assert_eq!(detector.check(7, &[]), None);
        let checks = (1..).find(|_| detector.check(7, &[]).is_some()).unwrap();
        assert_eq!(checks, SILENCE_MAX.as_secs());
    }

    #[test]
    fn startup_has_no_limit_but_its_calls_do() {
        let mut detector = HangDetector::default();
        assert!((0..10_000).all(|_| detector.check(0, &[]).is_none()));
        assert!((0..100).any(|_| detector.check(0, &[call(1, 50)]).is_some()));
    }

    #[test]
    fn each_call_has_its_own_limit() {
        let mut detector = HangDetector::default();
        let mut checks = 0;
        // Each check also sees a new, short call, which must not affect the result.
        let hung = loop {
            let calls = [call(1000 + checks, 2), call(1, 50), call(2, 120)];
            if let Some(hung) = detector.check(checks, &calls) {
                break hung;
            }
            checks += 1;
        };
        assert_eq!((checks, &*hung), (50, "the engine has been applying a batch for 50 s"));
        assert_eq!(detector.check(checks + 1, &[call(2, 120)]), None);
        assert_eq!(detector.seen.len(), 1, "finished calls are removed");
    }

    #[test]
    fn thread_stops_when_the_node_is_gone() {
        let watched = Arc::new(());
        let node = Arc::downgrade(&watched);
        let (sender, receiver) = std::sync::mpsc::sync_channel(1);
        let pending_calls = move || {
            let _ = sender.try_send(());
            node.upgrade().map(|_| Vec::new())
        };
        watch(Heartbeat::default(), pending_calls).unwrap();
        receiver.recv().unwrap();
        drop(watched);
        while receiver.recv().is_ok() {}
    }
}

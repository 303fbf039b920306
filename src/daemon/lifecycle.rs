//! Runs a node from the moment it is opened until the process exits. The lifecycle uses the node only through the trait
//! [`ManagedNode`], so that tests can trigger every transition.
//!
//! ```text
//! open -> serve -> wait until ready -> READY -> run -> drain -> stopped
//!   |       |              |                     |       |
//!   +-------+--------------+---------------------+-------+--> failed: exit immediately
//! ```
//! The service manager is notified of each step. While the node recovers, the service manager's start timeout is
//! extended.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};
use tracing::{error, info, warn};

use super::hang_detector::{self, Heartbeat};
use super::process::{Request, Requests};
use super::systemd::{Notifier, State, feed_watchdog};
use crate::api::stopped;
use crate::error::Result;
use crate::problem::Problem;
use crate::request::Deadline;
use crate::storage;
use crate::supervisor::Failure;

/// The node operations that the lifecycle needs. They are documented at [`crate::node::Node`].
pub trait ManagedNode: Send + Sync + 'static {
    fn problems(&self) -> Vec<Problem>;
    fn failed(&self) -> impl Future<Output = Failure> + Send;
    fn probe(&self) -> impl Future<Output = Result<()>> + Send;
    /// Resolves when the node can only continue after a restart of the process.
    fn restart_required(&self) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }
    /// Transfers leadership to other nodes while this node still serves requests.
    fn transfer_leaderships(&self, _deadline: Deadline) -> impl Future<Output = ()> + Send {
        std::future::ready(())
    }
    fn shutdown(&self, deadline: Deadline) -> impl Future<Output = Result<()>> + Send;
    /// Returns a summary for the status line.
    fn status(&self) -> impl Future<Output = String> + Send;
}

/// Maximum time for transferring leadership before the node stops.
const HAND_OVER_MAX: Duration = Duration::from_secs(5);

/// Maximum time for querying the status of the node.
const STATUS_MAX: Duration = Duration::from_millis(500);

/// The watchdog period if the service manager does not define one. The node's loops are probed twice per period.
const WATCHDOG_DEFAULT: Duration = Duration::from_secs(30);

/// If the node waits longer than this for other nodes and elections during startup, its status is logged as a warning.
const NORMAL_START: Duration = Duration::from_secs(5);

/// Intervals and timeouts of the lifecycle.
#[derive(Debug, Clone, Copy)]
pub struct Timing {
    /// Interval between readiness checks.
    pub ready_poll: Duration,
    /// Interval between extensions of the start timeout. Each extension allows the node three more intervals.
    pub extend: Duration,
    /// Maximum duration of a start. After that, the start timeout is no longer extended. Recovery reads at most a few
    /// GiB of the log, so a start that takes longer is stuck.
    pub start_max: Duration,
    /// Interval between status updates.
    pub status: Duration,
    /// Time for in-flight requests to finish after a stop request. It equals the default deadline of a request.
    pub drain: Duration,
    /// Time for writing the checkpoint and closing files after the requests have finished. The sum of `drain` and
    /// `shutdown` must be less than `TimeoutStopSec` in the systemd unit.
    pub shutdown: Duration,
}

impl Default for Timing {
    fn default() -> Timing {
        Timing {
            ready_poll: Duration::from_millis(50),
            extend: Duration::from_secs(10),
            start_max: Duration::from_secs(30 * 60),
            status: Duration::from_secs(5),
            drain: crate::limits::CALL_DEADLINE_DEFAULT,
            shutdown: Duration::from_secs(30),
        }
    }
}

/// Part of the standard library's error message for a full disk (ENOSPC).
const NO_SPACE: &str = "(os error 28)";

/// How the lifecycle ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Exit {
    /// The node was stopped on request and closed cleanly.
    Stopped,
    /// The node was closed cleanly, and the process must be restarted.
    Restart,
    /// A second signal arrived before the node was closed.
    Forced,
    /// The node failed and can't continue, for the given reason.
    Failed(String),
    /// The node can't run with its settings, for the given reason.
    Misconfigured(String),
}

/// The task that runs the servers until they are stopped.
pub type Servers = JoinHandle<Result<(), String>>;

/// Becomes true when the servers must finish in-flight requests and accept no new ones.
pub type Stop = watch::Receiver<bool>;

/// Everything that the lifecycle needs besides the node: the service manager, the source of requests, and the timeouts.
#[derive(Debug)]
pub struct Lifecycle<R> {
    pub notifier: Notifier,
    /// The service manager's watchdog period, if its watchdog is enabled.
    pub watchdog: Option<Duration>,
    pub requests: R,
    pub timing: Timing,
}

/// The events that the main loop handles.
enum Event {
    Tick,
    Requested(Request),
    Failed(Failure),
    Restart,
}

impl<R: Requests> Lifecycle<R> {
    /// Runs a node until it stops.
    ///
    /// `serve` starts the servers. `reload` reloads the configuration and returns a summary for the status line.
    pub async fn run<W: ManagedNode>(
        mut self,
        open: impl Future<Output = Result<Arc<W>, Failure>>,
        serve: impl FnOnce(Arc<W>, Stop) -> Servers,
        mut reload: impl FnMut() -> String,
    ) -> Exit {
        let started = Instant::now();
        let heartbeat = Heartbeat::default();
        // The watchdog thread stops when `alive` is dropped, which happens when this function returns.
        let alive = Arc::new(());
        let is_alive = Arc::downgrade(&alive);
        let pending_calls = move || is_alive.upgrade().map(|_| storage::in_flight_calls());
        if let Err(error) = hang_detector::watch(heartbeat.clone(), pending_calls) {
            return self.failed(Failure::Fault(format!("can't start the watchdog thread: {error}")));
        }
        let node = match self.open(open, started, &mut reload).await {
            Ok(node) => node,
            Err(exit) => return exit,
        };
        let (stop, stopping) = watch::channel(false);
        let servers = serve(node.clone(), stopping.clone());
        let probed = node.clone();
        // From now on, the watchdog thread expects heartbeats from the node's loops.
        heartbeat.beat();
        // Probe the loops even if there is no service manager, because the watchdog thread needs the heartbeats.
        let period = self.watchdog.unwrap_or(WATCHDOG_DEFAULT);
        let watchdog = tokio::spawn(feed_watchdog(self.notifier.clone(), heartbeat, period, move || {
            let (node, stopping) = (probed.clone(), stopping.clone());
            async move {
                tokio::select! {
                    answer = node.probe() => answer,
                    // Stop probing when the node stops: its loops end, and draining has its own timeout.
                    () = stopped(stopping) => Ok(()),
                }
            }
        }));
        let exit = self.serve(node, servers, stop, started, &mut reload).await;
        watchdog.abort();
        exit
    }

    /// Waits for the node to open, and extends the start timeout in the meantime.
    async fn open<W>(
        &mut self,
        open: impl Future<Output = Result<Arc<W>, Failure>>,
        started: Instant,
        reload: &mut impl FnMut() -> String,
    ) -> Result<Arc<W>, Exit> {
        self.notifier.status("opening the data directory and recovering");
        tokio::pin!(open);
        let mut extend = interval(self.timing.extend);
        loop {
            tokio::select! {
                opened = &mut open => return opened.map_err(|reason| self.failed(reason)),
                _ = extend.tick() => self.extend_start(started),
                request = self.requests.next() => match request {
                    Request::Reload => {
                        reload();
                    }
                    Request::Stop(signal) => {
                        // The node has not acknowledged anything since the start, so there is nothing to finish before
                        // the process exits. The next start repeats the recovery.
                        info!(signal, "stopping during startup");
                        self.notifier.send(&[State::Stopping, State::Status("stopping")]);
                        return Err(Exit::Stopped);
                    }
                },
            }
        }
    }

    fn extend_start(&self, started: Instant) {
        if started.elapsed() < self.timing.start_max {
            let more = u32::try_from((self.timing.extend * 3).as_micros()).unwrap_or(u32::MAX);
            self.notifier.send(&[State::ExtendTimeoutUsec(more)]);
        }
    }

    fn failed(&self, failure: Failure) -> Exit {
        let mut reason = failure.to_string();
        // Add the hint for a full disk here, because any part of the node can report this error.
        if reason.contains(NO_SPACE) {
            reason += "; the disk of the data directory is full: free or add space, then start the node again; \
                       acknowledged writes are in the log";
        }
        error!("{reason}");
        self.notifier.status(&reason);
        match failure {
            Failure::Fault(_) => Exit::Failed(reason),
            Failure::Misconfiguration(_) => Exit::Misconfigured(reason),
        }
    }

    /// Waits until the node is ready and notifies the service manager. Then runs the node until it is stopped or fails.
    async fn serve<W: ManagedNode>(
        &mut self,
        node: Arc<W>,
        mut servers: Servers,
        stop: watch::Sender<bool>,
        started: Instant,
        reload: &mut impl FnMut() -> String,
    ) -> Exit {
        let failed = node.failed();
        tokio::pin!(failed);
        let restart = node.restart_required();
        tokio::pin!(restart);
        let mut ticker = interval(self.timing.ready_poll);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut last_extension = Instant::now();
        let mut ready = false;
        let mut status = String::new();
        loop {
            let turn = tokio::select! {
                biased;
                reason = &mut failed => Event::Failed(reason),
                exit = &mut servers => Event::Failed(Failure::Fault(match exit {
                    Ok(Ok(())) => "a server stopped unexpectedly".to_string(),
                    Ok(Err(reason)) => reason,
                    Err(error) => format!("a server task failed: {error}"),
                })),
                request = self.requests.next() => Event::Requested(request),
                () = &mut restart => Event::Restart,
                _ = ticker.tick() => Event::Tick,
            };
            match turn {
                Event::Failed(reason) => return self.failed(reason),
                Event::Requested(Request::Stop(signal)) => {
                    info!(signal, "stopping: finishing in-flight requests, then writing a checkpoint");
                    self.notifier.send(&[State::Stopping]);
                    return tokio::select! {
                        exit = drain(&self.notifier, self.timing, &*node, servers, stop) => exit,
                        reason = &mut failed => self.failed(reason),
                        () = second_stop(&mut self.requests) => {
                            warn!(
                                "second signal received, exiting immediately; the next start recovers acknowledged \
                                 writes from the log"
                            );
                            Exit::Forced
                        }
                    };
                }
                Event::Restart => {
                    info!("restarting: finishing in-flight requests");
                    // Don't report a stop to the service manager, because the new instance keeps the same process ID.
                    return tokio::select! {
                        exit = drain(&self.notifier, self.timing, &*node, servers, stop) => match exit {
                            Exit::Stopped => Exit::Restart,
                            other => other,
                        },
                        reason = &mut failed => self.failed(reason),
                        () = second_stop(&mut self.requests) => {
                            info!("stop requested during the restart; the next start continues from there");
                            Exit::Forced
                        }
                    };
                }
                Event::Requested(Request::Reload) if ready => {
                    let now = State::monotonic_usec_now().ok();
                    let mut states = vec![State::Reloading];
                    states.extend(now);
                    self.notifier.send(&states);
                    let outcome = reload();
                    self.notifier.send(&[State::Ready, State::Status(&super::systemd::one_line(&outcome))]);
                    // Show the outcome of the reload until the next status update.
                    status.clear();
                    ticker.reset();
                }
                Event::Requested(Request::Reload) => {
                    reload();
                }
                Event::Tick => {
                    let problems = node.problems();
                    if !ready && !problems.iter().any(Problem::blocks_startup) {
                        ready = true;
                        ticker = interval(self.timing.status);
                        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
                        status = self.current_status(&*node, &problems).await;
                        info!(took_ms = started.elapsed().as_millis() as u64, "ready: {status}");
                        self.notifier
                            .send(&[State::Ready, State::Status(&super::systemd::one_line(&status))]);
                        ticker.reset();
                        continue;
                    }
                    if !ready && last_extension.elapsed() >= self.timing.extend {
                        last_extension = Instant::now();
                        self.extend_start(started);
                    }
                    let now = match ready {
                        true => self.current_status(&*node, &problems).await,
                        false => format!("waiting: {}", summary(&problems)),
                    };
                    if now != status {
                        // Don't warn about elections during startup, because they are normal.
                        let is_normal = problems.is_empty() || (!ready && started.elapsed() < NORMAL_START);
                        match is_normal {
                            true => info!("{now}"),
                            false => warn!("{now}"),
                        }
                        self.notifier.status(&now);
                        status = now;
                    }
                }
            }
        }
    }

    async fn current_status<W: ManagedNode>(&self, node: &W, problems: &[Problem]) -> String {
        if !problems.is_empty() {
            return format!("degraded: {}", summary(problems));
        }
        // Don't wait long for the status: a busy node has more important work, and a signal may arrive.
        match timeout(self.timing.status.min(STATUS_MAX), node.status()).await {
            Ok(status) => status,
            Err(_) => "serving; status unavailable while the node is busy".to_string(),
        }
    }
}

fn summary(problems: &[Problem]) -> String {
    match problems {
        [] => "nothing".to_string(),
        [only] => only.to_string(),
        [first, rest @ ..] => format!("{first} (and {} more)", rest.len()),
    }
}

async fn second_stop(requests: &mut impl Requests) {
    while !matches!(requests.next().await, Request::Stop(_)) {}
}

/// Transfers leadership, finishes in-flight requests and closes the node, each with its own timeout.
async fn drain<W: ManagedNode>(
    notifier: &Notifier,
    timing: Timing,
    node: &W,
    mut servers: Servers,
    stop: watch::Sender<bool>,
) -> Exit {
    let more = u32::try_from((timing.drain + timing.shutdown).as_micros()).unwrap_or(u32::MAX);
    notifier.send(&[State::Status("stopping: finishing in-flight requests"), State::ExtendTimeoutUsec(more)]);
    let started = Instant::now();
    if timeout(HAND_OVER_MAX, node.transfer_leaderships(started + HAND_OVER_MAX)).await.is_err() {
        warn!("leadership was not transferred in time; the other nodes will hold elections");
    }
    // Ignore an error: it means that the servers have already stopped.
    let _ = stop.send(true);
    match timeout(timing.drain, &mut servers).await {
        Ok(Ok(Ok(()))) => {}
        Ok(Ok(Err(reason))) => warn!("while stopping: {reason}"),
        Ok(Err(error)) => warn!("while stopping: {error}"),
        Err(_) => {
            warn!(
                waited_ms = timing.drain.as_millis() as u64,
                "aborting requests that did not finish in time"
            );
            servers.abort();
        }
    }
    notifier.status("stopping: checkpointing");
    let close_started = Instant::now();
    // The node is responsible for meeting the deadline. The grace period is a safeguard in case it doesn't.
    let grace = timing.shutdown / 10;
    match timeout(timing.shutdown + grace, node.shutdown(close_started + timing.shutdown)).await {
        Ok(Ok(())) => {
            info!(took_ms = close_started.elapsed().as_millis() as u64, "stopped");
            notifier.status("stopped");
            Exit::Stopped
        }
        Ok(Err(error)) => close_failed(notifier, error.to_string()),
        Err(_) => close_failed(notifier, format!("not finished after {} s", timing.shutdown.as_secs_f32())),
    }
}

fn close_failed(notifier: &Notifier, why: String) -> Exit {
    let reason = format!(
        "the final checkpoint failed: {why}; the next start recovers acknowledged writes from the log"
    );
    error!("{reason}");
    notifier.status(&reason);
    Exit::Failed(reason)
}

#[cfg(test)]
mod tests;

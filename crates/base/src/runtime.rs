//! Spawns tasks, runs blocking work and generates random numbers, in a way that a simulation can replace.
//!
//! Code that runs in a simulation (`tests/library/tidy.rs` lists the modules) must use this module instead of spawning tasks or
//! generating random numbers directly, and must read the time from Tokio's clock. In production, tasks run on Tokio and
//! random numbers come from the operating system. With the feature `testing`, a thread can enter a `World`, which then
//! runs everything that is spawned on that thread.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

#[cfg(feature = "testing")]
pub use world::{InjectedBug, World, WorldGuard, enter, is_injected};

pub use crate::injected;

/// Returns whether a simulation has injected this bug. Always false outside of tests.
#[cfg(feature = "testing")]
#[macro_export]
macro_rules! injected {
    ($bug:ident) => {
        $crate::runtime::is_injected($crate::runtime::InjectedBug::$bug)
    };
}

/// Returns false, because this build has no test hooks.
#[cfg(not(feature = "testing"))]
#[macro_export]
macro_rules! injected {
    ($bug:ident) => {
        false
    };
}

/// Handle to a spawned task. The task keeps running if the handle is dropped.
#[derive(Debug)]
pub struct Task<T>(Inner<T>);

#[derive(Debug)]
enum Inner<T> {
    Tokio(tokio::task::JoinHandle<T>),
    #[cfg(feature = "testing")]
    Simulated(tokio::sync::oneshot::Receiver<T>),
}

/// Why a task returned no result.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TaskError {
    #[error("a task panicked: {0}")]
    Panicked(String),
    #[error("a task was cancelled")]
    Cancelled,
}

impl<T> Task<T> {
    /// Cancels the task. A simulation ends tasks only by crashing their node.
    pub fn abort(&self) {
        self.handle().iter().for_each(|handle| handle.abort());
    }

    pub fn is_finished(&self) -> bool {
        self.handle().is_some_and(|handle| handle.is_finished())
    }

    fn handle(&self) -> Option<&tokio::task::JoinHandle<T>> {
        match &self.0 {
            Inner::Tokio(handle) => Some(handle),
            #[cfg(feature = "testing")]
            Inner::Simulated(_) => None,
        }
    }
}

impl<T> Future for Task<T> {
    type Output = Result<T, TaskError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        match &mut self.0 {
            Inner::Tokio(handle) => Pin::new(handle).poll(context).map_err(|error| match error.is_panic() {
                true => TaskError::Panicked(error.to_string()),
                false => TaskError::Cancelled,
            }),
            #[cfg(feature = "testing")]
            Inner::Simulated(result) => Pin::new(result).poll(context).map_err(|_| TaskError::Cancelled),
        }
    }
}

/// Spawns a future as a new task.
pub fn spawn<F>(future: F) -> Task<F::Output>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    #[cfg(feature = "testing")]
    if let Some(world) = world::current() {
        return Task(Inner::Simulated(world::spawn_in(world.as_ref(), future)));
    }
    Task(Inner::Tokio(tokio::spawn(future)))
}

/// Runs blocking work, such as disk access, on a thread where it doesn't delay other tasks.
pub fn spawn_blocking<T, W>(work: W) -> Task<T>
where
    T: Send + 'static,
    W: FnOnce() -> T + Send + 'static,
{
    #[cfg(feature = "testing")]
    if let Some(world) = world::current() {
        return Task(Inner::Simulated(world::spawn_in(world.as_ref(), async move { work() })));
    }
    Task(Inner::Tokio(tokio::task::spawn_blocking(work)))
}

/// Like [`spawn_blocking`], for callers that only report a failure. Returns the message of the work's error, or of the task's.
pub async fn try_blocking<T: Send + 'static, E: ToString>(
    work: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, String> {
    let task = spawn_blocking(|| work().map_err(|error| error.to_string()));
    task.await.map_err(|error| error.to_string())?
}

/// Returns whether this thread runs a simulation.
#[cfg(feature = "testing")]
pub(crate) fn is_simulated() -> bool {
    world::current().is_some()
}

/// Returns how many cores the process may use.
pub fn cores() -> usize {
    #[cfg(feature = "testing")]
    if is_simulated() {
        return 1;
    }
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// Returns the current time in milliseconds since the Unix epoch.
pub fn unix_ms() -> u64 {
    #[cfg(feature = "testing")]
    if let Some(world) = world::current() {
        return world.unix_ms();
    }
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// Scales a duration to the speed of this node's clock. In a simulation, clocks can run fast or slow.
pub fn paced(duration: Duration) -> Duration {
    #[cfg(feature = "testing")]
    if let Some(world) = world::current() {
        return world.paced(duration);
    }
    duration
}

/// Returns how much time this node's clock measures while `duration` passes. In a simulation, clocks can run fast or
/// slow.
pub fn measured(duration: Duration) -> Duration {
    #[cfg(feature = "testing")]
    if let Some(world) = world::current() {
        return world.measured(duration);
    }
    duration
}

/// Returns a random number that no other node or run is likely to get, or `None` if the operating system has none.
pub fn random_id() -> Option<u64> {
    #[cfg(feature = "testing")]
    if let Some(world) = world::current() {
        return Some(world.random());
    }
    getrandom::u64().ok()
}

/// A random number generator. Don't use it to create secrets.
#[derive(Debug)]
pub struct Random<R> {
    machine: R,
}

impl<R: rand_core::Rng> Random<R> {
    /// Creates a generator that takes its numbers from `machine`, unless a simulation provides them.
    pub fn new(machine: R) -> Random<R> {
        Random { machine }
    }
}

impl<R: rand_core::Rng> rand_core::TryRng for Random<R> {
    type Error = std::convert::Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Self::Error> {
        #[cfg(feature = "testing")]
        if let Some(world) = world::current() {
            return Ok((world.random() >> 32) as u32);
        }
        Ok(self.machine.next_u32())
    }

    fn try_next_u64(&mut self) -> Result<u64, Self::Error> {
        #[cfg(feature = "testing")]
        if let Some(world) = world::current() {
            return Ok(world.random());
        }
        Ok(self.machine.next_u64())
    }

    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), Self::Error> {
        #[cfg(feature = "testing")]
        if let Some(world) = world::current() {
            for chunk in bytes.chunks_mut(8) {
                chunk.copy_from_slice(&world.random().to_le_bytes()[..chunk.len()]);
            }
            return Ok(());
        }
        self.machine.fill_bytes(bytes);
        Ok(())
    }
}

#[cfg(feature = "testing")]
mod world {
    //! The interface between this module and a simulation.

    use std::cell::RefCell;
    use std::rc::Rc;
    use std::time::Duration;

    use futures_util::FutureExt as _;
    use futures_util::future::BoxFuture;
    use tokio::sync::oneshot;

    /// A simulation that runs everything spawned on this thread.
    pub trait World {
        fn spawn(&self, future: BoxFuture<'static, ()>);
        fn random(&self) -> u64;
        fn unix_ms(&self) -> u64;
        fn paced(&self, duration: Duration) -> Duration;
        fn measured(&self, duration: Duration) -> Duration;
        fn is_injected(&self, bug: InjectedBug) -> bool;
    }

    /// Bugs that a test can enable to check that the simulation detects them.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub enum InjectedBug {
        /// Reports writes as durable when their fsync starts, not when it finishes.
        AnswerBeforeFsync,
        /// Grants a vote before the vote is durable.
        VoteNotDurable,
        /// Lets each replica remove expired records at its own checkpoints, instead of when it applies a log entry.
        LocalRemoval,
        /// Makes clients release a lock by version. The version is the same for every holder, so a client can release
        /// someone else's lock.
        ReleaseByVersion,
        /// Lets the router repeat a write without a request id after an unknown outcome.
        UnknownOutcomeRepeated,
        /// Hides the writes of a transaction from the next one in its batch.
        NoOverlay,
        /// Does not remember a transaction that wrote nothing, so that a delayed attempt runs again.
        EmptyEntryLeftOut,
        /// Evaluates transactions at the applied time instead of that of their stamp.
        EvaluatedAtAppliedTime,
        /// Keeps the changes that a replay has recorded.
        RingKeptAfterReplay,
        /// Keeps the changes from before a snapshot.
        RingKeptAfterSnapshot,
        /// Claims to have the last revision that was evicted.
        FloorOffByOne,
        /// Reports the newest revision although the response is full.
        ProgressPassesChange,
        /// Reads the revision of a page after its view was opened.
        LateViewRevision,
        /// Does not wake a watcher for its changes.
        LostWakeUp,
        /// Lets a leader report progress without a majority.
        UnconfirmedProgress,
        /// Omits expiry from the feed.
        ExpiryNotRecorded,
        /// Reports a watch as synced after its first partition.
        SyncedEarly,
        /// Sends events only in the response after their position.
        PositionBeforeEvents,
        /// Leaves the writes of a failed transaction in the draft.
        FailedWritesKept,
        /// Lets a late import take effect.
        ImportOrderNotChecked,
        /// Lets records expire while their partition is closed.
        ClockRunsWhileClosed,
        /// Opens a partition with revisions below those that it has imported.
        BaseNotRaised,
        /// Records imports and the removal of moved records in the feed.
        ImportsRecorded,
        /// Opens a new partition as soon as group 0 routes to it.
        ChildOpensEarly,
        /// Lets scans return records that have moved to another partition.
        ScanNotFiltered,
        /// Starts the time of a new partition at 0.
        TimeNotCarried,
        /// Keeps the keys that are missing from a page when a partition is copied again.
        PageDeletesNothing,
        /// Removes the moved keys before the new partition has opened.
        CleansUpEarly,
        /// Lets a watcher follow only the old partition after a split.
        ChildNotWatched,
        /// Lets a get read a key that a transaction has locked.
        GetIgnoresLocks,
        /// Lets the coordinator abort the intents of a transaction whose decision may still be committed.
        AbortAfterUnknownDecide,
        /// Lets an attempt at a transaction commit in a later term than the one in which it began.
        RunningSurvivesTerm,
        /// Deletes a decision before all its intents are finished.
        DecisionDeletedEarly,
    }

    pub fn is_injected(bug: InjectedBug) -> bool {
        current().is_some_and(|world| world.is_injected(bug))
    }

    thread_local! {
        static WORLD: RefCell<Option<Rc<dyn World>>> = const { RefCell::new(None) };
    }

    /// Makes `world` run the tasks and provide the random numbers on this thread until the returned guard is dropped.
    pub fn enter(world: Rc<dyn World>) -> WorldGuard {
        WORLD.with(|current| *current.borrow_mut() = Some(world));
        WorldGuard(())
    }

    /// Ends the simulation on this thread when dropped.
    #[derive(Debug)]
    pub struct WorldGuard(());

    impl Drop for WorldGuard {
        fn drop(&mut self) {
            let left = WORLD.with(|current| current.borrow_mut().take());
            drop(left);
        }
    }

    pub(super) fn current() -> Option<Rc<dyn World>> {
        WORLD.with(|current| current.borrow().clone())
    }

    pub(super) fn spawn_in<F>(world: &dyn World, future: F) -> oneshot::Receiver<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        let (sender, receiver) = oneshot::channel();
        // Ignore a failed send: it only means that nothing is waiting for the result.
        world.spawn(future.map(move |result| drop(sender.send(result))).boxed());
        receiver
    }
}

//! Lets a command handle signals while it runs. Before and after that, signals have their default effect, even in the
//! first process of a container, for which the kernel would ignore them.

use std::sync::atomic::{AtomicBool, AtomicI32, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};

use futures_util::future::select_all;
use signal_hook::consts::*;
use signal_hook::flag::{register_conditional_default, register_conditional_shutdown};
use tokio::signal::unix::{Signal, SignalKind, signal};

/// The signals with which users and supervisors end a program.
const INTERRUPTS: [i32; 3] = [SIGINT, SIGTERM, SIGHUP];

/// The signals that stop a process, unless it handles them.
pub const STOPS: [i32; 3] = [SIGTSTP, SIGTTIN, SIGTTOU];

/// Signals that can't be handled, report a bug, or have no default effect.
const UNHANDLED: [i32; 11] =
    [SIGKILL, SIGSTOP, SIGILL, SIGFPE, SIGSEGV, SIGBUS, SIGPIPE, SIGCHLD, SIGCONT, SIGURG, SIGWINCH];

/// Signals that are handled together. Each group is set up on first use.
#[derive(Debug)]
struct Group {
    signals: Vec<i32>,
    listeners: AtomicUsize,
    /// Whether there is no listener.
    is_idle: Arc<AtomicBool>,
}

static INTERRUPT_GROUP: LazyLock<Group> = LazyLock::new(|| Group::new(INTERRUPTS.into_iter()));

// The C library reserves the signals 32 and 33.
static OTHER_GROUP: LazyLock<Group> = LazyLock::new(|| {
    Group::new(
        (1..32).chain(34..=64).filter(|number| !INTERRUPTS.contains(number) && !UNHANDLED.contains(number)),
    )
});

/// The last signal that a listener has received and that would have ended the program, or 0.
static RECEIVED: AtomicI32 = AtomicI32::new(0);

impl Group {
    fn new(signals: impl Iterator<Item = i32>) -> Group {
        // A signal that is ignored, for example because of nohup, must stay ignored, also in child processes.
        let signals = signals.filter(|number| !crate::os::is_ignored(*number));
        let is_idle = Arc::new(AtomicBool::new(true));
        let register = |number: &i32| {
            let has_default = std::process::id() != 1 || STOPS.contains(number);
            (has_default && register_conditional_default(*number, is_idle.clone()).is_ok())
                || register_conditional_shutdown(*number, 128 + number, is_idle.clone()).is_ok()
        };
        let signals = signals.filter(register).collect();
        Group { signals, listeners: AtomicUsize::new(0), is_idle }
    }
}

/// Makes signals end the first process of a container. Call this at the start of a program.
pub fn init() {
    if std::process::id() == 1 {
        LazyLock::force(&INTERRUPT_GROUP);
    }
}

/// Lets no signal end or stop this process. Unlike ignored signals, they have their default effect in its children.
pub fn disregard_all() {
    for group in [&INTERRUPT_GROUP, &OTHER_GROUP] {
        group.is_idle.store(false, Ordering::SeqCst);
    }
}

/// Returns the signal that has interrupted the last command, if there was one.
pub fn take_received() -> Option<i32> {
    Some(RECEIVED.swap(0, Ordering::Relaxed)).filter(|number| *number != 0)
}

/// Receives signals until it is dropped.
#[derive(Debug)]
pub struct Listener {
    groups: Vec<&'static Group>,
    streams: Vec<(i32, Signal)>,
    /// The number of listeners that existed before this one.
    depth: usize,
}

impl Listener {
    /// Listens for SIGINT, SIGTERM and SIGHUP.
    pub fn interrupts() -> Listener {
        Listener::new(vec![&INTERRUPT_GROUP])
    }

    /// Listens for all signals that would end or stop the process.
    pub fn all() -> Listener {
        Listener::new(vec![&INTERRUPT_GROUP, &OTHER_GROUP])
    }

    fn new(groups: Vec<&'static Group>) -> Listener {
        let numbers = groups.iter().flat_map(|group| &group.signals);
        let streams = numbers
            .filter_map(|number| Some((*number, signal(SignalKind::from_raw(*number)).ok()?)))
            .collect();
        let depth = INTERRUPT_GROUP.listeners.load(Ordering::SeqCst);
        for group in &groups {
            group.listeners.fetch_add(1, Ordering::SeqCst);
            group.is_idle.store(false, Ordering::SeqCst);
        }
        Listener { groups, streams, depth }
    }

    /// Waits for the next signal. Only the newest listener receives it, so that the prompt does not cancel a command that
    /// has to clean up.
    pub async fn next(&mut self) -> i32 {
        while !self.streams.is_empty() {
            let (_, at, _) =
                select_all(self.streams.iter_mut().map(|(_, stream)| Box::pin(stream.recv()))).await;
            let number = self.streams[at].0;
            if INTERRUPT_GROUP.listeners.load(Ordering::SeqCst) <= self.depth + 1 {
                if !STOPS.contains(&number) {
                    RECEIVED.store(number, Ordering::Relaxed);
                }
                return number;
            }
        }
        std::future::pending().await
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        for group in &self.groups {
            group.is_idle.store(group.listeners.fetch_sub(1, Ordering::SeqCst) == 1, Ordering::SeqCst);
        }
    }
}

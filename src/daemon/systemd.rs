//! Communicates with the service manager: sends sd_notify messages and feeds the watchdog.
//!
//! The `sd-notify` crate only formats the messages. Sending is implemented here, because the crate reads the socket's
//! name from the environment for each message and does not support abstract sockets.

use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

pub use sd_notify::NotifyState as State;

use super::hang_detector::Heartbeat;
use super::outbox::Outbox;
use crate::error::Result;

/// Maximum length of a status in bytes, so that it fits on one line of `systemctl status`.
const STATUS_BYTES_MAX: usize = 256;

/// The notifier for the socket in `NOTIFY_SOCKET`, once it has been used.
static FROM_ENV: OnceLock<Notifier> = OnceLock::new();

/// Sends notifications to the service manager, or does nothing if there is none. It never waits for the manager. Cheap
/// to clone.
#[derive(Debug, Clone, Default)]
pub struct Notifier {
    outbox: Option<Arc<Outbox>>,
}

/// Waits until the notifications of [`Notifier::from_env`] are sent, or until the deadline.
pub fn flush(deadline: Instant) {
    if let Some(outbox) = FROM_ENV.get().and_then(|notifier| notifier.outbox.as_ref()) {
        outbox.flush(deadline);
    }
}

impl Notifier {
    /// Connects to the socket in `NOTIFY_SOCKET`.
    pub fn from_env() -> Notifier {
        let connect = || match std::env::var_os("NOTIFY_SOCKET") {
            None => Notifier::default(),
            Some(socket) => Notifier::to(socket.as_bytes()).unwrap_or_else(|error| {
                tracing::warn!(%error, ?socket, "can't use the service manager's socket");
                Notifier::default()
            }),
        };
        FROM_ENV.get_or_init(connect).clone()
    }

    /// Connects to a socket. `name` is a path, or `@` followed by an abstract name.
    pub fn to(name: &[u8]) -> io::Result<Notifier> {
        let address = match name.strip_prefix(b"@") {
            Some(name) => crate::os::abstract_socket(name)?,
            None => SocketAddr::from_pathname(std::ffi::OsStr::from_bytes(name))?,
        };
        let socket = UnixDatagram::unbound()?;
        let send = move |message: &str| {
            if let Err(error) = socket.send_to_addr(message.as_bytes(), &address) {
                tracing::warn!(%error, notification = message.trim_end(), "can't notify the service manager");
            }
        };
        Ok(Notifier { outbox: Some(Arc::new(Outbox::start("rushkv-notify", send)?)) })
    }

    /// Queues the states as one message. Failures are only logged, because they must not stop the node.
    pub fn send(&self, states: &[State<'_>]) {
        if let Some(outbox) = &self.outbox {
            outbox.send(states.iter().map(|state| format!("{state}\n")).collect());
        }
    }

    /// Sends a status line.
    pub fn status(&self, status: &str) {
        self.send(&[State::Status(&one_line(status))]);
    }
}

/// Replaces control characters with spaces and limits the length. A newline would end the status and start another
/// state.
pub fn one_line(status: &str) -> String {
    let mut line = status.replace(|c: char| c.is_control(), " ");
    line.truncate(line.floor_char_boundary(STATUS_BYTES_MAX));
    line
}

/// Maximum interval between heartbeats of a healthy node, even if the service manager accepts longer ones.
const PROBE_PAUSE_MAX: Duration = Duration::from_secs(15);

/// Notifies the service manager's watchdog and `heartbeat` at least twice per `period`, as long as `probe` succeeds.
/// Without notifications, the service manager kills and restarts the process after `period`. Never returns.
pub async fn feed_watchdog<F>(
    notifier: Notifier,
    heartbeat: Heartbeat,
    period: Duration,
    mut probe: impl FnMut() -> F,
) where
    F: Future<Output = Result<()>>,
{
    let pause = (period / 2).min(PROBE_PAUSE_MAX);
    loop {
        let response = probe();
        tokio::pin!(response);
        let result = tokio::select! {
            result = &mut response => result,
            () = tokio::time::sleep(pause) => {
                tracing::error!(
                    waited_ms = pause.as_millis() as u64,
                    "the node's loops don't respond; the watchdog kills the process if this continues"
                );
                response.await
            }
        };
        match result {
            Ok(()) => {
                heartbeat.beat();
                notifier.send(&[State::Watchdog]);
                tokio::time::sleep(pause).await;
            }
            Err(error) => {
                tracing::error!(%error, "the node's loops failed the probe; not notifying the watchdog");
                tokio::time::sleep(pause / 4).await;
            }
        }
    }
}

#[cfg(test)]
pub mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use parking_lot::Mutex;

    use super::*;
    use crate::error::{Error, Reason};

    /// The service manager's end of the socket.
    pub struct Manager {
        socket: UnixDatagram,
        seen: Mutex<String>,
        _dir: tempfile::TempDir,
        pub notifier: Notifier,
    }

    impl Manager {
        pub fn new() -> Manager {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("notify");
            let socket = UnixDatagram::bind(&path).unwrap();
            socket.set_nonblocking(true).unwrap();
            let notifier = Notifier::to(path.as_os_str().as_bytes()).unwrap();
            Manager { socket, seen: Mutex::default(), _dir: dir, notifier }
        }

        /// Returns everything that was sent so far.
        pub fn seen(&self) -> String {
            let mut seen = self.seen.lock();
            let mut buffer = [0; 4096];
            let outbox = self.notifier.outbox.as_ref().unwrap();
            loop {
                let is_complete = outbox.flush(Instant::now() + Duration::from_millis(10));
                while let Ok(length) = self.socket.recv(&mut buffer) {
                    seen.push_str(std::str::from_utf8(&buffer[..length]).unwrap());
                }
                if is_complete {
                    return seen.clone();
                }
            }
        }

        /// Waits until `part` has been received.
        pub async fn wait_for(&self, part: &str) {
            for _ in 0..6000 {
                if self.seen().contains(part) {
                    return;
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            panic!("no {part:?} within 30 s; seen:\n{}", self.seen());
        }
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn sends_to_paths_and_abstract_names() {
        let manager = Manager::new();
        manager.notifier.send(&[State::Ready, State::Status("serving")]);
        assert_eq!(manager.seen(), "READY=1\nSTATUS=serving\n");

        let name = format!("rushkv-test-{}", std::process::id());
        let address = crate::os::abstract_socket(name.as_bytes()).unwrap();
        let socket = UnixDatagram::bind_addr(&address).unwrap();
        Notifier::to(format!("@{name}").as_bytes()).unwrap().send(&[State::Stopping]);
        let mut buffer = [0; 64];
        let length = socket.recv(&mut buffer).unwrap();
        assert_eq!(&buffer[..length], b"STOPPING=1\n");
    }

    #[test]
    fn ignores_a_missing_manager() {
        Notifier::default().send(&[State::Ready]);
        let gone = Manager::new();
        let notifier = gone.notifier.clone();
        drop(gone);
        notifier.send(&[State::Ready]);
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn a_manager_that_reads_late_delays_nobody_and_misses_nothing() {
        // The socket has room for a few hundred messages at most.
        const COUNT: usize = 2000;
        let manager = Manager::new();
        for _ in 0..COUNT {
            manager.notifier.send(&[State::Watchdog]);
        }
        manager.notifier.send(&[State::Ready]);
        assert_eq!(manager.seen(), "WATCHDOG=1\n".repeat(COUNT) + "READY=1\n");
    }

    #[test]
    fn status_is_one_short_line() {
        assert_eq!(one_line("a\nREADY=1"), "a READY=1");
        assert_eq!(one_line(&"\u{e4}".repeat(200)).len(), STATUS_BYTES_MAX);
    }

    #[tokio::test]
    async fn notifies_the_watchdog_only_while_the_probe_succeeds() {
        let manager = Manager::new();
        let healthy = Arc::new(AtomicBool::new(true));
        let state = healthy.clone();
        let period = Duration::from_millis(40);
        let feeding =
            tokio::spawn(feed_watchdog(manager.notifier.clone(), Heartbeat::default(), period, move || {
                let healthy = state.load(Ordering::SeqCst);
                async move {
                    match healthy {
                        true => Ok(()),
                        false => Err(Error::new(Reason::Internal, "stuck")),
                    }
                }
            }));
        manager.wait_for("WATCHDOG=1\nWATCHDOG=1\nWATCHDOG=1\n").await;
        healthy.store(false, Ordering::SeqCst);
        tokio::time::sleep(period).await;
        let before = manager.seen();
        tokio::time::sleep(period * 5).await;
        assert_eq!(manager.seen(), before, "the watchdog was notified although the probe failed");
        healthy.store(true, Ordering::SeqCst);
        manager.wait_for(&format!("{before}WATCHDOG=1\n")).await;
        feeding.abort();
    }

    #[tokio::test]
    async fn hanging_probe_stops_watchdog_notifications() {
        let manager = Manager::new();
        let period = Duration::from_millis(20);
        let feeding = tokio::spawn(feed_watchdog(
            manager.notifier.clone(),
            Heartbeat::default(),
            period,
            std::future::pending,
        ));
        tokio::time::sleep(period * 6).await;
        assert_eq!(manager.seen(), "");
        feeding.abort();
    }
}

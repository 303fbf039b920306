//! The background thread, and what a fork or the loss of its file descriptors does to it.
//!
//! A child has the memory of its parent, but not the thread. So it starts its own, and neither uses nor drops anything that the
//! parent's thread knows: that could wait for a mutex for ever, or write to the parent's connections.
//!
//! A program that becomes a daemon closes all file descriptors, and soon opens other files under their numbers. The thread is then
//! *abandoned*, and so is one that has panicked. The process continues like a child, in a new *generation*.

use std::cell::Cell;
use std::fs::File;
use std::mem::ManuallyDrop;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::UnixDatagram;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc;
use std::time::Duration;

use nix::sys::signal::SigSet;
use parking_lot::Mutex;
use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use tokio::runtime::{Builder, Handle};

/// How long the thread and a fork wait for each other.
const PAUSE_MAX: Duration = Duration::from_secs(1);

static RUNTIME: Mutex<Option<Local<Handle>>> = Mutex::new(None);

/// The background thread continues when this is dropped.
static PAUSE: Mutex<Option<Local<mpsc::SyncSender<()>>>> = Mutex::new(None);

/// How many threads have been abandoned.
static ABANDONED: AtomicU32 = AtomicU32::new(0);

static CANARY: Mutex<Option<Canary>> = Mutex::new(None);

thread_local! {
    /// The generation of a background thread. Other threads have none.
    static OWN: Cell<Option<Generation>> = const { Cell::new(None) };
}

/// The id of a process, and the number of threads that it has abandoned.
pub type Generation = (u32, u32);

#[pyfunction]
pub fn generation() -> Generation {
    (std::process::id(), ABANDONED.load(Ordering::SeqCst))
}

/// A socket that is opened with the thread's file descriptors, and so is closed with them. Unlike them, it has an inode of its own.
#[derive(Clone, Copy)]
struct Canary {
    generation: Generation,
    socket: &'static File,
    inode: Option<(u64, u64)>,
}

fn inode(file: &File) -> Option<(u64, u64)> {
    file.metadata().ok().map(|metadata| (metadata.dev(), metadata.ino()))
}

/// Abandons the thread if its file descriptors were closed. Call this before anything that wakes it, which writes to one of them.
pub fn check_descriptors() {
    let Some(canary) = *CANARY.lock() else { return };
    if canary.generation == generation() && inode(canary.socket) != canary.inode {
        abandon(canary.generation, "the program has closed its file descriptors");
    }
}

/// Halts the background thread for ever if it is abandoned.
fn halt_if_abandoned() {
    let Some(own) = OWN.get() else { return };
    check_descriptors();
    while generation() != own {
        std::thread::park();
    }
}

/// If the file descriptors are closed in the middle of a task, tokio panics when it next uses one. The thread must not unwind then:
/// that would close the task's sockets, whose numbers may be the program's by now. The hook sees only the panics of this library.
pub fn halt_before_unwinding() {
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        halt_if_abandoned();
        print(panic);
    }));
}

fn abandon((_, count): Generation, cause: &str) {
    if ABANDONED.compare_exchange(count, count + 1, Ordering::SeqCst, Ordering::SeqCst).is_ok() {
        crate::logs::warn(format!(
            "background thread has stopped; calls and live maps continue with a new one, but locks, registrations, watches and \
             snapshots have ended cause={cause:?}"
        ));
    }
}

/// A value that belongs to the generation that has created it.
pub struct Local<T> {
    generation: Generation,
    /// This is only `None` during the drop.
    value: Option<T>,
}

impl<T> Local<T> {
    pub fn new(value: T) -> Local<T> {
        Local { generation: generation(), value: Some(value) }
    }

    /// Returns `None` in a forked child, and once the thread is abandoned.
    pub fn own(&self) -> Option<&T> {
        self.value.as_ref().filter(|_| self.generation == generation())
    }

    pub fn is_inherited(&self) -> bool {
        self.generation.0 != std::process::id()
    }

    /// Returns the value if its thread was abandoned. It may be read, but must wake no task.
    pub fn abandoned(&self) -> Option<&T> {
        self.value.as_ref().filter(|_| self.own().is_none() && !self.is_inherited())
    }

    pub fn get(&self) -> PyResult<&T> {
        self.own().ok_or_else(|| {
            PyRuntimeError::new_err(match self.is_inherited() {
                true => "this object belongs to the parent process; create it after the fork",
                false => "this object has ended with the library's background thread; create it again",
            })
        })
    }
}

impl<T> Drop for Local<T> {
    fn drop(&mut self) {
        if self.own().is_some() {
            check_descriptors();
        }
        if self.own().is_none() {
            std::mem::forget(self.value.take());
        }
    }
}

/// Returns the runtime of this process, and starts its thread if necessary. One thread serves more calls than Python can make.
pub fn runtime() -> PyResult<Handle> {
    check_descriptors();
    let mut current = RUNTIME.lock();
    if let Some(handle) = current.as_ref().and_then(Local::own) {
        return Ok(handle.clone());
    }
    let own = generation();
    let runtime = Builder::new_current_thread()
        .enable_all()
        .on_thread_park(halt_if_abandoned)
        .on_thread_unpark(halt_if_abandoned)
        .build()?;
    let socket = File::from(OwnedFd::from(UnixDatagram::unbound()?));
    let handle = runtime.handle().clone();
    std::thread::Builder::new().name("rushkv".into()).spawn(move || {
        OWN.set(Some(own));
        // Signals must interrupt the threads of Python, and a broken connection must not end the process with SIGPIPE. This can't
        // fail, because the set is valid.
        let _ = SigSet::all().thread_block();
        // A drop would close file descriptors that may be the program's by now.
        let runtime = ManuallyDrop::new(runtime);
        // Only a panic ends this, and it has printed its message.
        let _ = catch_unwind(AssertUnwindSafe(|| runtime.block_on(std::future::pending::<()>())));
        abandon(own, "it has panicked");
    })?;
    *CANARY.lock() =
        Some(Canary { generation: own, inode: inode(&socket), socket: Box::leak(Box::new(socket)) });
    *current = Some(Local::new(handle.clone()));
    Ok(handle)
}

/// Returns the runtime of this process, if it has one.
pub fn running() -> Option<Handle> {
    check_descriptors();
    RUNTIME.lock().as_ref().and_then(Local::own).cloned()
}

/// Stops the background thread between two tasks, so that it holds no global lock of any library during the fork.
pub fn pause() {
    let Some(runtime) = running() else { return };
    let ((stopping, stopped), (pause, resumed)) = (mpsc::sync_channel::<()>(0), mpsc::sync_channel::<()>(0));
    runtime.spawn(async move {
        drop(stopping);
        let _ = resumed.recv_timeout(PAUSE_MAX);
    });
    let _ = stopped.recv_timeout(PAUSE_MAX);
    *PAUSE.lock() = Some(Local::new(pause));
}

pub fn resume() {
    PAUSE.lock().take();
}

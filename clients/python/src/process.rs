//! The background thread, and what a fork does to it.
//!
//! A child has the memory of its parent, but not the thread. So it starts its own, and neither uses nor drops anything that the
//! parent's thread knows: that could wait for a mutex for ever, or write to the parent's connections.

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
static PAUSE: Mutex<Option<Local<mpsc::Sender<()>>>> = Mutex::new(None);

/// A value that belongs to the process that has created it.
pub struct Local<T> {
    process: u32,
    /// This is only `None` during the drop.
    value: Option<T>,
}

impl<T> Local<T> {
    pub fn new(value: T) -> Local<T> {
        Local { process: std::process::id(), value: Some(value) }
    }

    /// Returns `None` in a forked child.
    pub fn own(&self) -> Option<&T> {
        self.value.as_ref().filter(|_| self.process == std::process::id())
    }

    pub fn get(&self) -> PyResult<&T> {
        self.own().ok_or_else(|| {
            PyRuntimeError::new_err("this object belongs to the parent process; create it after the fork")
        })
    }
}

impl<T> Drop for Local<T> {
    fn drop(&mut self) {
        if self.own().is_none() {
            std::mem::forget(self.value.take());
        }
    }
}

/// Returns the runtime of this process, and starts its thread if necessary. One thread serves more calls than Python can make.
pub fn runtime() -> PyResult<Handle> {
    let mut current = RUNTIME.lock();
    if let Some(handle) = current.as_ref().and_then(Local::own) {
        return Ok(handle.clone());
    }
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let handle = runtime.handle().clone();
    std::thread::Builder::new().name("rushkv".into()).spawn(move || {
        // Signals must interrupt the threads of Python, and a broken connection must not end the process with SIGPIPE. This can't
        // fail, because the set is valid.
        let _ = SigSet::all().thread_block();
        runtime.block_on(std::future::pending::<()>())
    })?;
    *current = Some(Local::new(handle.clone()));
    Ok(handle)
}

/// Returns the runtime of this process, if it has one.
pub fn running() -> Option<Handle> {
    RUNTIME.lock().as_ref().and_then(Local::own).cloned()
}

/// Stops the background thread between two tasks, so that it holds no global lock of any library during the fork.
pub fn pause() {
    let Some(runtime) = running() else { return };
    let ((stopping, stopped), (pause, resumed)) = (mpsc::channel::<()>(), mpsc::channel::<()>());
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

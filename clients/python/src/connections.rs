//! The Rust clients of this process, and what becomes of them at a fork and at the exit.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak, mpsc};
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use pyo3::prelude::*;
use rushkv_client::error::Result;
use rushkv_client::{Builder, Client};

use crate::live_map;
use crate::process::{self, Local};

/// How long the exit waits for a cluster that does not respond. The keys then expire.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

static ALL: Mutex<Vec<Weak<Connections>>> = Mutex::new(Vec::new());
static IS_EXITING: AtomicBool = AtomicBool::new(false);

/// A forked child builds another client, with its own connections and request ids.
pub struct Connections {
    builder: Mutex<Builder>,
    client: Mutex<Local<Client>>,
}

impl Connections {
    pub fn new(builder: Builder) -> Result<Arc<Connections>> {
        let client = Mutex::new(Local::new(builder.clone().build()?));
        let new = Arc::new(Connections { builder: Mutex::new(builder), client });
        let mut all = ALL.lock();
        all.retain(|connections| connections.strong_count() > 0);
        all.push(Arc::downgrade(&new));
        if IS_EXITING.load(Ordering::Relaxed) {
            std::mem::forget(new.clone());
        }
        Ok(new)
    }

    pub fn client(&self) -> Result<Client> {
        if let Some(own) = self.own() {
            return Ok(own);
        }
        let previous = self.client.lock().abandoned().map(Client::to_builder);
        let new = previous.unwrap_or_else(|| self.builder.lock().clone()).build()?;
        *self.client.lock() = Local::new(new.clone());
        Ok(new)
    }

    fn own(&self) -> Option<Client> {
        process::check_descriptors();
        self.client.lock().own().cloned()
    }
}

fn all() -> Vec<Arc<Connections>> {
    ALL.lock().iter().filter_map(Weak::upgrade).collect()
}

#[pyfunction]
pub fn before_fork() {
    // The configured nodes may be gone by now.
    for connections in all() {
        if let Some(client) = connections.own() {
            *connections.builder.lock() = client.to_builder();
        }
    }
    live_map::before_fork();
    process::pause();
}

#[pyfunction]
pub fn after_fork() {
    live_map::after_fork();
    process::resume();
}

/// Arranges for all locks and registrations to be released once the interpreter has ended. Until then, other handlers of `atexit`
/// and daemon threads can still be working under a lock.
#[pyfunction]
pub fn before_exit() {
    IS_EXITING.store(true, Ordering::Relaxed);
    // The interpreter is about to drop its references.
    std::mem::forget(all());
    // SAFETY: this thread has the GIL, and `release_all` does not use Python. `tests/test_process.py` tests this. If there is no room
    // for another handler, the keys expire.
    #[allow(unsafe_code)]
    unsafe {
        pyo3::ffi::Py_AtExit(Some(release_all));
    }
}

extern "C" fn release_all() {
    let Some(runtime) = process::running() else { return };
    let clients: Vec<Client> = all().iter().filter_map(|connections| connections.own()).collect();
    let (releasing, released) = mpsc::sync_channel::<()>(0);
    runtime.spawn(async move {
        join_all(clients.iter().map(Client::release_all)).await;
        drop(releasing);
    });
    let _ = released.recv_timeout(EXIT_TIMEOUT);
}

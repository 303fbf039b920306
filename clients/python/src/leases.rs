//! Locks and registrations. In a forked child, and once their thread is abandoned, they count as not held, and releasing them does nothing.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use pyo3::prelude::*;
use pyo3::types::PyTuple;
use rushkv_client as kv;
use tokio::time::timeout;

use crate::call::Call;
use crate::operations::Condition;
use crate::process::{Local, check_descriptors};

/// Returns a call whose result is whether `lost` has resolved within this many milliseconds.
fn wait_for(limit: Option<u64>, lost: impl Future<Output = ()> + Send + 'static) -> Call {
    let limit = limit.map_or(Duration::MAX, Duration::from_millis);
    Call::new(async move { Ok(timeout(limit, lost).await.is_ok()) }).within(limit)
}

/// Starts a release. An abandoned thread renews nothing, so its keys expire.
fn start_release<T, F>(
    lease: &Local<Arc<T>>,
    limit: Duration,
    release: impl FnOnce(Arc<T>) -> F,
) -> PyResult<Call>
where
    F: Future<Output = kv::error::Result<()>> + Send + 'static,
{
    check_descriptors();
    match lease.abandoned() {
        Some(_) => Ok(Call::new(async { Ok(()) })),
        None => Call::detached(limit, release(lease.get()?.clone())),
    }
}

#[pyclass(frozen)]
pub struct Lock {
    lock: Local<Arc<kv::Lock>>,
    timeout: Duration,
    /// Whether the lock was still held when its holder was done with it.
    was_held: OnceLock<bool>,
    #[pyo3(get)]
    fencing_token: u64,
    #[pyo3(get)]
    condition: Condition,
}

impl Lock {
    pub fn new(lock: kv::Lock, timeout: Duration) -> Lock {
        let fencing_token = lock.fencing_token();
        let condition = Condition(lock.condition());
        Lock {
            lock: Local::new(Arc::new(lock)),
            timeout,
            was_held: OnceLock::new(),
            fencing_token,
            condition,
        }
    }
}

#[pymethods]
impl Lock {
    fn is_inherited(&self) -> bool {
        self.lock.is_inherited()
    }

    fn seconds_left(&self) -> f64 {
        check_descriptors();
        self.lock.own().map_or(0.0, |lock| lock.time_left().as_secs_f64())
    }

    fn lost(&self, limit: Option<u64>) -> PyResult<Call> {
        let lock = self.lock.get()?.clone();
        Ok(wait_for(limit, async move { lock.lost().await }))
    }

    /// Starts the release, and returns whether the lock was held until the first such call. As a callback, it ignores its arguments.
    #[pyo3(signature = (*_arguments))]
    fn end(&self, _arguments: &Bound<'_, PyTuple>) -> PyResult<bool> {
        let was_held = *self.was_held.get_or_init(|| self.seconds_left() > 0.0);
        if !self.is_inherited() {
            self.release()?;
        }
        Ok(was_held)
    }

    fn has_ended(&self) -> bool {
        self.was_held.get().is_some()
    }

    fn release(&self) -> PyResult<Call> {
        start_release(&self.lock, self.timeout, |lock| async move { lock.release().await })
    }
}

#[pyclass(frozen)]
pub struct Registration {
    registration: Local<Arc<kv::Registration>>,
    timeout: Duration,
}

impl Registration {
    pub fn new(registration: kv::Registration, timeout: Duration) -> Registration {
        Registration { registration: Local::new(Arc::new(registration)), timeout }
    }
}

#[pymethods]
impl Registration {
    fn is_inherited(&self) -> bool {
        self.registration.is_inherited()
    }

    fn is_registered(&self) -> bool {
        check_descriptors();
        self.registration.own().is_some_and(|registration| registration.is_registered())
    }

    fn losses(&self) -> u64 {
        match self.registration.abandoned() {
            Some(registration) => registration.losses().max(1),
            None => self.registration.own().map_or(0, |registration| registration.losses()),
        }
    }

    fn lost(&self, limit: Option<u64>) -> PyResult<Call> {
        let registration = self.registration.get()?.clone();
        Ok(wait_for(limit, async move { registration.lost().await }))
    }

    /// Starts the release. As a callback, it ignores its arguments.
    #[pyo3(signature = (*_arguments))]
    fn end(&self, _arguments: &Bound<'_, PyTuple>) -> PyResult<()> {
        if !self.is_inherited() {
            self.release()?;
        }
        Ok(())
    }

    fn release(&self) -> PyResult<Call> {
        start_release(
            &self.registration,
            self.timeout,
            |registration| async move { registration.close().await },
        )
    }
}

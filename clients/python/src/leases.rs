//! Locks and registrations. In a forked child, they count as not held, and releasing them does nothing.

use std::sync::Arc;
use std::time::Duration;

use pyo3::prelude::*;
use rushkv_client as kv;
use tokio::time::timeout;

use crate::call::Call;
use crate::operations::Condition;
use crate::process::Local;

/// Returns a call whose result is whether `lost` has resolved within this many milliseconds.
fn wait_for(limit: Option<u64>, lost: impl Future<Output = ()> + Send + 'static) -> Call {
    Call::new(
        async move { Ok(timeout(limit.map_or(Duration::MAX, Duration::from_millis), lost).await.is_ok()) },
    )
}

#[pyclass(frozen)]
pub struct Lock {
    lock: Local<Arc<kv::Lock>>,
    #[pyo3(get)]
    fencing_token: u64,
    #[pyo3(get)]
    condition: Condition,
}

impl Lock {
    pub fn new(lock: kv::Lock) -> Lock {
        let fencing_token = lock.fencing_token();
        let condition = Condition(lock.condition());
        Lock { lock: Local::new(Arc::new(lock)), fencing_token, condition }
    }
}

#[pymethods]
impl Lock {
    fn is_inherited(&self) -> bool {
        self.lock.own().is_none()
    }

    fn seconds_left(&self) -> f64 {
        self.lock.own().map_or(0.0, |lock| lock.time_left().as_secs_f64())
    }

    fn lost(&self, limit: Option<u64>) -> PyResult<Call> {
        let lock = self.lock.get()?.clone();
        Ok(wait_for(limit, async move { lock.lost().await }))
    }

    fn release(&self) -> PyResult<Call> {
        let lock = self.lock.get()?.clone();
        Call::detached(async move { lock.release().await })
    }
}

#[pyclass(frozen)]
pub struct Registration(Local<Arc<kv::Registration>>);

impl Registration {
    pub fn new(registration: kv::Registration) -> Registration {
        Registration(Local::new(Arc::new(registration)))
    }
}

#[pymethods]
impl Registration {
    fn is_inherited(&self) -> bool {
        self.0.own().is_none()
    }

    fn is_registered(&self) -> bool {
        self.0.own().is_some_and(|registration| registration.is_registered())
    }

    fn losses(&self) -> u64 {
        self.0.own().map_or(0, |registration| registration.losses())
    }

    fn lost(&self, limit: Option<u64>) -> PyResult<Call> {
        let registration = self.0.get()?.clone();
        Ok(wait_for(limit, async move { registration.lost().await }))
    }

    fn release(&self) -> PyResult<Call> {
        let registration = self.0.get()?.clone();
        Call::detached(async move { registration.close().await })
    }
}

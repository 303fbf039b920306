//! Runs a Python function as the closure of the Rust client's `transact`. That task hands each run to Python, and waits for its end.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use rushkv_client::error::{Error, Reason, Result};
use rushkv_client::{Client, Transaction};
use tokio::sync::{mpsc, oneshot};

use crate::call::{Call, Task, panicked};
use crate::operations::{Condition, Op, Range, keys};
use crate::process::{Local, check_descriptors, runtime};
use crate::values;

/// Another run, or `None` if the last one has committed or has failed in Python.
type Next = Result<Option<Run>>;

#[pyclass(frozen)]
pub struct Transact(Local<(Task, Arc<tokio::sync::Mutex<mpsc::UnboundedReceiver<Next>>>)>, Deadline);

/// The timeout covers all runs.
#[derive(Clone, Copy)]
struct Deadline(Instant);

impl Deadline {
    fn left(self) -> Duration {
        self.0.saturating_duration_since(Instant::now())
    }
}

impl Transact {
    pub fn start(client: Client) -> PyResult<Transact> {
        // A send only fails if this task is about to be aborted.
        #[expect(clippy::disallowed_methods, reason = "there is at most one run at a time")]
        let (runs, next) = mpsc::unbounded_channel();
        let deadline = Deadline(Instant::now() + client.timeout());
        let task = runtime()?.spawn(async move {
            let body = |tx| {
                let (sender, succeeded) = oneshot::channel();
                let _ = runs.send(Ok(Some(Run(Local::new((tx, Mutex::new(Some(sender)))), deadline))));
                async move { if succeeded.await == Ok(true) { Ok(()) } else { Err(raised()) } }
            };
            let _ = runs.send(match client.transact(body).await {
                Err(error) if error != raised() => Err(error),
                _ => Ok(None),
            });
        });
        Ok(Transact(Local::new((Task(task.abort_handle()), Arc::new(next.into()))), deadline))
    }
}

/// Stands for the exception, which Python keeps.
fn raised() -> Error {
    Error::new(Reason::InvalidArgument, "the function has raised an exception")
}

#[pymethods]
impl Transact {
    fn next(&self) -> PyResult<Call> {
        let next = self.0.get()?.1.clone();
        let call =
            Call::new(async move { next.lock().await.recv().await.unwrap_or_else(|| Err(panicked())) });
        Ok(call.within(self.1.left()).writing(true))
    }

    fn cancel(&self) {
        check_descriptors();
        if let Some((task, _)) = self.0.own() {
            task.0.abort();
        }
    }
}

/// One run of the function, and the sender for whether it has returned normally.
#[pyclass(frozen)]
pub struct Run(Local<(Transaction, Mutex<Option<oneshot::Sender<bool>>>)>, Deadline);

impl Run {
    fn transaction(&self) -> PyResult<Transaction> {
        let (tx, end) = self.0.get()?;
        match end.lock().as_ref().is_some_and(|end| !end.is_closed()) {
            true => Ok(tx.clone()),
            false => {
                Err(PyRuntimeError::new_err("the transaction has ended; use it only inside its function"))
            }
        }
    }
}

#[pymethods]
impl Run {
    fn get(&self, key: Bytes) -> PyResult<Call> {
        let tx = self.transaction()?;
        Ok(Call::new(async move { Ok(tx.get(key).await?.map(values::record)) }).within(self.1.left()))
    }

    fn get_many(&self, keys: Vec<Bytes>) -> PyResult<Call> {
        let tx = self.transaction()?;
        Ok(Call::new(async move {
            let found = tx.get_many(keys).await?.into_iter();
            Ok(Vec::from_iter(found.map(|record| record.map(|record| record.value))))
        })
        .within(self.1.left()))
    }

    fn require(&self, condition: Condition) -> PyResult<()> {
        self.transaction()?.require(condition.0);
        Ok(())
    }

    fn scan(&self, range: Range, limit: u32) -> PyResult<Call> {
        let tx = self.transaction()?;
        Ok(Call::new(async move { tx.scan(keys(range), limit).await.map(values::records) })
            .within(self.1.left()))
    }

    fn write(&self, op: &Op) -> PyResult<()> {
        self.transaction()?.write(op.write()?);
        Ok(())
    }

    fn end(&self, has_succeeded: bool) -> PyResult<()> {
        check_descriptors();
        if let Some(end) = self.0.get()?.1.lock().take() {
            let _ = end.send(has_succeeded);
        }
        Ok(())
    }
}

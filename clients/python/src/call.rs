//! Work for the background thread, and how Python learns that it has ended.

use std::io::{Read as _, Write as _};
use std::os::fd::{AsRawFd as _, RawFd};
use std::os::unix::net::UnixStream;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use rushkv_client::error::{Error, Reason, Result};
use tokio::sync::oneshot;
use tokio::task::AbortHandle;

use crate::process::{Local, runtime};
use crate::values::{Output, exception, output};

/// A result that Python does not take is dropped. So a lock that arrives just when its caller is cancelled is released.
#[pyclass(frozen)]
pub struct Call(Local<Mutex<Phase>>);

enum Phase {
    New(BoxFuture<'static, Result<Output>>),
    Started(Task, oneshot::Receiver<Result<Output>>),
    Ended,
}

/// A task that is aborted when this is dropped.
pub struct Task(pub AbortHandle);

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Call {
    pub fn new<T>(work: impl Future<Output = Result<T>> + Send + 'static) -> Call
    where
        T: for<'py> IntoPyObject<'py> + Send + 'static,
    {
        Call(Local::new(Mutex::new(Phase::New(work.map(|result| result.map(output)).boxed()))))
    }

    /// Starts work that goes on even if its call is cancelled, or never started.
    pub fn detached(work: impl Future<Output = Result<()>> + Send + 'static) -> PyResult<Call> {
        let task = runtime()?.spawn(work);
        Ok(Call::new(async move { task.await.unwrap_or_else(|_| Err(panicked())) }))
    }
}

pub fn panicked() -> Error {
    Error::new(Reason::Internal, "the client library has panicked")
}

#[pymethods]
impl Call {
    /// Starts the work. When it has ended, `waker` reports `ticket`.
    fn start(&self, waker: &Waker, ticket: u64) -> PyResult<()> {
        let runtime = runtime()?;
        let inbox = waker.0.get()?.clone();
        let mut phase = self.0.get()?.lock();
        let Phase::New(work) = std::mem::replace(&mut *phase, Phase::Ended) else {
            return Err(PyRuntimeError::new_err("the call has been started before"));
        };
        let (sender, result) = oneshot::channel();
        let task = runtime.spawn(async move {
            // Ignore a failed send: the call was cancelled.
            let _ =
                sender.send(AssertUnwindSafe(work).catch_unwind().await.unwrap_or_else(|_| Err(panicked())));
            inbox.deliver(ticket);
        });
        *phase = Phase::Started(Task(task.abort_handle()), result);
        Ok(())
    }

    /// Returns the result of a call that has ended, or raises its error.
    fn take(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let phase = std::mem::replace(&mut *self.0.get()?.lock(), Phase::Ended);
        let result =
            if let Phase::Started(_task, mut result) = phase { result.try_recv().ok() } else { None };
        match result {
            Some(Ok(output)) => output(py),
            Some(Err(error)) => Err(exception(error)),
            None => Err(PyRuntimeError::new_err("the call has no result")),
        }
    }

    fn cancel(&self) {
        if let Some(phase) = self.0.own() {
            *phase.lock() = Phase::Ended;
        }
    }
}

/// A file descriptor that is readable while calls have ended.
#[pyclass(frozen)]
pub struct Waker(Local<Arc<Inbox>>);

struct Inbox {
    /// The tickets of the calls that have ended.
    tickets: Mutex<Vec<u64>>,
    reader: UnixStream,
    writer: UnixStream,
}

impl Inbox {
    fn deliver(&self, ticket: u64) {
        let is_first = {
            let mut tickets = self.tickets.lock();
            tickets.push(ticket);
            tickets.len() == 1
        };
        if is_first {
            // This only fails if the socket is full, and so is readable anyway.
            let _ = (&self.writer).write(&[0]);
        }
    }
}

#[pymethods]
impl Waker {
    #[new]
    fn new() -> PyResult<Waker> {
        let (reader, writer) = UnixStream::pair()?;
        reader.set_nonblocking(true)?;
        writer.set_nonblocking(true)?;
        Ok(Waker(Local::new(Arc::new(Inbox { tickets: Mutex::default(), reader, writer }))))
    }

    fn is_inherited(&self) -> bool {
        self.0.own().is_none()
    }

    fn fileno(&self) -> PyResult<RawFd> {
        Ok(self.0.get()?.reader.as_raw_fd())
    }

    /// Returns the tickets of the calls that have ended since the last time.
    fn drain(&self) -> PyResult<Vec<u64>> {
        let inbox = self.0.get()?;
        // Read first, so that no ticket is left without a byte. If this fails, there was nothing to read.
        let _ = (&inbox.reader).read(&mut [0; 64]);
        Ok(std::mem::take(&mut *inbox.tickets.lock()))
    }
}

//! Work for the background thread, and how Python learns that it has ended.

use std::io::{Read as _, Write as _};
use std::os::fd::{AsRawFd as _, RawFd};
use std::os::unix::net::UnixStream;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use rushkv_client::error::{Error, Reason, Result};
use tokio::sync::oneshot;
use tokio::task::{AbortHandle, JoinHandle};

use crate::process::{Local, check_descriptors, runtime};
use crate::values::{Output, exception, output};

/// The thread counts as stuck if it has not run a task for this long. Python's checks are a second apart.
const STUCK_AFTER: Duration = Duration::from_millis(900);

/// A result that Python does not take is dropped. So a lock that arrives just when its caller is cancelled is released.
#[pyclass(frozen)]
pub struct Call {
    phase: Local<Mutex<Phase>>,
    /// The work keeps its own deadline, but only while the thread runs. From this time on, the caller stops waiting for a stuck thread.
    deadline: Option<Instant>,
    /// An empty task that shows whether the thread runs, and when it was spawned.
    probe: Mutex<Option<(JoinHandle<()>, Instant)>>,
    is_write: bool,
}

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
        let phase = Local::new(Mutex::new(Phase::New(work.map(|result| result.map(output)).boxed())));
        Call { phase, deadline: None, probe: Mutex::default(), is_write: false }
    }

    /// Makes the call fail after this time if the thread is stuck.
    pub fn within(self, limit: Duration) -> Call {
        Call { deadline: Instant::now().checked_add(limit), ..self }
    }

    /// Marks a call that may have taken effect if its caller stops waiting.
    pub fn writing(self, is_write: bool) -> Call {
        Call { is_write, ..self }
    }

    fn failure(&self, message: &str) -> PyErr {
        exception(Error::new(
            if self.is_write { Reason::OutcomeUnknown } else { Reason::Unavailable },
            message,
        ))
    }

    fn of_running_thread<'a, T>(&self, local: &'a Local<T>) -> PyResult<&'a T> {
        match local.abandoned() {
            Some(_) => {
                Err(self.failure("the library's background thread has stopped; the next call starts another"))
            }
            None => local.get(),
        }
    }

    /// Starts work that goes on even if its call is cancelled, or never started.
    pub fn detached(
        limit: Duration,
        work: impl Future<Output = Result<()>> + Send + 'static,
    ) -> PyResult<Call> {
        let task = runtime()?.spawn(work);
        Ok(Call::new(async move { task.await.unwrap_or_else(|_| Err(panicked())) })
            .within(limit)
            .writing(true))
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
        let inbox = self.of_running_thread(&waker.0)?.clone();
        let mut phase = self.of_running_thread(&self.phase)?.lock();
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

    /// Raises an error if waiting is in vain. A caller that waits calls this once a second.
    fn check(&self) -> PyResult<()> {
        check_descriptors();
        self.of_running_thread(&self.phase)?;
        let Some(deadline) = self.deadline else { return Ok(()) };
        let mut probe = self.probe.lock();
        match probe.as_ref().filter(|(task, _)| !task.is_finished()) {
            None => *probe = Some((runtime()?.spawn(async {}), Instant::now())),
            Some((_, spawned)) if spawned.elapsed() >= STUCK_AFTER && Instant::now() >= deadline => {
                return Err(
                    self.failure("the call has timed out, because the library's background thread is stuck")
                );
            }
            Some(_) => {}
        }
        Ok(())
    }

    /// Returns the result of a call that has ended, or raises its error.
    fn take(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let phase = std::mem::replace(&mut *self.of_running_thread(&self.phase)?.lock(), Phase::Ended);
        let result =
            if let Phase::Started(_task, mut result) = phase { result.try_recv().ok() } else { None };
        match result {
            Some(Ok(output)) => output(py),
            Some(Err(error)) => Err(exception(error)),
            None => Err(PyRuntimeError::new_err("the call has no result")),
        }
    }

    fn cancel(&self) {
        check_descriptors();
        if let Some(phase) = self.phase.own() {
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
        // Only a generation with a thread notices that its file descriptors were closed.
        runtime()?;
        let (reader, writer) = UnixStream::pair()?;
        reader.set_nonblocking(true)?;
        writer.set_nonblocking(true)?;
        Ok(Waker(Local::new(Arc::new(Inbox { tickets: Mutex::default(), reader, writer }))))
    }

    fn is_inherited(&self) -> bool {
        self.0.is_inherited()
    }

    fn is_abandoned(&self) -> bool {
        self.0.abandoned().is_some()
    }

    fn fileno(&self) -> PyResult<RawFd> {
        Ok(self.0.abandoned().map_or_else(|| self.0.get(), Ok)?.reader.as_raw_fd())
    }

    /// Returns the tickets of the calls that have ended since the last time.
    fn drain(&self) -> PyResult<Vec<u64>> {
        // The number of the socket may be that of another file by now.
        check_descriptors();
        if self.is_abandoned() {
            return Ok(Vec::new());
        }
        let inbox = self.0.get()?;
        // Read first, so that no ticket is left without a byte. If this fails, there was nothing to read.
        let _ = (&inbox.reader).read(&mut [0; 64]);
        Ok(std::mem::take(&mut *inbox.tickets.lock()))
    }
}

//! A stream for Python: a scan or a watch.
//!
//! Waiting for items and taking them are separate steps. A wait that is cancelled therefore swallows nothing.

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, AbortHandle, BoxStream};
use futures_util::{FutureExt as _, Stream, StreamExt as _};
use parking_lot::Mutex;
use pyo3::intern;
use pyo3::prelude::*;
use rushkv_client::error::Result;
use tokio::time::timeout;

use crate::call::Call;
use crate::process::{Local, check_descriptors, runtime};
use crate::values::{Fallible, Output, output};

/// Maximum number of items that one wait collects.
const ITEMS_MAX: usize = 1000;

#[pyclass(frozen)]
pub struct Feed(Local<Arc<Shared>>);

struct Shared {
    source: tokio::sync::Mutex<BoxStream<'static, Result<Output>>>,
    /// Ends the source, even during a wait.
    abort: AbortHandle,
    /// Values, exceptions, and `None` for the end.
    items: Mutex<Vec<Output>>,
    /// The source yields an item or an error within this time.
    timeout: Duration,
}

impl Feed {
    pub fn new<T>(source: impl Stream<Item = Result<T>> + Send + 'static, timeout: Duration) -> Feed
    where
        T: for<'py> IntoPyObject<'py> + Send + 'static,
    {
        let (source, abort) = stream::abortable(source.map(|item| item.map(output)));
        Feed(Local::new(Arc::new(Shared {
            source: source.fuse().boxed().into(),
            abort,
            items: Mutex::default(),
            timeout,
        })))
    }
}

impl Shared {
    /// Waits for one item, and adds those that are ready. Reading ahead at most once bounds the memory.
    async fn fill(&self) {
        let mut source = self.source.lock().await;
        if !self.items.lock().is_empty() {
            return;
        }
        let mut next = Some(source.next().await);
        let mut items = self.items.lock();
        while let Some(item) = next {
            let may_continue = matches!(item, Some(Ok(_))) && items.len() < ITEMS_MAX;
            items.push(match item {
                Some(Ok(value)) => value,
                Some(Err(error)) => output(Fallible::<()>(Err(error))),
                None => output(None::<()>),
            });
            next = may_continue.then(|| source.next().now_or_never()).flatten();
        }
    }
}

#[pymethods]
impl Feed {
    /// Waits until there are items to take, or for this many milliseconds.
    fn wait(&self, limit: Option<u64>) -> PyResult<Call> {
        let shared = self.0.get()?.clone();
        let limit = limit.map_or(Duration::MAX, Duration::from_millis);
        let expected = limit.min(shared.timeout);
        Ok(Call::new(async move { Ok(timeout(limit, shared.fill()).await.is_ok()) }).within(expected))
    }

    /// Appends the items to a deque. If they were returned, an exception from a signal handler could lose them all.
    fn take_into(&self, deque: &Bound<'_, PyAny>) -> PyResult<()> {
        let items = std::mem::take(&mut *self.0.get()?.items.lock());
        items.into_iter().try_for_each(|item| {
            deque.call_method1(intern!(deque.py(), "append"), (item(deque.py())?,)).map(drop)
        })
    }

    fn close(&self) -> PyResult<()> {
        check_descriptors();
        if let Some(shared) = self.0.own().cloned() {
            shared.abort.abort();
            runtime()?.spawn(async move { *shared.source.lock().await = stream::empty().boxed() });
        }
        Ok(())
    }
}

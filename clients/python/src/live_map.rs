//! A local copy of some records. Reading it needs no call. A forked child starts with the records that its parent had.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::{Either, select};
use parking_lot::Mutex;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use rushkv_client::error::Result;
use rushkv_client::{self as kv, Keys, Record};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::call::Call;
use crate::client::Client;
use crate::process::{Generation, Local, generation, runtime};
use crate::values::Fallible;

/// How long reads in a child wait for a new copy. The records of its parent may be old by its first read.
const RESUME_WAIT_MAX: Duration = Duration::from_secs(1);

static ALL: Mutex<Vec<Weak<Shared>>> = Mutex::new(Vec::new());

#[pyclass(frozen)]
pub struct LiveMap(Arc<Shared>);

struct Shared {
    client: Client,
    keys: Keys,
    /// `None` once the map is closed.
    open: Mutex<Option<Local<Open>>>,
    /// The records during a fork. A child can't ask its parent's map, whose lock may be held.
    at_fork: Mutex<Option<Arc<BTreeMap<Bytes, Record>>>>,
}

struct Open {
    map: kv::LiveMap,
    /// Ends the waits when it is dropped.
    is_open: watch::Sender<()>,
    /// Until when reads wait for the first copy of a child.
    resumes_until: Option<Instant>,
}

impl Open {
    fn new(map: kv::LiveMap, resumes_until: Option<Instant>) -> Local<Open> {
        Local::new(Open { map, is_open: watch::Sender::new(()), resumes_until })
    }
}

/// Calls `visit` for each open map of this process.
fn for_each_own(visit: impl Fn(&Shared, &Open)) {
    for shared in ALL.lock().iter().filter_map(Weak::upgrade) {
        if let Some(open) = shared.open.lock().as_ref().and_then(Local::own) {
            visit(&shared, open);
        }
    }
}

pub fn before_fork() {
    for_each_own(|shared, open| *shared.at_fork.lock() = Some(open.map.snapshot()));
}

/// In the parent, the next change would otherwise have to copy the records.
pub fn after_fork() {
    for_each_own(|shared, _| *shared.at_fork.lock() = None);
}

impl LiveMap {
    pub fn new(client: Client, keys: Keys, map: kv::LiveMap) -> LiveMap {
        let open = Mutex::new(Some(Open::new(map, None)));
        let shared = Arc::new(Shared { client, keys, open, at_fork: Mutex::default() });
        let mut all = ALL.lock();
        all.retain(|map| map.strong_count() > 0);
        all.push(Arc::downgrade(&shared));
        LiveMap(shared)
    }

    fn with_open<T>(&self, read: impl FnOnce(&Open) -> T) -> PyResult<T> {
        let Shared { client, keys, open, at_fork } = &*self.0;
        let mut open = open.lock();
        let open = open.as_mut().ok_or_else(|| PyValueError::new_err("the live map is closed"))?;
        if open.own().is_none() {
            let client = client.of_this_process()?;
            let runtime = runtime()?;
            let _entered = runtime.enter();
            let records = open.abandoned().map(|open| open.map.snapshot()).or_else(|| at_fork.lock().take());
            let map = client.live_map_from(keys.clone(), records.unwrap_or_default());
            *open = Open::new(map, Some(Instant::now() + RESUME_WAIT_MAX.min(client.timeout())));
        }
        Ok(read(open.get()?))
    }
}

/// Returns whether the map has reached a state, or was closed, within a time.
fn wait_until(
    open: &Open,
    limit: Duration,
    is_reached: impl Fn(&kv::LiveMap) -> bool + Send + 'static,
) -> Call {
    let mut map = open.map.clone();
    let mut is_open = open.is_open.subscribe();
    let reached = async move {
        while !is_reached(&map) {
            map.changed().await?;
        }
        Result::Ok(())
    };
    Call::new(async move {
        match timeout(limit, select(pin!(reached), pin!(is_open.changed()))).await {
            Ok(Either::Left((reached, _))) => reached.map(|()| true),
            Ok(Either::Right(_)) => Ok(true),
            Err(_) => Ok(false),
        }
    })
    .within(limit)
}

#[pymethods]
impl LiveMap {
    /// Returns a call to wait for before a read, if this is a child that is making its first copy.
    fn resumption(&self) -> PyResult<Option<Call>> {
        self.with_open(|open| {
            let left = open.resumes_until?.checked_duration_since(Instant::now())?;
            // The first change is either the copy, or the news of an outage.
            (open.map.version() == 0).then(|| wait_until(open, left, |map| map.version() > 0))
        })
    }

    fn get(&self, key: &[u8]) -> PyResult<Option<Bytes>> {
        self.with_open(|open| open.map.get(key).map(|record| record.value))
    }

    fn count(&self) -> PyResult<usize> {
        self.with_open(|open| open.map.snapshot().len())
    }

    fn items(&self) -> PyResult<Vec<(Bytes, Bytes)>> {
        let records = self.with_open(|open| open.map.snapshot())?;
        Ok(records.values().map(|record| (record.key.clone(), record.value.clone())).collect())
    }

    /// Returns an exception or `None`.
    fn staleness(&self) -> PyResult<Fallible<Option<()>>> {
        self.with_open(|open| Fallible(open.map.staleness().map_or(Ok(None), Err)))
    }

    /// Returns a value that differs after each change, and in each generation.
    fn version(&self) -> PyResult<(Generation, u64)> {
        self.with_open(|open| (generation(), open.map.version()))
    }

    /// Waits for another version, for at most this many milliseconds.
    fn changed(&self, seen: (Generation, u64), limit: Option<u64>) -> PyResult<Call> {
        let limit = limit.map_or(Duration::MAX, Duration::from_millis);
        self.with_open(|open| wait_until(open, limit, move |map| (generation(), map.version()) != seen))
    }

    fn close(&self) {
        self.0.open.lock().take();
    }
}

//! The calls of a client. All times are in milliseconds.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use rushkv_client::error::Result;
use rushkv_client::{self as kv, LockOptions, ScanOptions, Txn, Watch, WatchOptions};
use tokio::time::timeout;

use crate::call::Call;
use crate::connections::Connections;
use crate::deletion::Deletion;
use crate::feed::Feed;
use crate::leases::{Lock, Registration};
use crate::live_map::LiveMap;
use crate::operations::{Condition, Op, Range, keys};
use crate::snapshot::Snapshot;
use crate::transact::Transact;
use crate::values::{self, EventFields, Fallible, exception};

/// How often a watch without events reports its position.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

#[pyclass(frozen)]
#[derive(Clone)]
pub struct Client {
    connections: Arc<Connections>,
    timeout: Duration,
}

impl Client {
    pub fn of_this_process(&self) -> PyResult<kv::Client> {
        let client = self.connections.client().map_err(|error| PyValueError::new_err(error.message))?;
        Ok(client.with_timeout(self.timeout))
    }

    fn call<T, F>(&self, work: impl FnOnce(kv::Client) -> F) -> PyResult<Call>
    where
        T: for<'py> IntoPyObject<'py> + Send + 'static,
        F: Future<Output = Result<T>> + Send + 'static,
    {
        Ok(Call::new(work(self.of_this_process()?)).within(self.timeout))
    }
}

#[pymethods]
impl Client {
    #[new]
    fn new(
        url: &str,
        ca_file: Option<&str>,
        token: Option<&str>,
        token_file: Option<&str>,
        timeout: u64,
    ) -> PyResult<Client> {
        let mut builder = kv::Client::builder().endpoint(url);
        if let Some(path) = ca_file {
            builder = builder.ca_file(path);
        }
        if let Some(path) = token_file {
            builder = builder.token_file(path);
        }
        if let Some(token) = token {
            builder = builder.token(token);
        }
        Ok(Client {
            connections: Connections::new(builder).map_err(exception)?,
            timeout: Duration::from_millis(timeout),
        })
    }

    fn with_timeout(&self, timeout: u64) -> Client {
        Client { connections: self.connections.clone(), timeout: Duration::from_millis(timeout) }
    }

    fn endpoints(&self) -> PyResult<Vec<String>> {
        Ok(self.of_this_process()?.endpoints())
    }

    fn get(&self, key: Bytes, stale: bool, ttl: Option<u64>) -> PyResult<Call> {
        self.call(|client| async move {
            let found = match ttl {
                // The future is boxed, because each get would otherwise need memory for it.
                Some(ttl) => Box::pin(client.get_and_touch(key, Duration::from_millis(ttl))).await,
                None if stale => client.get_stale(key).await,
                None => client.get(key).await,
            };
            Ok(found?.map(values::record))
        })
        .map(|call| call.writing(ttl.is_some()))
    }

    fn get_many(&self, keys: Vec<Bytes>) -> PyResult<Call> {
        self.call(|client| async move {
            let results = client.batch_get(&keys).await?.into_iter();
            results.map(|found| Ok(found?.map(|record| record.value))).collect::<Result<Vec<_>>>()
        })
    }

    fn write(&self, op: &Op) -> PyResult<Call> {
        let write = op.write()?;
        Ok(self.call(|client| async move { client.write(write).await.map(values::outcome) })?.writing(true))
    }

    fn batch(&self, ops: Vec<Op>) -> PyResult<Call> {
        let writes = ops.iter().map(Op::write).collect::<PyResult<Vec<_>>>()?;
        self.call(|client| async move {
            let results = client.batch_write(&writes).await?.into_iter();
            Ok(results.map(|result| Fallible(result.map(values::outcome))).collect::<Vec<_>>())
        })
        .map(|call| call.writing(true))
    }

    fn txn(&self, when: Vec<Condition>, then: Vec<Op>, otherwise: Vec<Op>) -> PyResult<Call> {
        let ops = |ops: Vec<Op>| ops.into_iter().map(|op| op.0).collect();
        let conditions = when.into_iter().map(|condition| condition.0).collect();
        let txn = Txn { conditions, then: ops(then), otherwise: ops(otherwise) };
        let is_write = !txn.is_read_only();
        self.call(|client| async move {
            let outcome = client.txn(txn).await?;
            let results =
                outcome.results.map(|results| results.into_iter().map(values::op_result).collect::<Vec<_>>());
            Ok((outcome.succeeded, outcome.failed_condition, results))
        })
        .map(|call| call.writing(is_write))
    }

    fn snapshot(&self, ranges: Vec<Range>) -> PyResult<Call> {
        self.call(|client| async move {
            Ok(Snapshot::new(client.snapshot(ranges.into_iter().map(keys)).await?, client.timeout()))
        })
    }

    fn transact(&self) -> PyResult<Transact> {
        Transact::start(self.of_this_process()?)
    }

    fn scan(&self, range: Range, limit: Option<u64>, flags: (bool, bool, bool)) -> PyResult<Feed> {
        let ((start, end), (keys_only, reverse, stale)) = (range, flags);
        let records =
            self.of_this_process()?.scan(ScanOptions { start, end, limit, keys_only, reverse, stale });
        Ok(Feed::new(records.map(|record| record.map(values::record)), self.timeout))
    }

    fn count(&self, range: Range) -> PyResult<Call> {
        self.call(|client| async move { client.count(keys(range)).await.map(values::count) })
    }

    fn count_by_prefix(&self, prefix: Bytes, separator: Bytes, depth: u32) -> PyResult<Call> {
        self.call(|client| async move {
            let counts = client.count_by_prefix(prefix, separator, depth).await?;
            Ok(Vec::from_iter(counts.into_iter().map(|(prefix, count)| (prefix, values::count(count)))))
        })
    }

    /// Returns the deletion, and its first token.
    fn begin_deletion(&self, range: Range) -> PyResult<Call> {
        self.call(|client| async move {
            let deletion = client.begin_deletion(keys(range)).await?;
            let token = deletion.token().clone();
            Ok((Deletion::new(deletion, client.timeout()), token))
        })
    }

    fn resume_deletion(&self, range: Range, token: Bytes) -> PyResult<Deletion> {
        Ok(Deletion::new(self.of_this_process()?.resume_deletion(keys(range), token), self.timeout))
    }

    fn watch(&self, range: Range, position: Bytes, flags: (bool, bool, bool)) -> PyResult<Call> {
        let (changes_only, keys_only, touches) = flags;
        let options = WatchOptions { position, changes_only, keys_only, touches };
        self.call(|client| async move {
            let watch = client.watch_with(keys(range), options).await?;
            let position = watch.position();
            let next = |mut watch| async { Some((next_event(&mut watch).await, watch)) };
            Ok((Feed::new(stream::unfold(watch, next), Duration::MAX), position))
        })
    }

    fn live_map(&self, range: Range) -> PyResult<Call> {
        let owner = self.clone();
        let keys = keys(range);
        self.call(|client| async move { Ok(LiveMap::new(owner, keys.clone(), client.live_map(keys).await?)) })
    }

    fn lock(&self, name: Bytes, value: Option<Bytes>, ttl: u64, wait: Option<u64>) -> PyResult<Call> {
        let options = LockOptions { value, wait: wait.map(Duration::from_millis) };
        let limit = options.wait.map_or(Duration::MAX, |wait| wait.max(self.timeout));
        self.call(|client| async move {
            Ok(Lock::new(
                client.lock_with(name, Duration::from_millis(ttl), options).await?,
                client.timeout(),
            ))
        })
        .map(|call| call.within(limit))
    }

    fn register(&self, key: Bytes, value: Bytes, ttl: u64) -> PyResult<Call> {
        self.call(|client| async move {
            Ok(Registration::new(
                client.register(key, value, Duration::from_millis(ttl)).await?,
                client.timeout(),
            ))
        })
        .map(|call| call.writing(true))
    }

    fn release_all(&self) -> PyResult<Call> {
        let client = self.of_this_process()?;
        Call::detached(self.timeout, async move { client.release_all().await })
    }
}

/// Returns an event, and the position after it if that is new. Without events, the position still advances.
async fn next_event(watch: &mut Watch) -> Result<(Option<EventFields>, Option<Bytes>)> {
    let before = watch.position();
    loop {
        let event = timeout(PROGRESS_INTERVAL, watch.next_event_or_synced()).await.ok().transpose()?;
        let position = Some(watch.position()).filter(|after| *after != before);
        if event.is_some() || position.is_some() {
            return Ok((event.map(values::event), position));
        }
    }
}

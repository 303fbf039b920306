//! Snapshots: reads of many keys as they were at one instant.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, TryStreamExt as _};
use rushkv_protocol::error::{Reason, Result, invalid};
use rushkv_protocol::limits::SNAPSHOT_IDLE_MAX;
use rushkv_protocol::proto::v1;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep};

use crate::call::Kind;
use crate::telemetry::FailureLog;
use crate::{Client, Keys, Record, ScanOptions, Source, batch, kv_client, scan};

/// A snapshot survives several failed renewals.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(SNAPSHOT_IDLE_MAX.as_secs() / 6);

impl Client {
    /// Keeps some keys readable as they are at one instant during this call. [`Keys::default`] stands for all keys.
    ///
    /// ```no_run
    /// # use futures_util::TryStreamExt as _;
    /// # use rushkv_client::{Keys, ScanOptions};
    /// # async fn example(client: rushkv_client::Client) -> rushkv_client::error::Result<()> {
    /// let snapshot = client.snapshot([Keys::prefix("account/"), Keys::one("total")]).await?;
    /// let total = snapshot.get("total").await?;
    /// let accounts: Vec<_> = snapshot.scan(ScanOptions::prefix("account/")).try_collect().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// If the keys keep changing, writes to them wait briefly while the snapshot is opened. Reading it delays no write.
    ///
    /// # Errors
    ///
    /// - [`InvalidArgument`](Reason::InvalidArgument): there is no range, or one is empty.
    /// - [`TooLarge`](Reason::TooLarge): there are more than 1024 ranges, or they have more than 256 KiB.
    /// - [`Overloaded`](Reason::Overloaded): the user has too many open snapshots.
    pub async fn snapshot(&self, ranges: impl IntoIterator<Item = Keys>) -> Result<Snapshot> {
        let ranges = ranges.into_iter().map(|keys| keys.check().map(|()| keys.to_range()));
        let request = v1::OpenSnapshotRequest { ranges: ranges.collect::<Result<_>>()? };
        let Some(first) = request.ranges.first() else {
            return invalid("the snapshot has no keys; name at least one range");
        };
        let send = |channel, request| async move { kv_client(channel).open_snapshot(request).await };
        let call = self.caller().call(Kind::Read, &request, self.deadline(), send);
        let (response, _) = self.traced("snapshot", call).await?;
        let snapshot = Snapshot::new(self, response.snapshot, true);
        snapshot.0.keep_alive(&first.start);
        Ok(snapshot)
    }

    /// Returns the snapshot with this [id](Snapshot::into_id), which the same user has opened. Dropping it does not close it.
    /// It is renewed only once a scan has returned a record.
    ///
    /// # Errors
    ///
    /// [`InvalidArgument`](Reason::InvalidArgument) if the id is empty.
    pub fn snapshot_with_id(&self, id: impl Into<String>) -> Result<Snapshot> {
        match id.into() {
            // A read without an id would return the present records.
            id if id.is_empty() => invalid("the id of the snapshot is empty; open one first"),
            id => Ok(Snapshot::new(self, id, false)),
        }
    }

    /// Runs a closure on a [snapshot](Client::snapshot). Unlike that of [`transact`](Client::transact), it can read any number of
    /// keys, and no write makes it run again. It does run again if it fails because its snapshot has ended, until the timeout.
    ///
    /// # Errors
    ///
    /// The error of the closure, and those of [`snapshot`](Client::snapshot).
    pub async fn transact_read_only<T, F>(
        &self,
        ranges: impl IntoIterator<Item = Keys>,
        mut body: impl FnMut(Snapshot) -> F,
    ) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let ranges = Vec::from_iter(ranges);
        let deadline = self.deadline();
        loop {
            let snapshot = self.snapshot(ranges.clone()).await?;
            let result = body(snapshot.clone()).await;
            // The result stands, and the snapshot also ends by itself. So the caller does not wait for this beyond its timeout.
            let _ =
                tokio::time::timeout_at(deadline, tokio::spawn(async move { snapshot.close().await })).await;
            match result {
                Err(error) if error.reason == Reason::SnapshotExpired && Instant::now() < deadline => {}
                result => return result,
            }
        }
    }
}

/// The result of [`Client::snapshot`]. A task renews it, so you can pause between reads. Dropping its last clone and its last scan closes it in the background.
///
/// # Errors
///
/// Each read can fail with these errors, and never returns newer data instead:
///
/// - [`SnapshotExpired`](Reason::SnapshotExpired): the snapshot was closed or could not be renewed for 30 s, too many of its
///   records were overwritten, or one of its nodes has stopped or lost a replica.
/// - [`InvalidArgument`](Reason::InvalidArgument): the snapshot does not contain the keys.
#[derive(Debug, Clone)]
pub struct Snapshot(Arc<Handle>);

#[derive(Debug)]
struct Handle {
    client: Client,
    id: String,
    closes_when_dropped: AtomicBool,
    renewals: OnceLock<AbortHandle>,
    /// Closes the snapshot if it is dropped on a thread outside of any runtime.
    runtime: Option<tokio::runtime::Handle>,
}

impl Handle {
    /// Starts the renewals, unless they have started. `start` is that of a range in the snapshot.
    fn keep_alive(&self, start: &Bytes) {
        self.renewals.get_or_init(|| {
            let key = if start.is_empty() { Bytes::from_static(&[0]) } else { start.clone() };
            tokio::spawn(renew(self.client.for_background(), self.id.clone(), key)).abort_handle()
        });
    }

    fn stop_renewals(&self) {
        self.renewals.get().into_iter().for_each(AbortHandle::abort);
    }
}

impl Snapshot {
    fn new(client: &Client, id: String, closes_when_dropped: bool) -> Snapshot {
        Snapshot(Arc::new(Handle {
            client: client.clone(),
            id,
            closes_when_dropped: closes_when_dropped.into(),
            renewals: OnceLock::new(),
            runtime: tokio::runtime::Handle::try_current().ok(),
        }))
    }

    /// Reads a key. Returns `None` if it did not exist.
    ///
    /// # Errors
    ///
    /// See [`Snapshot`].
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<Record>> {
        let Handle { client, id, .. } = &*self.0;
        client.traced("get", client.get_from(key.into(), Source::Snapshot(id))).await
    }

    /// Reads up to 4096 keys. Returns their records in the same order, with `None` for a key that did not exist.
    ///
    /// # Errors
    ///
    /// See [`Snapshot`].
    pub async fn get_many(
        &self,
        keys: impl IntoIterator<Item = impl Into<Bytes>>,
    ) -> Result<Vec<Option<Record>>> {
        let keys: Vec<Bytes> = keys.into_iter().map(Into::into).collect();
        let Handle { client, id, .. } = &*self.0;
        client
            .traced("get_many", batch::get(client, &keys, Source::Snapshot(id)))
            .await?
            .into_iter()
            .collect()
    }

    /// Streams the records of a range, like [`Client::scan`]. The option `stale` is invalid.
    pub fn scan(&self, options: ScanOptions) -> impl Stream<Item = Result<Record>> + Send + Unpin + 'static {
        let open = self.clone();
        let start = options.start.clone();
        // The stream keeps the snapshot open.
        scan::Scan::new(self.0.client.clone(), options, self.0.id.clone())
            .inspect_ok(move |_| open.0.keep_alive(&start))
    }

    /// Ends the snapshot for all its clones, unless it has ended.
    ///
    /// # Errors
    ///
    /// The id is invalid, or no node responds. In that case, the snapshot ends after 30 s.
    pub async fn close(&self) -> Result<()> {
        self.0.closes_when_dropped.store(false, Ordering::Relaxed);
        self.0.stop_renewals();
        close(&self.0.client, self.0.id.clone()).await
    }

    /// Leaves the snapshot open, and returns the id with which another client can [read it](Client::snapshot_with_id).
    /// Without a clone, it ends after 30 s without a read.
    pub fn into_id(self) -> String {
        self.0.closes_when_dropped.store(false, Ordering::Relaxed);
        self.0.id.clone()
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.stop_renewals();
        if *self.closes_when_dropped.get_mut()
            && let Some(runtime) = tokio::runtime::Handle::try_current().ok().or(self.runtime.take())
        {
            let client = self.client.clone();
            let id = std::mem::take(&mut self.id);
            runtime.spawn(async move { close(&client, id).await });
        }
    }
}

/// Reads a key until the snapshot has ended. Each read renews it on all its nodes.
async fn renew(client: Client, id: String, key: Bytes) {
    let mut failures = FailureLog::new("renewing a snapshot");
    loop {
        sleep(RENEWAL_INTERVAL).await;
        let read = client.get_from(key.clone(), Source::Snapshot(&id)).await;
        if read.as_ref().is_err_and(|error| error.reason == Reason::SnapshotExpired) {
            return;
        }
        failures.record(&read);
    }
}

async fn close(client: &Client, snapshot: String) -> Result<()> {
    let send = |channel, request| async move { kv_client(channel).close_snapshot(request).await };
    let request = v1::CloseSnapshotRequest { snapshot };
    client.caller().call(Kind::Read, &request, client.deadline(), send).await.map(drop)
}

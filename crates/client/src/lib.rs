//! Client library for RushKV, a distributed key-value store.
//!
//! ```no_run
//! use rushkv_client::Client;
//!
//! # async fn example() -> rushkv_client::error::Result<()> {
//! let client = Client::connect("localhost:8080")?;
//! client.put("user:1", "Alice").await?;
//! if let Some(record) = client.get("user:1").await? {
//!     println!("{:?}, version {}", record.value, record.version);
//! }
//! # Ok(())
//! # }
//! ```
//!
//! # Timeouts and retries
//!
//! Every call has a timeout, by default [`TIMEOUT_DEFAULT`]. Until it expires, the client retries temporary failures,
//! at the next endpoint if you specified several:
//!
//! - Reads are always safe to retry.
//! - Writes are safe to retry because nodes recognize repeated requests, so that each write happens only once. After
//!   some failures, the nodes can no longer say whether a write happened. In that case, the write fails with
//!   [`Reason::OutcomeUnknown`](error::Reason::OutcomeUnknown), and you decide what to do.
//!
//! # TLS and tokens
//!
//! A cluster URL contains the node addresses, a user's token, and the hash of the key that verifies the nodes. With the
//! feature `tls`, it is all that a client needs:
//!
//! ```no_run
//! # use rushkv_client::Client;
//! # fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let client = Client::connect(&std::env::var("RUSHKV_URL")?)?;
//! # Ok(())
//! # }
//! ```
//!
//! # Errors
//!
//! Failed calls return an [`Error`](error::Error). Its [reason](error::Reason) tells you what to do, and
//! [`happened`](error::Error::happened) tells you whether a failed write may have happened. If the error comes from a
//! node, the message starts with the node's address, which is also in the `endpoint` metadata.
//!
//! # Logs and traces
//!
//! The client reports to the crate `tracing`: a span for each call, and events for retries, unavailable nodes, interrupted watches
//! and lost locks. While all is well, there are no events.
//!
//! # Routing
//!
//! Any node accepts any call and forwards it to the leader of the key's partition. The client learns all nodes
//! and leaders after its first call, and then contacts them directly. It splits batches by leader, and sends the parts concurrently. Scans
//! can go to any node. An address that is new or has failed is checked in the background, so calls don't wait for it.
//!
//! A host name stands for all nodes behind it. The client stays with one cluster. It moves only to one that was restored
//! or recovered from it, so restart a program after you have wiped its node.
//! If the endpoints of a new client serve different clusters, its calls fail with
//! [`InvalidArgument`](error::Reason::InvalidArgument).

#[cfg(any(test, feature = "admin"))]
mod admin;
#[cfg(any(test, feature = "admin"))]
mod backup;
mod batch;
mod builder;
mod call;
#[cfg(any(test, feature = "admin"))]
mod cluster;
mod connections;
mod credential;
mod discovery;
mod endpoints;
pub mod error;
mod health;
mod lease;
pub mod limits;
mod live_map;
mod load;
mod lock;
mod ranges;
mod registration;
mod routes;
mod safe_retries;
mod scan;
mod snapshot;
mod telemetry;
#[cfg(test)]
mod tests;
mod topology;
mod transact;
mod txn;
mod values;
mod watch;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

pub use builder::Builder;
use bytes::Bytes;
use call::{Caller, Kind};
use endpoints::Pool;
use futures_util::Stream;
pub use live_map::LiveMap;
pub use lock::{Lock, LockOptions};
pub use ranges::{Count, Deletion};
pub use registration::Registration;
use routes::Routes;
pub use rushkv_protocol::address::PORT_DEFAULT;
use rushkv_protocol::error::Result;
use rushkv_protocol::limits::{DECODE_BYTES_MAX, check_key};
use rushkv_protocol::partitioning;
pub use rushkv_protocol::partitioning::hash_tag;
use rushkv_protocol::proto::v1;
use rushkv_protocol::rpc::{GatedChannel, kv_client};
pub use rushkv_protocol::{
    Condition, Etag, Keys, Op, OpResult, Outcome, Precondition, PutOptions, Record, Txn, TxnOutcome,
    WatchOptions, Write,
};
use safe_retries::{RepeatableWrite, RequestIds, Revisions};
pub use snapshot::Snapshot;
use tokio::time::Instant;
pub use transact::Transaction;
use v1::cluster_client::ClusterClient;
pub use values::{Added, Deleted, ScanOptions, Touched, Written};
pub use watch::{Event, EventKind, Update, WATCH_RESET, Watch};

/// Default timeout of a call, including all of its attempts.
pub const TIMEOUT_DEFAULT: Duration = Duration::from_secs(5);

/// Longer timeouts are shortened to this, so that no deadline overflows.
const TIMEOUT_MAX: Duration = Duration::from_hours(365 * 24);

/// Default timeout for opening a connection.
pub const CONNECT_TIMEOUT_DEFAULT: Duration = Duration::from_secs(2);

/// Default number of connections to each endpoint.
///
/// The client and the server each run one task per connection, so two connections can use two cores. More connections
/// do not help: they only spread out the requests, so that fewer frames can be sent together.
pub const CONNECTIONS_DEFAULT: usize = 2;

struct Inner {
    pool: Pool,
    discovery: discovery::Discovery,
    routes: Routes,
    topology: topology::Follower,
    leases: lease::Leases,
    revisions: Revisions,
    request_ids: RequestIds,
    retry_log: telemetry::RetryLog,
    settings: Builder,
}

/// A client for a RushKV cluster. It reads and writes keys, and manages the nodes.
///
/// Clones are cheap and share their connections. Make all calls within the same Tokio runtime, because the connections
/// run on it.
///
/// ```no_run
/// use rushkv_client::Client;
///
/// # async fn example() -> rushkv_client::error::Result<()> {
/// let client = Client::connect("db1:8080,db2:8080,db3:8080")?;
/// client.put("greeting", "hello").await?;
/// assert!(client.exists("greeting").await?);
/// client.delete("greeting").await?;
/// # Ok(())
/// # }
/// ```
///
/// Keys can be 1 byte to 4 KiB long, and values up to 1 MiB. Both can contain arbitrary bytes: pass a string literal, a
/// `String`, a `Vec<u8>` or [`Bytes`].
///
/// # Errors
///
/// Each method lists the errors that are specific to it. In addition, any call can fail because the cluster is
/// unavailable or overloaded, or because the timeout expired: see [`Reason`](error::Reason).
#[derive(Clone)]
pub struct Client {
    inner: Arc<Inner>,
    timeout: Duration,
    /// Whether its calls have spans.
    is_traced: bool,
}

impl Client {
    /// Returns a [`Builder`] for a client with custom settings.
    pub fn builder() -> Builder {
        Builder::default()
    }

    /// Creates a client with the default settings. It connects when you make the first call.
    ///
    /// `endpoints` is the address of a node, several addresses separated by commas, or the URL of a cluster: see
    /// [`Builder::endpoint`].
    ///
    /// # Errors
    ///
    /// Returns [`InvalidArgument`](error::Reason::InvalidArgument) if there is no address, or if one is malformed.
    pub fn connect(endpoints: &str) -> Result<Client> {
        Client::builder().endpoint(endpoints).build()
    }

    /// Returns a client that shares this client's connections but has a different timeout.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # async fn example(client: rushkv_client::Client) -> rushkv_client::error::Result<()> {
    /// let record = client.with_timeout(Duration::from_millis(200)).get("user:1").await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Client {
        Client { timeout: timeout.min(TIMEOUT_MAX), ..self.clone() }
    }

    /// Returns the settings of this client, together with the nodes that it knows now. A client that is built from them works
    /// even if the configured nodes are gone.
    pub fn to_builder(&self) -> Builder {
        Builder {
            timeout: self.timeout,
            known_nodes: self.inner.pool.known_nodes(),
            ..self.inner.settings.clone()
        }
    }

    /// Returns a client with the same settings but its own connections, `connections` to each endpoint.
    ///
    /// # Errors
    ///
    /// The same errors as [`Builder::build`].
    pub fn with_connections(&self, connections: usize) -> Result<Client> {
        let settings = self.inner.settings.clone();
        Builder { timeout: self.timeout, connections, ..settings }.build()
    }

    /// Returns the timeout of each call.
    pub fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Returns the configured endpoints as `host:port`, in the same form as in errors.
    pub fn endpoints(&self) -> Vec<String> {
        self.inner.pool.names.clone()
    }

    /// Sets a key to a value, whether or not the key exists.
    ///
    /// When this method returns `Ok`, a majority of the replicas have fsynced the write.
    ///
    /// ```no_run
    /// # async fn example(client: rushkv_client::Client) -> rushkv_client::error::Result<()> {
    /// let written = client.put("user:1", "Alice").await?;
    /// println!("version {}", written.version);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// - [`InvalidArgument`](error::Reason::InvalidArgument): the key is empty.
    /// - [`TooLarge`](error::Reason::TooLarge): the key or the value exceeds its [limit](limits).
    /// - [`OutcomeUnknown`](error::Reason::OutcomeUnknown): the write may have happened, or may still happen.
    pub async fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<Written> {
        self.put_if(key, value, Precondition::None).await
    }

    /// Sets a key to a value if the precondition holds.
    ///
    /// Use it to change a key only if no other client has changed it since you read it:
    ///
    /// ```no_run
    /// use rushkv_client::Precondition;
    /// use rushkv_client::error::Reason;
    ///
    /// # async fn example(client: rushkv_client::Client) -> rushkv_client::error::Result<()> {
    /// let precondition = match client.get("config").await? {
    ///     Some(record) => Precondition::Etag(record.etag),
    ///     None => Precondition::Absent,
    /// };
    /// match client.put_if("config", "new value", precondition).await {
    ///     Ok(written) => println!("updated to version {}", written.version),
    ///     Err(error) if error.reason == Reason::PreconditionFailed => println!("another client was faster"),
    ///     Err(error) => return Err(error),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// - [`PreconditionFailed`](error::Reason::PreconditionFailed): nothing was written. The `current_version` metadata
    ///   contains the key's version, or 0 if the key does not exist.
    /// - All errors that [`put`](Client::put) can return.
    pub async fn put_if(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        precondition: Precondition,
    ) -> Result<Written> {
        self.put_with(key, value, PutOptions { precondition, ttl: None }).await
    }

    /// Sets a key to a value, with a precondition or a time to live.
    ///
    /// Once the time to live is over, the key no longer exists. A key never expires early, but it may remain readable
    /// for up to a second longer. Time in which its partition has no leader is added to the time to live.
    /// [`touch`](Client::touch) extends the time:
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// use rushkv_client::PutOptions;
    ///
    /// # async fn example(client: rushkv_client::Client) -> rushkv_client::error::Result<()> {
    /// let ttl = Duration::from_secs(1800);
    /// client.put_with("session:1", "Alice", PutOptions { ttl: Some(ttl), ..PutOptions::default() }).await?;
    /// if !client.touch("session:1", ttl).await?.existed {
    ///     println!("the session has expired");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// - All errors that [`put_if`](Client::put_if) can return.
    pub async fn put_with(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        options: PutOptions,
    ) -> Result<Written> {
        let Outcome { version, revision, etag, .. } =
            self.write(Write::put_with(key, value, options)).await?;
        Ok(Written { version, revision, etag: etag.ok_or_else(call::mismatched)? })
    }

    /// Sets an existing key to expire after `ttl`, replacing any previous expiry time. The value and the version stay
    /// the same. If the key does not exist, the call succeeds with `existed` set to false.
    ///
    /// # Errors
    ///
    /// - [`InvalidArgument`](error::Reason::InvalidArgument): the key is empty, or `ttl` is shorter than 1 ms.
    /// - [`OutcomeUnknown`](error::Reason::OutcomeUnknown): the touch may have happened, or may still happen.
    pub async fn touch(&self, key: impl Into<Bytes>, ttl: Duration) -> Result<Touched> {
        self.touch_if(key, ttl, Precondition::None).await
    }

    /// Makes a key expire after `ttl` if the precondition holds.
    ///
    /// # Errors
    ///
    /// - [`PreconditionFailed`](error::Reason::PreconditionFailed): nothing was changed.
    /// - All errors that [`touch`](Client::touch) can return.
    pub async fn touch_if(
        &self,
        key: impl Into<Bytes>,
        ttl: Duration,
        precondition: Precondition,
    ) -> Result<Touched> {
        let Outcome { existed, revision, etag, .. } =
            self.write(Write::touch(key, ttl).only_if(precondition)).await?;
        Ok(Touched { existed, revision, etag })
    }

    /// Adds a number to the value of a key, and returns the sum.
    ///
    /// The value is decimal text, such as `42`, so that all other methods can read and write it. If the key does not
    /// exist, it counts as 0. The key's expiry time does not change; see also [`Write::add_with`].
    ///
    /// ```no_run
    /// # async fn example(client: rushkv_client::Client) -> rushkv_client::error::Result<()> {
    /// let visits = client.add("visits", 1).await?.value;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// - [`PreconditionFailed`](error::Reason::PreconditionFailed): the value is not a number, or the sum does not fit
    ///   into 64 bits. Nothing was written.
    /// - [`OutcomeUnknown`](error::Reason::OutcomeUnknown): the addition may have happened, or may still happen.
    pub async fn add(&self, key: impl Into<Bytes>, delta: i64) -> Result<Added> {
        let Outcome { sum, version, revision, etag, .. } = self.write(Write::add(key, delta)).await?;
        Ok(Added { value: sum.unwrap_or(0), version, revision, etag: etag.ok_or_else(call::mismatched)? })
    }

    /// Makes any write. The methods for each kind of write, such as [`put`](Client::put), call this one.
    ///
    /// # Errors
    ///
    /// The same errors as the method for this kind of write.
    pub async fn write(&self, write: Write) -> Result<Outcome> {
        let operation = telemetry::operation_of(&write.action);
        self.traced(operation, RepeatableWrite::new(self, write)?.send()).await
    }

    /// Reads a key. Returns `None` if the key does not exist.
    ///
    /// The read is linearizable: it reflects every write that was acknowledged before the call, by any client.
    ///
    /// ```no_run
    /// # async fn example(client: rushkv_client::Client) -> rushkv_client::error::Result<()> {
    /// match client.get("user:1").await? {
    ///     Some(record) => println!("{:?}", record.value),
    ///     None => println!("not found"),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// - [`InvalidArgument`](error::Reason::InvalidArgument): the key is empty.
    /// - [`TooLarge`](error::Reason::TooLarge): the key exceeds its [limit](limits::KEY_BYTES_MAX).
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<Record>> {
        self.traced("get", self.get_from(key.into(), Source::Leader)).await
    }

    /// Reads a key from any replica. The result may be outdated.
    ///
    /// This also works while most of the partition's replicas are unavailable.
    ///
    /// # Errors
    ///
    /// The same errors as [`get`](Client::get).
    pub async fn get_stale(&self, key: impl Into<Bytes>) -> Result<Option<Record>> {
        self.traced("get", self.get_from(key.into(), Source::AnyReplica)).await
    }

    async fn get_from(&self, key: Bytes, source: Source<'_>) -> Result<Option<Record>> {
        check_key(&key)?;
        let request =
            v1::GetRequest { key, consistency: source.consistency().into(), snapshot: source.snapshot() };
        let send = |channel, request| async move { kv_client(channel).get(request).await };
        let deadline = self.deadline();
        let response: v1::GetResponse = match source {
            Source::AnyReplica | Source::Snapshot(_) => {
                let response = self.caller().call(Kind::Read, &request, deadline, send).await?.0;
                self.follow_topology();
                response
            }
            Source::Leader => {
                let hash = partitioning::hash(&request.key);
                self.caller()
                    .spreading(Some(hash))
                    .call_leader(Kind::Read, hash, &request, deadline, send)
                    .await?
            }
        };
        Ok(response.record.map(Record::from))
    }

    /// Returns whether a key exists.
    ///
    /// This is a [`get`](Client::get) that discards the value, so it is not cheaper.
    ///
    /// # Errors
    ///
    /// The same errors as [`get`](Client::get).
    pub async fn exists(&self, key: impl Into<Bytes>) -> Result<bool> {
        Ok(self.get(key).await?.is_some())
    }

    /// Deletes a key. If it does not exist, the call succeeds with `existed` set to false.
    ///
    /// When this method returns `Ok`, a majority of the replicas have fsynced the write.
    ///
    /// # Errors
    ///
    /// - [`InvalidArgument`](error::Reason::InvalidArgument): the key is empty.
    /// - [`TooLarge`](error::Reason::TooLarge): the key exceeds its [limit](limits::KEY_BYTES_MAX).
    /// - [`OutcomeUnknown`](error::Reason::OutcomeUnknown): the write may have happened, or may still happen.
    pub async fn delete(&self, key: impl Into<Bytes>) -> Result<Deleted> {
        self.delete_if(key, Precondition::None).await
    }

    /// Deletes a key if the precondition holds.
    ///
    /// # Errors
    ///
    /// - [`PreconditionFailed`](error::Reason::PreconditionFailed): nothing was deleted. The `current_version` metadata
    ///   contains the key's version, or 0 if the key does not exist.
    /// - [`InvalidArgument`](error::Reason::InvalidArgument): the precondition is [`Precondition::Absent`], which makes
    ///   no sense for a delete.
    /// - All errors that [`delete`](Client::delete) can return.
    pub async fn delete_if(&self, key: impl Into<Bytes>, precondition: Precondition) -> Result<Deleted> {
        let Outcome { existed, revision, .. } = self.write(Write::delete(key).only_if(precondition)).await?;
        Ok(Deleted { existed, revision })
    }

    /// Streams the records of a range in key order.
    ///
    /// ```no_run
    /// use futures_util::TryStreamExt as _;
    /// use rushkv_client::ScanOptions;
    ///
    /// # async fn example(client: rushkv_client::Client) -> rushkv_client::error::Result<()> {
    /// let mut users = client.scan(ScanOptions::prefix("user:").limit(100));
    /// while let Some(record) = users.try_next().await? {
    ///     println!("{:?} = {:?}", record.key, record.value);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// If a connection breaks, the scan continues where it stopped. It ends after the first error that it returns, for
    /// example because no records arrived within the client's timeout. You can pause a scan for as long as you like: it reads
    /// one page ahead, and delays no other call.
    ///
    /// Writes during the scan may or may not be visible. To read all records at one instant, scan a [snapshot](Client::snapshot).
    pub fn scan(&self, options: ScanOptions) -> impl Stream<Item = Result<Record>> + Send + Unpin + 'static {
        scan::Scan::new(self.clone(), options, String::new())
    }

    /// Writes several keys, and returns one outcome per operation, in the same order.
    ///
    /// A batch is not all-or-nothing: if the precondition of an operation fails, the others are still applied. Only
    /// operations on keys with the same tag, such as `app/{user:1}:name` and `app/{user:1}:email`, are promised to be applied
    /// together and in order. For all or nothing, use a [transaction](Client::txn).
    ///
    /// ```no_run
    /// use rushkv_client::Write;
    ///
    /// # async fn example(client: rushkv_client::Client) -> rushkv_client::error::Result<()> {
    /// let ops = [Write::put("app/{user:1}:name", "Alice"), Write::delete("app/{user:1}:email")];
    /// for (op, outcome) in ops.iter().zip(client.batch_write(&ops).await?) {
    ///     if let Err(error) = outcome {
    ///         eprintln!("{:?}: {error}", &op.key);
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// The call fails as a whole if no operation has an outcome of its own:
    ///
    /// - [`InvalidArgument`](error::Reason::InvalidArgument) or [`TooLarge`](error::Reason::TooLarge): an operation is
    ///   invalid, or the batch exceeds 4096 operations, 16 touches or 3 MiB. Nothing was sent.
    /// - [`ClusterRefused`](error::Reason::ClusterRefused): a put has a time to live, and some nodes run an older
    ///   version without expiry. Nothing was written.
    /// - Otherwise, no node returned a usable response. If [`happened`](error::Error::happened) returns `Unknown`, each
    ///   operation may have happened, or may still happen. If it returns `No`, none did.
    pub async fn batch_write(&self, ops: &[Write]) -> Result<Vec<Result<Outcome>>> {
        self.traced("batch", batch::write(self, ops)).await
    }

    /// Reads several keys, and returns one result per key, in the same order. The result for a missing key is `None`.
    ///
    /// Keys with the same tag are read from one consistent view, unless the response would exceed about 3 MiB. In
    /// that case, the client requests the remaining keys separately, and they are read from a newer view.
    ///
    /// # Errors
    ///
    /// - [`InvalidArgument`](error::Reason::InvalidArgument) or [`TooLarge`](error::Reason::TooLarge): a key is
    ///   invalid, there are more than 4096 keys, or the keys exceed 3 MiB in total.
    /// - Otherwise, no node returned a usable response.
    pub async fn batch_get(&self, keys: &[Bytes]) -> Result<Vec<Result<Option<Record>>>> {
        self.traced("get_many", batch::get(self, keys, Source::Leader)).await
    }

    fn caller(&self) -> Caller<'_> {
        Caller::new(&self.inner)
    }

    /// For calls that have no leader, and so would not start this on their own.
    fn follow_topology(&self) {
        if let Some(endpoint) = self.inner.pool.pick(&[]) {
            topology::follow(&self.inner, &endpoint);
        }
    }

    /// A timeout is meant for the calls of the application. A short one must not make each election a failure of a task.
    fn for_background(&self) -> Client {
        self.untraced().with_timeout(self.timeout.max(TIMEOUT_DEFAULT))
    }

    fn deadline(&self) -> Instant {
        Instant::now() + self.timeout
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("endpoints", &self.inner.pool).field("timeout", &self.timeout).finish()
    }
}

fn cluster_client(channel: GatedChannel) -> ClusterClient<GatedChannel> {
    ClusterClient::new(channel)
        .max_decoding_message_size(DECODE_BYTES_MAX)
        .max_encoding_message_size(DECODE_BYTES_MAX)
}

/// Where a read takes its records from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Source<'a> {
    Leader,
    AnyReplica,
    /// The snapshot with this id, which any node can read.
    Snapshot(&'a str),
}

impl Source<'_> {
    fn consistency(self) -> v1::Consistency {
        if self == Source::AnyReplica { v1::Consistency::Stale } else { v1::Consistency::Linearizable }
    }

    fn snapshot(self) -> String {
        if let Source::Snapshot(id) = self { id.into() } else { String::new() }
    }
}

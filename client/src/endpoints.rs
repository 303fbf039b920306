//! A client's endpoints, with their connections and their health.
//!
//! Some endpoints are configured, and others are learned from leader hints. The size of the pool is limited, and
//! learned endpoints are removed when they are no longer part of the cluster. An endpoint that can't be reached is
//! skipped for a while, and then a single call tries it again. With each consecutive failure, the endpoint is skipped
//! for twice as long.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, PoisonError, RwLock};
use std::time::Duration;

use tokio::time::Instant;
use tonic::metadata::{Ascii, MetadataMap, MetadataValue};
use tonic::transport::{Channel, Endpoint as ConnectOptions};

use super::pipeline::{PendingCall, Pipeline};
use crate::Builder;
use crate::address::{HostPort, PORT_DEFAULT};
use crate::backoff::jittered;
use crate::error::{Error, Reason, Result};
use crate::limits;
use crate::proto::v1::pipeline_request::Call;
use crate::rpc::{CLUSTER, GatedChannel, connect_lazy};
use crate::tls::Tls;

/// The host to use for an endpoint that consists only of a port, such as `:8080`.
const HOST_DEFAULT: &str = "localhost";

/// The prefix of an endpoint that is a Unix socket. No address of the form `host:port` starts like this.
const SOCKET: &str = "unix:/";

/// The HTTP/2 flow-control windows. A server can send one whole batch per stream, and several batches per connection,
/// before it has to wait for a window update.
const STREAM_WINDOW_BYTES: u32 = 4 * 1024 * 1024;
const CONNECTION_WINDOW_BYTES: u32 = 16 * 1024 * 1024;

/// If calls are in flight and no data arrives for this long, the client sends a ping. If there is no response within
/// the timeout, it closes the connection.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(5);

/// The number of requests that can wait in a connection's queue. When the queue is full, further callers wait until
/// there is room.
const CONNECTION_QUEUE: usize = 256;

/// The initial and the maximum time for which an endpoint is skipped after a failure. The time doubles with each
/// consecutive failure. The initial time is shorter than an election, and the maximum is shorter than a node's restart.
const SKIP_FIRST: Duration = Duration::from_millis(250);
const SKIP_MAX: Duration = Duration::from_secs(4);

/// A server's address, and the connections to the server, which are opened on first use.
#[derive(Debug)]
pub(super) struct Endpoint {
    /// The address as `host:port`, or a socket as `unix:/path`, as it appears in errors.
    pub(super) name: String,
    /// The id of the cluster whose nodes reported the address. `None` if the endpoint is configured.
    pub(super) cluster: Option<MetadataValue<Ascii>>,
    /// The header that contains the token. `None` if there is no token.
    authorization: Option<MetadataValue<Ascii>>,
    /// `None` for connections without TLS.
    tls: Option<Tls>,
    connect_options: ConnectOptions,
    channels: Vec<OnceLock<Channel>>,
    /// One pipeline per channel.
    pipelines: Vec<Pipeline>,
    /// The number of calls so far. It is used to rotate through the connections.
    calls: AtomicUsize,
    health: Health,
}

impl Endpoint {
    fn new(name: String, cluster: Option<MetadataValue<Ascii>>, settings: &Settings) -> Result<Endpoint> {
        let is_socket = name.starts_with(SOCKET);
        let Settings { connections, connect_timeout, tls, authorization } = settings.clone();
        let tls = tls.filter(|_| !is_socket);
        if authorization.is_some() && tls.is_none() && !is_socket {
            let hint = "use the URL or the CA file of the cluster";
            let message = format!("a token can't be sent to {name} without TLS; {hint}");
            return Err(Error::new(Reason::InvalidArgument, message));
        }
        let uri = if is_socket { name.clone() } else { format!("http://{name}") };
        let mut connect_options = ConnectOptions::from_shared(uri)
            .map_err(|_| malformed(&name, "it is not an address"))?
            .connect_timeout(connect_timeout)
            .tcp_nodelay(true)
            .tcp_keepalive(Some(Duration::from_secs(30)))
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
            .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
            .http2_max_header_list_size(limits::HEADER_BYTES_MAX)
            .buffer_size(CONNECTION_QUEUE)
            .user_agent(concat!("rushkv/", env!("CARGO_PKG_VERSION")))
            .map_err(|error| Error::new(Reason::Internal, error.to_string()))?;
        if tls.is_some() {
            // The URI itself starts with `http://`, because tonic would otherwise add its own TLS.
            let origin = format!("https://{name}").parse();
            let origin = origin.map_err(|_| malformed(&name, "it is not an address"))?;
            connect_options = connect_options.origin(origin);
        }
        let channels = (0..connections).map(|_| OnceLock::new()).collect();
        let pipelines = (0..connections).map(|_| Pipeline::default()).collect();
        let (calls, health) = (AtomicUsize::new(0), Health::new());
        Ok(Endpoint {
            name,
            cluster,
            authorization,
            tls,
            connect_options,
            channels,
            pipelines,
            calls,
            health,
        })
    }

    /// Returns the next connection. Must be called within a Tokio runtime, which then runs the connection's task.
    pub(super) fn channel(&self) -> GatedChannel {
        self.channel_at(self.next_index())
    }

    fn next_index(&self) -> usize {
        self.calls.fetch_add(1, Ordering::Relaxed) % self.channels.len()
    }

    fn channel_at(&self, index: usize) -> GatedChannel {
        let connect = || match &self.tls {
            Some(tls) => tls.connect_lazy(&self.connect_options),
            None if self.name.starts_with(SOCKET) => self.connect_options.connect_lazy(),
            None => connect_lazy(&self.connect_options),
        };
        GatedChannel(self.channels[index].get_or_init(connect).clone())
    }

    /// Adds the metadata that every call to this endpoint needs.
    pub(super) fn add_metadata(&self, metadata: &mut MetadataMap) {
        if let Some(cluster) = &self.cluster {
            metadata.insert(CLUSTER, cluster.clone());
        }
        if let Some(authorization) = &self.authorization {
            metadata.insert("authorization", authorization.clone());
        }
    }

    /// Sends a call through the pipeline of the next connection. Returns `None` if the call needs a stream of its own.
    pub(super) fn start_pipelined(
        &self,
        call: impl FnOnce() -> Call,
        bytes: usize,
        timeout: Duration,
    ) -> Option<PendingCall> {
        let index = self.next_index();
        let channel = || {
            let mut metadata = MetadataMap::new();
            self.add_metadata(&mut metadata);
            (self.channel_at(index), metadata)
        };
        self.pipelines[index].start(call, 0, bytes, timeout, channel)
    }

    #[cfg(test)]
    pub(super) fn has_pipeline(&self) -> bool {
        self.pipelines.iter().any(Pipeline::is_open)
    }

    #[cfg(test)]
    pub(super) fn pipelined_calls(&self) -> usize {
        self.pipelines.iter().map(Pipeline::calls_in_flight).sum()
    }

    /// Returns whether the caller should try the endpoint now. After a failure, the endpoint is skipped for a while,
    /// and then only one caller tries it.
    pub(super) fn should_try(&self) -> bool {
        self.health.should_try(Instant::now())
    }

    /// Records that the server responded.
    pub(super) fn mark_healthy(&self) {
        self.health.mark_healthy();
    }

    /// Records that the server can't be reached or used, or does not respond.
    pub(super) fn mark_unhealthy(&self) {
        self.health.mark_unhealthy(Instant::now());
    }
}

/// Compares endpoints by identity, because two of them can have the same address but belong to different clusters.
impl PartialEq for Endpoint {
    fn eq(&self, other: &Endpoint) -> bool {
        std::ptr::eq(self, other)
    }
}

/// Tracks the failures of an endpoint, and decides when to try it again.
#[derive(Debug)]
struct Health {
    created: Instant,
    /// When to try the endpoint again, in milliseconds since `created`. 0 if it is healthy.
    skip_until: AtomicU64,
    /// The number of consecutive failures.
    failures: AtomicU32,
}

impl Health {
    fn new() -> Health {
        Health { created: Instant::now(), skip_until: AtomicU64::new(0), failures: AtomicU32::new(0) }
    }

    /// Converts a time to milliseconds since `created`. Returns at least 1, because 0 means that the endpoint is
    /// healthy.
    fn millis(&self, at: Instant) -> u64 {
        u64::try_from(at.saturating_duration_since(self.created).as_millis()).unwrap_or(u64::MAX).max(1)
    }

    fn should_try(&self, now: Instant) -> bool {
        let until = self.skip_until.load(Ordering::Relaxed);
        if until == 0 {
            return true;
        }
        if self.millis(now) < until {
            return false;
        }
        // The first caller tries the endpoint. All others skip it until the result is known.
        let next = self.millis(now + SKIP_MAX);
        self.skip_until.compare_exchange(until, next, Ordering::Relaxed, Ordering::Relaxed).is_ok()
    }

    fn mark_healthy(&self) {
        if self.skip_until.load(Ordering::Relaxed) != 0 {
            self.skip_until.store(0, Ordering::Relaxed);
            self.failures.store(0, Ordering::Relaxed);
        }
    }

    fn mark_unhealthy(&self, now: Instant) {
        let failures = self.failures.fetch_add(1, Ordering::Relaxed).min(16);
        let pause = jittered((SKIP_FIRST * (1 << failures.min(8))).min(SKIP_MAX));
        self.skip_until.store(self.millis(now + pause), Ordering::Relaxed);
    }
}

/// The settings for all endpoints of a client.
#[derive(Debug, Clone)]
struct Settings {
    connections: usize,
    connect_timeout: Duration,
    tls: Option<Tls>,
    authorization: Option<MetadataValue<Ascii>>,
}

impl Settings {
    fn new(builder: &Builder) -> Result<Settings> {
        let authorization = builder.token.as_ref().map(|token| {
            let header = format!("Bearer {}", token.expose());
            let mut header: MetadataValue<Ascii> =
                header.parse().expect("a token consists of ASCII characters");
            // Keeps the token out of debug output.
            header.set_sensitive(true);
            header
        });
        Ok(Settings {
            connections: builder.connections.max(1),
            connect_timeout: builder.connect_timeout,
            tls: builder.trust.as_ref().map(Tls::new).transpose()?,
            authorization,
        })
    }
}

/// All endpoints of a client. Calls that any node can answer use the same endpoint until it fails.
pub(super) struct Pool {
    settings: Settings,
    /// The number of configured endpoints. They come first in `endpoints`, followed by the learned ones.
    configured: usize,
    /// Whether the client connects to the addresses that nodes report. A client with a Unix socket does not, because
    /// the socket may give it more rights than a connection over the network.
    pub(super) follows_hints: bool,
    endpoints: RwLock<Arc<[Arc<Endpoint>]>>,
    /// The index of the endpoint for calls that any node can answer.
    current: AtomicUsize,
}

impl Pool {
    pub(super) fn new(builder: &Builder) -> Result<Pool> {
        if builder.endpoints.is_empty() {
            return Err(Error::new(
                Reason::InvalidArgument,
                "no endpoint; specify at least one as host:port",
            ));
        }
        let settings = Settings::new(builder)?;
        let endpoints = builder
            .endpoints
            .iter()
            .map(|text| match text.starts_with(SOCKET) {
                true => Endpoint::new(text.clone(), None, &settings),
                false => Endpoint::new(normalise(text)?, None, &settings),
            })
            .map(|endpoint| endpoint.map(Arc::new))
            .collect::<Result<Arc<[_]>>>()?;
        let configured = endpoints.len();
        let follows_hints = !endpoints.iter().any(|endpoint| endpoint.name.starts_with(SOCKET));
        let (endpoints, current) = (RwLock::new(endpoints), AtomicUsize::new(0));
        Ok(Pool { settings, configured, follows_hints, endpoints, current })
    }

    pub(super) fn all(&self) -> Arc<[Arc<Endpoint>]> {
        self.endpoints.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns the configured endpoints.
    pub(super) fn configured(&self) -> Vec<Arc<Endpoint>> {
        self.all()[..self.configured].to_vec()
    }

    /// Returns the endpoint for calls that any node can answer.
    pub(super) fn current(&self) -> Arc<Endpoint> {
        let endpoints = self.all();
        endpoints[self.current.load(Ordering::Relaxed) % endpoints.len()].clone()
    }

    /// Returns the next healthy endpoint that is not in `tried`, starting with the current one.
    pub(super) fn pick(&self, tried: &[Arc<Endpoint>]) -> Option<Arc<Endpoint>> {
        let endpoints = self.all();
        let first = self.current.load(Ordering::Relaxed);
        let in_turn = (0..endpoints.len()).map(|at| &endpoints[(first + at) % endpoints.len()]);
        in_turn.filter(|one| !tried.contains(one)).find(|one| one.should_try()).cloned()
    }

    /// Switches to the next endpoint after `endpoint` has failed. Does nothing if another caller has already switched.
    pub(super) fn switch_from(&self, endpoint: &Arc<Endpoint>) {
        let endpoints = self.all();
        let current = self.current.load(Ordering::Relaxed);
        if endpoints[current % endpoints.len()] == *endpoint {
            let next = (current + 1) % endpoints.len();
            let _ = self.current.compare_exchange(current, next, Ordering::Relaxed, Ordering::Relaxed);
        }
    }

    /// Returns the endpoint for an address that a node in `cluster` has reported, and adds it to the pool if necessary.
    /// Returns `None` if the address is malformed, or if there are too many endpoints.
    pub(super) fn learn(&self, address: &str, cluster: &str) -> Option<Arc<Endpoint>> {
        let find = |endpoints: &[Arc<Endpoint>]| {
            let same = |id: &MetadataValue<Ascii>| id.as_bytes() == cluster.as_bytes();
            let fits = |one: &&Arc<Endpoint>| one.name == address && one.cluster.as_ref().is_none_or(same);
            endpoints.iter().find(fits).cloned()
        };
        if let Some(known) = find(&self.all()) {
            return Some(known);
        }
        let new = Endpoint::new(normalise(address).ok()?, Some(cluster.parse().ok()?), &self.settings);
        let new = Arc::new(new.ok()?);
        let mut endpoints = self.endpoints.write().unwrap_or_else(PoisonError::into_inner);
        // Another caller may have added the endpoint in the meantime.
        if let Some(known) = find(&endpoints) {
            return Some(known);
        }
        if endpoints.len() - self.configured >= limits::MEMBERS_MAX {
            return None;
        }
        *endpoints = endpoints.iter().cloned().chain([new.clone()]).collect();
        Some(new)
    }

    /// Removes all learned endpoints, except for those in `cluster` with one of these addresses.
    pub(super) fn retain_learned(&self, addresses: &BTreeSet<&str>, cluster: &str) {
        let mut endpoints = self.endpoints.write().unwrap_or_else(PoisonError::into_inner);
        let stays = |one: &Endpoint| match &one.cluster {
            None => true,
            Some(id) => id.as_bytes() == cluster.as_bytes() && addresses.contains(one.name.as_str()),
        };
        if !endpoints.iter().all(|one| stays(one)) {
            *endpoints = endpoints.iter().filter(|one| stays(one)).cloned().collect();
        }
    }
}

impl fmt::Debug for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.all().iter().map(|endpoint| &endpoint.name)).finish()
    }
}

fn malformed(text: &str, why: &str) -> Error {
    Error::new(Reason::InvalidArgument, format!("invalid endpoint {text:?}: {why}"))
}

/// Converts an address to `host:port`. The port is optional, and a leading `http://` is ignored.
fn normalise(text: &str) -> Result<String> {
    let trimmed = text.trim();
    if trimmed.starts_with("https://") {
        return Err(malformed(text, "use rushkv://host:port for connections with TLS"));
    }
    if trimmed.starts_with('/') {
        return Err(malformed(text, &format!("to connect to a Unix socket, use unix:{trimmed}")));
    }
    let host = trimmed.strip_prefix("http://").unwrap_or(trimmed).trim_end_matches('/');
    let host = match host.strip_prefix(':') {
        // Accept `:8080`, which is a common notation for listen addresses. However, `::1` is an IPv6 address without
        // brackets.
        Some(port) if !port.starts_with(':') => format!("{HOST_DEFAULT}:{port}"),
        _ => host.to_string(),
    };
    if !host.starts_with('[') && host.matches(':').count() > 1 {
        // `::1:8080` could mean an address with or without a port.
        return Err(malformed(text, "an IPv6 address needs brackets: [::1]:8080"));
    }
    match HostPort::parse(&host, Some(PORT_DEFAULT)) {
        Ok(HostPort { port: 0, .. }) => {
            Err(malformed(text, "port 0 can't be used to connect; use host:port"))
        }
        Ok(address) => Ok(address.to_string()),
        Err(invalid) => Err(malformed(text, &invalid.to_string())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn normalises_endpoints() {
        for (text, want) in [
            ("localhost:8080", Some("localhost:8080")),
            ("localhost", Some("localhost:8080")),
            (" http://db.example:9000/ ", Some("db.example:9000")),
            ("[::1]:8081", Some("[::1]:8081")),
            ("[::1]", Some("[::1]:8080")),
            ("127.0.0.1:1", Some("127.0.0.1:1")),
            (":8081", Some("localhost:8081")),
            (":", None),
            ("", None),
            ("https://db:1", None),
            ("db:0", None),
            ("db:65536", None),
            ("db:port", None),
            ("::1", None),
            ("::1:8080", None),
            ("[fe80::1%eth0]:8080", Some("[fe80::1%eth0]:8080")),
            ("user@db:1", None),
            ("db:1/path", None),
            ("unix:8080", Some("unix:8080")),
            ("unix:/run/rushkv/rushkv.sock", None),
        ] {
            assert_eq!(normalise(text).ok().as_deref(), want, "{text:?}");
        }
    }

    #[test]
    fn the_error_for_a_path_explains_how_to_name_a_socket() {
        let error = normalise("/run/a.sock").unwrap_err().to_string();
        assert!(error.contains("use unix:/run/a.sock"), "{error}");
    }

    fn pool(names: &[&str]) -> Pool {
        Pool::new(&Builder::default().endpoint(&names.join(","))).unwrap()
    }

    fn names(pool: &Pool) -> Vec<String> {
        pool.all().iter().map(|one| one.name.clone()).collect()
    }

    #[test]
    fn only_the_first_caller_switches_from_a_failed_endpoint() {
        let pool = pool(&["a:1", "b:1"]);
        let endpoint = pool.current();
        assert_eq!(endpoint.name, "a:1");
        pool.switch_from(&endpoint);
        pool.switch_from(&endpoint);
        assert_eq!(pool.current().name, "b:1", "the second call has no effect");
    }

    #[test]
    fn unhealthy_endpoints_are_not_picked() {
        let pool = pool(&["a:1", "b:1"]);
        let a = pool.pick(&[]).unwrap();
        assert_eq!(a.name, "a:1");
        a.mark_unhealthy();
        let b = pool.pick(&[]).unwrap();
        assert_eq!(b.name, "b:1");
        assert!(pool.pick(&[b]).is_none(), "no healthy endpoint is left");
    }

    #[test]
    fn failed_endpoints_are_skipped_and_then_tried_by_one_caller() {
        let health = Health::new();
        let mut now = health.created + Duration::from_secs(1);
        assert!(health.should_try(now) && health.should_try(now));
        let mut skipped = SKIP_FIRST;
        for _ in 0..8 {
            health.mark_unhealthy(now);
            assert!(!health.should_try(now + skipped / 2 - Duration::from_millis(1)), "{skipped:?}");
            now += skipped + Duration::from_millis(1);
            assert!(health.should_try(now), "{skipped:?}");
            assert!(!health.should_try(now), "only one caller tries it");
            skipped = (skipped * 2).min(SKIP_MAX);
        }
        health.mark_healthy();
        assert!(health.should_try(now) && health.should_try(now));
        health.mark_unhealthy(now);
        assert!(health.should_try(now + SKIP_FIRST + Duration::from_millis(1)), "success resets the backoff");
    }

    #[test]
    fn learned_endpoints_are_limited_and_removed_with_their_cluster() {
        let pool = pool(&["a:1"]);
        assert_eq!(pool.learn("a:1", "c1").unwrap(), pool.current(), "the configured endpoint is reused");
        let b = pool.learn("b:1", "c1").unwrap();
        assert_eq!(pool.learn("b:1", "c1").unwrap(), b);
        assert!(pool.learn("not an address", "c1").is_none());
        assert_ne!(
            pool.learn("b:1", "c2").unwrap(),
            b,
            "the same address in another cluster can be another node"
        );
        assert_eq!(names(&pool), ["a:1", "b:1", "b:1"]);
        pool.retain_learned(&BTreeSet::from(["b:1"]), "c1");
        assert_eq!(pool.all()[1..], [b]);
        pool.retain_learned(&BTreeSet::new(), "c1");
        assert_eq!(names(&pool), ["a:1"], "configured endpoints stay");
        for port in 1..=limits::MEMBERS_MAX + 10 {
            pool.learn(&format!("n:{port}"), "c1");
        }
        assert_eq!(pool.all().len(), 1 + limits::MEMBERS_MAX);
    }
}

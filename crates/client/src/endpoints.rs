//! A client's endpoints, with their connections.
//!
//! Some endpoints are configured, and others are learned from the nodes. The size of the pool is limited, and
//! learned endpoints are removed when they are no longer part of the cluster. [`crate::health`] decides which ones
//! calls skip.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::RwLock;
use rushkv_protocol::address::{HostPort, PORT_DEFAULT};
use rushkv_protocol::error::{Error, Reason, Result};
use rushkv_protocol::limits;
use rushkv_protocol::pipeline::PendingCall;
use rushkv_protocol::proto::v1;
use rushkv_protocol::proto::v1::pipeline_request::Call;
use rushkv_protocol::rpc::{self, CLUSTER, GatedChannel, Kind, Limit, dns};
use rushkv_protocol::tls::Tls;
use tokio::time::Instant;
use tonic::metadata::{Ascii, MetadataMap, MetadataValue};
use tonic::transport::{Channel, Endpoint as ConnectOptions};

use crate::connections::{Connections, StreamSlot};
use crate::credential::Credential;
use crate::health::Health;
use crate::load::Load;
use crate::{Builder, cluster_client};

/// The host to use for an endpoint that consists only of a port, such as `:8080`.
const HOST_DEFAULT: &str = "localhost";

/// The prefix of an endpoint that is a Unix socket. No address of the form `host:port` starts like this.
const SOCKET: &str = "unix:/";

/// The HTTP/2 flow-control windows. A server can send one whole batch per stream before it has to wait for a window update.
/// The window of the connection is the largest possible one, because unread streams would otherwise use it up, and stall all others.
const STREAM_WINDOW_BYTES: u32 = 4 * 1024 * 1024;
const CONNECTION_WINDOW_BYTES: u32 = (1 << 31) - 1;

/// If calls are in flight and no data arrives for this long, the client sends a ping. If there is no response within
/// the timeout, it closes the connection.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(5);

/// The number of requests that can wait in a connection's queue. When the queue is full, further callers wait until
/// there is room.
const CONNECTION_QUEUE: usize = 256;

/// A server's address, and the connections to the server, which are opened on first use.
#[derive(Debug)]
pub(super) struct Endpoint {
    /// The address as `host:port`, or a socket as `unix:/path`, as it appears in errors.
    pub(super) name: String,
    /// The id of the client's cluster, which every call contains. `None` until the client knows it.
    pub(super) cluster: Option<MetadataValue<Ascii>>,
    /// Whether a node has reported the address. Otherwise, it is configured.
    pub(super) is_learned: bool,
    /// The address to connect to, if the host name has several.
    ip: Option<IpAddr>,
    connect_timeout: Duration,
    pub(super) credential: Arc<Credential>,
    /// `None` for connections without TLS.
    tls: Option<Tls>,
    connect_options: ConnectOptions,
    connections: RwLock<Connections>,
    pub(super) health: Health,
    pub(super) load: Load,
}

impl Endpoint {
    fn new(name: String, cluster: Option<MetadataValue<Ascii>>, settings: &Settings) -> Result<Endpoint> {
        let is_socket = name.starts_with(SOCKET);
        let Settings { connections, connect_timeout, tls, credential } = settings.clone();
        let tls = tls.filter(|_| !is_socket);
        if credential.has_token() && tls.is_none() && !is_socket {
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
        Ok(Endpoint {
            name,
            cluster,
            is_learned: false,
            ip: None,
            connect_timeout,
            credential,
            tls,
            connect_options,
            connections: RwLock::new(Connections::new(connections)),
            health: Health::new(),
            load: Load::default(),
        })
    }

    /// Returns an endpoint with the same connections, whose calls are for `cluster`.
    fn for_cluster(self: &Arc<Self>, cluster: &MetadataValue<Ascii>) -> Arc<Endpoint> {
        if self.cluster.as_ref() == Some(cluster) {
            return self.clone();
        }
        let new = Arc::new(Endpoint {
            name: self.name.clone(),
            cluster: Some(cluster.clone()),
            credential: self.credential.clone(),
            tls: self.tls.clone(),
            connect_options: self.connect_options.clone(),
            connections: RwLock::new(self.connections.read().for_another_cluster()),
            health: self.health.successor(),
            load: Load::default(),
            ..**self
        });
        if !self.is_healthy() {
            new.mark_unproven();
        }
        new
    }

    /// Asks the node which cluster it serves. Returns `None` if it serves none, or does not respond in time.
    pub(super) async fn identify(&self) -> Option<v1::IdentifyResponse> {
        let mut request = tonic::Request::new(v1::IdentifyRequest {});
        self.add_metadata(request.metadata_mut());
        request.metadata_mut().remove(CLUSTER);
        let timeout = self.connect_timeout;
        let limit =
            Limit { grpc_timeout: timeout, send_timeout: timeout, deadline: Instant::now() + timeout };
        let send = |channel, request| async move { cluster_client(channel).identify(request).await };
        let channel = self.connections.read().channel(0, || self.connect());
        let answer = rpc::attempt(Kind::Read, channel, request, limit, &send).await;
        if answer.as_ref().err().is_none_or(|failed| failed.responded) {
            self.health.note_response();
        }
        let identity = answer.map_err(|failed| self.credential.review(failed.error)).ok()?.into_inner();
        self.credential.note_user(&identity.user);
        Some(identity)
    }

    /// Returns the next connection. Must be called within a Tokio runtime, which then runs the connection's task.
    pub(super) fn channel(&self) -> GatedChannel {
        let connections = self.connections.read();
        connections.channel(connections.next_index(), || self.connect())
    }

    /// Returns a connection that has room for another scan or watch.
    pub(super) fn stream_slot(&self) -> StreamSlot {
        self.connections.read().stream_slot(|| self.connect())
    }

    /// Makes further calls use new connections, because an attempt got no response. A firewall may have dropped the present ones,
    /// and pings would notice that too late to renew a lock. They may also just be slow, so their calls continue.
    pub(super) fn reconnect(&self, attempt_started: Instant) {
        self.connections.write().replace(attempt_started);
    }

    fn connect(&self) -> Channel {
        let options = &self.connect_options;
        match &self.tls {
            Some(tls) => tls.connect_lazy_to(options, self.ip),
            None if self.name.starts_with(SOCKET) => options.connect_lazy(),
            None => options.connect_with_connector_lazy(dns::connector(options, self.ip)),
        }
    }

    /// Adds the metadata that every call to this endpoint needs.
    pub(super) fn add_metadata(&self, metadata: &mut MetadataMap) {
        if let Some(cluster) = &self.cluster {
            metadata.insert(CLUSTER, cluster.clone());
        }
        self.credential.add_to(metadata);
    }

    /// Sends a call through the pipeline of the next connection. Returns `None` if the call needs a stream of its own.
    pub(super) fn start_pipelined(
        &self,
        call: impl FnOnce() -> Call,
        bytes: usize,
        timeout: Duration,
    ) -> Option<PendingCall> {
        let connections = self.connections.read();
        let index = connections.next_index();
        let channel = || {
            let mut metadata = MetadataMap::new();
            self.add_metadata(&mut metadata);
            (connections.channel(index, || self.connect()), metadata)
        };
        connections.pipelines[index].start(call, bytes, timeout, channel)
    }

    #[cfg(test)]
    pub(super) fn has_been_checked(self: &Arc<Self>) -> bool {
        self.should_try() || self.health.failed_checks.load(Ordering::Relaxed) > 0
    }

    #[cfg(test)]
    pub(super) fn has_pipeline(&self) -> bool {
        self.connections.read().pipelines.iter().any(|pipeline| pipeline.is_open())
    }

    #[cfg(test)]
    pub(super) fn pipelined_calls(&self) -> usize {
        self.connections.read().pipelines.iter().map(|pipeline| pipeline.calls_in_flight()).sum()
    }
}

/// Compares endpoints by identity, because two of them can have the same address but belong to different clusters.
impl PartialEq for Endpoint {
    fn eq(&self, other: &Endpoint) -> bool {
        std::ptr::eq(self, other)
    }
}

/// The settings for all endpoints of a client.
#[derive(Debug, Clone)]
struct Settings {
    connections: usize,
    connect_timeout: Duration,
    tls: Option<Tls>,
    credential: Arc<Credential>,
}

impl Settings {
    fn new(builder: &Builder) -> Result<Settings> {
        Ok(Settings {
            connections: builder.connections.max(1),
            connect_timeout: builder.connect_timeout,
            tls: builder.trust.as_ref().map(Tls::new).transpose()?,
            credential: Arc::new(Credential::new(builder.token.as_ref(), builder.token_file.clone())),
        })
    }
}

/// All endpoints of a client. Calls that any node can answer use the same endpoint until it fails.
pub(super) struct Pool {
    settings: Settings,
    /// The configured addresses.
    pub(super) names: Vec<String>,
    /// Whether the client connects to the addresses that nodes report. A client with a Unix socket does not, because
    /// the socket may give it more rights than a connection over the network.
    pub(super) follows_hints: bool,
    /// The configured endpoints, followed by the learned ones.
    endpoints: RwLock<Arc<[Arc<Endpoint>]>>,
    /// The index of the endpoint for calls that any node can answer.
    current: AtomicUsize,
    /// How often no endpoint was healthy.
    fallbacks: AtomicUsize,
}

impl Pool {
    pub(super) fn credential(&self) -> &Credential {
        &self.settings.credential
    }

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
        let names = endpoints.iter().map(|endpoint| endpoint.name.clone()).collect();
        let follows_hints = !endpoints.iter().any(|endpoint| endpoint.name.starts_with(SOCKET));
        let (endpoints, current) = (RwLock::new(endpoints), AtomicUsize::new(0));
        let pool =
            Pool { settings, names, follows_hints, endpoints, current, fallbacks: AtomicUsize::new(0) };
        if let Some((cluster, addresses)) = &builder.known_nodes {
            pool.adopt(cluster, |_| true);
            for address in addresses {
                pool.learn(address, cluster);
            }
        }
        Ok(pool)
    }

    /// Returns the id of the client's cluster and the learned addresses.
    pub(super) fn known_nodes(&self) -> Option<(String, Vec<String>)> {
        Some((
            self.cluster()?,
            self.all().iter().filter(|one| one.is_learned).map(|one| one.name.clone()).collect(),
        ))
    }

    pub(super) fn all(&self) -> Arc<[Arc<Endpoint>]> {
        self.endpoints.read().clone()
    }

    /// Returns the id of the client's cluster, if it knows one.
    pub(super) fn cluster(&self) -> Option<String> {
        Some(self.all().first()?.cluster.as_ref()?.to_str().ok()?.to_string())
    }

    /// Returns the number of healthy endpoints that are not in `tried`.
    pub(super) fn usable(&self, tried: &[Arc<Endpoint>]) -> usize {
        self.all().iter().filter(|one| one.is_healthy() && !tried.contains(one)).count()
    }

    /// Returns the endpoint to try if none is healthy. It is a configured one, because the client may have no route to
    /// the others.
    pub(super) fn fallback(&self) -> Arc<Endpoint> {
        let endpoints = self.all();
        let configured = endpoints.iter().filter(|one| !one.is_learned).count();
        endpoints[self.fallbacks.fetch_add(1, Ordering::Relaxed) % configured].clone()
    }

    /// Resolves the configured names again, so that each address behind them has an endpoint.
    pub(super) async fn resolve(&self) {
        let found = futures_util::future::join_all(self.names.iter().map(|name| dns::several(name))).await;
        let mut endpoints = self.endpoints.write();
        let endpoint = |host: &String, address: Option<SocketAddr>| {
            let name = address.map_or_else(|| host.clone(), |address| address.to_string());
            let known = endpoints.iter().find(|one| !one.is_learned && one.name == name).cloned();
            known.or_else(|| {
                let new = Endpoint::new(host.clone(), endpoints[0].cluster.clone(), &self.settings).ok()?;
                Some(Arc::new(Endpoint { name, ip: address.map(|address| address.ip()), ..new }))
            })
        };
        let configured = self.names.iter().zip(found).flat_map(|(host, several)| match several.is_empty() {
            true => vec![endpoint(host, None)],
            false => several.into_iter().map(|address| endpoint(host, Some(address))).collect(),
        });
        *endpoints =
            configured.flatten().chain(endpoints.iter().filter(|one| one.is_learned).cloned()).collect();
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
        let new = Arc::new(Endpoint { is_learned: true, ..new.ok()? });
        new.mark_unproven();
        let mut endpoints = self.endpoints.write();
        // Another caller may have added the endpoint in the meantime.
        if let Some(known) = find(&endpoints) {
            return Some(known);
        }
        if endpoints.iter().filter(|one| one.is_learned).count() >= limits::MEMBERS_MAX {
            return None;
        }
        *endpoints = endpoints.iter().cloned().chain([new.clone()]).collect();
        Some(new)
    }

    /// Makes all further calls name `cluster`, and removes the learned endpoints that `is_member` rejects.
    pub(super) fn adopt(&self, cluster: &str, is_member: impl Fn(&str) -> bool) {
        let Ok(cluster) = cluster.parse() else { return };
        let mut endpoints = self.endpoints.write();
        let stays = |one: &&Arc<Endpoint>| !one.is_learned || is_member(&one.name);
        *endpoints = endpoints.iter().filter(stays).map(|one| one.for_cluster(&cluster)).collect();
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
    let host = rushkv_protocol::address::bare(trimmed)
        .map_err(|_| malformed(text, "use host:port, or a URL that starts with rushkv://"))?;
    if host.contains([';', ' ']) {
        return Err(malformed(text, "separate addresses with commas"));
    }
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
    fn addresses_are_read_as_in_the_vectors() {
        let lines = include_str!("../../../clients/vectors/forms.txt").lines();
        for line in lines.filter_map(|line| line.strip_prefix("addresses \"")) {
            let (text, expected) = line.split_once("\" ").unwrap();
            let typed = crate::Client::builder().endpoint(&text.replace("\\r", "\r")).endpoints;
            let read = typed.iter().map(|text| normalise(text)).collect::<Result<Vec<_>>>();
            let read = read.ok().filter(|names| !names.is_empty()).map(|names| names.join(","));
            assert_eq!(read.as_deref().unwrap_or("invalid"), expected, "{line}");
        }
    }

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
        let endpoint = pool.pick(&[]).unwrap();
        assert_eq!(endpoint.name, "a:1");
        pool.switch_from(&endpoint);
        pool.switch_from(&endpoint);
        assert_eq!(pool.pick(&[]).unwrap().name, "b:1", "the second call has no effect");
    }

    #[tokio::test]
    async fn unhealthy_endpoints_are_not_picked() {
        let pool = pool(&["a:1", "b:1"]);
        let a = pool.pick(&[]).unwrap();
        assert_eq!(a.name, "a:1");
        a.mark_unproven();
        let b = pool.pick(&[]).unwrap();
        assert_eq!(b.name, "b:1");
        assert!(pool.pick(&[b]).is_none(), "no healthy endpoint is left");
    }

    #[tokio::test]
    async fn learned_endpoints_are_limited_and_removed_with_their_cluster() {
        let pool = pool(&["a:1"]);
        assert_eq!(pool.learn("a:1", "c1").unwrap(), pool.fallback(), "the configured endpoint is reused");
        let b = pool.learn("b:1", "c1").unwrap();
        assert_eq!(pool.learn("b:1", "c1").unwrap(), b);
        assert!(!b.should_try() && pool.fallback() != b, "it has not responded yet");
        assert!(pool.learn("not an address", "c1").is_none());
        pool.adopt("c1", |address| address == "b:1");
        assert_eq!((&pool.all()[1..], pool.cluster()), (&[b][..], Some("c1".into())));
        pool.adopt("c2", |_| false);
        assert_eq!(names(&pool), ["a:1"], "configured endpoints stay");
        for port in 1..=limits::MEMBERS_MAX + 10 {
            pool.learn(&format!("127.0.0.1:{port}"), "c2");
        }
        assert_eq!(pool.all().len(), 1 + limits::MEMBERS_MAX);
    }
}

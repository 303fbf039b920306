//! Test support: nodes on loopback, an inbox that records messages, and a proxy that can fail.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use prometheus::Registry;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::transport::server::TcpIncoming;

use crate::raft::{Carrier, CarrierError, Class, Inbox, Route};
use crate::transport::{Metrics, Options, Transport};
use crate::types::{GroupId, NodeId, ReplicaId};

pub(super) const CLUSTER: &str = "cluster-1";
const DEADLINE: Duration = Duration::from_secs(10);

/// Waits until `holds` returns true. Panics after a timeout.
pub(super) async fn wait_until(what: &str, mut holds: impl FnMut() -> bool) {
    let deadline = Instant::now() + DEADLINE;
    while !holds() {
        assert!(Instant::now() < deadline, "timeout after {DEADLINE:?}: {what}");
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

/// Waits until a count has started to grow and then no longer changes.
pub(super) async fn wait_until_stable(what: &str, mut count: impl FnMut() -> u64) {
    let mut last = (0, Instant::now());
    wait_until(what, || {
        let now = count();
        if now != last.0 {
            last = (now, Instant::now());
        }
        now > 0 && last.1.elapsed() > Duration::from_millis(250)
    })
    .await;
}

/// Waits for a future. Panics after a timeout.
pub(super) async fn within_deadline<T>(what: impl Future<Output = T>) -> T {
    tokio::time::timeout(DEADLINE, what).await.expect("the future completes before the deadline")
}

pub(super) fn route(from: u32, to: u32, group: u32) -> Route {
    Route { group: GroupId(group), from: ReplicaId::new(NodeId(from), 1), to: ReplicaId::new(NodeId(to), 1) }
}

/// Records received messages and sends each one back as its response, either immediately or when the gate opens.
#[derive(Debug)]
pub(super) struct Recorder {
    pub received: Mutex<Vec<(Route, Class, Bytes)>>,
    /// The class whose responses are held back, if any.
    gate: watch::Sender<Option<Class>>,
    held: AtomicUsize,
    held_bytes: AtomicUsize,
    pub held_most: AtomicUsize,
    pub held_bytes_most: AtomicUsize,
    /// Size of the responses in bytes. If it is 0, each response is the received message.
    pub answer_bytes: AtomicUsize,
    pub refuse: AtomicBool,
}

impl Recorder {
    fn new() -> Arc<Recorder> {
        Arc::new(Recorder {
            received: Mutex::default(),
            gate: watch::Sender::new(None),
            held: AtomicUsize::new(0),
            held_bytes: AtomicUsize::new(0),
            held_most: AtomicUsize::new(0),
            held_bytes_most: AtomicUsize::new(0),
            answer_bytes: AtomicUsize::new(0),
            refuse: AtomicBool::new(false),
        })
    }

    /// Holds back the responses to messages of `class`.
    pub(super) fn hold(&self, class: Class) {
        self.gate.send_replace(Some(class));
    }

    pub(super) fn release(&self) {
        self.gate.send_replace(None);
    }

    pub(super) fn count(&self) -> usize {
        self.received.lock().len()
    }

    /// Returns the numbers in the received messages of a class. See [`number`].
    pub(super) fn numbers(&self, class: Class) -> Vec<u64> {
        let received = self.received.lock();
        let of_class = received.iter().filter(|(_, of, _)| *of == class);
        of_class.map(|(_, _, body)| u64::from_be_bytes(body[..8].try_into().unwrap())).collect()
    }
}

/// Returns a message of `len` bytes that contains a number.
pub(super) fn number(number: u64, len: usize) -> Bytes {
    let mut body = number.to_be_bytes().to_vec();
    body.resize(len.max(8), 0);
    body.into()
}

/// Subtracts a message from the totals when its future is dropped, even if it was not answered.
struct Held(Arc<Recorder>, usize);

impl Drop for Held {
    fn drop(&mut self) {
        self.0.held.fetch_sub(1, Ordering::SeqCst);
        self.0.held_bytes.fetch_sub(self.1, Ordering::SeqCst);
    }
}

#[derive(Debug)]
struct Recording(Arc<Recorder>);

impl Inbox for Recording {
    fn receive(
        &self,
        route: Route,
        class: Class,
        message: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, String>> {
        let this = self.0.clone();
        this.received.lock().push((route, class, message.clone()));
        let held = this.held.fetch_add(1, Ordering::SeqCst) + 1;
        let bytes = this.held_bytes.fetch_add(message.len(), Ordering::SeqCst) + message.len();
        this.held_most.fetch_max(held, Ordering::SeqCst);
        this.held_bytes_most.fetch_max(bytes, Ordering::SeqCst);
        let guard = Held(this.clone(), message.len());
        let mut gate = this.gate.subscribe();
        Box::pin(async move {
            let _guard = guard;
            gate.wait_for(|held| *held != Some(class)).await.map_err(|error| error.to_string())?;
            if this.refuse.load(Ordering::SeqCst) {
                return Err(format!("no replica {}", route.to));
            }
            match this.answer_bytes.load(Ordering::SeqCst) {
                0 => Ok(message),
                len => Ok(vec![0; len].into()),
            }
        })
    }
}

/// A node: a transport and its server, in a runtime of its own that can be killed like a process.
#[derive(Debug)]
pub(super) struct Host {
    pub number: u32,
    pub transport: Arc<Transport>,
    pub inbox: Arc<Recorder>,
    pub address: SocketAddr,
    registry: Registry,
    runtime: Option<Runtime>,
}

impl Host {
    pub(super) fn start(number: u32, options: Options) -> Host {
        Host::start_at(number, options, "127.0.0.1:0".parse().unwrap())
    }

    pub(super) fn start_at(number: u32, options: Options, address: SocketAddr) -> Host {
        let registry = Registry::new();
        let transport = Transport::new(
            options,
            Metrics::register(&registry).unwrap(),
            None,
            crate::lineage::Lineage::unchanging(),
        );
        transport.set_local(CLUSTER, NodeId(number));
        let inbox = Recorder::new();
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .expect("the runtime can be created");
        let service = transport.server(Arc::new(Recording(inbox.clone())));
        // SO_REUSEADDR allows the same port to be used again immediately.
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.set_reuseaddr(true).unwrap();
        socket.bind(address).unwrap();
        let listener = {
            let _inside = runtime.enter();
            TcpListener::from_std(std_listener(socket)).unwrap()
        };
        let address = listener.local_addr().unwrap();
        runtime.spawn(async move {
            let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
            tonic::transport::Server::builder().add_service(service).serve_with_incoming(incoming).await
        });
        Host { number, transport, inbox, address, registry, runtime: Some(runtime) }
    }

    /// Stops the node. Its connections break, and its port becomes free.
    pub(super) fn kill(mut self) -> SocketAddr {
        self.stop();
        self.address
    }

    fn stop(&mut self) {
        self.transport.shutdown();
        if let Some(runtime) = self.runtime.take() {
            // Use another thread, because a runtime cannot be stopped from within another one.
            std::thread::spawn(move || runtime.shutdown_timeout(Duration::from_secs(5))).join().unwrap();
        }
    }

    pub(super) fn set_peers(&self, peers: &[(u32, SocketAddr)]) {
        self.transport.set_peers(peers.iter().map(|(n, a)| (NodeId(*n), a.to_string())).collect());
    }

    pub(super) fn remove_peers(&self) {
        self.transport.set_peers(BTreeMap::new());
    }

    pub(super) fn send(
        &self,
        to: u32,
        class: Class,
        message: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, CarrierError>> {
        self.transport.send(route(self.number, to, 1), class, message)
    }

    /// Returns the value of a series, or `None` if it does not exist.
    pub(super) fn metric(&self, name: &str, labels: &[(&str, &str)]) -> Option<f64> {
        let families = self.registry.gather();
        let family = families.iter().find(|family| family.name() == format!("rushkv_transport_{name}"))?;
        let metric = family.get_metric().iter().find(|metric| {
            labels.iter().all(|(name, value)| {
                metric.get_label().iter().any(|label| label.name() == *name && label.value() == *value)
            })
        })?;
        Some(metric.get_counter().get_value() + metric.get_gauge().get_value())
    }

    pub(super) fn peer_metric(&self, name: &str, peer: u32, class: &str) -> Option<f64> {
        self.metric(name, &[("peer", &peer.to_string()), ("class", class)])
    }

    pub(super) async fn wait_until_connected(&self, peer: u32) {
        wait_until("connected in every class", || {
            ["control", "append", "snapshot"]
                .iter()
                .all(|class| self.peer_metric("connected", peer, class) == Some(1.0))
        })
        .await;
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        self.stop();
    }
}

fn std_listener(socket: tokio::net::TcpSocket) -> std::net::TcpListener {
    socket.listen(1024).unwrap().into_std().unwrap()
}

/// Starts two hosts, and connects host 1 to host 2.
pub(super) async fn pair(options: Options) -> (Host, Host) {
    let (one, two) = (Host::start(1, options), Host::start(2, options));
    one.set_peers(&[(2, two.address)]);
    one.wait_until_connected(2).await;
    (one, two)
}

/// A TCP proxy that can stall or break its connections.
#[derive(Debug)]
pub(super) struct Proxy {
    pub address: SocketAddr,
    mode: watch::Sender<Mode>,
    task: tokio::task::JoinHandle<()>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Mode {
    /// Connections of an older generation are closed.
    generation: u64,
    /// Whether all data is held back.
    stalled: bool,
}

impl Proxy {
    pub(super) async fn start(to: SocketAddr) -> Proxy {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mode = watch::Sender::new(Mode { generation: 0, stalled: false });
        let modes = mode.clone();
        let task = tokio::spawn(async move {
            while let Ok((near, _)) = listener.accept().await {
                let mode = modes.subscribe();
                tokio::spawn(async move {
                    let Ok(far) = TcpStream::connect(to).await else { return };
                    let generation = mode.borrow().generation;
                    let (near_read, near_write) = near.into_split();
                    let (far_read, far_write) = far.into_split();
                    tokio::select! {
                        // Check for a cut first, so that a broken connection transfers no more data.
                        biased;
                        () = async {
                            let _ = mode.clone().wait_for(|mode| mode.generation != generation).await;
                        } => {}
                        () = pump(near_read, far_write, mode.clone()) => {}
                        () = pump(far_read, near_write, mode.clone()) => {}
                    }
                });
            }
        });
        Proxy { address, mode, task }
    }

    /// Breaks all existing connections. New connections work.
    pub(super) fn cut(&self) {
        self.mode.send_modify(|mode| mode.generation += 1);
    }

    /// Stops all transfers in both directions.
    pub(super) fn stall(&self) {
        self.mode.send_modify(|mode| mode.stalled = true);
    }

    /// Ends a stall. Data is transferred again, but only on new connections; the existing ones are closed.
    pub(super) fn resume(&self) {
        self.mode.send_modify(|mode| *mode = Mode { generation: mode.generation + 1, stalled: false });
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.task.abort();
        self.cut();
    }
}

async fn pump(
    mut from: tokio::net::tcp::OwnedReadHalf,
    mut to: tokio::net::tcp::OwnedWriteHalf,
    mut mode: watch::Receiver<Mode>,
) {
    let mut buffer = vec![0; 64 * 1024];
    loop {
        if mode.wait_for(|mode| !mode.stalled).await.is_err() {
            return;
        }
        tokio::select! {
            read = from.read(&mut buffer) => match read {
                Ok(0) | Err(_) => return,
                Ok(len) => {
                    if mode.wait_for(|mode| !mode.stalled).await.is_err() {
                        return;
                    }
                    if to.write_all(&buffer[..len]).await.is_err() {
                        return;
                    }
                }
            },
            changed = mode.changed() => if changed.is_err() { return },
        }
    }
}

/// Returns the reason from an `Unreachable` error, and panics on any other result.
pub(super) fn unreachable_reason<T: Debug>(result: Result<T, CarrierError>) -> String {
    match result {
        Err(CarrierError::Unreachable(why)) => why,
        other => panic!("expected Unreachable: {other:?}"),
    }
}

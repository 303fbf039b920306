//! The network between the simulated nodes, with delays, broken connections and partitions in one or both directions.
//!
//! Like the real transport, it has one connection per message class and direction between two nodes. Messages on a
//! connection arrive in order or not at all. While a link is cut, nothing arrives. Afterwards, the messages arrive
//! late, or the connection turns out to be broken.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until};

use super::rng::Rng;
use super::trace::{Event, hash_of};
use crate::lineage::{Lineage, PeerRun, Refused};
use crate::raft::{Carrier, CarrierError, Class, Route};
use crate::simulation::sim;
use crate::types::{GroupId, NodeId};

type SendResult = Result<Bytes, CarrierError>;

struct Packet {
    route: Route,
    message: Bytes,
    at: Instant,
    /// The number of the connection that the message was sent on.
    connection: u64,
    answer: oneshot::Sender<SendResult>,
    /// The sender's process, which may have crashed by the time of the delivery, and its last batch when it sent this.
    sender: Arc<Lineage>,
    last_batch: u64,
}

/// Two processes that have accepted each other's greetings.
#[derive(Clone)]
struct Session {
    caller: Arc<Lineage>,
    callee: Arc<Lineage>,
    caller_run: PeerRun,
    callee_run: PeerRun,
}

impl Session {
    /// Exchanges the greetings like the handshake of the real transport.
    fn open(
        from: NodeId,
        caller: &Arc<Lineage>,
        to: NodeId,
        callee: &Arc<Lineage>,
    ) -> Result<Session, Refused> {
        let accepted = callee.accept(from, &caller.greeting(Some(to)));
        callee.save().map_err(|_| Refused)?;
        let callee_run = caller.connected(to, &callee.greeting(Some(from)))?;
        Ok(Session { caller: caller.clone(), callee: callee.clone(), caller_run: accepted?, callee_run })
    }
}

fn lineage(node: NodeId) -> Option<Arc<Lineage>> {
    Some(sim().process(node)?.replicas.lineage.clone())
}

/// The link from one node to another for one message class.
struct Link {
    from: NodeId,
    to: NodeId,
    class: Class,
    queue: RefCell<VecDeque<Packet>>,
    pushed: Notify,
    /// The number of the current connection. A broken connection is replaced immediately.
    connection: Cell<u64>,
    last_arrival: Cell<Instant>,
    session: RefCell<Option<Session>>,
}

impl Link {
    /// Returns the session between `sender` and the process that now runs at the other end, if they accept each other.
    fn session(&self, sender: &Arc<Lineage>) -> Option<Session> {
        let receiver = lineage(self.to)?;
        let mut session = self.session.borrow_mut();
        if session
            .as_ref()
            .is_none_or(|open| !Arc::ptr_eq(&open.caller, sender) || !Arc::ptr_eq(&open.callee, &receiver))
        {
            *session = Session::open(self.from, sender, self.to, &receiver).ok();
            // Real nodes connect in both directions, even if they have nothing to send.
            if let Some(running) = lineage(self.from) {
                drop(Session::open(self.to, &receiver, self.from, &running));
            }
        }
        session.clone()
    }
}

/// The links between all nodes.
pub struct Network {
    links: RefCell<BTreeMap<(NodeId, NodeId, Class), Rc<Link>>>,
    cut: watch::Sender<BTreeSet<(NodeId, NodeId)>>,
    pub rng: Rng,
    /// The chance that a call between routers is lost on a healthy link, and likewise its response.
    pub lost_percent: Cell<u64>,
    /// All messages of these groups are lost.
    pub muted: RefCell<BTreeSet<GroupId>>,
    /// The longest delay of a message on a network that is not slow.
    pub delay_max: Cell<Duration>,
    /// Factor by which delays are multiplied.
    slowness: Cell<u32>,
}

impl Network {
    pub fn new(rng: Rng) -> Network {
        Network {
            links: RefCell::default(),
            cut: watch::Sender::new(BTreeSet::new()),
            rng,
            lost_percent: Cell::new(2),
            muted: RefCell::default(),
            delay_max: Cell::new(Duration::MAX),
            slowness: Cell::new(1),
        }
    }

    pub fn cut(&self, from: NodeId, to: NodeId) {
        self.cut.send_modify(|cut| {
            cut.insert((from, to));
        });
    }

    pub fn is_cut(&self, from: NodeId, to: NodeId) -> bool {
        self.cut.borrow().contains(&(from, to))
    }

    pub fn heal(&self) {
        let cut = self.cut.send_replace(BTreeSet::new());
        for link in self.links.borrow().values() {
            let was_cut = cut.contains(&(link.from, link.to)) || cut.contains(&(link.to, link.from));
            if was_cut && self.rng.chance(50) {
                link.connection.set(link.connection.get() + 1);
            }
        }
    }

    pub fn set_slowness(&self, times: u32) {
        self.slowness.set(times);
    }

    pub fn delay(&self) -> Duration {
        let delay = match self.rng.below(100) {
            0..80 => self.rng.ms(1, 2),
            80..98 => self.rng.ms(2, 15),
            _ => self.rng.ms(15, 150),
        };
        delay.min(self.delay_max.get()) * self.slowness.get()
    }

    /// Breaks all connections to a crashed node, and some of its outgoing ones. Messages on the remaining connections
    /// still arrive.
    pub fn handle_crash(&self, node: NodeId) {
        for link in self.links.borrow().values() {
            if link.to == node || (link.from == node && self.rng.chance(30)) {
                link.connection.set(link.connection.get() + 1);
            }
        }
    }

    fn link(&self, from: NodeId, to: NodeId, class: Class) -> Rc<Link> {
        let mut links = self.links.borrow_mut();
        let new = || {
            let link = Rc::new(Link {
                from,
                to,
                class,
                queue: RefCell::default(),
                pushed: Notify::new(),
                connection: Cell::new(0),
                last_arrival: Cell::new(Instant::now()),
                session: RefCell::default(),
            });
            let executor = &sim().executor;
            executor.on(None, || executor.spawn(deliver(link.clone()).boxed_local()));
            link
        };
        links.entry((from, to, class)).or_insert_with(new).clone()
    }

    fn send(&self, route: Route, class: Class, message: Bytes) -> oneshot::Receiver<SendResult> {
        let link = self.link(route.from.node(), route.to.node(), class);
        // Messages on a connection don't overtake each other.
        let at = link.last_arrival.get().max(Instant::now() + self.delay());
        link.last_arrival.set(at);
        let (answer, response) = oneshot::channel();
        let connection = link.connection.get();
        let Some(sender) = lineage(link.from) else { return response };
        let last_batch = sender.last_batch();
        link.queue.borrow_mut().push_back(Packet {
            route,
            message,
            at,
            connection,
            answer,
            sender,
            last_batch,
        });
        link.pushed.notify_one();
        if self.rng.below(1000) < 2 {
            link.connection.set(connection + 1);
        }
        response
    }
}

pub async fn wait_while_cut(from: NodeId, to: NodeId) {
    let mut cut = sim().network.cut.subscribe();
    // The sender lives as long as the simulation, so this can't fail.
    let _ = cut.wait_for(|cut| !cut.contains(&(from, to))).await;
}

/// Delivers the messages on one link.
async fn deliver(link: Rc<Link>) {
    loop {
        let next = link.queue.borrow_mut().pop_front();
        let Some(Packet { route, message, at, connection, answer, sender, last_batch }) = next else {
            link.pushed.notified().await;
            continue;
        };
        sleep_until(at).await;
        wait_while_cut(link.from, link.to).await;
        let sim = sim();
        if link.connection.get() != connection || sim.network.muted.borrow().contains(&route.group) {
            let _ = answer.send(Err(CarrierError::Broken("the connection broke".into())));
            continue;
        }
        let Some(session) = link.session(&sender) else {
            let _ = answer.send(Err(CarrierError::Unreachable("the handshake has failed".into())));
            continue;
        };
        session.callee.witness(session.caller_run, last_batch);
        sim.record(Event::Delivered(route, link.class, hash_of(&message)));
        let class = link.class;
        let node = Some(route.to.node());
        let Some(received) = sim.executor.on(node, || sim.receive(route, class, message.clone())) else {
            let _ = answer.send(Err(CarrierError::Unreachable("the replica is not running".into())));
            continue;
        };
        let link = link.clone();
        let request = message.clone();
        // If the node crashes, this task is dropped and no response is sent.
        let task = async move {
            let result = received.await.map_err(CarrierError::Refused);
            if let Ok(bytes) = &result {
                self::sim().check_response(route, class, request, bytes.clone());
            }
            let executor = &self::sim().executor;
            let response = deliver_response(link, session, route, connection, result, answer);
            executor.on(None, || executor.spawn(response.boxed_local()));
        };
        sim.executor.on(node, || sim.executor.spawn(task.boxed_local()));
    }
}

async fn deliver_response(
    link: Rc<Link>,
    session: Session,
    route: Route,
    connection: u64,
    result: SendResult,
    answer: oneshot::Sender<SendResult>,
) {
    let last_batch = session.callee.last_batch();
    sleep(sim().network.delay()).await;
    wait_while_cut(link.to, link.from).await;
    let result = match link.connection.get() == connection {
        true => {
            session.caller.witness(session.callee_run, last_batch);
            result
        }
        false => Err(CarrierError::Broken("the connection broke before the response".into())),
    };
    let shown = result.as_ref().map(|bytes| hash_of(bytes)).map_err(ToString::to_string);
    sim().record(Event::Answered(route, link.class, shown));
    // Ignore a failed send: the requester may have timed out or crashed.
    let _ = answer.send(result);
}

/// Carries the messages of all simulated nodes.
#[derive(Debug)]
pub struct SimulatedCarrier;

impl Carrier for SimulatedCarrier {
    fn send(&self, route: Route, class: Class, message: Bytes) -> BoxFuture<'static, SendResult> {
        let sim = sim();
        sim.record(Event::Sent(route, class, hash_of(&message)));
        sim.check_message(route, &message);
        let response = sim.network.send(route, class, message);
        async move { response.await.unwrap_or_else(|_| Err(CarrierError::Broken("the node crashed".into()))) }
            .boxed()
    }
}

//! Transactions and watchers. The watchers pause and change nodes, and each of their events is checked.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join, join_all, join4};
use rushkv_client::{Event, EventKind, Update};
use rushkv_protocol::WatchOptions;
use rushkv_protocol::{Condition, Record};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::healing;
use crate::error::Result;
use crate::history::{Report, TagHistory};
use crate::kv::{Keys, Txn, Write};
use crate::proto::v1::WatchResponse;
use crate::runtime::injected;
use crate::simulation::world::client::{Client, REMOVED_WITHIN, Reply, Request};
use crate::simulation::world::host::client_call;
use crate::simulation::world::rng::Rng;
use crate::simulation::world::{faults, operator};
use crate::simulation::{INITIAL_NODES, Summary, sim};
use crate::types::NodeId;

const SECOND: Duration = Duration::from_secs(1);

/// The tags are in different partitions.
type Tags = Rc<[RefCell<TagHistory>; 2]>;

fn tags() -> Tags {
    Rc::new(["{a}", "{b}"].map(|tag| TagHistory::new(tag.into()).into()))
}

fn check(tags: &Tags) {
    let mut report = Report::default();
    tags.iter().for_each(|tag| tag.borrow().check(&mut report));
    assert!(report.violations.is_empty(), "{}", report.violations[0].text);
    assert!(report.transactions > 0 && report.events > 0, "{report:?}");
}

pub fn client(seed: u64, number: u32) -> Client {
    Client::new(number, Rng::new(seed ^ u64::from(number) << 40, "client"))
}

/// Sends transactions. All clients pause until the same instant, so that their transactions share batches.
async fn transact(tags: &Tags, seed: u64, number: u32, pause_ms: u64, end: Instant) {
    let (mut client, rng) = (client(seed, number), Rng::new(seed ^ u64::from(number) << 40, "txn"));
    while Instant::now() < end {
        sleep(Duration::from_millis(pause_ms - sim().started.elapsed().as_millis() as u64 % pause_ms)).await;
        let tag = rng.pick(&tags[..]);
        let (number, txn) = tag.borrow_mut().start(rng.draw(), sim().history_ns());
        match client.request(Request::Txn(txn)).await {
            Some(Reply::Txn(outcome)) => tag.borrow_mut().end(number, Some(outcome), sim().history_ns()),
            None => tag.borrow_mut().end(number, None, sim().history_ns()),
            Some(_) => {}
        }
    }
}

/// The client of a watch.
pub struct Follower {
    number: u32,
    keys: Keys,
    tags: Tags,
    position: RefCell<Bytes>,
    copy: RefCell<BTreeMap<Bytes, Record>>,
    is_complete: Cell<bool>,
    resets: Cell<u64>,
}

impl Follower {
    pub fn of_range(number: u32, keys: Keys) -> Rc<Follower> {
        Follower::with_keys(number, keys, &tags())
    }

    fn new(number: u32, prefix: &'static str, tags: &Tags) -> Rc<Follower> {
        Follower::with_keys(number, Keys::prefix(prefix), tags)
    }

    fn with_keys(number: u32, keys: Keys, tags: &Tags) -> Rc<Follower> {
        let (position, copy, is_complete, resets) = Default::default();
        Rc::new(Follower { number, keys, tags: tags.clone(), position, copy, is_complete, resets })
    }

    fn tags(&self) -> impl Iterator<Item = std::cell::RefMut<'_, TagHistory>> {
        self.tags.iter().map(RefCell::borrow_mut).filter(|tag| self.keys.contains(&tag.keys()[0]))
    }

    /// Reads one stream until `end`, or else until it is synced. Pauses after each response. Returns false after an error.
    pub async fn follow(self: &Rc<Self>, node: NodeId, end: Option<Instant>, pause: Duration) -> bool {
        self.tags().for_each(|mut tag| tag.start_watch(self.number, sim().history_ns()));
        let this = self.clone();
        let followed = sim().run_on(node, async move |process| -> Result<()> {
            let options = WatchOptions {
                position: this.position.borrow().clone(),
                touches: true,
                ..WatchOptions::default()
            };
            let mut watcher = process.router.watches.watch(
                &this.keys,
                options,
                Arc::new(Semaphore::new(1)),
                client_call(Instant::now() + Duration::from_hours(1)),
            )?;
            let mut late_events = Vec::new();
            let mut was_synced = false;
            while let Ok(response) =
                timeout_at(end.unwrap_or(Instant::now() + 60 * SECOND), watcher.next()).await
            {
                let mut response = response?;
                was_synced &= !response.reset;
                if was_synced && injected!(PositionBeforeEvents) {
                    std::mem::swap(&mut response.events, &mut late_events);
                }
                let is_synced = this.receive(response);
                was_synced |= is_synced;
                if end.map_or(is_synced, |end| Instant::now() >= end) {
                    break;
                }
                sleep(pause).await;
            }
            Ok(())
        });
        followed.await == Some(Ok(()))
    }

    async fn catch_up(self: &Rc<Self>) {
        let attempts = async {
            while !self.follow(sim().members()[0], None, Duration::ZERO).await {
                sleep(SECOND / 10).await;
            }
        };
        timeout(30 * SECOND, attempts).await.expect("the watcher catches up");
    }

    fn receive(&self, response: WatchResponse) -> bool {
        let WatchResponse { reset, events, synced, position, .. } = response;
        if reset {
            self.copy.take();
            self.is_complete.set(false);
            self.resets.set(self.resets.get() + 1);
        }
        let events: Vec<Event> = events.into_iter().map(|event| event.try_into().unwrap()).collect();
        events.iter().for_each(|event| self.apply(event));
        let updates =
            [reset.then_some(Update::Reset), Some(Update::Events(events)), synced.then_some(Update::Synced)];
        for update in updates.iter().flatten() {
            self.tags().for_each(|mut tag| tag.watched(self.number, update, sim().history_ns()));
        }
        self.is_complete.set(self.is_complete.get() || synced);
        self.position.replace(position);
        synced
    }

    /// Versions count the puts of a key, so they show each lost or doubled event.
    fn apply(&self, event @ Event { kind, record, .. }: &Event) {
        let mut copy = self.copy.borrow_mut();
        let old = copy.remove(&record.key);
        let follows = match (&old, kind) {
            (Some(old), EventKind::Touch) => {
                (old.etag, old.mod_revision) == (record.etag, record.mod_revision)
            }
            (Some(old), _) if old.mod_revision >= record.mod_revision => false,
            (Some(old), EventKind::Put) => {
                (old.create_revision, old.version + 1) == (record.create_revision, record.version)
            }
            (Some(old), EventKind::Expire) => old.ttl.is_some(),
            (None, EventKind::Put) => record.version == 1 || !self.is_complete.get(),
            (Some(_), EventKind::Delete) | (None, EventKind::Expire) => true,
            _ => false,
        };
        assert!(
            follows && self.keys.contains(&record.key),
            "a watcher has lost or doubled an event: {event:?} follows {old:?}"
        );
        if matches!(kind, EventKind::Put | EventKind::Touch) {
            copy.insert(record.key.clone(), record.clone());
        }
    }

    /// Follows one node after another, with pauses of up to `pause_ms`, and sometimes starts again.
    pub async fn wander(self: &Rc<Self>, seed: u64, pause_ms: u64, end: Instant) {
        let rng = Rng::new(seed ^ u64::from(self.number) << 40, "watcher");
        while Instant::now() < end {
            if rng.chance(15) {
                self.receive(WatchResponse { reset: true, ..WatchResponse::default() });
            }
            let (node, pause) =
                (*rng.pick(&sim().members()), *rng.pick(&[Duration::ZERO, Duration::ZERO, SECOND]));
            self.follow(node, Some(Instant::now() + rng.ms(10, 4 * pause_ms.min(1000))), pause).await;
            sleep(rng.ms(1, pause_ms)).await;
        }
    }

    pub fn is_synced(&self) -> bool {
        self.is_complete.get()
    }

    pub fn value(&self, key: &str) -> Option<Bytes> {
        self.copy.borrow().get(key.as_bytes()).map(|record| record.value.clone())
    }

    fn revisions(&self) -> Vec<(Bytes, u64)> {
        self.copy.borrow().iter().map(|(key, record)| (key.clone(), record.mod_revision)).collect()
    }
}

/// Checks that watchers end with the same copy as one that starts now. Nothing may change meanwhile.
pub async fn compare_with_fresh(followers: &[Rc<Follower>]) {
    let fresh = Follower::new(99, "", &followers[0].tags);
    fresh.catch_up().await;
    for follower in followers {
        follower.catch_up().await;
        let expected: Vec<_> =
            fresh.revisions().into_iter().filter(|(key, _)| follower.keys.contains(key)).collect();
        assert_eq!(follower.revisions(), expected, "a watcher has lost or doubled an event");
    }
}

/// Runs transactions, other writes and watchers, while nodes fail, join and leave.
pub async fn during_faults(seed: u64) -> Summary {
    let (tags, recovers_prefix) = (tags(), seed.is_multiple_of(2));
    healing::start_nodes(INITIAL_NODES, recovers_prefix, Duration::ZERO).await;
    let end = Instant::now() + 50 * SECOND;
    sim().spawn_outside(faults::run(Rng::new(seed, "faults"), end - 5 * SECOND));
    sim().spawn_outside(operator::run(Rng::new(seed, "operator"), recovers_prefix));
    let followers = [("", 100), ("", 15_000), ("{a}", 100), ("key1", 5000), ("{", 8000)];
    let followers: Vec<_> = (0..)
        .zip(followers)
        .map(|(number, (prefix, pause))| (Follower::new(number, prefix, &tags), pause))
        .collect();
    let mut writer = client(seed, 10);
    writer.prefers_txns = true;
    join4(
        join_all((0..4).map(|number| transact(&tags, seed, number, 400, end))),
        writer.run(200, end),
        client(seed, 11).run(200, end),
        join_all(followers.iter().map(|(follower, pause_ms)| follower.wander(seed, *pause_ms, end))),
    )
    .await;
    faults::heal();
    sim().converge().await;
    sleep(REMOVED_WITHIN).await;
    compare_with_fresh(&Vec::from_iter(followers.into_iter().map(|(follower, _)| follower))).await;
    check(&tags);
    sim().summarize()
}

pub async fn start_calm() {
    healing::start_nodes(3, true, Duration::ZERO).await;
    sim().network.lost_percent.set(0);
    healing::await_healthy().await;
}

pub fn isolate(node: NodeId) {
    for other in sim().members() {
        sim().network.cut(node, other);
        sim().network.cut(other, node);
    }
}

/// Each node in turn has a slow disk, and is then isolated. Random faults rarely hit the short times in which a leader
/// has not applied what is committed, or in which a partition has two leaders.
pub async fn with_weak_leaders(seed: u64) {
    start_calm().await;
    let (tags, end) = (tags(), Instant::now() + 15 * SECOND);
    let watchers = (0..9).map(|number| {
        let follower = Follower::new(number, ["", "{a}", "{b}"][number as usize / 3], &tags);
        async move {
            while Instant::now() < end {
                follower.follow(NodeId(number % 3 + 1), (number < 3).then_some(end), Duration::ZERO).await;
                sleep(SECOND / 10).await;
            }
        }
    });
    let faults = async {
        for node in sim().members() {
            faults::set_disk_slowness(node, 100);
            sleep(2 * SECOND).await;
            faults::set_disk_slowness(node, 1);
            isolate(node);
            sleep(3 * SECOND).await;
            sim().network.heal();
        }
    };
    let copier = async {
        for number in 100..250 {
            Follower::new(number, "{a}", &tags)
                .follow(NodeId(1), Some(Instant::now() + SECOND / 10), Duration::ZERO)
                .await;
        }
    };
    let clients = (0..8).map(|number| transact(&tags, seed, number, 70 + u64::from(number), end));
    join4(join_all(watchers), join_all(clients), faults, copier).await;
    check(&tags);
}

/// Transactions that fail after their first write share batches with others that look for this write.
async fn fail_halfway(seed: u64, number: u32) {
    let txn = match number % 2 {
        0 => Txn::default().then(Write::put("{f}", "text")).then(Write::add("{f}", 1)),
        _ => Txn::default().when(Condition::Exists("{f}".into())).then(Write::delete("{f}")),
    };
    let mut client = client(seed, number);
    for _ in 0..5 {
        let reply = client.request(Request::Txn(txn.clone())).await;
        assert!(
            !matches!(reply, Some(Reply::Txn(it)) if it.succeeded),
            "a failed transaction has left a write"
        );
    }
}

/// Checks the promises that need a certain order of steps.
pub async fn step_by_step(seed: u64) {
    start_calm().await;
    join_all((2..8).map(|number| fail_halfway(seed, number))).await;
    let (tags, mut client) = (tags(), client(seed, 1));
    let put = |key: &'static str| Request::Write(Write::put(key, vec![0; 200]));
    client.request(put("{x}")).await.unwrap();

    let txn = Request::Txn(Txn::default().when(Condition::Exists("{x}1".into())).then(Write::delete("{x}")));
    let attempt = Some(client.first_attempt(&txn));
    for _ in 0..2 {
        let reply = client.request_as(txn.clone(), attempt, false).await;
        assert!(matches!(reply, Some(Reply::Txn(it)) if !it.succeeded), "a delayed attempt has taken effect");
        client.request(put("{x}1")).await.unwrap();
    }

    // The applied time is up to a tick old. A time to live must not start there.
    client.request(Request::Write(Write::touch("{x}1", 600 * SECOND))).await.unwrap();
    sleep(SECOND / 2).await;
    client.request(Request::Txn(Txn::default().then(Write::touch("{x}1", SECOND / 4)))).await.unwrap();
    let found = client.request(Request::Get("{x}1".into())).await;
    assert!(matches!(found, Some(Reply::Record(Some(_)))), "a key has expired early");

    let follower = Follower::new(0, "{x}", &tags);
    let write = async {
        sleep(SECOND).await;
        client.request(put("{x}2")).await.unwrap();
    };
    join(follower.follow(NodeId(1), Some(Instant::now() + 2 * SECOND), Duration::ZERO), write).await;
    assert!(follower.copy.borrow().contains_key(&b"{x}2"[..]), "the event is late");

    for node in sim().members() {
        client.request(put("{x}2")).await;
        sleep(SECOND).await;
        sim().crash(node, false);
        sim().start(node);
        sleep(2 * SECOND).await;
    }
    follower.catch_up().await;
    assert_eq!(follower.resets.get(), 0, "a rolling restart has reset a watcher");

    // One of these watchers is exactly at the floor, and another one just below it.
    let mut paused = Vec::new();
    for number in 1..100 {
        client.request(put("{x}2")).await;
        let follower = Follower::new(number, "{x}2", &tags);
        follower.catch_up().await;
        paused.push(follower);
    }
    for follower in &paused {
        follower.catch_up().await;
    }
    assert_eq!((paused[0].resets.get(), paused[90].resets.get()), (1, 0), "old changes are evicted first");

    for node in sim().members() {
        let cut = async {
            sleep(2 * SECOND).await;
            isolate(node);
        };
        let (is_alive, ()) =
            join(follower.follow(node, Some(Instant::now() + 12 * SECOND), Duration::ZERO), cut).await;
        assert!(!is_alive, "a watch is silently stale");
        sim().network.heal();
    }
}

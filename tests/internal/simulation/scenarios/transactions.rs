//! Transactions across partitions, mixed with gets, writes, scans, snapshots, watches and cuts. The history of the whole store is checked.

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{join, join_all, join3, join4, select};
use rushkv_protocol::{Op, OpResult, TxnOutcome};
use tokio::time::{Instant, sleep, sleep_until};

use super::watch::{self, Follower};
use super::{backup, healing, settings};
use crate::budget::work::Kind;
use crate::error::Happened;
use crate::kv::{Keys, Precondition, Txn, Write};
use crate::meta::Setting;
use crate::placement::{RoutingTable, hash};
use crate::replicas::Replica;
use crate::request::Consistency;
use crate::simulation::invariants::ACCOUNTS;
use crate::simulation::store_history::{self, Entry};
use crate::simulation::world::client::{REMOVED_WITHIN, Reply, Request};
use crate::simulation::world::host::client_call;
use crate::simulation::world::rng::Rng;
use crate::simulation::world::store_client::StoreClient;
use crate::simulation::world::{faults, operator};
use crate::simulation::{INITIAL_NODES, REPLICAS, Summary, sim};
use crate::types::{NodeId, PartitionId};

const SECOND: Duration = Duration::from_secs(1);

fn transfer(from: &'static str, to: &'static str) -> Txn {
    Txn::default().then(Write::add(from, -7)).then(Write::add(to, 7))
}

/// Pays one or two others. Only with two can transactions lock partitions in different orders.
pub(super) fn random_transfer(rng: &Rng) -> Txn {
    let mut accounts = Vec::from(ACCOUNTS);
    let mut draw = || accounts.swap_remove(rng.below(accounts.len() as u64) as usize);
    let (from, first, second) = (draw(), draw(), draw());
    match rng.chance(50) {
        true => transfer(from, first),
        false => {
            Txn::default().then(Write::add(from, -7)).then(Write::add(first, 3)).then(Write::add(second, 4))
        }
    }
}

/// Moves money between accounts, and sometimes adds them all up.
async fn bank(seed: u64, number: u32, pause_ms: u64, end: Instant) {
    let (mut client, rng) = (watch::client(seed, number), Rng::new(seed ^ u64::from(number) << 40, "bank"));
    while Instant::now() < end {
        sleep(rng.ms(1, pause_ms)).await;
        if rng.chance(75) {
            client.request(Request::Txn(random_transfer(&rng))).await;
            continue;
        }
        let Some(Reply::Txn(outcome)) = client.request(Request::Txn(audit_txn())).await else { continue };
        assert_eq!(sum_of_txn(outcome), 0, "a read has torn a transfer");
    }
}

pub(super) fn audit_txn() -> Txn {
    Txn { then: ACCOUNTS.map(|key| Op::Get(key.into())).into(), ..Txn::default() }
}

pub(super) fn sum_of_txn(audit: TxnOutcome) -> i64 {
    let balance = |result: &OpResult| match result {
        OpResult::Get(Some(record)) => str::from_utf8(&record.value).unwrap().parse().unwrap(),
        _ => 0,
    };
    audit.results.unwrap().iter().map(balance).sum()
}

/// Takes cuts again and again, and returns their number.
async fn take_cuts(seed: u64, end: Instant) -> usize {
    let (rng, mut count) = (Rng::new(seed, "cuts"), 0);
    while Instant::now() < end {
        sleep(SECOND / 4).await;
        if let Some(cut) =
            backup::once(&rng, async |it, deadline| it.backups().cut(false, deadline).await).await
        {
            sim().invariants.borrow().balances.check_cut(&cut.partitions);
            count += 1;
        }
    }
    count
}

/// Runs all kinds of clients until `end`. Then calls `calm_down`, and checks the history and that nothing is left.
async fn run_clients(seed: u64, pause_ms: u64, end: Instant, calm_down: impl AsyncFnOnce()) -> usize {
    sim().invariants.borrow_mut().balances.is_enabled = true;
    let history: Rc<RefCell<Vec<Entry>>> = Rc::default();
    let mut clients: Vec<StoreClient> =
        (1..=5).map(|number| StoreClient::new(seed, number, history.clone())).collect();
    let followers = [0, 1].map(|number| Follower::of_range(number, Keys::default()));
    join4(
        join_all(clients.iter_mut().map(|client| client.run(pause_ms, end))),
        join_all((11..=12).map(|number| bank(seed, number, pause_ms, end))),
        join_all(followers.iter().map(|follower| follower.wander(seed, 1000, end))),
        take_cuts(seed, end),
    )
    .await;
    calm_down().await;
    sleep(REMOVED_WITHIN).await;
    check_at_rest();
    sim().check_removals();
    for client in &mut clients {
        client.finish().await;
    }
    watch::compare_with_fresh(&followers).await;
    if let Err(violation) = store_history::check(&history.borrow()) {
        panic!("strict serializability: {violation}");
    }
    history.borrow().len()
}

fn check_at_rest() {
    for process in sim().members().into_iter().filter_map(|node| sim().process(node)) {
        for (id, replica) in process.replicas.all() {
            let pending = &replica.pending;
            let left = (pending.locks.count(), pending.home.decision_count());
            assert_eq!(left, (0, 0), "intents or decisions are left in partition {id}");
        }
    }
}

/// Nodes fail, join and leave, and in most runs the partitions split.
pub async fn during_faults(seed: u64) -> Summary {
    let recovers_prefix = seed.is_multiple_of(2);
    healing::start_nodes(INITIAL_NODES, recovers_prefix, Duration::ZERO).await;
    let end = Instant::now() + 40 * SECOND;
    sim().spawn_outside(faults::run(Rng::new(seed, "faults"), end - 3 * SECOND));
    sim().spawn_outside(operator::run(Rng::new(seed, "operator"), recovers_prefix));
    if !seed.is_multiple_of(3) {
        sim().partitions.set(4);
        sim().spawn_outside(async move {
            let rng = Rng::new(seed, "splits");
            sleep(rng.ms(1000, 15_000)).await;
            settings::set(&rng, Setting::Partitions, 4).await;
        });
    }
    let calm_down = async || {
        faults::heal();
        sim().converge().await;
    };
    let operations = run_clients(seed, 300, end, calm_down).await;
    Summary { operations, ..sim().summarize() }
}

/// Leaders lose their followers for a moment, while other calls still reach them, and get them back. Random faults rarely
/// make a leader lose its term and win the next one during one transaction.
pub async fn with_weak_leaders(seed: u64) {
    sim().partitions.set(4);
    healing::start_in_zones(&["", "", ""], REPLICAS, 4, Duration::ZERO).await;
    let (rng, end) = (Rng::new(seed, "weak"), Instant::now() + 25 * SECOND);
    let faults = async {
        while Instant::now() < end - 3 * SECOND {
            let node = *rng.pick(&sim().members());
            match rng.below(3) {
                0 => faults::set_disk_slowness(node, *rng.pick(&[30, 300])),
                1 => watch::isolate(node),
                _ => sim().executor.stall(node),
            }
            sleep(rng.ms(300, 2000)).await;
            faults::heal();
            sleep(rng.ms(100, 1000)).await;
        }
    };
    // A slow fsync can take 24 s, and its replicas keep their intents until it ends.
    let calm_down = async || sleep(12 * SECOND).await;
    join(faults, run_clients(seed, 80, end, calm_down)).await;
}

/// Runs one of the two scenarios above, while bursts of transfers form convoys. Some of these fail, which aborts their successors.
pub async fn in_convoys(seed: u64) {
    let burst = async |number: u32| {
        let (mut client, rng) =
            (watch::client(seed, number), Rng::new(seed ^ u64::from(number) << 40, "burst"));
        while !sim().invariants.borrow().balances.is_enabled {
            sleep(SECOND / 10).await;
        }
        let start = Instant::now();
        for second in 1..20 {
            sleep_until(start + second * SECOND).await;
            let (from, to) = (*rng.pick(&ACCOUNTS[..2]), *rng.pick(&ACCOUNTS[2..]));
            let mut txn = transfer(from, to);
            if rng.chance(15) {
                let doomed = Write::put(*rng.pick(&[from, to]), "0").only_if(Precondition::Absent);
                txn = txn.then(doomed);
            }
            for request in [txn, transfer(from, to), audit_txn()] {
                let is_audit = request.is_read_only();
                if let Some(Reply::Txn(outcome)) = client.request(Request::Txn(request)).await
                    && is_audit
                {
                    assert_eq!(sum_of_txn(outcome), 0, "a read has torn a transfer");
                }
                if Instant::now() > start + 20 * SECOND {
                    return;
                }
            }
        }
    };
    let scenario = async {
        match seed % 4 < 2 {
            true => with_weak_leaders(seed).await,
            false => _ = during_faults(seed).await,
        }
    };
    join(scenario, join_all((21..=30).map(burst))).await;
}

/// A cut has to wait for the intents of committed transactions, which takes several commits. Backups must still get their points.
pub async fn cut_on_slow_disks(seed: u64) {
    sim().partitions.set(4);
    healing::start_in_zones(&["", "", ""], REPLICAS, 4, Duration::ZERO).await;
    sim().network.lost_percent.set(0);
    sim().invariants.borrow_mut().balances.is_enabled = true;
    for node in sim().members() {
        faults::set_disk_slowness(node, 10);
    }
    let end = Instant::now() + 120 * SECOND;
    // Many attempts fail, because some of these fsyncs take longer than a cut may hold back writes.
    let cuts = async {
        let mut count = 0;
        while count < 3 {
            assert!(Instant::now() < end, "only {count} cuts have succeeded");
            count += take_cuts(seed, Instant::now() + SECOND).await;
        }
    };
    let load = join_all((11..=16).map(|number| bank(seed, number, 10, end + 60 * SECOND)));
    select(load, pin!(cuts)).await;
}

/// These keys are in the partitions 0 and 1, so the second one is in the home.
pub(super) const PAIR: [&str; 2] = ["b", "a"];

pub(super) fn leader_of(partition: u32) -> Option<NodeId> {
    let leads = |node: &NodeId| {
        let replica =
            sim().process(*node).and_then(|process| process.replicas.replica(PartitionId(partition)));
        replica.is_some_and(|replica| replica.group.leads())
    };
    sim().members().into_iter().find(leads)
}

/// Starts a transfer on the leader of its home, and returns that node once the other partition is locked.
async fn lock_first_key(txn: Txn, timeout: Duration) -> NodeId {
    let (coordinator, participant) = (leader_of(1).unwrap(), leader_of(0).unwrap());
    drop(sim().run_on(coordinator, async move |it| {
        it.router.transactions.txn(txn, None, &client_call(Instant::now() + timeout)).await
    }));
    let replica = sim().process(participant).unwrap().replicas.replica(PartitionId(0)).unwrap();
    while replica.pending.locks.is_empty() {
        sleep(SECOND / 10_000).await;
    }
    coordinator
}

/// Returns the values of the pair, or the error of the first get that fails.
pub(super) async fn read_pair(
    node: NodeId,
    within: Duration,
) -> crate::error::Result<[Option<bytes::Bytes>; 2]> {
    let read = sim().run_on(node, async move |it| {
        let get = async |key: &'static str| {
            let found = it
                .router
                .get(key.into(), Consistency::Linearizable, &client_call(Instant::now() + within))
                .await
                .result?;
            Ok::<_, crate::error::Error>(found.map(|record| record.value))
        };
        Ok([get(PAIR[0]).await?, get(PAIR[1]).await?])
    });
    read.await.unwrap()
}

/// Returns how long a locked key is unusable after its coordinator has failed.
pub async fn kill_coordinator() -> Duration {
    watch::start_calm().await;
    let coordinator = lock_first_key(transfer(PAIR[0], PAIR[1]), 30 * SECOND).await;
    sim().crash(coordinator, true);
    let killed = Instant::now();
    let other = sim().members().into_iter().find(|node| *node != coordinator).unwrap();
    let [first, second] = read_pair(other, 10 * SECOND).await.unwrap();
    assert_eq!(first.is_some(), second.is_some(), "the transfer is torn");
    killed.elapsed()
}

/// The coordinator loses the leadership of the home and regains it, during one attempt. The leader in between
/// has told the other partition to abort.
pub async fn regain_leadership(_seed: u64) {
    watch::start_calm().await;
    let home = |node| sim().process(node).unwrap().replicas.replica(PartitionId(1)).unwrap();
    let (first, participant) = (home(leader_of(1).unwrap()), leader_of(0).unwrap());
    // A scan makes the commit wait for a turn in the work budget.
    let coordinator = first.group.key().replica.node();
    let work = sim().process(coordinator).unwrap().replicas.work.clone();
    let busy =
        work.wait_for_turn(Kind::Write, usize::MAX, &client_call(Instant::now() + SECOND)).await.unwrap();
    let scan = Op::Scan { keys: Keys::prefix("{a}"), limit: 0, keys_only: false, reverse: false };
    lock_first_key(transfer(PAIR[0], PAIR[1]).then(scan), 30 * SECOND).await;

    let second = sim().members().into_iter().find(|node| *node != coordinator).map(home).unwrap();
    let hand_over = async |from: &Replica, to: &Replica| {
        let (group, to) = (from.group.clone(), to.group.key().replica);
        let node = group.key().replica.node();
        sim().run_on(node, async move |_| group.transfer_leader(to, Instant::now() + SECOND).await).await;
    };
    let locks = sim().process(participant).unwrap().replicas.replica(PartitionId(0)).unwrap().pending.clone();
    // The cluster moves the leadership back on its own, and may be faster than the participant.
    while !locks.locks.is_empty() {
        if first.group.leads() {
            hand_over(&first, &second).await;
        }
        sleep(SECOND / 100).await;
    }
    while !first.group.leads() {
        hand_over(&second, &first).await;
        sleep(SECOND / 100).await;
    }
    drop(busy);
    sleep(3 * SECOND).await;
    let [first, second] = read_pair(participant, 10 * SECOND).await.unwrap();
    assert_eq!(first.is_some(), second.is_some(), "the transfer is torn");
}

/// The deadline passes while the commit is in the log of the home's leader. It reaches the followers a little later.
pub async fn commit_late(_seed: u64) {
    watch::start_calm().await;
    let coordinator = lock_first_key(transfer(PAIR[0], PAIR[1]), SECOND / 5).await;
    sim().network.muted.replace([PartitionId(1).group()].into());
    sleep(SECOND / 4).await;
    sim().network.muted.take();
    sleep(3 * SECOND).await;
    let [first, second] = read_pair(coordinator, 10 * SECOND).await.unwrap();
    assert_eq!(first.is_some(), second.is_some(), "the transfer is torn");
}

/// The home can't elect a leader. The error and the problem name it, and the locks go once it is back.
pub async fn lose_home() {
    watch::start_calm().await;
    lock_first_key(transfer(PAIR[0], PAIR[1]), 30 * SECOND).await;
    sim().network.muted.replace([PartitionId(1).group()].into());
    // One late message must not use up a short deadline before the read has reached the lock.
    sim().network.delay_max.set(Duration::from_millis(15));
    sleep(8 * SECOND).await;
    let participant = leader_of(0).unwrap();
    let error = read_pair(participant, SECOND).await.unwrap_err();
    assert!(error.message.contains("locked by a transaction that waits for partition p1"), "{error}");
    // The deadline may pass between two attempts, or during one.
    for ms in 100..125 {
        assert_eq!(read_pair(participant, Duration::from_millis(ms)).await.unwrap_err(), error, "{ms} ms");
    }
    let write = sim().run_on(participant, async |it| {
        it.router.write(Write::delete(PAIR[0]), None, &client_call(Instant::now() + SECOND)).await.result
    });
    assert_eq!(write.await.unwrap().unwrap_err(), error, "a refused write has no unknown outcome");
    let problems = sim().process(participant).unwrap().status.peer_describe().unwrap().problems;
    let blocked = problems.iter().find(|problem| problem.reason == "TRANSACTION_BLOCKED").unwrap();
    assert!(blocked.message.ends_with("wait for partition p1"), "{blocked:?}");

    sim().network.muted.take();
    let [first, second] = read_pair(participant, 10 * SECOND).await.unwrap();
    assert_eq!(first.is_some(), second.is_some(), "the transfer is torn");
    sleep(2 * SECOND).await;
    check_at_rest();
}

/// The home can't deliver its decision. Watchers of the locked key learn that they may lack a change, and others go on.
pub async fn block_watcher() {
    watch::start_calm().await;
    let (participant, end) = (leader_of(0).unwrap(), Instant::now() + 11 * SECOND);
    let follow = async |number, key: &'static str| {
        Follower::of_range(number, Keys::one(key)).follow(participant, Some(end), Duration::ZERO).await
    };
    let block = async {
        sleep(SECOND).await;
        lock_first_key(transfer(PAIR[0], PAIR[1]), 30 * SECOND).await;
        sim().network.muted.replace([PartitionId(1).group()].into());
    };
    let (locked, other, ()) = join3(follow(0, PAIR[0]), follow(1, "{b}other"), block).await;
    assert!(!locked, "a watch is silently stale");
    assert!(other, "the outage has reached another key");
}

/// A partition in the middle of a transaction is down. Only the first attempt locks the key in the partition before it.
pub async fn lose_participant() {
    sim().partitions.set(4);
    healing::start_in_zones(&["", "", ""], REPLICAS, 4, Duration::ZERO).await;
    sim().network.lost_percent.set(0);
    healing::await_healthy().await;
    let key_in = |partition| {
        let is_in = |key: &String| {
            RoutingTable::equal(4).partition_of(hash(key.as_bytes())) == PartitionId(partition)
        };
        (0..).map(|number| format!("key{number}")).find(is_in).unwrap()
    };
    let writes = [0, 1, 2].map(|partition| Write::put(key_in(partition), "").into());
    let run = async || {
        let txn = Txn { then: writes.to_vec(), ..Txn::default() };
        let done = sim().run_on(leader_of(2).unwrap(), async move |it| {
            it.router.transactions.txn(txn, None, &client_call(Instant::now() + 5 * SECOND)).await.result
        });
        done.await.unwrap()
    };
    sim().network.muted.replace([PartitionId(1).group()].into());
    run().await.unwrap_err();
    sleep(2 * SECOND).await;

    let healthy = sim().process(leader_of(0).unwrap()).unwrap().replicas.replica(PartitionId(0)).unwrap();
    let observe = async {
        for _ in 0..500 {
            assert!(healthy.pending.locks.is_empty(), "a doomed transaction has locked a healthy key");
            sleep(SECOND / 100).await;
        }
    };
    assert_eq!(join(run(), observe).await.0.unwrap_err().happened(), Happened::No);
    sim().network.muted.take();
    healing::await_healthy().await;
    assert!(run().await.unwrap().succeeded);
}

/// Many clients use the same few accounts, while the partitions split. None gets an error, and each makes progress. So does the
/// holder of a lock that has the tag of an account.
pub async fn contend(seed: u64) {
    healing::start_in_zones(&["", "", ""], REPLICAS, 4, Duration::ZERO).await;
    sim().network.lost_percent.set(0);
    healing::await_healthy().await;
    let end = Instant::now() + 10 * SECOND;
    let slowest = &Cell::new(Duration::ZERO);
    let client = async |number: u64| {
        let rng = Rng::new(seed ^ number << 40, "contend");
        while Instant::now() < end {
            let (txn, started) = (random_transfer(&rng), Instant::now());
            let node = *rng.pick(&sim().members());
            let done = sim().run_on(node, async move |it| {
                it.router.transactions.txn(txn, None, &client_call(started + 10 * SECOND)).await.result
            });
            done.await.unwrap().expect("contention causes no error");
            slowest.set(slowest.get().max(started.elapsed()));
        }
    };
    let holder = async {
        let send = async |write: Write| {
            let node = sim().members()[0];
            let sent = sim().run_on(node, async |it| {
                it.router.write(write, None, &client_call(Instant::now() + SECOND)).await.result
            });
            sent.await.unwrap().expect("the holder of a lock gets its turn")
        };
        let key = format!("{{{}}}lock", ACCOUNTS[0]);
        send(Write::add_with(key.clone(), 1, Some(SECOND))).await;
        while Instant::now() < end {
            sleep(SECOND / 3).await;
            assert!(send(Write::touch(key.clone(), SECOND)).await.existed, "the holder has lost its lock");
        }
    };
    let split = async {
        sim().partitions.set(8);
        settings::set(&Rng::new(seed, "splits"), Setting::Partitions, 8).await;
    };
    join3(join_all((0..16).map(client)), holder, split).await;
    let partitions = sim().meta(sim().members()[0]).unwrap().state.borrow().partitions.len();
    assert!(partitions > 4, "the transactions have held up all splits");
    assert!(slowest.get() < 3 * SECOND, "a client has starved for {:?}", slowest.get());
}

//! Measures how long expired records remain readable, and how long new leaders take to log the time. Also checks that
//! records do not expire while the nodes stall.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use crate::history::{Answer, Call};
use crate::kv::{Action, Outcome, Precondition, Write};
use crate::placement::{self, RoutingTable};
use crate::raft::Role;
use crate::simulation::world::client::{Client, Reply, Request, expiring_keys};
use crate::simulation::world::host::{Host, client_call};
use crate::simulation::world::operator;
use crate::simulation::world::rng::Rng;
use crate::simulation::{INITIAL_NODES, PARTITIONS, sim};
use crate::types::{GroupId, NodeId, PartitionId};

/// Number of times that each key expires, and that a leader crashes.
const ROUNDS: usize = 5;

/// Starts a cluster whose clocks all run at the same speed.
async fn start_cluster() {
    sim().network.lost_percent.set(0);
    for number in (1..=INITIAL_NODES).map(NodeId) {
        sim().nodes.borrow_mut().insert(number, Host::new(number, true));
        sim().start(number);
    }
    sim().nodes.borrow_mut().values_mut().for_each(|node| node.clock_percent = 100);
    sleep(Duration::from_millis(200)).await;
    operator::bootstrap(INITIAL_NODES).await;
}

/// Writes expiring records to a fault-free cluster. Returns how long each record remained readable past its TTL.
pub async fn run() -> Vec<Duration> {
    start_cluster().await;
    let measured = expiring_keys().map(|(key, ttl)| async move {
        let rng = Rng::new(key, "pauses");
        let mut client = Client::new(1, Rng::new(key, "client"));
        let mut late = Vec::new();
        for _ in 0..ROUNDS {
            sleep(rng.ms(0, 1000)).await;
            let (started, written) = loop {
                let started = Instant::now();
                // The partition may not have been created yet.
                if let Some(answer) = client.send(key, Call::PutExpiring { value: 1, lives_ns: 0 }).await {
                    break (started, answer);
                }
            };
            assert!(matches!(written, Answer::Written { version: 1, .. }), "key {key}: {written:?}");
            let answered = Instant::now();
            while client.send(key, Call::Get).await != Some(Answer::Missing) {
                sleep(Duration::from_millis(5)).await;
            }
            assert!(started.elapsed() >= ttl, "key {key} expired after {:?}", started.elapsed());
            late.push(answered.elapsed().saturating_sub(ttl));
        }
        late
    });
    join_all(measured).await.concat()
}

/// Lets a thousand records of one partition expire together. They must be gone from all replicas soon afterwards.
pub async fn remove_many() {
    start_cluster().await;
    super::healing::await_healthy().await;
    let put =
        |number| Write::new(format!("{{tag}}{number}"), Action::Put { value: "v".into(), ttl_ms: Some(100) });
    let puts: Vec<Write> = (0..1000).map(put).collect();
    let deadline = Instant::now() + Duration::from_secs(5);
    let written = sim().run_on(NodeId(1), async move |process| {
        process.router.write_batch(puts.into(), &client_call(deadline)).await.results
    });
    assert!(written.await.unwrap().iter().all(Result::is_ok));
    sleep(Duration::from_secs(4)).await;
    sim().check_removals();
}

/// Repeatedly crashes the leader of a partition with an expiring record. Returns how long each new leader took to log
/// the time.
pub async fn replace_leaders() -> Vec<Duration> {
    start_cluster().await;
    let key = Bytes::from_static(b"session");
    let group = RoutingTable::equal(PARTITIONS).partition_of(placement::hash(&key)).group();
    let put = Write::new(key, Action::Put { value: "v".into(), ttl_ms: Some(3_600_000) });
    let mut client = Client::new(1, Rng::new(1, "client"));
    write(&mut client, put).await;
    let mut delays = Vec::new();
    for _ in 0..ROUNDS {
        sleep(Duration::from_secs(2)).await;
        let (old, _) = leader(group).expect("there were no faults in the last two seconds");
        sim().crash(old, false);
        while leader(group).is_none() {
            sleep(Duration::from_millis(1)).await;
        }
        let elected = Instant::now();
        // The first entry of each term is blank.
        while leader(group).is_none_or(|(_, entries)| entries < 2) {
            sleep(Duration::from_millis(1)).await;
        }
        delays.push(elected.elapsed());
        sim().start(old);
    }
    delays
}

/// Writes a record with a ten-second TTL, stalls all nodes for a minute, and then touches the record. Returns the
/// outcome of the touch.
pub async fn stall_all() -> Outcome {
    start_cluster().await;
    let (key, precondition, ttl_ms) = (Bytes::from_static(b"session"), Precondition::None, 10_000);
    let mut client = Client::new(1, Rng::new(1, "client"));
    write(
        &mut client,
        Write::new(key.clone(), Action::Put { value: "v".into(), ttl_ms: Some(ttl_ms) })
            .only_if(precondition),
    )
    .await;
    for node in (1..=INITIAL_NODES).map(NodeId) {
        sim().executor.stall(node);
    }
    sleep(Duration::from_secs(60)).await;
    for node in (1..=INITIAL_NODES).map(NodeId) {
        sim().executor.resume(node);
    }
    write(&mut client, Write::new(key, Action::Touch { ttl_ms }).only_if(precondition)).await
}

/// Repeats a write until it has an outcome. The partition may not have been created yet, or may have no leader.
async fn write(client: &mut Client, op: Write) -> Outcome {
    loop {
        if let Some(Reply::Outcome(outcome)) = client.request(Request::Write(op.clone())).await {
            return outcome;
        }
    }
}

/// Returns the leader of a group, and the number of entries in its log that belong to its term.
fn leader(group: GroupId) -> Option<(NodeId, usize)> {
    let sim = sim();
    let nodes = sim.nodes.borrow();
    nodes.iter().find_map(|(id, node)| {
        let running = node.running.as_ref()?;
        let replica = &running.process.replicas.replica(PartitionId(group.0 - 1))?.group;
        let (status, log) = (replica.status(), running.process.replicas.wal.log(replica.key()));
        let last = log.last().filter(|_| status.role == Role::Leader)?;
        let belongs = |index: &u64| log.id_at(*index).is_some_and(|id| id.term == status.term);
        Some((*id, (0..=last.index).rev().take_while(belongs).count()))
    })
}

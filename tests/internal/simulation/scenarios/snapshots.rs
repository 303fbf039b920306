//! Snapshots, transactions that only read, and cuts, while the same few keys change all the time.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join_all, join4};
use tokio::time::{Instant, sleep};

use super::transactions::{audit_txn, random_transfer, sum_of_txn};
use super::{backup, healing};
use crate::error::{Reason, Result};
use crate::kv::txn::snapshot::Scope;
use crate::kv::{Keys, Record, Write};
use crate::request::SnapshotId;
use crate::simulation::invariants::ACCOUNTS;
use crate::simulation::world::host::{Process, client_call};
use crate::simulation::world::rng::Rng;
use crate::simulation::{REPLICAS, sim};

const SECOND: Duration = Duration::from_secs(1);

async fn start() {
    sim().partitions.set(4);
    healing::start_in_zones(&["", "", ""], REPLICAS, 4, Duration::ZERO).await;
    sim().network.lost_percent.set(0);
    sim().network.delay_max.set(Duration::from_millis(15));
    healing::await_healthy().await;
}

/// Makes a call on any node that is running. No fault occurs meanwhile, so the node responds.
async fn on_any<T: 'static>(rng: &Rng, call: impl AsyncFnOnce(Process) -> T + 'static) -> T {
    let running = Vec::from_iter(sim().members().into_iter().filter(|node| sim().process(*node).is_some()));
    sim().run_on(*rng.pick(&running), call).await.unwrap()
}

fn call() -> crate::budget::Call {
    client_call(Instant::now() + 10 * SECOND)
}

async fn open(rng: &Rng, keys: Keys) -> Result<SnapshotId> {
    on_any(rng, async |it| it.router.snapshots.open(Scope::new(vec![keys]), &call()).await).await
}

async fn read_accounts(rng: &Rng, id: SnapshotId) -> Result<Vec<Option<Record>>> {
    on_any(rng, async move |it| it.router.snapshots.get(&id, &ACCOUNTS.map(Bytes::from), &call()).await).await
}

fn sum(records: &[Option<Record>]) -> i64 {
    records
        .iter()
        .flatten()
        .map(|record| str::from_utf8(&record.value).unwrap().parse::<i64>().unwrap())
        .sum()
}

/// Readers never pause, and neither do writers. All of them get through, backups get their cuts, and a lock survives.
pub async fn under_constant_writes(seed: u64) {
    sim().invariants.borrow_mut().balances.is_enabled = true;
    start().await;
    let end = Instant::now() + 6 * SECOND;
    let rng = |stream, number: u64| Rng::new(seed ^ number << 40, stream);
    let teller = async |number| {
        let rng = &rng("teller", number);
        while Instant::now() < end {
            let txn = random_transfer(rng);
            let done = on_any(rng, async |it| it.router.transactions.txn(txn, None, &call()).await.result);
            done.await.expect("no write is refused");
        }
    };
    let reader = async |number| {
        let rng = &rng("reader", number);
        while Instant::now() < end {
            let read =
                on_any(rng, async |it| it.router.transactions.txn(audit_txn(), None, &call()).await.result);
            let outcome = audit_txn().outcome(read.await.expect("a reader has starved")).unwrap();
            assert_eq!(sum_of_txn(outcome), 0, "a read has torn a transfer");

            let keys = if number == 0 { Keys::default() } else { Keys::prefix("~") };
            let id = open(rng, keys).await.expect("a reader has starved");
            sleep(rng.ms(0, 50)).await;
            assert_eq!(
                sum(&read_accounts(rng, id.clone()).await.unwrap()),
                0,
                "a snapshot has torn a transfer"
            );
            on_any(rng, async move |it| it.router.snapshots.close(&id, &call()).await).await;
        }
    };
    let holder = async {
        let rng = &rng("holder", 0);
        let send =
            async |write| on_any(rng, async |it| it.router.write(write, None, &call()).await.result).await;
        send(Write::add_with("~lock", 1, Some(3 * SECOND))).await.unwrap();
        while Instant::now() < end {
            sleep(SECOND).await;
            assert!(send(Write::touch("~lock", 3 * SECOND)).await.unwrap().existed, "a lock was lost");
        }
    };
    let cuts = async {
        let rng = &rng("cuts", 0);
        while Instant::now() < end {
            let cut = on_any(rng, async |it| it.backups().cut(false, call().deadline).await);
            match cut.await {
                // A partition has not received its range yet. Backups try again.
                Err(error) if error.reason == Reason::Moved && Instant::now() < end - 5 * SECOND => {
                    sleep(rng.ms(1, 10)).await;
                }
                cut => {
                    sim().invariants.borrow().balances.check_cut(&cut.expect("a cut has starved").partitions)
                }
            }
        }
    };
    join4(join_all((0..6).map(teller)), join_all((0..4).map(reader)), holder, cuts).await;
    for node in sim().members() {
        assert_eq!(sim().process(node).unwrap().replicas.snapshots.count(), 0, "pins are left");
    }
}

/// A snapshot outlasts an election, but neither a long pause nor the end of its nodes.
pub async fn endings(seed: u64) {
    start().await;
    let rng = &Rng::new(seed, "snapshots");
    let add = async || {
        let add = async |it: Process, deadline| {
            it.router.write(Write::add(ACCOUNTS[0], 1), None, &client_call(deadline)).await.result
        };
        backup::call(rng, add).await
    };
    let expect_end = async |id: SnapshotId| {
        let read = read_accounts(rng, id).await.map(|records| sum(&records));
        assert_eq!(
            read.map_err(|error| error.reason),
            Err(Reason::SnapshotExpired),
            "a snapshot has not ended"
        );
    };
    add().await;
    let id = open(rng, Keys::prefix("~")).await.unwrap();
    for node in sim().members() {
        super::watch::isolate(node);
        sleep(4 * SECOND).await;
        crate::simulation::world::faults::heal();
        healing::await_healthy().await;
        add().await;
        assert_eq!(sum(&read_accounts(rng, id.clone()).await.unwrap()), 1, "a snapshot has newer data");
    }
    expect_end(SnapshotId { nodes: id.nodes[1..].into(), ..id.clone() }).await;
    sleep(crate::limits::SNAPSHOT_IDLE_MAX).await;
    expect_end(id).await;

    let id = open(rng, Keys::prefix("~")).await.unwrap();
    sim().crash(id.nodes[0], false);
    expect_end(id.clone()).await;
    sim().start(id.nodes[0]);
    healing::await_healthy().await;
    expect_end(id).await;
}

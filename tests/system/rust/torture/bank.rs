//! Transfers between accounts without a common tag, under a continuous backup, while nodes fail, partitions split and replicas
//! move. Each transaction that reads all accounts, each snapshot and each restored point, must have the exact total. Ranges are
//! deleted meanwhile.
//!
//! `RUSHKV_TORTURE_MINUTES` (2) sets the duration for each engine, and `RUSHKV_TORTURE_POINTS` (3) the number of restores.

use std::process::Child;
use std::time::{Duration, Instant};

use futures_util::TryStreamExt as _;
use futures_util::future::join_all;
use rushkv_client::error::Happened;
use rushkv_client::{Client, Keys, Op, OpResult, ScanOptions, Txn, Write};
use rushkv_protocol::random::Random;
use rushkv_testkit::cluster::{Cluster, WAIT_MAX};
use rushkv_testkit::network::{Cut, Network};
use rushkv_testkit::process::Daemon;
use rushkv_testkit::tools::ok;
use tokio::sync::watch;
use tokio::time::sleep;

use super::fault_scenarios::LostData;
use super::faults::{Fault, Rng, inject, wait_for_recovery};
use super::number;
use super::sweeper::Sweeper;
use super::testbed::{NODES, Testbed};
use crate::backup_long::{client, ctl};

const ACCOUNTS: u64 = 100;
const OPENING_BALANCE: i64 = 1000;
const TELLERS: u64 = 8;
const SECOND: Duration = Duration::from_secs(1);

fn account(number: u64) -> String {
    format!("account/{number}")
}

/// The number of transfers that were acknowledged, and of those with an unknown outcome.
#[derive(Debug, Default)]
struct Transfers {
    done: i64,
    unknown: i64,
}

/// Each transfer also counts itself in a key of its teller, which shows one that is lost or has run twice.
async fn transfer(client: Client, teller: u64, stopping: watch::Receiver<bool>) -> Transfers {
    let (mut rng, mut transfers) = (Random::new(teller), Transfers::default());
    while !*stopping.borrow() {
        let amount = 1 + rng.below(100).cast_signed();
        let txn = Txn::default()
            .then(Write::add(account(rng.below(ACCOUNTS)), -amount))
            .then(Write::add(account(rng.below(ACCOUNTS)), amount))
            .then(Write::add(format!("teller/{teller}"), 1));
        match client.txn(txn).await {
            Ok(_) => transfers.done += 1,
            Err(error) => transfers.unknown += i64::from(error.happened() == Happened::Unknown),
        }
        sleep(Duration::from_millis(rng.below(20))).await;
    }
    transfers
}

fn number_in(value: &[u8]) -> i64 {
    str::from_utf8(value).unwrap().parse().unwrap()
}

/// Reads all accounts at one instant, and checks their total. Returns false if the read has failed.
async fn audit(client: &Client) -> bool {
    let txn =
        Txn { then: (0..ACCOUNTS).map(|number| Op::Get(account(number).into())).collect(), ..Txn::default() };
    let Ok(outcome) = client.txn(txn).await else { return false };
    let balance = |result: OpResult| match result {
        OpResult::Get(Some(record)) => number_in(&record.value),
        other => panic!("an account is missing: {other:?}"),
    };
    let total: i64 = outcome.results.unwrap().into_iter().map(balance).sum();
    assert_eq!(total, ACCOUNTS.cast_signed() * OPENING_BALANCE, "a transfer is torn");
    true
}

/// Opens a snapshot, and checks its total after a pause, in which a fault may occur. Returns false if a call has failed.
async fn audit_snapshot(client: &Client) -> bool {
    let Ok(snapshot) = client.snapshot([Keys::prefix("account/")]).await else { return false };
    sleep(SECOND / 2).await;
    let balances = snapshot.scan(ScanOptions::prefix("account/")).map_ok(|record| number_in(&record.value));
    let Ok(balances) = balances.try_collect::<Vec<i64>>().await else { return false };
    let expected = (ACCOUNTS as usize, ACCOUNTS.cast_signed() * OPENING_BALANCE);
    assert_eq!((balances.len(), balances.iter().sum()), expected, "a snapshot has torn a transfer");
    true
}

/// Returns the number of audits that have succeeded: by a transaction, and by a snapshot.
async fn keep_auditing(client: Client, stopping: watch::Receiver<bool>) -> [u64; 2] {
    let mut counts = [0; 2];
    while !*stopping.borrow() {
        counts[0] += u64::from(audit(&client).await);
        counts[1] += u64::from(audit_snapshot(&client).await);
        sleep(SECOND / 10).await;
    }
    counts
}

fn draw_fault(rng: &mut Rng) -> Fault {
    let node = rng.pick(&[0, 1, 2]);
    match rng.below(20) {
        0..6 => Fault::Kill { node, away_ms: rng.below(3000) },
        6..9 => Fault::Pause { node, seconds: 1 + rng.below(5) },
        9..14 => Fault::Cut {
            node,
            cut: rng.pick(&[Cut::Both, Cut::Inbound, Cut::Outbound]),
            seconds: 1 + rng.below(5),
        },
        14..16 => Fault::PowerLoss { node },
        16 => Fault::PowerLossOfAll,
        17 => Fault::KillAll,
        // The node leaves and joins again, so all its replicas move.
        _ => Fault::DataLoss { node, lost: LostData::All },
    }
}

/// A tool that is killed when the test ends, however it does.
struct Runner(Child);

impl Drop for Runner {
    fn drop(&mut self) {
        drop((self.0.kill(), self.0.wait()));
    }
}

async fn wait_until_at_rest(cluster: &Cluster) {
    let started = Instant::now();
    for node in &cluster.nodes {
        for name in ["rushkv_transaction_intents", "rushkv_transaction_decisions"] {
            while node.sample(name).await != Some(0) {
                assert!(started.elapsed() < WAIT_MAX, "{} has {name} at rest\n{}", node.name, cluster.logs());
                sleep(SECOND / 10).await;
            }
        }
    }
}

/// Returns the times of the points to restore.
async fn torture(network: &Network, engine: &'static str, url: &str) -> Vec<String> {
    let seed = number("RUSHKV_TORTURE_SEED").unwrap_or(1);
    let duration = 60 * SECOND * u32::try_from(number("RUSHKV_TORTURE_MINUTES").unwrap_or(2)).unwrap();
    let points = u32::try_from(number("RUSHKV_TORTURE_POINTS").unwrap_or(3)).unwrap();
    let mut testbed = Testbed::start(network, engine).await;
    let admin = client(&testbed.cluster);
    let open = (0..ACCOUNTS).map(|number| Write::put(account(number), OPENING_BALANCE.to_string()).into());
    admin.txn(Txn { then: open.collect(), ..Txn::default() }).await.unwrap();

    let (stop, stopping) = watch::channel(false);
    let user = || client(&testbed.cluster).with_timeout(10 * SECOND);
    let tellers: Vec<_> =
        (0..TELLERS).map(|teller| tokio::spawn(transfer(user(), teller, stopping.clone()))).collect();
    let auditor = tokio::spawn(keep_auditing(user(), stopping));
    let sweeper = Sweeper::start(user());
    let runner = Runner(ctl(&testbed.cluster, &["backup", "run", url, "--point-every", "2s"]));

    let (mut rng, started) = (Rng(seed), Instant::now());
    let mut splits = vec![(duration / 2, 32), (duration / 6, 16)];
    let mut times = Vec::new();
    let mut faults = 0;
    while started.elapsed() < duration || !splits.is_empty() {
        if let Some((_, partitions)) = splits.pop_if(|(after, _)| started.elapsed() >= *after) {
            let setting = format!("partitions={partitions}");
            ok(ctl(&testbed.cluster, &["cluster", "set", &setting, "--yes"]).wait_with_output().unwrap());
        }
        sleep(rng.pause()).await;
        assert!(!auditor.is_finished(), "seed {seed}: an audit has failed\n{}", testbed.cluster.logs());
        let fault = draw_fault(&mut rng);
        println!("{engine}, seed {seed}: {fault}");
        inject(fault, &mut testbed).await;
        testbed.wait_until_serving().await;
        wait_for_recovery(fault, &mut testbed).await;
        faults += 1;
        // The points are spread over the whole run.
        if started.elapsed() >= duration * (u32::try_from(times.len()).unwrap() + 1) / (points + 1) {
            let shown = ctl(&testbed.cluster, &["backup", "show", url]).wait_with_output().unwrap();
            let shown: serde_json::Value = serde_json::from_slice(&shown.stdout).unwrap_or_default();
            times.extend(shown["point"].as_str().map(String::from).filter(|at| !times.contains(at)));
        }
    }
    stop.send_replace(true);
    sweeper.stop().await;

    let audits = auditor.await.unwrap();
    let mut total = Transfers::default();
    for (teller, transfers) in join_all(tellers).await.into_iter().map(Result::unwrap).enumerate() {
        let counted = number_in(&admin.get(format!("teller/{teller}")).await.unwrap().unwrap().value);
        let possible = transfers.done..=transfers.done + transfers.unknown;
        assert!(possible.contains(&counted), "teller {teller} has {counted} transfers, after {transfers:?}");
        total.done += transfers.done;
        total.unknown += transfers.unknown;
    }
    println!("{engine}, seed {seed}: {faults} faults, {total:?}, {audits:?} audits, {} points", times.len());
    assert!(
        audits.iter().all(|count| *count > faults) && times.len() >= points as usize,
        "too few audits or points"
    );
    assert!(audit(&admin).await);
    wait_until_at_rest(&testbed.cluster).await;
    assert!(admin.partitions().await.unwrap().len() >= 16, "the partitions have not split");
    testbed.cluster.compare_replicas().await;
    drop(runner);
    times
}

fn run(name: &str, engine: &'static str) {
    let (network, dir) = (Network::new(name, NODES), tempfile::tempdir().unwrap());
    let url = dir.path().display().to_string();
    network.run(|| async {
        for at in torture(&network, engine, &url).await {
            let one = |node: Daemon| node.env("RUSHKV__CLUSTER__PARTITIONS", "2");
            let cluster = Cluster::start_with(Vec::new(), 1, "fjall", one).await;
            ok(ctl(&cluster, &["restore", &url, "--at", &at]).wait_with_output().unwrap());
            assert!(audit(&client(&cluster)).await, "the point at {at} can't be read");
        }
    });
}

#[test]
fn transfers_stay_whole_on_fjall() {
    run("af", "fjall");
}

#[test]
fn transfers_stay_whole_on_sled() {
    run("as", "sled");
}

//! Tests three nodes under load while random faults occur. The load is `rushkv-cli bench --check` with 16 clients on 10
//! keys, which checks that the history of all calls is linearizable. Ten more clients contend for a lock, and check its
//! fencing tokens. Others create keys that expire, or delete ranges. Each fault occurs while writes are being committed. Afterwards,
//! every node must serve every partition again within seconds. At the end, all replicas must be identical.
//!
//! By default, each engine runs with one seed and [`FAULTS`] faults. A failure reports its seed, which reproduces the
//! faults, but not their exact timing. Environment variables:
//! - `RUSHKV_TORTURE_SEED`: the first seed.
//! - `RUSHKV_TORTURE_MINUTES`: continue with further seeds for this long.
//! - `RUSHKV_TORTURE_KINDS`: inject only these kinds of faults. The start of each name is enough: `power,fsync error`.
//! - `RUSHKV_LEDGER`: the file to which each run appends a line of JSON.
//!
//! Needs root, ip, nft, nsenter, loop devices, ext4, libfaketime and a C compiler.

mod bank;
mod bit_flips;
mod contenders;
mod fault_scenarios;
mod faults;
mod limps;
mod load;
mod run_report;
mod sessions;
mod slow_calls;
mod slow_link;
mod sweeper;
mod testbed;

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use contenders::Contenders;
use faults::{Fault, Rng, inject, wait_for_recovery};
use load::Load;
use run_report::RunReport;
use rushkv_testkit::network::Network;
use rushkv_testkit::process::Daemon;
use sessions::{Seen, Sessions};
use slow_link::{LinkQuality, SlowLinks};
use sweeper::Sweeper;
use testbed::{NODES, Testbed};

/// Number of faults per seed.
const FAULTS: usize = 8;

/// Maximum number of random draws to find enough faults of the selected kinds.
const DRAWS_MAX: usize = 10_000;

/// Minimum number of successful calls per fault. The load runs all the time.
const CALLS_MIN: u64 = 100;

/// Link quality for the one in [`POOR_EVERY`] runs in which all links stay slow throughout.
const POOR_LINKS: LinkQuality = LinkQuality { delay_ms: (1, 10), loss_percent: 1 };
const POOR_EVERY: u64 = 4;

async fn torture(
    network: &Network,
    engine: &'static str,
    seed: u64,
    faults: &[Fault],
    links_are_poor: bool,
    mut rng: Rng,
) {
    let _links = links_are_poor.then(|| SlowLinks::new(network, None, POOR_LINKS));
    let mut testbed = Testbed::start(network, engine).await;
    let servers: Vec<String> = testbed.cluster.nodes.iter().map(Daemon::address).collect();
    let mut load = Load::start(&servers.join(","));
    let contenders = Contenders::start(&servers.join(","));
    let sessions = Sessions::start(&servers.join(","));
    let sweeper = Sweeper::start(crate::backup_long::client(&testbed.cluster));
    let mut report = RunReport::new(engine, seed, links_are_poor);
    for fault in faults {
        tokio::time::sleep(rng.pause()).await;
        assert!(!load.has_exited(), "seed {seed}: the load has stopped: {}", load.talk());
        testbed.wait_for_commit().await;
        println!("{engine}, seed {seed}: {fault}");
        let (kind, over) = inject(*fault, &mut testbed).await;
        let last = testbed.wait_until_serving().await;
        println!("{engine}, seed {seed}: recovered after {} ms, last {last}", over.elapsed().as_millis());
        report.add(*fault, kind, over.elapsed());
        wait_for_recovery(*fault, &mut testbed).await;
    }
    tokio::time::sleep(rng.pause()).await;
    let holders = contenders.stop().await;
    assert!(holders > report.count(), "seed {seed}: the lock had only {holders} holders");
    let Seen { count: expired, late: late_keys } = sessions.stop().await;
    assert!(expired > report.count(), "seed {seed}: only {expired} keys have expired");
    sweeper.stop().await;
    let code = load.stop().await;
    let response: serde_json::Value = serde_json::from_str(&load.out()).unwrap_or_default();
    let verdict = match code {
        Some(0) => "linearizable",
        Some(7) => "NOT linearizable",
        _ => "no verdict",
    };
    report.close(&response["check"], verdict);
    assert_eq!(code, Some(0), "seed {seed}, {faults:?}:\n{}\n{}", load.talk(), testbed.cluster.logs());
    assert!(load.out().contains("\"http\""), "no call over HTTP has succeeded: {response}");
    let least = CALLS_MIN * (report.count() + 1);
    assert!(
        response["check"]["operations"].as_u64().is_some_and(|count| count >= least),
        "too few successful calls: {response}\n{}",
        load.talk()
    );
    assert!(report.late().is_empty(), "recovered too late: {:?}\n{}", report.late(), testbed.cluster.logs());
    if !links_are_poor && faults.iter().all(Fault::keeps_time) {
        assert!(late_keys.is_empty(), "expired too late: {late_keys:?}\n{}", testbed.cluster.logs());
    }
    // If several replicas are corrupted, the cluster replaces only one of them per hour.
    if !faults.iter().any(|fault| matches!(fault, Fault::FlippedBit { .. })) {
        testbed.cluster.compare_replicas().await;
    }
}

fn number(variable: &str) -> Option<u64> {
    std::env::var(variable).ok().map(|text| text.parse().expect("the variable is a whole number"))
}

/// Returns the selected kinds of faults. They match the start of a fault's kind, or any part of it for bit flips. By
/// default, all kinds are selected.
fn kinds() -> String {
    std::env::var("RUSHKV_TORTURE_KINDS").unwrap_or_default()
}

async fn seeds(network: &Network, engine: &'static str) {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis();
    let mut seed = number("RUSHKV_TORTURE_SEED").unwrap_or(u64::try_from(now).unwrap());
    let minutes = Duration::from_secs(60 * number("RUSHKV_TORTURE_MINUTES").unwrap_or(0));
    let kinds = kinds();
    let started = Instant::now();
    loop {
        let mut rng = Rng(seed);
        let links_are_poor = rng.below(POOR_EVERY) == 0;
        let is_wanted = |fault: &Fault| {
            // Links that are already slow can't be slowed down again.
            let may_be = !links_are_poor || !matches!(fault, Fault::SlowLinks { .. });
            may_be && kinds.split(',').any(|kind| fault.kind().starts_with(kind))
        };
        // A node whose disk was full does not lead for a minute, so it could not take over from one that limps.
        let mut was_disk_full = false;
        let fits = |fault: &Fault| {
            let fits = !was_disk_full || !matches!(fault, Fault::Limp { .. });
            was_disk_full |= matches!(fault, Fault::LowDisk { .. } | Fault::NoSpace { .. });
            fits
        };
        let drawn = (0..DRAWS_MAX).map(|_| rng.fault()).filter(is_wanted).filter(fits);
        let faults: Vec<Fault> = drawn.take(FAULTS).collect();
        assert_eq!(faults.len(), FAULTS, "RUSHKV_TORTURE_KINDS = {kinds:?}: too few faults match");
        torture(network, engine, seed, &faults, links_are_poor, rng).await;
        seed += 1;
        if started.elapsed() >= minutes {
            return;
        }
    }
}

fn run_seeds(name: &str, engine: &'static str) {
    let network = Network::new(name, NODES);
    network.run(|| seeds(&network, engine));
}

#[test]
fn responses_are_correct_under_faults_on_fjall() {
    run_seeds("tf", "fjall");
}

#[test]
fn responses_are_correct_under_faults_on_sled() {
    run_seeds("ts", "sled");
}

/// Injects a fixed list of faults on each engine. They take turns: if two clusters restart on the same two cores, the time to
/// recover measures the machine.
fn run_list(name: &str, faults: &[Fault]) {
    for engine in ["fjall", "sled"] {
        let network = Network::new(&format!("{name}{}", &engine[..1]), NODES);
        network.run(|| async { torture(&network, engine, 0, faults, false, Rng(0)).await });
    }
}

/// Every test run covers most kinds of faults.
#[test]
fn responses_are_correct_under_each_kind_of_fault() {
    run_list("k", &Fault::fixed_list());
}

#[test]
fn calls_succeed_while_a_node_limps() {
    run_list("l", &Fault::limps());
}

#[test]
fn keys_expire_in_time_despite_kills_pauses_and_clock_jumps() {
    run_list("e", &Fault::stops_and_clock_jumps());
}

/// Flips one bit in each kind of file. `RUSHKV_TORTURE_BITS` sets the number of rounds, each with a new cluster.
#[test]
fn responses_are_correct_after_flipped_bits() {
    let seed = number("RUSHKV_TORTURE_SEED").unwrap_or(1);
    let times = number("RUSHKV_TORTURE_BITS").unwrap_or(1);
    let kinds = kinds();
    let is_wanted = |fault: &Fault| kinds.split(',').any(|kind| fault.kind().contains(kind));
    for (name, engine) in [("bf", "fjall"), ("bs", "sled")] {
        if kinds.contains(if engine == "fjall" { "sled" } else { "fjall" }) {
            continue;
        }
        let network = Network::new(name, NODES);
        for seed in seed..seed + times {
            let faults: Vec<Fault> = Fault::bit_flips(engine, seed).into_iter().filter(is_wanted).collect();
            assert!(!faults.is_empty(), "RUSHKV_TORTURE_KINDS = {kinds:?}: no kind of file matches");
            network.run(|| async { torture(&network, engine, seed, &faults, false, Rng(seed)).await });
        }
    }
}

//! Runs simulated clusters from seeds. `slow` has the runs of most scenarios, and the injected bugs.

mod slow;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Instant;

use super::scenarios::{backup, healing, transactions, watch};
use super::{Summary, run, simulate};

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|value| value.parse().unwrap_or_else(|_| panic!("{name}: {value}")))
}

/// A scenario with random faults, and the test that replays its seeds.
#[derive(Clone, Copy)]
struct Scenario {
    test: &'static str,
    run: fn(seed: u64, verbose: bool) -> Summary,
}

const JOIN_AND_LEAVE: Scenario =
    Scenario { test: "slow::seeds", run: |seed, verbose| run(seed, None, verbose) };

const HEALING: Scenario = Scenario {
    test: "slow::healing_seeds",
    run: |seed, verbose| simulate(seed, None, verbose, healing::lose_nodes_during_faults(seed)),
};

const WATCH: Scenario = Scenario {
    test: "slow::watch_seeds",
    run: |seed, verbose| simulate(seed, None, verbose, watch::during_faults(seed)),
};

const TRANSACTIONS: Scenario = Scenario {
    test: "slow::transaction_seeds",
    run: |seed, verbose| simulate(seed, None, verbose, transactions::during_faults(seed)),
};

fn message_of(panic: &dyn std::any::Any) -> &str {
    let formatted = panic.downcast_ref::<String>().map(String::as_str);
    formatted.or(panic.downcast_ref().copied()).unwrap_or("panic without a message")
}

/// Runs a seed. If it fails, the panic message contains the command to replay it.
fn run_replayable(scenario: Scenario, seed: u64, verbose: bool) -> Summary {
    let ran = catch_unwind(AssertUnwindSafe(|| (scenario.run)(seed, verbose)));
    ran.unwrap_or_else(|violation| {
        let text = message_of(&*violation);
        panic!(
            "seed {seed}: {text}\nTo replay it: RUSHKV_SIM_SEED={seed} cargo test --tests \
             simulation::tests::{} -- --nocapture",
            scenario.test
        )
    })
}

/// `RUSHKV_SIM_SEED` runs one seed and prints every event. `RUSHKV_SIM_SEEDS` replaces `count`, the number of seeds,
/// starting at `RUSHKV_SIM_FROM`.
fn run_selected_seeds(scenario: Scenario, count: u64) {
    if let Some(seed) = number("RUSHKV_SIM_SEED") {
        let summary = run_replayable(scenario, seed, true);
        println!("{summary:?}");
        return;
    }
    run_seeds(scenario, number("RUSHKV_SIM_FROM").unwrap_or(1), number("RUSHKV_SIM_SEEDS").unwrap_or(count));
}

fn run_seeds(scenario: Scenario, from: u64, count: u64) {
    let started = Instant::now();
    let run = |seed| {
        let summary = run_replayable(scenario, seed, false);
        println!("{seed}: {summary:?}, {:.1} s", started.elapsed().as_secs_f64());
        summary
    };
    let summaries: Vec<Summary> = (from..from + count).map(run).collect();
    let sum = |of: fn(&Summary) -> u64| summaries.iter().map(of).sum::<u64>();
    let (forwarded, pages) = (sum(|it| it.forwarded), sum(|it| it.pages));
    assert!(forwarded > 0 && pages > 0, "no call was forwarded, or no scan succeeded");
    println!(
        "{count} seeds in {:.1} s: {} operations, {forwarded} forwarded calls, {pages} pages of scans, {} faults, \
         {} leaders, {} snapshots, {} states compared",
        started.elapsed().as_secs_f64(),
        sum(|it| it.operations as u64),
        sum(|it| it.faults),
        sum(|it| it.leaders as u64),
        sum(|it| it.snapshots),
        sum(|it| it.compared)
    );
}

#[test]
fn a_caller_learns_that_another_one_has_ended_its_restore() {
    simulate(1, None, false, backup::restore_ends_as_it_begins());
}

//! Bootstraps clusters of three nodes on both engines, and crashes each node at each of its steps. Also kills all nodes
//! during Prepare, once for each combination of steps. See `bootstrap.rs`.

use rushkv_testkit::bootstrap::{
    COMMON_STEPS, Engine, FIRST_NODE_STEPS, OTHER_NODE_STEPS, crash_during_bootstrap,
    kill_all_during_prepare, run_concurrently,
};

/// Number of clusters that bootstrap concurrently.
const CONCURRENT_CLUSTERS: usize = 4;

async fn crash_each_node_at_each_step(engine: Engine) {
    let of_the_first = FIRST_NODE_STEPS.iter().chain(&COMMON_STEPS).map(|step| (0, *step));
    let of_others = OTHER_NODE_STEPS.iter().chain(&COMMON_STEPS).flat_map(|step| [(1, *step), (2, *step)]);
    let all: Vec<(usize, &str)> = of_the_first.chain(of_others).collect();
    for some in all.chunks(CONCURRENT_CLUSTERS) {
        run_concurrently(some.to_vec(), |(victim, step)| crash_during_bootstrap(engine, victim, step)).await;
    }
    println!("{engine}: {} crashes, each followed by exactly one cluster", all.len());
}

async fn kill_all_at_each_step_of_prepare(engine: Engine) {
    let of_another = [None, Some("bootstrap.asked-to-prepare"), Some("bootstrap.prepared")];
    let mut all = vec![
        [Some("bootstrap.first-prepared"), None, None],
        [Some("bootstrap.another-prepared"), None, None],
        [Some("bootstrap.all-prepared"), None, None],
    ];
    for second in of_another {
        let others = of_another.iter().map(|third| [None, second, *third]);
        all.extend(others.filter(|steps| steps.iter().any(Option::is_some)));
    }
    for some in all.chunks(CONCURRENT_CLUSTERS) {
        run_concurrently(some.to_vec(), |steps| kill_all_during_prepare(engine, steps)).await;
    }
    println!("{engine}: all nodes killed {} times, each followed by exactly one cluster", all.len());
}

#[tokio::test(flavor = "multi_thread")]
async fn each_node_crashes_at_each_step_on_fjall() {
    crash_each_node_at_each_step("fjall").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_node_crashes_at_each_step_on_sled() {
    crash_each_node_at_each_step("sled").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn all_nodes_are_killed_at_each_step_of_prepare_on_fjall() {
    kill_all_at_each_step_of_prepare("fjall").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn all_nodes_are_killed_at_each_step_of_prepare_on_sled() {
    kill_all_at_each_step_of_prepare("sled").await;
}

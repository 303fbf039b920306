//! Injects random faults: crashes, power losses, network partitions, stalls, slow disks and stopped clocks.

use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::time::{Instant, sleep};

use super::rng::Rng;
use crate::simulation::{CrashTrigger, sim};
use crate::types::NodeId;

/// Injects one fault after another until `end`. Some faults are still active when the next one starts.
pub async fn run(rng: Rng, end: Instant) {
    loop {
        sleep(rng.ms(1500, 7000)).await;
        if Instant::now() >= end {
            return;
        }
        let nodes: Vec<NodeId> = sim().nodes.borrow().keys().copied().collect();
        let any = *rng.pick(&nodes);
        let node = leader_or(&rng, any);
        let other = *rng.pick(&nodes);
        let duration = rng.ms(50, 4000);
        sim().faults.set(sim().faults.get() + 1);
        maybe_stop_clock(node);
        match rng.below(100) {
            0..18 => crash(&rng, node, rng.chance(70), duration),
            18..30 => {
                let triggers = [
                    CrashTrigger::Vote,
                    CrashTrigger::Vote,
                    CrashTrigger::Entries,
                    CrashTrigger::Append,
                    CrashTrigger::Snapshot,
                ];
                let trigger = *rng.pick(&triggers);
                sim().crash_trigger.set(Some(trigger));
                if trigger == CrashTrigger::Vote {
                    // Force an election.
                    crash(&rng, node, true, rng.ms(1000, 3000));
                }
            }
            30..38 => {
                let power_loss = rng.chance(70);
                for node in nodes {
                    crash(&rng, node, power_loss, rng.ms(20, 3000));
                }
            }
            38..55 => cut(&format!("{node} is isolated"), duration, |cut| {
                for other in &nodes {
                    cut(node, *other);
                    cut(*other, node);
                }
            }),
            55..66 => cut(&format!("messages from {node} are lost"), duration, |cut| {
                for other in &nodes {
                    cut(node, *other);
                }
            }),
            66..74 => cut(&format!("{node} and {other} can't communicate"), duration, |cut| {
                cut(node, other);
                cut(other, node);
            }),
            74..84 => {
                sim().log(format!("{node} stalls for {duration:?}"));
                sim().executor.stall(node);
                run_after(duration, move || sim().executor.resume(node));
            }
            84..93 => {
                sim().log(format!("the disk of {node} is slow for {duration:?}"));
                set_disk_slowness(node, *rng.pick(&[10, 50, 300]));
                run_after(duration, move || set_disk_slowness(node, 1));
            }
            _ => {
                sim().log(format!("the network is slow for {duration:?}"));
                sim().network.set_slowness(*rng.pick(&[5, 20, 60]));
                run_after(duration, || sim().network.set_slowness(1));
            }
        }
    }
}

/// Ends all faults and starts all nodes.
pub fn heal() {
    let sim = sim();
    sim.network.heal();
    sim.network.set_slowness(1);
    let nodes: Vec<NodeId> = sim.nodes.borrow().keys().copied().collect();
    for node in nodes {
        sim.executor.resume(node);
        set_disk_slowness(node, 1);
        set_clock_stopped_until(node, None);
        sim.start(node);
    }
}

/// Returns a leader in most cases, because faults on leaders matter most. Otherwise returns `node`.
fn leader_or(rng: &Rng, node: NodeId) -> NodeId {
    match sim().any_leader().filter(|_| rng.chance(60)) {
        Some(leader) => leader,
        None => node,
    }
}

fn run_after(delay: Duration, then: impl FnOnce() + 'static) {
    let task = async move {
        sleep(delay).await;
        then();
    };
    let sim = sim();
    sim.executor.on(None, || sim.executor.spawn(task.boxed_local()));
}

fn crash(rng: &Rng, node: NodeId, power_loss: bool, downtime: Duration) {
    // Make some outages so short that they end before other nodes detect them.
    let downtime = if rng.chance(40) { rng.ms(5, 100) } else { downtime };
    let event = if power_loss { "loses power" } else { "is killed" };
    sim().log(format!("{node} {event}, down for {downtime:?}"));
    sim().crash(node, power_loss);
    run_after(downtime, move || sim().start(node));
}

/// Crashes a node that has reached the crash trigger, and restarts it soon afterwards.
pub fn crash_triggered(node: NodeId) {
    sim().log(format!("{node} reached the crash trigger and loses power"));
    sim().crash(node, true);
    let downtime = sim().disk_rng.ms(5, 300);
    run_after(downtime, move || sim().start(node));
}

fn cut(event: &str, duration: Duration, links: impl FnOnce(&mut dyn FnMut(NodeId, NodeId))) {
    sim().log(format!("{event} for {duration:?}"));
    links(&mut |from, to| sim().network.cut(from, to));
    run_after(duration, || sim().network.heal());
}

/// Occasionally stops a node's clock on top of another fault.
fn maybe_stop_clock(node: NodeId) {
    let sim = sim();
    // A stopped clock only delays expiry, which would make injected bugs harder to detect.
    if sim.injected_bug.is_none() && sim.clock_rng.chance(25) {
        let duration = sim.clock_rng.ms(500, 8000);
        sim.log(format!("the clock of {node} stands still for {duration:?}"));
        set_clock_stopped_until(node, Some(Instant::now() + duration));
    }
}

fn set_clock_stopped_until(node: NodeId, until: Option<Instant>) {
    if let Some(node) = sim().nodes.borrow_mut().get_mut(&node) {
        node.clock_stopped_until = until;
    }
}

pub fn set_disk_slowness(node: NodeId, slowness: u32) {
    if let Some(node) = sim().nodes.borrow_mut().get_mut(&node) {
        node.slowness = slowness;
    }
}

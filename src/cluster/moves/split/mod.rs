//! Carries out splits. A split moves the upper half of a partition's hashes from the *parent* to a new partition, the
//! *child*. Group 0 stores the [phase](crate::meta::SplitPhase), and in each phase one leader has a job:
//!
//! ```text
//!  phase       leader   job                                                    then reports
//!  Copying     child    copies the parent's feed: pages, then changes          Switch
//!  Switching   child    copies up to the parent's smaller range, and opens     Opened, with its totals
//!  Comparing   parent   counts the moved records that it still has             Compared, with their totals
//!  Cleaning    parent   removes them                                           Done
//! ```
//!
//! Removing is the only step that can lose data, so group 0 allows it only if both totals are equal. Otherwise, the phase
//! becomes `Mismatch`, and the parent keeps the records until an operator runs `rushkvctl moves finish-split`. A
//! partition's totals exclude the moved records that it still stores. The parent therefore first subtracts what the child has
//! copied, because cuts wait for that, and corrects the figure once it has counted.
//!
//! After `rushkv recover`, the survivors of a finished copy may be from different times, so they can't be compared: in the
//! phase `Recovering`, a partition removes any foreign records. Only a known mismatch stays, by way of `Recounting`.
//!
//! A job changes its partition only through [imports](crate::kv::Import), each of which also logs the job's progress. So a
//! job can end at any time, and the next one continues on whichever node leads then. An import takes effect only directly
//! after the one that it names, so the late imports of a former leader do no harm.
//!
//! This file starts the jobs, [`plan`] decides their steps without side effects, and [`execute`] carries them out. The
//! healer begins a split, and [`super::ranges`] gives the parent its smaller range. `docs/decisions/splits.md` explains
//! the design.

mod execute;
mod plan;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::time::sleep;

use super::Reconciler;
use crate::dev_build;
use crate::meta::{Split, SplitPhase};
use crate::replicas::Replicas;
use crate::runtime::injected;
use crate::supervisor::{Ending, Pulse};
use crate::types::PartitionId;
use execute::Job;

/// How often to look for new leaderships during a split, and the pause between two jobs of a partition.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Without a split, only a change in group 0 can bring work. This interval lets the loop notice that its node has stopped.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);

/// Runs one job at a time for each local leader that has work in a split.
pub(crate) async fn run(reconciler: Arc<Reconciler>, pulse: Pulse) -> Ending {
    let mut jobs = FuturesUnordered::new();
    let mut busy = BTreeSet::new();
    let mut attempt = 0;
    loop {
        let mut clusters = reconciler.view.cluster.subscribe();
        let splits = clusters.borrow_and_update().as_ref().map(|cluster| cluster.state.splits.clone());
        let splits = splits.unwrap_or_default();
        for (&parent, split) in &splits {
            let id = if cleans_up_early(&reconciler.replicas, split) { parent } else { split.driver(parent) };
            let Some(replica) = reconciler.replicas.replica(id) else { continue };
            if replica.group.leads() && busy.insert(id) {
                attempt += 1;
                let job = Job::new(&reconciler, id, replica, parent, split.child, attempt, pulse.clone());
                jobs.push(run_job(id, job));
            }
        }
        let is_idle = jobs.is_empty();
        let trigger = async {
            tokio::select! {
                biased;
                Some(id) = jobs.next() => drop(busy.remove(&id)),
                _ = clusters.changed() => {}
                () = sleep(if splits.is_empty() { IDLE_INTERVAL } else { CHECK_INTERVAL }) => {}
            }
        };
        // While jobs run, they tell the pulse of their steps.
        if is_idle { pulse.wait(trigger).await } else { trigger.await }
    }
}

/// Returns the partition when it is ready for its next job.
async fn run_job(id: PartitionId, job: Job) -> PartitionId {
    job.run().await;
    sleep(dev_build::pause(CHECK_INTERVAL)).await;
    id
}

/// An injected bug: the parent starts its job while the child, on another node, is still copying.
fn cleans_up_early(replicas: &Replicas, split: &Split) -> bool {
    injected!(CleansUpEarly)
        && split.phase == SplitPhase::Switching
        && replicas.replica(split.child).is_none_or(|child| !child.group.leads())
}

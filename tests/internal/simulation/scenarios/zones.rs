//! Simulates clusters that lose whole zones.

use std::time::Duration;

use futures_util::future::{join, join_all};
use tokio::time::{Instant, sleep};

use super::healing;
use crate::meta::Command;
use crate::simulation::world::client::Client;
use crate::simulation::world::rng::Rng;
use crate::simulation::world::{faults, operator};
use crate::simulation::{CLIENTS, PARTITIONS, Summary, sim};
use crate::types::{GroupId, NodeId};

/// The zone of each node. The sizes allow every group to survive the loss of any zone.
const LAYOUTS: [&[&str]; 4] = [
    &["a", "a", "b", "c"],
    &["a", "a", "a", "b", "b", "c"],
    &["a", "a", "b", "b", "c", "c"],
    &["a", "b", "b", "b", "b", "c", "c"],
];

/// How long other faults occur before each loss.
const FAULTS_PER_LOSS: Duration = Duration::from_secs(5);

/// No fault lasts longer than this.
const FAULT_MAX: Duration = Duration::from_secs(4);

/// Allows for a few elections, and for an fsync that began while its disk was slow, which can take 24 s.
const SERVES_WITHIN: Duration = Duration::from_secs(30);

/// Each zone fails in turn, after a change of weights and other faults have moved replicas and votes. All groups keep
/// serving, and all responses to clients are linearizable.
pub async fn lose_each(seed: u64) -> Summary {
    let rng = Rng::new(seed, "zones");
    let layout = *rng.pick(&LAYOUTS);
    let replicas = *rng.pick(&[3, 4, 5, 6]);
    healing::start_in_zones(layout, replicas, PARTITIONS, healing::REPLACE_AFTER).await;
    let end = Instant::now() + Duration::from_secs(60);
    let clients = (1..=CLIENTS).map(|number| {
        let client = Client::new(number, Rng::new(seed ^ u64::from(number) << 40, "client"));
        client.run(60, end)
    });
    let losses = async {
        for zone in ["a", "b", "c"] {
            let number = *rng.pick(&sim().members());
            let weight = *rng.pick(&[2, 5]);
            operator::propose(&rng, Command::SetWeight { number, weight }).await;
            sim().changes.set(sim().changes.get() + 1);
            faults::run(Rng::new(rng.draw(), "faults"), Instant::now() + FAULTS_PER_LOSS).await;
            sim().crash_trigger.set(None);
            sleep(FAULT_MAX).await;
            healing::await_healthy().await;
            let survivors = lose(zone, &rng);
            for group in (0..=PARTITIONS).map(GroupId) {
                let deadline = Instant::now() + SERVES_WITHIN;
                while !join_all(survivors.iter().map(|node| leads(*node, group))).await.contains(&true) {
                    assert!(
                        Instant::now() < deadline,
                        "{group} has no majority without zone {zone} of {layout:?}"
                    );
                    sleep(Duration::from_millis(200)).await;
                }
            }
            sleep(rng.ms(0, 8000)).await;
            faults::heal();
        }
    };
    join(join_all(clients), losses).await;
    healing::await_healthy().await;
    sim().converge().await;
    Client::new(CLIENTS + 1, Rng::new(seed, "reader")).read_all().await;
    sim().summarize()
}

/// Cuts the power of a zone, or its links to the other zones. Returns the other nodes.
fn lose(zone: &str, rng: &Rng) -> Vec<NodeId> {
    let sim = sim();
    let (lost, survivors): (Vec<NodeId>, Vec<NodeId>) =
        sim.members().into_iter().partition(|node| sim.nodes.borrow()[node].zone == zone);
    sim.faults.set(sim.faults.get() + 1);
    if rng.chance(50) {
        sim.log(format!("zone {zone} loses power"));
        lost.iter().for_each(|node| sim.crash(*node, true));
    } else {
        sim.log(format!("zone {zone} is isolated"));
        for node in lost {
            for other in &survivors {
                sim.network.cut(node, *other);
                sim.network.cut(*other, node);
            }
        }
    }
    survivors
}

/// Returns whether a majority confirms that this node leads the group.
async fn leads(node: NodeId, id: GroupId) -> bool {
    let data = sim().data_replicas(node).into_iter().map(|(_, group)| group);
    let mut groups = data.chain(sim().meta(node).map(|meta| meta.group));
    let Some(group) = groups.find(|group| group.key().group == id) else { return false };
    let deadline = Instant::now() + Duration::from_secs(1);
    sim().run_on(node, async move |_| group.read(deadline).await.is_ok()).await == Some(true)
}

//! Simulates the maintenance of nodes, which are drained and restarted one after another.

use std::time::Duration;

use futures_util::future::{join, join_all};
use tokio::time::{Instant, sleep};

use super::healing;
use crate::meta::{Command, Presence};
use crate::placement::Placement;
use crate::raft::Role;
use crate::simulation::world::client::Client;
use crate::simulation::world::operator::change;
use crate::simulation::world::rng::Rng;
use crate::simulation::{CLIENTS, sim};
use crate::types::NodeId;

const NODES: u32 = 4;

/// Other nodes must lead all groups of a drained node within this time. After an election, a group waits for ten
/// seconds before it transfers leadership again.
const HANDED_OVER_WITHIN: Duration = Duration::from_secs(30);

const CHECK_INTERVAL: Duration = Duration::from_millis(200);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);

/// Drains and stops the nodes one at a time. Each stays down long enough that it would normally be replaced. A drained
/// node must keep its replicas and must not lead any group.
pub async fn maintain(seed: u64) {
    healing::start(NODES, Rng::new(seed, "drain").chance(50)).await;
    healing::await_healthy().await;
    let end = Instant::now() + Duration::from_secs(60);
    let clients = (1..=CLIENTS).map(|number| {
        let client = Client::new(number, Rng::new(seed ^ u64::from(number) << 40, "client"));
        client.run(60, end)
    });
    let maintenance = async {
        for node in (1..=NODES).map(NodeId) {
            set_presence(node, Presence::Drained).await;
            await_handover(node).await;
            let before = placement().await;
            sim().crash(node, true);
            sleep(healing::REACTS_WITHIN).await;
            assert_eq!(placement().await, before, "a replica of the drained {node} has moved");
            sim().start(node);
            sleep(HANDED_OVER_WITHIN).await;
            await_handover(node).await;
            set_presence(node, Presence::Present).await;
        }
    };
    join(join_all(clients), maintenance).await;
    healing::await_healthy().await;
    Client::new(CLIENTS + 1, Rng::new(seed, "reader")).read_all().await;
    sim().summarize();
}

async fn set_presence(number: NodeId, to: Presence) {
    let command = Command::SetPresence { number, from: None, to };
    change(number, &command, COMMAND_TIMEOUT).await.unwrap();
}

/// Returns the placement according to the leader of group 0, waiting for a leader if necessary.
async fn placement() -> Placement {
    loop {
        if let Some((_, state)) = healing::leader() {
            return state.placement();
        }
        sleep(CHECK_INTERVAL).await;
    }
}

/// Waits until a node leads no group.
async fn await_handover(node: NodeId) {
    let deadline = Instant::now() + HANDED_OVER_WITHIN;
    while leads(node) {
        assert!(Instant::now() < deadline, "the drained {node} still leads a group");
        sleep(CHECK_INTERVAL).await;
    }
}

fn leads(node: NodeId) -> bool {
    let of_group0 = sim().meta(node).map(|meta| meta.group.status().role);
    let of_partitions = sim().data_replicas(node).into_iter().map(|(_, group)| group.status().role);
    of_partitions.chain(of_group0).any(|role| role == Role::Leader)
}

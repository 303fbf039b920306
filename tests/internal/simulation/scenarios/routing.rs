//! Clients that each know only one node use the same key, while leaders are isolated and many forwarded calls are lost.
//! The random scenario spreads its calls too thinly to hit the short time in which a partition has two leaders.

use std::time::Duration;

use futures_util::future::{join, join_all};
use tokio::time::{Instant, sleep};

use super::healing;
use crate::history::{Call, Condition};
use crate::simulation::sim;
use crate::simulation::world::client::Client;
use crate::simulation::world::rng::Rng;
use crate::types::NodeId;

const NODES: u32 = 3;
const KEY: u64 = 1;

/// Long enough for an election.
const ISOLATION: Duration = Duration::from_secs(3);

/// Isolates each node in turn. Each has a client that reads, and one that writes.
pub async fn isolate_leaders(seed: u64) {
    healing::start_nodes(NODES, true, Duration::ZERO).await;
    healing::await_healthy().await;
    sim().network.lost_percent.set(10);
    let end = Instant::now() + ISOLATION * 2 * NODES;
    let clients = (0..2 * NODES).map(|number| async move {
        let mut client = Client::new(number, Rng::new(seed ^ u64::from(number) << 40, "client"));
        client.endpoint = Some(NodeId(number % NODES + 1));
        while Instant::now() < end {
            let put = Call::Put { value: client.next_value(), condition: Condition::None };
            client.call(KEY, if number < NODES { Call::Get } else { put }).await;
            sleep(Duration::from_millis(100)).await;
        }
    });
    let faults = async {
        for node in sim().members() {
            sleep(ISOLATION).await;
            for other in sim().members() {
                sim().network.cut(node, other);
                sim().network.cut(other, node);
            }
            sleep(ISOLATION).await;
            sim().network.heal();
        }
    };
    join(join_all(clients), faults).await;
    sim().summarize();
}

//! Retries writes after all nodes have restarted and may have forgotten the first attempt.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::sleep;

use super::healing;
use crate::kv::{Action, Outcome, Write};
use crate::simulation::sim;
use crate::simulation::world::client::{Client, Reply, Request};
use crate::simulation::world::rng::Rng;
use crate::types::NodeId;

const NODES: u32 = 3;
const ROUNDS: u64 = 5;

/// Enough time for all nodes to apply an entry, or to elect leaders after a restart.
const PAUSE: Duration = Duration::from_secs(3);

/// Increments a counter. After each increment, all nodes restart, and the client retries the write as if the response
/// had been lost. The retry must not take effect.
pub async fn restart_all(seed: u64) {
    let rng = Rng::new(seed, "repetition");
    healing::start_nodes(NODES, rng.chance(50), Duration::ZERO).await;
    // The first attempt needs a known outcome.
    sim().network.lost_percent.set(0);
    healing::await_healthy().await;
    let mut client = Client::new(1, Rng::new(seed, "client"));
    let add = Write::new(Bytes::from_static(b"counter"), Action::Add { delta: 1, ttl_ms: None });
    let add = Request::Write(add);
    for round in 1..=ROUNDS {
        let attempt = Some(client.first_attempt(&add));
        let reply = loop {
            // The partition may not have been created yet.
            if let Some(reply) = client.request_as(add.clone(), attempt, false).await {
                break reply;
            }
        };
        assert_eq!(sum_in(&reply), Some(round), "a repeated addition has taken effect, or one was lost");
        sleep(PAUSE).await;
        let power_loss = rng.chance(50);
        for node in (1..=NODES).map(NodeId) {
            sim().crash(node, power_loss);
        }
        sleep(rng.ms(5, 500)).await;
        for node in (1..=NODES).map(NodeId) {
            sim().start(node);
        }
        sleep(PAUSE).await;
        // A node still knows the outcome if it applied the entry after the restart.
        let repeated = client.request_as(add.clone(), attempt, true).await;
        let sum = repeated.as_ref().and_then(sum_in);
        assert!(sum.is_none_or(|sum| sum == round), "the addition has taken effect again: {repeated:?}");
    }
}

/// Returns the result of an addition, or `None` if its outcome is unknown.
fn sum_in(reply: &Reply) -> Option<u64> {
    match reply {
        Reply::Outcome(Outcome { sum: Some(value), .. }) => u64::try_from(*value).ok(),
        _ => None,
    }
}

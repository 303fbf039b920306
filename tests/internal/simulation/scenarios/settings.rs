//! Simulates settings that change while faults occur.

use std::time::Duration;

use futures_util::future::{join, join_all};
use tokio::time::{Instant, sleep, sleep_until};

use super::healing;
use crate::meta::{Command, Setting};
use crate::simulation::world::client::Client;
use crate::simulation::world::faults;
use crate::simulation::world::operator::change;
use crate::simulation::world::rng::Rng;
use crate::simulation::{CALLS, CLIENTS, DURATION, sim};
use crate::types::NodeId;

const NODES: u32 = 5;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The operator's value of [`Setting::ReplaceAfter`]. The configurations of the nodes contain different values.
const REPLACE_AFTER: u64 = 1000;

/// An operator increases the number of replicas and then reduces it again. Another setting must keep the operator's
/// value, even though several nodes propose their own configured values.
pub async fn change_settings(seed: u64) {
    let rng = Rng::new(seed, "settings");
    healing::start_nodes(NODES, rng.chance(50), Duration::ZERO).await;
    let end = Instant::now() + DURATION;
    sim().spawn_outside(faults::run(Rng::new(seed, "faults"), end - Duration::from_secs(5)));
    for node in (1..=NODES).map(NodeId) {
        let delay = rng.ms(0, 3000);
        sim().spawn_outside(async move {
            // A node that is no longer the leader of group 0 may still propose its configured value.
            sleep(delay).await;
            let setting = Setting::ReplaceAfter;
            let command =
                Command::ChangeSetting { setting, from: None, to: REPLACE_AFTER + u64::from(node.0) };
            // The command is rejected if the setting already has a value.
            let _ = change(node, &command, REQUEST_TIMEOUT).await;
        });
    }
    let clients = (1..=CLIENTS).map(|number| {
        let client = Client::new(number, Rng::new(seed ^ u64::from(number) << 40, "client"));
        client.run(CALLS / u64::from(CLIENTS), end)
    });
    let operator = async {
        set(&rng, Setting::ReplaceAfter, REPLACE_AFTER).await;
        for replicas in [5, 3] {
            sleep(rng.ms(3000, 15_000)).await;
            set(&rng, Setting::Replicas, replicas).await;
            sim().changes.set(sim().changes.get() + 1);
        }
    };
    join(join_all(clients), operator).await;
    sleep_until(end).await;
    faults::heal();
    sim().converge().await;
    let (_, state) = healing::leader().expect("the cluster has converged");
    assert_eq!(state.setting(Setting::ReplaceAfter), Some(REPLACE_AFTER), "the operator's value is lost");
    assert!(state.partitions.values().all(|partition| partition.replicas.len() == 3));
    Client::new(CLIENTS + 1, Rng::new(seed, "reader")).read_all().await;
    sim().summarize();
}

/// Changes a setting. Retries the change if the node's state is outdated.
pub async fn set(rng: &Rng, setting: Setting, to: u64) {
    loop {
        let node = *rng.pick(&sim().members());
        if let Some(meta) = sim().meta(node) {
            let from = meta.state.borrow().setting(setting);
            let command = Command::ChangeSetting { setting, from, to };
            if change(node, &command, REQUEST_TIMEOUT).await.is_some() {
                return;
            }
        }
        sleep(Duration::from_millis(200)).await;
    }
}

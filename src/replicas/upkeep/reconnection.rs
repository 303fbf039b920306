//! Resumes replication immediately when a node becomes reachable again. Otherwise it could take a while, because
//! leaders wait longer after each failed attempt to reach a node. Until the node has caught up, its replicas can't
//! acknowledge new writes.

use std::sync::Arc;

use tokio::sync::watch;

use crate::replicas::Replicas;
use crate::supervisor::{Ending, Pulse};
use crate::transport::ConnectionCounts;

pub(crate) async fn run(
    replicas: Arc<Replicas>,
    pulse: Pulse,
    mut reached: watch::Receiver<ConnectionCounts>,
) -> Ending {
    let mut known = reached.borrow_and_update().clone();
    while pulse.wait(reached.changed()).await.is_ok() {
        let now = reached.borrow_and_update().clone();
        for (peer, _) in now.iter().filter(|(peer, count)| known.get(peer) != Some(count)) {
            for group in replicas.groups() {
                group.resume_replication(*peer).await;
            }
        }
        known = now;
    }
    Ok(())
}

//! Resumes replication immediately when a node becomes reachable again. Otherwise it could take a while, because
//! leaders wait longer after each failed attempt to reach a node. Until the node has caught up, its replicas can't
//! acknowledge new writes.

use std::sync::Weak;

use tokio::sync::watch;

use crate::replicas::Replicas;
use crate::transport::ConnectionCounts;

pub(crate) async fn run(replicas: Weak<Replicas>, mut reached: watch::Receiver<ConnectionCounts>) {
    let mut known = reached.borrow_and_update().clone();
    while reached.changed().await.is_ok() {
        let now = reached.borrow_and_update().clone();
        let Some(replicas) = replicas.upgrade() else { return };
        for (peer, _) in now.iter().filter(|(peer, count)| known.get(peer) != Some(count)) {
            for group in replicas.groups() {
                group.resume_replication(*peer).await;
            }
        }
        known = now;
    }
}

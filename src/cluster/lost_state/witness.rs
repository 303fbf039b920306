//! Writes the node's [lineage](crate::lineage) to disk as it changes, and lets all members witness the node's progress.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::timeout;

use crate::raft::{self, Class, Route};
use crate::replicas::Replicas;
use crate::supervisor::{Ending, Pulse};
use crate::{meta, runtime};

/// A node that is killed forgets at most this much of what it has witnessed.
pub(crate) const SAVE_INTERVAL: Duration = Duration::from_millis(100);

const SHOW_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) async fn save(replicas: Arc<Replicas>) -> Ending {
    if replicas.lineage.is_all_saved() {
        return Ok(());
    }
    runtime::try_blocking(move || replicas.lineage.save_all()).await
}

/// Each frame names its sender's last batch, but two followers exchange none. So send each member a harmless message.
pub(crate) async fn show_progress(replicas: Arc<Replicas>, pulse: Pulse) -> Ending {
    let mut shown = 0;
    loop {
        pulse.pause(SHOW_INTERVAL).await;
        let batch = replicas.lineage.last_batch();
        let Some(me) = replicas.view.local_member().filter(|_| batch != shown) else { continue };
        shown = batch;
        let key = me.meta.key();
        let state = me.state.borrow().clone();
        let others = state.members.keys().filter(|number| **number != me.number());
        let routes =
            others.map(|to| Route { group: key.group, from: key.replica, to: meta::group0_replica(*to) });
        let sent = join_all(
            routes.map(|route| replicas.carrier.send(route, Class::Control, raft::encode_report_request())),
        );
        drop(timeout(SHOW_INTERVAL, sent).await);
    }
}

//! Writes the node's [lineage](crate::lineage) to disk as it changes, and lets all members witness the node's progress.

use std::sync::Weak;
use std::time::Duration;

use futures_util::future::{join, join_all};
use tokio::time::{sleep, timeout};

use crate::raft::{self, Class, Route};
use crate::replicas::Replicas;
use crate::{meta, runtime};

/// A node that is killed forgets at most this much of what it has witnessed.
const SAVE_INTERVAL: Duration = Duration::from_millis(100);

const SHOW_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) async fn run(replicas: Weak<Replicas>) {
    join(save(&replicas), show_progress(&replicas)).await;
}

async fn save(replicas: &Weak<Replicas>) {
    loop {
        sleep(SAVE_INTERVAL).await;
        let Some(replicas) = replicas.upgrade() else { return };
        let lineage = replicas.lineage.clone();
        // A join error means that the runtime is shutting down.
        if !lineage.is_all_saved()
            && let Ok(Err(error)) = runtime::spawn_blocking(move || lineage.save_all()).await
        {
            return replicas.supervisor.fail(error.to_string());
        }
    }
}

/// Each frame names its sender's last batch, but two followers exchange none. So send each member a harmless message.
async fn show_progress(replicas: &Weak<Replicas>) {
    let mut shown = 0;
    loop {
        sleep(SHOW_INTERVAL).await;
        let Some(replicas) = replicas.upgrade() else { return };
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

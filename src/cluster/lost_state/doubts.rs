//! Gives doubtful replicas what they need to know about the cluster, and ends the doubt of the node (invariant 38).
//! `status/doubts.rs` reports them in health.

use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::cluster::moves::{Reconciler, open};
use crate::error::Result;
use crate::raft::{Group, Log};
use crate::{dev_build, meta};

pub(crate) const INTERVAL: Duration = Duration::from_millis(300);

pub(crate) async fn run(reconciler: Weak<Reconciler>) {
    while let Some(reconciler) = reconciler.upgrade() {
        if let Err(error) = resolve(&reconciler).await {
            return reconciler.supervisor.fail(error.to_string());
        }
        drop(reconciler);
        tokio::time::sleep(dev_build::pause(INTERVAL)).await;
    }
}

/// Tells each doubtful replica which others its group has. Ends the node's doubt once it has opened all replicas that it may
/// have forgotten, and none is doubtful.
pub(crate) async fn resolve(reconciler: &Arc<Reconciler>) -> Result<()> {
    let Reconciler { view, replicas, .. } = &**reconciler;
    let is_in_cluster = view.cluster().is_some() && !replicas.lineage.is_isolated();
    let Some(me) = view.local_member().filter(|_| is_in_cluster) else { return Ok(()) };
    let doubts = replicas.store.doubts();
    if let Some(witness) = doubts.witness() {
        doubts.set_holders(me.meta.key(), vec![meta::group0_replica(witness)]);
    }
    if !doubts.is_raised() || me.meta.condition().log != Log::Trusted || !me.meta.has_caught_up() {
        return Ok(());
    }
    open::catch_up(reconciler).await?;
    let state = me.state.borrow().clone();
    for (id, replica) in replicas.all() {
        // The leader reports the holders only after a change, so the wanted replicas may vote already.
        let reported = state.holders(id.group()).into_iter().flat_map(|holders| &holders.replicas);
        doubts
            .set_holders(replica.group.key(), reported.chain(state.current_replicas(id)).copied().collect());
    }
    doubts.end(&replicas.groups().iter().map(Group::key).collect::<Vec<_>>());
    Ok(())
}

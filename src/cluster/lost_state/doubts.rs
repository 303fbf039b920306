//! Gives doubtful replicas what they need to know about the cluster, and ends the doubt of the node (invariant 38).
//! `status/doubts.rs` reports them in health.

use std::sync::Arc;
use std::time::Duration;

use crate::cluster::moves::{Reconciler, open};
use crate::meta;
use crate::raft::{Group, Log};
use crate::supervisor::Ending;

pub(crate) const INTERVAL: Duration = Duration::from_millis(300);

/// Tells each doubtful replica which others its group has. Ends the node's doubt once it has opened all replicas that it may
/// have forgotten, and none is doubtful.
pub(crate) async fn resolve(reconciler: Arc<Reconciler>) -> Ending {
    let Reconciler { view, replicas, .. } = &*reconciler;
    let is_in_cluster = view.cluster().is_some() && !replicas.lineage.is_isolated();
    let Some(me) = view.local_member().filter(|_| is_in_cluster) else { return Ok(()) };
    let doubts = replicas.store.doubts();
    if let Some(witness) = doubts.witness() {
        doubts.set_holders(me.meta.key(), vec![meta::group0_replica(witness)]);
    }
    if !doubts.is_raised() || me.meta.condition().log != Log::Trusted || !me.meta.has_caught_up() {
        return Ok(());
    }
    open::catch_up(&reconciler).await.map_err(|error| error.to_string())?;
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

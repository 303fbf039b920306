//! Checks a member's configuration: its peers must belong to its cluster, and no other node may run on a copy of its
//! data directory.

use std::sync::{Arc, Weak};
use std::time::Duration;

use rushkv_protocol::address::canonical;
use tokio::time::{Instant, sleep};

use super::join::{Channels, HELLO_INTERVAL};
use super::plan::{PeerCheck, PeerResponse, compare_clusters};
use crate::cluster::membership::Membership;
use crate::error::{Error, Reason, Result};

/// If a node finds a conflicting peer within this time after startup, it exits with an error. Later, it only logs the
/// conflict.
const STARTUP_PERIOD: Duration = Duration::from_secs(10);

/// Interval between checks after [`STARTUP_PERIOD`], until every peer has responded.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Timeout for dissolving this node's own cluster.
const DISSOLVE_TIMEOUT: Duration = Duration::from_secs(10);

/// Checks the peers until all of them are known to belong to this cluster.
pub(crate) async fn run(membership: Weak<Membership>, mut channels: Channels) {
    let started = Instant::now();
    let mut unconfirmed = usize::MAX;
    let mut reported = PeerCheck::SameCluster;
    while unconfirmed > 0 {
        let Some(membership) = membership.upgrade() else { return };
        match membership.check_peers(&mut channels, started.elapsed() < STARTUP_PERIOD, &mut reported).await {
            Ok(left) => unconfirmed = left,
            Err(error) => tracing::warn!(%error, "failed to join the cluster of a peer"),
        }
        drop(membership);
        let pause = if started.elapsed() < STARTUP_PERIOD { HELLO_INTERVAL } else { CHECK_INTERVAL };
        sleep(pause).await;
    }
}

impl Membership {
    /// Checks which clusters the peers belong to. Returns the number of peers that are not confirmed as members of this
    /// cluster yet.
    async fn check_peers(
        self: &Arc<Membership>,
        channels: &mut Channels,
        is_new: bool,
        reported: &mut PeerCheck,
    ) -> Result<usize> {
        let mut responses = self.contact_peers(channels).await;
        let me = self.peer_state();
        // A recovery or a removal is no conflict: the node that has missed it stops serving. See `standing.rs`.
        let state = self.view.require_cluster()?.state.clone();
        responses.retain(|one| {
            let node = one.peer_state.as_ref().and_then(|peer_state| peer_state.node.as_ref());
            node.is_none_or(|node| state.number_of_disk(&node.disk_id).is_none())
        });
        let check = compare_clusters(&me, &responses);
        let is_news = *reported != check;
        reported.clone_from(&check);
        match check {
            PeerCheck::SameCluster => {
                let is_member = |one: &&PeerResponse| {
                    one.peer_state.as_ref().is_some_and(|peer_state| peer_state.cluster_id == me.cluster_id)
                };
                return Ok(responses.len() - responses.iter().filter(is_member).count());
            }
            PeerCheck::DissolveToJoin(asked) => {
                tracing::info!(
                    cluster_id = asked.cluster_id,
                    "the peers belong to another cluster: joining it"
                );
                self.dissolve(asked, Instant::now() + DISSOLVE_TIMEOUT).await?;
            }
            PeerCheck::WillJoinUs(address) if is_news => {
                tracing::info!(
                    address,
                    "a peer has its own single-node cluster: it joins this cluster if its peers contain a \
                     member"
                );
            }
            PeerCheck::Conflict(why) if is_new && me.members.len() == 1 => self.supervisor.fail(why),
            // Other members depend on this node, so it keeps running.
            PeerCheck::Conflict(why) if is_news => tracing::error!("{why}"),
            PeerCheck::WillJoinUs(_) | PeerCheck::Conflict(_) => {}
        }
        Ok(usize::MAX)
    }

    /// Returns an error if another node is running as the same member from a copy of this data directory. The check
    /// contacts the address that group 0 has recorded for this member.
    pub(in crate::cluster::membership) async fn reject_copies(&self) -> Result<()> {
        let Some(local_member) = self.view.local_member() else { return Ok(()) };
        let state = local_member.state.borrow().clone();
        let Some(known) = state.members.get(&local_member.number()) else { return Ok(()) };
        if canonical(&known.address) == canonical(&self.options.advertise_addr) {
            return Ok(());
        }
        // Two members can't share an address, so check that no other node responds at this node's address.
        if let Ok(peer_state) = self.hello(&self.options.advertise_addr).await
            && let Some(other) = peer_state.node.filter(|node| node.disk_id != self.data_dir.disk_id())
        {
            return Err(Error::new(
                Reason::ClusterRefused,
                format!(
                    "node \"{}\" responds at {}, the address of this node: set advertise_addr (or addr) to \
                     an address of its own",
                    other.name, self.options.advertise_addr
                ),
            ));
        }
        // If no node responds at the recorded address, this node's address has changed.
        let Ok(there) = self.hello(&known.address).await else { return Ok(()) };
        // A copy that was recovered is a member of another cluster.
        let is_copy = there.process_id != self.process_id
            && there.cluster_id == local_member.identity.cluster_id
            && there.node.is_some_and(|node| node.disk_id == self.data_dir.disk_id());
        if !is_copy {
            return Ok(());
        }
        Err(Error::new(
            Reason::ClusterRefused,
            format!(
                "a node runs at {} on a copy of this data directory, {}, as the same member: stop one of the \
                 two, and start it with a new data_dir and a node_id of its own",
                known.address,
                self.data_dir.path().display()
            ),
        ))
    }
}

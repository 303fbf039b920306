//! Checks a member's configuration: its peers must belong to its cluster, and no other node may run on a copy of its
//! data directory.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use rushkv_protocol::address::canonical;
use tokio::time::Instant;

use super::join::{Channels, HELLO_INTERVAL};
use super::plan::{PeerCheck, compare_clusters};
use crate::cluster::membership::Membership;
use crate::error::{Result, invalid};
use crate::problem::{Problem, kinds};
use crate::supervisor::{Ending, Pulse};
use crate::types::NodeId;
use crate::{dev_build, meta};

/// If a single node finds a conflicting peer within this time after startup, it exits with an error. Otherwise, the
/// conflict is a health problem.
const STARTUP_PERIOD: Duration = Duration::from_secs(10);

/// Interval between checks while all peers are members, and otherwise after [`STARTUP_PERIOD`].
const CONFIRMED_INTERVAL: Duration = Duration::from_secs(10);
const UNCONFIRMED_INTERVAL: Duration = Duration::from_secs(3);

/// Timeout for dissolving this node's own cluster.
const DISSOLVE_TIMEOUT: Duration = Duration::from_secs(10);

/// Checks the peers for as long as the node runs, because a name or an address can lead to another node at any time.
pub(crate) async fn run(membership: Arc<Membership>, pulse: Pulse) -> Ending {
    let started = Instant::now();
    loop {
        let is_new = started.elapsed() < STARTUP_PERIOD;
        let is_confirmed = membership.check_peers(is_new).await.unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to join the cluster of a peer");
            false
        });
        pulse
            .pause(match (is_confirmed, is_new) {
                (true, _) => dev_build::pause(CONFIRMED_INTERVAL),
                (false, true) => HELLO_INTERVAL,
                (false, false) => dev_build::pause(UNCONFIRMED_INTERVAL),
            })
            .await;
    }
}

impl Membership {
    /// Checks which clusters the peers belong to, and publishes the problem if one belongs to another. Returns whether
    /// all of them are confirmed as members of this cluster.
    async fn check_peers(self: &Arc<Membership>, is_new: bool) -> Result<bool> {
        let Some(state) = self.view.cluster().map(|cluster| cluster.state.clone()) else { return Ok(false) };
        let mut responses = self.contact(&self.unconfirmed_peers(&state), &mut Channels::new()).await;
        let me = self.peer_state();
        // A recovery or a removal is no conflict: the node that has missed it stops serving. See `standing.rs`.
        responses.retain(|one| {
            let node = one.peer_state.as_ref().and_then(|peer_state| peer_state.node.as_ref());
            node.is_none_or(|node| state.number_of_disk(&node.disk_id).is_none())
        });
        let problem = match compare_clusters(&me, &responses) {
            PeerCheck::SameCluster => None,
            PeerCheck::DissolveToJoin(asked) => {
                tracing::info!(
                    cluster_id = asked.cluster_id,
                    "the peers belong to another cluster: joining it"
                );
                self.dissolve(asked, Instant::now() + DISSOLVE_TIMEOUT).await?;
                None
            }
            PeerCheck::WillJoinUs(address) => {
                let message = format!("the peer {address} has a cluster of its own");
                let fix = format!("add it with rushkvctl cluster join {address}, or remove it from peers");
                Some(Problem::new(kinds::PEER_IN_OTHER_CLUSTER, message).with_fix(fix))
            }
            // With other members, the node keeps running, because they depend on it.
            PeerCheck::Conflict(why) if is_new && me.members.len() == 1 => {
                self.supervisor.reject_configuration(why);
                None
            }
            PeerCheck::Conflict(why) => Some(Problem::new(kinds::PEER_IN_OTHER_CLUSTER, why)),
        };
        if self.view.foreign_peer.send_replace(problem.clone()) != problem
            && let Some(problem) = problem
        {
            tracing::warn!("{problem}");
        }
        Ok(responses.is_empty())
    }

    /// Returns the entries of `peers`, except for the addresses of this node and of the members that it is connected
    /// to. Usually, none is left, and the check costs nothing.
    fn unconfirmed_peers(&self, state: &meta::State) -> Vec<String> {
        let members = self.members(state).into_iter();
        let connected = members.filter(|member| self.transport.is_connected(NodeId(member.number)));
        let mut confirmed: BTreeSet<String> = connected.map(|member| canonical(&member.address)).collect();
        confirmed.insert(canonical(&self.options.advertise_addr));
        self.options.peers.iter().filter(|peer| !confirmed.contains(&canonical(peer))).cloned().collect()
    }

    /// Returns an error if another node is running as the same member from a copy of this data directory. The check
    /// contacts the address that group 0 has recorded for this member.
    ///
    /// The error is that of a wrong configuration, so that systemd does not restart the copy. It would take the
    /// member's place during the next restart of the original.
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
            return invalid(format!(
                "node \"{}\" responds at {}, the address of this node: set advertise_addr (or addr) to \
                 an address of its own",
                other.name, self.options.advertise_addr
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
        invalid(format!(
            "a node runs at {} on a copy of this data directory, {}, as the same member: stop one of the \
             two, and start it with a new data_dir and a node_id of its own; for a staging cluster, see \
             docs/operations/outdated-node.md",
            known.address,
            self.data_dir.path().display()
        ))
    }
}

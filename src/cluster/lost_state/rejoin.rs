//! Lets a node that was removed from its cluster join it again, as a new member.
//!
//! The node waits for an operator's command, because it was removed on purpose. It then records its intent in the file
//! `JOINING`, and restarts like a node that has dissolved its own cluster. The next start sets the old data aside instead
//! of deleting it, because only the operator knows that nobody needs it.

use rushkv_protocol::rpc::HAS_HINT;

use crate::cluster::membership::Membership;
use crate::cluster::membership::bootstrap::intent::JOINING;
use crate::cluster::membership::bootstrap::standalone::Dissolution;
use crate::error::{Error, Reason, Result, refused};
use crate::hint::REJOIN;
use crate::meta::{Actor, JoinTarget};
use crate::proto::v1;

impl Membership {
    /// Stops serving clients, because this member has reported that the node was removed.
    pub(in crate::cluster) fn note_removal(&self, reporter: &v1::PeerState) {
        let addresses = reporter.members.iter().map(|member| member.address.clone()).collect();
        if self.removed_from.set(JoinTarget { cluster_id: reporter.cluster_id.clone(), addresses }).is_ok() {
            let name = self.view.name();
            let why = match reporter.members.iter().any(|member| member.name == name) {
                true => format!(
                    "node \"{name}\" was removed from its cluster when another disk took its place; stop the node, and mount \
                     that disk; if it is lost, too, run rushkvctl node rejoin on the node, and then on a member: rushkvctl \
                     node replace {name} {}",
                    self.options.advertise_addr
                ),
                false => {
                    format!("node \"{name}\" was removed from its cluster, and serves no clients; {REJOIN}")
                }
            };
            tracing::error!("{why}");
            self.view.exclusions.send_modify(|all| all.removed = Some(why));
        }
    }

    /// Makes this node set its data aside and join again, if it was removed. Unless `name` is empty, it must be the name of
    /// this node. Returns once the decision is durable.
    ///
    /// # Errors
    /// Returns [`Reason::InvalidArgument`] if this is another node, [`Reason::ClusterRefused`] if it is fenced, and
    /// [`Reason::Unavailable`] if no member can say whether it was removed.
    pub async fn rejoin(&self, name: &str, by: &Actor) -> Result<v1::RejoinResponse> {
        if !name.is_empty() {
            self.check_own_name(name)?;
        }
        let node = self.view.name().to_string();
        let Some(JoinTarget { cluster_id, addresses }) = self.confirm_removal().await? else {
            return Ok(v1::RejoinResponse { node, old_data_dir: String::new() });
        };
        let known = addresses.iter().chain(&self.options.peers).filter(|address| !address.is_empty());
        let intent = v1::JoinIntent {
            cluster_id: cluster_id.clone(),
            addresses: known.cloned().collect(),
            left_disk_id: self.data_dir.disk_id().to_string(),
            keeps_data: true,
        };
        let (dir, _lock) = (self.data_dir.path().to_path_buf(), self.bootstrap_lock.lock().await);
        // Request the restart in the same task, so that it also happens if the caller has stopped waiting.
        let dissolution = self.dissolution.clone();
        let decide = move || {
            JOINING.write(&dir, &intent).map(|()| drop(dissolution.send_replace(Dissolution::Decided)))
        };
        let old_data_dir = self.data_dir.aside_dir().display().to_string();
        // The audit log of the cluster gets an entry when the node is admitted.
        tracing::warn!(target: "audit", user = by.name, old_data_dir, "setting the data aside to join again");
        crate::runtime::try_blocking(decide).await.map_err(refused)?;
        Ok(v1::RejoinResponse { node, old_data_dir })
    }

    /// Returns the cluster that has removed this node. A node that has just started may not know of its removal yet.
    async fn confirm_removal(&self) -> Result<Option<&JoinTarget>> {
        if let (None, Some(me)) = (self.removed_from.get(), self.view.local_member()) {
            if let Some(fence) = self.view.exclusions().fenced {
                return Err(Error::new(Reason::ClusterRefused, fence));
            }
            let state = me.state.borrow().clone();
            self.ask_members(&me, &state, true).await;
            // A response is no proof of membership, because it may come from another removed node.
            if self.removed_from.get().is_none() && me.meta.status().live_leader().is_none() {
                let why = format!(
                    "node \"{}\" reaches no leader of its cluster, and can't tell whether it was removed; start the members \
                     or, if that cluster no longer exists, start this node with a new data_dir",
                    self.view.name()
                );
                return Err(refused(why).with(HAS_HINT, true));
            }
        }
        Ok(self.removed_from.get())
    }
}

//! Creates a cluster: the first node generates the bootstrap, and all other initial members persist it. A bootstrap
//! that can never complete can be replaced by another one. [`super::join`] describes the steps.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::timeout;

use super::intent::BOOTSTRAP;
use super::join::{Channels, call_peer, member};
use crate::cluster::membership::group0::Group0Origin;
use crate::cluster::membership::{Membership, random_id};
use crate::error::{Error, Reason, Result, refused};
use crate::limits::MEMBERS_MAX;
use crate::proto::v1::{self, Bootstrap, Member};
use crate::types::{NodeId, ReplicaId};
use crate::view::identity::Identity;
use crate::{crash_point, meta};

/// Timeout for contacting the members of an earlier bootstrap. It is short, so that this node can still respond to
/// `Prepare` in time.
const HELLO_TIMEOUT: Duration = Duration::from_secs(1);

impl Membership {
    /// Generates a bootstrap, or resumes the one that this node has persisted. Asks all other initial members to
    /// persist it, too, and then initializes group 0.
    pub(in crate::cluster::membership) async fn create_cluster(
        self: &Arc<Membership>,
        members: Vec<Member>,
        replaces: Option<String>,
        channels: &mut Channels,
    ) -> Result<()> {
        let lock = self.bootstrap_lock.lock().await;
        if self.is_leaving() {
            return Err(refused("this node is joining another cluster"));
        }
        let mine = self.view.local_member().and_then(|local_member| local_member.bootstrap.clone());
        let (bootstrap, replaces) = match mine {
            Some(mine) if mine.initial_members == members => (mine, replaces),
            other => {
                if let Some(mine) = &other {
                    self.check_never_completed(mine, &members).await?;
                }
                let bootstrap = Bootstrap {
                    cluster_id: random_id()?,
                    settings: Some(self.settings()),
                    initial_members: members,
                };
                tracing::info!(cluster_id = bootstrap.cluster_id, "bootstrapping a cluster");
                crash_point::reached("bootstrap.generated");
                let before = other.map(|mine| mine.cluster_id).or(replaces);
                self.prepare_bootstrap(bootstrap.clone()).await?;
                self.view.is_founder.store(true, Ordering::Relaxed);
                crash_point::reached("bootstrap.first-prepared");
                (bootstrap, before)
            }
        };
        drop(lock);
        self.prepare_all(&bootstrap, replaces.unwrap_or_default(), channels).await?;
        crash_point::reached("bootstrap.all-prepared");
        let _lock = self.bootstrap_lock.lock().await;
        let local_member = self
            .view
            .local_member()
            .ok_or_else(|| refused("the local member was lost during the bootstrap"))?;
        if local_member.bootstrap.as_ref() != Some(&bootstrap) {
            return Err(refused(format!("another bootstrap has replaced {}", bootstrap.cluster_id)));
        }
        let first = voters(&bootstrap);
        local_member.meta.initialize(&first).await.map_err(refused)?;
        crash_point::reached("bootstrap.initialized");
        local_member.meta.campaign();
        Ok(())
    }

    async fn prepare_all(
        &self,
        bootstrap: &Bootstrap,
        replaces: String,
        channels: &mut Channels,
    ) -> Result<()> {
        let others = bootstrap.initial_members.iter().filter(|one| one.disk_id != self.data_dir.disk_id());
        let asked = others.map(|one| {
            let channel = self.channel(channels, &one.address);
            let request =
                v1::PrepareRequest { bootstrap: Some(bootstrap.clone()), replaces: replaces.clone() };
            async move {
                call_peer(channel, async move |mut peer| peer.prepare(request).await).await.map_err(
                    |error| refused(format!("\"{}\" has not persisted the bootstrap: {error}", one.name)),
                )?;
                crash_point::reached("bootstrap.another-prepared");
                Ok(())
            }
        });
        join_all(asked.collect::<Vec<_>>()).await.into_iter().collect()
    }

    /// Checks that the bootstrap persisted by this node has never completed. Every other node in the bootstrap has to
    /// respond, and none may belong to the resulting cluster or have a log from it. A node that is also in `members` is
    /// contacted at the address given there, because that is its current one. A response from a node with a different
    /// disk also counts: it means that the original node is lost or has moved to an unknown address.
    async fn check_never_completed(&self, mine: &Bootstrap, members: &[Member]) -> Result<()> {
        let others = mine.initial_members.iter().filter(|one| one.disk_id != self.data_dir.disk_id());
        let asked = others.map(|one| async move {
            let id = &mine.cluster_id;
            let refuse = |why: String| Err(Error::new(Reason::ClusterRefused, why));
            let now = members.iter().find(|other| other.disk_id == one.disk_id).unwrap_or(one);
            match timeout(HELLO_TIMEOUT, self.hello(&now.address)).await {
                // Check this for any node that responds, because a member that joined later belongs to the cluster,
                // too.
                Ok(Ok(other)) if other.cluster_id == *id || (other.has_log && other.prepared_id == *id) => {
                    refuse(format!("bootstrap {id} has completed: {} has its log", now.address))
                }
                Ok(Ok(_)) => Ok(()),
                Ok(Err(_)) | Err(_) => refuse(format!(
                    "\"{}\" takes part in bootstrap {id}, which may have completed, and \"{}\" ({}) does not \
                     respond: start that node; if it is lost, start this one with a new data_dir",
                    self.options.name, one.name, now.address
                )),
            }
        });
        join_all(asked).await.into_iter().collect()
    }

    /// Handles a `Prepare` request from the first node of a bootstrap.
    pub(in crate::cluster::membership) async fn accept_bootstrap(
        self: &Arc<Membership>,
        bootstrap: Bootstrap,
        replaces: &str,
    ) -> Result<()> {
        // Two concurrent requests must not both find that this node has no bootstrap yet.
        let _lock = self.bootstrap_lock.lock().await;
        let refuse = |why: String| Err(Error::new(Reason::ClusterRefused, why));
        let name = &self.options.name;
        let me = self.data_dir.disk_id();
        if !bootstrap.initial_members.iter().any(|one| one.disk_id == me && one.name == *name) {
            return refuse(format!("the bootstrap does not contain \"{name}\" with its data directory"));
        }
        check_bootstrap(&bootstrap).or_else(refuse)?;
        if bootstrap.settings.as_ref() != Some(&self.settings()) {
            return refuse(format!("the settings of the bootstrap differ from those of \"{name}\""));
        }
        if let Some(local_member) = self.view.local_member() {
            let Some(mine) = &local_member.bootstrap else {
                return refuse(format!(
                    "\"{name}\" is a member of cluster {}",
                    local_member.identity.cluster_id
                ));
            };
            if *mine == bootstrap {
                return Ok(());
            }
            if mine.cluster_id != replaces {
                return refuse(format!("\"{name}\" takes part in bootstrap {}", mine.cluster_id));
            }
            if local_member.meta.is_initialized().await.map_err(refused)? {
                return refuse(format!("\"{name}\" has a log from bootstrap {}", mine.cluster_id));
            }
            self.check_never_completed(mine, &bootstrap.initial_members).await?;
        } else if self.join_intent.is_some() || self.is_leaving() {
            return refuse(format!("\"{name}\" is joining another cluster"));
        } else if !self.options.may_bootstrap {
            return refuse(format!("\"{name}\" has bootstrap = false"));
        } else if self.options.peers.is_empty() {
            return refuse(format!("\"{name}\" has no peers, so it takes part in no bootstrap"));
        }
        crash_point::reached("bootstrap.asked-to-prepare");
        self.prepare_bootstrap(bootstrap).await?;
        self.view.is_founder.store(true, Ordering::Relaxed);
        crash_point::reached("bootstrap.prepared");
        Ok(())
    }

    /// Persists the bootstrap and sets up this node's membership from it.
    pub(in crate::cluster::membership) async fn prepare_bootstrap(
        self: &Arc<Membership>,
        bootstrap: Bootstrap,
    ) -> Result<()> {
        let Some(identity) = Identity::in_bootstrap(&bootstrap, self.data_dir.disk_id()) else {
            return Err(refused("the bootstrap does not contain this data directory"));
        };
        let (dir, content) = (self.data_dir.path().to_path_buf(), bootstrap.clone());
        crate::runtime::try_blocking(move || BOOTSTRAP.write(&dir, &content)).await.map_err(refused)?;
        let known = bootstrap.initial_members.clone();
        self.set_local_member(identity, Some(bootstrap), Group0Origin::Existing, &known).await?;
        Ok(())
    }
}

/// Validates a bootstrap before it is persisted, because its contents later become the state of group 0.
fn check_bootstrap(bootstrap: &Bootstrap) -> std::result::Result<(), String> {
    meta::check_id("the cluster id", &bootstrap.cluster_id)?;
    if bootstrap.initial_members.len() > MEMBERS_MAX {
        return Err(format!(
            "the bootstrap has {} members; the limit is {MEMBERS_MAX}",
            bootstrap.initial_members.len()
        ));
    }
    bootstrap.initial_members.iter().try_for_each(|one| meta::check_member(&member(one.clone())))
}

/// Returns the initial voters of group 0.
fn voters(bootstrap: &Bootstrap) -> Vec<ReplicaId> {
    let members = bootstrap.initial_members.iter().map(|one| (NodeId(one.number), member(one.clone())));
    let mut state = meta::State::default();
    state.members = members.collect();
    meta::group0_voters(&state).into_iter().map(meta::group0_replica).collect()
}

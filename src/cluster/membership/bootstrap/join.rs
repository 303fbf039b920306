//! Makes a node a member of a cluster: the node contacts its peers, and then creates a cluster with them or joins
//! theirs. [`super::plan`] makes the decisions. Every step can be repeated after a crash.
//!
//! Once they agree, and one of them [asks for it](super::init), several nodes create a cluster as follows:
//! 1. The first node, in alphabetical order, persists the bootstrap, and then asks all other nodes to persist it, too
//!    (`Prepare`). From then on, they accept another bootstrap only if this one can never complete.
//! 2. When all nodes have persisted the bootstrap, the first node, and only that one, initializes group 0 with its
//!    voters.
//! 3. The leader of group 0 proposes the command `CreateCluster` with the contents of the bootstrap.
//! 4. Each node that has applied `CreateCluster` writes its identity and deletes the bootstrap.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use rushkv_protocol::backoff::Backoff;
use tokio::time::{Instant, sleep, timeout};

use super::intent::{BOOTSTRAP, JOINING};
use super::peer_check;
use super::plan::{BootstrapStep, PeerResponse, decide, decide_after_dissolution, nodes_behind};
use crate::cluster::membership::Membership;
use crate::cluster::membership::group0::Group0Origin;
use crate::error::{Error, Reason, Result, refused};
use crate::proto::v1::{self, Member};
use crate::request::Deadline;
use crate::supervisor::{Ending, Pulse};
use crate::transport::{self, Kind, PROTOCOL_MAX, PROTOCOL_MIN};
use crate::types::NodeId;
use crate::view::identity::Identity;
use crate::view::local_member::{LocalMember, leads};
use crate::{crash_point, meta};

/// The pause after a round that has changed what the node waits for. It doubles up to [`HELLO_INTERVAL`] after any other.
const FIRST_PAUSE: Duration = Duration::from_millis(5);

/// Interval between rounds of `Hello` requests.
pub(in crate::cluster::membership) const HELLO_INTERVAL: Duration = Duration::from_millis(300);

/// Timeout for a request to a peer during a bootstrap.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for an admission, for which the cluster contacts this node and all its members.
const ADMIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Additional pause before a node that was refused asks for admission again.
const REFUSAL_PAUSE: Duration = Duration::from_millis(700);

/// Timeout for a command to group 0.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);

/// Channels to peers by address, kept between rounds.
pub(in crate::cluster::membership) type Channels = HashMap<String, transport::GatedChannel>;

type PeerClient = v1::peer_client::PeerClient<transport::GatedChannel>;
type PeerResult<R> = std::result::Result<tonic::Response<R>, tonic::Status>;

pub(crate) async fn run(membership: Arc<Membership>, pulse: Pulse) -> Ending {
    let mut channels = Channels::new();
    let mut pauses = Backoff::new(FIRST_PAUSE, crate::dev_build::pause(HELLO_INTERVAL).max(FIRST_PAUSE));
    let stage = || (membership.view.own_number(), membership.view.waiting_for.borrow().clone());
    loop {
        let before = stage();
        let done = match membership.view.local_member() {
            None => membership.find_cluster(&mut channels).await.map(|()| false),
            Some(local_member) => membership.continue_bootstrap(&local_member, &mut channels).await,
        };
        match done {
            Ok(true) => break,
            Ok(false) if stage() != before => pauses.reset(),
            Ok(false) => {}
            Err(error) => membership.set_waiting_for(format!("the next attempt: {error}")),
        }
        pulse.pause(pauses.fail()).await;
    }
    drop(channels);
    peer_check::run(membership, pulse).await
}

impl Membership {
    /// Records what this node is waiting for, and logs it whenever it changes.
    fn set_waiting_for(&self, what: String) {
        let changed = self.view.waiting_for.send_if_modified(|waiting| {
            let changed = *waiting != what;
            waiting.clone_from(&what);
            changed
        });
        if changed {
            tracing::info!("waiting for {what}");
        }
    }

    pub(in crate::cluster) fn own_member(&self) -> Member {
        Member {
            number: self.view.own_number().map_or(0, |number| number.0),
            name: self.options.name.clone(),
            address: self.options.advertise_addr.clone(),
            update_number: 0,
            zone: self.options.zone.clone(),
            weight: self.options.weight,
            disk_id: self.data_dir.disk_id().to_string(),
            cluster_version_max: meta::supported_version(),
        }
    }

    pub(crate) fn settings(&self) -> v1::ClusterSettings {
        let wanted = &self.options.bootstrap;
        v1::ClusterSettings {
            cluster_name: wanted.cluster_name.clone(),
            replicas: wanted.replicas,
            partitions: wanted.partitions,
            awaits_restore: wanted.awaits_restore,
        }
    }

    /// Returns the state that this node sends to its peers.
    pub(in crate::cluster) fn peer_state(&self) -> v1::PeerState {
        let mut peer_state = v1::PeerState {
            node: Some(self.own_member()),
            settings: Some(self.settings()),
            seen: self.seen.borrow().clone(),
            never_bootstraps: !self.options.may_bootstrap,
            asks_for_cluster: self.asks_for_cluster(),
            bootstraps_alone: self.options.bootstraps_alone(),
            protocol_min: PROTOCOL_MIN,
            protocol_max: PROTOCOL_MAX,
            process_id: self.process_id.clone(),
            greeting: self.replicas.lineage.greeting(None),
            secret_proof: self.secret_proof(),
            written: self.replicas.all().iter().any(|(_, replica)| replica.totals.is_written()),
            disk_free_bytes: self.replicas.disk.free_bytes(),
            disk_reserve_bytes: self.replicas.disk.reserve_bytes,
            replicas_max: self.replicas.memory.replicas_max,
            ..v1::PeerState::default()
        };
        let Some(local_member) = self.view.local_member() else {
            peer_state.joining_id =
                self.join_intent.as_ref().map_or(String::new(), |it| it.cluster_id.clone());
            return peer_state;
        };
        peer_state.has_log =
            local_member.meta.status().last_index > 0 || !local_member.meta.status().voters.is_empty();
        if let Some(bootstrap) = &local_member.bootstrap {
            peer_state.prepared_id = bootstrap.cluster_id.clone();
        }
        let state = local_member.state.borrow().clone();
        // A member belongs to its cluster even before it has received group 0.
        if state.has_cluster()
            || (local_member.bootstrap.is_none() && !local_member.identity.bootstrapped_alone)
        {
            peer_state.cluster_id = local_member.identity.cluster_id.clone();
            peer_state.node = Some(self.own_announcement(&state));
        }
        if state.has_cluster() {
            peer_state.has_leader = local_member.meta.status().live_leader().is_some();
            peer_state.is_excluded = self.view.is_excluded();
            peer_state.sealed = state.sealed.is_some();
            peer_state.members = self.members(&state);
            if let Some(settings) = &mut peer_state.settings {
                settings.cluster_name = state.cluster_name.clone();
            }
        }
        peer_state
    }

    /// Sends `Hello` to all peers, and takes the next step of the bootstrap.
    async fn find_cluster(self: &Arc<Membership>, channels: &mut Channels) -> Result<()> {
        let responses = self.contact_peers(channels).await;
        let step = match &self.join_intent {
            Some(join_intent) => decide_after_dissolution(join_intent, &self.peer_state(), &responses),
            None => decide(&self.peer_state(), &responses),
        };
        self.view.awaits_init.store(step == BootstrapStep::AwaitInit, Ordering::Relaxed);
        match step {
            BootstrapStep::AwaitInit => self.set_waiting_for(format!(
                "rushkvctl cluster init, which creates a new cluster, or for rushkvctl cluster join {} on a member of an \
                 existing one; {} is empty, so if this node has had data, stop it, and mount its disk",
                self.options.advertise_addr,
                self.data_dir.path().display()
            )),
            BootstrapStep::Wait(what) => self.set_waiting_for(what),
            BootstrapStep::Refuse(why) => self.supervisor.reject_configuration(why),
            BootstrapStep::Bootstrap { members, replaces } => {
                self.create_cluster(members, replaces, channels).await?
            }
            BootstrapStep::Join { address } => self.request_admission(&address, channels).await?,
            // There is nothing to do. This node has persisted the bootstrap, so the other members will send it the log
            // of group 0.
            BootstrapStep::Bootstrapped => {}
        }
        Ok(())
    }

    /// Sends `Hello` to the peers of a node without a cluster, and records what the next `Hello` tells them.
    async fn contact_peers(&self, channels: &mut Channels) -> Vec<PeerResponse> {
        let invited_by = self.join_intent.as_ref().map(|join_intent| &join_intent.addresses);
        let entries = invited_by.or(self.expected_by.get()).unwrap_or(&self.options.peers);
        let responses = self.contact(entries, channels).await;
        self.seen.send_replace(responses.iter().map(PeerResponse::seen).collect());
        if responses.iter().all(|one| one.peer_state.is_some()) {
            crash_point::reached("bootstrap.all-responded");
        }
        responses
    }

    /// Sends `Hello` to all nodes behind these entries of `peers`.
    pub(super) async fn contact(&self, entries: &[String], channels: &mut Channels) -> Vec<PeerResponse> {
        let peer_state = self.peer_state();
        let behind = join_all(entries.iter().map(|entry| self.transport.addresses(entry))).await;
        let mut ask = |entry: &String, address: String| {
            let (channel, entry) = (self.channel(channels, &address), entry.clone());
            let request = v1::HelloRequest { from: Some(peer_state.clone()) };
            async move {
                let answer = call_peer(channel, async move |mut peer| peer.hello(request).await).await;
                PeerResponse { entry, address, peer_state: answer.ok().and_then(|hello| hello.peer_state) }
            }
        };
        let asked: Vec<_> = (entries.iter().zip(behind))
            .map(|(entry, addresses)| {
                join_all(addresses.into_iter().flatten().map(|address| ask(entry, address)))
            })
            .collect();
        let mut responses: Vec<Vec<PeerResponse>> = join_all(asked).await;
        // A name that is not resolved yet counts as silent. It may stand for several nodes, of which a connection by name
        // would reach only one.
        for (entry, responses) in entries.iter().zip(&mut responses) {
            if responses.is_empty() {
                responses.push(PeerResponse {
                    entry: entry.clone(),
                    address: entry.clone(),
                    peer_state: None,
                });
            }
        }
        // A name may have another address by the next round, and a connection to the old one may hang.
        channels.retain(|address, _| {
            responses.iter().flatten().any(|one| one.address == *address && one.peer_state.is_some())
        });
        responses.into_iter().flat_map(nodes_behind).collect()
    }

    pub(crate) fn channel(&self, channels: &mut Channels, address: &str) -> Result<transport::GatedChannel> {
        if let Some(channel) = channels.get(address) {
            return Ok(channel.clone());
        }
        let channel = transport::GatedChannel(self.transport.dial(address)?);
        channels.insert(address.to_string(), channel.clone());
        Ok(channel)
    }

    /// Continues this node's bootstrap. Returns whether it is finished.
    async fn continue_bootstrap(
        self: &Arc<Membership>,
        local_member: &Arc<LocalMember>,
        channels: &mut Channels,
    ) -> Result<bool> {
        let state = local_member.state.borrow().clone();
        if state.has_cluster() {
            self.finish_bootstrap(local_member).await?;
            return self.report_changes(local_member, &state).await;
        }
        if leads(&local_member.meta) {
            let form = self.create_cluster_command(local_member);
            self.set_waiting_for("group 0 to commit the bootstrap".into());
            self.router
                .metadata
                .change(&meta::Command::CreateCluster(form), Instant::now() + COMMAND_TIMEOUT)
                .await?;
            crash_point::reached("bootstrap.create-committed");
            return Ok(false);
        }
        match &local_member.bootstrap {
            // The first node continues until group 0 is initialized.
            Some(bootstrap)
                if bootstrap
                    .initial_members
                    .first()
                    .is_some_and(|one| one.disk_id == self.data_dir.disk_id())
                    && !local_member.meta.is_initialized().await.map_err(refused)? =>
            {
                self.find_cluster(channels).await?;
            }
            // Keep contacting the peers. If another node has lost its disk, the first node starts a new bootstrap, but
            // only when every node has seen all others.
            Some(bootstrap) => {
                self.contact_peers(channels).await;
                let first = bootstrap.initial_members.first().map_or("", |member| &member.name);
                // The others may have created the cluster while this node was down, and may hold its only data.
                self.set_waiting_for(format!(
                    "\"{first}\" to finish the bootstrap, for which all initial members must run with unchanged \
                     [cluster] settings; if it is lost for good, and no other node has a cluster yet, start all \
                     nodes with a new data_dir"
                ));
            }
            None => self.set_waiting_for("the members to send the log of group 0".into()),
        }
        Ok(false)
    }

    /// Returns the command that creates the cluster from the bootstrap.
    fn create_cluster_command(&self, local_member: &LocalMember) -> meta::CreateCluster {
        let (settings, members) = match &local_member.bootstrap {
            Some(bootstrap) => (bootstrap.settings.clone(), bootstrap.initial_members.clone()),
            None => (None, vec![self.own_member()]),
        };
        let settings = settings.unwrap_or_else(|| self.settings());
        let version = members.iter().map(|one| one.cluster_version_max).min().unwrap_or(meta::FIRST_VERSION);
        let members = members.into_iter().map(|one| (NodeId(one.number), member(one)));
        meta::CreateCluster {
            cluster_id: local_member.identity.cluster_id.clone(),
            cluster_name: settings.cluster_name,
            version,
            replicas: settings.replicas,
            partitions: settings.partitions,
            awaits_restore: settings.awaits_restore,
            members: members.collect(),
        }
    }

    /// Writes this node's identity and deletes the bootstrap, once the cluster exists.
    async fn finish_bootstrap(&self, local_member: &LocalMember) -> Result<()> {
        if local_member.bootstrap.is_none() {
            return Ok(());
        }
        let dir = self.data_dir.path();
        if Identity::read(dir).map_err(refused)?.is_none() {
            // So far, only the bootstrap file contains the other members' addresses. Make them durable as part of group
            // 0's state before the file is deleted.
            self.replicas.persist_addresses().await?;
            crash_point::reached("bootstrap.cluster-created");
            local_member.identity.write(dir).map_err(refused)?;
            tracing::info!(
                cluster_id = local_member.identity.cluster_id,
                number = local_member.identity.number.0,
                "cluster created"
            );
            crash_point::reached("bootstrap.identity-written");
        }
        BOOTSTRAP.remove(dir).map_err(refused)
    }

    /// Reports changes to this node's configuration to group 0.
    pub(in crate::cluster::membership) async fn report_changes(
        &self,
        local_member: &LocalMember,
        state: &meta::State,
    ) -> Result<bool> {
        let mine = self.own_announcement(state);
        let known = state.members.get(&local_member.number());
        if known.is_none_or(|known| known.update_number == mine.update_number) {
            return Ok(true);
        }
        if self.replicas.lineage.is_isolated() {
            return Ok(false);
        }
        if let Err(copy) = self.reject_copies().await {
            self.supervisor.reject_configuration(copy.to_string());
            return Ok(false);
        }
        let command = meta::Command::UpdateMember {
            number: local_member.number(),
            update_number: mine.update_number,
            address: mine.address,
            zone: mine.zone,
            weight: mine.weight,
        };
        self.router.metadata.change(&command, Instant::now() + COMMAND_TIMEOUT).await?;
        Ok(true)
    }

    /// Requests admission from a member of a cluster, and joins that cluster.
    async fn request_admission(self: &Arc<Membership>, address: &str, channels: &mut Channels) -> Result<()> {
        let _lock = self.bootstrap_lock.lock().await;
        if self.is_leaving() {
            return Ok(());
        }
        let channel = self.channel(channels, address);
        let request = v1::AdmitRequest { node: Some(self.own_member()), settings: Some(self.settings()) };
        let answer = call_within(channel?, ADMIT_TIMEOUT, async move |mut peer| peer.admit(request).await);
        let admitted = match answer.await {
            Ok(admitted) => admitted,
            Err(error) if error.reason == Reason::ClusterRefused => {
                // Don't exit: the remedy needs this node to respond, and a restart would change nothing.
                self.set_waiting_for(format!("admission: {}", error.message));
                if let Ok(v1::HelloResponse { removed: true, peer_state: Some(member), .. }) =
                    self.hello_response(address).await
                {
                    self.note_removal(&member);
                }
                sleep(crate::dev_build::pause(REFUSAL_PAUSE)).await;
                return Ok(());
            }
            Err(error) => return Err(error),
        };
        let identity = Identity {
            cluster_id: admitted.cluster_id,
            number: NodeId(admitted.number),
            name: self.options.name.clone(),
            disk_id: self.data_dir.disk_id().to_string(),
            bootstrapped_alone: false,
            former_cluster_ids: Vec::new(),
        };
        crash_point::reached("joining.admitted");
        let (dir, content) = (self.data_dir.path().to_path_buf(), identity.clone());
        let addresses = admitted.members.iter().map(|member| member.address.clone()).collect();
        let intent = v1::JoinIntent {
            cluster_id: identity.cluster_id.clone(),
            addresses,
            ..v1::JoinIntent::default()
        };
        let written = tokio::task::spawn_blocking(move || {
            JOINING.write(&dir, &intent)?;
            content.write(&dir).inspect(|()| crash_point::reached("joining.identity-written"))
        });
        let written = written.await.map_err(|error| Error::new(Reason::Internal, error.to_string()))?;
        written.map_err(refused)?;
        tracing::info!(cluster_id = identity.cluster_id, number = identity.number.0, "joining a cluster");
        self.set_local_member(identity, None, Group0Origin::Existing, &admitted.members).await?;
        Ok(())
    }

    /// Returns the state of the node at this address.
    pub(crate) async fn hello(&self, address: &str) -> Result<v1::PeerState> {
        let answer = self.hello_response(address).await?;
        answer.peer_state.ok_or_else(|| Error::new(Reason::Internal, "the response is empty"))
    }

    /// Returns the complete response to a `Hello` request.
    pub(in crate::cluster) async fn hello_response(&self, address: &str) -> Result<v1::HelloResponse> {
        let request = v1::HelloRequest { from: Some(self.peer_state()) };
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        self.call_at(address, deadline, async move |mut peer| peer.hello(request).await).await
    }

    /// Sends one idempotent request to the node at this address. The node does not have to be a member.
    pub(in crate::cluster) async fn call_at<R>(
        &self,
        address: &str,
        deadline: Deadline,
        call: impl AsyncFnOnce(PeerClient) -> PeerResult<R>,
    ) -> Result<R> {
        let channel = transport::GatedChannel(self.transport.dial(address)?);
        call_within(channel, deadline.saturating_duration_since(Instant::now()), call).await
    }
}

/// Sends one idempotent request to a peer. After a failure, the caller can repeat it.
pub(in crate::cluster::membership) async fn call_peer<R>(
    channel: Result<transport::GatedChannel>,
    call: impl AsyncFnOnce(PeerClient) -> PeerResult<R>,
) -> Result<R> {
    call_within(channel?, REQUEST_TIMEOUT, call).await
}

async fn call_within<R>(
    channel: transport::GatedChannel,
    within: Duration,
    call: impl AsyncFnOnce(PeerClient) -> PeerResult<R>,
) -> Result<R> {
    match timeout(within, call(PeerClient::new(channel))).await {
        Ok(Ok(answer)) => Ok(answer.into_inner()),
        Ok(Err(status)) => Err(transport::judge(Kind::Read, &status, crate::error::Happened::No, false)),
        Err(_) => Err(Error::new(Reason::DeadlineExceeded, format!("no response within {within:?}"))),
    }
}

pub(crate) fn member(one: Member) -> meta::Member {
    meta::Member {
        name: one.name,
        address: one.address,
        update_number: one.update_number,
        zone: one.zone,
        weight: one.weight,
        disk_id: one.disk_id,
        state: meta::MemberState::Active,
    }
}

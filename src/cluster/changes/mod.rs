//! Plans and applies changes to the cluster. `docs/decisions/moves.md` explains the design.

mod admission;
mod change;
mod moves;
mod plan;
mod progress;

use std::sync::Arc;
use std::time::Duration;

use rushkv_protocol::error::OUTDATED_PLAN;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::healing::Healer;
use crate::cluster::healing::plan::Report;
use crate::cluster::membership::Membership;
use crate::cluster::membership::bootstrap::standalone_accept::Invitation;
use crate::cluster::moves::throttle::Throttle;
use crate::cluster::settings::ClusterSettings;
use crate::cluster::status::ClusterStatus;
use crate::error::{Error, Reason, Result, refused};
use crate::meta::{self, Actor, Command, Presence};
use crate::peer;
use crate::proto::v1;
use crate::replicas::{Local, Replicas};
use crate::router::Router;
use crate::types::{Epoch, GroupId};
use crate::view::{APPLY_TIMEOUT, ClusterView};
use change::Change;
use plan::{Inputs, plan, remaining_commands};

/// How long to wait for other nodes to describe themselves.
const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a plan waits for this node to apply the changes that the leader of group 0 has applied.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a plan waits for elections and new connections before it reports them as obstacles.
const SETTLE_TIMEOUT: Duration = Duration::from_millis(2500);

/// Pause before a change is planned again.
const PAUSE: Duration = Duration::from_millis(100);

/// A plan, with what is needed to apply it.
struct Planned {
    plan: v1::Plan,
    /// The state that the plan is based on.
    state: Arc<meta::State>,
    commands: Vec<Command>,
}

/// The node that a change adds.
#[derive(Clone, Copy)]
enum Joining<'a> {
    None,
    /// An operator adds the node, which will then ask for admission.
    Invited(&'a v1::PeerState),
    /// The node asks for admission.
    Asking(&'a v1::PeerState),
}

/// Plans and makes the changes that operators and joining nodes ask for.
#[derive(Debug)]
pub struct Changes {
    view: Arc<ClusterView>,
    replicas: Arc<Replicas>,
    router: Arc<Router>,
    membership: Arc<Membership>,
    settings: Arc<ClusterSettings>,
    status: Arc<ClusterStatus>,
    healer: Arc<Healer>,
    throttle: Arc<Throttle>,
}

impl Changes {
    pub(crate) fn new(
        local: &Local,
        router: Arc<Router>,
        membership: Arc<Membership>,
        settings: Arc<ClusterSettings>,
        status: Arc<ClusterStatus>,
        healer: Arc<Healer>,
        throttle: Arc<Throttle>,
    ) -> Arc<Changes> {
        Arc::new(Changes {
            view: local.view.clone(),
            replicas: local.replicas.clone(),
            router,
            membership,
            settings,
            status,
            healer,
            throttle,
        })
    }

    /// Returns the plan for a change, such as `leave node4`, without applying it.
    ///
    /// # Errors
    /// Returns [`Reason::InvalidArgument`] if the change is not valid, and [`Reason::NotFound`] if it names an unknown
    /// node.
    pub async fn plan_change(&self, change: &str, deadline: Instant) -> Result<v1::Plan> {
        let change = change.parse::<Change>().map_err(|why| Error::new(Reason::InvalidArgument, why))?;
        let node = self.node_of(&change, None, deadline).await?;
        // Without a leader, the plan is still useful: it names the nodes that do not respond.
        let _ = self.catch_up().await;
        Ok(self.plan(&change, node.as_ref(), deadline).await?.plan)
    }

    /// Applies the plan with this id on behalf of `by`. Returns the node that joins, if there is one. Repeated calls have
    /// no effect.
    ///
    /// # Errors
    /// Returns [`Reason::ClusterRefused`] if the cluster has changed since the plan was made, or if the change is not
    /// possible.
    pub async fn apply_plan(
        &self,
        id: &str,
        by: &Actor,
        deadline: Instant,
    ) -> Result<Option<v1::JoinResponse>> {
        let change = Change::of_plan(id).map_err(|why| Error::new(Reason::InvalidArgument, why))?;
        self.apply_change(&change, Some(id), None, by, deadline).await
    }

    /// Adds the node at `address`, whatever the plan for this is. If `name` is given, the node must have that name.
    pub async fn join(
        &self,
        address: &str,
        name: Option<&str>,
        by: &Actor,
        deadline: Instant,
    ) -> Result<v1::JoinResponse> {
        let joined = self.apply_change(&Change::Join(address.into()), None, name, by, deadline).await?;
        Ok(joined.expect("the change has an address"))
    }

    /// Starts to remove a member, even if the cluster will tolerate fewer failures.
    pub async fn leave(&self, name: &str, by: &Actor, deadline: Instant) -> Result<()> {
        self.apply_change(&Change::Leave(name.into()), None, None, by, deadline).await.map(drop)
    }

    /// Returns the state of the node that a change adds.
    async fn node_of(
        &self,
        change: &Change,
        name: Option<&str>,
        deadline: Instant,
    ) -> Result<Option<v1::PeerState>> {
        self.view.require_member()?;
        match change.address() {
            Some(address) => {
                let invitation = Invitation { address, name, replaces: change.replaced() };
                self.membership.joining_node(invitation, deadline).await.map(Some)
            }
            None => self.view.require_cluster().map(|_| None),
        }
    }

    /// Makes an operator's change. Returns the node that joins, if there is one.
    async fn apply_change(
        &self,
        change: &Change,
        id: Option<&str>,
        name: Option<&str>,
        by: &Actor,
        deadline: Instant,
    ) -> Result<Option<v1::JoinResponse>> {
        let node = self.node_of(change, name, deadline).await?;
        self.propose_change(change, id, node.as_ref().map_or(Joining::None, Joining::Invited), by, deadline)
            .await?;
        let Some((address, node)) = change.address().zip(node) else { return Ok(None) };
        let invitation = Invitation { address, name: None, replaces: change.replaced() };
        if let Some(emptied) = self.membership.dissolve_invited(invitation, &node, deadline).await? {
            // Only now does the node have the disk id with which it takes the member's place.
            self.propose_change(change, None, Joining::Invited(&emptied), by, deadline).await?;
        }
        Ok(Some(self.membership.wait_for_join(node.node.unwrap_or_default().name, deadline).await))
    }

    /// Plans a change and proposes its commands. Every change takes this path. Group 0 rejects a command if the state is no
    /// longer the one in the plan. Without `id`, any plan counts as confirmed, so the change is then planned again.
    async fn propose_change(
        &self,
        change: &Change,
        id: Option<&str>,
        joining: Joining<'_>,
        by: &Actor,
        deadline: Instant,
    ) -> Result<()> {
        let _call = self.router.leaders.enter()?;
        let node = match joining {
            Joining::None => None,
            Joining::Invited(node) | Joining::Asking(node) => Some(node),
        };
        'plan: loop {
            while let Err(error) = self.catch_up().await {
                if Instant::now() + DESCRIBE_TIMEOUT >= deadline {
                    return Err(error);
                }
                sleep(PAUSE).await;
            }
            let Planned { plan, state, commands } = self.plan(change, node, deadline).await?;
            if commands.is_empty() {
                return Ok(());
            }
            if id.is_some_and(|id| id != plan.id) {
                let why = format!(
                    "the plan id is wrong, or the cluster has changed since this plan was made; make a new one with \
                     rushkvctl {} --dry-run",
                    change.command()
                );
                return Err(Error::new(Reason::ClusterRefused, why).with(OUTDATED_PLAN, true));
            }
            if !plan.obstacles.is_empty() {
                return Err(Error::new(Reason::ClusterRefused, plan.obstacles.join("; ")));
            }
            for command in commands {
                let action = change.command() + &self.audit_detail(&command, &state);
                let (command, action) = match (command, joining) {
                    // The admission is a change of its own, which the node requests in its own name.
                    (Command::Join(_), Joining::Invited(_)) => (Command::Approve, action + ": approved"),
                    // The node gets another disk id when it dissolves its own cluster.
                    (Command::ReplaceMember(..), Joining::Invited(node)) if !node.cluster_id.is_empty() => {
                        (Command::Approve, action + ": approved")
                    }
                    (command, _) => {
                        (Command::Planned { basis: state.basis(), command: Box::new(command) }, action)
                    }
                };
                match self.router.metadata.change_audited(by, &action, command, deadline).await {
                    Err(error)
                        if error.reason == Reason::ClusterRefused && Instant::now() + PAUSE < deadline =>
                    {
                        timeout(APPLY_TIMEOUT, self.view.topology_changed(state.epoch))
                            .await
                            .map_err(|_| error)?;
                        continue 'plan;
                    }
                    result => result?,
                };
            }
            // Wait until this node has applied the change, so that it lists the moves. The change is made in any case.
            let _ = timeout(APPLY_TIMEOUT, self.catch_up()).await;
            return Ok(());
        }
    }

    /// Returns the old value that a command replaces, for the audit log.
    fn audit_detail(&self, command: &Command, state: &meta::State) -> String {
        match command {
            Command::ChangeSetting { setting, .. } => {
                format!(" (was {})", setting.show(self.settings.setting(*setting)))
            }
            Command::SetWeight { number, .. } => format!(" (was {})", state.weight_of(*number)),
            _ => String::new(),
        }
    }

    /// Returns the current plan for a change. `node` is the node that it adds.
    async fn plan(
        &self,
        change: &Change,
        node: Option<&v1::PeerState>,
        deadline: Instant,
    ) -> Result<Planned> {
        let settled_by = (Instant::now() + SETTLE_TIMEOUT).min(deadline - 2 * DESCRIBE_TIMEOUT);
        loop {
            let state = self.view.require_cluster()?.state.clone();
            match change {
                Change::Leave(name) if state.removed_member(name).is_some() => {}
                Change::Leave(name) | Change::Replace(name, _) | Change::SetWeight(name, _) => {
                    self.view.member_number(name)?;
                }
                _ => {}
            }
            let local_member = self.view.local_member().ok_or_else(|| self.view.no_leader(GroupId::META))?;
            let planner = local_member.number();
            let voters = local_member.meta.status().next_voters.iter().map(|voter| voter.node()).collect();
            let reports = self.healer.reports(&state).await;
            let led: usize = reports.values().map(|report| report.led.len()).sum();
            let is_settled = reports.len() == state.members.len() && led >= state.partitions.len();
            let (change, joining, bytes_per_second) =
                (change.clone(), node.map(joining), self.throttle.copy_rate());
            // Computing the placement of thousands of partitions takes a second.
            let planned = tokio::task::spawn_blocking(move || {
                let inputs =
                    Inputs { state: &state, planner, voters, reports: &reports, joining, bytes_per_second };
                let (plan, commands) = (plan(&change, &inputs), remaining_commands(&change, &inputs));
                // If there are no commands for the change, the plan contains the reason.
                Planned { plan, commands: commands.unwrap_or(vec![Command::Approve]), state }
            });
            let planned = planned.await.map_err(|error| Error::new(Reason::Internal, error.to_string()))?;
            if is_settled || planned.plan.obstacles.is_empty() || Instant::now() >= settled_by {
                return Ok(planned);
            }
            sleep(PAUSE).await;
        }
    }

    /// Waits until this node has applied all changes that the leader of group 0 has applied. Otherwise, a follower
    /// could accept a plan that an acknowledged change has made obsolete.
    ///
    /// # Errors
    /// Fails if no leader responds, or if this node does not catch up within [`CATCH_UP_TIMEOUT`].
    async fn catch_up(&self) -> Result<()> {
        let no_leader = || self.view.no_leader(GroupId::META);
        let local_member = self.view.local_member().ok_or_else(no_leader)?;
        let leader = local_member.meta.status().leader.ok_or_else(no_leader)?.node();
        let deadline = Instant::now() + DESCRIBE_TIMEOUT;
        let epoch = if leader == local_member.number() {
            // A new leader may not have applied the entries of its predecessor yet.
            local_member.meta.read(deadline).await.map_err(|_| no_leader())?;
            self.view.metadata()?.epoch.0
        } else {
            let answer = self.router.peers.ask(leader, peer::Describe {}, deadline).await.ok();
            let leads =
                |it: &v1::DescribeResponse| it.node.as_ref().is_some_and(|node| node.is_group0_leader);
            answer.filter(leads).ok_or_else(no_leader)?.epoch
        };
        timeout(CATCH_UP_TIMEOUT, self.view.topology_changed(Epoch(epoch.saturating_sub(1)))).await.map_err(
            |_| {
                let name = self.view.name();
                let why = format!(
                    "node \"{name}\" has not applied the latest changes to the cluster yet; try again"
                );
                refused(why)
            },
        )
    }

    /// Drains a member on behalf of `by`: other members take over its leadership until the drain is
    /// cancelled. If `cancel` is set, cancels the drain instead. Repeated calls have no effect.
    ///
    /// # Errors
    /// Returns [`Reason::NotFound`] if there is no such member, and [`Reason::ClusterRefused`] if it is away.
    pub async fn drain(&self, name: &str, cancel: bool, by: &Actor, deadline: Instant) -> Result<()> {
        let _call = self.router.leaders.enter()?;
        let number = self.view.member_number(name)?;
        let (action, from, to) = match cancel {
            true => ("undrain", Some(Presence::Drained), Presence::Present),
            false => ("drain", None, Presence::Drained),
        };
        let command = Command::SetPresence { number, from, to };
        self.router
            .metadata
            .change_audited(by, &format!("node {action} {name}"), command, deadline)
            .await
            .map(drop)
    }
}

/// Returns the join request and the report of a node.
fn joining(node: &v1::PeerState) -> (meta::Join, Report) {
    let report = Report {
        disk_free_bytes: node.disk_free_bytes,
        disk_reserve_bytes: node.disk_reserve_bytes,
        replicas_max: node.replicas_max,
        bootstraps_alone: node.bootstraps_alone,
        ..Report::default()
    };
    let v1::Member { name, address, zone, weight, disk_id, cluster_version_max: version_max, .. } =
        node.node.clone().unwrap_or_default();
    (meta::Join { name, address, zone, weight, disk_id, version_max }, report)
}

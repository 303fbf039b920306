//! Commands of the metadata group and their effect on the cluster's state. Applying a command is a pure function, so
//! that every node computes the same state.
//!
//! If the outcome of a command is unknown, the command is proposed again. Every command is therefore idempotent: once
//! it has taken effect, repeating it returns the same response and changes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use borsh::de::EnumExt as _;
use borsh::{BorshDeserialize, BorshSerialize};
use rushkv_base::hint::REJOIN;
use rushkv_base::limits::{MEMBERS_MAX, PARTITIONS_MAX, REPLICAS_MAX, WEIGHT_MAX};
use rushkv_base::types::{Epoch, GroupId, NodeId, PartitionId, ReplicaId};
use rushkv_protocol::address::canonical;

use super::FIRST_VERSION;
use super::audit::AuditEntry;
use super::backups::BackupCommand;
use super::declared::LastDeclared;
use super::group0_replica;
use super::moves::MoveControl;
use super::partition::{CreationState, Partition};
use super::presence::{Move, Presence};
use super::recovery::Recovery;
use super::settings::Setting;
use super::splits::SplitCommand;
use super::state::{JoinTarget, Member, MemberState, RemovedMember, State};
use super::users::{QuotaUpdate, UserChange, UserUpdate};
use crate::placement::{Placement, RoutingTable, place, place_around};

/// Parameters of a new cluster.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct CreateCluster {
    pub cluster_id: String,
    pub cluster_name: String,
    /// The newest cluster version that all initial members support.
    pub version: u32,
    pub replicas: u32,
    /// A power of two, or 0 for as many as the members need.
    pub partitions: u32,
    /// Whether the cluster stays closed until a restore has finished.
    pub awaits_restore: bool,
    /// The initial members, numbered by [`number_members`](super::number_members).
    pub members: BTreeMap<NodeId, Member>,
}

/// A node's request to become a member.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Join {
    pub name: String,
    pub address: String,
    pub zone: String,
    pub weight: u32,
    pub disk_id: String,
    /// The newest cluster version that the node supports.
    pub version_max: u32,
}

/// A command that changes the cluster. The order of the variants is part of the format, so add new ones at the end.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Command {
    /// Applies another command if its actor may still administer the cluster. If the command changes the cluster or a
    /// user, adds the entry to the audit log.
    Audited {
        entry: AuditEntry,
        #[borsh(deserialize_with = "wrapped::<0>")]
        command: Box<Command>,
    },
    /// Applies another command if the state still has the [basis](State::basis) that the command was planned on.
    Planned {
        basis: u32,
        #[borsh(deserialize_with = "wrapped::<1>")]
        command: Box<Command>,
    },
    CreateCluster(CreateCluster),
    /// Records that the partition's Raft group has been initialized.
    PartitionCreated(PartitionId),
    /// Updates the address, zone and weight of a member. Its name and disk id never change.
    UpdateMember {
        number: NodeId,
        /// See [`Member::update_number`].
        update_number: u64,
        address: String,
        zone: String,
        weight: u32,
    },
    /// Adds a node to the cluster and moves a share of the replicas to it. The response contains the new member's
    /// number.
    Join(Join),
    /// Moves all replicas of a member to other members, and then removes the member from the cluster.
    Leave(NodeId),
    /// Cancels the removal of a member.
    CancelLeave(NodeId),
    /// Reports the voters and learners of a group. The group's leader proposes this command after each membership
    /// change, once the new membership is committed and no longer joint.
    ReportHolders {
        group: GroupId,
        holders: Vec<ReplicaId>,
        /// Index of the membership in the group's log.
        index: u64,
    },
    /// Replaces a replica that its node destroyed before learning that the replica is desired again.
    ReplaceDestroyed {
        partition: PartitionId,
        replica: ReplicaId,
    },
    /// Replaces a corrupted replica while enough intact ones remain. `at` is the current Unix time in seconds.
    ReplaceCorrupted {
        partition: PartitionId,
        replica: ReplicaId,
        at: u64,
    },
    /// Removes a leaving member that no longer has any replicas: see [`State::removable`].
    RemoveMember(NodeId),
    /// Seals this single-node cluster before it is dissolved to join another one. A sealed cluster admits no new
    /// members.
    Seal(JoinTarget),
    /// Unseals the cluster if it is not dissolved after all.
    Unseal,
    /// Continues the cluster without the members and replicas that were lost. This command is never proposed: `rushkv
    /// recover` writes it directly to the log.
    Recover(Recovery),
    /// Raises the cluster version, which allows newer commands and formats. The proposer must have checked that every
    /// member supports the version. If the cluster has changed since `epoch`, the command is rejected.
    SetVersion {
        version: u32,
        epoch: Epoch,
    },
    /// Changes the user named `name`. The response contains the revision of the users.
    ChangeUser {
        name: String,
        change: UserChange,
    },
    /// Changes the presence of a member. The command is rejected if `from` is set and is not the current presence.
    SetPresence {
        number: NodeId,
        from: Option<Presence>,
        to: Presence,
    },
    /// Moves a replica of a partition from one member to another.
    MoveReplica {
        partition: PartitionId,
        from: NodeId,
        to: NodeId,
    },
    /// Changes a cluster setting if its current value is `from`. `None` means that it has no value yet.
    ChangeSetting {
        setting: Setting,
        from: Option<u64>,
        to: u64,
    },
    /// Sets the weight of a member, and overrides the one in its configuration.
    SetWeight {
        number: NodeId,
        weight: u32,
    },
    /// Starts the moves of partitions that are [waiting](State::waiting).
    StartMoves(Vec<PartitionId>),
    /// Pauses, resumes or cancels moves, or starts a rebalancing.
    ControlMoves(MoveControl),
    /// Changes nothing, but has an entry in the audit log. The proposer acts once group 0 has accepted its actor. Each
    /// repetition adds another entry.
    Approve,
    /// Like [`Command::Approve`], for something that has already happened. Its actor is not checked.
    Record,
    Backup(BackupCommand),
    Split(SplitCommand),
    /// Like [`Command::Record`], unless the actor has a recent entry with the same action. So users who are no administrators
    /// can't quickly push other entries out of the audit log.
    RecordOnce,
    /// Removes a member whose disk is lost, and adds the node with its name instead. The response contains the new
    /// member's number.
    ReplaceMember(NodeId, Join),
    /// Makes all these updates if the users still have this revision, and none otherwise. The response contains the
    /// revision of the users. Without updates, the command only reads it.
    UpdateUsers {
        revision: u64,
        updates: Vec<UserUpdate>,
        quotas: Vec<QuotaUpdate>,
    },
    /// Replaces the state. This command is never proposed: a migration writes it to the log, in place of a command whose effect has
    /// changed.
    SetState(Box<State>),
    /// Like [`Command::UpdateUsers`], and replaces what the cluster remembers of the declarations.
    DeclareUsers {
        revision: u64,
        updates: Vec<UserUpdate>,
        quotas: Vec<QuotaUpdate>,
        declared: LastDeclared,
    },
}

/// Decodes the command inside the variant with the number `OUTER`. It must be a later variant, because unlimited nesting
/// could exhaust the stack.
fn wrapped<const OUTER: u8>(input: &mut impl io::Read) -> io::Result<Box<Command>> {
    match u8::deserialize_reader(input)? {
        variant if variant > OUTER => Command::deserialize_variant(input, variant).map(Box::new),
        _ => Err(io::Error::other("the commands are nested too deeply")),
    }
}

/// Response to an accepted command.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Response {
    Done,
    /// Member number of the node that joined.
    Number(NodeId),
    /// The revision of the users after the change: see [`Users::revision`](super::Users::revision).
    Users(u64),
    /// Nothing has changed, because the actor may no longer administer the cluster.
    Denied,
    /// The epoch after the change. A node whose state has reached it has applied the change.
    Epoch(Epoch),
}

impl State {
    /// Applies a command to the state.
    ///
    /// # Errors
    /// Returns the reason if the command is rejected. In that case, the state does not change.
    pub fn apply(&mut self, command: Command) -> Result<Response, String> {
        if !self.has_cluster() && !matches!(command, Command::CreateCluster(_) | Command::SetState(_)) {
            return Err("the cluster has not been created yet".into());
        }
        // Below this version, the encoded state would not contain the effect of the command.
        self.allows(command.needed_version())?;
        match command {
            Command::CreateCluster(form) => self.form(form)?,
            Command::PartitionCreated(id) => {
                let partition = self.partitions.get_mut(&id).ok_or(format!("there is no partition {id}"))?;
                partition.creation = CreationState::Created;
            }
            Command::UpdateMember { number, update_number, address, zone, weight } => {
                self.update(number, update_number, address, zone, weight)?;
            }
            Command::Join(join) => {
                return self.cancellable(|state| state.join(join)).map(Response::Number);
            }
            Command::ReplaceMember(old, join) => return self.replace_member(old, join).map(Response::Number),
            Command::Leave(number) => self.cancellable(|state| state.leave(number))?,
            Command::CancelLeave(number) => self.cancel_leave(number)?,
            Command::ReportHolders { group, holders, index } => self.report_holders(group, holders, index)?,
            Command::ReplaceDestroyed { partition, replica } => {
                let known = self.partitions.get_mut(&partition);
                if known.ok_or(format!("there is no partition {partition}"))?.replace_destroyed(replica) {
                    self.forget_completed_moves();
                    self.epoch.0 += 1;
                }
            }
            Command::ReplaceCorrupted { partition, replica, at } => {
                let known = self.partitions.get_mut(&partition);
                let is_replaced = known
                    .ok_or(format!("there is no partition {partition}"))?
                    .replace_corrupted(replica, at)?;
                if self.stop_waiting_for(partition, replica) || is_replaced {
                    self.forget_completed_moves();
                    self.epoch.0 += 1;
                }
            }
            Command::RemoveMember(number) => self.remove(number)?,
            Command::Seal(target) => self.seal(target)?,
            Command::Unseal => self.sealed = None,
            Command::SetState(state) => *self = *state,
            Command::Recover(recovery) => self.recover(recovery)?,
            Command::SetVersion { version, epoch } => self.raise_version(version, epoch)?,
            Command::ChangeUser { name, change } => {
                return self.users.apply(name, change).map(Response::Users);
            }
            Command::UpdateUsers { revision, updates, quotas } => {
                return self.users.update(revision, updates, quotas).map(Response::Users);
            }
            Command::DeclareUsers { revision, updates, quotas, declared } => {
                return self.users.declare(revision, updates, quotas, declared).map(Response::Users);
            }
            Command::SetPresence { number, from, to } => self.set_presence(number, from, to)?,
            Command::MoveReplica { partition, from, to } => self.start_move(partition, Move { from, to })?,
            Command::ChangeSetting { setting, from, to } => {
                self.cancellable(|state| state.change_setting(setting, from, to))?;
            }
            Command::SetWeight { number, weight } => {
                self.cancellable(|state| state.set_weight(number, weight))?;
            }
            Command::StartMoves(ids) => self.start_waiting(&ids)?,
            Command::ControlMoves(control) => self.control_moves(control)?,
            Command::Approve | Command::Record | Command::RecordOnce => {}
            Command::Split(command) => self.apply_split(command)?,
            Command::Backup(command) => {
                self.apply_backup(command)?;
                return Ok(Response::Epoch(self.epoch));
            }
            Command::Planned { basis, command } if basis == self.basis() => return self.apply(*command),
            Command::Planned { command, .. } => {
                // A repeated command has changed the basis itself.
                let mut after = self.clone();
                let answer = after.apply(*command)?;
                return (after == *self)
                    .then_some(answer)
                    .ok_or("the cluster has changed since the plan was made".into());
            }
            Command::Audited { entry, command } => {
                let has_happened = matches!(*command, Command::Record | Command::RecordOnce);
                if !has_happened && !self.authorizes(&entry) {
                    return Ok(Response::Denied);
                }
                let is_note = match *command {
                    Command::Approve | Command::Record => true,
                    Command::RecordOnce => !self.has_recent(&entry),
                    _ => false,
                };
                // One entry would be too short for the changes to many users.
                let actions = match &*command {
                    Command::UpdateUsers { updates, quotas, .. }
                    | Command::DeclareUsers { updates, quotas, .. } => {
                        let of_users = updates.iter().map(|update| update.action.clone());
                        of_users.chain(quotas.iter().map(QuotaUpdate::describe)).collect()
                    }
                    _ => vec![entry.action.clone()],
                };
                let before = (self.epoch, self.users.revision);
                let answer = self.apply(*command)?;
                if is_note || (self.epoch, self.users.revision) != before {
                    actions
                        .into_iter()
                        .for_each(|action| self.record(AuditEntry { action, ..entry.clone() }));
                }
                return Ok(answer);
            }
        }
        Ok(Response::Done)
    }

    fn form(&mut self, form: CreateCluster) -> Result<(), String> {
        if self.has_cluster() {
            // After a crash, the node that creates the cluster proposes the command again.
            return match self.cluster_id == form.cluster_id {
                true => Ok(()),
                false => Err(format!("cluster {} already exists", self.cluster_id)),
            };
        }
        check_parameters(&form)?;

        let count = u32::try_from(form.members.len()).expect("a cluster has at most MEMBERS_MAX members");
        self.cluster_id = form.cluster_id;
        self.cluster_name = form.cluster_name;
        self.version = form.version.max(FIRST_VERSION);
        self.replicas = form.replicas;
        self.backups.awaits_restore = form.awaits_restore;
        self.members = form.members;
        self.next_number = NodeId(count + 1);
        self.epoch = Epoch(1);
        self.group0.replicas = self.members.keys().map(|number| group0_replica(*number)).collect();
        self.settings.insert(Setting::Partitions, form.partitions.into());
        self.partitions_wanted = match form.partitions {
            0 => self.partitions_needed(0),
            count => count,
        };
        let routes = RoutingTable::equal(self.partitions_wanted);
        let placement = place(&Placement::new(), &routes, &self.candidates(), self.replicas);
        self.partitions = (routes.routes().iter())
            .map(|route| (route.partition, Partition::new(route.first, &placement[&route.partition])))
            .collect();
        self.next_partition = PartitionId(self.partitions_wanted);
        Ok(())
    }

    fn update(
        &mut self,
        number: NodeId,
        update_number: u64,
        address: String,
        zone: String,
        weight: u32,
    ) -> Result<(), String> {
        check_weight(weight)?;
        let member = self.members.get_mut(&number).ok_or(format!("there is no member {number}"))?;
        if update_number <= member.update_number {
            return Ok(()); // outdated
        }
        member.update_number = update_number;
        let moves = (&member.zone, member.weight) != (&zone, weight);
        (member.zone, member.weight) = (zone, weight);
        let compared = canonical(&address);
        member.address = address;
        // Clear this address on any other member. If two members swap their addresses, the announcements arrive one
        // after the other.
        let others = self.members.iter_mut().filter(|(other, _)| **other != number);
        for (_, other) in others.filter(|(_, other)| canonical(&other.address) == compared) {
            other.address.clear();
        }
        match moves {
            true => self.place_partitions(),
            false => self.epoch.0 += 1,
        }
        Ok(())
    }

    pub(super) fn join(&mut self, join: Join) -> Result<NodeId, String> {
        let Join { name, address, zone, weight, disk_id, version_max } = join;
        if let Some(target) = &self.sealed {
            return Err(format!(
                "this cluster is being dissolved to join cluster {}; join that one at {}",
                target.cluster_id,
                target.addresses.join(" or ")
            ));
        }
        if let Some(former) = self.removed.values().find(|was| was.disk_id == disk_id) {
            let name = &former.name;
            return Err(format!(
                "this data directory belonged to {name}, which was removed from the cluster; {REJOIN}"
            ));
        }
        if let Some((number, member)) = self.members.iter().find(|(_, member)| member.disk_id == disk_id) {
            return match (member.name == name, member.state) {
                (true, MemberState::Active) => Ok(*number),
                (true, MemberState::Leaving) => Err(format!(
                    "{name} is leaving the cluster; to keep it, use rushkvctl cluster join {address}"
                )),
                (false, _) => Err(format!("the data directory of {name} belongs to {}", member.name)),
            };
        }
        if let Some(member) = self.members.values().find(|member| member.name == name) {
            if member.state == MemberState::Leaving {
                return Err(format!(
                    "{name} has another data directory and is still leaving the cluster; this node joins afterwards"
                ));
            }
            return Err(format!(
                "{name} is a member with another data directory; if that is not mounted, stop this node and mount it; if \
                 this is another node, give it another node_id; if the disk is lost, run on a member: rushkvctl node \
                 replace {name} {address}"
            ));
        }
        let compared = canonical(&address);
        let has_address = |member: &Member| canonical(&member.address) == compared;
        if let Some(member) = self.members.values().find(|member| has_address(member)) {
            return Err(format!(
                "{address} is the address of {}; give this node another address or, if \
                 that member is permanently lost, remove it (rushkvctl cluster leave {} --yes)",
                member.name, member.name
            ));
        }
        // The cluster version may have been raised since the node's version was checked.
        self.admits_version(version_max)?;
        check_weight(weight)?;
        if name.is_empty() || disk_id.is_empty() {
            return Err("the name or the disk id is empty".into());
        }
        if self.members.len() >= MEMBERS_MAX {
            return Err(format!("a cluster has at most {MEMBERS_MAX} members"));
        }
        let number = self.next_number;
        self.next_number.0 += 1;
        let state = MemberState::Active;
        self.members.insert(number, Member { name, address, update_number: 0, zone, weight, disk_id, state });
        self.group0.add(group0_replica(number));
        self.place_partitions();
        Ok(number)
    }

    fn seal(&mut self, target: JoinTarget) -> Result<(), String> {
        match &self.sealed {
            Some(sealed) if *sealed == target => return Ok(()),
            Some(sealed) => {
                return Err(format!("this cluster is already being dissolved to join {}", sealed.cluster_id));
            }
            None => {}
        }
        if target.cluster_id == self.cluster_id {
            return Err("a cluster cannot join itself".into());
        }
        if self.members.len() > 1 {
            return Err(format!(
                "this cluster has {} members, and only a single-node cluster can be dissolved; remove the \
                 node from this cluster first",
                self.members.len()
            ));
        }
        self.sealed = Some(target);
        Ok(())
    }

    fn leave(&mut self, number: NodeId) -> Result<(), String> {
        if self.removed.contains_key(&number) {
            return Ok(());
        }
        let others = self.active().map(|(other, _)| other).filter(|other| *other != number);
        let (present, absent): (Vec<NodeId>, Vec<NodeId>) =
            others.partition(|other| self.is_candidate(*other));
        let needed = (self.replicas as usize).min(present.len() + absent.len());
        let has_copies = matches!(self.presence(number), Presence::Present | Presence::Drained);
        let missed = absent.first().filter(|_| has_copies && present.len() < needed);
        let missed = missed.map(|other| (self.members[other].name.clone(), self.presence(*other)));
        let member = self.members.get_mut(&number).ok_or(format!("there is no member {number}"))?;
        if member.state == MemberState::Leaving {
            return Ok(());
        }
        if present.is_empty() {
            return Err(format!("{} is the last member that can hold data; add a node first", member.name));
        }
        if let Some((other, presence)) = missed {
            return Err(format!(
                "{} can't leave while {other} is {presence}, because partitions would have fewer copies; start \
                 {other}, or remove it first",
                member.name
            ));
        }
        member.state = MemberState::Leaving;
        self.place_partitions();
        Ok(())
    }

    fn cancel_leave(&mut self, number: NodeId) -> Result<(), String> {
        if let Some(was) = self.removed.get(&number) {
            return Err(format!("{} has left the cluster; {REJOIN}", was.name));
        }
        let member = self.members.get_mut(&number).ok_or(format!("there is no member {number}"))?;
        if member.state == MemberState::Leaving {
            member.state = MemberState::Active;
            self.place_remaining_member();
        }
        Ok(())
    }

    fn report_holders(&mut self, group: GroupId, replicas: Vec<ReplicaId>, index: u64) -> Result<(), String> {
        if self.holders(group).is_none() {
            return Err(format!("there is no group {group}"));
        }
        if replicas.is_empty() {
            return Err(format!("the report for group {group} contains no replicas"));
        }
        let is_new = match self.partition_mut(group) {
            Some(partition) => partition.report(replicas, index),
            None => self.group0.report(replicas, index),
        };
        if is_new {
            self.forget_completed_moves();
            self.forget_completed_change();
            self.epoch.0 += 1;
        }
        Ok(())
    }

    fn remove(&mut self, number: NodeId) -> Result<(), String> {
        if self.removed.contains_key(&number) {
            return Ok(());
        }
        let member = self.members.get(&number).ok_or(format!("there is no member {number}"))?;
        if member.state != MemberState::Leaving {
            return Err(format!("{} is not leaving the cluster", member.name));
        }
        if let Some(group) = self.reference_to(number) {
            return Err(format!("{} is still in {group}", member.name));
        }
        self.retire(number);
        self.epoch.0 += 1;
        Ok(())
    }

    /// Records a member as removed.
    pub(super) fn retire(&mut self, number: NodeId) {
        let Some(Member { name, disk_id, .. }) = self.members.remove(&number) else { return };
        self.removed.insert(number, RemovedMember { name, disk_id });
        self.absent.remove(&number);
        self.weights.remove(&number);
        // The earlier placement can no longer be restored, because it may contain this member.
        self.undo = None;
        for Partition { incarnations, holders, replicas, .. } in self.partitions.values_mut() {
            // A counter ends with the last replica: replica ids contain the member number, which is never reused.
            let has_replica =
                |node: NodeId| replicas.iter().chain(&holders.replicas).any(|it| it.node() == node);
            incarnations.retain(|node, _| self.members.contains_key(node) || has_replica(*node));
        }
    }

    /// Places all partitions on the active members.
    pub(super) fn place_partitions(&mut self) {
        let placement = self.balanced_placement();
        self.move_to(&placement);
    }

    /// Computes a new placement of all partitions on the active members.
    pub(super) fn balanced_placement(&self) -> Placement {
        let routes = self.routing().expect("the partitions of an existing cluster cover the hash space");
        let present = self.candidates();
        let absent = self.active().filter(|(number, _)| !self.is_candidate(*number));
        let absent = absent.map(|(number, member)| (number, member.zone.as_str()));
        place_around(&self.placement(), &routes, &present, &absent.collect(), self.replicas)
    }
}

pub(super) fn check_weight(weight: u32) -> Result<(), String> {
    match weight {
        1..=WEIGHT_MAX => Ok(()),
        _ => Err(format!("the weight is {weight}; it must be between 1 and {WEIGHT_MAX}")),
    }
}

pub(super) fn check_replicas(replicas: u32) -> Result<(), String> {
    match replicas {
        1..=REPLICAS_MAX => Ok(()),
        _ => Err(format!("the number of replicas is {replicas}; it must be between 1 and {REPLICAS_MAX}")),
    }
}

fn check_parameters(form: &CreateCluster) -> Result<(), String> {
    if form.cluster_id.is_empty() {
        return Err("the cluster id is empty".into());
    }
    if Setting::Partitions.check(form.partitions.into()).is_err() {
        return Err(format!(
            "the number of partitions is {}; it must be a power of two up to {PARTITIONS_MAX}",
            form.partitions
        ));
    }
    check_replicas(form.replicas)?;
    if !(1..=MEMBERS_MAX).contains(&form.members.len()) {
        return Err(format!(
            "the number of members is {}; it must be between 1 and {MEMBERS_MAX}",
            form.members.len()
        ));
    }
    let names: BTreeSet<&String> = form.members.values().map(|member| &member.name).collect();
    let disks: BTreeSet<&String> = form.members.values().map(|member| &member.disk_id).collect();
    let addresses: BTreeSet<String> =
        form.members.values().map(|member| canonical(&member.address)).collect();
    if [names.len(), disks.len(), addresses.len()].iter().any(|count| *count < form.members.len()) {
        return Err("two members have the same name, the same disk id or the same address".into());
    }
    let numbers = (1..).map(NodeId);
    let in_order = form.members.values().map(|member| &member.name).eq(names);
    if !form.members.keys().copied().eq(numbers.take(form.members.len())) || !in_order {
        return Err("the members are not numbered from 1 in the order of their names".into());
    }
    for member in form.members.values() {
        check_weight(member.weight)?;
        if member.name.is_empty() || member.state != MemberState::Active {
            return Err(format!(
                "{:?} cannot be an initial member: it has no name or is leaving",
                member.name
            ));
        }
    }
    Ok(())
}

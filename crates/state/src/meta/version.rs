//! The cluster version, which determines the commands and formats that may be used. Every member must support it, so
//! that nodes can be upgraded one by one. `router/cluster_version.rs` decides when to raise the version, which is never
//! lowered.

use std::collections::BTreeMap;

use rushkv_base::types::{Epoch, NodeId};
use rushkv_base::version::{FIRST_VERSION, VERSION_3};

use super::command::Command;
use super::state::{Member, State};

impl Command {
    /// Returns the lowest cluster version that allows this command. A node has to stop if its log contains a command
    /// that it does not know.
    pub fn needed_version(&self) -> u32 {
        match self {
            Command::Backup(super::BackupCommand::Forget(_)) => rushkv_base::version::VERSION_3,
            Command::Backup(super::BackupCommand::Divide { .. }) => rushkv_base::version::VERSION_5,
            Command::CreateCluster(_)
            | Command::PartitionCreated(_)
            | Command::UpdateMember { .. }
            | Command::Join(_)
            | Command::ReplaceMember(..)
            | Command::Leave(_)
            | Command::CancelLeave(_)
            | Command::ReportHolders { .. }
            | Command::ReplaceDestroyed { .. }
            | Command::ReplaceCorrupted { .. }
            | Command::RemoveMember(_)
            | Command::Seal(_)
            | Command::Unseal
            | Command::Recover(_)
            | Command::SetState(_)
            | Command::SetVersion { .. }
            | Command::ChangeUser { .. }
            | Command::UpdateUsers { .. }
            | Command::SetPresence { .. }
            | Command::MoveReplica { .. }
            | Command::ChangeSetting { .. }
            | Command::SetWeight { .. }
            | Command::StartMoves(_)
            | Command::Approve
            | Command::Record
            | Command::RecordOnce
            | Command::Split(_)
            | Command::Backup(_)
            | Command::ControlMoves(_) => FIRST_VERSION,
            Command::DeclareUsers { .. } => VERSION_3,
            Command::Planned { command, .. } | Command::Audited { command, .. } => command.needed_version(),
        }
    }
}

impl State {
    /// Checks whether a command that needs cluster version `needed` may be proposed to any group. Before the cluster
    /// exists, every command passes this check, because [`State::apply`] rejects invalid ones.
    ///
    /// # Errors
    /// Returns the reason if the command is not allowed.
    pub fn allows(&self, needed: u32) -> Result<(), String> {
        if !self.has_cluster() || needed <= self.version {
            return Ok(());
        }
        Err(format!(
            "this needs cluster version {needed}, but the cluster is at version {}; try again once every node \
             runs a release that supports it",
            self.version
        ))
    }

    /// Checks whether a node that supports cluster versions up to `known` may be a member.
    pub(super) fn admits_version(&self, known: u32) -> Result<(), String> {
        match known >= self.version {
            true => Ok(()),
            false => Err(format!(
                "the cluster is at version {}, but the node only supports up to {known}; install a newer \
                 release on it",
                self.version
            )),
        }
    }

    /// Raises the cluster version. Fails if the cluster has changed since `epoch`, because a member that has joined
    /// since then may not support the new version.
    pub(super) fn raise_version(&mut self, version: u32, epoch: Epoch) -> Result<(), String> {
        if version <= self.version {
            return Ok(());
        }
        if epoch != self.epoch {
            return Err(format!(
                "the cluster is at epoch {} and no longer at {epoch}; check the versions of its members \
                 again",
                self.epoch
            ));
        }
        self.version = version;
        self.epoch.0 += 1;
        Ok(())
    }

    /// Returns the newest cluster version that all members support, or `None` if `known` does not contain all of them.
    pub fn common_version(&self, known: &BTreeMap<NodeId, u32>) -> Option<u32> {
        self.members.keys().map(|number| known.get(number).copied()).min().flatten()
    }

    /// Checks whether every member supports the cluster version `needed`. `known` contains the newest version that each
    /// member supports. Members that did not respond are missing.
    ///
    /// # Errors
    /// Returns a message that names the members that don't support it.
    pub fn check_support(&self, needed: u32, known: &BTreeMap<NodeId, u32>) -> Result<(), String> {
        let problem = |(number, member): (&NodeId, &Member)| match known.get(number) {
            Some(newest) if *newest >= needed => None,
            Some(newest) => Some(format!("{} only supports version {newest}", member.name)),
            None => Some(format!("{} does not respond", member.name)),
        };
        let problems: Vec<String> = self.members.iter().filter_map(problem).collect();
        match problems.is_empty() {
            true => Ok(()),
            false => Err(format!(
                "this needs cluster version {needed}, which every node has to support: {}; upgrade or start these \
                 nodes, or remove them from the cluster",
                problems.join(", ")
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::meta::testing::{member, new_cluster};

    fn state() -> State {
        new_cluster(4, ["a", "b", "c"].map(member))
    }

    #[test]
    fn a_version_must_be_supported_by_every_member() {
        let state = state();
        let check = |versions: &[(u32, u32)]| {
            let known = versions.iter().map(|(number, version)| (NodeId(*number), *version)).collect();
            state.check_support(2, &known)
        };
        assert_eq!(check(&[(1, 2), (2, 3), (3, 2)]), Ok(()));
        let error = check(&[(1, 2), (2, 1)]).unwrap_err();
        assert!(
            error.contains(": b only supports version 1, c does not respond; upgrade or start"),
            "{error}"
        );
    }

    #[test]
    fn the_common_version_is_known_only_if_all_members_respond() {
        let common = |versions: &[u32]| {
            let known = (1..).map(NodeId).zip(versions.iter().copied()).collect();
            state().common_version(&known)
        };
        assert_eq!(common(&[3, 2, 4]), Some(2));
        assert_eq!(common(&[3, 2]), None);
    }

    #[test]
    fn a_command_is_rejected_below_the_version_that_it_needs() {
        let state = state();
        assert_eq!(state.allows(Command::Leave(NodeId(1)).needed_version()), Ok(()));
        assert!(state.allows(3).unwrap_err().contains("needs cluster version 3"));
        assert_eq!(
            State::default().allows(2),
            Ok(()),
            "the state itself rejects it before the cluster exists"
        );
    }

    #[test]
    fn an_outdated_node_is_not_admitted() {
        let mut state = state();
        assert_eq!(state.admits_version(2), Ok(()));
        state.version = 3;
        assert!(state.admits_version(2).unwrap_err().contains("install a newer release"));
    }
}

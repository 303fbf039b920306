//! Starts and cancels the decommissioning of members. `reconcile/plan.rs` moves their replicas to other nodes.

use tokio::time::Instant;

use crate::error::{Error, Reason, Result, excerpt};
use crate::meta::{self, Actor};
use crate::node::Node;
use crate::types::NodeId;

impl Node {
    /// Cancels the removal of a leaving member on behalf of `by`. Repeated calls have no effect.
    ///
    /// # Errors
    /// Returns [`Reason::NotFound`] if there is no such member, or if it has already been removed.
    pub async fn cancel_leave(&self, name: &str, by: &Actor, deadline: Instant) -> Result<()> {
        let _call = self.enter()?;
        let number = self.member_number(name)?;
        let action = format!("cluster leave {name} --cancel");
        self.change_audited(by, &action, meta::Command::CancelLeave(number), deadline).await.map(drop)
    }

    pub(in crate::node) fn member_number(&self, name: &str) -> Result<NodeId> {
        let cluster = self.require_cluster()?;
        let member = cluster.state.members.iter().find(|(_, member)| member.name == name);
        let not_found =
            || Error::new(Reason::NotFound, format!("the cluster has no node \"{}\"", excerpt(name)));
        member.map(|(number, _)| *number).ok_or_else(not_found)
    }

    /// Starts to decommission a member on behalf of `by`: its replicas move to other nodes, and then the
    /// member is removed. Returns once the command is committed. Repeated calls have no effect.
    ///
    /// # Errors
    /// Returns [`Reason::NotFound`] if there is no such member, and [`Reason::ClusterRefused`] if the member must not
    /// leave.
    pub async fn leave(&self, name: &str, by: &Actor, deadline: Instant) -> Result<()> {
        let _call = self.enter()?;
        let number = self.member_number(name)?;
        let action = format!("cluster leave {name}");
        self.change_audited(by, &action, meta::Command::Leave(number), deadline).await.map(drop)
    }
}

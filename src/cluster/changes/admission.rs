//! Admits the nodes that ask to join the cluster.

use tokio::time::Instant;

use super::change::Change;
use super::{Changes, Joining, joining};
use crate::error::{Error, Reason, Result, refused};
use crate::meta::{self, Actor, Command, MemberState, Presence, Setting};
use crate::proto::v1;

impl Changes {
    /// Admits a node that asks for it.
    ///
    /// # Errors
    /// Returns [`Reason::ClusterRefused`] if the node can't join until the cluster changes.
    pub async fn peer_admit(&self, node: v1::Member, deadline: Instant) -> Result<v1::AdmitResponse> {
        self.view.require_cluster()?;
        let claimed = v1::PeerState { node: Some(node.clone()), ..v1::PeerState::default() };
        meta::check_bounds(&Command::Join(joining(&claimed).0))
            .map_err(|why| Error::new(Reason::InvalidArgument, why))?;
        let reached = self.membership.reach(&node, deadline).await?;
        let (change, by) = (self.admission(&joining(&reached).0)?, Actor::node(&node.name));
        let made = self.propose_change(&change, None, Joining::Asking(&reached), &by, deadline).await;
        let state = self.view.metadata()?;
        let number = reached.node.and_then(|node| state.number_of_disk(&node.disk_id));
        made?;
        match number.filter(|number| state.members.contains_key(number)) {
            Some(number) => Ok(v1::AdmitResponse {
                cluster_id: state.cluster_id.clone(),
                number: number.0,
                members: self.membership.members(&state),
            }),
            None => Err(refused("the admission has not been applied on this node yet")),
        }
    }

    /// Returns the change that admits a node. A refused node keeps asking, so this decides without contacting the members.
    fn admission(&self, join: &meta::Join) -> Result<Change> {
        let state = self.view.metadata()?;
        let Err(mut why) = meta::State::clone(&state).apply(Command::Join(join.clone())) else {
            return Ok(Change::Join(join.address.clone()));
        };
        let is_automatic = [Setting::ReplaceEmptyDisks, Setting::ReplaceAfter]
            .iter()
            .all(|it| self.settings.setting(*it) > 0);
        let is_namesake =
            |member: &meta::Member| member.name == join.name && member.state == MemberState::Active;
        let namesake = state.members.iter().find(|(_, member)| is_namesake(member));
        if let Some((number, _)) =
            namesake.filter(|_| is_automatic && state.number_of_disk(&join.disk_id).is_none())
        {
            match state.presence(*number) {
                Presence::Away | Presence::Lost => {
                    return Ok(Change::Replace(join.name.clone(), Some(join.address.clone())));
                }
                Presence::Present => {
                    let delay = Setting::ReplaceAfter.show(self.settings.setting(Setting::ReplaceAfter));
                    why += &format!(
                        "; the cluster does this automatically once the old disk has been away for {delay}"
                    );
                }
                Presence::Drained => {}
            }
        }
        Err(Error::new(Reason::ClusterRefused, why))
    }
}

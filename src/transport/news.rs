//! What every frame says about its sender, in both directions of a connection.

use std::sync::Arc;

use super::{Impairments, LeaderContact, UsersRevision};
use crate::lineage::{Lineage, PeerRun};
use crate::proto::v1::Frame;
use crate::raft::Class;
use crate::types::NodeId;

#[derive(Debug)]
pub(super) struct News {
    pub users_revision: UsersRevision,
    pub leader_contact: LeaderContact,
    pub impairments: Impairments,
    pub lineage: Arc<Lineage>,
}

impl News {
    pub fn add_to(&self, frame: Frame, class: Class) -> Frame {
        Frame {
            users_revision: self.users_revision.own(),
            last_batch: self.lineage.last_batch(),
            impairment: self.impairments.to_send(class),
            leader_word: self.leader_contact.to_send(class),
            ..frame
        }
    }

    /// Records the news in a frame. `run` is `None` if the sender was refused.
    pub fn take_from(&self, frame: &mut Frame, class: Class, from: NodeId, run: Option<PeerRun>) {
        self.users_revision.report(frame.users_revision);
        self.leader_contact.receive(class, frame.leader_word);
        self.impairments.receive(from, frame.impairment.take());
        if let Some(run) = run {
            self.lineage.witness(run, frame.last_batch);
        }
    }
}

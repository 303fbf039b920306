//! The context that each call takes through the router and the replicas.

use std::sync::Arc;

use super::allowance::Allowance;
use super::fair_share::{Grant, Resource, Share};
use crate::error::Result;
use crate::meta::Login;
use crate::placement;
use crate::request::Deadline;
use crate::waits::Waits;

/// Tells users apart without their names, which every forwarded call would have to copy. 0 stands for callers without a token.
pub type UserHash = u64;

pub fn hash_of(name: &str) -> UserHash {
    placement::hash(name.as_bytes())
}

/// On whose behalf a call runs.
#[derive(Debug, Clone)]
pub enum User {
    /// A client of this node, with its login if it needs a token. Its rights are checked again while the call waits.
    Client(Option<Login>),
    /// A client that another node has authorized.
    Forwarded(UserHash),
    /// A node itself.
    Node,
}

impl User {
    /// Returns `None` for a node.
    pub fn client(&self) -> Option<UserHash> {
        match self {
            User::Client(login) => Some(login.as_ref().map_or(0, |login| hash_of(&login.user.name))),
            User::Forwarded(hash) => Some(*hash),
            User::Node => None,
        }
    }

    /// Returns in whose queue the call waits. A node shares that of the callers without a token.
    pub fn queue(&self) -> UserHash {
        self.client().unwrap_or(0)
    }
}

/// The deadline, the user and the memory of a call. Clones share the memory and the waits.
#[derive(Debug, Clone)]
pub struct Call {
    pub deadline: Deadline,
    pub user: User,
    /// How large a response the node accepts that has forwarded the call.
    pub allowance: Allowance,
    pub waits: Arc<Waits>,
    memory: ResponseMemory,
}

#[derive(Debug, Clone)]
enum ResponseMemory {
    Unlimited,
    /// The response is read in one piece, and counted right after that. This saves a get an allocation.
    Checked(Arc<Share>),
    /// The pieces count until the call is dropped, because they wait for the slowest one.
    Reserved(Arc<Grant>),
}

impl Call {
    /// Returns a call whose response has to fit into `share`.
    pub fn new(user: User, share: Arc<Share>, deadline: Deadline) -> Call {
        Call {
            deadline,
            user,
            allowance: Allowance::UNLIMITED,
            waits: Arc::default(),
            memory: ResponseMemory::Checked(share),
        }
    }

    /// Returns a call for the node's own work, which has to limit itself. Never use it for a client's keys.
    pub fn internal(deadline: Deadline) -> Call {
        Call {
            deadline,
            user: User::Node,
            allowance: Allowance::UNLIMITED,
            waits: Arc::default(),
            memory: ResponseMemory::Unlimited,
        }
    }

    /// Returns this call for a part that has to end by `deadline`.
    pub fn until(&self, deadline: Deadline) -> Call {
        Call { deadline: self.deadline.min(deadline), ..self.clone() }
    }

    /// Returns this call for a response of several pieces, which stay reserved until the result is dropped.
    pub fn collecting(&self) -> Call {
        let Some(share) = self.share() else { return self.clone() };
        let grant = Arc::new(share.empty_grant(Resource::Responses));
        Call { memory: ResponseMemory::Reserved(grant), ..self.clone() }
    }

    fn share(&self) -> Option<&Arc<Share>> {
        match &self.memory {
            ResponseMemory::Unlimited => None,
            ResponseMemory::Checked(share) => Some(share),
            ResponseMemory::Reserved(grant) => Some(grant.share()),
        }
    }

    /// Reserves memory that the request needs while it runs, until the result is dropped.
    pub fn reserve_for_request(&self, bytes: usize) -> Result<Option<Grant>> {
        self.share().map(|share| share.reserve(Resource::Requests, bytes)).transpose()
    }

    /// Checks that the response may grow by `bytes`.
    ///
    /// # Errors
    /// Fails if that exceeds the allowance or the share.
    pub fn check_room(&self, bytes: usize) -> Result<()> {
        let (reserved, share) = match &self.memory {
            ResponseMemory::Unlimited => return Ok(()),
            ResponseMemory::Checked(share) => (0, share),
            ResponseMemory::Reserved(grant) => (grant.amount(), grant.share()),
        };
        self.allowance.check(reserved.saturating_add(bytes))?;
        share.check_room(Resource::Responses, bytes)
    }

    /// Like [`Call::check_room`], but a [collecting](Call::collecting) call also keeps the room.
    pub fn reserve(&self, bytes: usize) -> Result<()> {
        self.check_room(bytes)?;
        match &self.memory {
            ResponseMemory::Reserved(grant) => grant.try_add(bytes),
            ResponseMemory::Unlimited | ResponseMemory::Checked(_) => Ok(()),
        }
    }

    /// Returns [`Call::reserve`] as a function for another task or thread.
    pub fn reserver(&self) -> impl Fn(usize) -> Result<()> + Send + use<> {
        let call = self.clone();
        move |bytes| call.reserve(bytes)
    }
}

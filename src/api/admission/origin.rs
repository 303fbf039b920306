//! Where a call comes from.

use std::sync::Arc;

use super::caller::Caller;
use super::connection_state::Connection;
use super::request_body::CallGrants;
use crate::budget::fair_share::Share;
use crate::budget::{Call, User};
use crate::meta::{ANONYMOUS, Actor};
use crate::request::Deadline;
use crate::traffic::{Traffic, UserTraffic};

/// The origin of a call. The dispatcher adds this to every request's extensions.
#[derive(Debug, Clone)]
pub(in crate::api) struct Origin {
    pub connection: Arc<Connection>,
    pub caller: Caller,
    /// The share of the caller on this connection.
    pub share: Arc<Share>,
    pub grants: Arc<CallGrants>,
}

impl Origin {
    pub fn of<T>(request: &tonic::Request<T>) -> &Origin {
        request.extensions().get().expect("the dispatcher adds the origin to every request")
    }

    /// Returns the context of a call from this origin.
    pub fn call(&self, deadline: Deadline) -> Call {
        Call::new(User::Client(self.caller.login().cloned()), self.share.clone(), deadline)
    }

    /// Returns the counters of the caller.
    pub fn traffic(&self, all: &Traffic) -> &Arc<UserTraffic> {
        self.share.traffic.get_or_init(|| all.user(&self.actor().name))
    }

    /// Returns the caller as the actor of an administrative change.
    pub fn actor(&self) -> Actor {
        let actor = match &self.caller {
            Caller::User(session) => {
                Actor { token: session.login.token, ..Actor::named(&session.login.user.name) }
            }
            Caller::LocalAdministrator(user_id) | Caller::LocalBackup(user_id) => Actor::local(*user_id),
            Caller::Node => Actor::secret_holder(),
            Caller::Anyone | Caller::Unidentified => Actor::named(ANONYMOUS),
        };
        let address = self.connection.address.map(|address| address.to_string()).unwrap_or_default();
        Actor { address, ..actor }
    }
}

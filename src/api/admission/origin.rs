//! Where a call comes from, and how much memory its response may take.

use std::sync::Arc;

use super::caller::Caller;
use super::connection_state::Connection;
use super::request_body::CallGrants;
use crate::budget::allowance::Allowance;
use crate::budget::fair_share::{Grant, Resource, Share};
use crate::budget::read_budget::{ReadBudget, within_budget};
use crate::error::Result;
use crate::meta::{ANONYMOUS, Actor};

/// The origin of a call. The dispatcher adds this to every request's extensions.
#[derive(Debug, Clone)]
pub(in crate::api) struct Origin {
    pub connection: Arc<Connection>,
    pub caller: Caller,
    /// The share of the caller on this connection.
    pub share: Arc<Share>,
    pub grants: Arc<CallGrants>,
    /// Whether another node has forwarded the call. It is not forwarded again.
    pub is_forwarded: bool,
    /// How large a response that node accepts.
    pub allowance: Allowance,
}

impl Origin {
    pub fn of<T>(request: &tonic::Request<T>) -> &Origin {
        request.extensions().get().expect("the dispatcher adds the origin to every request")
    }

    /// Runs a read whose records count as response memory until it returns.
    pub fn count_records<F: Future>(&self, read: F) -> impl Future<Output = F::Output> + use<F> {
        self.count_records_within(Allowance::UNLIMITED, read)
    }

    /// Like [`Origin::count_records`], but the call also fails as soon as its records exceed `allowance`.
    pub fn count_records_within<F: Future>(
        &self,
        allowance: Allowance,
        call: F,
    ) -> impl Future<Output = F::Output> + use<F> {
        let grant = self.share.empty_grant(Resource::Responses);
        within_budget(Arc::new(CountedRecords { allowance, grant }), call)
    }

    /// Runs a read of one record, which fails early if its response would have no room.
    pub fn check_record<F: Future>(&self, read: F) -> impl Future<Output = F::Output> + use<F> {
        let budget: Arc<dyn ReadBudget> = match self.allowance {
            Allowance::UNLIMITED => self.share.clone(),
            allowance => Arc::new(ForwardedRead { allowance, share: self.share.clone() }),
        };
        within_budget(budget, read)
    }

    /// Checks that there is room for a response of this size.
    pub fn check_response(&self, bytes: usize) -> Result<()> {
        self.allowance.check(bytes)?;
        self.share.check_room(Resource::Responses, bytes)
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

/// The budget of a call that returns several records.
struct CountedRecords {
    allowance: Allowance,
    grant: Grant,
}

impl ReadBudget for CountedRecords {
    fn check_room(&self, bytes: usize) -> Result<()> {
        Share::check_room(self.grant.share(), Resource::Responses, bytes)
    }

    fn charge(&self, bytes: usize) -> Result<()> {
        self.allowance.check(self.grant.amount().saturating_add(bytes))?;
        self.grant.try_add(bytes)
    }
}

/// This reserves nothing, so a get needs no allocation for it.
impl ReadBudget for Share {
    fn check_room(&self, bytes: usize) -> Result<()> {
        Share::check_room(self, Resource::Responses, bytes)
    }
}

/// The budget of a get that another node has forwarded.
struct ForwardedRead {
    allowance: Allowance,
    share: Arc<Share>,
}

impl ReadBudget for ForwardedRead {
    fn check_room(&self, bytes: usize) -> Result<()> {
        self.allowance.check(bytes)?;
        Share::check_room(&self.share, Resource::Responses, bytes)
    }
}

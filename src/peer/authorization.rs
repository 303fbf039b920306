//! Keeps the authorization of a user's call current while the call waits, and when another node executes it.
//!
//! The node that receives a call authorizes it with its own copy of the users. Before each attempt, it checks that copy
//! again, and sends its revision with the call. A node with a newer revision rejects the call, so the sender retries it
//! until it has caught up. Calls that need no token have the revision 0, which every node accepts.

use std::sync::Arc;

use super::{PeerRequest, Peers};
use crate::budget::{Call, User, UserHash, hash_of};
use crate::error::{Error, Reason, Refusal, Result, refused};
use crate::kv::txn::snapshot::Reading;
use crate::kv::txn::steps::Step;
use crate::meta::Login;
use crate::runtime::unix_ms;
use crate::transport::Kind;

impl Peers {
    /// Checks that the user of a call still has the rights that the call was authorized with. Returns the revision of the
    /// users that confirms this, or 0 if the caller needs no token.
    pub fn authorize_again(&self, call: &Call) -> Result<u64> {
        let User::Client(Some(Login { user, token, .. })) = &call.user else { return Ok(0) };
        let index = self.tokens.borrow();
        let Ok(current) = index.log_in(token.as_ref(), unix_ms()) else {
            let message = format!("the access of the user {} was revoked, or has expired", user.name);
            return Err(Error::new(Reason::Unauthenticated, message));
        };
        let (old, new) = (&user.rules.0, &current.user.rules.0);
        match Arc::ptr_eq(user, &current.user) || old.iter().all(|rule| new.contains(rule)) {
            true => Ok(index.users().revision),
            // The new rules may still allow the call. They are checked when the client retries it.
            false => Err(refused("the rules of the user have changed; try again")),
        }
    }

    /// Checks the rights of a call before an attempt. A write also fails if this node has been cut off from group 0 meanwhile.
    pub fn check_rights(&self, kind: Kind, call: &Call) -> Result<()> {
        self.authorize_again(call)?;
        let (User::Client(Some(_)), Kind::Write) = (&call.user, kind) else { return Ok(()) };
        self.tokens.borrow().cut_off.as_ref().map_or(Ok(()), |why| Err(refused(why)))
    }

    /// Returns whether the caller still has its rights, and no node has reported newer users than those that say so.
    pub fn is_authorized_by_newest(&self, call: &Call) -> bool {
        let is_newest = |own| own >= *self.network.users_revision().newest().borrow();
        self.authorize_again(call).is_ok_and(|own| own == 0 || is_newest(own))
    }

    /// Checks the rights of the caller again, and returns the revision to send with a request.
    pub(super) fn users_revision_for(&self, request: &PeerRequest, call: &Call) -> Result<u64> {
        match (self.authorize_again(call)?, request) {
            // The changes go to many users, whose streams end when this node learns that it lacks a revocation.
            (0, PeerRequest::Feed(_) | PeerRequest::State(_)) => Ok(self.tokens.borrow().users().revision),
            // A cut contains this node's copy of the users.
            (0, PeerRequest::Step(super::Step { step: Step::Open(open), .. }))
                if open.reading == Reading::State =>
            {
                Ok(self.tokens.borrow().users().revision)
            }
            (revision, _) => Ok(revision),
        }
    }

    /// Checks the revision of the users that another node has authorized a forwarded call with.
    ///
    /// # Errors
    /// Returns [`Reason::Unavailable`] if this node has a newer one.
    pub fn check_users_revision(&self, theirs: u64) -> Result<()> {
        let revisions = self.network.users_revision();
        revisions.report(theirs);
        let own = revisions.own();
        if theirs == 0 || theirs >= own {
            return Ok(());
        }
        let message = "the node that received the call lacks changes to the users; try another node";
        Err(refused(message).because(Refusal::UsersOutdated { revision: own }))
    }

    /// Returns the name of the user that another node has forwarded a call for.
    pub fn user_name(&self, hash: UserHash) -> Option<String> {
        self.tokens.borrow().users().by_name.keys().find(|name| hash_of(name) == hash).cloned()
    }
}

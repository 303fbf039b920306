//! Keeps the authorization of a user's call current while the call waits, and when another node executes it.
//!
//! The node that receives a call authorizes it with its own copy of the users. Before each attempt, it checks that copy
//! again, and sends its revision with the call. A node with a newer revision rejects the call, so the sender retries it
//! until it has caught up. Calls that need no token have the revision 0, which every node accepts.

use super::Router;
use crate::budget::current_user::with_login;
use crate::error::{Error, Reason, Result};
use crate::meta::Login;
use crate::runtime::unix_ms;

impl Router {
    /// Checks that the user of the current call still has the rights that the call was authorized with. Returns the
    /// revision of the users that confirms this, or 0 if the caller needs no token.
    pub(super) fn authorize_again(&self) -> Result<u64> {
        let check = |Login { user, token, .. }: &Login| {
            let index = self.tokens.borrow();
            let Ok(current) = index.log_in(token.as_ref(), unix_ms()) else {
                let message = format!("the access of the user {} was revoked, or has expired", user.name);
                return Err(Error::new(Reason::Unauthenticated, message));
            };
            let (old, new) = (&user.rules.0, &current.user.rules.0);
            match std::sync::Arc::ptr_eq(user, &current.user) || old.iter().all(|rule| new.contains(rule)) {
                true => Ok(index.users().revision),
                // The new rules may still allow the call. They are checked when the client retries it.
                false => {
                    Err(Error::new(Reason::Unavailable, "the rules of the user have changed; try again"))
                }
            }
        };
        with_login(check).unwrap_or(Ok(0))
    }
}

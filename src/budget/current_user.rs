//! The user on whose behalf a task is running. The router checks its rights again, and expensive work waits in its queue.

use crate::meta::Login;
use crate::placement;

/// Tells users apart without their names, which every forwarded call would have to copy. 0 stands for callers without a token.
pub type UserHash = u64;

tokio::task_local! {
    static LOGIN: Option<Login>;
    static FORWARDED_USER: UserHash;
}

/// Runs a call on behalf of a user, or of a caller that needs no token. This does not extend to tasks that it spawns.
pub fn on_behalf_of<F: Future>(login: Option<Login>, call: F) -> impl Future<Output = F::Output> {
    LOGIN.scope(login, call)
}

/// Calls `read` with the user of the current call, if it has one.
pub(crate) fn with_login<T>(read: impl FnOnce(&Login) -> T) -> Option<T> {
    LOGIN.try_with(|login| login.as_ref().map(read)).ok().flatten()
}

/// Runs a call that another node has authorized and forwarded. This does not extend to tasks that it spawns.
pub fn forwarded_for<F: Future>(user: UserHash, call: F) -> impl Future<Output = F::Output> {
    FORWARDED_USER.scope(user, call)
}

pub fn hash_of(login: &Login) -> UserHash {
    placement::hash(login.user.name.as_bytes())
}

/// Returns the user of the current call, even if another node has forwarded it.
pub(crate) fn hash() -> UserHash {
    with_login(hash_of).or_else(|| FORWARDED_USER.try_get().ok()).unwrap_or(0)
}

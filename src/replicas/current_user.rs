//! The user on whose behalf a task is running. The router checks its rights again, and expensive work waits in its queue.

use crate::meta::Login;

tokio::task_local! {
    static LOGIN: Option<Login>;
}

/// Runs a call on behalf of a user, or of a caller that needs no token. This does not extend to tasks that it spawns.
pub fn on_behalf_of<F: Future>(login: Option<Login>, call: F) -> impl Future<Output = F::Output> {
    LOGIN.scope(login, call)
}

/// Calls `read` with the user of the current call, if it has one.
pub(crate) fn with_login<T>(read: impl FnOnce(&Login) -> T) -> Option<T> {
    LOGIN.try_with(|login| login.as_ref().map(read)).ok().flatten()
}

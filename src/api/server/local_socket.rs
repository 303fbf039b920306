//! Accepts connections to the Unix sockets for the administrators and the backups of this machine.
//!
//! These connections don't count towards the limits of the port, so an administrator can always connect.

use std::sync::Arc;

use tokio::net::UnixListener;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::connection;
use super::grpc::Dispatch;
use crate::api::admission::connection_state::Remote;
use crate::api::listen::{ACCEPT_PAUSE, stopped};

/// Maximum number of open connections. Further clients wait until one of them is closed.
const CONNECTIONS_MAX: usize = 64;

/// Serves connections until the server stops, then waits up to `options.drain` for the open ones to finish. `remote`
/// takes the ID of the local user.
pub(super) async fn serve(
    listener: Option<UnixListener>,
    remote: fn(u32) -> Remote,
    dispatch: Arc<Dispatch>,
    stopping: watch::Receiver<bool>,
) {
    let Some(listener) = listener else { return };
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            () = stopped(stopping.clone()) => break,
            Some(_) = connections.join_next(), if !connections.is_empty() => {}
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                Ok((stream, _)) => {
                    connections.spawn(connection::serve_local(stream, remote, dispatch.clone(), stopping.clone()));
                }
                Err(error) => {
                    tracing::warn!(%error, "failed to accept a local connection");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }
    drop(listener);
    let drained = async { while connections.join_next().await.is_some() {} };
    // After the timeout, the remaining connections are closed when the set is dropped.
    let _ = tokio::time::timeout(dispatch.options.drain, drained).await;
}

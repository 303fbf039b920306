//! Runs the background tasks of a node, and learns from them when the process must exit.

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::runtime;

/// Why a node can't continue.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    /// A later start may succeed, for example once the disk has room.
    #[error("{0}")]
    Fault(String),
    /// The settings don't fit the data directory or the other nodes, so starting again does not help.
    #[error("{0}")]
    Misconfiguration(String),
}

/// The background tasks of a node, and the reason why it can't continue, if there is one.
#[derive(Debug, Default)]
pub struct Supervisor {
    tasks: Mutex<Vec<runtime::Task<()>>>,
    failure: watch::Sender<Option<Failure>>,
}

impl Supervisor {
    /// Runs a task until the node is stopped or dropped.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        // Box the future, because the compiler generates a separate copy of tokio's task code for each future type.
        let task: BoxFuture<'static, ()> = Box::pin(task);
        let task = runtime::spawn(task);
        let mut tasks = self.tasks.lock();
        // Drop the handles of finished tasks, such as those of removed replicas.
        tasks.retain(|task| !task.is_finished());
        tasks.push(task);
    }

    /// Ends all tasks that [`Supervisor::spawn`] has started.
    pub(crate) async fn stop_tasks(&self) {
        let tasks = std::mem::take(&mut *self.tasks.lock());
        for task in tasks {
            task.abort();
            // Ignore the result: an aborted task returns an error.
            let _ = task.await;
        }
    }

    /// Makes the process exit. Call this if the node's state is unknown, or can't be repaired while the process is
    /// running.
    pub(crate) fn fail(&self, reason: impl Into<String>) {
        self.failure.send_replace(Some(Failure::Fault(reason.into())));
    }

    /// Makes the process exit, and keeps the service manager from starting it again.
    pub(crate) fn reject_configuration(&self, reason: String) {
        self.failure.send_replace(Some(Failure::Misconfiguration(reason)));
    }

    /// Returns why the process must exit, if it must.
    pub(crate) fn failure(&self) -> Option<Failure> {
        self.failure.borrow().clone()
    }

    /// Resolves when the process must exit, for example because of a disk error or a stopped group. Returns the reason.
    pub async fn failed(&self) -> Failure {
        let mut failure = self.failure.subscribe();
        let reason = match failure.wait_for(Option::is_some).await {
            Ok(failure) => failure.clone(),
            Err(_) => None,
        };
        match reason {
            Some(reason) => reason,
            // Unreachable, because the sender lives as long as `self`.
            None => std::future::pending().await,
        }
    }
}

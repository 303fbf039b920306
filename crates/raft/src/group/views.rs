//! Looks at the records of a replica between two applies.

use rushkv_storage as storage;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use super::Group;
use crate::state::state_machine::{StateMachine, blocking};
use crate::{Keyspace, KeyspaceView};

impl Group {
    /// Opens a view, and calls `look` with the index of the last entry in it, before the next one is applied. `look` must not
    /// block. Returns `None` if the replica has stopped, or is busy until the deadline.
    pub async fn view<T: Send + 'static>(
        &self,
        look: impl FnOnce(u64) -> T + Send + 'static,
        deadline: Instant,
    ) -> Option<storage::Result<(KeyspaceView, T)>> {
        let open = |machine: &StateMachine| machine.view().map(|(view, index)| (view, look(index)));
        timeout_at(deadline, self.with_machine(open)).await.ok()?
    }

    /// Calls `look` while no entry is being applied. It may block briefly. Returns `None` if the replica has stopped.
    pub async fn between_applies<T: Send + 'static>(
        &self,
        look: impl FnOnce(&Keyspace) -> T + Send + 'static,
    ) -> Option<T> {
        let keyspace = self.keyspace.clone();
        self.with_machine(move |_| blocking(|| look(&keyspace.get()))).await
    }

    async fn with_machine<T: Send + 'static>(
        &self,
        look: impl FnOnce(&StateMachine) -> T + Send + 'static,
    ) -> Option<T> {
        // `with_state_machine` would log an error whenever the caller has stopped waiting.
        let (sender, result) = oneshot::channel();
        let request = self.raft.external_state_machine_request(move |machine| {
            drop(sender.send(look(machine)));
            Box::pin(std::future::ready(()))
        });
        request.await.ok()?;
        result.await.ok()
    }
}

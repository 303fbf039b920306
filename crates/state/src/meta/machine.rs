//! State machine of the metadata group. It stores the state as a single record in its keyspace, and publishes each change.

use std::sync::Arc;

use bytes::Bytes;
use rushkv_base::codec::encode;
use rushkv_raft::{ApplyBatch, Keyspace, StateError};
use tokio::sync::watch;

use super::audit::{Actor, AuditEntry};
use super::codec::{decode_command, decode_state, encode_state};
use super::state::State;

/// The only key in the keyspace.
pub const STATE_KEY: &[u8] = b"state";

/// The state machine of the metadata group (group 0).
#[derive(Debug)]
pub struct Machine {
    state: State,
    /// Log index of the command that produced the state. A replay skips all commands up to this index.
    revision: u64,
    changed: bool,
    published: watch::Sender<Arc<State>>,
}

impl Machine {
    /// Creates a state machine and a receiver for the states that it publishes.
    pub fn new() -> (Machine, watch::Receiver<Arc<State>>) {
        let (published, watcher) = watch::channel(Arc::new(State::default()));
        (Machine { state: State::default(), revision: 0, changed: false, published }, watcher)
    }

    /// Writes the entries of the audit log after the one with the number `logged` to this node's log. Unlike the audit
    /// log, it can't be erased through the API.
    fn log_audit_entries(&self, logged: u64) {
        for entry in self.state.audit_log.iter().filter(|entry| entry.number > logged) {
            let AuditEntry { number, at, actor: Actor { name, address, .. }, action } = &**entry;
            let token = entry.token_id();
            tracing::info!(target: "audit", number, at_unix_ms = at, user = name, token, client = address, action);
        }
    }
}

impl rushkv_raft::Machine for Machine {
    fn load(&mut self, keyspace: &Keyspace, _replay: bool) -> Result<u64, StateError> {
        let logged = self.state.has_cluster().then(|| self.state.last_audit_number());
        (self.state, self.revision) = match keyspace.get(STATE_KEY)? {
            Some(bytes) => decode_state(bytes)?,
            None => (State::default(), 0),
        };
        // At a start, the latest entry shows where the numbers continue, or that the cluster was recovered.
        self.log_audit_entries(logged.unwrap_or(self.state.last_audit_number().saturating_sub(1)));
        self.changed = true;
        self.published(self.revision);
        self.changed = false;
        Ok(self.revision)
    }

    fn verify(keyspace: &Keyspace) -> Result<(), StateError> {
        keyspace.get(STATE_KEY)?.map(decode_state).transpose()?;
        Ok(())
    }

    fn apply(
        &mut self,
        index: u64,
        command: Bytes,
        _batch: &mut ApplyBatch<'_>,
    ) -> Result<Bytes, StateError> {
        if index <= self.revision {
            return Ok(Bytes::new());
        }
        let logged = self.state.last_audit_number();
        let result = self.state.apply(decode_command(&command).map_err(StateError::Unsupported)?);
        self.log_audit_entries(logged);
        if result.is_ok() {
            self.revision = index;
            self.changed = true;
        }
        Ok(encode(&result))
    }

    fn finish(&mut self, batch: &mut ApplyBatch<'_>) -> Result<(), StateError> {
        if self.changed {
            batch.put(batch.key([STATE_KEY]), encode_state(&self.state, self.revision));
        }
        Ok(())
    }

    fn published(&mut self, _index: u64) {
        if std::mem::take(&mut self.changed) {
            self.published.send_replace(Arc::new(self.state.clone()));
        }
    }

    fn checkpointed(&mut self, _index: u64) {}
}

//! Wraps a production state machine, so that the invariants are checked whenever it applies a command.

use std::sync::Arc;

use bytes::Bytes;

use super::trace::hash_of;
use crate::raft::{ApplyBatch, Clock, Gate, Keyspace, Machine, StateError};
use crate::simulation::sim;
use crate::types::LogKey;

/// The state machine of one replica.
#[derive(Debug)]
pub struct ObservedMachine<M> {
    key: LogKey,
    machine: M,
    keyspace: Option<Keyspace>,
    /// When a replay starts, the records may already contain the effects of entries up to this index. Until the replay
    /// has reached it, the records can't be compared with those of other replicas.
    mixed_until: u64,
}

impl<M: Machine> ObservedMachine<M> {
    pub fn new(key: LogKey, machine: M) -> ObservedMachine<M> {
        ObservedMachine { key, machine, keyspace: None, mixed_until: 0 }
    }
}

impl<M: Machine> Machine for ObservedMachine<M> {
    fn load(&mut self, keyspace: &Keyspace, replay: bool) -> Result<u64, StateError> {
        if self.keyspace.replace(keyspace.clone()).is_some() {
            sim().installed(self.key);
        }
        self.mixed_until = self.machine.load(keyspace, replay)?;
        Ok(self.mixed_until)
    }

    fn clock(&self) -> Option<Arc<Clock>> {
        self.machine.clock()
    }

    fn gate(&self) -> Option<Arc<dyn Gate>> {
        self.machine.gate()
    }

    fn needs_time(command: &[u8]) -> bool {
        M::needs_time(command)
    }

    fn is_refusal(reply: &[u8]) -> bool {
        M::is_refusal(reply)
    }

    fn checksum(&self, command: &[u8]) -> u32 {
        self.machine.checksum(command)
    }

    fn resumed(&mut self, applied: u64) {
        self.machine.resumed(applied);
    }

    fn apply(&mut self, index: u64, command: Bytes, batch: &mut ApplyBatch<'_>) -> Result<Bytes, StateError> {
        sim().applied(self.key, index, hash_of(&command));
        self.machine.apply(index, command, batch)
    }

    fn finish(&mut self, batch: &mut ApplyBatch<'_>) -> Result<(), StateError> {
        self.machine.finish(batch)
    }

    fn published(&mut self, index: u64) {
        self.machine.published(index);
        if let Some(keyspace) = self.keyspace.as_ref().filter(|_| index >= self.mixed_until) {
            sim().published(self.key, index, keyspace);
        }
    }

    fn checkpointed(&mut self, index: u64) {
        self.machine.checkpointed(index);
    }

    fn drop_checkpointed(&mut self, batch: &mut ApplyBatch<'_>) -> Result<(), StateError> {
        self.machine.drop_checkpointed(batch)
    }
}

//! The model of a key that only one writer changes. It checks each response and each read.

use parking_lot::Mutex;
use rushkv_client::error::{Happened, Reason, Result};
use rushkv_client::{Outcome, Precondition, Record, Write};
use rushkv_protocol::Action;

use super::target::Target;

/// The version and the value of a key, or `None` if it does not exist.
type State = Option<(u64, bytes::Bytes)>;

/// A key with the states that it has had. Any task may read it while it is written.
#[derive(Debug)]
pub struct Key {
    name: String,
    history: Mutex<History>,
}

#[derive(Debug)]
struct History {
    /// The states in the order of their writes. The last one may belong to a write whose outcome is not known.
    states: Vec<State>,
    /// The index of the newest state that was acknowledged or read. No later read may return an older one.
    confirmed: usize,
}

/// What a write did, as far as its response shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Effect {
    Written,
    Nothing,
    /// The write may still take effect at any time, so the key must not be written again.
    Unknown,
}

impl Key {
    pub(super) fn new(name: String) -> Key {
        Key { name, history: Mutex::new(History { states: vec![None], confirmed: 0 }) }
    }

    pub(super) fn name(&self) -> String {
        self.name.clone()
    }

    /// Returns the version that the key is known to have reached, or 0 if it does not exist.
    pub(super) fn version(&self) -> u64 {
        let history = self.history.lock();
        version(&history.states[history.confirmed])
    }

    /// Records a write before it is sent, because a read may return its value before it is acknowledged. Returns
    /// whether its precondition holds.
    pub(super) fn begin(&self, write: &Write) -> bool {
        let current = self.version();
        let holds = match write.precondition {
            Precondition::Version(wanted) => wanted == current,
            Precondition::Absent => current == 0,
            _ => true,
        };
        if holds {
            let after = match &write.action {
                Action::Put { value, .. } => Some((current + 1, value.clone())),
                _ => None,
            };
            self.history.lock().states.push(after);
        }
        holds
    }

    /// Checks the response to a write. `holds` is the result of [`Key::begin`].
    pub(super) fn finish(&self, write: &Write, holds: bool, response: &Result<Outcome>) -> Effect {
        let mut history = self.history.lock();
        let last = history.states.len() - 1;
        match response {
            Ok(outcome) => {
                assert!(holds, "{write:?} succeeded on {:?}", history.states[last]);
                assert_eq!(outcome.version, version(&history.states[last]), "{write:?}");
                assert_eq!(outcome.existed, history.states[last - 1].is_some(), "{write:?}");
                history.confirmed = last;
                Effect::Written
            }
            Err(error) if error.reason == Reason::PreconditionFailed => {
                assert!(!holds, "{write:?} was rejected on {:?}", history.states[last - 1]);
                Effect::Nothing
            }
            // The precondition may hold by the time at which a delayed write arrives.
            Err(error) if error.happened() == Happened::Unknown => Effect::Unknown,
            Err(error) => {
                if holds {
                    assert!(history.confirmed < last, "{write:?} was read, but failed with: {error}");
                    history.states.pop();
                }
                Effect::Nothing
            }
        }
    }

    /// Reads the key. Panics if the result is older than a state that was confirmed before, or was never written.
    pub async fn read(&self, target: &Target) -> Result<()> {
        let floor = self.history.lock().confirmed;
        let record = target.get(self.name()).await?;
        self.check_read(floor, record);
        Ok(())
    }

    fn check_read(&self, floor: usize, record: Option<Record>) {
        let found = record.map(|record| (record.version, record.value));
        let mut history = self.history.lock();
        let possible = &history.states[floor..];
        let Some(offset) = possible.iter().position(|state| *state == found) else {
            panic!("{} is {found:?}, but must be one of {possible:?}", self.name);
        };
        history.confirmed = history.confirmed.max(floor + offset);
    }
}

fn version(state: &State) -> u64 {
    state.as_ref().map_or(0, |(version, _)| *version)
}

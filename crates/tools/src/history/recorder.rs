//! Records the history of running clients.

use std::collections::BTreeMap;
use std::time::Instant;

use parking_lot::Mutex;

use super::{Answer, Call, Operation};

/// Collects the operations of all clients.
#[derive(Debug)]
pub struct Recorder {
    created: Instant,
    operations: Mutex<BTreeMap<String, Vec<Operation>>>,
}

/// A request that has not been answered yet.
#[derive(Debug)]
pub struct InFlight {
    client: u32,
    call: Call,
    invoked_ns: u64,
}

impl Default for Recorder {
    fn default() -> Recorder {
        Recorder { created: Instant::now(), operations: Mutex::default() }
    }
}

impl Recorder {
    fn now_ns(&self) -> u64 {
        u64::try_from(self.created.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    /// Starts recording a request. Call this before you send the request.
    pub fn start(&self, client: u32, call: Call) -> InFlight {
        InFlight { client, call, invoked_ns: self.now_ns() }
    }

    /// Records the response to a request. Pass `None` if the request definitely had no effect.
    pub fn end(&self, key: &str, request: InFlight, answer: Option<Answer>) {
        let answered_ns = self.now_ns();
        let InFlight { client, call, invoked_ns } = request;
        // A read with an unknown outcome provides no information.
        let Some(answer) = answer.filter(|answer| call != Call::Get || *answer != Answer::Unknown) else {
            return;
        };
        let operation = Operation { client, call, answer, invoked_ns, answered_ns };
        let mut operations = self.operations.lock();
        match operations.get_mut(key) {
            Some(recorded) => recorded.push(operation),
            None => drop(operations.insert(key.to_string(), vec![operation])),
        }
    }

    /// Returns the recorded operations by key.
    pub fn operations(self) -> BTreeMap<String, Vec<Operation>> {
        self.operations.into_inner()
    }
}

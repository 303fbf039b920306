//! Recognizes repeated writes, like a node.

use std::any::Any;
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use rushkv_protocol::error::{Error, Reason, to_status};
use rushkv_protocol::rpc::KnownRevision;
use tonic::Status;

/// The responses to earlier requests.
#[derive(Default)]
pub struct Requests {
    /// Whether request ids have an effect. Without them, tests can count attempts more easily.
    pub are_recognized: AtomicBool,
    /// Whether a repeated write is rejected, as after a restart of the node.
    pub are_forgotten: AtomicBool,
    /// Whether the revision 0 is rejected before the plan sees the call. Its faults then only hit real attempts.
    pub are_screened: AtomicBool,
    responses: Mutex<HashMap<Bytes, Box<dyn Any + Send>>>,
}

impl Requests {
    /// See [`Requests::are_screened`].
    pub fn screen(&self, known_revisions: &[u64]) -> Result<(), Status> {
        let is_rejected = self.are_screened.load(Ordering::SeqCst) && known_revisions.contains(&0);
        if is_rejected { Err(forgotten()) } else { Ok(()) }
    }

    /// Executes a write, or returns the response to the first attempt.
    pub fn once<T: Clone + Send + 'static>(
        &self,
        id: Bytes,
        known_revision: u64,
        write: impl FnOnce() -> Result<T, Status>,
    ) -> Result<T, Status> {
        if id.is_empty() || !self.are_recognized.load(Ordering::SeqCst) {
            return write();
        }
        let first = self.responses.lock().get(&id).map(|first| first.downcast_ref::<T>().unwrap().clone());
        let is_repeated = first.is_some();
        if let Some(first) = first.filter(|_| !self.are_forgotten.load(Ordering::SeqCst)) {
            return Ok(first);
        }
        if known_revision == 0 || is_repeated {
            return Err(forgotten());
        }
        let response = write()?;
        self.responses.lock().insert(id, Box::new(response.clone()));
        Ok(response)
    }
}

fn forgotten() -> Status {
    let error = Error::new(Reason::RequestForgotten, "an earlier attempt may have taken place");
    let known = KnownRevision { revision: 1, first_hash: 0, last_hash: u64::MAX };
    to_status(&known.write(error))
}

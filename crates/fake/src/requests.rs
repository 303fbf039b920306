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
    responses: Mutex<HashMap<Bytes, Box<dyn Any + Send>>>,
}

impl Requests {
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
        if let Some(first) = self.responses.lock().get(&id) {
            return Ok(first.downcast_ref::<T>().unwrap().clone());
        }
        if known_revision == 0 {
            let error = Error::new(Reason::RequestForgotten, "an earlier attempt may have taken place");
            let known = KnownRevision { revision: 1, first_hash: 0, last_hash: u64::MAX };
            return Err(to_status(&known.write(error)));
        }
        let response = write()?;
        self.responses.lock().insert(id, Box::new(response.clone()));
        Ok(response)
    }
}

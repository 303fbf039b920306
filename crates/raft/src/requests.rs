//! Recognizes commands that a client has sent before, so that they take effect only once.
//!
//! Every replica remembers the requests that it applies, so that a new leader knows them, too. Requests are only kept
//! in memory, and the oldest ones are forgotten first. `docs/decisions/safe-retries.md` explains the protocol.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use prometheus::IntCounter;
use rushkv_base::fair_limit::Reservation;
use tokio::sync::oneshot;

use super::{Metrics, ProposeError};

/// Approximate memory for each remembered request, in addition to its reply.
const ENTRY_BYTES: usize = 48;

/// The random id that a client gives to a request.
pub type RequestId = [u8; 16];

/// Returns the checksum that tells a repeated request from another one with the same id.
pub fn checksum(request: &[u8]) -> u32 {
    crc32c::crc32c(request)
}

/// Identifies a command that a client may send again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Request {
    pub id: RequestId,
    /// Index of an entry that was committed before the client first sent the command, or 0 if the client does not know
    /// of one.
    pub known: u64,
}

/// What a replica knows about the earlier attempts at a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Recalled {
    Reply(Bytes),
    NeverApplied,
    Unknown,
}

/// The caller that is waiting for the result of a proposal.
#[derive(Debug)]
pub(super) struct Caller {
    pub answer: oneshot::Sender<Result<Bytes, ProposeError>>,
    /// The command's share of the limit on pending bytes. It is released when the proposal is answered.
    pub _reservation: Reservation,
}

/// Limits the memory that a node's replicas use to remember requests. Each replica gets an equal share.
/// `src/budget/memory.rs` sets the limit.
#[derive(Debug)]
pub struct RequestMemory(AtomicUsize);

impl RequestMemory {
    pub(super) fn new(bytes: usize) -> Arc<RequestMemory> {
        Arc::new(RequestMemory(AtomicUsize::new(bytes)))
    }

    pub(super) fn resize(&self, bytes: usize) {
        self.0.store(bytes, Ordering::Relaxed);
    }
}

/// The requests that a replica remembers, and those that it is replicating as the leader.
#[derive(Debug)]
pub(super) struct Requests {
    /// The store and each replica hold a reference, so the reference count shows how many replicas share the memory.
    memory: Arc<RequestMemory>,
    repeated: IntCounter,
    forgotten: IntCounter,
    inner: Mutex<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    /// Index of the last applied entry.
    applied: u64,
    /// Requests up to this index may have been forgotten.
    horizon: u64,
    newer: Generation,
    older: Generation,
    in_flight: HashMap<RequestId, InFlight>,
}

/// Requests that are forgotten together.
#[derive(Debug, Default)]
struct Generation {
    requests: HashMap<RequestId, Applied>,
    /// The replies to all requests, concatenated.
    replies: Vec<u8>,
    /// Index of the last request.
    last: u64,
}

#[derive(Debug, Clone, Copy)]
struct Applied {
    checksum: u32,
    /// The position of the reply in [`Generation::replies`].
    start: u32,
    length: u32,
}

/// A request that this replica has proposed as the leader of `term`.
#[derive(Debug)]
struct InFlight {
    term: u64,
    checksum: u32,
    /// The callers that have retried the request in the meantime.
    waiting: Vec<Caller>,
}

impl Generation {
    fn bytes(&self) -> usize {
        self.requests.len() * ENTRY_BYTES + self.replies.len()
    }

    fn add(&mut self, index: u64, id: RequestId, checksum: u32, reply: &[u8]) {
        let size =
            |bytes: &[u8]| u32::try_from(bytes.len()).expect("a generation is much smaller than 4 GiB");
        let (start, length) = (size(&self.replies), size(reply));
        self.replies.extend_from_slice(reply);
        self.requests.insert(id, Applied { checksum, start, length });
        self.last = index;
    }

    /// Returns the checksum of the command and the reply.
    fn find(&self, id: &RequestId) -> Option<(u32, Bytes)> {
        let Applied { checksum, start, length } = *self.requests.get(id)?;
        let reply = &self.replies[start as usize..][..length as usize];
        Some((checksum, Bytes::copy_from_slice(reply)))
    }

    /// Forgets all requests, but keeps up to `bytes` of allocated memory for reuse.
    fn clear(&mut self, bytes: usize) {
        self.requests.clear();
        self.requests.shrink_to(bytes / ENTRY_BYTES);
        self.replies.clear();
        self.replies.shrink_to(bytes);
        self.last = 0;
    }
}

impl Requests {
    pub fn new(memory: Arc<RequestMemory>, metrics: &Metrics) -> Requests {
        let (repeated, forgotten) = (metrics.requests_repeated.clone(), metrics.requests_forgotten.clone());
        Requests { memory, repeated, forgotten, inner: Mutex::default() }
    }

    /// Returns the index of the last applied entry. Unlike the core's metrics, this includes each answered proposal.
    pub fn applied(&self) -> u64 {
        self.inner.lock().applied
    }

    /// Returns the memory for each generation of this replica's requests.
    fn generation_bytes(&self) -> usize {
        let replicas = Arc::strong_count(&self.memory).saturating_sub(1).max(1);
        self.memory.0.load(Ordering::Relaxed) / replicas / 2
    }

    /// Forgets all requests up to `applied`, the last applied entry. Call this after a restart or the installation of a
    /// snapshot, because this replica then does not know the replies to earlier requests.
    pub fn forget(&self, applied: u64) {
        let mut inner = self.inner.lock();
        (inner.applied, inner.horizon) = (applied, applied);
        inner.newer.clear(0);
        inner.older.clear(0);
    }

    /// Remembers applied requests. `requests` yields each request's index, id, checksum and reply, in order. `applied`
    /// is the last applied entry. Call this before the replies are sent.
    pub fn remember<'a>(
        &self,
        applied: u64,
        requests: impl Iterator<Item = (u64, RequestId, u32, &'a Bytes)>,
    ) {
        let mut inner = self.inner.lock();
        inner.applied = applied;
        for (index, id, checksum, reply) in requests {
            let bytes = self.generation_bytes();
            if inner.newer.bytes() >= bytes {
                inner.start_generation(bytes);
            }
            inner.newer.add(index, id, checksum, reply);
        }
    }

    /// Returns `caller` if the command has to be proposed. Otherwise, the caller receives the reply to an earlier
    /// attempt, or an error. This replica must be the leader of `term`, and must have applied all entries of earlier
    /// terms.
    pub fn admit(&self, request: Request, command: &Bytes, term: u64, caller: Caller) -> Option<Caller> {
        let Request { id, known } = request;
        let checksum = checksum(command);
        let mut inner = self.inner.lock();
        let inner = &mut *inner;
        // Requests of earlier terms are no longer in flight: they have been applied, or will never be.
        let result = if let Some(first) = inner.in_flight.get_mut(&id).filter(|first| first.term == term) {
            if first.checksum == checksum {
                self.repeated.inc();
                first.waiting.push(caller);
                return None;
            }
            Err(ProposeError::Reused)
        } else if let Some((first, reply)) = inner.newer.find(&id).or_else(|| inner.older.find(&id)) {
            self.repeated.inc();
            if first == checksum { Ok(reply) } else { Err(ProposeError::Reused) }
        } else if is_forgotten(known, inner) {
            if known > 0 {
                self.forgotten.inc();
            }
            Err(ProposeError::Forgotten { applied: inner.applied })
        } else {
            inner.in_flight.insert(id, InFlight { term, checksum, waiting: Vec::new() });
            return Some(caller);
        };
        // Ignore a failed send: the caller may have stopped waiting.
        let _ = caller.answer.send(result);
        None
    }

    /// Looks up a request that can only have taken effect up to the entry `end`. This replica need not lead.
    pub fn recall(&self, request: Request, command: &[u8], end: u64) -> Recalled {
        let inner = self.inner.lock();
        match inner.newer.find(&request.id).or_else(|| inner.older.find(&request.id)) {
            Some((first, reply)) if first == checksum(command) => Recalled::Reply(reply),
            None if inner.applied >= end && !is_forgotten(request.known, &inner) => Recalled::NeverApplied,
            _ => Recalled::Unknown,
        }
    }

    /// Completes a request that was admitted in `term`. Waiting retries receive the same result.
    pub fn finish(&self, id: RequestId, term: u64, result: &Result<Bytes, ProposeError>) {
        let finished = {
            let mut inner = self.inner.lock();
            match inner.in_flight.get(&id) {
                Some(first) if first.term == term => inner.in_flight.remove(&id),
                _ => None,
            }
        };
        for caller in finished.into_iter().flat_map(|first| first.waiting) {
            let _ = caller.answer.send(result.clone());
        }
    }
}

impl Inner {
    fn start_generation(&mut self, bytes: usize) {
        self.horizon = self.horizon.max(self.older.last);
        self.older.clear(bytes);
        std::mem::swap(&mut self.newer, &mut self.older);
    }
}

/// Returns whether a request may have taken effect although this replica does not remember it. `known` can be later
/// than the last applied entry if the partition has lost entries.
fn is_forgotten(known: u64, inner: &Inner) -> bool {
    known == 0 || known < inner.horizon || known > inner.applied
}

#[cfg(test)]
mod tests {
    use rushkv_base::fair_limit::FairLimit;

    use super::*;

    const TERM: u64 = 3;
    static COMMAND: Bytes = Bytes::from_static(b"add 1");

    fn requests(bytes: usize) -> Requests {
        let metrics = Metrics::register(&prometheus::Registry::new()).unwrap();
        let requests = Requests::new(RequestMemory::new(bytes), &metrics);
        requests.forget(10);
        requests
    }

    type Answered = oneshot::Receiver<Result<Bytes, ProposeError>>;

    /// Returns a caller that holds all of `pending`.
    fn caller(pending: &Arc<FairLimit>) -> (Caller, Answered) {
        let (answer, answered) = oneshot::channel();
        (Caller { answer, _reservation: pending.reserve(None, 1).unwrap() }, answered)
    }

    /// Sends a request. Returns the caller if the command has to be proposed.
    fn send(requests: &Requests, id: u8, known: u64) -> (Option<Caller>, Answered) {
        let (caller, answered) = caller(&FairLimit::new(1));
        (requests.admit(Request { id: [id; 16], known }, &COMMAND, TERM, caller), answered)
    }

    fn apply(requests: &Requests, index: u64, id: u8) {
        let reply = Bytes::from(index.to_string());
        requests.remember(index, [(index, [id; 16], checksum(&COMMAND), &reply)].into_iter());
    }

    #[test]
    fn a_repetition_receives_the_first_reply() {
        let requests = requests(1 << 20);
        let (proposed, _first) = send(&requests, 1, 10);
        assert!(proposed.is_some());
        let (again, mut waiting) = send(&requests, 1, 10);
        assert!(again.is_none() && waiting.try_recv().is_err(), "it waits for the first attempt");
        apply(&requests, 11, 1);
        requests.finish([1; 16], TERM, &Ok("11".into()));
        assert_eq!(waiting.try_recv().unwrap(), Ok("11".into()));
        apply(&requests, 12, 2);
        assert_eq!(send(&requests, 1, 10).1.try_recv().unwrap(), Ok("11".into()));
    }

    /// Otherwise, a client could consume unlimited memory by retrying a request that can't be committed.
    #[test]
    fn a_waiting_repetition_counts_toward_the_limit_on_pending_bytes() {
        let requests = requests(1 << 20);
        let _first = send(&requests, 1, 10);
        let pending = FairLimit::new(1);
        let (caller, answered) = caller(&pending);
        assert!(requests.admit(Request { id: [1; 16], known: 10 }, &COMMAND, TERM, caller).is_none());
        drop(answered);
        assert!(!pending.is_unused());
        requests.finish([1; 16], TERM, &Ok(Bytes::new()));
        assert!(pending.is_unused());
    }

    #[test]
    fn a_reused_id_is_an_error() {
        let requests = requests(1 << 20);
        let other = Bytes::from_static(b"add 2");
        requests.remember(11, [(11, [1; 16], checksum(&other), &Bytes::new())].into_iter());
        assert_eq!(send(&requests, 1, 10).1.try_recv().unwrap(), Err(ProposeError::Reused));
    }

    #[test]
    fn requests_of_an_earlier_term_are_not_in_flight() {
        let requests = requests(1 << 20);
        let (caller, _answered) = caller(&FairLimit::new(1));
        let request = Request { id: [1; 16], known: 10 };
        assert!(requests.admit(request, &COMMAND, TERM - 1, caller).is_some());
        assert!(send(&requests, 1, 10).0.is_some());
        requests.finish([1; 16], TERM - 1, &Ok(Bytes::new()));
        assert!(send(&requests, 1, 10).0.is_none(), "the request of this term is still in flight");
    }

    #[test]
    fn a_request_that_may_have_been_forgotten_is_rejected() {
        let requests = requests(1000);
        let is_proposed = |id, known| send(&requests, id, known).0.is_some();
        assert!(!is_proposed(1, 0) && !is_proposed(1, 9) && !is_proposed(1, 11));
        assert!(is_proposed(1, 10));
        for index in 11..=100 {
            apply(&requests, index, index as u8);
        }
        assert_eq!(send(&requests, 99, 10).1.try_recv().unwrap(), Ok("99".into()));
        let forgotten = Err(ProposeError::Forgotten { applied: 100 });
        assert_eq!(send(&requests, 11, 10).1.try_recv().unwrap(), forgotten);
        assert!(is_proposed(200, 100));
    }
}

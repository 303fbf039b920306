//! The bookkeeping for many concurrent calls on one stream: their ids, the requests that wait to be sent, and the callers that
//! wait for responses. Above all, it knows which calls were certainly not sent when a stream ends.
//!
//! [Pipelines](crate::pipeline) use it, and so do the server's links for Raft. Each has its own limits, and its own lock around it.

use std::collections::{HashMap, VecDeque};
use std::task::{Context, Waker};

use crate::error::Happened;

/// `Q` is a request, and `C` whatever passes the response to its caller. Ids increase, and are never reused.
#[derive(Debug)]
pub struct Multiplexer<Q, C> {
    /// The number of the current stream. Earlier ones take no more requests.
    session: u64,
    last_id: u64,
    /// Sorted by id. A request that has left the queue may have been sent.
    queue: VecDeque<(u64, Q)>,
    callers: HashMap<u64, C>,
    stream: Option<Waker>,
}

/// Wakes the stream when it is dropped. Release the lock first, because the stream needs it.
#[derive(Debug)]
#[must_use]
pub struct Wakeup(Option<Waker>);

impl Drop for Wakeup {
    fn drop(&mut self) {
        self.0.take().into_iter().for_each(Waker::wake);
    }
}

impl<Q, C> Default for Multiplexer<Q, C> {
    fn default() -> Self {
        Multiplexer { session: 0, last_id: 0, queue: VecDeque::new(), callers: HashMap::new(), stream: None }
    }
}

impl<Q, C> Multiplexer<Q, C> {
    pub fn session(&self) -> u64 {
        self.session
    }

    /// Hands the queue to a new stream, and returns its number.
    pub fn begin_session(&mut self) -> u64 {
        self.session += 1;
        self.session
    }

    /// Returns the number of requests that have not been sent.
    pub fn queued(&self) -> usize {
        self.queue.len()
    }

    pub fn callers(&self) -> usize {
        self.callers.len()
    }

    /// Queues the request that `request` makes from its id. Returns that id.
    pub fn push(&mut self, request: impl FnOnce(u64) -> Q, caller: C) -> u64 {
        self.last_id += 1;
        self.queue.push_back((self.last_id, request(self.last_id)));
        self.callers.insert(self.last_id, caller);
        self.last_id
    }

    /// Takes the next request for the stream, if it `fits`.
    pub fn pop_if(&mut self, fits: impl FnOnce(&Q) -> bool) -> Option<Q> {
        self.queue.pop_front_if(|(_, request)| fits(request)).map(|(_, request)| request)
    }

    /// Lets the stream sleep until the next [`Multiplexer::wakeup`].
    pub fn park(&mut self, stream: &Context<'_>) {
        self.stream = Some(stream.waker().clone());
    }

    pub fn wakeup(&mut self) -> Wakeup {
        Wakeup(self.stream.take())
    }

    /// Removes a caller, because its response has arrived, or because it no longer waits. Its request stays in the queue.
    pub fn remove(&mut self, id: u64) -> Option<C> {
        self.callers.remove(&id)
    }

    /// Takes a request back. Returns false if it may have been sent.
    pub fn withdraw(&mut self, id: u64) -> bool {
        self.queue.binary_search_by_key(&id, |(id, _)| *id).is_ok_and(|at| self.queue.remove(at).is_some())
    }

    /// Ends the session. Returns each caller with its id, and with whether its request was sent.
    pub fn end(&mut self) -> impl Iterator<Item = (u64, Happened, C)> + use<Q, C> {
        self.session += 1;
        let first_unsent = std::mem::take(&mut self.queue).front().map_or(u64::MAX, |(id, _)| *id);
        let sent = move |id| if id < first_unsent { Happened::Unknown } else { Happened::No };
        std::mem::take(&mut self.callers).into_iter().map(move |(id, caller)| (id, sent(id), caller))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_request_in_the_queue_was_certainly_not_sent() {
        let mut calls = Multiplexer::default();
        let ids =
            ["answered", "sent", "withdrawn", "forgotten", "queued"].map(|name| calls.push(|_| name, name));
        assert_eq!(
            [calls.pop_if(|_| true), calls.pop_if(|_| true), calls.pop_if(|_| false)],
            [Some("answered"), Some("sent"), None]
        );
        assert_eq!([calls.withdraw(ids[1]), calls.withdraw(ids[2])], [false, true]);
        assert!([0, 2, 3].into_iter().all(|at| calls.remove(ids[at]).is_some()));
        let session = calls.begin_session();
        let mut ended = Vec::from_iter(calls.end());
        ended.sort_by_key(|(id, ..)| *id);
        assert_eq!(ended, [(ids[1], Happened::Unknown, "sent"), (ids[4], Happened::No, "queued")]);
        assert_eq!((calls.queued(), calls.callers()), (0, 0));
        assert!(calls.session() != session && calls.push(|_| "new", "new") > ids[4]);
    }
}

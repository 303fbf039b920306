//! A watch is a task that stays at most one response ahead of its client.

use std::sync::Arc;

use rushkv_protocol::WatchOptions;
use tokio::sync::mpsc;

use super::Request;
use crate::access::{Action, Effect};
use crate::api::Backend;
use crate::api::admission::caller::Caller;
use crate::api::admission::origin::Origin;
use crate::budget::Call;
use crate::budget::fair_share::{Grant, Resource, Share};
use crate::error::{Error, Reason, Result};
use crate::kv::Keys;
use crate::proto::v1::WatchResponse;
use crate::request::{Deadline, Routed};
use crate::router::watcher::{Watcher, event_bytes};

/// The responses of a watch, each with its memory, up to the first error. They are boxed, because even an empty channel
/// has room for 32 items.
pub(in crate::api) type Responses = mpsc::Receiver<Box<Result<(WatchResponse, Grant)>>>;

impl Request for (Keys, WatchOptions) {
    type Response = Responses;

    fn effect(&self) -> Effect {
        Effect::Read
    }

    /// The protocol has to end the stream when the caller is [revoked](Caller::revoked).
    fn check(self, caller: &Caller) -> Result<Self> {
        self.0.check()?;
        caller.check_range(Action::Read, Some(&self.0.start), self.0.upper()).map(|()| self)
    }

    async fn run(self, node: &Arc<impl Backend>, origin: &Origin, call: &Call) -> Routed<Responses> {
        let share = origin.share.clone();
        let started =
            node.watch(&self.0, self.1, share.watch_permits.clone(), call.clone()).and_then(|watcher| {
                let grant = share.reserve(Resource::Streams, watcher.bytes())?;
                let (sender, responses) = mpsc::channel(1);
                tokio::spawn(forward(Box::new(watcher), sender, share, call.deadline, grant));
                Ok(responses)
            });
        started.into()
    }
}

async fn forward(
    mut watcher: Box<Watcher>,
    sender: mpsc::Sender<Box<Result<(WatchResponse, Grant)>>>,
    share: Arc<Share>,
    deadline: Deadline,
    _grant: Grant,
) {
    let mut expired = std::pin::pin!(tokio::time::sleep_until(deadline));
    while let Ok(slot) = sender.reserve().await {
        let response = tokio::select! {
            biased;
            () = &mut expired => Err(Error::new(Reason::DeadlineExceeded, "the deadline of the watch passed")),
            response = watcher.next() => response,
            () = sender.closed() => return,
        };
        let counted = response.and_then(|response| {
            let grant = share.reserve(Resource::Responses, response.events.iter().map(event_bytes).sum())?;
            Ok((response, grant))
        });
        if let (Some(traffic), Ok((response, _))) = (share.traffic.get(), &counted) {
            let records = response.events.iter().filter_map(|event| event.record.as_ref());
            traffic.respond(records.map(|record| record.key.len() + record.value.len()).sum(), None);
        }
        let is_last = counted.is_err();
        slot.send(Box::new(counted));
        if is_last {
            return;
        }
    }
}

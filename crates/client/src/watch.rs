//! Implements watches. A task reads the server's stream, and resumes it from the last position whenever it breaks.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::Stream;
use rushkv_protocol::backoff::jittered;
use rushkv_protocol::error::{Error, Happened, Reason, Result};
use rushkv_protocol::limits::{WATCH_DEADLINE_MAX, WATCH_SILENCE_MAX};
use rushkv_protocol::proto::v1;
use rushkv_protocol::rpc::judge;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tonic::Streaming;

use crate::call::{Kind, Rounds, backoff, may_retry, mismatched, with_endpoint};
use crate::endpoints::Endpoint;
use crate::{Client, Keys, Record, WatchOptions, kv_client};

/// Number of updates that are read ahead.
const UPDATES_AHEAD: usize = 16;

/// If the application reads no update for this long, the stream is closed until it does. Unread messages would use up
/// the flow-control window that other calls on the connection need.
const UNREAD_MAX: Duration = Duration::from_millis(200);

/// A node accepts a watch without asking another, so one that takes longer may hang.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);

/// What a [`Watch`] reports.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Update {
    /// Present records or changes. After the first `Synced`, the writes of a transaction to one tag are never divided between
    /// updates.
    Events(Vec<Event>),
    /// The events so far include each write that was acknowledged before the watch started, resumed or was reset.
    Synced,
    /// The watch has lost contact with the cluster, and is trying to resume. `Synced` follows once it has caught up.
    Stale(Error),
    /// The cluster no longer has the changes that the watch has missed. Forget all records: the present ones follow.
    Reset,
}

/// A present record, or a change.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Event {
    /// What has happened.
    pub kind: EventKind,
    /// The record after the change. After a delete or an expiry, only its key and `mod_revision` have a meaning.
    pub record: Record,
    /// The revision at which the change took effect in its partition, or 0 for a present record. The events of a transaction
    /// in one tag have the same one.
    pub revision: u64,
}

/// The kind of an [`Event`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum EventKind {
    /// A present record, a put or an addition.
    Put,
    /// The key was deleted.
    Delete,
    /// An expired record was removed. If it expired just before the watch started, there was no `Put` for it.
    Expire,
    /// Only the time to live has changed. The record has no value.
    Touch,
}

impl TryFrom<v1::Event> for Event {
    type Error = Error;

    fn try_from(event: v1::Event) -> Result<Event> {
        let kind = match event.kind() {
            v1::EventKind::Put => EventKind::Put,
            v1::EventKind::Delete => EventKind::Delete,
            v1::EventKind::Expire => EventKind::Expire,
            v1::EventKind::Touch => EventKind::Touch,
            v1::EventKind::Unspecified => return Err(mismatched()),
        };
        Ok(Event { kind, record: event.record.ok_or_else(mismatched)?.into(), revision: event.revision })
    }
}

impl Client {
    /// Streams the present records of some keys, then [`Update::Synced`], and then each change once.
    ///
    /// ```no_run
    /// use futures_util::TryStreamExt as _;
    /// use rushkv_client::{Keys, Update};
    ///
    /// # async fn example(client: rushkv_client::Client) -> rushkv_client::error::Result<()> {
    /// let mut watch = client.watch(Keys::prefix("app/"));
    /// while let Some(update) = watch.try_next().await? {
    ///     if let Update::Events(events) = update {
    ///         println!("{events:?}");
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// Changes to keys with the same tag are in order. The watch resumes automatically, and only ends after an error that
    /// is not temporary, such as a revoked token. If you only need the current records, use [`Client::live_map`].
    ///
    /// Each watch takes one of the 1024 streams of a connection, so thousands need [more connections](crate::Builder).
    pub fn watch(&self, keys: Keys) -> Watch {
        self.watch_with(keys, WatchOptions::default())
    }

    /// Like [`watch`](Client::watch), with options.
    pub fn watch_with(&self, Keys { start, end }: Keys, options: WatchOptions) -> Watch {
        let WatchOptions { position, changes_only, keys_only, touches } = options;
        let (sender, updates) = mpsc::channel(UPDATES_AHEAD);
        let mut watch = Watch { updates, position: position.clone(), task: JoinSet::new() };
        let request =
            v1::WatchRequest { start, end, position, changes_only, keys_only, touches, ..Default::default() };
        let reader =
            Reader { client: self.clone(), request, sender, stream: None, is_synced: false, is_stale: false };
        watch.task.spawn(reader.run());
        watch
    }
}

/// An update, if there is more than progress, and the position after it.
type Item = (Option<Result<Update>>, Bytes);

/// The stream of [`Client::watch`]. Drop it to end the watch.
#[derive(Debug)]
pub struct Watch {
    updates: mpsc::Receiver<Item>,
    position: Bytes,
    task: JoinSet<()>,
}

impl Watch {
    /// Returns the position after the updates that you have read, for [`WatchOptions::position`].
    pub fn position(&self) -> Bytes {
        self.position.clone()
    }
}

impl Stream for Watch {
    type Item = Result<Update>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Update>>> {
        while let Some((update, position)) = ready!(self.updates.poll_recv(cx)) {
            self.position = position;
            if update.is_some() {
                return Poll::Ready(update);
            }
        }
        Poll::Ready(None)
    }
}

type ServerStream = (Arc<Endpoint>, Streaming<v1::WatchResponse>);

struct Reader {
    client: Client,
    request: v1::WatchRequest,
    sender: mpsc::Sender<Item>,
    stream: Option<ServerStream>,
    /// What the application was last told.
    is_synced: bool,
    is_stale: bool,
}

impl Reader {
    async fn run(mut self) {
        let mut backoff = backoff();
        loop {
            match self.forward().await {
                Ok(()) => backoff.reset(),
                Err(error) if may_retry(Kind::Read, &error) => {
                    if !self.is_stale {
                        (self.is_stale, self.is_synced) = (true, false);
                        self.send(Some(Ok(Update::Stale(error)))).await;
                    }
                    sleep(jittered(backoff.fail())).await;
                }
                Err(error) => return self.send(Some(Err(error))).await,
            }
        }
    }

    /// Passes on the messages up to the next position.
    async fn forward(&mut self) -> Result<()> {
        let (endpoint, mut messages) = match self.stream.take() {
            Some(stream) => stream,
            None => self.open().await?,
        };
        let (last, events) = receive(&mut messages).await.map_err(|error| {
            self.client.inner.pool.switch_from(&endpoint);
            with_endpoint(&endpoint, error)
        })?;
        self.stream = Some((endpoint, messages));
        if last.reset {
            (self.is_synced, self.request.position) = (false, Bytes::new());
            self.send(Some(Ok(Update::Reset))).await;
        }
        self.request.position = Bytes::copy_from_slice(&last.position);
        self.send((!events.is_empty()).then_some(Ok(Update::Events(events)))).await;
        if last.synced && !self.is_synced {
            (self.is_stale, self.is_synced) = (false, true);
            self.send(Some(Ok(Update::Synced))).await;
        }
        Ok(())
    }

    async fn open(&mut self) -> Result<ServerStream> {
        let (mut rounds, deadline) = (Rounds::new(&self.client.inner), self.client.deadline());
        let send = |channel, request| async move { kv_client(channel).watch(request).await };
        loop {
            let endpoint = rounds.next(None, deadline).await?;
            let (caller, until) = (self.client.caller(), Instant::now() + OPEN_TIMEOUT);
            match caller.attempt(Kind::Read, &endpoint, &self.request, WATCH_DEADLINE_MAX, until, &send).await
            {
                Ok(response) => return Ok((endpoint, response.into_inner())),
                Err(failed) => crate::scan::retry_elsewhere(&self.client, &mut rounds, endpoint, failed)?,
            }
        }
    }

    async fn send(&mut self, update: Option<Result<Update>>) {
        // A later position replaces this one, so progress must not fill the queue.
        if update.is_none() && self.sender.capacity() < UPDATES_AHEAD {
            return;
        }
        if timeout(UNREAD_MAX, self.sender.reserve()).await.is_err() {
            self.stream = None;
        }
        // This only fails if the watch was dropped, which also ends this task.
        let _ = self.sender.send((update, self.request.position.clone())).await;
    }
}

/// Returns the next message with a position, and all events up to that position.
async fn receive(messages: &mut Streaming<v1::WatchResponse>) -> Result<(v1::WatchResponse, Vec<Event>)> {
    let mut events = Vec::new();
    loop {
        let mut message = match timeout(WATCH_SILENCE_MAX, messages.message()).await {
            Ok(Ok(Some(message))) => message,
            Ok(Err(status)) if !status.details().is_empty() => {
                return Err(judge(Kind::Read, &status, Happened::No, false));
            }
            Ok(_) => return Err(Error::new(Reason::Unavailable, "the stream of the watch was interrupted")),
            Err(_) => return Err(Error::new(Reason::Unavailable, "the node has stopped responding")),
        };
        for event in message.events.drain(..) {
            events.push(event.try_into()?);
        }
        if !message.more {
            return Ok((message, events));
        }
    }
}

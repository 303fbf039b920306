//! Implements watches. A task reads the server's stream, and resumes it from the last position whenever it breaks.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::Stream;
use rushkv_protocol::backoff::{Backoff, jittered};
use rushkv_protocol::error::{Error, Happened, Reason, Result, UNREACHED};
use rushkv_protocol::limits::{WATCH_DEADLINE_MAX, WATCH_SILENCE_MAX};
use rushkv_protocol::proto::v1;
use rushkv_protocol::rpc::judge;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::Streaming;
use tracing::{info, warn};

use crate::call::{Kind, Rounds, backoff, may_retry, mismatched, with_endpoint};
use crate::connections::StreamSlot;
use crate::endpoints::Endpoint;
use crate::scan::UNREAD_MAX;
use crate::telemetry::FailureLog;
use crate::{Client, Keys, Record, TIMEOUT_DEFAULT, WatchOptions, kv_client};

/// Number of updates that are read ahead.
const UPDATES_AHEAD: usize = 16;

/// The key in the metadata of the error with which [`Watch::next_event`] reports a [reset](Update::Reset).
pub const WATCH_RESET: &str = "watch_reset";

/// A node accepts a watch without asking another, so one that takes longer may hang.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);

/// The first and the longest pause after an error that is not temporary. Usually, a person has to fix its cause.
const REFUSED_PAUSE_FIRST: Duration = Duration::from_millis(500);
const REFUSED_PAUSE_MAX: Duration = Duration::from_secs(5);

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
    /// Returns the present records of some keys, and then each change once.
    ///
    /// ```no_run
    /// # async fn example(client: rushkv_client::Client) -> rushkv_client::error::Result<()> {
    /// let mut watch = client.watch(rushkv_client::Keys::prefix("app/")).await?;
    /// loop {
    ///     println!("{:?}", watch.next_event().await?);
    /// }
    /// # }
    /// ```
    ///
    /// Changes to keys with the same tag are in order. The watch resumes automatically. If you only need the current records, use
    /// [`Client::live_map`].
    ///
    /// The watch has started when this method returns, so it misses no later write. Until the first [`Update::Synced`], it may
    /// only show the result of several changes to a key.
    ///
    /// # Errors
    ///
    /// Fails if the user may not read the keys, or if the watch can't be started within the timeout.
    pub async fn watch(&self, keys: Keys) -> Result<Watch> {
        self.watch_with(keys, WatchOptions::default()).await
    }

    /// Like [`watch`](Client::watch), with options.
    ///
    /// # Errors
    ///
    /// The same errors as [`watch`](Client::watch).
    pub async fn watch_with(&self, keys: Keys, options: WatchOptions) -> Result<Watch> {
        keys.check()?;
        // Otherwise, the present records or the position cover the time until the node has reached all partitions.
        let needs_sync = options.changes_only && options.position.is_empty();
        let mut watch = self.spawn_watch(keys, options, None);
        self.traced("watch", watch.wait_for_start(needs_sync, self)).await?;
        Ok(watch)
    }

    /// Returns a watch that has not started yet. With `failures`, no error ends it: each one is an [`Update::Stale`].
    pub(crate) fn spawn_watch(
        &self,
        keys: Keys,
        options: WatchOptions,
        failures: Option<FailureLog>,
    ) -> Watch {
        let Keys { start, end } = keys;
        let WatchOptions { position, changes_only, keys_only, touches } = options;
        let (sender, updates) = mpsc::channel(UPDATES_AHEAD);
        let mut watch = Watch {
            updates,
            first: None,
            events: VecDeque::new(),
            position: position.clone(),
            position_after_events: Bytes::new(),
            // The caller's timeout is meant for the start. A short one must not make each election an error later.
            patience: self.timeout.max(TIMEOUT_DEFAULT),
            outage: None,
            failure: None,
            task: JoinSet::new(),
        };
        let request =
            v1::WatchRequest { start, end, position, changes_only, keys_only, touches, ..Default::default() };
        watch.task.spawn(
            Reader {
                client: self.clone(),
                request,
                sender,
                failures,
                stream: None,
                is_synced: false,
                is_stale: false,
                owes_reset: false,
            }
            .run(),
        );
        watch
    }
}

/// An update, if there is more than progress, and the position after it.
type Item = (Option<Result<Update>>, Bytes);

/// The result of [`Client::watch`]. Drop it to end the watch.
///
/// Read it with [`next_event`](Watch::next_event), or as a [`Stream`] of [`Update`]s, which tell you more. That stream only ends
/// after an error that is not temporary, such as a revoked token.
#[derive(Debug)]
pub struct Watch {
    updates: mpsc::Receiver<Item>,
    /// The item that has completed the start, until it is read.
    first: Option<Item>,
    /// The rest of the update that `next_event` is returning.
    events: VecDeque<Event>,
    position: Bytes,
    position_after_events: Bytes,
    /// How long `next_event` waits for a lost contact.
    patience: Duration,
    /// Why contact was lost, and when `next_event` reports that.
    outage: Option<(Error, Instant)>,
    /// The error that has ended the watch.
    failure: Option<Error>,
    task: JoinSet<()>,
}

impl Watch {
    /// Returns the position after what you have read, for [`WatchOptions::position`]. In the middle of an update, this is still
    /// the position before it.
    pub fn position(&self) -> Bytes {
        self.position.clone()
    }

    /// Waits for the next event. If you cancel this, no event is lost.
    ///
    /// # Errors
    ///
    /// - [`PreconditionFailed`](Reason::PreconditionFailed), with the metadata [`WATCH_RESET`]: changes were missed. If you
    ///   continue, forget all records: the present ones follow.
    /// - [`Unavailable`](Reason::Unavailable): the watch could not resume for 5 seconds, or for the client's timeout if that is
    ///   longer. If you continue, it keeps trying, and misses nothing.
    /// - Any other error has ended the watch.
    pub async fn next_event(&mut self) -> Result<Event> {
        loop {
            if let Some(event) = self.next_event_or_synced().await? {
                return Ok(event);
            }
        }
    }

    /// Like [`next_event`](Watch::next_event), but returns `None` for each [`Update::Synced`].
    ///
    /// # Errors
    ///
    /// The same errors as [`next_event`](Watch::next_event).
    pub async fn next_event_or_synced(&mut self) -> Result<Option<Event>> {
        loop {
            if let Some(event) = self.events.pop_front() {
                if self.events.is_empty() {
                    self.position = self.position_after_events.clone();
                }
                return Ok(Some(event));
            }
            let (update, position) = self.next_item_in_time().await?;
            match update.transpose()? {
                Some(Update::Events(events)) => {
                    self.events = events.into();
                    self.position_after_events = position;
                    self.outage = None;
                    continue;
                }
                Some(Update::Stale(error)) => self.outage = Some((error, Instant::now() + self.patience)),
                Some(Update::Synced) => {
                    self.position = position;
                    self.outage = None;
                    return Ok(None);
                }
                Some(Update::Reset) => {
                    self.position = position;
                    self.outage = None;
                    let message =
                        "the watch has missed changes that the cluster no longer has; forget all records";
                    return Err(Error::new(Reason::PreconditionFailed, message).with(WATCH_RESET, true));
                }
                None => {}
            }
            self.position = position;
        }
    }

    async fn next_item_in_time(&mut self) -> Result<Item> {
        let item = match self.outage.clone() {
            None => poll_fn(|cx| self.poll_item(cx)).await,
            Some((cause, until)) => {
                timeout_at(until, poll_fn(|cx| self.poll_item(cx))).await.map_err(|_| {
                    self.outage = Some((cause.clone(), Instant::now() + self.patience));
                    Error::new(
                        Reason::Unavailable,
                        format!("the watch has lost contact with the cluster: {}", cause.message),
                    )
                })?
            }
        };
        item.ok_or_else(|| self.failure.clone().unwrap_or_else(stopped))
    }

    fn poll_item(&mut self, cx: &mut Context<'_>) -> Poll<Option<Item>> {
        let item = match self.first.take() {
            None => ready!(self.updates.poll_recv(cx)),
            item => item,
        };
        if let Some((Some(Err(error)), _)) = &item {
            self.failure = Some(error.clone());
        }
        Poll::Ready(item)
    }

    pub(crate) async fn wait_for_start(&mut self, needs_sync: bool, caller: &Client) -> Result<()> {
        let message =
            format!("{}: the watch has not started before the deadline", caller.endpoints().join(", "));
        let mut cause = Error::new(Reason::DeadlineExceeded, message);
        let deadline = caller.deadline();
        while let Ok(item) = timeout_at(deadline, self.updates.recv()).await {
            let item = item.ok_or_else(stopped)?;
            match &item.0 {
                Some(Ok(Update::Stale(error)))
                    if may_retry(Kind::Read, error) && !error.metadata.contains_key(UNREACHED) =>
                {
                    cause = error.clone()
                }
                Some(Ok(Update::Stale(error)) | Err(error)) => return Err(error.clone()),
                // These changes were made before the watch has started.
                update if needs_sync && *update != Some(Ok(Update::Synced)) => {}
                _ => {
                    if needs_sync {
                        self.position = item.1.clone();
                    }
                    self.first = Some(item);
                    return Ok(());
                }
            }
        }
        Err(cause)
    }
}

fn stopped() -> Error {
    Error::new(Reason::Internal, "the Tokio runtime of the watch has stopped")
}

impl Stream for Watch {
    type Item = Result<Update>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Update>>> {
        if !self.events.is_empty() {
            self.position = self.position_after_events.clone();
            return Poll::Ready(Some(Ok(Update::Events(self.events.drain(..).collect()))));
        }
        while let Some((update, position)) = ready!(self.poll_item(cx)) {
            self.position = position;
            if update.is_some() {
                return Poll::Ready(update);
            }
        }
        // An interrupted watch must not look finished.
        Poll::Ready(self.failure.is_none().then(|| Err(self.failure.insert(stopped()).clone())))
    }
}

type ServerStream = (Arc<Endpoint>, (Streaming<v1::WatchResponse>, StreamSlot));

struct Reader {
    client: Client,
    request: v1::WatchRequest,
    sender: mpsc::Sender<Item>,
    /// `None` if the application reads the watch, and so receives its errors.
    failures: Option<FailureLog>,
    stream: Option<ServerStream>,
    /// What the application was last told.
    is_synced: bool,
    is_stale: bool,
    /// Whether a reset has arrived that the application does not know of yet.
    owes_reset: bool,
}

impl Reader {
    async fn run(mut self) {
        let mut backoff = backoff();
        let mut refused = Backoff::new(REFUSED_PAUSE_FIRST, REFUSED_PAUSE_MAX);
        loop {
            let result = self.forward().await;
            let is_new_cause = self.failures.as_mut().is_some_and(|failures| failures.record(&result));
            let Err(error) = result else {
                backoff.reset();
                refused.reset();
                continue;
            };
            let pause = match may_retry(Kind::Read, &error) {
                true => backoff.fail(),
                false if self.failures.is_some() => refused.fail(),
                false => return self.send(Some(Err(error))).await,
            };
            if !self.is_stale {
                info!(start = %self.request.start.escape_ascii(), error = error.message, "watch was interrupted");
            }
            if !self.is_stale || is_new_cause {
                self.is_stale = true;
                self.is_synced = false;
                self.send(Some(Ok(Update::Stale(error)))).await;
            }
            sleep(jittered(pause)).await;
        }
    }

    /// Passes on the messages up to the next position.
    async fn forward(&mut self) -> Result<()> {
        let (endpoint, mut messages) = match self.stream.take() {
            Some(stream) => stream,
            None => self.open().await?,
        };
        let (last, mut events) = receive(&mut messages.0).await.map_err(|error| {
            self.client.inner.pool.switch_from(&endpoint);
            with_endpoint(&endpoint, error)
        })?;
        self.stream = Some((endpoint, messages));
        self.owes_reset |= last.reset;
        // Without the present records, a watch misses changes until it is synced. The application must not reload before that.
        if self.owes_reset && self.request.changes_only && !last.synced {
            return Ok(());
        }
        // Another interruption before the watch has caught up is reported again.
        self.is_stale &= events.is_empty() && !self.owes_reset;
        if self.owes_reset {
            warn!(start = %self.request.start.escape_ascii(), "watch was reset, because it has missed changes");
            self.owes_reset = false;
            self.is_synced = false;
            self.request.position = Bytes::new();
            if self.request.changes_only {
                events.clear();
                self.request.position = Bytes::copy_from_slice(&last.position);
            }
            self.send(Some(Ok(Update::Reset))).await;
        }
        self.request.position = Bytes::copy_from_slice(&last.position);
        self.send((!events.is_empty()).then_some(Ok(Update::Events(events)))).await;
        if last.synced && !self.is_synced {
            self.is_stale = false;
            self.is_synced = true;
            self.send(Some(Ok(Update::Synced))).await;
        }
        Ok(())
    }

    async fn open(&mut self) -> Result<ServerStream> {
        let mut rounds = Rounds::new(&self.client.inner);
        let deadline = self.client.deadline();
        let send = |channel, request| async move { kv_client(channel).watch(request).await };
        loop {
            let endpoint = rounds.next(None, deadline).await?;
            let caller = self.client.caller();
            let until = Instant::now() + OPEN_TIMEOUT;
            match caller.open_stream(&endpoint, &self.request, WATCH_DEADLINE_MAX, until, send).await {
                Ok(messages) => return Ok((endpoint, messages)),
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

//! Implements scans. The caller receives a single stream of records, which can be assembled from several server
//! streams.
//!
//! If a server's stream breaks, the scan continues from the page token of the last received message, at another
//! endpoint if necessary. The caller receives each record once and in order. Temporary failures end the scan only if no
//! message arrives within the client's timeout. If a node stops responding, that timeout starts again for the others.
//!
//! Most scans are short, so the first page is requested through a pipeline. If that fails, the streams deal with the cause.
//!
//! A task reads one page ahead, so that the server's stream is never left unread while the application is busy.
//!
//! If an endpoint can't read some partitions, a stale scan tries the other endpoints. If none of them can read all
//! partitions, it continues without the missing ones. After the last record, it returns an error that names them.

use std::pin::Pin;
use std::slice;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, StreamExt as _};
use rushkv_protocol::error::{Error, Happened, MISSING_PARTITIONS, Reason, Result, missing_partitions};
use rushkv_protocol::proto::v1;
use rushkv_protocol::rpc::{Failed, judge};
use rushkv_protocol::{limits, partitioning};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};
use tonic::Streaming;
use tracing::Instrument as _;

use super::call::{Kind, Rounds, may_retry, with_endpoint};
use super::connections::StreamSlot;
use super::endpoints::Endpoint;
use super::{Client, Record, ScanOptions, Source, kv_client};

/// If the application reads nothing for this long, the stream of a scan or a watch is closed until it does. Unread messages
/// take memory in the client and in the node.
pub(super) const UNREAD_MAX: Duration = Duration::from_millis(200);

/// The first cluster version whose pipelines take scans.
const PIPELINED_FROM: u32 = 6;

/// A node reads this many records without a thread.
const FIRST_PAGE_RECORDS: u64 = 256;

/// The attempt in a pipeline takes at most this long, and a quarter of the timeout.
const FIRST_PAGE_TIME_MAX: Duration = Duration::from_secs(1);

/// Some records, or `None` after the last one.
type Page = Result<Option<Vec<v1::Record>>>;

/// The stream of [`Client::scan`].
pub(super) struct Scan {
    /// Becomes the task when the first record is requested.
    reader: Option<Box<(Reader, mpsc::Sender<Page>)>>,
    task: JoinSet<()>,
    pages: mpsc::Receiver<Page>,
    page: std::vec::IntoIter<v1::Record>,
    has_ended: bool,
}

impl Scan {
    /// `snapshot` is an id, or empty.
    pub(super) fn new(client: Client, options: ScanOptions, snapshot: String) -> Scan {
        let (sender, pages) = mpsc::channel(1);
        let reader = Some(Box::new((Reader::new(client, options, snapshot), sender)));
        Scan { reader, task: JoinSet::new(), pages, page: Vec::new().into_iter(), has_ended: false }
    }
}

impl Stream for Scan {
    type Item = Result<Record>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Record>>> {
        if let Some((reader, sender)) = self.reader.take().map(|boxed| *boxed) {
            self.task.spawn(reader.run(sender).in_current_span());
        }
        while !self.has_ended {
            if let Some(record) = self.page.next() {
                return Poll::Ready(Some(Ok(record.into())));
            }
            // An interrupted scan must not look complete.
            let stopped =
                || Err(Error::new(Reason::Unavailable, "the Tokio runtime of the scan has stopped"));
            match ready!(self.pages.poll_recv(cx)).unwrap_or_else(stopped) {
                Ok(Some(records)) => self.page = records.into_iter(),
                Ok(None) => self.has_ended = true,
                Err(error) => {
                    self.has_ended = true;
                    return Poll::Ready(Some(Err(error)));
                }
            }
        }
        Poll::Ready(None)
    }
}

/// An open stream from a server.
struct ServerStream {
    endpoint: Arc<Endpoint>,
    messages: Streaming<v1::ScanResponse>,
    _slot: StreamSlot,
    /// Whether no message has been received yet.
    fresh: bool,
}

struct Reader {
    client: Client,
    request: v1::ScanRequest,
    /// The number of records that can still be returned before the limit is reached. `None` means no limit.
    remaining: Option<u64>,
    /// The number of records to request in each stream, once the application has turned out to be slow. The node would
    /// otherwise send several pages, of which only the first is used.
    stream_limit: Option<u64>,
    open: Option<ServerStream>,
    /// Records that have been received but not passed on yet.
    page: Vec<v1::Record>,
    /// Whether the last page of the range has been received.
    exhausted: bool,
}

impl Reader {
    fn new(client: Client, options: ScanOptions, snapshot: String) -> Reader {
        let source = if options.stale { Source::AnyReplica } else { Source::Leader };
        // A stale scan reserves a quarter of the timeout, so that it can still continue without the partitions whose
        // replicas have not responded.
        let message_timeout = if options.stale { client.timeout / 4 * 3 } else { Duration::ZERO };
        let request = v1::ScanRequest {
            prefix: Bytes::new(),
            start: options.start,
            end: options.end,
            limit: 0,
            page_token: Bytes::new(),
            keys_only: options.keys_only,
            reverse: options.reverse,
            consistency: source.consistency().into(),
            skip_partitions: Vec::new(),
            message_timeout_ms: u32::try_from(message_timeout.as_millis()).unwrap_or(u32::MAX),
            snapshot,
        };
        let remaining = options.limit;
        Reader {
            client,
            request,
            remaining,
            stream_limit: None,
            open: None,
            page: Vec::new(),
            exhausted: false,
        }
    }

    async fn run(mut self, pages: mpsc::Sender<Page>) {
        loop {
            let page = self.next().await;
            let count = if let Ok(Some(records)) = &page { records.len() as u64 } else { 0 };
            if pages.send(page).await.is_err() || count == 0 {
                return;
            }
            let is_read = timeout(UNREAD_MAX, pages.reserve()).await.is_ok();
            if is_read {
                // The pause may have been a single one.
                self.stream_limit = self.stream_limit.map(|limit| limit.saturating_mul(2));
            } else {
                (self.open, self.stream_limit) = (None, Some(count));
                // If the scan was dropped, the next send fails.
                let _ = pages.reserve().await;
            }
        }
    }

    async fn next(&mut self) -> Page {
        while self.page.is_empty() {
            if self.exhausted || self.remaining == Some(0) {
                let missing = &self.request.skip_partitions;
                return if missing.is_empty() { Ok(None) } else { Err(missing_partitions(missing)) };
            }
            self.client.clone().traced("scan", self.next_page()).await?;
        }
        let mut page = std::mem::take(&mut self.page);
        if let Some(remaining) = &mut self.remaining {
            page.truncate(usize::try_from(*remaining).unwrap_or(usize::MAX));
            *remaining -= page.len() as u64;
        }
        Ok(Some(page))
    }

    /// Receives the next message. Opens a new stream if none is open, or if the current one breaks.
    async fn next_page(&mut self) -> Result<()> {
        let mut deadline = Instant::now() + self.client.timeout;
        if let Some(page) = self.try_first_page().await {
            self.accept(page);
            return Ok(());
        }
        let mut has_left_silent_node = false;
        let client = self.client.clone();
        let mut rounds = Rounds::new(&client.inner);
        // The endpoints that can't read all partitions, each with the partitions that it can't read.
        let mut incomplete: Vec<(Arc<Endpoint>, Vec<u32>)> = Vec::new();
        loop {
            let endpoint = match &self.open {
                Some(open) => open.endpoint.clone(),
                None => {
                    let next = rounds.next(self.leader_of_first_key(), deadline).await;
                    let is_untried = |next: &Arc<Endpoint>| incomplete.iter().all(|(tried, _)| tried != next);
                    // If there is no time left, or all endpoints have been tried, continue on a new stream without the
                    // missing partitions.
                    if !next.as_ref().is_ok_and(is_untried)
                        && let Some((_, missing)) = incomplete.iter().min_by_key(|(_, missing)| missing.len())
                    {
                        self.request.skip_partitions.extend(missing);
                        return Ok(());
                    }
                    next?
                }
            };
            let waiting_since = Instant::now();
            let Err(failed) = self.receive_from(&endpoint, deadline).await else { return Ok(()) };
            let missing = self.new_missing_partitions(&failed.error);
            // A node that hangs looks like a slow page, until the timeout or a ping ends the wait. The others then get a new timeout.
            let was_silent = missing.is_empty() && waiting_since.elapsed() >= client.timeout / 2;
            if was_silent && !has_left_silent_node && client.inner.pool.usable(slice::from_ref(&endpoint)) > 0
            {
                has_left_silent_node = true;
                endpoint.fail(&failed.error);
                deadline = Instant::now() + client.timeout;
            }
            if !missing.is_empty() {
                incomplete.push((endpoint.clone(), missing));
            }
            retry_elsewhere(&client, &mut rounds, endpoint, failed)?;
        }
    }

    async fn try_first_page(&self) -> Option<v1::ScanResponse> {
        let Reader { client, request, .. } = self;
        let routes = &client.inner.routes;
        if !request.page_token.is_empty()
            || !request.snapshot.is_empty()
            || routes.cluster_version() < PIPELINED_FROM
        {
            return None;
        }
        let leader = self.leader_of_first_key()?;
        let endpoint = routes.reader_of(partitioning::hash(&request.start)).unwrap_or(leader);
        if !endpoint.is_healthy() {
            return None;
        }
        let limit = self.remaining.unwrap_or(u64::MAX).min(FIRST_PAGE_RECORDS);
        let deadline = Instant::now() + (client.timeout / 4).min(FIRST_PAGE_TIME_MAX);
        client
            .caller()
            .try_pipelined(&endpoint, &v1::ScanRequest { limit, ..request.clone() }, deadline)
            .await
    }

    fn accept(&mut self, page: v1::ScanResponse) {
        // The last page has no token.
        self.exhausted = page.page_token.is_empty();
        self.request.page_token = page.page_token;
        self.page = page.records;
    }

    /// Any node could serve a linearizable scan, but one node would then have to merge the records of all scans.
    fn leader_of_first_key(&self) -> Option<Arc<Endpoint>> {
        let v1::ScanRequest { prefix, start, .. } = &self.request;
        if self.request.consistency() == v1::Consistency::Stale {
            return None;
        }
        self.client.inner.routes.leader_of(partitioning::hash(if prefix.is_empty() { start } else { prefix }))
    }

    async fn open_stream(&self, endpoint: Arc<Endpoint>, deadline: Instant) -> Result<ServerStream, Failed> {
        let limit = self.remaining.into_iter().chain(self.stream_limit).min().unwrap_or(0);
        let request = v1::ScanRequest { limit, ..self.request.clone() };
        let send = |channel, request| async move { kv_client(channel).scan(request).await };
        // Request the maximum duration for the stream. When it expires, the scan continues on a new stream.
        let grpc_timeout = limits::CALL_DEADLINE_MAX;
        let caller = self.client.caller();
        let (messages, _slot) = caller.open_stream(&endpoint, &request, grpc_timeout, deadline, send).await?;
        Ok(ServerStream { endpoint, messages, _slot, fresh: true })
    }

    /// Receives one message from the open stream, or else from a new one to `endpoint`. A node can hang in either step.
    async fn receive_from(&mut self, endpoint: &Arc<Endpoint>, deadline: Instant) -> Result<(), Failed> {
        let mut open = match self.open.take() {
            Some(open) => open,
            None => self.open_stream(endpoint.clone(), deadline).await?,
        };
        let (error, responded) = match timeout_at(deadline, open.messages.next()).await {
            Ok(Some(Ok(message))) => {
                self.accept(message);
                self.open = Some(ServerStream { fresh: false, ..open });
                return Ok(());
            }
            // If the stream ended without any message, the range is empty. Otherwise, the last message had a token, so
            // there may be more records: continue on a new stream.
            Ok(None) => {
                self.exhausted = open.fresh;
                return Ok(());
            }
            Ok(Some(Err(status))) => {
                (judge(Kind::Read, &status, Happened::No, Instant::now() >= deadline), true)
            }
            Err(_) => (Error::new(Reason::DeadlineExceeded, "no further records before the deadline"), false),
        };
        let error = with_endpoint(&open.endpoint, error);
        Err(Failed { error, responded, was_sent: true, metadata: tonic::metadata::MetadataMap::new() })
    }

    /// Returns the partitions that the error names as missing, except for those that the scan already skips.
    fn new_missing_partitions(&self, error: &Error) -> Vec<u32> {
        let numbers = error.metadata.get(MISSING_PARTITIONS).into_iter().flat_map(|text| text.split(','));
        let missing = numbers.filter_map(|number| number.parse::<u32>().ok());
        missing.filter(|number| !self.request.skip_partitions.contains(number)).collect()
    }
}

/// Prepares the next attempt at another endpoint.
///
/// # Errors
///
/// Returns the error from the failed attempt if it is not temporary.
pub(super) fn retry_elsewhere(
    client: &Client,
    rounds: &mut Rounds<'_>,
    endpoint: Arc<Endpoint>,
    failed: Failed,
) -> Result<()> {
    // A background task also retries the other errors, which may be those of one node.
    client.inner.pool.switch_from(&endpoint);
    if !may_retry(Kind::Read, &failed.error) {
        return Err(failed.error);
    }
    rounds.record_failure(endpoint, failed);
    Ok(())
}

//! A scan is a task that reads one page after the other, and stays at most one page ahead of its client.

use std::collections::BTreeSet;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use rushkv_protocol::prefix_end;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::page_token::Range;
use super::{Counted, Request};
use crate::access::{Action, Effect, range_prefix};
use crate::api::Backend;
use crate::api::admission::caller::Caller;
use crate::api::admission::origin::Origin;
use crate::api::wire::{self, invalid};
use crate::budget::Call;
use crate::budget::fair_share::{Grant, Resource, Share};
use crate::error::{Error, Reason, Result};
use crate::limits::{
    CALL_DEADLINE_DEFAULT, KEY_BYTES_MAX, MESSAGE_BYTES_MAX, PARTITIONS_MAX, SCAN_MESSAGE_RECORDS, check_size,
};
use crate::proto::v1;
use crate::request::{Consistency, Routed, ScanQuery, SnapshotId, Source};
use crate::traffic::UserTraffic;
use crate::types::PartitionId;
use crate::waits::Stopwatch;

/// Number of pages that a scan reads ahead, so that the next page is read while the current one is sent to the client.
const SCAN_PAGES_AHEAD: usize = 1;

/// The memory of a scan that waits for its turn, with its task and its response stream. It also limits how long the line gets.
const SCAN_BYTES: usize = 40 * 1024;

/// A record adds at most this much to a message, besides its key and its value.
const RECORD_BYTES: usize = 80;

/// The memory for each partition that a scan skips, in its own set and in that of the query.
const SKIPPED_BYTES: usize = 24;

impl Request for v1::ScanRequest {
    type Response = ScanStream;

    fn effect(&self) -> Effect {
        Effect::Read
    }

    fn is_stale_read(&self) -> bool {
        matches!(wire::consistency(self.consistency), Ok(Consistency::Stale))
    }

    fn check(self, caller: &Caller) -> Result<Self> {
        range(&self, caller).map(|_| self)
    }

    async fn run(self, node: &Arc<impl Backend>, origin: &Origin, call: &Call) -> Routed<ScanStream> {
        let start = |scan: Scan| {
            let (pages, stream) = mpsc::channel(SCAN_PAGES_AHEAD);
            // The task ends at the end of the range, at the deadline, or when the stream is dropped.
            tokio::spawn(scan.run(node.clone(), pages));
            ScanStream { pages: stream, ended: false }
        };
        Scan::new(&self, &**node, origin, call).map(start).into()
    }
}

/// The first message of a scan, which needs no task.
#[derive(Debug)]
pub(in crate::api) struct FirstPage {
    pub scan: v1::ScanRequest,
    /// The message is cut to this size, unless its first record is larger.
    pub bytes_max: usize,
}

impl Request for FirstPage {
    type Response = v1::ScanResponse;

    fn effect(&self) -> Effect {
        Effect::Read
    }

    fn is_stale_read(&self) -> bool {
        self.scan.is_stale_read()
    }

    fn check(self, caller: &Caller) -> Result<Self> {
        Ok(FirstPage { scan: self.scan.check(caller)?, ..self })
    }

    async fn run(self, node: &Arc<impl Backend>, origin: &Origin, call: &Call) -> Routed<v1::ScanResponse> {
        let read =
            async { Scan::new(&self.scan, &**node, origin, call)?.next(&**node, self.bytes_max).await };
        read.await.map(|page| page.message).into()
    }
}

impl Counted for FirstPage {
    fn method(&self) -> &'static str {
        "Scan"
    }

    fn sent(page: &v1::ScanResponse) -> (usize, Option<&Error>) {
        (data_bytes(page), None)
    }
}

fn data_bytes(page: &v1::ScanResponse) -> usize {
    page.records.iter().map(|record| record.key.len() + record.value.len()).sum()
}

/// Returns the range that a scan requests, regardless of its page token. The caller must have the right to read all of
/// it, even if the scan ends earlier.
pub(in crate::api) fn range(request: &v1::ScanRequest, caller: &Caller) -> Result<Range> {
    for (what, bound) in
        [("the prefix is", &request.prefix), ("start is", &request.start), ("end is", &request.end)]
    {
        check_size(what, bound.len(), KEY_BYTES_MAX, "bytes")?;
    }
    let bound = |bytes: &Bytes| (!bytes.is_empty()).then(|| bytes.clone());
    let (start, end) = match request.prefix.is_empty() {
        true => (bound(&request.start), bound(&request.end)),
        false if request.start.is_empty() && request.end.is_empty() => {
            (Some(request.prefix.clone()), prefix_end(&request.prefix))
        }
        false => return Err(invalid("a scan takes either a prefix, or start and end, but not both")),
    };
    caller.check_range(Action::Read, start.as_deref(), end.as_deref())?;
    Ok(Range { start, end, reverse: request.reverse, snapshot: request.snapshot.clone() })
}

/// Returns the partitions that a scan omits.
pub(in crate::api) fn skipped_partitions(request: &v1::ScanRequest) -> Result<BTreeSet<PartitionId>> {
    let ids = &request.skip_partitions;
    check_size("the scan skips", ids.len(), PARTITIONS_MAX as usize, "partitions")?;
    Ok(ids.iter().copied().map(PartitionId).collect())
}

/// An in-flight scan.
struct Scan {
    /// The requested range. Page tokens are only valid for this range.
    range: Range,
    /// The part of the range that has not been read yet.
    rest: Range,
    remaining: u64,
    keys_only: bool,
    skip: BTreeSet<PartitionId>,
    consistency: Consistency,
    snapshot: Option<SnapshotId>,
    call: Call,
    /// How long the node may take to read a page.
    page_timeout: Duration,
    share: Arc<Share>,
    traffic: Arc<UserTraffic>,
    _grant: Grant,
}

/// A page that is waiting to be sent to the client.
#[derive(Debug)]
struct BufferedPage {
    message: v1::ScanResponse,
    last: bool,
    /// Accounts for the message's memory until the response body takes over.
    _grant: Grant,
}

type Page = Result<BufferedPage>;

impl Scan {
    fn new(request: &v1::ScanRequest, node: &impl Backend, origin: &Origin, call: &Call) -> Result<Scan> {
        let range = range(request, &origin.caller)?;
        let bytes = SCAN_BYTES + request.skip_partitions.len() * SKIPPED_BYTES;
        let (consistency, snapshot) = match wire::source(request.consistency, &request.snapshot)? {
            Source::Current(consistency) => (consistency, None),
            Source::Snapshot(id) if request.skip_partitions.is_empty() => {
                (Consistency::Linearizable, Some(id))
            }
            Source::Snapshot(_) => return Err(invalid("the scan of a snapshot can't skip partitions")),
        };
        Ok(Scan {
            consistency,
            snapshot,
            keys_only: request.keys_only,
            skip: skipped_partitions(request)?,
            remaining: if request.limit == 0 { u64::MAX } else { request.limit },
            rest: range.resume(&request.page_token)?,
            range,
            call: call.clone(),
            page_timeout: match request.message_timeout_ms {
                0 => CALL_DEADLINE_DEFAULT,
                timeout => Duration::from_millis(timeout.into()),
            },
            share: origin.share.clone(),
            traffic: origin.traffic(node.traffic()).clone(),
            _grant: origin.share.reserve(Resource::Requests, bytes)?,
        })
    }

    async fn run<N: Backend>(mut self, node: Arc<N>, pages: mpsc::Sender<Page>) {
        loop {
            let since = Stopwatch::start();
            self.call.waits = Arc::default();
            let page = tokio::select! {
                page = self.next(&*node, usize::MAX) => page,
                () = pages.closed() => return,
            };
            self.traffic
                .respond(page.as_ref().map_or(0, |page| data_bytes(&page.message)), page.as_ref().err());
            self.traffic.time("Scan", None, since, &self.call.waits, page.as_ref().err());
            let last = !matches!(page, Ok(BufferedPage { last: false, .. }));
            // If the client has not read its pages by the deadline, the channel closes early. The stream then reports
            // an error.
            match tokio::time::timeout_at(self.call.deadline, pages.send(page)).await {
                Ok(Ok(())) if !last => {}
                _ => return,
            }
        }
    }

    async fn next<N: Backend>(&mut self, node: &N, bytes_max: usize) -> Result<BufferedPage> {
        if self.rest.is_empty() {
            return self.buffer(v1::ScanResponse::default(), true);
        }
        self.share.check_room(Resource::Responses, MESSAGE_BYTES_MAX)?;
        let limit = usize::try_from(self.remaining).unwrap_or(usize::MAX).min(SCAN_MESSAGE_RECORDS);
        let query = ScanQuery {
            start: self.rest.start.clone(),
            end: self.rest.end.clone(),
            reverse: self.rest.reverse,
            limit,
            keys_only: self.keys_only,
            consistency: self.consistency,
            skip: self.skip.clone(),
            snapshot: self.snapshot.clone(),
        };
        let call = self.call.until(Instant::now() + self.page_timeout);
        // The node should return by its deadline. The timeout is a safeguard and expires one second later.
        let mut page =
            tokio::time::timeout_at(call.deadline + Duration::from_secs(1), node.scan(query, &call))
                .await
                .unwrap_or_else(|_| Err(scan_deadline_exceeded()))?;

        let mut bytes = 0;
        let fitting = page.records.iter().take_while(|(key, record)| {
            bytes += key.len() + record.value.len() + RECORD_BYTES;
            bytes <= bytes_max
        });
        page.truncate(fitting.count().max(1));

        let prefix = range_prefix(self.range.start.as_deref(), self.range.end.as_deref());
        node.traffic().count_range(&self.traffic, prefix, Effect::Read, page.records.len() as u64);
        self.remaining = self.remaining.saturating_sub(page.records.len() as u64);
        let mut page_token = Bytes::new();
        if let Some(end) = page.end() {
            page_token = self.range.token(end);
            self.rest = self.rest.after(end);
        }
        let last = page_token.is_empty() || self.remaining == 0;
        let records = page.records.into_iter().map(|(key, found)| {
            let mut record = found.to_wire(key);
            if self.keys_only {
                record.value = Bytes::new();
            }
            record
        });
        let message = v1::ScanResponse { records: records.collect(), page_token };
        self.buffer(message, last)
    }

    fn buffer(&self, message: v1::ScanResponse, last: bool) -> Result<BufferedPage> {
        let bytes = message.encoded_len() + message.records.len() * size_of::<v1::Record>();
        Ok(BufferedPage { _grant: self.share.reserve(Resource::Responses, bytes)?, message, last })
    }
}

fn scan_deadline_exceeded() -> Error {
    Error::new(
        Reason::DeadlineExceeded,
        "the deadline passed before the scan finished; resume from the last page_token",
    )
}

/// The response stream of a scan. It ends without an error only after the last message, so that a client can't mistake
/// an interrupted scan for a complete one.
#[derive(Debug)]
pub(in crate::api) struct ScanStream {
    pages: mpsc::Receiver<Page>,
    ended: bool,
}

impl tokio_stream::Stream for ScanStream {
    type Item = Result<v1::ScanResponse>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.ended {
            return Poll::Ready(None);
        }
        self.pages.poll_recv(cx).map(|page| {
            let page = page.unwrap_or_else(|| Err(scan_deadline_exceeded()));
            self.ended = !matches!(page, Ok(BufferedPage { last: false, .. }));
            Some(page.map(|page| page.message))
        })
    }
}

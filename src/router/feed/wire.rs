//! Converts between the types of the feed and their messages. Only messages use 0 and empty for "none".
//!
//! The sender of a request adds its `cluster_id` and `users_revision`.

use bytes::Bytes;

use crate::error::{Error, Reason, Result};
use crate::kv::feed::{Copied, Cursor, Detail, Query};
use crate::proto::v1::{self, read_feed_request};
use crate::request::{BackfillRequest, CutRequest, CutRound, FeedRequest, FeedResponse, Span};
use crate::types::PartitionId;

fn missing(field: &str) -> Error {
    Error::new(Reason::InvalidArgument, format!("missing field: {field}"))
}

fn convert<T: Into<U>, U>(items: Vec<T>) -> Vec<U> {
    items.into_iter().map(T::into).collect()
}

impl From<FeedRequest> for v1::ReadFeedRequest {
    fn from(request: FeedRequest) -> v1::ReadFeedRequest {
        let detail = match request.detail {
            Detail::Keys => v1::FeedDetail::Keys,
            Detail::Events => v1::FeedDetail::Events,
            Detail::Stored => v1::FeedDetail::Stored,
        };
        let span = match request.span {
            Span::Current => None,
            Span::Generation(generation) => Some(read_feed_request::Span::Generation(generation)),
            Span::Hashes { generation, hashes } => {
                let (first, last) = hashes.into_inner();
                Some(read_feed_request::Span::Hashes(v1::HashSpan { generation, first, last }))
            }
        };
        let query = match request.query {
            Query::Revision => None,
            Query::Changes { ranges, after, wait } => {
                let ranges = convert(ranges);
                Some(read_feed_request::Query::Changes(v1::ChangesQuery { ranges, after, wait }))
            }
            Query::Page { copied, rest } => {
                let copied = copied
                    .map(|Copied { keys, revision }| v1::CopiedKeys { keys: Some(keys.into()), revision });
                Some(read_feed_request::Query::Page(v1::PageQuery { copied, rest: Some(rest.into()) }))
            }
        };
        let partition = request.partition.0;
        v1::ReadFeedRequest {
            partition,
            detail: detail.into(),
            span,
            query,
            awaits_locks: request.awaits_locks,
            ..Default::default()
        }
    }
}

impl TryFrom<v1::ReadFeedRequest> for FeedRequest {
    type Error = Error;

    fn try_from(request: v1::ReadFeedRequest) -> Result<FeedRequest> {
        let detail = match request.detail() {
            v1::FeedDetail::Keys => Detail::Keys,
            v1::FeedDetail::Events => Detail::Events,
            v1::FeedDetail::Stored => Detail::Stored,
            v1::FeedDetail::Unspecified => return Err(missing("detail")),
        };
        let span = match request.span {
            None => Span::Current,
            Some(read_feed_request::Span::Generation(generation)) => Span::Generation(generation),
            Some(read_feed_request::Span::Hashes(v1::HashSpan { generation, first, last })) => {
                Span::Hashes { generation, hashes: first..=last }
            }
        };
        let query = match request.query {
            None => Query::Revision,
            Some(read_feed_request::Query::Changes(v1::ChangesQuery { ranges, after, wait })) => {
                Query::Changes { ranges: convert(ranges), after, wait }
            }
            Some(read_feed_request::Query::Page(v1::PageQuery { copied, rest })) => {
                let copied = match copied {
                    Some(v1::CopiedKeys { keys, revision }) => {
                        Some(Copied { keys: keys.ok_or_else(|| missing("keys"))?.into(), revision })
                    }
                    None => None,
                };
                Query::Page { copied, rest: rest.ok_or_else(|| missing("rest"))?.into() }
            }
        };
        Ok(FeedRequest {
            partition: PartitionId(request.partition),
            span,
            detail,
            query,
            awaits_locks: request.awaits_locks,
        })
    }
}

impl From<FeedResponse> for v1::ReadFeedResponse {
    fn from(FeedResponse { read, generation, time }: FeedResponse) -> v1::ReadFeedResponse {
        v1::ReadFeedResponse { read: Some(read.into()), generation, time }
    }
}

impl TryFrom<v1::ReadFeedResponse> for FeedResponse {
    type Error = Error;

    fn try_from(response: v1::ReadFeedResponse) -> Result<FeedResponse> {
        let v1::ReadFeedResponse { read, generation, time } = response;
        Ok(FeedResponse { read: read.ok_or_else(|| missing("read"))?.try_into()?, generation, time })
    }
}

/// Returns the cursor in the position of a backup.
pub(in crate::router) fn cursor_of(position: &v1::CopyPosition) -> Cursor {
    match position.revision {
        None => Cursor::Start,
        Some(revision) if position.is_complete() => Cursor::Following { revision },
        Some(revision) => Cursor::Copying { revision, next_key: position.cursor.clone() },
    }
}

/// Replaces the cursor in the position of a backup.
pub(in crate::router) fn with_cursor(position: v1::CopyPosition, cursor: Cursor) -> v1::CopyPosition {
    let (revision, cursor) = match cursor {
        Cursor::Start => (None, Bytes::new()),
        Cursor::Copying { revision, next_key } => (Some(revision), next_key),
        Cursor::Following { revision } => (Some(revision), Bytes::new()),
    };
    v1::CopyPosition { revision, cursor, ..position }
}

impl From<BackfillRequest> for v1::ReadBackfillRequest {
    fn from(BackfillRequest { partition, after, until }: BackfillRequest) -> v1::ReadBackfillRequest {
        v1::ReadBackfillRequest { partition: partition.0, after, until, ..Default::default() }
    }
}

impl From<&v1::ReadBackfillRequest> for BackfillRequest {
    fn from(request: &v1::ReadBackfillRequest) -> BackfillRequest {
        BackfillRequest {
            partition: PartitionId(request.partition),
            after: request.after,
            until: request.until,
        }
    }
}

impl From<CutRequest> for v1::CutPartitionRequest {
    fn from(CutRequest { partition, generation, round }: CutRequest) -> v1::CutPartitionRequest {
        let round = match round {
            CutRound::Probe => v1::CutRound::Probe,
            CutRound::Prepare => v1::CutRound::Prepare,
            CutRound::Drain => v1::CutRound::Drain,
            CutRound::Hold => v1::CutRound::Hold,
            CutRound::Release => v1::CutRound::Release,
        };
        v1::CutPartitionRequest {
            partition: partition.0,
            generation,
            round: round.into(),
            ..Default::default()
        }
    }
}

impl TryFrom<&v1::CutPartitionRequest> for CutRequest {
    type Error = Error;

    fn try_from(request: &v1::CutPartitionRequest) -> Result<CutRequest> {
        let round = match request.round() {
            v1::CutRound::Probe => CutRound::Probe,
            v1::CutRound::Prepare => CutRound::Prepare,
            v1::CutRound::Drain => CutRound::Drain,
            v1::CutRound::Hold => CutRound::Hold,
            v1::CutRound::Release => CutRound::Release,
            v1::CutRound::Unspecified => return Err(missing("round")),
        };
        Ok(CutRequest { partition: PartitionId(request.partition), generation: request.generation, round })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::feed::{Batch, Change, Child, Effect, Page, Read, Replaced, Stop, Value, Written};
    use crate::kv::{Etag, Keys};

    #[test]
    fn requests_survive_their_messages() {
        let copied = Some(Copied { keys: Keys::prefix("a"), revision: 0 });
        let changes = Query::Changes { ranges: vec![Keys::one("k")], after: 0, wait: true };
        let hashes = Span::Hashes { generation: 2, hashes: 5..=9 };
        for (span, detail, query) in [
            (Span::Current, Detail::Events, Query::Revision),
            (Span::Generation(1), Detail::Keys, changes),
            (Span::Generation(1), Detail::Events, Query::Page { copied: None, rest: Keys::default() }),
            (hashes, Detail::Stored, Query::Page { copied, rest: Keys::prefix("b") }),
        ] {
            let request = FeedRequest { partition: PartitionId(3), span, detail, query, awaits_locks: true };
            assert_eq!(v1::ReadFeedRequest::from(request.clone()).try_into(), Ok(request));
        }
        for round in [CutRound::Probe, CutRound::Prepare, CutRound::Drain, CutRound::Hold, CutRound::Release]
        {
            let request = CutRequest { partition: PartitionId(3), generation: 2, round };
            assert_eq!(CutRequest::try_from(&v1::CutPartitionRequest::from(request)), Ok(request));
        }
    }

    #[test]
    fn reads_survive_their_messages() {
        let written = |value| Written {
            value,
            version: 2,
            create_revision: 3,
            etag: Etag::from_bits(9),
            expiry: 4,
            ttl_ms: 5,
        };
        let effects = [
            Effect::Put(written(Value::Present("v".into()))),
            Effect::Touch(written(Value::Omitted { bytes: 70_000 })),
            Effect::Delete,
            Effect::Expire,
        ];
        let replaced = Some(Replaced { hash: 6, expiry: 7 });
        let changes = effects
            .map(|effect| Change { key: "k".into(), revision: 8, mod_revision: 7, effect, replaced })
            .to_vec();
        let page = |next_key| Some(Page { records: changes[..1].to_vec(), next_key });
        let split = Stop::Split(Child { partition: PartitionId(4), first_hash: 1 << 63 });
        let stops = [
            (Stop::Current, page(Some("m".into()))),
            (Stop::HandedOver, page(None)),
            (Stop::Full, None),
            (split, None),
        ];
        let batches = stops.map(|(stop, page)| Batch { changes: changes.clone(), revision: 9, stop, page });
        for read in batches.into_iter().map(Read::Batch).chain([Read::Gap { revision: 9 }]) {
            let response = FeedResponse { read, generation: 2, time: 10 };
            assert_eq!(v1::ReadFeedResponse::from(response.clone()).try_into(), Ok(response));
        }
    }

    #[test]
    fn empty_messages_are_rejected() {
        assert!(FeedRequest::try_from(v1::ReadFeedRequest::default()).is_err());
        assert!(CutRequest::try_from(&v1::CutPartitionRequest::default()).is_err());
        assert!(Read::try_from(v1::FeedRead::default()).is_err());
    }
}

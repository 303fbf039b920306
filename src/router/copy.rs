//! Copies stored records out of partitions and into them. `docs/decisions/backups.md` explains the design.

use std::sync::Arc;

use bytes::Bytes;

use super::feed::Feeds;
use super::leaders::Leaders;
use super::retry::Rule;
use super::txn::Transactions;
use crate::budget::Call;
use crate::error::Result;
use crate::kv::feed::{Batch, Change, Child, Cursor, Detail, Query, Read, Stop};
use crate::kv::{self, Keys};
use crate::limits::BATCH_OPERATIONS_MAX;
use crate::meta::CHILD_GENERATION;
use crate::proto::v1::{self, CopyPosition, ReadChangesRequest, ReadChangesResponse};
use crate::request::{FeedRequest, FeedResponse, Span};
use crate::transport::Kind;
use crate::types::PartitionId;

/// What backups, restores and splits need from all partitions.
#[derive(Debug)]
pub struct Copies {
    pub(super) leaders: Arc<Leaders>,
    pub(super) feeds: Arc<Feeds>,
    pub(super) transactions: Arc<Transactions>,
}

impl Copies {
    /// Answers `Backup.ReadChanges`. A response without a next position makes the backup start again.
    pub(crate) async fn read_changes(
        &self,
        request: ReadChangesRequest,
        call: &Call,
    ) -> Result<ReadChangesResponse> {
        let position = request.position.unwrap_or_default();
        if self.leaders.view.served_cluster()? != position.cluster_id {
            return Ok(ReadChangesResponse::default());
        }
        let mut cursor = cursor_of(&position);
        let keys = Keys::default();
        let page = cursor.next_page(&keys).filter(|_| request.page || cursor == Cursor::Start);
        let request = FeedRequest {
            partition: PartitionId(position.partition),
            span: Span::Generation(position.generation),
            detail: Detail::Stored,
            query: page.unwrap_or_else(|| cursor.changes(&keys, request.wait)),
            awaits_locks: false,
        };
        let response = self.read_feed(request, call).await?;
        self.leaders.peers.authorize_again(call)?;
        let Read::Batch(batch) = response.read else { return Ok(ReadChangesResponse::default()) };
        cursor.advance(&batch);
        let position = with_cursor(position, cursor);
        let next = match batch.stop {
            Stop::Split(Child { partition, first_hash }) => vec![
                CopyPosition { generation: position.generation + 1, ..position.clone() },
                CopyPosition { partition: partition.0, generation: CHILD_GENERATION, first_hash, ..position },
            ],
            Stop::Current | Stop::Full | Stop::HandedOver => vec![position],
        };
        let encode = |changes: Vec<Change>| changes.into_iter().map(v1::Change::from).collect();
        Ok(ReadChangesResponse {
            changes: encode(batch.changes),
            page: batch.page.map(|page| encode(page.records)).unwrap_or_default(),
            next,
            more: batch.stop != Stop::Current,
        })
    }

    /// Returns as many keys of stored records as one import can remove, and the next key unless these are the last ones.
    pub(crate) async fn stored_keys(
        &self,
        partition: PartitionId,
        generation: u64,
        start: Bytes,
        call: &Call,
    ) -> Result<(Vec<Bytes>, Option<Bytes>)> {
        let query = Query::Page { copied: None, rest: Keys { start, ..Keys::default() } };
        let request = FeedRequest {
            partition,
            span: Span::Generation(generation),
            detail: Detail::Stored,
            query,
            awaits_locks: false,
        };
        let response = self.read_feed(request, call).await?;
        let Read::Batch(Batch { page: Some(page), .. }) = response.read else {
            return Err(self.leaders.view.moved_error(partition, [].iter()));
        };
        let mut all = page.records.into_iter().map(|record| record.key);
        let keys = all.by_ref().take(BATCH_OPERATIONS_MAX).collect();
        Ok((keys, all.next().or(page.next_key)))
    }

    /// Reads a feed, and waits while its partition has no leader, or lacks its range.
    async fn read_feed(&self, request: FeedRequest, call: &Call) -> Result<FeedResponse> {
        self.leaders.repeat(Rule::Key(Kind::Read), call, || self.feeds.read_feed(request.clone(), call)).await
    }

    /// Stores records in a closed partition.
    pub(crate) async fn import(&self, partition: PartitionId, import: kv::Import, call: &Call) -> Result<()> {
        let _running = self.leaders.enter()?;
        let command = kv::encode_command(&kv::Command::Import(import));
        match kv::decode_response(&self.leaders.propose(partition.group(), command, call).await?) {
            Ok(kv::Response::Done) => Ok(()),
            other => Err(self.leaders.replicas.refusal(partition, other, [].iter())),
        }
    }
}

/// Returns the cursor in the position of a backup.
fn cursor_of(position: &v1::CopyPosition) -> Cursor {
    match position.revision {
        None => Cursor::Start,
        Some(revision) if position.is_complete() => Cursor::Following { revision },
        Some(revision) => Cursor::Copying { revision, next_key: position.cursor.clone() },
    }
}

/// Replaces the cursor in the position of a backup.
fn with_cursor(position: v1::CopyPosition, cursor: Cursor) -> v1::CopyPosition {
    let (revision, cursor) = match cursor {
        Cursor::Start => (None, Bytes::new()),
        Cursor::Copying { revision, next_key } => (Some(revision), next_key),
        Cursor::Following { revision } => (Some(revision), Bytes::new()),
    };
    v1::CopyPosition { revision, cursor, ..position }
}

//! Copies stored records out of partitions and into them, and takes cuts. `docs/decisions/0047-backups.md` explains the
//! design.

use bytes::Bytes;
use futures_util::future::{join_all, try_join_all};
use tokio::time::{Instant, sleep};

use super::{PAUSE, Router, Target, is_worth_repeating};
use crate::error::{Reason, Result};
use crate::kv;
use crate::meta::{CHILD_GENERATION, Generations};
use crate::proto::v1::read_feed_request::Mode;
use crate::proto::v1::{
    Child, CopyPosition, CutRound, KeyRange, PartitionState, ReadChangesRequest, ReadChangesResponse,
    ReadFeedRequest,
};
use crate::replicas::refused;
use crate::request::{Deadline, Routed};
use crate::runtime::{injected, unix_ms};
use crate::types::PartitionId;

impl Router {
    /// Returns the states of partitions, each from another moment, once they have reached their generations.
    pub(crate) async fn states(&self, of: &Generations, deadline: Deadline) -> Result<Vec<PartitionState>> {
        try_join_all(of.iter().map(|(id, generation)| {
            until_led(deadline, || self.cut_round(id.0, *generation, CutRound::Probe))
        }))
        .await
    }

    /// Returns the states that the partitions had at one instant, and the Unix time of that instant in milliseconds.
    ///
    /// The second round starts after the first one has ended. A partition that has the same revision in both also had
    /// it in between, and no other leader can have had a newer one, because the second round confirms the leadership.
    pub(crate) async fn cut(&self, of: &Generations) -> Result<(Vec<PartitionState>, u64)> {
        let all = |round| of.iter().map(move |(id, generation)| self.cut_round(id.0, *generation, round));
        // Don't delay any write for a cut that can't succeed.
        try_join_all(all(CutRound::Prepare)).await?;
        let (held, at) = (join_all(all(CutRound::Hold)).await, unix_ms());
        let release = |held: Result<PartitionState>| async move {
            let held = held?;
            let now = self.cut_round(held.partition, held.generation, CutRound::Release).await?;
            match now.revision == held.revision || injected!(CutNotCompared) {
                true => Ok(held),
                false => Err(refused(format!(
                    "partition {} has changed during the cut",
                    PartitionId(now.partition)
                ))),
            }
        };
        Ok((join_all(held.into_iter().map(release)).await.into_iter().collect::<Result<_>>()?, at))
    }

    async fn cut_round(&self, partition: u32, generation: u64, round: CutRound) -> Result<PartitionState> {
        let mode = Some(Mode::Cut(round.into()));
        let response =
            self.read_feed(ReadFeedRequest { partition, generation, mode, ..Default::default() }).await?;
        let state = response.state.filter(|state| state.generation == generation && !state.is_splitting);
        state.ok_or_else(|| self.replicas.moved_error(PartitionId(partition), [].iter()))
    }

    /// Answers `Backup.ReadChanges`.
    pub(crate) async fn read_changes(
        &self,
        request: ReadChangesRequest,
        deadline: Deadline,
    ) -> Result<ReadChangesResponse> {
        let position = request.position.unwrap_or_default();
        let CopyPosition { partition, generation, revision: after, ref cursor, .. } = position;
        if self.replicas.served_cluster()? != position.cluster_id {
            return Ok(ReadChangesResponse::default());
        }
        let has_page = after.is_none() || (request.page && !position.is_complete());
        let mode = match has_page {
            true => Some(Mode::Page(KeyRange { start: cursor.clone(), end: Bytes::new() })),
            false => request.wait.then_some(Mode::Wait(true)),
        };
        let ranges = vec![KeyRange { start: Bytes::new(), end: cursor.clone() }];
        let request =
            ReadFeedRequest { partition, generation, ranges, after, mode, raw: true, ..Default::default() };
        let read = until_led(deadline, || self.read_feed(request.clone())).await?;
        self.authorize_again()?;
        let cursor = if has_page && !read.more { read.cursor } else { position.cursor };
        let revision = Some(read.revision).filter(|_| after.is_some() || !read.ended);
        let position = CopyPosition { revision, cursor, ..position };
        let next = match read.child {
            _ if read.gap => Vec::new(),
            None => vec![position],
            Some(Child { partition, first_hash }) => vec![
                CopyPosition { generation: generation + 1, ..position.clone() },
                CopyPosition { partition, generation: CHILD_GENERATION, first_hash, ..position },
            ],
        };
        Ok(ReadChangesResponse { changes: read.changes, page: read.page, next, more: read.more })
    }

    /// Stores records in a closed partition.
    pub(crate) async fn import(
        &self,
        partition: PartitionId,
        import: kv::Import,
        deadline: Deadline,
    ) -> Result<()> {
        let _call = self.enter()?;
        let command = kv::encode_command(&kv::Command::Import(import));
        match kv::decode_response(&self.propose_to(partition.group(), command, deadline).await?) {
            Ok(kv::Response::Done) => Ok(()),
            other => Err(self.replicas.refusal(partition, other, [].iter())),
        }
    }

    /// Adds a leader hint to the result of a call for a partition.
    pub(crate) fn with_leader<T>(&self, partition: PartitionId, result: Result<T>) -> Routed<T> {
        let first = self.replicas.cluster().and_then(|it| Some(it.state.partitions.get(&partition)?.first));
        let target = || self.leader_target(partition.group()).unwrap_or(Target::Local);
        Routed {
            leader: first.filter(|_| result.is_ok()).and_then(|hash| self.leader_at(hash, target())),
            result,
        }
    }
}

/// Repeats a read while its partition has no leader, or lacks its range.
async fn until_led<T, F: Future<Output = Result<T>>>(deadline: Deadline, read: impl Fn() -> F) -> Result<T> {
    loop {
        match read().await {
            Err(error) if error.reason == Reason::ShuttingDown || Instant::now() + PAUSE >= deadline => {
                return Err(error);
            }
            Err(error) if is_worth_repeating(&error) || error.reason == Reason::Moved => sleep(PAUSE).await,
            result => return result,
        }
    }
}

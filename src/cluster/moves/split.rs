//! Carries out splits. The leader of the new partition, the child, copies its keys from the feed of the parent, and opens.
//! Then the leader of the parent removes them. Both log their progress with each import, so any later leader continues.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::{Arc, Weak};
use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use rushkv_protocol::txn::effect::Changed;
use tokio::time::{Instant, sleep, sleep_until};

use super::Reconciler;
use crate::codec::{decode, encode};
use crate::error::{Reason, Result};
use crate::kv::feed::{Batch, Change, Cursor, Detail, Read, Stop};
use crate::kv::{self, Assignment, Import, Imported, Keys, Record};
use crate::limits::BATCH_OPERATIONS_MAX;
use crate::meta::{Command, CreationState, Setting, Split, SplitCommand, SplitPhase, State};
use crate::placement::{self, Tally};
use crate::raft::SpaceView;
use crate::replicas::{Replica, Replicas, refused};
use crate::request::{FeedRequest, Span};
use crate::router::Router;
use crate::runtime::{self, injected};
use crate::types::PartitionId;
use crate::{crash_point, dev_build};

/// How often to look for new leaderships, and the pause after a failure.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
const IDLE_INTERVAL: Duration = Duration::from_secs(10);

/// The pause between reads that bring no page. It is short, because clients wait during the switch.
const PAUSE: Duration = Duration::from_millis(10);

/// How often the nodes are asked for their free disk space.
const SPACE_INTERVAL: Duration = Duration::from_secs(1);

const STEP_TIMEOUT: Duration = Duration::from_secs(5);
const IMPORT_BYTES: usize = 1 << 20;

/// How far a partition has come.
#[derive(Debug, Clone, Default, BorshSerialize, BorshDeserialize)]
struct Progress {
    /// The term, and the numbers of the attempt and of the import. No two imports have the same position.
    id: [u64; 3],
    cursor: Cursor,
    /// What the child had when it opened.
    inherited: Tally,
}

fn is_cleaning(split: &Split) -> bool {
    matches!(split.phase, SplitPhase::Cleaning(_))
}

pub(super) async fn run(reconciler: Weak<Reconciler>) {
    let (mut jobs, mut busy, mut attempts) = (FuturesUnordered::new(), BTreeSet::new(), 0);
    while let Some(strong) = reconciler.upgrade() {
        let mut clusters = strong.replicas.cluster.subscribe();
        let splits =
            clusters.borrow_and_update().as_ref().map(|it| it.state.splits.clone()).unwrap_or_default();
        for (&parent, split) in &splits {
            let is_early = injected!(CleansUpEarly)
                && split.phase == SplitPhase::Switching
                && strong.replicas.replica(split.child).is_none_or(|it| !it.group.leads());
            let id = if is_cleaning(split) || is_early { parent } else { split.child };
            let Some(replica) = strong.replicas.replica(id).filter(|it| it.group.leads() && busy.insert(id))
            else {
                continue;
            };
            attempts += 1;
            let progress = Progress { id: [replica.group.status().term, attempts, 0], ..Progress::default() };
            let (replicas, router) = (strong.replicas.clone(), strong.router.clone());
            jobs.push(
                Job {
                    replicas,
                    router,
                    id,
                    replica,
                    parent,
                    child: split.child,
                    progress,
                    last: Imported::default(),
                }
                .run(),
            );
        }
        drop(strong);
        tokio::select! {
            biased;
            Some(id) = jobs.next() => drop(busy.remove(&id)),
            _ = clusters.changed() => {}
            () = sleep(if splits.is_empty() { IDLE_INTERVAL } else { CHECK_INTERVAL }) => {}
        }
    }
}

/// One attempt at the part that a local leader has in a split.
struct Job {
    replicas: Arc<Replicas>,
    router: Arc<Router>,
    id: PartitionId,
    replica: Replica,
    parent: PartitionId,
    child: PartitionId,
    progress: Progress,
    last: Imported,
}

impl Job {
    async fn run(mut self) -> PartitionId {
        let result = if self.id == self.parent { self.clean_up().await } else { self.fill().await };
        *self.replica.split_problem.lock() = result.err().map(|error| error.message).unwrap_or_default();
        sleep(dev_build::pause(CHECK_INTERVAL)).await;
        self.id
    }

    /// Fails if this replica no longer has the job.
    fn current(&self) -> Result<(Arc<State>, Split)> {
        let state = self.replicas.require_cluster()?.state.clone();
        let split = state.split_into(self.child).filter(|_| self.replica.group.leads());
        Ok((state, split.ok_or_else(|| self.replicas.no_leader(self.id.group()))?.1))
    }

    async fn fill(&mut self) -> Result<()> {
        let (state, split) = self.current()?;
        let (partition, is_switching) = (&state.partitions[&self.id], split.phase != SplitPhase::Copying);
        let closed = Assignment {
            first: partition.first,
            last: split.last,
            generation: partition.generation - u64::from(is_switching),
            revision_base: state.revision_base,
            is_open: false,
            child: None,
        };
        let is_open = |it: Assignment| it.is_open && (is_switching || it.generation > closed.generation);
        if self.replica.totals.assignment().is_some_and(is_open) {
            self.resume(None).await?;
        } else {
            self.assign(closed).await?;
            crash_point::reached("split.created");
            self.resume(Some(closed.generation)).await?;
            let end = self.follow(closed.first..=closed.last).await?;
            crash_point::reached("split.ended");
            let own = self.read(|view| kv::state(view, 0, 0)).await?.unwrap_or_default();
            self.progress.inherited = Tally { keys: own.keys, bytes: own.bytes, hash: own.set_hash };
            self.import(Changed::new(), 0).await?;
            let revision_base = if injected!(BaseNotRaised) { 0 } else { end };
            self.assign(Assignment {
                generation: closed.generation + 1,
                revision_base,
                is_open: true,
                ..closed
            })
            .await?;
            crash_point::reached("split.opened");
        }
        self.report(SplitCommand::Opened(self.id, self.progress.inherited)).await
    }

    /// Copies pages and changes until the parent has given up the hashes. Returns the revision at which it did.
    async fn follow(&mut self, hashes: RangeInclusive<u64>) -> Result<u64> {
        let (mut page_at, mut has_switched) = (Instant::now(), false);
        let (mut ask_at, mut shortage) = (page_at, None);
        loop {
            let ((state, split), started) = (self.current()?, Instant::now());
            has_switched |= split.phase != SplitPhase::Copying;
            if has_switched || self.progress.cursor.is_following() {
                shortage = None;
            } else if started >= ask_at {
                (shortage, ask_at) = (self.lack_of_space(&state).await, Instant::now() + SPACE_INTERVAL);
            }
            let is_paused = state.is_paused() || shortage.is_some();
            let is_due = has_switched || (!is_paused && started >= page_at);
            let cursor = &self.progress.cursor;
            let next_page = cursor.next_page(&Keys::default()).filter(|_| is_due);
            let page = next_page.is_some();
            let generation = state.partitions[&self.parent].generation;
            let request = FeedRequest {
                partition: self.parent,
                span: Span::Hashes { generation, hashes: hashes.clone() },
                detail: Detail::Stored,
                query: next_page.unwrap_or_else(|| cursor.changes(&Keys::default(), false)),
            };
            let response = match self.router.read_feed(request).await {
                // The parent is about to log its range.
                Err(error) if error.reason == Reason::Moved => {
                    *self.replica.split_problem.lock() =
                        format!("waiting for partition {} to switch", self.parent);
                    sleep(PAUSE).await;
                    continue;
                }
                response => response?,
            };
            let Read::Batch(batch) = response.read else {
                tracing::warn!(partition = %self.parent, "the split has missed changes, and compares all keys again");
                self.progress.cursor = Cursor::Start;
                continue;
            };
            let Batch { revision, stop, .. } = batch;
            let more = stop == Stop::Full;
            if page {
                let records = batch.page.iter().flat_map(|page| &page.records);
                page_at = self.pace(&state, records.map(Change::data_bytes).sum(), started);
            }
            self.apply(batch, response.time).await?;
            crash_point::reached("split.copying");
            let (is_current, silent) =
                (self.progress.cursor.is_following() && !more, self.silent_node(&state));
            if is_current && stop == Stop::HandedOver {
                return Ok(revision);
            }
            let is_created = state.partitions[&self.id].creation == CreationState::Created;
            if is_current && !has_switched && !state.is_paused() && silent.is_none() && is_created {
                self.report(SplitCommand::Switch(self.id)).await?;
                crash_point::reached("split.switched");
                has_switched = true;
            } else if !more && (is_current || !has_switched) {
                let next = started + if has_switched { PAUSE } else { 5 * PAUSE };
                sleep_until(if is_current || is_paused { next } else { next.min(page_at) }).await;
            }
            *self.replica.split_problem.lock() = silent
                .map(|name| name + " does not respond; start it")
                .or(shortage.clone())
                .unwrap_or_default();
        }
    }

    /// The space that was free when the split began may be gone. What is left is needed for puts and merges.
    async fn lack_of_space(&self, state: &State) -> Option<String> {
        let half = self.replicas.replica(self.parent)?.totals.bytes() / 2;
        let left = half.checked_sub(self.replica.totals.bytes()).filter(|it| *it > IMPORT_BYTES as u64)?;
        let (disk, peers) = (&self.replicas.disk, &self.router.peers);
        let asked = state.current_replicas(self.child).iter().map(|replica| async move {
            let (free, reserve) = if *replica == self.replica.group.key().replica {
                (disk.free_bytes(), disk.reserve_bytes())
            } else {
                let node = Some(replica.node()).filter(|node| peers.is_connected(*node))?;
                let answer = peers.describe(node, Instant::now() + SPACE_INTERVAL / 2).await.ok()?;
                (answer.node?.disk_free_bytes, answer.disk_reserve_bytes)
            };
            Some((reserve.saturating_mul(2).saturating_add(left).checked_sub(free)?, replica.node()))
        });
        let (missing, node) = join_all(asked).await.into_iter().flatten().max()?;
        let (name, mib) = (self.replicas.member_name(node), (missing >> 20) + 1);
        Some(format!(
            "{name} needs {mib} MiB more free disk space; delete keys or other files, or grow the disk"
        ))
    }

    /// The keys are unavailable if either partition fails during the switch, so it waits until both have all their nodes.
    fn silent_node(&self, state: &State) -> Option<String> {
        let mut nodes = [self.parent, self.child]
            .into_iter()
            .flat_map(|id| state.current_replicas(id))
            .map(|it| it.node());
        let here = self.replica.group.key().replica.node();
        nodes
            .find(|node| *node != here && !self.router.peers.is_connected(*node))
            .map(|node| self.replicas.member_name(node))
    }

    async fn apply(&mut self, batch: Batch, time: u64) -> Result<()> {
        let mut cursor = self.progress.cursor.clone();
        cursor.advance(&batch);
        let is_needed = batch.page.is_some() || batch.stop == Stop::HandedOver;
        // A page replaces what an earlier pass has left between the two cursors.
        let rest = self.progress.cursor.rest(&Keys::default());
        let mut start = rest.filter(|_| batch.page.is_some()).map(|rest| rest.start);
        let end = cursor.rest(&Keys::default()).unwrap_or_default().start;
        let mut records = Changed::new();
        records.extend(batch.into_changes().into_iter().map(Change::into_record));
        while let Some(from) = start {
            let (own, mut deleted);
            ((own, start), deleted) =
                (self.page(Keys { start: from, end: end.clone() }).await?, Changed::new());
            for (key, record) in own {
                match records.get(&key) {
                    Some(new) if new.as_ref() == Some(&record) => drop(records.remove(&key)),
                    None if !injected!(PageDeletesNothing) => drop(deleted.insert(key, None)),
                    _ => {}
                }
            }
            if !deleted.is_empty() {
                self.import(deleted, 0).await?;
            }
        }
        // Only the last piece advances the position. The others are repeated after a failure.
        let (mut piece, mut bytes) = (Changed::new(), 0);
        for (key, record) in records {
            if bytes >= IMPORT_BYTES || piece.len() == BATCH_OPERATIONS_MAX {
                bytes = 0;
                self.import(std::mem::take(&mut piece), 0).await?;
            }
            bytes += key.len() + record.as_ref().map_or(0, |it| it.value.len());
            piece.insert(key, record);
        }
        self.progress.cursor = cursor;
        if piece.is_empty() && !is_needed {
            return Ok(());
        }
        self.import(piece, if injected!(TimeNotCarried) { 0 } else { time }).await
    }

    async fn clean_up(&mut self) -> Result<()> {
        let (state, split) = self.current()?;
        let range = self
            .replica
            .totals
            .assignment()
            .filter(|it| it.generation == state.partitions[&self.id].generation);
        let range = range.ok_or_else(|| self.replicas.moved_error(self.id, [].iter()))?;
        let moved = if let SplitPhase::Cleaning(moved) = split.phase { moved } else { None };
        self.resume(Some(range.generation)).await?;
        if self.last.position.is_empty() {
            // From here on, the totals and the set hash leave the moved records out.
            self.last.moved = moved.unwrap_or_default();
            self.import(Changed::new(), 0).await?;
        }
        while !self.progress.cursor.is_following() {
            let ((state, _), started) = (self.current()?, Instant::now());
            if state.is_paused() {
                return Ok(());
            }
            let (mut records, next) =
                self.page(self.progress.cursor.rest(&Keys::default()).unwrap_or_default()).await?;
            records.retain(|(key, _)| !range.contains(placement::hash(key)));
            let (left, bytes) = (
                &mut self.last.moved,
                records.iter().map(|(key, it)| key.len() + it.value.len()).sum::<usize>(),
            );
            left.keys = left.keys.saturating_sub(records.len() as u64);
            left.bytes = left.bytes.saturating_sub(bytes as u64);
            left.hash = records
                .iter()
                .fold(left.hash, |sum, (key, record)| sum.wrapping_sub(record.hash(key) as u64));
            if next.is_none() && std::mem::take(left) != Tally::default() && moved.is_some() {
                tracing::error!(partition = %self.id, "the records that a split has removed differ from those that it has copied");
                #[cfg(test)]
                panic!("the removed records differ");
            }
            self.progress.cursor = match next {
                Some(next_key) => Cursor::Copying { revision: 0, next_key },
                None => Cursor::Following { revision: 0 },
            };
            self.import(records.into_iter().map(|(key, _)| (key, None)).collect(), 0).await?;
            crash_point::reached("split.cleaning");
            self.replica.split_problem.lock().clear();
            // Removing a record takes less work than copying it.
            sleep_until(self.pace(&state, bytes / 2, started)).await;
        }
        self.report(SplitCommand::Done(self.child)).await
    }

    /// Continues after the last import of a generation, or of any.
    async fn resume(&mut self, generation: Option<u64>) -> Result<()> {
        let last = self.read(Imported::read).await?;
        let generation = generation.unwrap_or(last.generation);
        self.last = Imported { generation, ..last.during(generation) };
        self.progress =
            Progress { id: self.progress.id, ..decode("progress", &self.last.position).unwrap_or_default() };
        Ok(())
    }

    fn pace(&self, state: &State, bytes: usize, started: Instant) -> Instant {
        self.replicas.copy_rate.pace_split(bytes, started, state.setting(Setting::MoveRate).unwrap_or(0))
    }

    /// Returns the first local records of `keys`, and the key to continue with.
    async fn page(&self, keys: Keys) -> Result<(Vec<(Bytes, Record)>, Option<Bytes>)> {
        let (bytes_max, mut records) = (self.replicas.feed_memory.response_bytes(), Vec::new());
        self.read(move |view| {
            kv::page(view, &keys, bytes_max, |key, record| records.push((key, record)))
                .map(|next| (records, next))
        })
        .await
    }

    async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&SpaceView) -> Result<T, kv::ReadError> + Send + 'static,
    ) -> Result<T> {
        let (view, _) =
            self.replicas.leader_view(self.id, &self.replica, Instant::now() + STEP_TIMEOUT).await?;
        let read = runtime::spawn_blocking(move || read(&view)).await.map_err(refused)?;
        read.map_err(|error| self.replicas.read_error(self.id, &error))
    }

    async fn import(&mut self, records: Changed, time: u64) -> Result<()> {
        self.progress.id[2] += 1;
        let (Imported { generation, moved, .. }, position) = (self.last.clone(), encode(&self.progress));
        let after = std::mem::replace(&mut self.last.position, position.clone());
        let import = Import { index: 0, generation, after, position, time, records, moved };
        self.router.import(self.id, import, Instant::now() + STEP_TIMEOUT).await
    }

    async fn assign(&self, assignment: Assignment) -> Result<()> {
        if self.replica.totals.assignment().is_none_or(|it| it.generation < assignment.generation) {
            let command = kv::encode_command(&kv::Command::Assign(assignment));
            self.replica.group.propose(command, Instant::now() + STEP_TIMEOUT).await.map_err(refused)?;
        }
        Ok(())
    }

    async fn report(&self, command: SplitCommand) -> Result<()> {
        self.router.change(&Command::Split(command), Instant::now() + STEP_TIMEOUT).await?;
        let step = match command {
            SplitCommand::Switch(_) => "keys copied",
            SplitCommand::Opened(..) => "new partition opened",
            _ => "moved keys removed",
        };
        tracing::info!(partition = %self.parent, new = %self.child, step, "split step completed");
        Ok(())
    }
}

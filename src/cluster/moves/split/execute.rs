//! Carries out the steps of a split that [`super::plan`] decides.

use std::sync::Arc;
use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use futures_util::future::join_all;
use rushkv_protocol::txn::effect::Changed;
use tokio::time::{Instant, sleep, sleep_until};

use super::plan::{self, Child, ChildStep, LastRead, Need, Obstacles, ParentStep, Progress, Stage};
use crate::budget::Call;
use crate::cluster::moves::Reconciler;
use crate::codec::{decode, encode};
use crate::crash_point;
use crate::error::{Reason, Result, refused};
use crate::kv::feed::{Batch, Change, Cursor, Detail, Query, Read, Stop};
use crate::kv::{self, Assignment, Import, Imported, Keys, Record};
use crate::meta::{Command, CreationState, Setting, Split, SplitCommand, SplitPhase, State};
use crate::peer;
use crate::placement::{self, Tally};
use crate::raft::KeyspaceView;
use crate::replicas::{Replica, Replicas};
use crate::request::{FeedRequest, Span};
use crate::router::Router;
use crate::router::feed::CALL_TIMEOUT;
use crate::runtime::injected;
use crate::supervisor::Pulse;
use crate::types::PartitionId;
use crate::view::ClusterView;

/// How often the nodes are asked for their free disk space.
const SPACE_INTERVAL: Duration = Duration::from_secs(1);

/// Timeout of one read or proposal.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);

/// Makes the position of each import unique, even if two jobs log the same progress. The partition would otherwise take the
/// second import for a repetition of the first.
#[derive(Debug, Clone, Copy, BorshSerialize, BorshDeserialize)]
struct ImportId {
    term: u64,
    /// The number of the job on its node.
    attempt: u64,
    /// The number of the import in its job.
    number: u64,
}

/// One attempt at the work that a local leader has in a split. It ends at the first error.
pub(super) struct Job {
    view: Arc<ClusterView>,
    replicas: Arc<Replicas>,
    router: Arc<Router>,
    /// The partition that this node leads: the parent or the child.
    id: PartitionId,
    replica: Replica,
    parent: PartitionId,
    child: PartitionId,
    import_id: ImportId,
    /// The import that the next one follows.
    last: Imported,
    pulse: Pulse,
}

/// Some consecutive local records, and where the next ones start.
type LocalPage = (Vec<(Bytes, Record)>, Option<Bytes>);

impl Job {
    pub fn new(
        reconciler: &Reconciler,
        id: PartitionId,
        replica: Replica,
        parent: PartitionId,
        child: PartitionId,
        attempt: u64,
        pulse: Pulse,
    ) -> Job {
        Job {
            view: reconciler.view.clone(),
            replicas: reconciler.replicas.clone(),
            router: reconciler.router.clone(),
            import_id: ImportId { term: replica.group.status().term, attempt, number: 0 },
            id,
            replica,
            parent,
            child,
            last: Imported::default(),
            pulse,
        }
    }

    pub async fn run(mut self) {
        self.pulse.beat();
        let result = if self.id == self.parent { self.run_parent().await } else { self.run_child().await };
        self.show_problem(result.err().map(|error| error.message));
    }
}

/// The job of the child.
impl Job {
    async fn run_child(&mut self) -> Result<()> {
        let (state, split) = self.current()?;
        let closed = plan::closed_assignment(&state, &split);
        let known = self.replica.totals.assignment();
        let totals = if known.is_some_and(|known| plan::has_opened(known, closed, split.phase)) {
            // The totals have changed since the child opened, but its last import has the original ones.
            match progress_of(&self.read(Imported::read).await?) {
                Some(Progress::Copied { totals, .. }) => totals,
                _ => Tally::default(),
            }
        } else {
            self.fill_and_open(closed).await?
        };
        self.report(SplitCommand::Opened(self.id, totals)).await
    }

    /// Returns the totals with which the child has opened.
    async fn fill_and_open(&mut self, closed: Assignment) -> Result<Tally> {
        self.assign(closed).await?;
        crash_point::reached("split.created");
        let (revision, totals) = match self.resume(closed.generation).await? {
            Some(Progress::Copied { revision, totals }) => (revision, totals),
            Some(Progress::Copying(cursor)) => self.fill(closed, cursor).await?,
            _ => self.fill(closed, Cursor::Start).await?,
        };
        let revision_base = if injected!(BaseNotRaised) { 0 } else { revision };
        let generation = closed.generation + 1;
        self.assign(Assignment { generation, revision_base, is_open: true, ..closed }).await?;
        crash_point::reached("split.opened");
        Ok(totals)
    }

    /// Copies until the parent has handed the hashes over. Returns the revision at which it did, and the totals of the copy.
    async fn fill(&mut self, closed: Assignment, cursor: Cursor) -> Result<(u64, Tally)> {
        let revision = self.copy(closed, cursor).await?;
        crash_point::reached("split.ended");
        let own = self.read(|view| kv::state(view, 0, 0)).await?.unwrap_or_default();
        let totals = Tally { keys: own.key_count, bytes: own.data_bytes, hash: own.set_hash };
        self.import(&Progress::Copied { revision, totals }, Changed::new()).await?;
        Ok((revision, totals))
    }

    async fn copy(&mut self, closed: Assignment, cursor: Cursor) -> Result<u64> {
        let mut child =
            Child { stage: Stage::Copying, cursor, last_read: LastRead::Behind, page_at: Instant::now() };
        let mut shortage = None;
        let mut space_check_at = Instant::now();
        loop {
            self.pulse.beat();
            let (state, split) = self.current()?;
            if split.phase != SplitPhase::Copying {
                child.stage = Stage::Switching;
            }
            if !child.needs_space() {
                shortage = None;
            } else if Instant::now() >= space_check_at {
                shortage = self.lack_of_space(&state).await;
                space_check_at = Instant::now() + SPACE_INTERVAL;
            }
            let unreachable = self.unreachable_node(&state);
            let is_created = state.partitions[&self.id].creation == CreationState::Created;
            let obstacles = Obstacles {
                is_paused: state.is_paused(),
                lacks_space: shortage.is_some(),
                lacks_replica: unreachable.is_some() || !is_created,
            };
            let page = match plan::decide_child(&child, obstacles, Instant::now()) {
                ChildStep::ReadPage => child.cursor.next_page(&Keys::default()),
                ChildStep::ReadChanges => None,
                ChildStep::Wait(until) => {
                    sleep_until(until).await;
                    continue;
                }
                ChildStep::Switch => {
                    self.report(SplitCommand::Switch(self.id)).await?;
                    crash_point::reached("split.switched");
                    // This node may apply the switch later, and must not request it again until then.
                    child.stage = Stage::Switching;
                    child.last_read = LastRead::Behind;
                    continue;
                }
                ChildStep::Open(revision) => return Ok(revision),
            };
            let query = page.unwrap_or_else(|| child.cursor.changes(&Keys::default(), false));
            match self.copy_once(&mut child, &state, closed, query).await {
                Ok(()) => self.show_problem(unreachable.or_else(|| shortage.clone())),
                // The parent is about to log its range. A new job would keep the clients waiting for longer.
                Err(error) if error.reason == Reason::Moved => {
                    self.show_problem(Some(format!("waiting for partition {} to switch", self.parent)));
                    sleep(plan::SWITCHING_INTERVAL).await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Reads the parent's feed once, and imports the result.
    async fn copy_once(
        &mut self,
        child: &mut Child,
        state: &State,
        closed: Assignment,
        query: Query,
    ) -> Result<()> {
        let started = Instant::now();
        let generation = state.partitions[&self.parent].generation;
        let span = Span::Hashes { generation, hashes: closed.first..=closed.last };
        let request =
            FeedRequest { partition: self.parent, span, detail: Detail::Stored, query, awaits_locks: false };
        child.last_read = LastRead::Behind;
        let response =
            self.router.feeds.read_feed(request, &Call::internal(Instant::now() + CALL_TIMEOUT)).await?;
        let Read::Batch(batch) = response.read else {
            tracing::warn!(partition = %self.parent, "the split has missed changes, and compares all keys again");
            child.cursor = Cursor::Start;
            return Ok(());
        };
        if let Some(page) = &batch.page {
            child.page_at = self.pace(state, page.records.iter().map(Change::data_bytes).sum(), started);
        }
        let last_read = match batch.stop {
            Stop::Current => LastRead::Current(started),
            Stop::HandedOver => LastRead::HandedOver(batch.revision),
            Stop::Full | Stop::Split(_) => LastRead::Behind,
        };
        child.cursor = self.import_batch(&child.cursor, batch, response.time).await?;
        child.last_read = last_read;
        crash_point::reached("split.copying");
        Ok(())
    }

    /// Imports what was read at `cursor`, and the parent's time. Returns the next cursor.
    async fn import_batch(&mut self, cursor: &Cursor, batch: Batch, time: u64) -> Result<Cursor> {
        let mut next = cursor.clone();
        next.advance(&batch);
        let is_handed_over = batch.stop == Stop::HandedOver;
        let page_keys = match (cursor.rest(&Keys::default()), &batch.page) {
            (Some(rest), Some(page)) => Some(Keys { end: page.next_key.clone().unwrap_or(rest.end), ..rest }),
            _ => None,
        };
        let mut records = Changed::new();
        records.extend(batch.into_changes().into_iter().map(Change::into_record));
        // The time matters only at the end, so an idle copy logs nothing.
        if records.is_empty() && page_keys.is_none() && !is_handed_over {
            return Ok(next);
        }
        // Only the last import advances the progress. The others are repeated after a failure.
        let unchanged = Progress::Copying(cursor.clone());
        if let Some(keys) = page_keys {
            self.replace_earlier_pass(keys, &mut records, &unchanged).await?;
        }
        let (full, last) = plan::divide(records);
        for records in full {
            self.import(&unchanged, records).await?;
        }
        let time = if injected!(TimeNotCarried) { 0 } else { time };
        self.import_at(time, &Progress::Copying(next.clone()), last).await?;
        Ok(next)
    }

    /// Removes the local records in the range of a page that are not `incoming`. They exist if the copy has started again.
    async fn replace_earlier_pass(
        &mut self,
        mut keys: Keys,
        incoming: &mut Changed,
        progress: &Progress,
    ) -> Result<()> {
        loop {
            let (stored, next_key) = self.local_page(keys.clone()).await?;
            let removals = plan::reconcile(stored, incoming);
            if !removals.is_empty() {
                self.import(progress, removals).await?;
            }
            let Some(next_key) = next_key else { return Ok(()) };
            keys.start = next_key;
        }
    }

    /// Describes the node that lacks the most disk space for the rest of the copy. The space that was free when the split
    /// began may be gone, and what is left is needed for puts and merges.
    async fn lack_of_space(&self, state: &State) -> Option<String> {
        let half = self.replicas.replica(self.parent)?.totals.bytes() / 2;
        let left = half.saturating_sub(self.replica.totals.bytes());
        if left <= plan::IMPORT_BYTES as u64 {
            return None;
        }
        let other_split = |split: &Split| {
            let copied = self.replicas.replica(split.child).map_or(0, |child| child.totals.bytes());
            let nodes = state.current_replicas(split.child).iter().map(|replica| replica.node()).collect();
            Need { child: split.child, nodes, bytes: split.bytes.saturating_sub(copied) }
        };
        let copying = state.splits.values().filter(|split| split.phase == SplitPhase::Copying);
        let needs: &Vec<Need> = &copying.map(other_split).collect();
        let asked = state.current_replicas(self.child).iter().map(|replica| async move {
            let node = replica.node();
            let (free, reserve) = if *replica == self.replica.group.key().replica {
                (self.replicas.disk.free_bytes(), self.replicas.disk.reserve_bytes)
            } else if self.router.peers.is_connected(node) {
                let deadline = Instant::now() + SPACE_INTERVAL / 2;
                let answer = self.router.peers.ask(node, peer::Describe {}, deadline).await.ok()?;
                (answer.node?.disk_free_bytes, answer.disk_reserve_bytes)
            } else {
                return None;
            };
            let needed =
                reserve.saturating_mul(2).saturating_add(left + plan::promised(needs, self.child, node));
            Some((needed.checked_sub(free)?, node))
        });
        let (missing, node) = join_all(asked).await.into_iter().flatten().max()?;
        let name = self.view.member_name(node);
        let mib = (missing >> 20) + 1;
        Some(format!(
            "{name} needs {mib} MiB more free disk space; delete keys or other files, or grow the disk"
        ))
    }

    /// Describes a node of the parent or the child to which this one has no connection.
    fn unreachable_node(&self, state: &State) -> Option<String> {
        let here = self.replica.group.key().replica.node();
        let replicas = [self.parent, self.child].into_iter().flat_map(|id| state.current_replicas(id));
        let mut nodes = replicas.map(|replica| replica.node());
        let node = nodes.find(|node| *node != here && !self.router.peers.is_connected(*node))?;
        Some(format!("{} does not respond; start it", self.view.member_name(node)))
    }
}

/// The job of the parent.
impl Job {
    async fn run_parent(&mut self) -> Result<()> {
        let (state, _) = self.current()?;
        // Only the range that group 0 has now tells which records have moved.
        let generation = state.partitions[&self.id].generation;
        let range = self.replica.totals.assignment().filter(|range| range.generation == generation);
        let range = range.ok_or_else(|| self.view.moved_error(self.id, [].iter()))?;
        let mut progress = self.resume(generation).await?;
        loop {
            self.pulse.beat();
            let (state, mut split) = self.current()?;
            if injected!(CleansUpEarly) && split.phase == SplitPhase::Switching {
                split.phase = SplitPhase::Cleaning;
            }
            let next = match plan::decide_parent(&split, progress.as_ref(), state.is_paused()) {
                ParentStep::Nothing => return Ok(()),
                ParentStep::AdjustTotals(copied) => self.adjust_totals(copied).await?,
                ParentStep::Count { start, found } => self.count(&state, range, start, found).await?,
                ParentStep::Remove { start } => self.remove(&state, range, start).await?,
                ParentStep::Report(command) => return self.report(command).await,
                ParentStep::AwaitOperator => {
                    return Err(refused(split.mismatch(self.id).unwrap_or_default()));
                }
            };
            progress = Some(next);
            self.show_problem(None);
        }
    }

    async fn adjust_totals(&mut self, copied: Tally) -> Result<Progress> {
        let progress = Progress::Counting { next_key: Bytes::new(), found: Tally::default() };
        self.last.moved = copied;
        self.import(&progress, Changed::new()).await?;
        Ok(progress)
    }

    async fn count(
        &mut self,
        state: &State,
        range: Assignment,
        start: Bytes,
        found: Tally,
    ) -> Result<Progress> {
        let started = Instant::now();
        let (records, next_key) = self.moved_records(range, start).await?;
        let page = plan::tally(&records);
        let found = found.plus(page);
        let progress = match next_key {
            Some(next_key) => Progress::Counting { next_key, found },
            None => {
                let copied = self.last.moved;
                if found != copied {
                    tracing::error!(
                        partition = %self.id, ?copied, ?found,
                        "the records that a split has copied differ from the originals; see rushkvctl cluster health"
                    );
                }
                // Even after a mismatch, the totals must be those of the partition's own keys. Backups depend on that.
                self.last.moved = found;
                Progress::Counted(found)
            }
        };
        self.import(&progress, Changed::new()).await?;
        // Counting a record takes less work than removing it.
        sleep_until(self.pace(state, page.bytes as usize / 4, started)).await;
        Ok(progress)
    }

    async fn remove(&mut self, state: &State, range: Assignment, start: Bytes) -> Result<Progress> {
        let started = Instant::now();
        let (records, next_key) = self.moved_records(range, start).await?;
        let page = plan::tally(&records);
        let progress = next_key.map_or(Progress::Removed, |next_key| Progress::Removing { next_key });
        self.last.moved = match progress {
            // After a recovery, the records were never counted, so the difference means nothing.
            Progress::Removed => Tally::default(),
            _ => self.last.moved.minus(page),
        };
        self.import(&progress, records.into_iter().map(|(key, _)| (key, None)).collect()).await?;
        crash_point::reached("split.cleaning");
        // Removing a record takes less work than copying it.
        sleep_until(self.pace(state, page.bytes as usize / 2, started)).await;
        Ok(progress)
    }

    /// Returns the records outside of `range` in the page at `start`. They no longer change or expire.
    async fn moved_records(&self, range: Assignment, start: Bytes) -> Result<LocalPage> {
        let (mut records, next_key) = self.local_page(Keys { start, ..Keys::default() }).await?;
        records.retain(|(key, _)| !range.contains(placement::hash(key)));
        Ok((records, next_key))
    }
}

/// What both jobs use.
impl Job {
    /// Returns the state of group 0, and the split in it. Fails if this replica no longer has the job.
    fn current(&self) -> Result<(Arc<State>, Split)> {
        let state = self.view.require_cluster()?.state.clone();
        match state.split_into(self.child) {
            Some((_, split)) if self.replica.group.leads() => Ok((state, split)),
            _ => Err(self.view.no_leader(self.id.group())),
        }
    }

    /// Sets what `rushkvctl moves` shows as the reason why the split does not continue.
    fn show_problem(&self, problem: Option<String>) {
        *self.replica.split_problem.lock() = problem.unwrap_or_default();
    }

    /// Continues after the last import of a generation, and returns its progress.
    async fn resume(&mut self, generation: u64) -> Result<Option<Progress>> {
        let last = self.read(Imported::read).await?;
        self.last = Imported { generation, ..last.during(generation) };
        Ok(progress_of(&self.last))
    }

    /// Counts bytes against the rate limit of moves, and returns when the job may continue.
    fn pace(&self, state: &State, bytes: usize, started: Instant) -> Instant {
        self.replicas.copy_rate.pace_split(bytes, started, state.setting(Setting::MoveRate).unwrap_or(0))
    }

    async fn local_page(&self, keys: Keys) -> Result<LocalPage> {
        let bytes_max = self.replicas.feed_memory.response_bytes();
        self.read(move |view| {
            let mut records = Vec::new();
            let next_key = kv::page(view, &keys, bytes_max, |key, record| records.push((key, record)))?;
            Ok((records, next_key))
        })
        .await
    }

    async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&KeyspaceView) -> Result<T, kv::StateError> + Send + 'static,
    ) -> Result<T> {
        let (view, _) = self
            .replicas
            .leader_view(self.id, &self.replica, |index| index, Instant::now() + STEP_TIMEOUT)
            .await?;
        self.replicas.read_view(self.id, view, read).await
    }

    async fn import(&mut self, progress: &Progress, records: Changed) -> Result<()> {
        // The partition time never goes back, so this leaves it as it is.
        self.import_at(0, progress, records).await
    }

    /// Logs the records and the progress in one entry, and advances the partition time.
    async fn import_at(&mut self, time: u64, progress: &Progress, records: Changed) -> Result<()> {
        self.import_id.number += 1;
        let position = encode(&(self.import_id, progress));
        let Imported { generation, moved, .. } = self.last;
        let after = self.last.position.clone();
        let import = Import { index: 0, generation, after, position: position.clone(), time, records, moved };
        self.router.copies.import(self.id, import, &Call::internal(Instant::now() + STEP_TIMEOUT)).await?;
        self.last.position = position;
        Ok(())
    }

    async fn assign(&self, assignment: Assignment) -> Result<()> {
        if self.replica.totals.assignment().is_none_or(|known| known.generation < assignment.generation) {
            let command = kv::encode_command(&kv::Command::Assign(assignment));
            self.replica.group.propose(command, Instant::now() + STEP_TIMEOUT).await.map_err(refused)?;
        }
        Ok(())
    }

    async fn report(&self, command: SplitCommand) -> Result<()> {
        self.router.metadata.change(&Command::Split(command), Instant::now() + STEP_TIMEOUT).await?;
        let step = match command {
            SplitCommand::Switch(_) => "keys copied",
            SplitCommand::Opened(..) => "new partition opened",
            SplitCommand::Compared(..) => "moved keys counted",
            _ => "moved keys removed",
        };
        tracing::info!(partition = %self.parent, new = %self.child, step, "split step completed");
        Ok(())
    }
}

/// Returns `None` if there was no import, or if it was part of a restore.
fn progress_of(last: &Imported) -> Option<Progress> {
    let (_, progress): (ImportId, Progress) = decode("progress", &last.position).ok()?;
    Some(progress)
}

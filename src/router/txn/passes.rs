//! Reads several partitions at one instant, by repeating passes until one succeeds. `crates/state/src/kv/txn/snapshot/mod.rs`
//! explains the protocol.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::{join_all, try_join, try_join_all};
use futures_util::stream::{self, StreamExt as _};
use tokio::time::{Instant, sleep};

use super::step::{self, TypedStep};
use super::windows::{self, Need};
use super::{Transactions, millis, without_effect};
use crate::budget::Call;
use crate::error::{Result, refused};
use crate::kv::txn::locked_error;
use crate::kv::txn::snapshot::{Content, Hold, Open, Opened, Reading, Scope, Seen, Validity, Writer};
use crate::peer::reply::expected;
use crate::runtime::{random_id, unix_ms};
use crate::types::PartitionId;
use crate::waits::Wait;

/// The number of passes before the first hold. Waiting for its window takes as long as several of them.
const FREE_PASSES: usize = 3;

/// How many slices are read concurrently. Each can return a whole message.
const SLICES_MAX: usize = 8;

/// What to read in one partition.
#[derive(Debug, Clone)]
pub(in crate::router) struct Part {
    pub partition: PartitionId,
    pub generation: u64,
    pub scope: Scope,
    pub reading: Reading,
}

/// The contents of all parts at one instant.
#[derive(Debug)]
pub(in crate::router) struct Passed<C> {
    /// In the order of the parts.
    pub contents: Vec<C>,
    pub at_unix_ms: u64,
    /// Keeps the memory for the contents reserved.
    _memory: Call,
}

/// A hold, as its reader knows it.
#[derive(Debug, Clone, Copy)]
struct Holding {
    number: u64,
    end: Instant,
}

impl Holding {
    /// An Open can be sent long after its pass has begun, and its hold must still end with the window.
    fn remaining(self) -> Hold {
        Hold { number: self.number, limit_ms: millis(self.end.saturating_duration_since(Instant::now())) }
    }
}

/// One read at an instant, through all its passes.
struct Reader<'a> {
    transactions: &'a Transactions,
    parts: &'a [Part],
    /// Whether one failed condition is all that the caller needs.
    ends_at_failure: bool,
    call: &'a Call,
    /// For each part, the log indexes of the writers whose attempts have ended.
    ended: Vec<Vec<u64>>,
    /// How long the last second round has taken.
    round: Duration,
    /// Whether this node's own replicas serve the pass, even if they don't lead. Pins and holds belong to the leaders.
    is_local: bool,
}

impl Transactions {
    /// With `ends_at_failure`, the result may instead be from different instants, and have a slice with a failed condition.
    /// `content` picks the kind of content that the parts ask for.
    ///
    /// # Errors
    /// Returns a [`locked_error`] if the keys keep changing until the deadline.
    pub(in crate::router) async fn read_at_instant<C>(
        &self,
        parts: &[Part],
        ends_at_failure: bool,
        content: impl Fn(Content) -> Option<C>,
        call: &Call,
    ) -> Result<Passed<(Seen, C)>> {
        let Passed { contents, at_unix_ms, _memory } =
            self.pass_until_valid(parts, ends_at_failure, call).await?;
        let contents = contents.into_iter().map(|opened| Some((opened.seen, content(opened.content)?)));
        Ok(Passed { contents: expected(contents.collect())?, at_unix_ms, _memory })
    }

    async fn pass_until_valid(
        &self,
        parts: &[Part],
        ends_at_failure: bool,
        call: &Call,
    ) -> Result<Passed<Opened>> {
        let ended = vec![Vec::new(); parts.len()];
        let is_local = parts.iter().all(|part| matches!(part.reading, Reading::Slice(_)));
        let mut reader = Reader {
            transactions: self,
            parts,
            ends_at_failure,
            call,
            ended,
            round: Duration::ZERO,
            is_local,
        };
        for _ in 0..FREE_PASSES {
            if let Some(passed) = reader.pass(None).await? {
                return Ok(passed);
            }
        }
        reader.is_local = false;
        // All partitions and homes have just responded. Otherwise, a hold would delay writes for nothing.
        let is_everything = parts.iter().all(|part| part.scope.is_everything());
        let mut tried = None;
        loop {
            let time_left = call.deadline.saturating_duration_since(Instant::now());
            let need = Need { round: reader.round, tried, is_everything, time_left };
            let Some(window) = windows::next(need, unix_ms()) else {
                let message = "the keys have kept changing or expiring, and could not be read at one instant; allow more \
                               time, or use a snapshot of all keys";
                return Err(locked_error(message.into()));
            };
            call.waits.during(Wait::Lock, sleep(window.wait)).await;
            if let Some(passed) = reader.pass_with_hold(window.limit).await? {
                return Ok(passed);
            }
            tried = Some(window.limit);
        }
    }
}

impl Reader<'_> {
    /// Repeats passes under one hold. If the caller gives up, the hold ends at its limit.
    async fn pass_with_hold(&mut self, limit: Duration) -> Result<Option<Passed<Opened>>> {
        let number = random_id().ok_or_else(|| refused("the operating system has no random numbers"))?;
        let started = Instant::now();
        let end = started + limit;
        let mut result = Ok(None);
        while matches!(result, Ok(None)) && Instant::now() < end {
            result = self.pass(Some(Holding { number, end })).await;
        }
        self.transactions.metrics.hold_seconds.observe(limit.min(started.elapsed()).as_secs_f64());
        if Instant::now() < end {
            let call = &self.call.until(end);
            let release = |part: &Part| self.transactions.step(part.partition, step::Release(number), call);
            join_all(self.parts.iter().map(release)).await;
        }
        result
    }

    /// Returns `None` if something has changed between the rounds.
    async fn pass(&mut self, hold: Option<Holding>) -> Result<Option<Passed<Opened>>> {
        let memory = self.call.collecting();
        // A view that is confirmed after all others were opened needs no Validate: its own instant is the one between the rounds. With two
        // parts, that saves half of the messages. The second one is the home of a transaction, and so is on this node.
        let is_chained = self.parts.len() == 2 && hold.is_none();
        let opened = match is_chained {
            true => {
                let second = self.open(1, None, self.may_be_final(1), &memory).await?;
                vec![self.open(0, None, true, &memory).await?, second]
            }
            false => self.open_all(hold, &memory).await?,
        };
        let passed = Passed { contents: opened, at_unix_ms: unix_ms(), _memory: memory };
        if self.is_final(&passed.contents, hold) {
            return Ok(Some(passed));
        }
        let started = Instant::now();
        let validated = self.validate_from(usize::from(is_chained), &passed.contents);
        let (is_valid, ended) = try_join(validated, self.poll_homes(&passed.contents)).await?;
        self.round = started.elapsed();
        self.ended = ended;
        Ok((is_valid && self.ended.iter().all(Vec::is_empty)).then_some(passed))
    }

    /// Returns whether the Open of a part may be the last step of the read.
    fn may_be_final(&self, at: usize) -> bool {
        let has_conditions =
            matches!(&self.parts[at].reading, Reading::Slice(slice) if !slice.conditions.is_empty());
        self.parts.len() == 1 || self.ends_at_failure && has_conditions
    }

    /// Returns whether the first round is enough. A condition is about one tag, so its Open has read it like a get, unless it has skipped the
    /// wait for locks because of a hold.
    fn is_final(&self, opened: &[Opened], hold: Option<Holding>) -> bool {
        let has_failed = |opened: &Opened| matches!(&opened.content, Content::Report(report) if report.has_failed_condition());
        matches!(opened, [only] if only.writers.is_empty())
            || self.ends_at_failure && hold.is_none() && opened.iter().any(has_failed)
    }

    /// Runs an Open or a Validate.
    async fn read_step<S: TypedStep + Clone>(&self, partition: PartitionId, step: S) -> Result<S::Answer> {
        let answer = match self.is_local {
            true => self.transactions.read_step(partition, step, self.call).await,
            false => self.transactions.step(partition, step, self.call).await,
        };
        answer.map_err(|error| without_effect(partition, error))
    }

    /// Opens the part at an index. `memory` keeps the room for its contents.
    async fn open(&self, at: usize, hold: Option<Holding>, confirms: bool, memory: &Call) -> Result<Opened> {
        let Part { partition, generation, scope, reading } = self.parts[at].clone();
        let hold = hold.map(Holding::remaining);
        let open = Open { scope, generation, reading, confirms, hold, ended: self.ended[at].clone() };
        let opened = self.read_step(partition, step::Open(Box::new(open))).await?;
        memory.reserve(opened.bytes()).map(|()| opened)
    }

    async fn open_all(&self, hold: Option<Holding>, memory: &Call) -> Result<Vec<Opened>> {
        let open = |at: usize| async move {
            // Under a hold, the confirmation gives the writes in flight time to end.
            let confirms = hold.is_some() || self.may_be_final(at);
            self.open(at, hold, confirms, memory).await.map(|opened| (at, opened))
        };
        let has_slices = self.parts.iter().any(|part| matches!(part.reading, Reading::Slice(_)));
        let width = if has_slices { SLICES_MAX } else { self.parts.len().max(1) };
        let mut answers = stream::iter(0..self.parts.len()).map(open).buffer_unordered(width);
        let mut opened = BTreeMap::new();
        while let Some((at, answer)) = answers.next().await.transpose()? {
            opened.insert(at, answer);
        }
        Ok(opened.into_values().collect())
    }

    /// Returns whether all parts from the index `first` on are still as they were opened.
    async fn validate_from(&self, first: usize, opened: &[Opened]) -> Result<bool> {
        let validate = |at: usize| {
            let Part { partition, scope, .. } = &self.parts[at];
            self.read_step(
                *partition,
                step::Validate(Validity { scope: scope.clone(), seen: opened[at].seen }),
            )
        };
        Ok(!try_join_all((first..opened.len()).map(validate)).await?.contains(&false))
    }

    /// Returns the log indexes of each part's writers whose attempts are no longer running.
    async fn poll_homes(&self, opened: &[Opened]) -> Result<Vec<Vec<u64>>> {
        let mut by_home: BTreeMap<PartitionId, Vec<_>> = BTreeMap::new();
        for Writer { home, attempt, .. } in opened.iter().flat_map(|opened| &opened.writers) {
            by_home.entry(*home).or_default().push(*attempt);
        }
        let poll = |(home, attempts)| async move {
            let running = self.transactions.step(home, step::Poll(attempts), self.call).await;
            running.map(|running| (home, running)).map_err(|error| without_effect(home, error))
        };
        let running = BTreeMap::from_iter(try_join_all(by_home.into_iter().map(poll)).await?);
        let has_ended = |writer: &&Writer| !running[&writer.home].contains(&writer.attempt);
        let ended =
            |opened: &Opened| opened.writers.iter().filter(has_ended).map(|writer| writer.index).collect();
        Ok(opened.iter().map(ended).collect())
    }
}

//! The steps of a transaction, and what the leader of a partition decides for each. The functions change nothing but the
//! overlay, except that Decide ends its attempt.
//!
//! A procedure that refuses a step leaves the overlay as it was, and logs a void entry. It makes every check that could refuse it,
//! because the next procedures of its batch build on what it has written.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use borsh::{BorshDeserialize, BorshSerialize};
use prost::Message as _;
use rushkv_base::codec::encode;
use rushkv_base::limits::MESSAGE_BYTES_MAX;
use rushkv_base::runtime::injected;
use rushkv_base::types::PartitionId;
use rushkv_protocol::error::{Error, Reason, Result};
use rushkv_protocol::proto::v1::TxnResponse;
use rushkv_protocol::txn::effect::Changed;
use rushkv_raft::{Link, Overlay};

use super::convoy::{self, Place, Predecessor};
use super::entries::{decision_key, decode_value, encode_value, intent_key};
use super::evaluation::{Terms, evaluate, evaluate_both, is_provisional, store, to_reply};
use super::slices::spans;
use super::snapshot::{Open, Opened, Validity};
use super::{
    AttemptId, Decision, Evaluated, Failure, Finished, Frozen, Intent, IntentId, Lock, Merger, Pending,
    Positions, Prepared, ReadLimit, Released, Report, shortened,
};
use crate::kv::assignment::moment;
use crate::kv::machine::TIME;
use crate::kv::read::decode_now;
use crate::kv::{Assignment, Command, Decided, FullQuotas, Keys, Txn};

/// Maximum number of intents in a Finish or an Ask.
pub const INTENTS_PER_STEP_MAX: usize = 1024;

/// A message to the leader of a partition.
#[derive(Debug, Clone, PartialEq, BorshSerialize, BorshDeserialize)]
pub enum Step {
    Prepare(Prepare),
    Finish(Vec<Finish>),
    /// Asks the home what is to become of these intents.
    Ask(Vec<(AttemptId, IntentId)>),
    /// The first round of a [pass](super::snapshot).
    Open(Box<Open>),
    /// Asks whether what an Open has seen is still true.
    Validate(Validity),
    /// Asks the home which of these attempts are running. Unlike an Ask, it never logs an entry.
    Poll(Vec<AttemptId>),
    /// Ends the hold with this number.
    Release(u64),
    /// A Prepare that may join a [convoy].
    Join(Prepare),
}

/// The response to a [`Step`].
#[derive(Debug, Clone, PartialEq, BorshSerialize, BorshDeserialize)]
pub enum Answer {
    /// The log index of the intent, and what its branches would return.
    Prepared(u64, Report),
    /// This many intents, from the first on, are finished.
    Finished(usize),
    /// The fate of each intent, or `None` while its attempt is running.
    Fates(Vec<Option<Fate>>),
    /// A condition has failed in a transaction without `otherwise`, so there is no intent.
    Doomed(Report),
    Opened(Box<Opened>),
    /// Whether nothing has changed since the Open.
    Valid(bool),
    /// The attempts of a Poll that are running.
    Running(BTreeSet<AttemptId>),
    Released,
    /// Like `Prepared`, for an intent that is not the first of its convoy.
    Behind(Predecessor, u64, Report),
}

impl Answer {
    /// Returns the memory that the results in it need, in bytes.
    pub fn bytes(&self) -> usize {
        match self {
            Answer::Prepared(_, report) | Answer::Behind(_, _, report) | Answer::Doomed(report) => {
                report.bytes()
            }
            Answer::Opened(opened) => opened.bytes(),
            Answer::Finished(_)
            | Answer::Fates(_)
            | Answer::Valid(_)
            | Answer::Running(_)
            | Answer::Released => 0,
        }
    }
}

/// Evaluates a slice, and locks its tags.
#[derive(Debug, Clone, PartialEq, BorshSerialize, BorshDeserialize)]
pub struct Prepare {
    pub attempt: AttemptId,
    pub home: PartitionId,
    pub slice: Arc<Txn>,
    /// How long it may wait for other locks, in milliseconds.
    pub patience_ms: u32,
    /// How long earlier attempts at the transaction have taken, in milliseconds. Older transactions go first.
    pub age_ms: u32,
    /// Whether the attempt may already have locks in later partitions. It could then deadlock, so it waits only for locks that
    /// are about to be released.
    pub is_out_of_order: bool,
    /// Whether any slice of the transaction has something to do after a failed condition.
    pub has_otherwise: bool,
}

impl Prepare {
    /// Returns a Prepare that waits for no lock, and always takes its own.
    pub fn new(attempt: AttemptId, home: PartitionId, slice: Arc<Txn>) -> Prepare {
        Prepare {
            attempt,
            home,
            slice,
            patience_ms: 0,
            age_ms: 0,
            is_out_of_order: false,
            has_otherwise: true,
        }
    }
}

/// Ends an intent, if it still exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Finish {
    pub attempt: AttemptId,
    /// The log index of the intent.
    pub index: u64,
    pub fate: Fate,
}

/// What has become of an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Fate {
    Commit { succeeded: bool },
    Abort,
}

/// What a procedure knows besides its overlay.
#[derive(Debug, Clone, Copy)]
pub struct Context<'a> {
    pub assignment: Option<Assignment>,
    pub pending: &'a Pending,
    pub quotas: &'a FullQuotas,
}

/// The entry of a procedure, and the result that counts if the entry takes effect. After an error, there is nothing to log.
pub type Planned<T> = Evaluated<(Command, T)>;

/// A transaction that the leader is about to decide.
#[derive(Debug)]
pub struct Decide {
    /// The whole transaction, or else the slice of the home.
    pub txn: Arc<Txn>,
    pub tags: Vec<u64>,
    /// The [checksum](rushkv_raft::checksum) of the request.
    pub checksum: u32,
    pub others: Option<Others>,
}

/// The slices that other partitions have prepared.
#[derive(Debug)]
pub struct Others {
    pub attempt: AttemptId,
    pub intents: Vec<IntentId>,
    pub results: Merger,
    /// The positions of the home's slice.
    pub positions: Positions,
    pub place: Option<Place>,
}

impl Others {
    /// Returns the order in which the Decide of a member of a convoy enters the log.
    pub fn link(&self) -> Option<Link> {
        let Place { intent, predecessor } = self.place?;
        let after = predecessor.map(|predecessor| predecessor.attempt.number);
        Some(Link { id: self.attempt.number, turn: intent.index, after })
    }
}

/// The result of a transaction, and whether a decision has taken over its intents. If not, nothing in them has to be written.
#[derive(Debug)]
pub struct Conclusion {
    pub result: Result<TxnResponse>,
    pub has_decision: bool,
}

impl Context<'_> {
    fn check_range(&self, tags: &[u64]) -> Result<()> {
        match self.assignment.is_some_and(|assignment| tags.iter().all(|tag| assignment.serves(*tag))) {
            true => Ok(()),
            false => Err(Error::new(Reason::Moved, "the partition does not hold the keys")),
        }
    }
}

fn overloaded(what: &str) -> Error {
    Error::new(
        Reason::Overloaded,
        format!("too many transactions across partitions {what}; nothing was changed"),
    )
}

/// Returns the intent of a slice, and its report. Neither branch stays in the overlay.
pub fn prepare(
    prepare: &Prepare,
    user: u64,
    read_limit: ReadLimit,
    context: Context<'_>,
    overlay: &mut Overlay,
) -> Planned<Answer> {
    let Prepare { attempt, home, ref slice, has_otherwise, .. } = *prepare;
    let hashes = slice.tags();
    context.check_range(&hashes)?;
    if !context.pending.locks.has_room(user) {
        return Err(overloaded("are holding locks").into());
    }
    let frozen = context.pending.locks.frozen_among(&hashes, &overlay.released);
    let terms = Terms { assignment: context.assignment, read_limit, frozen: &frozen };
    let (report, [then, otherwise]) = Report::of(evaluate_both(slice, overlay, terms)?);
    if report.has_failed_condition() && !has_otherwise {
        // The transaction takes place now, without an effect. The entry proves that this leader was current.
        return Ok((Command::Finished(Finished::empty(overlay)), Answer::Doomed(report)));
    }
    let mut written = spans(slice.writes().map(|write| &write.key));
    let tags: BTreeMap<u64, Option<Keys>> =
        hashes.into_iter().map(|tag| (tag, written.remove(&tag))).collect();
    let at = moment(context.assignment.as_ref(), overlay.index, overlay.time);
    let lock = Lock { attempt, home, user, revision: at.revision, stamp: at.now, tags };
    let prepared = Prepared { index: overlay.index, intent: Intent { lock, then, otherwise } };
    Ok((Command::Prepared(Box::new(prepared)), Answer::Prepared(overlay.index, report)))
}

/// Runs a transaction, or completes one whose other slices are prepared. `reserve` charges the memory for the results.
///
/// There is an entry even if a condition or an operation fails. Otherwise, a delayed attempt at the same request could
/// succeed after the client has learned of the failure. Only after a problem of this node there is none, so that a retry
/// runs again.
pub fn decide(
    decide: &Decide,
    read_limit: ReadLimit,
    reserve: impl Fn(usize) -> Result<()>,
    context: Context<'_>,
    overlay: &mut Overlay,
) -> Planned<Conclusion> {
    context.check_range(&decide.tags)?;
    if injected!(EvaluatedAtAppliedTime) {
        overlay.time = decode_now(overlay.get(TIME)?)?;
    }
    let frozen = context.pending.locks.frozen_among(&decide.tags, &overlay.released);
    let terms = Terms { assignment: context.assignment, read_limit, frozen: &frozen };
    let Effect { result, records, decision } = match &decide.others {
        None => decide_alone(decide, terms, reserve, context, overlay)?,
        Some(others) => decide_last(&decide.txn, others, terms, reserve, context, overlay)?,
    };
    let reply = encode(&to_reply(result.as_ref().map(|response| shortened(response).encode_to_vec())));
    let is_left_out = records.is_empty() && injected!(EmptyEntryLeftOut);
    let conclusion = Conclusion { result, has_decision: decision.is_some() };
    let decided = Decided { checksum: decide.checksum, index: overlay.index, records, reply, decision };
    Ok((Command::Decided(if is_left_out { Decided::default() } else { decided }), conclusion))
}

/// What a Decide logs.
struct Effect {
    result: Result<TxnResponse>,
    records: Changed,
    decision: Option<Decision>,
}

impl Effect {
    fn failure(error: Error) -> Effect {
        Effect { result: Err(error), records: Changed::new(), decision: None }
    }
}

fn decide_alone(
    decide: &Decide,
    terms: Terms<'_>,
    reserve: impl Fn(usize) -> Result<()>,
    context: Context<'_>,
    overlay: &mut Overlay,
) -> Evaluated<Effect> {
    // A lack of room for the results is not the outcome of the transaction, so a retry must not get it from the log.
    let has_no_room = Cell::new(false);
    let reserve = |bytes| reserve(bytes).inspect_err(|_| has_no_room.set(true));
    match evaluate(&decide.txn, overlay, terms, context.quotas, reserve) {
        Ok((mut response, records)) => {
            // Whether several tags share a partition must not show, because a split can change it.
            if decide.tags.len() > 1 {
                response.revision = 0;
            }
            Ok(Effect { result: Ok(response), records, decision: None })
        }
        Err(Failure::Rejected(error))
            if !has_no_room.get() && error.reason != Reason::Overloaded && !is_provisional(&error) =>
        {
            Ok(Effect::failure(error))
        }
        Err(failure) => Err(failure),
    }
}

fn decide_last(
    slice: &Txn,
    others: &Others,
    terms: Terms<'_>,
    reserve: impl Fn(usize) -> Result<()>,
    context: Context<'_>,
    overlay: &mut Overlay,
) -> Evaluated<Effect> {
    let home = &context.pending.home;
    if !home.has_room() {
        return Err(overloaded("have not finished yet").into());
    }
    if let Some(Place { intent, predecessor: Some(predecessor) }) = others.place {
        convoy::check_committed(predecessor, intent.partition, overlay)?;
    }
    let (report, [then, otherwise]) = Report::of(evaluate_both(slice, overlay, terms)?);
    reserve(report.bytes())?;
    // In any other term, another leader may have told the other partitions to abort.
    if !home.end(others.attempt).is_some_and(|term| term == overlay.term || injected!(RunningSurvivesTerm)) {
        let message = "the leader has changed during the transaction; nothing was changed";
        return Err(Error::new(Reason::Unavailable, message).into());
    }
    let mut results = others.results.clone();
    results.add(&others.positions, report);
    let has_room = context.quotas.check(results.growth());
    let response = match results.into_response().and_then(|response| has_room.map(|()| response)) {
        Ok(response) => response,
        Err(error) => return Ok(Effect::failure(error)),
    };
    let succeeded = response.succeeded;
    let records = if succeeded { then } else { otherwise };
    store(&records, overlay);
    // If the other partitions write nothing, committing them is the same as aborting them.
    let decision = others.results.has_writes(succeeded).then(|| {
        let decision = Decision { attempt: others.attempt, succeeded, intents: others.intents.clone() };
        let key = decision_key(others.attempt);
        overlay.set(key.clone(), Some(encode_value(&key, &decision)));
        decision
    });
    Ok(Effect { result: Ok(response), records, decision })
}

impl Finished {
    fn empty(overlay: &Overlay) -> Finished {
        Finished { index: overlay.index, intents: Vec::new() }
    }
}

/// Ends as many intents as fit into an entry, and only the first of each convoy. Later procedures of the batch can use their tags.
pub fn finish(finishes: &[Finish], context: Context<'_>, overlay: &mut Overlay) -> Planned<Answer> {
    let mut entry = Finished::empty(overlay);
    let (mut count, mut bytes) = (finishes.len(), 0);
    for (at, Finish { attempt, index, fate }) in finishes.iter().copied().enumerate() {
        if overlay.released.contains(&index) {
            continue;
        } else if fate != Fate::Abort && context.pending.locks.is_behind(index, &overlay.released) {
            count = count.min(at);
            continue;
        }
        let key = intent_key(index);
        if let Some(stored) = overlay.get(&key)? {
            bytes += stored.len();
            if bytes > stored.len() && bytes > MESSAGE_BYTES_MAX {
                count = count.min(at);
                break;
            }
            let Intent { lock, then, otherwise } = decode_value(&key, &stored)?;
            let records = match fate {
                Fate::Commit { succeeded: true } => then,
                Fate::Commit { succeeded: false } => otherwise,
                Fate::Abort => Changed::new(),
            };
            // After a recovery, another intent can have the same index. A message can also name an intent twice.
            if lock.attempt == attempt && entry.intents.iter().all(|earlier| earlier.intent != index) {
                entry.intents.push(Released {
                    intent: index,
                    revision: lock.revision,
                    stamp: lock.stamp,
                    records,
                });
            }
        }
    }
    // Only now can nothing fail any more.
    for released in &entry.intents {
        overlay.set(intent_key(released.intent), None);
        store(&released.records, overlay);
        overlay.released.push(released.intent);
    }
    Ok((Command::Finished(entry), Answer::Finished(count)))
}

/// Returns the fates of intents. The entry is empty, but takes effect only if the overlay had every decision.
pub fn ask(
    intents: &[(AttemptId, IntentId)],
    context: Context<'_>,
    overlay: &mut Overlay,
) -> Planned<Answer> {
    let mut fates = Vec::with_capacity(intents.len());
    for (attempt, intent) in intents {
        let key = decision_key(*attempt);
        let decision: Option<Decision> =
            overlay.get(&key)?.map(|stored| decode_value(&key, &stored)).transpose()?;
        fates.push(match decision {
            // A copy of the Prepare has arrived late, and must not commit the slice again.
            Some(decision) if !decision.intents.contains(intent) => Some(Fate::Abort),
            Some(decision) => Some(Fate::Commit { succeeded: decision.succeeded }),
            None if context.pending.home.is_running(*attempt) => None,
            None => Some(Fate::Abort),
        });
    }
    Ok((Command::Finished(Finished::empty(overlay)), Answer::Fates(fates)))
}

/// Evaluates a slice that only reads, on an overlay with a view. `frozen` has the locks in that view.
pub fn read_slice(
    slice: &Txn,
    frozen: &Frozen,
    assignment: Option<Assignment>,
    overlay: &mut Overlay,
) -> Evaluated<Report> {
    overlay.time = decode_now(overlay.get(TIME)?)?;
    let terms = Terms { assignment, read_limit: ReadLimit::Reader, frozen };
    Ok(Report::of(evaluate_both(slice, overlay, terms)?).0)
}

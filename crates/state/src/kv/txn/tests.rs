//! Tests slices against the evaluation in one piece, and the state machine with intents and decisions.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use proptest::prelude::*;
use rushkv_base::codec::{decode, encode};
use rushkv_base::types::PartitionId;
use rushkv_protocol::error::Reason;
use rushkv_protocol::txn::effect::Changed;
use rushkv_protocol::write::effect::Moment;
use rushkv_protocol::{Condition, Op};
use rushkv_raft::testing::Bench;
use rushkv_raft::{Demand, Needs, Overlay};
use rushkv_storage::Kind;

use super::steps::{self, Answer, Context, Decide, Fate, Finish, Others, Planned, Prepare};
use super::*;
use crate::kv::testing::computed_hash;
use crate::kv::tests::{WHOLE, assigned_machine};
use crate::kv::{self, Assignment, Command, Keys, Machine, Precondition, Record, Txn, Write, encode_command};
use crate::placement;

fn any_key() -> impl Strategy<Value = Bytes> {
    prop::sample::select(vec!["a", "b", "c", "d", "{t}1", "{t}2"]).prop_map(Bytes::from)
}

fn any_op() -> impl Strategy<Value = Op> {
    (any_key(), 0..7).prop_map(|(key, kind)| match kind {
        0 => Op::Get(key),
        1 => Write::put(key, "text").into(),
        2 => Write::put(key, "1").only_if(Precondition::Absent).into(),
        3 => Write::delete(key).into(),
        4 => Op::Scan { keys: Keys::prefix("{t}"), limit: 0, keys_only: false, reverse: false },
        _ => Write::add(key, 1).into(),
    })
}

fn any_txn() -> impl Strategy<Value = Txn> {
    let condition = (any_key(), any::<bool>()).prop_map(|(key, exists)| match exists {
        true => Condition::Exists(key),
        false => Condition::Absent(key),
    });
    let ops = || prop::collection::vec(any_op(), 0..5);
    (prop::collection::vec(condition, 0..3), ops(), ops()).prop_map(|(conditions, then, otherwise)| Txn {
        conditions,
        then,
        otherwise,
    })
}

/// ETags depend on the position in a slice, so this removes them.
fn without_etags(text: String) -> String {
    text.split("etag: ").map(|part| part.split_once([',', '}']).map_or(part, |(_, rest)| rest)).collect()
}

proptest! {
    #[test]
    fn slices_add_up_to_the_whole_transaction(txns in prop::collection::vec(any_txn(), 1..6)) {
        let mut whole: BTreeMap<Bytes, Record> = BTreeMap::new();
        for txn in txns {
            let mut sliced = whole.clone();
            let mut merger = Merger::default();
            let mut branches = [Changed::new(), Changed::new()];
            let slices = divide(&txn, |hash| PartitionId(3 - (hash >> 62) as u32));
            prop_assert!(slices.iter().flat_map(|slice| slice.txn.tags()).is_sorted());
            for slice in slices {
                let (report, records) = Report::of(slice.txn.evaluate_both(&mut sliced, Moment::default()));
                merger.add(&slice.positions, decode("report", &encode(&report)).unwrap());
                branches.iter_mut().zip(records).for_each(|(all, own)| all.extend(own));
            }
            let merged = merger.into_response().map(|response| {
                let records = branches[usize::from(!response.succeeded)].clone();
                (response, records)
            });
            let expected = txn.evaluate(&mut whole, Moment::default(), |_, _| Ok(()));
            prop_assert_eq!(merged.as_ref().err(), expected.as_ref().err());
            let text = |result| without_etags(format!("(,{result:?}"));
            prop_assert_eq!(text(merged), text(expected));
        }
    }

    #[test]
    fn a_span_contains_the_keys_of_its_tag(lengths in prop::collection::vec((0..200usize, any::<u8>()), 1..4)) {
        let keys: Vec<Bytes> = lengths.iter().map(|(length, byte)| [b"{t}", &vec![*byte; *length][..]].concat().into()).collect();
        let spans = slices::spans(keys.iter());
        let span = &spans[&placement::hash(b"t")];
        prop_assert!(keys.iter().all(|key| span.contains(key)) && span.start.len() + span.end.len() <= 128);
    }
}

const ATTEMPT: AttemptId = AttemptId { cluster: 1, number: 2 };
const TERM: u64 = 3;

/// A leader without Raft. Each step runs at the next index, by default with the time 1000.
struct Leader {
    bench: Bench,
    machine: Machine,
    overlay: Overlay,
    log: Vec<Bytes>,
    applied: usize,
    time: u64,
}

impl Leader {
    fn new() -> Leader {
        let mut bench = Bench::new(Kind::Memory);
        let machine = assigned_machine(&mut bench, false);
        bench.time = Some(1000);
        Leader {
            overlay: Overlay::new(bench.keyspace(), None, 0),
            bench,
            machine,
            log: Vec::new(),
            applied: 0,
            time: 1000,
        }
    }

    fn pending(&self) -> Arc<Pending> {
        self.machine.totals().pending.clone()
    }

    /// Adds a procedure to the current batch.
    fn plan<T>(
        &mut self,
        procedure: impl FnOnce(Context<'_>, &mut Overlay) -> Planned<T>,
    ) -> rushkv_protocol::error::Result<T> {
        self.overlay.index = self.log.len() as u64 + 1;
        self.overlay.time = self.time;
        self.overlay.term = TERM;
        let (pending, assignment) = (self.pending(), self.machine.totals().assignment());
        let (command, result) = procedure(
            Context { assignment, pending: &pending, quotas: &Default::default() },
            &mut self.overlay,
        )
        .map_err(|failure| match failure {
            Failure::Rejected(error) => error,
            Failure::Unreadable(error) => panic!("{error}"),
        })?;
        self.log.push(encode_command(&command));
        Ok(result)
    }

    fn apply(&mut self) {
        for (index, command) in (1..).zip(&self.log).skip(self.applied) {
            self.bench.apply(&mut self.machine, index, command.clone());
        }
        self.applied = self.log.len();
        self.overlay = Overlay::new(self.bench.keyspace(), None, 0);
    }

    fn prepare(&mut self, attempt: AttemptId, slice: Txn) -> u64 {
        let prepare = Prepare::new(attempt, PartitionId(9), Arc::new(slice));
        match self.plan(|context, overlay| steps::prepare(&prepare, 0, ReadLimit::Small, context, overlay)) {
            Ok(Answer::Prepared(index, _)) => index,
            other => panic!("{other:?}"),
        }
    }

    fn finish(&mut self, attempt: AttemptId, index: u64, fate: Fate) {
        self.plan(|context, overlay| steps::finish(&[Finish { attempt, index, fate }], context, overlay))
            .unwrap();
    }

    fn ask(&mut self, intent: IntentId) -> Option<Fate> {
        match self.plan(|context, overlay| steps::ask(&[(ATTEMPT, intent)], context, overlay)) {
            Ok(Answer::Fates(fates)) => fates[0],
            other => panic!("{other:?}"),
        }
    }

    /// Commits a put of `h`, together with a put in another partition.
    fn decide(&mut self) -> rushkv_protocol::error::Result<()> {
        self.decide_behind(ATTEMPT, None)
    }

    fn decide_behind(
        &mut self,
        attempt: AttemptId,
        predecessor: Option<convoy::Predecessor>,
    ) -> rushkv_protocol::error::Result<()> {
        let txn = Txn::default().then(Write::put("other", "v")).then(Write::put("h", "v"));
        let mut slices = divide(&txn, |hash| PartitionId((hash == placement::hash(b"h")).into()));
        slices.sort_by_key(|slice| slice.partition);
        let mut results = Merger::default();
        results.add(
            &slices[0].positions,
            Report::of(slices[0].txn.evaluate_both(&mut BTreeMap::new(), Moment::default())).0,
        );
        let intents = vec![INTENT];
        let place = Some(convoy::Place { intent: INTENT, predecessor });
        let others =
            Some(Others { attempt, intents, results, positions: slices[1].positions.clone(), place });
        let decide = Decide { txn: slices[1].txn.clone(), tags: slices[1].txn.tags(), checksum: 0, others };
        self.plan(|context, overlay| steps::decide(&decide, ReadLimit::Small, |_| Ok(()), context, overlay))
            .map(drop)
    }

    fn get(&self, key: &str) -> Option<Record> {
        kv::get_current(&self.bench.keyspace(), key.as_bytes(), &self.pending().locks).unwrap()
    }

    fn is_locked(&self, key: &str) -> bool {
        self.pending()
            .locks
            .blocker(&Needs::Write(slices::footprint_of_writes(vec![key.to_string().into()])), &[])
            .is_some()
    }
}

/// The intent that [`Leader::decide`] commits.
const INTENT: IntentId = IntentId { partition: PartitionId(0), index: 1 };

const COMMIT: Fate = Fate::Commit { succeeded: true };

#[test]
fn an_intent_is_invisible_and_locks_its_conditions_until_it_is_finished() {
    for (fate, expected) in
        [(COMMIT, Some("then")), (Fate::Commit { succeeded: false }, Some("else")), (Fate::Abort, None)]
    {
        let mut leader = Leader::new();
        let slice = Txn::default().when(Condition::Absent("c".into()));
        let index =
            leader.prepare(ATTEMPT, slice.then(Write::put("k", "then")).otherwise(Write::put("k", "else")));
        leader.apply();
        assert!(leader.get("k").is_none() && leader.is_locked("k") && leader.is_locked("c"));
        leader.finish(AttemptId { number: 7, ..ATTEMPT }, index, fate);
        leader.apply();
        assert!(leader.is_locked("k"), "another attempt has finished the intent");
        leader.finish(ATTEMPT, index, fate);
        leader.finish(ATTEMPT, index, COMMIT);
        leader.apply();
        let found = leader.get("k").map(|record| (record.value, record.mod_revision));
        assert_eq!(found, expected.map(|value| (value.into(), index)), "only the first Finish counts");
        assert!(leader.pending().locks.is_empty());
    }
}

#[test]
fn a_prepare_can_follow_the_finish_of_its_tag_in_one_batch() {
    for (fate, sum) in [(COMMIT, "2"), (Fate::Abort, "1")] {
        let mut leader = Leader::new();
        let add = || Txn::default().then(Write::add("k", 1));
        let first = leader.prepare(ATTEMPT, add());
        leader.apply();
        leader.finish(ATTEMPT, first, fate);
        let next = AttemptId { number: 7, ..ATTEMPT };
        let second = leader.prepare(next, add());
        leader.apply();
        assert!(leader.is_locked("k") && leader.pending().locks.count() == 1);
        leader.finish(next, second, COMMIT);
        leader.apply();
        let found = leader.get("k").unwrap();
        assert_eq!((found.value, found.mod_revision), (sum.into(), second));
    }
}

#[test]
fn only_a_procedure_takes_over_a_lock_and_only_an_exclusive_one() {
    let mut leader = Leader::new();
    let slice = Txn::default().when(Condition::Absent("tested".into())).then(Write::put("written", "v"));
    let index = leader.prepare(ATTEMPT, slice);
    leader.apply();
    let admission = |leader: &Leader, key: &'static str, is_procedure| {
        let needs = Needs::Write(slices::footprint_of_writes(vec![key.into()]));
        let demand = &mut Demand { needs, ..Demand::default() };
        let deadline = tokio::time::Instant::now() + std::time::Duration::from_mins(1);
        let queued = Queued { command: &Bytes::new(), demand, deadline, is_procedure };
        leader.pending().admit(&mut [queued], &leader.overlay.released).remove(0)
    };
    leader.finish(AttemptId { number: 7, ..ATTEMPT }, index, COMMIT);
    assert_ne!(admission(&leader, "written", true), Admission::Go, "another attempt has released the lock");
    leader.finish(ATTEMPT, index, COMMIT);
    assert_eq!(admission(&leader, "written", true), Admission::Go);
    assert_ne!(admission(&leader, "written", false), Admission::Go);
    assert_ne!(admission(&leader, "tested", true), Admission::Go);
}

#[test]
fn a_convoy_adds_up_and_is_finished_in_order() {
    let mut leader = Leader::new();
    let slice = Arc::new(Txn::default().then(Write::add("k", 1)));
    let tag = convoy::tag_of(&slice).unwrap();
    let mut predecessors = Vec::new();
    let finishes = [1, 2, 3].map(|number| {
        let attempt = AttemptId { number, ..ATTEMPT };
        let prepare = Prepare::new(attempt, PartitionId(9), slice.clone());
        let answer = leader
            .plan(|context, overlay| convoy::join(&prepare, tag, 0, ReadLimit::Small, context, overlay));
        if let Ok(Answer::Behind(predecessor, ..)) = answer {
            predecessors.push((predecessor.attempt.number, predecessor.index));
        }
        Finish { attempt, index: number, fate: COMMIT }
    });
    assert_eq!(predecessors, [(1, 1), (2, 2)]);
    leader.apply();
    let pending = leader.pending();
    assert_eq!(pending.locks.entries_to_finish(1..=3), 3);
    let deadline = tokio::time::Instant::now() + std::time::Duration::from_mins(1);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    let (_context, tags) = (runtime.enter(), [tag]);
    let mut read = Box::pin(pending.locks.wait(Wanted::Tags(&tags), deadline));

    let finish = |leader: &mut Leader, finishes: &[Finish]| {
        leader.plan(|context, overlay| steps::finish(finishes, context, overlay)).unwrap()
    };
    assert_eq!(finish(&mut leader, &finishes[1..]), Answer::Finished(0), "the first one is missing");
    for count in 1..=3 {
        assert!(futures_util::FutureExt::now_or_never(&mut read).is_none(), "the read misses intent {count}");
        assert_eq!(finish(&mut leader, &finishes), Answer::Finished(count));
        leader.apply();
        let found = leader.get("k").unwrap();
        assert_eq!((found.value, found.mod_revision), (count.to_string().into(), count as u64));
    }
    assert!(futures_util::FutureExt::now_or_never(&mut read).is_some());
}

#[test]
fn only_a_write_of_one_tag_without_conditions_joins_a_convoy() {
    let put = || Txn::default().then(Write::put("{t}1", "v"));
    assert_eq!(convoy::tag_of(&put().then(Op::Get("{t}2".into()))), Some(placement::hash(b"t")));
    for slice in [
        put().when(Condition::Exists("{t}1".into())),
        put().otherwise(Write::delete("{t}1")),
        put().then(Write::put("other", "v")),
        Txn::default().then(Op::Get("k".into())),
    ] {
        assert_eq!(convoy::tag_of(&slice), None, "{slice:?}");
    }
}

#[test]
fn an_attempt_commits_only_after_its_predecessor() {
    let mut leader = Leader::new();
    let (pending, next) = (leader.pending(), AttemptId { number: 7, ..ATTEMPT });
    let predecessor = convoy::Predecessor { attempt: ATTEMPT, index: INTENT.index };
    pending.home.begin(ATTEMPT, TERM);
    pending.home.begin(next, TERM);
    pending.home.follow(next, ATTEMPT);
    assert!(is_locked_error(&leader.decide_behind(next, Some(predecessor)).unwrap_err()));
    leader.decide().unwrap();
    let late_copy = convoy::Predecessor { index: 5, ..predecessor };
    assert!(is_locked_error(&leader.decide_behind(next, Some(late_copy)).unwrap_err()));

    leader.apply();
    pending
        .home
        .acknowledge(INTENT.partition, &[Finish { attempt: ATTEMPT, index: INTENT.index, fate: COMMIT }]);
    assert_eq!(pending.home.take_due(|_| false).delivered, [], "the successor still needs the decision");
    leader.decide_behind(next, Some(predecessor)).unwrap();
    assert_eq!(pending.home.take_due(|_| false).delivered, [ATTEMPT]);
}

#[test]
fn an_ask_sees_the_decision_in_its_own_batch() {
    let mut leader = Leader::new();
    assert_eq!(leader.ask(INTENT), Some(Fate::Abort));
    leader.pending().home.begin(ATTEMPT, TERM);
    assert_eq!(leader.ask(INTENT), None);
    leader.decide().unwrap();
    assert_eq!(leader.ask(INTENT), Some(COMMIT));
    let late_copy = IntentId { index: 5, ..INTENT };
    assert_eq!(leader.ask(late_copy), Some(Fate::Abort));
    leader.apply();
    assert!(leader.get("h").is_some());
    assert_eq!(leader.decide().unwrap_err().reason, Reason::Unavailable, "an attempt commits only once");
}

#[test]
fn an_attempt_commits_neither_in_a_later_term_nor_after_a_split() {
    let mut leader = Leader::new();
    leader.pending().home.begin(ATTEMPT, TERM - 1);
    assert_eq!(leader.decide().unwrap_err().reason, Reason::Unavailable);
    leader.log.push(encode_command(&Command::Assign(Assignment { generation: 2, last: 0, ..WHOLE })));
    leader.apply();
    leader.pending().home.begin(ATTEMPT, TERM);
    assert_eq!(leader.decide().unwrap_err().reason, Reason::Moved);
    leader.pending().home.end(ATTEMPT);
    assert_eq!(leader.ask(INTENT), Some(Fate::Abort));
}

#[test]
fn the_time_of_a_locked_tag_stands_still() {
    let mut leader = Leader::new();
    let put = |key| Write::add_with(key, 1, Some(std::time::Duration::from_millis(50)));
    leader.log.push(encode_command(&Command::Writes(vec![put("locked"), put("free")])));
    leader.apply();
    let locks = &leader.pending().locks;
    let waited =
        futures_util::FutureExt::now_or_never(locks.wait(Wanted::Tags(&[]), tokio::time::Instant::now()));
    let slice = Txn::default().when(Condition::Exists("locked".into())).then(Write::delete("{locked}other"));
    let index = leader.prepare(ATTEMPT, slice);
    leader.apply();
    leader.bench.time = Some(2000);
    leader.log.push(encode_command(&Command::RemoveExpired(Vec::new())));
    leader.apply();
    assert_eq!([leader.get("locked").is_some(), leader.get("free").is_some()], [true, false]);

    let view = leader.bench.keyspace().view().unwrap();
    let due = kv::expiry::find_expired(
        &leader.bench.keyspace(),
        2000,
        kv::expiry::index_key(0, b""),
        1,
        &locks.frozen(),
    )
    .unwrap();
    assert_eq!(Vec::from_iter(due.expired.into_iter().map(|expired| expired.key)), ["free"]);
    leader.finish(ATTEMPT, index, COMMIT);
    leader.apply();
    let later =
        kv::expiry::find_expired(&leader.bench.keyspace(), 2000, due.end, 1, &locks.frozen()).unwrap();
    assert!(later.expired.iter().any(|expired| expired.key == "locked"), "a skipped record is never removed");

    // The lock is gone now, but not in the view.
    let frozen = locks.frozen_in(&view, waited.unwrap().unwrap()).unwrap();
    assert!(kv::get_in(&view, b"locked", &frozen).unwrap().is_some());
    let txn = Txn::default().when(Condition::Exists("locked".into()));
    let response =
        read(&txn, &frozen, &mut Overlay::new(leader.bench.keyspace(), Some(view), 3), Some(WHOLE), |_| {
            Ok(())
        });
    assert_eq!(response.map(|it| (it.succeeded, it.revision)).unwrap(), (true, index - 1));
}

/// The read does not wait for shared locks, so they can be older than it.
#[test]
fn a_shared_tag_has_the_time_of_its_oldest_lock() {
    let mut leader = Leader::new();
    let put = Write::add_with("k", 1, Some(std::time::Duration::from_millis(50)));
    leader.log.push(encode_command(&Command::Writes(vec![put])));
    leader.apply();
    leader.prepare(ATTEMPT, Txn::default().when(Condition::Exists("k".into())));
    leader.apply();
    leader.bench.time = Some(2000);
    leader.time = 2000;
    leader.prepare(
        AttemptId { number: 7, ..ATTEMPT },
        Txn::default().when(Condition::Absent("{k}other".into())),
    );
    leader.apply();

    let locks = &leader.pending().locks;
    let tags = [placement::hash(b"k")];
    let waited =
        futures_util::FutureExt::now_or_never(locks.wait(Wanted::Tags(&tags), tokio::time::Instant::now()));
    let view = leader.bench.keyspace().view().unwrap();
    let frozen = locks.frozen_in(&view, waited.unwrap().unwrap()).unwrap();
    assert!(leader.get("k").is_some() && kv::get_in(&view, b"k", &frozen).unwrap().is_some());
}

#[test]
fn a_key_that_is_locked_during_a_get_does_not_expire() {
    for reads_before in 0..3 {
        let mut leader = Leader::new();
        let put = Write::add_with("k", 1, Some(std::time::Duration::from_millis(50)));
        leader.log.push(encode_command(&Command::Writes(vec![put])));
        leader.apply();
        let (pending, mut reads) = (leader.pending(), 0..);
        let read = |key: &[u8]| {
            if reads.next() == Some(reads_before) {
                leader.prepare(ATTEMPT, Txn::default().when(Condition::Exists("k".into())));
                leader.apply();
                leader.bench.time = Some(2000);
                leader.log.push(encode_command(&Command::RemoveExpired(Vec::new())));
                leader.apply();
            }
            leader.bench.keyspace().get(key)
        };
        assert!(
            kv::read::get_through(read, b"k", &pending.locks).unwrap().is_some(),
            "after {reads_before} reads"
        );
    }
}

/// A replay that starts after the Prepare can find the intent deleted.
#[test]
fn a_finish_is_applied_without_its_intent() {
    let mut leader = Leader::new();
    let before = leader.bench.raw();
    let index = leader.prepare(ATTEMPT, Txn::default().then(Write::put("k", "v")));
    leader.apply();
    leader.finish(ATTEMPT, index, COMMIT);
    (leader.bench, leader.machine) = (Bench::with(Kind::Memory, &before), Machine::new(false));
    leader.bench.load(&mut leader.machine, true);
    leader.apply();
    assert!(leader.get("k").is_some());
}

#[tokio::test(start_paused = true)]
async fn a_finish_lingers_only_briefly_and_only_while_nobody_needs_it() {
    let mut leader = Leader::new();
    leader.prepare(ATTEMPT, Txn::default().then(Write::put("k", "v")));
    leader.apply();
    let (pending, tags) = (leader.pending(), [placement::hash(b"k")]);
    let deadline = tokio::time::Instant::now() + std::time::Duration::from_secs(1);
    let first_turn = |demands: &mut [Demand]| {
        let command = &Bytes::new();
        let mut queue = Vec::from_iter(demands.iter_mut().map(|demand| Queued {
            command,
            demand,
            deadline,
            is_procedure: true,
        }));
        pending.admit(&mut queue, &[]).remove(0)
    };
    let mut queue =
        [Needs::Release, Needs::Write(Default::default())].map(|needs| Demand { needs, ..Demand::default() });
    assert_eq!((first_turn(&mut queue[..1]), first_turn(&mut queue)), (Admission::Wait, Admission::Go));

    let mut read = Box::pin(pending.locks.wait(Wanted::Tags(&tags), deadline));
    assert!(futures_util::FutureExt::now_or_never(&mut read).is_none());
    assert_eq!(first_turn(&mut queue[..1]), Admission::Go);
    drop(read);
    assert_eq!(first_turn(&mut queue[..1]), Admission::Wait);
    tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    assert_eq!(first_turn(&mut queue[..1]), Admission::Go);
}

#[test]
fn a_lost_or_changed_intent_is_detected() {
    let mut leader = Leader::new();
    let check_index = |leader: &mut Leader| {
        leader.log.push(encode_command(&Command::ComputeHash));
        leader.applied += 1;
        computed_hash(leader.bench.apply(
            &mut leader.machine,
            leader.applied as u64,
            encode_command(&Command::ComputeHash),
        ))
        .hash
    };
    let before = check_index(&mut leader);
    leader.prepare(ATTEMPT, Txn::default().then(Write::put("k", "v")));
    leader.apply();
    assert_ne!(check_index(&mut leader), before);
    let verify = |content: &BTreeMap<Bytes, Bytes>| {
        kv::verify(&Bench::with(Kind::Memory, content).keyspace().view().unwrap(), |_| true)
    };
    let mut content = leader.bench.raw();
    verify(&content).unwrap();
    let (key, stored) = content.pop_last().unwrap();
    assert!(verify(&content).unwrap_err().to_string().contains("expected the hash"));
    content.insert(key, [&[!stored[0]], &stored[1..]].concat().into());
    assert!(verify(&content).unwrap_err().to_string().contains("checksum mismatch"));
}

proptest! {
    /// sled can lose any batch since its checkpoint. The replay has to end with the same keys, and the same locks.
    #[test]
    fn a_replay_over_any_mix_of_states_leads_to_the_same_intents(steps in prop::collection::vec((0..3u64, 0..3u8), 1..12), choices: u64) {
        let mut leader = Leader::new();
        let mut states = vec![leader.bench.raw()];
        let mut open = BTreeMap::new();
        for (number, kind) in steps {
            let attempt = AttemptId { number: leader.log.len() as u64 + 10, ..ATTEMPT };
            match open.remove(&number) {
                Some((attempt, index)) => leader.finish(attempt, index, if kind > 0 { COMMIT } else { Fate::Abort }),
                None => {
                    let index = leader.prepare(attempt, Txn::default().then(Write::add(number.to_string(), 1)));
                    open.insert(number, (attempt, index));
                }
            }
            leader.apply();
            states.push(leader.bench.raw());
        }
        let mut mixed = states[0].clone();
        for (at, pair) in states.windows(2).enumerate().filter(|(at, _)| choices >> at & 1 == 1) {
            mixed.retain(|key, _| pair[1].contains_key(key) || !states[at].contains_key(key));
            let written = pair[1].iter().filter(|(key, value)| pair[0].get(*key) != Some(value));
            mixed.extend(written.map(|(key, value)| (key.clone(), value.clone())));
        }
        let (mut bench, mut machine) = (Bench::with(Kind::Memory, &mixed), Machine::new(false));
        bench.load(&mut machine, true);
        bench.time = Some(1000);
        for (index, command) in (1..).zip(&leader.log) {
            bench.apply(&mut machine, index, command.clone());
        }
        prop_assert_eq!(bench.raw(), leader.bench.raw());
        prop_assert_eq!(machine.totals().pending.locks.count(), open.len());
    }
}

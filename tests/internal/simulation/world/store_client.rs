//! A client that sends random transactions, gets, writes, scans and snapshots for a few keys, and records them in the
//! [history of the whole store](crate::simulation::store_history).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use rushkv_protocol::partitioning::hash_tag;
use rushkv_protocol::{Condition, Op, OpResult, PutOptions};
use tokio::time::{Instant, sleep};

use super::client::{Client, Reply, Request, send_to};
use super::rng::Rng;
use crate::kv::txn::snapshot::Scope;
use crate::kv::{Keys, Outcome, Precondition, Txn, Write};
use crate::request::{Consistency, ScanQuery, SnapshotId};
use crate::simulation::scenarios::watch::Follower;
use crate::simulation::sim;
use crate::simulation::store_history::{Answer, Call, Entry, KEYS, Step};
use crate::simulation::world::host::client_call;

/// The keys, in ascending order. They are spread over four partitions.
const NAMES: [&str; KEYS] = ["a", "b", "c", "d", "{t}1", "{t}2", "{u}1", "{u}2"];

/// The keys of each tag. Scans, batches and watches are atomic for each of these.
const TAGS: [&[usize]; 6] = [&[0], &[1], &[2], &[3], &[4, 5], &[6, 7]];

/// Puts give these keys a time to live. It is short, so that they often expire while they are locked.
const EXPIRING: [usize; 3] = [1, 6, 7];
const TTL: Duration = Duration::from_millis(500);

/// The shortest time for which such a key lives, on the fastest clock.
const LIVES_NS: u64 = TTL.as_nanos() as u64 * 7 / 10 - 2_000_000;

/// A transaction that writes also stores its number in a marker, so that an unknown outcome can be settled later.
#[derive(Debug)]
struct Marker {
    key: Bytes,
    number: i64,
    /// The position of its call in the history.
    entry: usize,
}

pub struct StoreClient {
    client: Client,
    number: u32,
    rng: Rng,
    history: Rc<RefCell<Vec<Entry>>>,
    /// The value that this client has last seen in each key.
    seen: [Option<i64>; KEYS],
    /// The markers of the transactions whose outcomes are still unknown. Later ones use other keys.
    unsettled: Vec<Marker>,
}

impl StoreClient {
    pub fn new(seed: u64, number: u32, history: Rc<RefCell<Vec<Entry>>>) -> StoreClient {
        let rng = |stream| Rng::new(seed ^ u64::from(number) << 40, stream);
        let client = Client::new(number, rng("client"));
        StoreClient { client, number, rng: rng("store"), history, seen: [None; KEYS], unsettled: Vec::new() }
    }

    /// Sends calls until `end`, with pauses of up to `pause_ms`.
    pub async fn run(&mut self, pause_ms: u64, end: Instant) {
        while Instant::now() < end {
            // Some calls follow immediately, and so meet the locks that the one before has left.
            if self.rng.chance(60) {
                sleep(self.rng.ms(1, pause_ms)).await;
            }
            match self.rng.below(100) {
                0..20 => self.get(self.any_key()).await,
                20..28 => self.write().await,
                28..33 => self.scan().await,
                33..37 => self.get_batch().await,
                37..40 => self.watch().await,
                40..46 => self.update_range().await,
                46..58 => {
                    let tested = self.rng.chance(30).then(|| self.any_key());
                    let conditions = Vec::from_iter(tested.map(|key| (key, self.seen[key])));
                    self.txn(Call { conditions, then: self.gets(), ..Call::default() }).await;
                }
                58..68 => self.snapshot().await,
                _ => {
                    let call = self.draw_txn();
                    self.txn(call).await;
                }
            }
        }
    }

    /// Drops the transactions that have never taken effect, and reads all keys. Call this once the cluster is at rest.
    pub async fn finish(&mut self) {
        for marker in std::mem::take(&mut self.unsettled) {
            if self.is_marked(&marker).await == Some(false) {
                self.history.borrow_mut()[marker.entry] = Entry {
                    call: Call::default(),
                    answer: Answer::Ran(true, Vec::new()),
                    invoked_ns: 0,
                    answered_ns: 0,
                };
            }
        }
        self.txn(Call { then: (0..KEYS).map(Step::Get).collect(), ..Call::default() }).await;
    }

    fn any_key(&self) -> usize {
        self.rng.below(KEYS as u64) as usize
    }

    fn gets(&self) -> Vec<Step> {
        match self.rng.below(4) {
            0 => self.rng.pick(&TAGS[4..]).iter().copied().map(Step::Get).collect(),
            _ => (0..self.rng.between(2, 4)).map(|_| Step::Get(self.any_key())).collect(),
        }
    }

    fn draw_write(&mut self, key: usize) -> Step {
        let value = self.client.next_value().cast_signed();
        let is_expiring = EXPIRING.contains(&key);
        match self.rng.below(100) {
            0..15 => Step::Delete(key),
            15..55 if is_expiring => Step::Touch { key, lives_ns: LIVES_NS },
            15..40 if key < 4 => Step::Add { key, delta: 1 },
            _ => Step::Put { key, value, lives_ns: is_expiring.then_some(LIVES_NS) },
        }
    }

    fn draw_txn(&mut self) -> Call {
        let keys = (0..self.rng.below(3)).map(|_| self.any_key());
        let conditions: Vec<_> = keys.map(|key| (key, self.seen[key])).collect();
        let mut then = Vec::new();
        for _ in 0..self.rng.between(2, 3) {
            let key = self.any_key();
            // Watchers get one event for each key of a transaction, and would miss a version after two writes.
            let is_written = then.iter().any(|step: &Step| step.key() == key && *step != Step::Get(key));
            then.push(match self.rng.below(100) {
                _ if is_written => Step::Get(key),
                0..25 => Step::Get(key),
                25..29 if !EXPIRING.contains(&key) => {
                    Step::Create { key, value: self.client.next_value().cast_signed() }
                }
                _ => self.draw_write(key),
            });
        }
        let mut otherwise: Vec<Step> = conditions.iter().map(|(key, _)| Step::Get(*key)).collect();
        if self.rng.chance(30) {
            otherwise.clear();
        } else if self.rng.chance(40) {
            let key = self.any_key();
            otherwise.push(self.draw_write(key));
        }
        Call { conditions, then, otherwise }
    }

    /// Adds a call to the history, and returns its position.
    fn record(&mut self, call: Call, answer: Answer, invoked_ns: u64) -> usize {
        if let Answer::Ran(succeeded, results) = &answer {
            for (step, result) in if *succeeded { &call.then } else { &call.otherwise }.iter().zip(results) {
                match *step {
                    Step::Get(key) | Step::Add { key, .. } => self.seen[key] = *result,
                    Step::Put { key, value, .. } | Step::Create { key, value } => {
                        self.seen[key] = Some(value)
                    }
                    Step::Delete(key) => self.seen[key] = None,
                    Step::Touch { .. } => {}
                }
            }
        }
        let mut history = self.history.borrow_mut();
        history.push(Entry { call, answer, invoked_ns, answered_ns: sim().history_ns() });
        history.len() - 1
    }

    /// Records one read for each of `tags`.
    fn record_reads(&mut self, tags: &[&[usize]], value: impl Fn(&str) -> Option<i64>, invoked_ns: u64) {
        for keys in tags {
            let call = Call { then: keys.iter().copied().map(Step::Get).collect(), ..Call::default() };
            self.record(
                call,
                Answer::Ran(true, keys.iter().map(|key| value(NAMES[*key])).collect()),
                invoked_ns,
            );
        }
    }

    async fn get(&mut self, key: usize) {
        let invoked_ns = sim().history_ns();
        if let Some(Reply::Record(found)) = self.client.request(Request::Get(NAMES[key].into())).await {
            self.record_reads(&[&[key]], |_| found.as_ref().map(|record| number(&record.value)), invoked_ns);
        }
    }

    async fn write(&mut self) {
        let key = self.any_key();
        let (step, invoked_ns) = (self.draw_write(key), sim().history_ns());
        let Op::Write(write) = op(step) else { unreachable!() };
        let attempt = Some(self.client.first_attempt(&Request::Write(write.clone())));
        let answer = match self.client.request_as(Request::Write(write), attempt, false).await {
            Some(Reply::Outcome(outcome)) => Answer::Ran(true, vec![result_of(step, &outcome)]),
            Some(_) => Answer::Unknown,
            None => return,
        };
        self.record(Call { then: vec![step], ..Call::default() }, answer, invoked_ns);
    }

    async fn scan(&mut self) {
        let query = scan_query(None);
        let invoked_ns = sim().history_ns();
        let page = send_to(*self.rng.pick(&sim().members()), async |router, deadline| {
            router.scans.scan(query, &client_call(deadline)).await
        });
        let Some(Ok(page)) = page.await else { return };
        sim().pages.set(sim().pages.get() + 1);
        let value =
            |name: &str| page.records.iter().find(|(key, _)| key == name).map(|(_, it)| number(&it.value));
        self.record_reads(&TAGS, value, invoked_ns);
    }

    /// Opens a snapshot, and reads it later, on another node. All its records must be from one instant during the opening.
    async fn snapshot(&mut self) {
        let is_scanned = self.rng.chance(50);
        let keys = Vec::from_iter((0..KEYS).filter(|key| is_scanned || *key == 1 || self.rng.chance(50)));
        let scope = match is_scanned {
            true => Scope::new(vec![scan_query(None).keys()]),
            false => Scope::new(keys.iter().map(|key| Keys::one(NAMES[*key])).collect()),
        };
        let any_node = || *self.rng.pick(&sim().members());
        let invoked_ns = sim().history_ns();
        let opened = send_to(any_node(), async |router, deadline| {
            router.snapshots.open(scope, &client_call(deadline)).await
        });
        let Some(Ok(id)) = opened.await else { return };
        let answered_ns = sim().history_ns();

        sleep(self.rng.ms(1, 300)).await;
        let names = Vec::from_iter(keys.iter().map(|key| Bytes::from(NAMES[*key])));
        let read = send_to(any_node(), async move |router, deadline| {
            let call = &client_call(deadline);
            let found = match is_scanned {
                true => router.scans.scan(scan_query(Some(id.clone())), call).await.map(|page| {
                    let mut records = BTreeMap::from_iter(page.records);
                    names.iter().map(|name| records.remove(name)).collect()
                }),
                false => router.snapshots.get(&id, &names, call).await,
            };
            router.snapshots.close(&id, call).await;
            found
        });
        let Some(Ok(found)) = read.await else { return };
        let values = found.iter().map(|record| record.as_ref().map(|record| number(&record.value))).collect();
        let call = Call { then: keys.into_iter().map(Step::Get).collect(), ..Call::default() };
        self.history.borrow_mut().push(Entry {
            call,
            answer: Answer::Ran(true, values),
            invoked_ns,
            answered_ns,
        });
    }

    async fn get_batch(&mut self) {
        let invoked_ns = sim().history_ns();
        let results = send_to(*self.rng.pick(&sim().members()), async |router, deadline| {
            router
                .get_batch(NAMES.map(Bytes::from).into(), Consistency::Linearizable, &client_call(deadline))
                .await
                .results
        });
        let found = results.await.and_then(|results| results.into_iter().collect::<Result<Vec<_>, _>>().ok());
        let Some(found) = found.filter(|found| found.len() == KEYS) else { return };
        let value =
            |name: &str| Some(number(&found[NAMES.iter().position(|it| *it == name)?].as_ref()?.value));
        self.record_reads(&TAGS, value, invoked_ns);
    }

    /// A watcher that is synced has each write that was acknowledged before it started. It keeps expired keys a bit longer.
    async fn watch(&mut self) {
        let (follower, invoked_ns) = (
            Follower::of_range(self.number, Keys { end: "~".into(), ..Keys::default() }),
            sim().history_ns(),
        );
        if follower.follow(*self.rng.pick(&sim().members()), None, Duration::ZERO).await
            && follower.is_synced()
        {
            let lasting: Vec<_> = TAGS.into_iter().filter(|keys| !EXPIRING.contains(&keys[0])).collect();
            self.record_reads(&lasting, |name| follower.value(name).as_deref().map(number), invoked_ns);
        }
    }

    /// Reads a range, and writes another key on the condition that the range is unchanged.
    async fn update_range(&mut self) {
        let (keys, invoked_ns) = (Keys::prefix("{t}"), sim().history_ns());
        let scan = Op::Scan { keys: keys.clone(), limit: 0, keys_only: false, reverse: false };
        let Some(Reply::Txn(read)) = self.client.request(Request::Txn(Txn::default().then(scan))).await
        else {
            return;
        };
        let Some([OpResult::Scan(records)]) = read.results.as_deref() else { panic!("{read:?}") };
        let value = |name: &str| records.iter().find(|record| record.key == name).map(|it| number(&it.value));
        self.record_reads(&[TAGS[4]], value, invoked_ns);
        let conditions = TAGS[4].iter().map(|key| (*key, value(NAMES[*key]))).collect();
        let key = self.any_key();
        let call = Call { conditions, then: vec![self.draw_write(key)], otherwise: Vec::new() };
        let unchanged = Condition::Unchanged { keys, count: records.len() as u64, revision: read.revision };
        self.send(call, vec![unchanged]).await;
    }

    async fn txn(&mut self, call: Call) {
        let condition = |(key, value): &(usize, Option<i64>)| match value {
            Some(value) => Condition::Value(NAMES[*key].into(), value.to_string().into()),
            None => Condition::Absent(NAMES[*key].into()),
        };
        let conditions = call.conditions.iter().map(condition).collect();
        self.send(call, conditions).await;
    }

    async fn send(&mut self, call: Call, conditions: Vec<Condition>) {
        let ops = |steps: &[Step]| steps.iter().copied().map(op).collect();
        let mut txn = Txn { conditions, then: ops(&call.then), otherwise: ops(&call.otherwise) };
        let marker = txn.writes().next().map(|write| {
            let tag = str::from_utf8(hash_tag(&write.key)).unwrap();
            Bytes::from(format!("~{{{tag}}}{}.{}", self.number, self.unsettled.len()))
        });
        let number = self.client.next_value().cast_signed();
        for branch in [&mut txn.then, &mut txn.otherwise] {
            let has_writes = branch.iter().any(|op| matches!(op, Op::Write(_)));
            branch.extend(
                marker
                    .iter()
                    .filter(|_| has_writes)
                    .map(|key| Write::put(key.clone(), number.to_string()).into()),
            );
        }
        let invoked_ns = sim().history_ns();
        let answer = match self.client.request(Request::Txn(txn)).await {
            Some(Reply::Txn(outcome)) => {
                let steps = if outcome.succeeded { &call.then } else { &call.otherwise };
                let result = |(step, result): (&Step, OpResult)| match result {
                    OpResult::Get(found) => found.map(|record| self::number(&record.value)),
                    OpResult::Write(outcome) => result_of(*step, &outcome),
                    other => panic!("{other:?}"),
                };
                Answer::Ran(
                    outcome.succeeded,
                    steps.iter().zip(outcome.results.unwrap()).map(result).collect(),
                )
            }
            Some(Reply::Rejected { .. }) => Answer::Failed,
            Some(_) => return self.settle(call, marker.map(|key| (key, number)), invoked_ns).await,
            None => return,
        };
        self.record(call, answer, invoked_ns);
    }

    /// Finds out what has become of a transaction with an unknown outcome. Many of these would make the search too long.
    async fn settle(&mut self, call: Call, marker: Option<(Bytes, i64)>, invoked_ns: u64) {
        let Some((key, number)) = marker else { return };
        let marker = Marker { key, number, entry: self.record(call, Answer::Unknown, invoked_ns) };
        for _ in 0..5 {
            match self.is_marked(&marker).await {
                Some(true) => {
                    let entry = &mut self.history.borrow_mut()[marker.entry];
                    entry.answer = Answer::Lost;
                    entry.answered_ns = sim().history_ns();
                    return;
                }
                Some(false) => break,
                None => {}
            }
        }
        self.unsettled.push(marker);
    }

    async fn is_marked(&mut self, marker: &Marker) -> Option<bool> {
        match self.client.request(Request::Get(marker.key.clone())).await? {
            Reply::Record(found) => Some(found.is_some_and(|record| number(&record.value) == marker.number)),
            _ => None,
        }
    }
}

/// Returns a scan of all [`NAMES`].
fn scan_query(snapshot: Option<SnapshotId>) -> ScanQuery {
    ScanQuery {
        start: None,
        end: Some("~".into()),
        reverse: false,
        limit: 100,
        keys_only: false,
        consistency: Consistency::Linearizable,
        skip: Default::default(),
        snapshot,
    }
}

fn number(value: &[u8]) -> i64 {
    str::from_utf8(value).unwrap().parse().unwrap()
}

fn op(step: Step) -> Op {
    let key = NAMES[step.key()];
    Op::Write(match step {
        Step::Get(_) => return Op::Get(key.into()),
        Step::Put { value, lives_ns, .. } => Write::put_with(
            key,
            value.to_string(),
            PutOptions { ttl: lives_ns.map(|_| TTL), ..PutOptions::default() },
        ),
        Step::Create { value, .. } => Write::put(key, value.to_string()).only_if(Precondition::Absent),
        Step::Delete(_) => Write::delete(key),
        Step::Add { delta, .. } => Write::add(key, delta),
        Step::Touch { .. } => Write::touch(key, TTL),
    })
}

fn result_of(step: Step, outcome: &Outcome) -> Option<i64> {
    match step {
        Step::Delete(_) | Step::Touch { .. } => outcome.existed.then_some(1),
        _ => outcome.sum,
    }
}

//! Clients that send random requests and record the outcomes in the history.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use rushkv_protocol::{Op, OpResult, TxnOutcome};
use tokio::time::{Instant, sleep, timeout};

use super::rng::Rng;
use super::trace::{Event, hash_of};
use crate::error::{Error, Happened, Reason, Result};
use crate::history::{Answer, Call, Condition, Operation};
use crate::kv::{self, Action, Outcome, Precondition, Txn, Write};
use crate::placement::{self, RoutingTable};
use crate::request::{Attempt, Consistency, Deadline, Routed, RoutedBatch, ScanQuery, WriteBatch};
use crate::router::Router;
use crate::simulation::world::host::client_call;
use crate::simulation::{PARTITIONS, sim};
use crate::transport::KnownRevision;
use crate::types::{GroupId, NodeId};

const KEYS: u64 = 12;

/// The key that contains a counter.
const COUNTER: u64 = 0;

/// TTLs for the highest-numbered keys. The other keys never expire.
const TTLS: [Duration; 3] = [Duration::from_secs(1), Duration::from_secs(3), Duration::from_secs(6)];

/// All records with a time to live must be removed within this time after the last write. It covers the longest time to
/// live on the slowest clock, and a few ticks.
pub const REMOVED_WITHIN: Duration = Duration::from_secs(12);

/// Request timeouts on the node and on the client.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(1500);
const CLIENT_TIMEOUT: Duration = Duration::from_millis(1800);

/// Maximum number of attempts per request.
const ATTEMPTS: usize = 12;

/// Percentage of writes that carry a request ID, which nodes use to recognize retries.
const REPEATABLE_PERCENT: u64 = 80;

/// A call to the router.
#[derive(Debug, Clone)]
pub enum Request {
    Get(Bytes),
    Write(Write),
    Txn(Txn),
}

impl Request {
    fn key(&self) -> Bytes {
        match self {
            Request::Get(key) => key.clone(),
            Request::Write(op) => op.key.clone(),
            Request::Txn(txn) => txn.key(),
        }
    }

    fn group(&self) -> GroupId {
        RoutingTable::equal(PARTITIONS).partition_of(placement::hash(&self.key())).group()
    }
}

/// The result of a request.
#[derive(Debug)]
pub enum Reply {
    Record(Option<kv::Record>),
    Outcome(Outcome),
    Rejected {
        current_version: u64,
    },
    Txn(TxnOutcome),
    /// The outcome of a write is unknown, or a read got no response.
    Unknown,
}

/// A client that sends one request at a time.
pub struct Client {
    number: u32,
    rng: Rng,
    puts: u64,
    /// The only node that the client calls, if it knows no others.
    pub endpoint: Option<NodeId>,
    /// Whether to send writes without a precondition as transactions.
    pub prefers_txns: bool,
    /// The latest known version of each key.
    versions: BTreeMap<u64, u64>,
    leaders: BTreeMap<GroupId, NodeId>,
    /// The newest known revision of each partition.
    revisions: BTreeMap<GroupId, u64>,
}

/// Returns the keys that expire, each with its time to live.
pub fn expiring_keys() -> impl Iterator<Item = (u64, Duration)> {
    (KEYS - TTLS.len() as u64..KEYS).zip(TTLS)
}

fn ttl(key: u64) -> Option<Duration> {
    expiring_keys().find(|(expiring, _)| *expiring == key).map(|(_, ttl)| ttl)
}

impl Client {
    pub fn new(number: u32, rng: Rng) -> Client {
        let (versions, leaders, revisions) = Default::default();
        Client { number, rng, puts: 0, endpoint: None, prefers_txns: false, versions, leaders, revisions }
    }

    /// Sends `calls` requests, spread over the time until `end`.
    pub async fn run(mut self, calls: u64, end: Instant) {
        for remaining in (1..=calls).rev() {
            let pause = end.saturating_duration_since(Instant::now()) / u32::try_from(remaining).unwrap();
            sleep(pause.mul_f64(self.rng.below(200) as f64 / 100.0)).await;
            let key = self.rng.below(KEYS);
            match self.rng.below(100) {
                0..3 => self.scan().await,
                3..5 => self.get_batch(key).await,
                _ => {
                    let call = self.draw(key);
                    self.call(key, call).await;
                }
            }
        }
    }

    /// Reads all keys.
    pub async fn read_all(&mut self) {
        for key in 0..KEYS {
            self.call(key, Call::Get).await;
        }
    }

    /// Scans the keys in small pages. A page counts as a get of each key in its range, including those that it lacks.
    async fn scan(&self) {
        let reverse = self.rng.chance(50);
        let mut unread: Vec<u64> = (0..KEYS).collect();
        unread.sort_by_key(|key| name(*key));
        while let (Some(first), Some(last)) = (unread.first(), unread.last()) {
            let limit = self.rng.between(2, 8) as usize;
            let query = ScanQuery {
                start: Some(name(*first)),
                end: Some(format!("key{last}\0").into()),
                reverse,
                limit,
                keys_only: false,
                consistency: Consistency::Linearizable,
                skip: Default::default(),
                snapshot: None,
            };
            let invoked_ns = sim().history_ns();
            let page = send_to(self.any_node(), async |router, deadline| {
                router.scans.scan(query, &client_call(deadline)).await
            });
            let Some(Ok(page)) = page.await else { return };
            assert!(page.records.len() <= limit, "the page is too long: {page:?}");
            sim().pages.set(sim().pages.get() + 1);
            let is_last = page.end().is_none();
            let mut records = page.records.into_iter().peekable();
            while !unread.is_empty() && (records.peek().is_some() || is_last) {
                let key = unread.remove(if reverse { unread.len() - 1 } else { 0 });
                let found = records.next_if(|(found, _)| *found == name(key));
                self.record_get(key, found.map(|(_, record)| record), invoked_ns);
            }
            assert_eq!(records.next(), None, "a record is repeated, out of order or outside the range");
        }
    }

    /// Reads the keys from `first` on in one call.
    async fn get_batch(&self, first: u64) {
        let invoked_ns = sim().history_ns();
        let results = send_to(self.any_node(), async move |router, deadline| {
            router
                .get_batch(
                    (first..KEYS).map(name).collect(),
                    Consistency::Linearizable,
                    &client_call(deadline),
                )
                .await
                .results
        });
        for (key, result) in (first..KEYS).zip(results.await.unwrap_or_default()) {
            if let Ok(found) = result {
                self.record_get(key, found, invoked_ns);
            }
        }
    }

    fn record_get(&self, key: u64, found: Option<kv::Record>, invoked_ns: u64) {
        self.record(key, Call::Get, answer(key, Call::Get, Reply::Record(found)), invoked_ns);
    }

    fn record(&self, key: u64, call: Call, answer: Answer, invoked_ns: u64) {
        let operation =
            Operation { client: self.number, call, answer, invoked_ns, answered_ns: sim().history_ns() };
        sim().history.borrow_mut().entry(format!("key{key}")).or_default().push(operation);
    }

    fn any_node(&self) -> NodeId {
        *self.rng.pick(&sim().members())
    }

    fn draw(&mut self, key: u64) -> Call {
        if self.rng.chance(35) {
            return Call::Get;
        }
        if let Some(ttl) = ttl(key).filter(|_| self.rng.chance(60)) {
            // On the fastest clock, the record expires after this time.
            let lives_ns = (ttl * 7 / 10).as_nanos() as u64;
            if self.rng.chance(30) {
                return Call::Touch { lives_ns };
            }
            return Call::PutExpiring { value: self.next_value(), lives_ns };
        }
        if key == COUNTER && self.rng.chance(95) {
            return Call::Add { delta: 1 };
        }
        let condition = match self.versions.get(&key) {
            Some(0) | None => Condition::Absent,
            Some(version) => Condition::Version(*version),
        };
        match self.rng.below(100) {
            kind if kind < 8 || key == COUNTER => Call::Delete { condition: Condition::None },
            8..16 if condition != Condition::Absent => Call::Delete { condition },
            kind => {
                let condition = if kind < 50 { condition } else { Condition::None };
                Call::Put { value: self.next_value(), condition }
            }
        }
    }

    /// Returns a number that no other put writes.
    pub fn next_value(&mut self) -> u64 {
        self.puts += 1;
        u64::from(self.number) << 32 | self.puts
    }

    pub async fn call(&mut self, key: u64, call: Call) {
        let invoked_ns = sim().history_ns();
        sim().record(Event::Called(self.number, format!("{key} {call:?}")));
        let answer = self.send(key, call).await;
        sim().record(Event::Returned(self.number, format!("{key} {answer:?}")));
        match answer {
            Some(
                Answer::Found { version, .. }
                | Answer::Written { version, .. }
                | Answer::Added { version, .. },
            ) => {
                self.versions.insert(key, version);
            }
            Some(Answer::Refused { current_version }) => drop(self.versions.insert(key, current_version)),
            Some(Answer::Missing | Answer::Deleted { .. }) => drop(self.versions.insert(key, 0)),
            Some(Answer::Touched { .. } | Answer::Unknown) | None => {}
        }
        let has_effect_or_result = |answer: &Answer| call != Call::Get || *answer != Answer::Unknown;
        if let Some(answer) = answer.filter(has_effect_or_result) {
            self.record(key, call, answer, invoked_ns);
        }
    }

    /// Sends a call with [`Client::request`].
    pub async fn send(&mut self, key: u64, call: Call) -> Option<Answer> {
        let request = match call {
            Call::Get => Request::Get(name(key)),
            write => match operation(key, write) {
                write if self.prefers_txns && write.precondition == Precondition::None => {
                    Request::Txn(Txn::default().then(Op::Write(write)))
                }
                write => Request::Write(write),
            },
        };
        self.request(request).await.map(|reply| answer(key, call, reply))
    }

    /// Sends a request, retrying only if there is no risk of executing it twice. Returns `None` if the request was
    /// definitely not executed.
    pub async fn request(&mut self, request: Request) -> Option<Reply> {
        let is_repeatable = !matches!(request, Request::Get(_)) && self.rng.chance(REPEATABLE_PERCENT);
        let attempt = is_repeatable.then(|| self.first_attempt(&request));
        self.request_as(request, attempt, false).await
    }

    /// Returns a request ID for a new write, so that the write can be retried safely.
    pub fn first_attempt(&self, request: &Request) -> Attempt {
        Attempt {
            id: (u128::from(self.rng.draw()) << 64 | u128::from(self.rng.draw())).to_le_bytes(),
            known_revision: self.revisions.get(&request.group()).copied().unwrap_or(0),
        }
    }

    /// Does the same as [`Client::request`]. Without an `attempt`, a request whose outcome is unknown is not retried.
    /// `is_unknown` says whether an earlier attempt may have been executed.
    pub async fn request_as(
        &mut self,
        request: Request,
        mut attempt: Option<Attempt>,
        mut is_unknown: bool,
    ) -> Option<Reply> {
        let (group, is_repeatable) = (request.group(), attempt.is_some());
        for _ in 0..ATTEMPTS {
            // Stock clients ignore leader hints, so their calls are forwarded.
            let known = self.leaders.remove(&group).filter(|_| self.rng.chance(60));
            let node = self.endpoint.or(known).unwrap_or_else(|| self.any_node());
            sleep(self.rng.ms(1, 3)).await;
            let (sent, as_batch) = (request.clone(), self.rng.chance(20));
            let is_running = sim().process(node).is_some();
            let response = send_to(node, async move |router, deadline| {
                execute(router, sent, attempt, as_batch, deadline).await
            });
            let lost = Error::new(
                if is_running { Reason::OutcomeUnknown } else { Reason::Unavailable },
                "no response",
            );
            let Routed { result, leader } = response.await.unwrap_or_else(|| Err(lost).into());
            match result.or_else(rejection) {
                Ok(reply) => {
                    sim().forwarded.set(sim().forwarded.get() + u64::from(leader.is_some()));
                    self.leaders
                        .insert(group, leader.map_or(node, |leader| NodeId(leader.address.parse().unwrap())));
                    if let (Request::Write(write), Reply::Outcome(outcome)) = (&request, &reply) {
                        check_committed(group, write, outcome);
                        self.revisions.insert(group, outcome.revision);
                    }
                    if let Reply::Txn(outcome) = &reply
                        && outcome.revision > 0
                    {
                        self.revisions.insert(group, outcome.revision);
                    }
                    sleep(self.rng.ms(1, 3)).await;
                    return Some(reply);
                }
                Err(error) if error.reason == Reason::RequestForgotten => match &mut attempt {
                    Some(attempt) if !is_unknown => {
                        attempt.known_revision = KnownRevision::read(&error).unwrap().revision
                    }
                    _ => return Some(Reply::Unknown),
                },
                Err(error) => {
                    assert!(
                        !matches!(error.reason, Reason::Internal | Reason::InvalidArgument),
                        "{request:?}: {error}"
                    );
                    is_unknown |= error.happened() == Happened::Unknown;
                    if is_unknown && !is_repeatable {
                        break;
                    }
                    sleep(self.rng.ms(20, 200)).await;
                }
            }
        }
        is_unknown.then_some(Reply::Unknown)
    }
}

/// Calls the router of a node. Returns `None` if there is no response.
pub async fn send_to<T: 'static>(
    node: NodeId,
    call: impl AsyncFnOnce(&Router, Deadline) -> T + 'static,
) -> Option<T> {
    let response =
        sim().run_on(node, async |process| call(&process.router, Instant::now() + REQUEST_TIMEOUT).await);
    timeout(CLIENT_TIMEOUT, response).await.ok()?
}

async fn execute(
    router: &Router,
    request: Request,
    attempt: Option<Attempt>,
    as_batch: bool,
    deadline: Deadline,
) -> Routed<Reply> {
    match request {
        Request::Get(key) => {
            router.get(key, Consistency::Linearizable, &client_call(deadline)).await.map(Reply::Record)
        }
        Request::Txn(txn) => router
            .transactions
            .txn(txn.clone(), attempt, &client_call(deadline))
            .await
            .map(|it| Reply::Txn(txn.outcome(it).unwrap())),
        Request::Write(write) if as_batch => {
            let batch = WriteBatch { ops: vec![write], attempts: Vec::from_iter(attempt) };
            let RoutedBatch { mut results, leader } = router.write_batch(batch, &client_call(deadline)).await;
            Routed { result: results.remove(0).map(Reply::Outcome), leader }
        }
        Request::Write(write) => {
            router.write(write, attempt, &client_call(deadline)).await.map(Reply::Outcome)
        }
    }
}

/// A failed precondition is a result for the history, unlike other errors.
fn rejection(error: Error) -> Result<Reply> {
    let Some(version) = error.metadata.get("current_version") else { return Err(error) };
    assert_eq!(error.reason, Reason::PreconditionFailed);
    Ok(Reply::Rejected { current_version: version.parse().unwrap() })
}

fn name(key: u64) -> Bytes {
    Bytes::from(format!("key{key}"))
}

/// Returns the number that a value contains.
fn number_in(key: u64, value: &[u8]) -> u64 {
    match key {
        COUNTER => str::from_utf8(value).unwrap().parse().unwrap(),
        _ => u64::from_le_bytes(value[..8].try_into().unwrap()),
    }
}

fn operation(key: u64, call: Call) -> Write {
    let precondition = |condition| match condition {
        Condition::None => Precondition::None,
        Condition::Version(version) => Precondition::Version(version),
        Condition::Absent => Precondition::Absent,
    };
    let value = |value: u64| {
        // Pad values to a realistic size, so that logs grow.
        let mut bytes = vec![0; 120];
        bytes[..8].copy_from_slice(&value.to_le_bytes());
        Bytes::from(bytes)
    };
    let ttl_ms = || ttl(key).unwrap().as_millis() as u64;
    match call {
        Call::Put { value: number, condition } => {
            let precondition = precondition(condition);
            Write::put(name(key), value(number)).only_if(precondition)
        }
        Call::PutExpiring { value: number, .. } => {
            let precondition = Precondition::None;
            Write::new(name(key), Action::Put { value: value(number), ttl_ms: Some(ttl_ms()) })
                .only_if(precondition)
        }
        Call::Delete { condition } => Write::delete(name(key)).only_if(precondition(condition)),
        Call::Touch { .. } => Write::new(name(key), Action::Touch { ttl_ms: ttl_ms() }),
        Call::Add { delta } => {
            Write::new(name(key), Action::Add { delta: delta.cast_signed(), ttl_ms: None })
        }
        Call::Get => unreachable!("reads are not proposed to the log"),
    }
}

/// Converts a result to a response in the history.
fn answer(key: u64, call: Call, reply: Reply) -> Answer {
    let outcome = match reply {
        Reply::Record(None) => return Answer::Missing,
        Reply::Record(Some(record)) => {
            let value = number_in(key, &record.value);
            return Answer::Found { value, version: record.version, revision: record.mod_revision };
        }
        Reply::Unknown => return Answer::Unknown,
        Reply::Rejected { current_version } => {
            return Answer::Refused { current_version };
        }
        Reply::Outcome(outcome) => outcome,
        Reply::Txn(txn) => match txn.results.as_deref() {
            Some([OpResult::Write(outcome)]) => *outcome,
            other => panic!("{other:?}"),
        },
    };
    let Outcome { revision, existed, version, sum, .. } = outcome;
    match (call, sum) {
        (Call::Delete { .. }, _) => Answer::Deleted { existed, revision },
        (Call::Touch { .. }, _) => Answer::Touched { existed, revision },
        (_, Some(sum)) => Answer::Added { value: sum.cast_unsigned(), version, revision },
        (_, None) => Answer::Written { version, revision },
    }
}

/// Checks that an acknowledged write is in the log at its revision.
fn check_committed(group: GroupId, write: &Write, outcome: &Outcome) {
    let command = hash_of(&kv::encode_command(&kv::Command::Writes(vec![write.clone()])));
    let sim = sim();
    if sim.partitions.get() > PARTITIONS {
        // A client knows neither the group nor the log index of a write once partitions split.
        return;
    }
    let invariants = &mut *sim.invariants.borrow_mut();
    invariants.acknowledged.write(&invariants.safety, group, outcome.revision, command);
}

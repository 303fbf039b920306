//! Clients that send random requests and record the outcomes in the history.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use super::rng::Rng;
use super::trace::{Event, hash_of};
use super::{PARTITIONS, sim};
use crate::history::{Answer, Call, Condition, Operation};
use crate::kv::{self, Action, Outcome, Precondition, Rejection, Write};
use crate::placement::{self, RoutingTable};
use crate::raft::{self, ProposeError, ReadError};
use crate::types::{GroupId, NodeId, ReplicaId};

const KEYS: u64 = 12;

/// The key that contains a counter.
const COUNTER: u64 = 0;

/// TTLs for the highest-numbered keys. The other keys never expire.
const TTLS: [Duration; 3] = [Duration::from_secs(1), Duration::from_secs(3), Duration::from_secs(6)];

/// All records with a time to live must be removed within this time after the last write. It covers the longest time to
/// live on the slowest clock, and a few ticks.
pub(super) const REMOVED_WITHIN: Duration = Duration::from_secs(12);

/// Request timeouts on the node and on the client.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(1500);
const CLIENT_TIMEOUT: Duration = Duration::from_millis(1800);

/// Maximum number of attempts per request.
const ATTEMPTS: usize = 12;

/// Percentage of writes that carry a request ID, which nodes use to recognize retries.
const REPEATABLE_PERCENT: u64 = 80;

/// A request for one key.
#[derive(Debug, Clone)]
pub(super) enum Request {
    Get(Bytes),
    Write(Write),
}

impl Request {
    fn key(&self) -> &Bytes {
        match self {
            Request::Get(key) => key,
            Request::Write(op) => &op.key,
        }
    }

    fn group(&self) -> GroupId {
        RoutingTable::equal(PARTITIONS).partition_of(placement::hash(self.key())).group()
    }
}

/// The result of a request.
#[derive(Debug)]
pub(super) enum Reply {
    Record(Option<kv::Record>),
    Outcome(Outcome),
    Rejected(Rejection),
    /// The outcome of a write is unknown, or a read got no response.
    Unknown,
}

/// A node's response.
enum Response {
    Reply(Reply),
    /// The request was certainly not executed. Contains the leader if the node knows it.
    NotExecuted(Option<ReplicaId>),
    /// The request was not executed, because an earlier attempt may already have taken effect. Contains the revision of
    /// the last applied entry.
    Forgotten(u64),
}

/// A client that sends one request at a time.
pub(super) struct Client {
    number: u32,
    rng: Rng,
    puts: u64,
    /// The latest known version of each key.
    versions: BTreeMap<u64, u64>,
    leaders: BTreeMap<GroupId, NodeId>,
    /// The newest known revision of each partition.
    revisions: BTreeMap<GroupId, u64>,
}

/// Returns the keys that expire, each with its time to live.
pub(super) fn expiring_keys() -> impl Iterator<Item = (u64, Duration)> {
    (KEYS - TTLS.len() as u64..KEYS).zip(TTLS)
}

fn ttl(key: u64) -> Option<Duration> {
    expiring_keys().find(|(expiring, _)| *expiring == key).map(|(_, ttl)| ttl)
}

impl Client {
    pub(super) fn new(number: u32, rng: Rng) -> Client {
        let (versions, leaders, revisions) = Default::default();
        Client { number, rng, puts: 0, versions, leaders, revisions }
    }

    /// Sends `calls` requests, spread over the time until `end`.
    pub(super) async fn run(mut self, calls: u64, end: Instant) {
        for remaining in (1..=calls).rev() {
            let pause = end.saturating_duration_since(Instant::now()) / u32::try_from(remaining).unwrap();
            sleep(pause.mul_f64(self.rng.below(200) as f64 / 100.0)).await;
            let key = self.rng.below(KEYS);
            let call = self.draw(key);
            self.call(key, call).await;
        }
    }

    /// Reads all keys.
    pub(super) async fn read_all(&mut self) {
        for key in 0..KEYS {
            self.call(key, Call::Get).await;
        }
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
    fn next_value(&mut self) -> u64 {
        self.puts += 1;
        u64::from(self.number) << 32 | self.puts
    }

    async fn call(&mut self, key: u64, call: Call) {
        let invoked_ns = sim().history_ns();
        sim().record(Event::Called(self.number, format!("{key} {call:?}")));
        let answer = self.send(key, call).await;
        sim().record(Event::Returned(self.number, format!("{key} {answer:?}")));
        let answered_ns = sim().history_ns();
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
            let operation = Operation { client: self.number, call, answer, invoked_ns, answered_ns };
            sim().history.borrow_mut().entry(format!("key{key}")).or_default().push(operation);
        }
    }

    /// Sends a call with [`Client::request`].
    pub(super) async fn send(&mut self, key: u64, call: Call) -> Option<Answer> {
        let request = match call {
            Call::Get => Request::Get(name(key)),
            write => Request::Write(operation(key, write)),
        };
        self.request(request).await.map(|reply| answer(key, call, reply))
    }

    /// Sends a request, retrying only if there is no risk of executing it twice. Returns `None` if the request was
    /// definitely not executed.
    pub(super) async fn request(&mut self, request: Request) -> Option<Reply> {
        let is_repeatable = matches!(request, Request::Write(_)) && self.rng.chance(REPEATABLE_PERCENT);
        let attempt = is_repeatable.then(|| self.first_attempt(&request));
        self.request_as(request, attempt, false).await
    }

    /// Returns a request ID for a new write, so that the write can be retried safely.
    pub(super) fn first_attempt(&self, request: &Request) -> raft::Request {
        raft::Request {
            id: (u128::from(self.rng.draw()) << 64 | u128::from(self.rng.draw())).to_le_bytes(),
            known: self.revisions.get(&request.group()).copied().unwrap_or(0),
        }
    }

    /// Does the same as [`Client::request`]. Without an `attempt`, a request whose outcome is unknown is not retried.
    /// `is_unknown` says whether an earlier attempt may have been executed.
    pub(super) async fn request_as(
        &mut self,
        request: Request,
        mut attempt: Option<raft::Request>,
        mut is_unknown: bool,
    ) -> Option<Reply> {
        let (group, is_repeatable) = (request.group(), attempt.is_some());
        for _ in 0..ATTEMPTS {
            let all: Vec<NodeId> = sim().nodes.borrow().keys().copied().collect();
            let known = self.leaders.get(&group).copied();
            let node = known.unwrap_or_else(|| *self.rng.pick(&all));
            sleep(self.rng.ms(1, 3)).await;
            let response = send_to(node, group, request.clone(), attempt);
            match timeout(CLIENT_TIMEOUT, response).await {
                Ok(Ok(Response::NotExecuted(leader))) => {
                    match leader {
                        Some(leader) if leader.node() != node => {
                            self.leaders.insert(group, leader.node());
                        }
                        _ => drop(self.leaders.remove(&group)),
                    }
                    sleep(self.rng.ms(20, 200)).await;
                }
                Ok(Ok(Response::Forgotten(revision))) => match &mut attempt {
                    Some(attempt) if !is_unknown => attempt.known = revision,
                    _ => return Some(Reply::Unknown),
                },
                // The outcome is also unknown if the node has crashed.
                Ok(Ok(Response::Reply(Reply::Unknown)) | Err(_)) | Err(_) => {
                    self.leaders.remove(&group);
                    if !is_repeatable {
                        return Some(Reply::Unknown);
                    }
                    is_unknown = true;
                    sleep(self.rng.ms(20, 200)).await;
                }
                Ok(Ok(Response::Reply(reply))) => {
                    self.leaders.insert(group, node);
                    if let Reply::Outcome(outcome) = &reply {
                        self.revisions.insert(group, outcome.revision);
                    }
                    sleep(self.rng.ms(1, 3)).await;
                    return Some(reply);
                }
            }
        }
        is_unknown.then_some(Reply::Unknown)
    }
}

/// Sends a request to a node.
fn send_to(
    node: NodeId,
    group: GroupId,
    request: Request,
    attempt: Option<raft::Request>,
) -> oneshot::Receiver<Response> {
    let (sender, receiver) = oneshot::channel();
    let sim = sim();
    let replica = {
        let nodes = sim.nodes.borrow();
        let running = nodes.get(&node).and_then(|node| node.running.as_ref());
        running.and_then(|running| running.groups.get(&group).cloned())
    };
    let Some(replica) = replica else {
        drop(sender.send(Response::NotExecuted(None)));
        return receiver;
    };
    let task = async move {
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        let response = match request {
            Request::Get(key) => match replica.read(deadline).await {
                Ok(space) => Response::Reply(Reply::Record(kv::get(&space, &key, 0).unwrap())),
                Err(ReadError::NotLeader { leader }) => Response::NotExecuted(leader),
                Err(_) => Response::NotExecuted(None),
            },
            Request::Write(op) => {
                let command = kv::encode_command(&kv::Command::Writes(vec![op]));
                let hash = hash_of(&command);
                match replica.propose_request(command, attempt, deadline).await {
                    Ok(answer) => outcome(group, hash, answer)
                        .map_or(Response::NotExecuted(None), |outcome| {
                            Response::Reply(outcome.map_or_else(Reply::Rejected, Reply::Outcome))
                        }),
                    Err(ProposeError::NotLeader { leader }) => Response::NotExecuted(leader),
                    Err(ProposeError::Unknown(_)) => Response::Reply(Reply::Unknown),
                    Err(ProposeError::Forgotten { applied }) => Response::Forgotten(applied),
                    Err(_) => Response::NotExecuted(None),
                }
            }
        };
        drop(sender.send(response));
    };
    sim.executor.on(Some(node), || sim.executor.spawn(task.boxed_local()));
    receiver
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
        Call::Add { delta } => Write::new(name(key), Action::Add { delta: delta.cast_signed() }),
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
        Reply::Rejected(Rejection { current_version, problem: None }) => {
            return Answer::Refused { current_version };
        }
        Reply::Rejected(rejection) => panic!("key {key}: {rejection:?}"),
        Reply::Outcome(outcome) => outcome,
    };
    let Outcome { revision, existed, version, sum } = outcome;
    match (call, sum) {
        (Call::Delete { .. }, _) => Answer::Deleted { existed, revision },
        (Call::Touch { .. }, _) => Answer::Touched { existed, revision },
        (_, Some(sum)) => Answer::Added { value: sum.cast_unsigned(), version, revision },
        (_, None) => Answer::Written { version, revision },
    }
}

/// Decodes the response to a write, and checks that an acknowledged write was committed. Returns `None` if the
/// partition does not know its key range yet.
fn outcome(group: GroupId, command: u64, answer: Bytes) -> Option<Result<Outcome, Rejection>> {
    let outcomes = match kv::decode_answer(&answer).unwrap() {
        kv::Answer::Outcomes(outcomes) => outcomes,
        kv::Answer::Moved => return None,
        refused => unreachable!("unexpected answer: {refused:?}"),
    };
    let [outcome] = <[_; 1]>::try_from(outcomes).unwrap();
    if let Ok(Outcome { revision, .. }) = outcome {
        let sim = sim();
        let mut invariants = sim.invariants.borrow_mut();
        let invariants = &mut *invariants;
        invariants.acknowledged.write(&invariants.safety, group, revision, command);
    }
    Some(outcome)
}

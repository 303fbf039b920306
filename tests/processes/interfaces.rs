//! Sends each operation and each condition through gRPC, HTTP and `rushkv-cli`, and expects the same result.

use rushkv::proto::v1::kv_client::KvClient;
use rushkv::proto::v1::{self, condition, precondition};
use rushkv_testkit::http::Http;
use rushkv_testkit::tools::{Node, cli, parts};
use serde_json::{Value, json};
use tonic::Code;
use tonic::transport::Channel;

#[derive(Debug, Clone, Copy)]
enum Interface {
    Grpc,
    Http,
    Tool,
}

const INTERFACES: [Interface; 3] = [Interface::Grpc, Interface::Http, Interface::Tool];

#[derive(Debug, Clone, Copy, PartialEq)]
enum Operation {
    Put,
    PutKeepingTtl,
    Add,
    Touch,
    Persist,
    Delete,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Precondition {
    None,
    Exists,
    Absent,
    CurrentEtag,
    OldEtag,
}

#[derive(Debug, PartialEq)]
enum Verdict {
    /// With the ETag in the response, which is empty if there is none.
    Done(String),
    PreconditionFailed,
    Invalid,
}

/// A key that was written twice and then touched. If it is missing, it was deleted after that.
struct Key {
    name: String,
    old_etag: String,
    record: v1::Record,
}

impl Key {
    fn etag(&self, precondition: Precondition) -> &str {
        if precondition == Precondition::OldEtag { &self.old_etag } else { &self.record.etag }
    }
}

struct Clients {
    node: Node,
    grpc: KvClient<Channel>,
    http: Http,
    keys: usize,
}

const HOUR_MS: u64 = 3_600_000;

impl Clients {
    async fn start() -> Clients {
        let node = Node::start();
        let grpc = KvClient::connect(format!("http://{}", node.server)).await.unwrap();
        Clients { http: Http::new(&node.server, false), node, grpc, keys: 0 }
    }

    async fn new_key(&mut self, exists: bool) -> Key {
        self.keys += 1;
        let name = format!("{{{}}}key", self.keys);
        let put = v1::PutRequest { key: name.clone().into(), value: "5".into(), ..Default::default() };
        let old_etag = self.grpc.put(put.clone()).await.unwrap().into_inner().etag;
        self.grpc.put(put.clone()).await.unwrap();
        let record = self.get(&name).await.unwrap();
        // The touch comes after the read, so it must break no condition on what was read.
        let touch = v1::TouchRequest { key: put.key.clone(), ttl_ms: HOUR_MS, ..Default::default() };
        self.grpc.touch(touch).await.unwrap();
        if !exists {
            self.grpc.delete(v1::DeleteRequest { key: put.key, ..Default::default() }).await.unwrap();
        }
        Key { name, old_etag, record }
    }

    async fn get(&mut self, key: &str) -> Option<v1::Record> {
        let get = v1::GetRequest { key: key.to_string().into(), ..Default::default() };
        self.grpc.get(get).await.unwrap().into_inner().record
    }

    async fn write_by_grpc(&mut self, key: &Key, operation: Operation, only_if: Precondition) -> Verdict {
        let condition = match only_if {
            Precondition::None => None,
            Precondition::Exists => Some(precondition::Condition::Exists(true)),
            Precondition::Absent => Some(precondition::Condition::Absent(true)),
            etag => Some(precondition::Condition::Etag(key.etag(etag).into())),
        };
        let precondition = condition.map(|condition| v1::Precondition { condition: Some(condition) });
        let key = key.name.clone().into();
        let etag = match operation {
            Operation::Put | Operation::PutKeepingTtl => {
                let keep_ttl = operation == Operation::PutKeepingTtl;
                let put =
                    v1::PutRequest { key, value: "9".into(), keep_ttl, precondition, ..Default::default() };
                self.grpc.put(put).await.map(|response| response.into_inner().etag)
            }
            Operation::Add => {
                let add = v1::AddRequest { key, delta: 2, precondition, ..Default::default() };
                self.grpc.add(add).await.map(|response| response.into_inner().etag)
            }
            Operation::Touch | Operation::Persist => {
                let persist = operation == Operation::Persist;
                let ttl_ms = if persist { 0 } else { 3 * HOUR_MS };
                let touch = v1::TouchRequest { key, ttl_ms, persist, precondition, ..Default::default() };
                self.grpc.touch(touch).await.map(|response| response.into_inner().etag)
            }
            Operation::Delete => {
                let delete = v1::DeleteRequest { key, precondition, ..Default::default() };
                self.grpc.delete(delete).await.map(|_| String::new())
            }
        };
        match etag {
            Ok(etag) => Verdict::Done(etag),
            Err(status) if status.code() == Code::InvalidArgument => Verdict::Invalid,
            Err(status) if status.code() == Code::FailedPrecondition => Verdict::PreconditionFailed,
            Err(status) => panic!("{status}"),
        }
    }

    async fn write_by_http(&self, key: &Key, operation: Operation, only_if: Precondition) -> Verdict {
        let (request, body) = match operation {
            Operation::Put => ("PUT /v1/value?", "9"),
            Operation::PutKeepingTtl => ("PUT /v1/value?keep_ttl=true&", "9"),
            Operation::Add => ("POST /v1/add?delta=2&", ""),
            Operation::Touch => ("POST /v1/touch?ttl=3h&", ""),
            Operation::Persist => ("POST /v1/touch?persist=true&", ""),
            Operation::Delete => ("DELETE /v1/value?", ""),
        };
        let header = match only_if {
            Precondition::None => String::new(),
            Precondition::Exists => "\nIf-Match: *".into(),
            Precondition::Absent => "\nIf-None-Match: *".into(),
            etag => format!("\nIf-Match: \"{}\"", key.etag(etag)),
        };
        let name = key.name.replace('{', "%7B").replace('}', "%7D");
        let reply = self.http.call(&format!("{request}key={name}{header}"), body).await;
        match reply.status {
            200 | 201 => Verdict::Done(reply.header("etag").trim_matches('"').into()),
            400 => Verdict::Invalid,
            412 => Verdict::PreconditionFailed,
            _ => panic!("{reply:?}"),
        }
    }

    fn write_by_tool(&self, key: &Key, operation: Operation, only_if: Precondition) -> Verdict {
        let mut words = match operation {
            Operation::Put => vec!["put", &key.name, "9"],
            Operation::PutKeepingTtl => vec!["put", &key.name, "9", "--keep-ttl"],
            Operation::Add => vec!["incr", &key.name, "2"],
            Operation::Touch => vec!["touch", &key.name, "3h"],
            Operation::Persist => vec!["persist", &key.name],
            Operation::Delete => vec!["delete", &key.name],
        };
        words.extend(match only_if {
            Precondition::None => vec![],
            Precondition::Exists => vec!["--if-exists"],
            Precondition::Absent => vec!["--if-absent"],
            etag => vec!["--if-match", key.etag(etag)],
        });
        words.extend(["-o", "json"]);
        match parts(cli(&self.node, &words)) {
            (0, out, _) => {
                let printed: Value = serde_json::from_str(&out).unwrap();
                Verdict::Done(printed["etag"].as_str().unwrap_or_default().into())
            }
            // The key does not exist.
            (3, ..) => Verdict::Done(String::new()),
            (4, ..) => Verdict::PreconditionFailed,
            (_, _, err) if err.contains("INVALID_ARGUMENT") => Verdict::Invalid,
            other => panic!("{other:?}"),
        }
    }
}

/// The value of a key, its version, and the hours that it has left.
type State = Option<(&'static str, u64, u64)>;

const EXISTING: State = Some(("5", 2, 1));

/// Each operation, and the state after it: of a key that existed, and of one that did not.
const OPERATIONS: [(Operation, State, State); 6] = [
    (Operation::Put, Some(("9", 3, 0)), Some(("9", 1, 0))),
    (Operation::PutKeepingTtl, Some(("9", 3, 1)), Some(("9", 1, 0))),
    (Operation::Add, Some(("7", 3, 1)), Some(("2", 1, 0))),
    (Operation::Touch, Some(("5", 2, 3)), None),
    (Operation::Persist, Some(("5", 2, 0)), None),
    (Operation::Delete, None, None),
];

/// Each precondition, and whether it holds: for a key that exists, and for one that does not.
const PRECONDITIONS: [(Precondition, bool, bool); 5] = [
    (Precondition::None, true, true),
    (Precondition::Exists, true, false),
    (Precondition::Absent, false, true),
    (Precondition::CurrentEtag, true, false),
    (Precondition::OldEtag, false, false),
];

/// `after` is the state that the write leads to if it runs.
async fn check_write(
    clients: &mut Clients,
    interface: Interface,
    exists: bool,
    (operation, after): (Operation, State),
    (only_if, holds): (Precondition, bool),
) {
    let case = format!("{interface:?}: {operation:?} if {only_if:?}, and the key exists: {exists}");
    let key = clients.new_key(exists).await;
    let verdict = match interface {
        Interface::Grpc => clients.write_by_grpc(&key, operation, only_if).await,
        Interface::Http => clients.write_by_http(&key, operation, only_if).await,
        Interface::Tool => clients.write_by_tool(&key, operation, only_if),
    };
    let record = clients.get(&key.name).await;

    let sets_value = matches!(operation, Operation::Put | Operation::PutKeepingTtl | Operation::Add);
    let before = EXISTING.filter(|_| exists);
    let expected = if (operation, only_if) == (Operation::Delete, Precondition::Absent) {
        (Verdict::Invalid, before)
    } else if holds {
        (Verdict::Done(record.as_ref().map(|record| record.etag.clone()).unwrap_or_default()), after)
    } else {
        (Verdict::PreconditionFailed, before)
    };
    let state = record.as_ref().map(|record| {
        (str::from_utf8(&record.value).unwrap(), record.version, (record.ttl_ms + HOUR_MS / 2) / HOUR_MS)
    });
    assert_eq!((verdict, state), expected, "{case}");
    if let Some(record) = &record {
        assert_eq!(record.etag != key.record.etag, holds && sets_value, "{case}");
        assert_ne!(record.etag, key.old_etag, "{case}");
    }
}

/// A condition of a transaction, as each interface writes it.
struct Condition {
    grpc: condition::Test,
    http: Value,
    tool: String,
    /// Whether it holds for a key that exists, and for one that does not.
    holds: (bool, bool),
}

fn conditions(key: &Key) -> Vec<Condition> {
    use condition::Test;
    let row = |grpc, field: &str, value: Value, holds| {
        let argument = match &value {
            Value::Bool(_) => String::new(),
            Value::String(text) => text.clone(),
            number => number.to_string(),
        };
        let tool = format!("{} {} {argument}", key.name, field.replace('_', "-"));
        Condition { grpc, http: json!({"key": key.name, field: value}), tool, holds }
    };
    let unchanged = |count, revision, holds| Condition {
        grpc: Test::Unchanged(v1::Unchanged {
            prefix: key.name.clone().into(),
            count,
            revision,
            ..Default::default()
        }),
        http: json!({"unchanged": {"prefix": key.name, "count": count, "revision": revision}}),
        tool: format!("{} unchanged {count} {revision}", key.name),
        holds,
    };
    let v1::Record { ref etag, create_revision: created, mod_revision: modified, .. } = key.record;
    vec![
        row(Test::Exists(true), "exists", json!(true), (true, false)),
        row(Test::Absent(true), "absent", json!(true), (false, true)),
        row(Test::Etag(etag.clone()), "etag", json!(etag), (true, false)),
        row(Test::Etag(key.old_etag.clone()), "etag", json!(key.old_etag), (false, false)),
        row(Test::Version(2), "version", json!(2), (true, false)),
        row(Test::Version(0), "version", json!(0), (false, true)),
        row(Test::CreateRevision(created), "create_revision", json!(created), (true, false)),
        row(Test::ModRevision(modified), "mod_revision", json!(modified), (true, false)),
        row(Test::ModRevision(created), "mod_revision", json!(created), (false, false)),
        row(Test::Value("5".into()), "value", json!("5"), (true, false)),
        row(Test::Value("6".into()), "value", json!("6"), (false, false)),
        unchanged(1, modified, (true, false)),
        unchanged(1, created, (false, false)),
        unchanged(0, 0, (false, true)),
    ]
}

impl Clients {
    /// Runs a transaction that adds 1 to `counter`, if `counter` exists and the condition holds. Returns the position of the
    /// condition that has failed.
    async fn txn(
        &mut self,
        interface: Interface,
        key: &str,
        counter: &str,
        condition: Condition,
    ) -> Option<u64> {
        let printed: Value = match interface {
            Interface::Grpc => {
                let on = |key: &str, test| v1::Condition { key: key.to_string().into(), test: Some(test) };
                let key = if matches!(condition.grpc, condition::Test::Unchanged(_)) { "" } else { key };
                let add = v1::AddRequest { key: counter.to_string().into(), delta: 1, ..Default::default() };
                let request = v1::TxnRequest {
                    conditions: vec![on(counter, condition::Test::Exists(true)), on(key, condition.grpc)],
                    then: vec![v1::TxnOperation { operation: Some(v1::txn_operation::Operation::Add(add)) }],
                    ..Default::default()
                };
                let response = self.grpc.txn(request).await.unwrap().into_inner();
                json!({"succeeded": response.succeeded, "failed_condition": response.failed_condition})
            }
            Interface::Http => {
                let conditions = json!([{"key": counter, "exists": true}, condition.http]);
                let body = json!({"conditions": conditions, "then": [{"add": {"key": counter, "delta": 1}}]});
                self.http.call("POST /v1/txn", body.to_string()).await.json()
            }
            Interface::Tool => {
                let (first, add) = (format!("{counter} exists"), format!("incr {counter}"));
                let words = ["txn", "--if", &first, "--if", &condition.tool, "--then", &add, "-o", "json"];
                let (exit, out, err) = parts(cli(&self.node, &words));
                let printed: Value = serde_json::from_str(&out).expect(&err);
                assert_eq!(exit, if printed["succeeded"] == true { 0 } else { 4 });
                printed
            }
        };
        let failed = printed["failed_condition"].as_u64();
        assert_eq!(printed["succeeded"], failed.is_none(), "{printed}");
        failed
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_condition_has_the_same_result_in_all_interfaces() {
    let mut clients = Clients::start().await;
    for exists in [true, false] {
        let key = clients.new_key(exists).await;
        // The counter of the existing key has another tag.
        let counter = if exists { "counter".to_string() } else { key.name.replace("key", "counter") };
        clients.grpc.add(v1::AddRequest { key: counter.clone().into(), ..Default::default() }).await.unwrap();
        let mut sum = 0;
        for interface in INTERFACES {
            for condition in conditions(&key) {
                let case = format!("{interface:?}: {}, and the key exists: {exists}", condition.tool);
                let holds = if exists { condition.holds.0 } else { condition.holds.1 };
                let failed = clients.txn(interface, &key.name, &counter, condition).await;
                assert_eq!(failed, (!holds).then_some(1), "{case}");
                sum += u64::from(holds);
                assert_eq!(clients.get(&counter).await.unwrap().value, sum.to_string(), "{case}");
            }
        }
    }
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn each_write_has_the_same_result_in_all_interfaces() {
        let mut clients = Clients::start().await;
        for interface in INTERFACES {
            for (operation, after_existing, after_missing) in OPERATIONS {
                for (only_if, if_existing, if_missing) in PRECONDITIONS {
                    check_write(
                        &mut clients,
                        interface,
                        true,
                        (operation, after_existing),
                        (only_if, if_existing),
                    )
                    .await;
                    check_write(
                        &mut clients,
                        interface,
                        false,
                        (operation, after_missing),
                        (only_if, if_missing),
                    )
                    .await;
                }
            }
        }
    }
}

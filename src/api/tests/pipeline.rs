//! Tests pipelines, which carry many calls on one stream.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Streaming};

use super::{Server, assert_status, put};
use crate::api::server::grpc::Options;
use crate::error::Reason;
use crate::limits::{PIPELINE_MESSAGE_BYTES_MAX, PIPELINES_PER_CONNECTION_MAX};
use crate::proto::v1;
use crate::proto::v1::pipeline_request::Call;
use crate::proto::v1::pipeline_response::Outcome;
use crate::transport::{CLUSTER, Leader, REQUESTED_CLUSTER};
use crate::types::{Epoch, PartitionId};

struct Stream {
    requests: mpsc::Sender<v1::PipelineRequest>,
    responses: Streaming<v1::PipelineResponse>,
}

impl Stream {
    async fn open(server: &Server, cluster: Option<&'static str>) -> Stream {
        let (requests, queue) = mpsc::channel(64);
        let mut request = Request::new(ReceiverStream::new(queue));
        if let Some(cluster) = cluster {
            request.metadata_mut().insert(CLUSTER, cluster.parse().unwrap());
        }
        let responses = server.kv().await.pipeline(request).await.unwrap().into_inner();
        Stream { requests, responses }
    }

    fn send(&self, id: u64, call: impl Into<Option<Call>>) {
        self.requests.try_send(v1::PipelineRequest { id, timeout_ms: 0, call: call.into() }).unwrap();
    }

    async fn response(&mut self) -> v1::PipelineResponse {
        self.responses.message().await.unwrap().expect("the stream has not ended")
    }

    async fn error(&mut self) -> (u64, v1::OperationError) {
        match self.response().await {
            v1::PipelineResponse { id, outcome: Some(Outcome::Error(error)), .. } => (id, error),
            other => panic!("expected an error, got {other:?}"),
        }
    }
}

fn get(key: &'static str) -> Call {
    Call::Get(v1::GetRequest { key: key.into(), ..Default::default() })
}

#[tokio::test]
async fn each_response_carries_the_id_of_its_request() {
    let server = Server::start(Options::default()).await;
    let mut stream = Stream::open(&server, Some("c1")).await;
    stream.send(1, Call::Put(put("k", "v")));
    assert!(matches!(
        stream.response().await,
        v1::PipelineResponse {
            id: 1,
            outcome: Some(Outcome::Put(v1::PutResponse { version: 1, .. })),
            leader: None,
        }
    ));
    stream.send(5, get("k"));
    let response = stream.response().await;
    let Some(Outcome::Get(v1::GetResponse { record: Some(record) })) = response.outcome else {
        panic!("{response:?}")
    };
    assert_eq!((response.id, &record.value[..]), (5, &b"v"[..]));

    let condition = v1::precondition::Condition::Absent(true);
    let absent = Some(v1::Precondition { condition: Some(condition) });
    stream.send(6, Call::Put(v1::PutRequest { precondition: absent, ..put("k", "w") }));
    let (id, error) = stream.error().await;
    assert_eq!((id, error.reason.as_str()), (6, Reason::PreconditionFailed.row().name));
    assert_eq!((error.happened.as_str(), error.metadata["current_version"].as_str()), ("no", "1"));

    stream.send(7, Call::Put(put("", "v")));
    stream.send(8, None);
    for id in [7, 8] {
        let (of, error) = stream.error().await;
        assert_eq!((of, error.code), (id, Code::InvalidArgument as i32), "{error:?}");
    }
    stream.send(9, Call::Touch(v1::TouchRequest { key: "k".into(), ttl_ms: 9, ..Default::default() }));
    let response = stream.response().await;
    assert!(matches!(response.outcome, Some(Outcome::Touch(v1::TouchResponse { existed: true, .. }))));
    let delete = v1::DeleteRequest { key: "k".into(), ..Default::default() };
    stream.send(10, Call::Delete(delete));
    let response = stream.response().await;
    assert!(matches!(response.outcome, Some(Outcome::Delete(v1::DeleteResponse { existed: true, .. }))));
    stream.send(11, Call::Add(v1::AddRequest { key: "n".into(), delta: 2, ..Default::default() }));
    let response = stream.response().await;
    assert!(matches!(response.outcome, Some(Outcome::Add(v1::AddResponse { value: 2, .. }))));

    drop(stream.requests);
    assert!(
        stream.responses.message().await.unwrap().is_none(),
        "the stream ends when the client has closed its side"
    );
    for (method, code, count) in
        [("\"Put\"", "\"OK\"", 1.0), ("\"Put\"", "FAILED_PRECONDITION", 1.0), ("\"Get\"", "\"OK\"", 1.0)]
    {
        server.eventually(&["requests_total{", method, code], count).await;
    }
    server.eventually(&["rushkv_grpc_requests_in_flight "], 0.0).await;
}

#[tokio::test]
async fn a_slow_call_does_not_block_others() {
    let server = Server::start(Options::default()).await;
    let mut stream = Stream::open(&server, None).await;
    server.node.stalled.store(true, Ordering::Relaxed);
    stream.send(1, get("k"));
    // The stream and the call count as one request each.
    server.eventually(&["rushkv_grpc_requests_in_flight "], 2.0).await;
    server.node.stalled.store(false, Ordering::Relaxed);
    stream.send(2, get("k"));
    assert_eq!(stream.response().await.id, 2);
    drop(stream);
    server.eventually(&["rushkv_grpc_requests_in_flight "], 0.0).await;
}

#[tokio::test]
async fn ids_must_increase() {
    let server = Server::start(Options::default()).await;
    let mut stream = Stream::open(&server, None).await;
    stream.send(2, get("k"));
    assert_eq!(stream.response().await.id, 2);
    stream.send(2, get("k"));
    let last = stream.response().await;
    assert_eq!(
        (last.id, last.outcome),
        (2, Some(Outcome::Closed(true))),
        "the last id shows which requests were not started"
    );
    assert_status(
        &stream.responses.message().await.unwrap_err(),
        Code::InvalidArgument,
        "INVALID_ARGUMENT",
        "no",
    );
}

#[tokio::test]
async fn a_large_message_ends_the_stream_after_its_response() {
    let server = Server::start(Options::default()).await;
    let large = v1::PutRequest { value: vec![7; PIPELINE_MESSAGE_BYTES_MAX + 1].into(), ..put("k", "") };
    let reads = [Call::Put(large), get("k")];
    for (id, call) in (1..).zip(reads) {
        let mut stream = Stream::open(&server, None).await;
        stream.send(id, call);
        let response = stream.response().await;
        assert!(response.id == id && !matches!(response.outcome, Some(Outcome::Error(_))), "{response:?}");
        let last = stream.response().await;
        assert_eq!((last.id, last.outcome), (id, Some(Outcome::Closed(true))));
        assert!(stream.responses.message().await.unwrap().is_none());
    }
}

#[tokio::test]
async fn pipelines_per_connection_are_limited() {
    let server = Server::start(Options::default()).await;
    let mut kv = server.kv().await;
    let mut open = Vec::new();
    for _ in 0..PIPELINES_PER_CONNECTION_MAX {
        let (requests, queue) = mpsc::channel(1);
        let responses = kv.pipeline(ReceiverStream::new(queue)).await.unwrap();
        open.push((requests, responses));
    }
    let refused = kv.pipeline(tokio_stream::pending()).await.unwrap_err();
    assert_status(&refused, Code::ResourceExhausted, "OVERLOADED", "no");
    drop(open);
    for _ in 0..200 {
        if kv.pipeline(tokio_stream::pending()).await.is_ok() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    panic!("the permits of closed pipelines are not released");
}

#[tokio::test]
async fn a_stopping_server_reports_the_last_request_it_read() {
    let server = Server::start(Options { drain: Duration::from_secs(30), ..Options::default() }).await;
    let mut stream = Stream::open(&server, None).await;
    stream.send(3, Call::Put(put("k", "v")));
    assert_eq!(stream.response().await.id, 3);
    server.stop.send(()).unwrap();
    let last = stream.response().await;
    assert_eq!((last.id, last.outcome), (3, Some(Outcome::Closed(true))));
    assert!(stream.responses.message().await.unwrap().is_none());
    let stopped = tokio::time::timeout(Duration::from_secs(5), server.done).await;
    stopped.expect("an idle stream must not delay the shutdown").unwrap().unwrap();
}

#[tokio::test]
async fn a_stopping_server_rejects_new_calls_while_others_are_in_flight() {
    let server = Server::start(Options { drain: Duration::from_secs(30), ..Options::default() }).await;
    let mut stream = Stream::open(&server, None).await;
    server.node.stalled.store(true, Ordering::Relaxed);
    stream.send(1, get("k"));
    server.eventually(&["rushkv_grpc_requests_in_flight "], 2.0).await;
    server.node.stalled.store(false, Ordering::Relaxed);
    server.stop.send(()).unwrap();
    for id in 2.. {
        stream.send(id, Call::Put(put("k", "v")));
        let response = stream.response().await;
        assert_eq!(response.id, id);
        if let Some(Outcome::Error(error)) = response.outcome {
            assert_eq!((error.reason.as_str(), error.happened.as_str()), ("SHUTTING_DOWN", "no"));
            return;
        }
    }
}

#[tokio::test]
async fn calls_for_another_cluster_are_refused() {
    let server = Server::start(Options::default()).await;
    let mut stream = Stream::open(&server, Some("c2")).await;
    stream.send(1, Call::Put(put("k", "v")));
    let (_, error) = stream.error().await;
    assert_eq!((error.happened.as_str(), error.metadata[REQUESTED_CLUSTER].as_str()), ("no", "c2"));
    assert!(server.node.records.lock().is_empty());
}

#[tokio::test]
async fn responses_carry_the_leader() {
    let server = Server::start(Options::default()).await;
    let mut stream = Stream::open(&server, None).await;
    *server.node.leader.lock() = Some(Leader {
        cluster_id: "c1".into(),
        epoch: Epoch(7),
        partition: PartitionId(3),
        address: "n2:8080".into(),
    });
    stream.send(1, get("k"));
    let leader = stream.response().await.leader.unwrap();
    let hint = (leader.address.as_str(), leader.partition, leader.epoch, leader.cluster_id.as_str());
    assert_eq!(hint, ("n2:8080", 3, 7, "c1"));
}

#[tokio::test]
async fn pipelined_calls_share_the_limit_of_all_calls() {
    let server = Server::start(Options { calls_max: 16, ..Options::default() }).await;
    let mut stream = Stream::open(&server, None).await;
    server.node.stalled.store(true, Ordering::Relaxed);
    (1..=16).for_each(|id| stream.send(id, get("k")));
    let (_, error) = stream.error().await;
    assert_eq!(error.reason, Reason::Overloaded.row().name);
    drop(stream);
    server.eventually(&["rushkv_grpc_requests_in_flight "], 0.0).await;
}

//! Tests the transport against simulated peers that send invalid data or do not respond.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::server::TcpIncoming;
use tonic::{Code, Request, Response, Status, Streaming};

use super::support::*;
use crate::limits::{PEER_FRAME_BYTES_MAX, PEER_FRAME_MESSAGES_MAX, PEER_MESSAGE_BYTES_MAX};
use crate::lineage::Lineage;
use crate::proto::v1;
use crate::proto::v1::transport_client::TransportClient;
use crate::proto::v1::transport_server::{Transport as Service, TransportServer};
use crate::raft::{CarrierError, Class};
use crate::transport::handshake::{Local, offer};
use crate::transport::{Dialer, Options};
use crate::types::{NodeId, ReplicaId};

/// Returns the handshake that node 1 sends to node 2.
fn handshake(class: Class) -> v1::Handshake {
    offer(
        &Local { cluster_id: CLUSTER.to_string(), number: NodeId(1) },
        NodeId(2),
        class,
        Lineage::unchanging().greeting(None),
    )
}

fn opening(handshake: v1::Handshake) -> v1::Frame {
    v1::Frame { handshake: Some(handshake), messages: Vec::new(), ..v1::Frame::default() }
}

fn message(request: u64) -> v1::Message {
    v1::Message {
        request,
        group: 1,
        from: ReplicaId::new(NodeId(1), 1).0,
        to: ReplicaId::new(NodeId(2), 1).0,
        body: number(request, 8),
        refusal: String::new(),
    }
}

fn frame(messages: Vec<v1::Message>) -> v1::Frame {
    v1::Frame { handshake: None, messages, ..v1::Frame::default() }
}

async fn exchange(
    address: SocketAddr,
    frames: impl Stream<Item = v1::Frame> + Send + 'static,
) -> Result<Streaming<v1::Frame>, Status> {
    let channel = Dialer::new(Options::default(), None).channel(&address.to_string()).unwrap();
    let answers = within_deadline(TransportClient::new(channel).exchange(frames)).await?;
    Ok(answers.into_inner())
}

/// Opens a connection and completes the handshake.
async fn open(host: &Host, class: Class) -> (mpsc::Sender<v1::Frame>, Streaming<v1::Frame>) {
    let (frames, queue) = mpsc::channel(16);
    frames.send(opening(handshake(class))).await.unwrap();
    let mut answers = exchange(host.address, ReceiverStream::new(queue)).await.unwrap();
    let theirs = within_deadline(answers.message()).await.unwrap().unwrap().handshake.unwrap();
    assert_eq!((theirs.from_node, theirs.to_node, theirs.cluster_id.as_str()), (2, 1, CLUSTER));
    (frames, answers)
}

/// Waits until a connection ends, and returns the reason.
async fn end(mut answers: Streaming<v1::Frame>) -> Result<(), Status> {
    while within_deadline(answers.message()).await?.is_some() {}
    Ok(())
}

#[tokio::test]
async fn rejected_handshakes_name_both_nodes() {
    type Change = fn(&mut v1::Handshake);
    let cases: [(&str, Change, &[&str]); 6] = [
        ("cluster", |h| h.cluster_id = "elsewhere".to_string(), &["elsewhere", CLUSTER, "n1", "n2"]),
        ("node", |h| h.to_node = 9, &["n1", "n9", "n2"]),
        ("node", |h| h.from_node = 2, &["n2", "itself"]),
        ("protocol", |h| (h.protocol_min, h.protocol_max) = (70, 90), &["70 to 90", "n1", "n2"]),
        ("class", |h| h.class = 0, &["class 0", "n1", "n2"]),
        ("malformed", |h| h.cluster_id.clear(), &["n1", CLUSTER]),
    ];
    let two = Host::start(2, Options::default());
    for (reason, change, words) in cases {
        let before = two.metric("handshakes_refused_total", &[("reason", reason)]).unwrap();
        let mut wrong = handshake(Class::Append);
        change(&mut wrong);
        let frames = stream::iter([opening(wrong), frame(vec![message(1)])]);
        let status = exchange(two.address, frames).await.expect_err(reason);
        assert_eq!(status.code(), Code::FailedPrecondition, "{status}");
        assert!(words.iter().all(|word| status.message().contains(word)), "{status}");
        let after = two.metric("handshakes_refused_total", &[("reason", reason)]).unwrap();
        assert_eq!(after, before + 1.0, "{reason}");
    }
    assert_eq!((two.inbox.count(), two.transport.incoming.len()), (0, 0));
}

#[tokio::test]
async fn a_connection_has_to_start_with_a_handshake() {
    let options = Options { handshake_timeout: Duration::from_millis(100), ..Options::default() };
    let two = Host::start(2, options);
    let with_messages = v1::Frame { messages: vec![message(1)], ..opening(handshake(Class::Append)) };
    let cases = [
        (Code::InvalidArgument, stream::iter(vec![frame(vec![message(1)])]).boxed()),
        (Code::InvalidArgument, stream::iter(vec![with_messages]).boxed()),
        (Code::InvalidArgument, stream::empty().boxed()),
        (Code::DeadlineExceeded, stream::pending().boxed()),
    ];
    for (code, frames) in cases {
        assert_eq!(exchange(two.address, frames).await.unwrap_err().code(), code);
    }
    assert_eq!(two.metric("handshakes_refused_total", &[("reason", "malformed")]), Some(4.0));
    two.transport.shutdown();
    let frames = stream::iter([opening(handshake(Class::Append))]);
    assert_eq!(exchange(two.address, frames).await.unwrap_err().code(), Code::Unavailable);
    assert_eq!(two.inbox.count(), 0);
}

#[tokio::test]
async fn invalid_frames_close_the_connection_and_are_not_delivered() {
    let two = Host::start(2, Options::default());
    let replica = |node, incarnation| ReplicaId::new(NodeId(node), incarnation).0;
    let large = Bytes::from(vec![0; PEER_MESSAGE_BYTES_MAX + 1]);
    let cases = [
        frame(Vec::new()),
        opening(handshake(Class::Append)),
        v1::Frame { messages: vec![message(1)], ..opening(handshake(Class::Append)) },
        frame((0..=PEER_FRAME_MESSAGES_MAX as u64).map(message).collect()),
        frame(vec![message(1), v1::Message { from: replica(3, 1), ..message(2) }]),
        frame(vec![message(1), v1::Message { to: replica(3, 1), ..message(2) }]),
        frame(vec![message(1), v1::Message { refusal: "no".to_string(), ..message(2) }]),
        frame(vec![message(1), v1::Message { body: large, ..message(2) }]),
        frame(vec![v1::Message { body: vec![0; PEER_FRAME_BYTES_MAX].into(), ..message(1) }]),
    ];
    for wrong in cases {
        let shown: String = format!("{wrong:?}").chars().take(200).collect();
        let (frames, answers) = open(&two, Class::Append).await;
        frames.send(wrong).await.unwrap();
        let status = end(answers).await.expect_err(&shown);
        assert!(matches!(status.code(), Code::InvalidArgument | Code::OutOfRange), "{status} {shown}");
        assert_eq!(two.inbox.count(), 0, "{shown}");
    }
    let (frames, mut answers) = open(&two, Class::Append).await;
    frames.send(frame(vec![message(5)])).await.unwrap();
    let answer = within_deadline(answers.message()).await.unwrap().unwrap();
    assert_eq!(answer.messages, [message(5)], "the next connection works");
}

/// A frame whose `messages` field has the wrong type.
#[derive(Clone, PartialEq, prost::Message)]
struct Garbage {
    #[prost(message, optional, tag = "1")]
    handshake: Option<v1::Handshake>,
    #[prost(uint64, tag = "2")]
    messages: u64,
}

#[tokio::test]
async fn undecodable_frames_close_the_connection() {
    let two = Host::start(2, Options::default());
    let mut client = tonic::client::Grpc::new(
        Dialer::new(Options::default(), None).channel(&two.address.to_string()).unwrap(),
    );
    within_deadline(client.ready()).await.unwrap();
    let frames = [
        Garbage { handshake: Some(handshake(Class::Append)), messages: 0 },
        Garbage { handshake: None, messages: 7 },
    ];
    let codec = tonic_prost::ProstCodec::<Garbage, v1::Frame>::default();
    let path = tonic::codegen::http::uri::PathAndQuery::from_static("/rushkv.v1.Transport/Exchange");
    let requests = Request::new(stream::iter(frames).chain(stream::pending()));
    let answers = within_deadline(client.streaming(requests, path, codec)).await.unwrap().into_inner();
    assert_eq!(end(answers).await.unwrap_err().code(), Code::Internal);
    assert_eq!(two.inbox.count(), 0);
    wait_until("the stream is gone", || two.transport.incoming.len() == 0).await;
}

#[tokio::test]
async fn a_newer_connection_replaces_the_older_one() {
    let two = Host::start(2, Options::default());
    let (control, mut control_answers) = open(&two, Class::Control).await;
    let (old, old_answers) = open(&two, Class::Append).await;
    two.inbox.hold(Class::Append);
    old.send(frame(vec![message(1)])).await.unwrap();
    wait_until("the first message has arrived", || two.inbox.count() == 1).await;
    let (new, mut new_answers) = open(&two, Class::Append).await;
    // The old connection may still accept this frame, but must not deliver it.
    let _ = old.try_send(frame(vec![message(2)]));
    let status = end(old_answers).await.unwrap_err();
    assert_eq!(status.code(), Code::Aborted, "{status}");
    new.send(frame(vec![message(3)])).await.unwrap();
    wait_until("the message on the new connection has arrived", || two.inbox.count() == 2).await;
    two.inbox.release();
    assert_eq!(within_deadline(new_answers.message()).await.unwrap().unwrap().messages, [message(3)]);
    assert_eq!(two.inbox.numbers(Class::Append), [1, 3]);
    control.send(frame(vec![message(4)])).await.unwrap();
    assert_eq!(within_deadline(control_answers.message()).await.unwrap().unwrap().messages, [message(4)]);
}

#[tokio::test]
async fn requests_are_not_read_while_responses_are_not() {
    const ANSWER: usize = 256 * 1024;
    let two = Host::start(2, Options { in_flight_messages_max: 8, ..Options::default() });
    two.inbox.answer_bytes.store(ANSWER, Ordering::SeqCst);
    let sent = Arc::new(AtomicU64::new(0));
    let counting = sent.clone();
    let endless = stream::iter(1..).map(move |request| {
        counting.store(request, Ordering::SeqCst);
        frame(vec![v1::Message { body: number(request, 64 * 1024), ..message(request) }])
    });
    let first = stream::iter([opening(handshake(Class::Append))]);
    let proxy = Proxy::start(two.address).await;
    let answers = exchange(proxy.address, first.chain(endless)).await.unwrap();
    wait_until_stable("the client can send no more", || sent.load(Ordering::SeqCst)).await;
    // The client's window of 4 MiB holds 16 responses, and HTTP/2 buffers a few more.
    let arrived = two.inbox.count();
    assert!(arrived < 64, "{arrived} messages were accepted while their responses were not read");
    proxy.cut();
    drop(answers);
    wait_until("the stream is gone", || two.transport.incoming.len() == 0).await;
}

/// A server that responds to every call with the same frames, and then stays silent.
#[derive(Debug)]
struct Scripted(Vec<v1::Frame>);

#[tonic::async_trait]
impl Service for Scripted {
    type ExchangeStream = Pin<Box<dyn Stream<Item = Result<v1::Frame, Status>> + Send>>;

    async fn exchange(
        &self,
        requests: Request<Streaming<v1::Frame>>,
    ) -> Result<Response<Self::ExchangeStream>, Status> {
        // Keep the request stream open, because HTTP/2 would otherwise reset it.
        let requests = requests.into_inner();
        let silence = stream::unfold(requests, |mut requests| async move {
            while let Ok(Some(_)) = requests.message().await {}
            None
        });
        Ok(Response::new(stream::iter(self.0.clone()).map(Ok).chain(silence).boxed()))
    }
}

async fn scripted(frames: Vec<v1::Frame>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let server = tonic::transport::Server::builder().add_service(TransportServer::new(Scripted(frames)));
    tokio::spawn(server.serve_with_incoming(TcpIncoming::from(listener)));
    address
}

/// Returns the handshake with which node `from` responds to node 1.
fn answer(from: u32, class: Class) -> v1::Frame {
    opening(offer(
        &Local { cluster_id: CLUSTER.to_string(), number: NodeId(from) },
        NodeId(1),
        class,
        Lineage::unchanging().greeting(None),
    ))
}

#[tokio::test]
async fn responses_from_unexpected_servers_are_rejected() {
    let options = Options { handshake_timeout: Duration::from_millis(300), ..Options::default() };
    let cases = [
        ("another node", vec![answer(3, Class::Control)], "expected n2, but n3 responded"),
        ("another class", vec![answer(2, Class::Append)], "append"),
        ("no handshake", vec![frame(vec![message(1)])], "did not respond to the handshake"),
        ("nothing", vec![], "no response to the handshake"),
    ];
    for (what, frames, word) in cases {
        let one = Host::start(1, options);
        one.set_peers(&[(2, scripted(frames).await)]);
        let why = unreachable_reason(within_deadline(one.send(2, Class::Control, number(1, 8))).await);
        assert!(why.contains(word), "{what}: {why}");
        assert_eq!(one.peer_metric("connects_total", 2, "control"), Some(0.0));
    }
}

#[tokio::test]
async fn a_silent_server_causes_a_timeout() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let options = Options { handshake_timeout: Duration::from_millis(200), ..Options::default() };
    let one = Host::start(1, options);
    one.set_peers(&[(2, listener.local_addr().unwrap())]);
    let began = Instant::now();
    let why = unreachable_reason(within_deadline(one.send(2, Class::Control, number(1, 8))).await);
    assert!(why.contains("no response to the handshake"), "{why}");
    assert!(began.elapsed() < Duration::from_secs(3), "{:?}", began.elapsed());
}

#[tokio::test]
async fn unexpected_responses_are_dropped_and_a_second_handshake_is_an_error() {
    let one = Host::start(1, Options::default());
    let unasked = frame(vec![message(77), message(1), message(1)]);
    one.set_peers(&[(2, scripted(vec![answer(2, Class::Control), unasked]).await)]);
    wait_until("the connection is established", || {
        one.peer_metric("connects_total", 2, "control") >= Some(1.0)
    })
    .await;
    assert_eq!(one.peer_metric("connected", 2, "control"), Some(1.0), "the connection stays open");

    let one = Host::start(1, Options::default());
    let twice = vec![answer(2, Class::Control), answer(2, Class::Control)];
    one.set_peers(&[(2, scripted(twice).await)]);
    wait_until("the connection is established", || {
        one.peer_metric("connects_total", 2, "control") >= Some(1.0)
    })
    .await;
    wait_until("the connection is closed", || {
        let mut call = one.send(2, Class::Control, number(1, 8));
        let outcome = futures_util::FutureExt::now_or_never(&mut call);
        matches!(outcome, Some(Err(CarrierError::Unreachable(why))) if why.contains("a second handshake"))
    })
    .await;
}

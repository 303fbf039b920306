//! Tests the pipelining of appends.

use openraft::EntryPayload;
use prometheus::Registry;
use rushkv_base::types::{GroupId, LogId};
use tokio::sync::{Notify, mpsc};
use tokio_stream::wrappers::ReceiverStream;

use super::*;
use crate::network::message::{Request, encode_append_answer};
use crate::types::{Entry, raft_log_id};

/// A carrier that records all appends and acknowledges them.
#[derive(Debug, Default)]
struct RecordingCarrier(Mutex<Vec<Append>>);

impl Carrier for RecordingCarrier {
    fn send(
        &self,
        route: Route,
        _: Class,
        message: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, CarrierError>> {
        let Ok(Request::Append(append)) = Request::decode(route.from, message) else {
            panic!("expected an append")
        };
        let last = append.entries.last().map(|entry| entry.log_id).or(append.prev_log_id);
        self.0.lock().push(append);
        Box::pin(std::future::ready(Ok(encode_append_answer(&Ok(last)))))
    }
}

/// A carrier whose queue has room for one more message after each notification.
#[derive(Debug, Default)]
struct CrowdedCarrier {
    inner: RecordingCarrier,
    room: Arc<Notify>,
}

impl Carrier for CrowdedCarrier {
    fn send(
        &self,
        route: Route,
        class: Class,
        message: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, CarrierError>> {
        self.inner.send(route, class, message)
    }

    fn wait_for_room(&self, _: Route, _: Class) -> Option<BoxFuture<'static, ()>> {
        let room = self.room.clone();
        Some(Box::pin(async move { room.notified().await }))
    }
}

fn id(index: u64) -> Option<RaftLogId> {
    (index > 0).then(|| raft_log_id(LogId { term: 1, index }))
}

fn append(prev: u64, entries: u64, committed: u64) -> Append {
    let entry = |index| Entry { log_id: id(index).unwrap(), payload: EntryPayload::Blank };
    Append {
        vote: Vote::new_committed(1, 1),
        prev_log_id: id(prev),
        entries: (prev + 1..=prev + entries).map(entry).collect(),
        leader_commit: id(committed),
    }
}

fn peers(carrier: Arc<dyn Carrier>) -> Peers {
    let key = LogKey { group: GroupId(1), replica: ReplicaId(1) };
    Peers::new(
        key,
        carrier,
        Metrics::register(&Registry::new()).unwrap(),
        Outgoing::default(),
        Arc::default(),
    )
}

#[test]
fn an_entry_is_lost_if_it_was_acknowledged_to_this_leader() {
    let mut peers = peers(Arc::new(RecordingCarrier::default()));
    let (appends, heartbeats) = (peers.peer(2, Class::Append), peers.peer(2, Class::Control));
    let (vote, later) = (Vote::new_committed(1, 1), Vote::new_committed(2, 1));
    let missing = |index| id(index).unwrap();
    appends.acknowledged.lock().add(vote, id(5));
    heartbeats.acknowledged.lock().add(vote, id(3));
    assert_eq!(
        peers.peer(3, Class::Control).acknowledged.lock().lost(vote, missing(5)),
        None,
        "another replica"
    );
    assert_eq!(heartbeats.acknowledged.lock().lost(vote, missing(6)), None);
    assert_eq!(
        heartbeats.acknowledged.lock().lost(later, missing(5)),
        None,
        "acknowledged to an earlier leader"
    );
    assert_eq!(heartbeats.acknowledged.lock().lost(vote, missing(5)), id(5));
    assert_eq!(appends.acknowledged.lock().lost(vote, missing(5)), None, "reported only once");
    appends.acknowledged.lock().add(later, id(2));
    assert_eq!(appends.acknowledged.lock().lost(later, missing(2)), id(2));
}

#[tokio::test(start_paused = true)]
async fn a_follower_receives_commit_indexes_immediately_until_the_burst_is_used_up() {
    let carrier = Arc::new(RecordingCarrier::default());
    let mut peers = peers(carrier.clone());
    let mut peer = peers.peer(2, Class::Append);
    let (requests, input) = mpsc::channel(16);
    let option = RPCOption::new(Duration::from_secs(1));
    let mut answers = peer.stream_append(ReceiverStream::new(input), option).await.unwrap();
    let sent = || -> Vec<(u64, usize, u64)> {
        let index = |id: Option<RaftLogId>| id.map_or(0, |id| id.index);
        let sent = std::mem::take(&mut *carrier.0.lock());
        sent.iter().map(|a| (index(a.prev_log_id), a.entries.len(), index(a.leader_commit))).collect()
    };
    let last = u64::from(COMMIT_BURST) + 1;
    for index in 1..=last {
        requests.send(append(index, 1, index)).await.unwrap();
        assert_eq!(answers.next().await.unwrap().unwrap(), Ok(id(index + 1)));
        assert_eq!(sent(), [(index, 1, index)]);
    }
    // Send two entries, then the commit index for them, and then another entry.
    let next = last + 1;
    for request in [append(next, 2, next), append(next + 2, 0, next + 2), append(next + 2, 1, next + 2)] {
        requests.send(request).await.unwrap();
    }
    for last in [next + 2, next + 2, next + 3] {
        assert_eq!(
            answers.next().await.unwrap().unwrap(),
            Ok(id(last)),
            "every request is answered in order"
        );
    }
    assert_eq!(sent(), [(next, 2, last), (next + 2, 1, last)], "the commit index is deferred");
    let none = timeout(COMMIT_EVERY * 2, answers.next()).await;
    assert!(none.is_err(), "no request waits for this response");
    assert_eq!(sent(), [(next + 3, 0, next + 2)]);
    // Requests that contain only a commit index are answered once the newest commit index has been sent.
    let next = next + 3;
    requests.send(append(next, 0, next)).await.unwrap();
    requests.send(append(next, 0, next + 1)).await.unwrap();
    for _ in 0..2 {
        assert_eq!(answers.next().await.unwrap().unwrap(), Ok(id(next)));
    }
    assert_eq!(sent(), [(next, 0, next + 1)]);
    drop(requests);
    assert!(answers.next().await.is_none());
}

#[tokio::test(start_paused = true)]
async fn appends_wait_for_room_in_the_queue() {
    let carrier = Arc::new(CrowdedCarrier::default());
    let mut peers = peers(carrier.clone());
    let mut peer = peers.peer(2, Class::Append);
    let option = RPCOption::new(Duration::from_secs(1));
    let requests = stream::iter([append(1, 1, 0), append(2, 1, 0)]);
    let mut answers = peer.stream_append(requests, option).await.unwrap();
    for last in [2, 3] {
        assert!(timeout(RESPONSE_TIMEOUT * 2, answers.next()).await.is_err(), "there is no room");
        carrier.room.notify_one();
        assert_eq!(answers.next().await.unwrap().unwrap(), Ok(id(last)));
    }
    assert!(answers.next().await.is_none());
    assert_eq!(carrier.inner.0.lock().len(), 2);
}

#[test]
fn backoff_is_short_and_spread() {
    let waits: Vec<Duration> = (0..20).map(|attempt| backoff(1, attempt)).collect();
    assert!(waits.iter().all(|wait| (50..=480).contains(&wait.as_millis())), "{waits:?}");
    assert_ne!(waits[10..], (0..20).map(|attempt| backoff(2, attempt)).collect::<Vec<_>>()[10..]);
}

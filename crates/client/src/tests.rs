//! Tests the client with failing servers: which calls it retries, which it must not retry, and which errors it returns.

mod batches;
mod endpoints;
mod locks;
mod pipeline;
mod repetition;
mod snapshots;
mod tls;

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, TryStreamExt as _};
use rushkv_fake::{Act, Fake, closing_after, forward_from_unix, refusing, unconnectable};
use rushkv_protocol::error::{Error, MISSING_PARTITIONS, Reason, missing_partitions, to_status};
use tonic::Status;

use super::*;

fn client(endpoints: &str) -> Client {
    Client::builder()
        .endpoint(endpoints)
        .timeout(Duration::from_millis(1500))
        .connect_timeout(Duration::from_millis(300))
        .connections(1)
        .build()
        .unwrap()
}

fn status(reason: Reason) -> Status {
    to_status(&Error::new(reason, "server error"))
}

/// Starts a server that adds a leader hint with `address` to the response of every call for a single key.
async fn hinting_at(address: &str) -> Fake {
    let leader = address.to_string();
    let plan = Box::new(move |call, _| match call {
        "put" | "get" | "delete" => Act::HintLeader(leader.clone()),
        _ => Act::Work,
    });
    let fake = Fake::with(plan).await;
    fake.set_topology(4, &[address]);
    fake
}

/// Sends puts until the client contacts `leader` directly.
async fn wait_for_direct_calls(client: &Client, leader: &Fake) {
    let since = Instant::now();
    while leader.count("put") == 0 {
        assert!(since.elapsed() < Duration::from_secs(10), "the client never contacts the leader directly");
        client.put("k", "v").await.unwrap();
    }
}

#[tokio::test]
async fn calls_return_their_results() {
    let fake = Fake::start().await;
    let client = client(&fake.address);
    assert_eq!(client.get("k").await.unwrap(), None);
    assert_eq!(client.put("k", "v").await.unwrap().version, 1);
    assert_eq!(client.put_if("k", "w", Precondition::Version(1)).await.unwrap().version, 2);
    let conflict = client.put_if("k", "x", Precondition::Absent).await.unwrap_err();
    assert_eq!(conflict.reason, Reason::PreconditionFailed);
    assert_eq!(conflict.metadata["current_version"], "2");
    assert_eq!(conflict.metadata["endpoint"], fake.address);
    assert!(conflict.message.starts_with(&fake.address), "{conflict}");
    let record = client.get_stale("k").await.unwrap().unwrap();
    assert_eq!((&record.value[..], record.version), (&b"w"[..], 2));
    assert_eq!(record.ttl, None);
    let ttl = Duration::from_secs(9);
    let written = client.put_with("k", "x", PutOptions { ttl: Some(ttl), ..PutOptions::default() }).await;
    assert_eq!(written.unwrap().version, 3);
    assert_eq!(client.get("k").await.unwrap().unwrap().ttl, Some(ttl));
    assert!(client.touch("k", 2 * ttl).await.unwrap().existed);
    assert_eq!(client.get("k").await.unwrap().unwrap().ttl, Some(2 * ttl));
    assert!(!client.touch("none", ttl).await.unwrap().existed);
    assert_eq!(client.add("n", 5).await.unwrap().value, 5);
    let added = client.add("n", -7).await.unwrap();
    assert_eq!((added.value, added.version), (-2, 2));
    assert_eq!(client.add("k", 1).await.unwrap_err().reason, Reason::PreconditionFailed);
    assert!(client.exists("k").await.unwrap());
    assert!(client.delete_if("k", Precondition::Version(3)).await.unwrap().existed);
    assert!(!client.delete("k").await.unwrap().existed);
    assert_eq!(client.cluster_info().await.unwrap().cluster_name, "rushkv");
    assert_eq!(client.nodes().await.unwrap().len(), 1);
    assert_eq!(client.partitions().await.unwrap().len(), 2);
    assert_eq!(client.locate("k").await.unwrap().partition.unwrap().id, 0);
}

#[tokio::test]
async fn a_write_that_did_not_happen_is_retried() {
    for reason in [Reason::Unavailable, Reason::Overloaded, Reason::ShuttingDown] {
        let fake = Fake::with(Box::new(move |_, number| match number {
            0 | 1 => Act::Fail(status(reason)),
            _ => Act::Work,
        }))
        .await;
        assert_eq!(client(&fake.address).put("k", "v").await.unwrap().version, 1, "{reason:?}");
        assert_eq!(fake.calls().len(), 3);
    }
}

/// Returns a client whose writes can take effect at their first attempt, and which gives up after a second.
fn with_revision(client: Client) -> Client {
    let known = rushkv_protocol::rpc::KnownRevision { revision: 1, first_hash: 0, last_hash: u64::MAX };
    let rejection = known.write(rushkv_protocol::error::Error::new(Reason::RequestForgotten, ""));
    rushkv_protocol::safe_retries::Progress::new(0).fail(rejection, &client.inner.revisions);
    client.with_timeout(Duration::from_secs(1))
}

#[tokio::test]
async fn an_ambiguous_write_stays_unknown_if_no_attempt_is_answered() {
    // The last status is from a proxy and has no details, so the write may have happened.
    for status in [status(Reason::OutcomeUnknown), status(Reason::Internal), Status::unavailable("proxy")] {
        let fake = Fake::with(Box::new(move |_, _| Act::ExecuteThenFail(status.clone()))).await;
        fake.state.requests.are_recognized.store(true, Ordering::SeqCst);
        let error = with_revision(client(&fake.address)).put("k", "v").await.unwrap_err();
        assert_eq!(error.happened(), rushkv_protocol::error::Happened::Unknown, "{error:?}");
        assert_eq!(fake.state.records.lock()[&b"k"[..]].version, 1);
    }
}

#[tokio::test]
async fn a_refused_connection_leaves_a_write_undone() {
    let address = refusing();
    let error = client(&address).put("k", "v").await.unwrap_err();
    assert_eq!(error.reason, Reason::Unavailable, "{error:?}");
    assert!(error.message.contains(&address) && error.message.contains("refused"), "{error}");
}

#[tokio::test]
async fn a_refused_connection_sends_a_write_to_the_next_endpoint() {
    let fake = Fake::start().await;
    let client = client(&format!("{},{}", refusing(), fake.address));
    let start = Instant::now();
    assert_eq!(client.put("k", "v").await.unwrap().version, 1);
    assert!(start.elapsed() < Duration::from_secs(1));
    client.put("k", "v").await.unwrap();
    assert_eq!(fake.calls().len(), 2);
}

#[tokio::test]
async fn a_connection_that_never_opens_leaves_a_write_undone() {
    let (address, _fillers) = unconnectable().await;
    let error = client(&address).put("k", "v").await.unwrap_err();
    assert_eq!(error.happened(), rushkv_protocol::error::Happened::No, "{error:?}");

    let fake = Fake::start().await;
    let client = client(&format!("{address},{}", fake.address));
    let writes = (0..20).map(|n| client.put(format!("k{n}"), "v"));
    for written in futures_util::future::join_all(writes).await {
        assert_eq!(written.unwrap().version, 1, "including the writes that waited for the connection");
    }
}

#[tokio::test]
async fn a_connection_closed_after_sending_leaves_a_write_unknown() {
    // The connection preface and the settings take about 60 bytes, and the headers about 150. After 300 bytes, part of
    // the value has therefore been sent.
    let (address, _) = closing_after(300).await;
    let error = with_revision(client(&address)).put("k", vec![7; 4096]).await.unwrap_err();
    assert_eq!(error.reason, Reason::OutcomeUnknown, "{error:?}");
    assert!(error.message.contains(&address), "{error}");
}

#[tokio::test]
async fn a_read_is_retried_if_its_connection_closes() {
    let (address, connections) = closing_after(100).await;
    let fake = Fake::start().await;
    fake.put("k", "v");
    let client = client(&format!("{address},{}", fake.address));
    assert!(client.exists("k").await.unwrap());
    assert!(connections.load(Ordering::SeqCst) > 0);
}

#[tokio::test]
async fn without_a_response_writes_are_unknown_and_reads_time_out() {
    let fake = Fake::with(Box::new(|_, _| Act::Hang)).await;
    let client = with_revision(client(&fake.address));
    let start = Instant::now();
    assert_eq!(client.put("k", "v").await.unwrap_err().reason, Reason::OutcomeUnknown);
    assert_eq!(client.get("k").await.unwrap_err().reason, Reason::DeadlineExceeded);
    assert!(start.elapsed() < Duration::from_secs(10), "{:?}", start.elapsed());
    assert_eq!(fake.calls().iter().filter(|call| **call == "put").count(), 1);
}

#[tokio::test]
async fn a_read_is_retried_if_an_endpoint_does_not_respond() {
    let silent = Fake::with(Box::new(|_, _| Act::Hang)).await;
    let fake = Fake::start().await;
    fake.put("k", "v");
    let client = client(&format!("{},{}", silent.address, fake.address));
    assert!(client.exists("k").await.unwrap());
    assert_eq!(silent.calls(), ["get"]);
}

#[tokio::test]
async fn the_client_reconnects_to_a_restarted_server() {
    let process = tokio::runtime::Runtime::new().unwrap();
    let first = process.spawn(Fake::start()).await.unwrap();
    let address = first.address.clone();
    let client = client(&address);
    client.put("k", "v").await.unwrap();
    drop(first);
    let shut_down = move || process.shutdown_timeout(Duration::from_secs(5));
    tokio::task::spawn_blocking(shut_down).await.unwrap();
    // Give the client time to detect that the connection is closed.
    tokio::time::sleep(Duration::from_millis(50)).await;
    let error = client.put("k", "v").await.unwrap_err();
    assert_eq!(
        error.reason,
        Reason::Unavailable,
        "the closed connection should be detected before the write: {error:?}"
    );
    let _second = Fake::start_at(&address).await;
    assert_eq!(client.put("k", "v").await.unwrap().version, 1);
}

#[tokio::test]
async fn limits_are_checked_before_sending() {
    let client = client(&refusing());
    for (key, value, reason) in [
        (0, 0, Reason::InvalidArgument),
        (limits::KEY_BYTES_MAX + 1, 0, Reason::TooLarge),
        (1, limits::VALUE_BYTES_MAX + 1, Reason::TooLarge),
    ] {
        let error = client.put(vec![b'k'; key], vec![0; value]).await.unwrap_err();
        assert_eq!(error.reason, reason);
    }
    let many = vec![Write::put("k", "v"); limits::BATCH_OPERATIONS_MAX + 1];
    assert_eq!(client.batch_write(&many).await.unwrap_err().reason, Reason::TooLarge);
    let touch = Write::touch("k", Duration::from_secs(1));
    let touches = vec![touch; limits::BATCH_TOUCHES_MAX + 1];
    assert_eq!(client.batch_write(&touches).await.unwrap_err().reason, Reason::TooLarge);
}

#[tokio::test]
async fn a_scan_continues_after_a_broken_stream() {
    // The first four streams break after their first message.
    let broken = Fake::with(Box::new(|call, number| match (call, number) {
        ("scan", 0..4) => Act::Fail(Status::unavailable("lost")),
        _ => Act::Work,
    }))
    .await;
    for n in 0..20 {
        broken.put(&format!("k{n:02}"), "v");
    }
    let client = client(&broken.address);
    let keys = |records: Vec<Record>| -> Vec<String> {
        records.iter().map(|record| String::from_utf8(record.key.to_vec()).unwrap()).collect()
    };
    let all: Vec<String> = (0..20).map(|n| format!("k{n:02}")).collect();
    let found: Vec<Record> = client.scan(ScanOptions::all()).try_collect().await.unwrap();
    assert_eq!(keys(found), all);
    assert_eq!(broken.calls().len(), 5);

    let limited: Vec<Record> = client.scan(ScanOptions::prefix("k1").limit(7)).try_collect().await.unwrap();
    assert_eq!(keys(limited), all[10..17]);
    let reverse = ScanOptions { reverse: true, keys_only: true, ..ScanOptions::all() };
    let found: Vec<Record> = client.scan(reverse).try_collect().await.unwrap();
    assert!(found.iter().all(|record| record.value.is_empty()));
    assert_eq!(keys(found), all.into_iter().rev().collect::<Vec<_>>());
    let none: Vec<Record> = client.scan(ScanOptions::prefix("x")).try_collect().await.unwrap();
    assert!(none.is_empty());
}

#[tokio::test]
async fn a_scan_leaves_a_node_that_hangs_before_it_opens_the_stream() {
    let hanging = Fake::with(Box::new(|call, _| if call == "scan" { Act::Hang } else { Act::Work })).await;
    let other = Fake::start().await;
    other.put("k", "v");
    let client = client(&format!("{},{}", hanging.address, other.address));
    let found: Vec<Record> = client.scan(ScanOptions::all()).try_collect().await.unwrap();
    assert_eq!((found.len(), hanging.count("scan")), (1, 1));
}

#[tokio::test]
async fn a_limit_holds_across_broken_streams() {
    let fake = Fake::with(Box::new(|call, number| match (call, number) {
        ("scan", 0) => Act::Fail(Status::unavailable("lost")),
        _ => Act::Work,
    }))
    .await;
    for n in 0..20 {
        fake.put(&format!("k{n:02}"), "v");
    }
    let found: Vec<Record> =
        client(&fake.address).scan(ScanOptions::all().limit(5)).try_collect().await.unwrap();
    assert_eq!(found.len(), 5);
    assert_eq!(found[4].key, "k04");
}

#[tokio::test]
async fn a_scan_ends_with_a_permanent_error() {
    let fake = Fake::with(Box::new(|_, _| Act::Fail(status(Reason::ReplicaCorrupted)))).await;
    let scan = client(&fake.address).scan(ScanOptions::all());
    let items: Vec<_> = scan.collect().await;
    assert_eq!(items.len(), 1);
    assert_eq!(items[0].as_ref().unwrap_err().reason, Reason::ReplicaCorrupted);
}

#[tokio::test]
async fn a_stale_scan_returns_all_other_records_before_it_reports_missing_partitions() {
    for limit in [None, Some(20)] {
        // The first two streams fail after their first message.
        let fake = Fake::with(Box::new(|_, number| match number {
            0 => Act::Fail(to_status(&missing_partitions(&[7, 2]))),
            1 => Act::Fail(to_status(&missing_partitions(&[4]))),
            _ => Act::Work,
        }))
        .await;
        for n in 0..20 {
            fake.put(&format!("k{n:02}"), "v");
        }
        let options = ScanOptions { stale: true, limit, ..ScanOptions::all() };
        let mut items: Vec<_> = client(&fake.address).scan(options).collect().await;
        let error = items.pop().unwrap().unwrap_err();
        assert_eq!((error.reason, &*error.metadata[MISSING_PARTITIONS]), (Reason::Unavailable, "7,2,4"));
        assert!(error.message.contains("no replica of p7, p2, p4 can"), "{error}");
        assert!(items.len() == 20 && items.iter().all(Result::is_ok), "{limit:?}: {items:?}");
    }
}

#[tokio::test]
async fn a_stale_scan_reads_missing_partitions_through_other_endpoints() {
    let isolated = Fake::with(Box::new(|_, _| Act::Fail(to_status(&missing_partitions(&[2]))))).await;
    let other = Fake::start().await;
    for n in 0..20 {
        isolated.put(&format!("k{n:02}"), "v");
        other.put(&format!("k{n:02}"), "v");
    }
    let client = client(&format!("{},{}", isolated.address, other.address));
    let options = ScanOptions { stale: true, ..ScanOptions::all() };
    let found: Vec<Record> = client.scan(options).try_collect().await.unwrap();
    assert_eq!((found.len(), isolated.calls().len(), other.calls().len()), (20, 1, 1));
}

#[tokio::test]
async fn calls_go_directly_to_the_leader_after_a_hint() {
    let leader = Fake::start().await;
    let first = hinting_at(&leader.address).await;
    let client = client(&first.address);
    wait_for_direct_calls(&client, &leader).await;
    assert_eq!(first.count("watch_topology"), 1, "the table was fetched once");
    let before = first.calls().len();
    client.delete("k").await.unwrap();
    client.put_if("k", "v", Precondition::Absent).await.unwrap();
    client.put_if("k", "v", Precondition::Absent).await.unwrap_err();
    assert!(client.exists("k").await.unwrap());
    assert_eq!(first.calls().len(), before, "calls for the leader should not be sent to this node");
    client.get_stale("k").await.unwrap();
    assert_eq!(first.calls().len(), before + 1, "stale reads can go to any node");
    for stale in [false, true] {
        let _: Vec<Record> =
            client.scan(ScanOptions { stale, ..ScanOptions::prefix("k") }).try_collect().await.unwrap();
        assert_eq!((leader.count("scan"), first.count("scan")), (1, usize::from(stale)));
    }
}

#[tokio::test]
async fn a_client_of_a_unix_socket_makes_all_calls_through_it() {
    let leader = Fake::start().await;
    let node = hinting_at(&leader.address).await;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("admin.sock");
    let endpoint = format!("unix:{}", path.display());
    let client = client(&endpoint);
    let error = client.put("k", "v").await.unwrap_err();
    assert_eq!(error.reason, Reason::Unavailable, "{error:?}");
    assert!(error.message.starts_with(&endpoint) && error.message.contains("No such file"), "{error}");
    forward_from_unix(&path, &node.address);
    for _ in 0..100 {
        client.put("k", "v").await.unwrap();
    }
    assert_eq!((node.count("watch_topology"), leader.calls().len()), (0, 0), "{:?}", node.calls());
}

#[test]
fn tokens_need_tls_or_a_unix_socket() {
    let digits = "00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff";
    let token = format!("rushkv-token-{digits}");
    let builder = |endpoint: &str| Client::builder().endpoint(endpoint).token(&token);
    let error = builder("db1:8080").build().unwrap_err();
    assert!(error.message.contains("can't be sent to db1:8080 without TLS; use the URL"), "{error}");
    let client = builder("unix:/run/rushkv/rushkv.sock").build().unwrap();
    let endpoint = client.inner.pool.fallback();
    for text in [format!("{:?}", builder("db1:8080")), format!("{client:?} {endpoint:?}")] {
        assert!(!text.contains(digits), "{text}");
    }
    for misplaced in [token.clone(), format!("{token}@db1:8080"), format!("rushkv://{token}!@db1:8080")] {
        let builder = Client::builder().endpoint(&misplaced);
        assert!(!format!("{builder:?}").contains(digits), "{builder:?}");
        let error = builder.build().unwrap_err();
        assert!(error.reason == Reason::InvalidArgument && !error.message.contains(digits), "{error}");
    }
}

#[tokio::test]
async fn a_new_leader_is_found_with_one_hint() {
    let second = Fake::start().await;
    let leader = hinting_at(&second.address).await;
    let first = hinting_at(&leader.address).await;
    let client = client(&first.address);
    wait_for_direct_calls(&client, &leader).await;
    wait_for_direct_calls(&client, &second).await;
    // The old leader forwards puts until the connection to the new one is open.
    let before = leader.count("put");
    client.put("k", "v").await.unwrap();
    assert_eq!((leader.count("put"), second.count("put")), (before, 2));
    assert_eq!(first.count("watch_topology") + leader.count("watch_topology"), 1);
}

#[tokio::test]
async fn failed_preconditions_contain_hints_too() {
    let leader = Fake::start().await;
    let first = hinting_at(&leader.address).await;
    first.put("k", "v");
    let client = client(&first.address);
    let since = Instant::now();
    while leader.count("put") == 0 {
        assert!(since.elapsed() < Duration::from_secs(10), "the client never contacts the leader directly");
        let _ = client.put_if("k", "v", Precondition::Absent).await;
    }
}

#[tokio::test]
async fn calls_use_other_nodes_if_the_leader_is_down() {
    let dead = refusing();
    let first = hinting_at(&dead).await;
    let client = client(&first.address);
    let since = Instant::now();
    while first.count("watch_topology") == 0 {
        assert!(since.elapsed() < Duration::from_secs(10), "the client did not fetch the routing table");
        client.put("k", "v").await.unwrap();
    }
    let start = Instant::now();
    for _ in 0..200 {
        client.put("k", "v").await.unwrap();
    }
    assert!(start.elapsed() < Duration::from_secs(3), "{:?}", start.elapsed());
}

#[tokio::test]
async fn invalid_requests_do_not_change_the_known_leader() {
    let refused = status(Reason::TooLarge);
    let leader = Fake::with(Box::new(move |_, number| match number {
        0 => Act::Work,
        _ => Act::Fail(refused.clone()),
    }))
    .await;
    let first = hinting_at(&leader.address).await;
    let client = client(&first.address);
    wait_for_direct_calls(&client, &leader).await;
    let before = first.calls().len();
    for _ in 0..3 {
        client.put("k", "w").await.unwrap_err();
    }
    assert_eq!(first.calls().len(), before);
}

#[tokio::test]
async fn cluster_info_comes_from_a_member_if_possible() {
    let (removed, member) = (Fake::start().await, Fake::start().await);
    removed.state.is_removed.store(true, Ordering::SeqCst);
    let both = client(&format!("{},{}", removed.address, member.address));
    assert!(rushkv_protocol::removed(&both.cluster_info().await.unwrap()).is_none());
    both.nodes().await.unwrap();
    assert_eq!(
        (removed.count("overview"), member.count("overview")),
        (0, 1),
        "later calls should go to the member, too"
    );
    // If no member is reachable, the client returns the removed node's response.
    for others in [String::new(), format!(",{}", refusing())] {
        let client = client(&format!("{}{others}", removed.address));
        let since = Instant::now();
        assert!(rushkv_protocol::removed(&client.cluster_info().await.unwrap()).is_some());
        assert!(since.elapsed() < Duration::from_secs(10));
    }
}

#[tokio::test]
async fn failed_fetches_of_the_routing_table_are_limited() {
    let first = hinting_at("127.0.0.1:1").await;
    *first.state.topology.lock() = Some(rushkv_protocol::proto::v1::Topology::default());
    let client = client(&first.address);
    let since = Instant::now();
    for _ in 0..200 {
        client.put("k", "v").await.unwrap();
    }
    // There are at least 500 ms between two fetches.
    let (fetches, intervals) = (first.count("watch_topology"), since.elapsed().as_millis() / 500);
    assert!(fetches as u128 <= 1 + intervals, "{fetches} fetches in {intervals} intervals of 500 ms");
}

#[tokio::test]
async fn unreachable_after_limits_the_time_without_any_response() {
    let two = format!("{},{}", refusing(), refusing());
    let impatient = Client::builder()
        .endpoint(&two)
        .timeout(Duration::from_secs(30))
        .unreachable_after(Duration::from_millis(300))
        .build()
        .unwrap();
    let start = Instant::now();
    for error in [impatient.put("k", "v").await.map(drop), impatient.get("k").await.map(drop)] {
        assert_eq!(error.unwrap_err().reason, Reason::Unavailable);
    }
    assert!(start.elapsed() < Duration::from_secs(5), "{:?}", start.elapsed());

    // If a server responds, temporary errors are retried until the timeout.
    let fake = Fake::with(Box::new(|_, number| match number {
        0..8 => Act::Fail(status(Reason::Unavailable)),
        _ => Act::Work,
    }))
    .await;
    let patient =
        Client::builder().endpoint(&fake.address).unreachable_after(Duration::ZERO).build().unwrap();
    patient.put("k", "v").await.unwrap();
    assert_eq!(fake.count("put"), 9);
}

//! Tests that a snapshot is renewed while the application has it, and no longer.

use rushkv_protocol::limits::SNAPSHOT_IDLE_MAX;

use super::*;

/// Lets a third of the time pass for which a node keeps a snapshot without a read.
async fn skip_time() {
    tokio::task::yield_now().await;
    tokio::time::pause();
    tokio::time::advance(SNAPSHOT_IDLE_MAX / 3).await;
    tokio::time::resume();
}

async fn expect_renewal(fake: &Fake) {
    let before = fake.count("get");
    skip_time().await;
    let since = Instant::now();
    while fake.count("get") == before {
        assert!(since.elapsed() < Duration::from_secs(60), "the snapshot is not renewed");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test]
async fn the_owner_renews_a_snapshot_until_it_hands_it_over() {
    let fake = Fake::start().await;
    let client = client(&fake.address).with_timeout(Duration::from_secs(60));
    let snapshot = client.snapshot([Keys::default()]).await.unwrap();
    expect_renewal(&fake).await;
    snapshot.into_id();
    skip_time().await;
    client.put("k", "v").await.unwrap();
    assert_eq!(fake.count("get"), 1);
}

#[tokio::test]
async fn a_scan_that_pauses_renews_the_snapshot_of_another_client() {
    let fake = Fake::start().await;
    fake.put("k", "v");
    let client = client(&fake.address).with_timeout(Duration::from_secs(60));
    let mut records = client.snapshot_with_id("id").unwrap().scan(ScanOptions::all());
    records.try_next().await.unwrap();
    expect_renewal(&fake).await;
}

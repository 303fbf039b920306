//! Simulates power losses of a real daemon on ext4. After each, every acknowledged write must be there, no write may
//! have been applied twice, and the versions must be correct. Also tests a full disk.
//!
//! Needs root, loop devices and ext4. `RUSHKV_POWER_CUTS` sets the number of power losses per engine (default 20).

use std::time::Duration;

use rushkv::error::{Happened, Reason, from_status};
use rushkv::proto::v1::kv_client::KvClient;
use rushkv::proto::v1::{DeleteRequest, GetRequest, PutRequest};
use rushkv_testkit::faulty_disk::FaultyDisk;
use rushkv_testkit::load::Load;
use rushkv_testkit::process::Daemon;

fn cuts() -> u64 {
    std::env::var("RUSHKV_POWER_CUTS").map_or(20, |cuts| cuts.parse().expect("RUSHKV_POWER_CUTS is a number"))
}

async fn lose_power_repeatedly(engine: &'static str) {
    let mut disk = FaultyDisk::new(1024);
    let logs = tempfile::tempdir().unwrap();
    let mut daemon = Daemon::new(&disk.path().join("data"), engine).log_to(&logs.path().join("log"));
    let mut load = Load::new("power", 16);
    let mut random: u64 = 0x9e37_79b9_7f4a_7c15;
    daemon.start();
    daemon.wait_until_serving().await;
    for round in 0..cuts() {
        load.run_on(&[daemon.channel()]);
        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(round);
        load.advance(1).await;
        tokio::time::sleep(Duration::from_millis((random >> 33) % 500)).await;
        disk.cut();
        // After a failed write, the daemon can't know what is on the disk, so it must exit.
        let code = daemon.wait_for_exit(Duration::from_secs(30));
        assert_ne!(code, Some(0), "the exit code must report the failed disk:\n{}", daemon.log());
        load.stop().await;
        disk.remount();
        daemon.start();
        daemon.wait_until_serving().await;
        load.verify(&[daemon.channel()]).await;
    }
    assert_eq!(daemon.stop(), Some(0), "{}", daemon.log());
    println!("{engine}: {} power losses, {} writes acknowledged and found", cuts(), load.acknowledged());
}

#[tokio::test(flavor = "multi_thread")]
async fn power_lost_under_load_on_fjall() {
    lose_power_repeatedly("fjall").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn power_lost_under_load_on_sled() {
    lose_power_repeatedly("sled").await;
}

/// Fills a small disk with puts until they are rejected. Deletes and reads must still work, before and after a restart,
/// and all acknowledged writes must be there.
async fn fill(engine: &'static str) {
    let disk = FaultyDisk::new(1024);
    let logs = tempfile::tempdir().unwrap();
    let mut daemon = Daemon::new(&disk.path().join("data"), engine)
        .log_to(&logs.path().join("log"))
        .env("RUSHKV__STORAGE__DISK_RESERVE", "256MiB");
    daemon.start();
    daemon.wait_until_serving().await;
    let mut client = KvClient::new(daemon.channel());
    // fjall compresses large values.
    let value: bytes::Bytes = (0..256).flat_map(crate::backup_long::value).copied().collect();
    let mut written = 0u64;
    let refusal = loop {
        let key = format!("k{written}").into();
        match client.put(PutRequest { key, value: value.clone(), ..Default::default() }).await {
            Ok(_) => written += 1,
            Err(status) => break from_status(&status, Happened::Unknown),
        }
        assert!(written < 10_000, "puts still succeed although the disk must be full");
    };
    assert_eq!(refusal.reason, Reason::DiskLow, "{refusal:?}\n{}", daemon.log());
    assert!(refusal.message.contains("storage.disk_reserve"), "{refusal}");
    assert!(written > 100, "rejected after only {written} writes");
    for restarted in [false, true] {
        if restarted {
            assert_eq!(daemon.stop(), Some(0), "{}", daemon.log());
            daemon.start();
            // The node reports that it is not ready, but it must serve reads and deletes.
            daemon.wait_until_serving().await;
        }
        let mut client = KvClient::new(daemon.channel());
        for at in [0, written / 2, written - 2] {
            let key = format!("k{at}").into();
            let record =
                client.get(GetRequest { key, ..Default::default() }).await.unwrap().into_inner().record;
            assert_eq!(record.map(|record| record.value), Some(value.clone()), "k{at}");
        }
        let key = format!("k{}", written - 1 - u64::from(restarted)).into();
        let deleted = client.delete(DeleteRequest { key, ..Default::default() }).await.unwrap().into_inner();
        assert!(deleted.existed || restarted);
    }
    assert_eq!(daemon.stop(), Some(0), "{}", daemon.log());
    assert!(!daemon.log().contains("panicked"), "{}", daemon.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_disk_refuses_puts_on_fjall() {
    fill("fjall").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_disk_refuses_puts_on_sled() {
    fill("sled").await;
}

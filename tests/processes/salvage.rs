//! Tests `rushkv salvage` on the data directory of a real node.

use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Command;

use rushkv::proto::v1::kv_client::KvClient;
use rushkv::proto::v1::{DeleteRequest, PutRequest};
use rushkv_client::{Client, Txn, Write};
use rushkv_testkit::cluster::WAIT_MAX;
use rushkv_testkit::process::Daemon;
use rushkv_testkit::tools::parts;

type Records = BTreeMap<String, String>;

/// Starts a node, and writes records. Some of them are then replaced or deleted.
async fn fill(data_dir: &Path, engine: &'static str) -> (Daemon, Records) {
    let (mut daemon, mut records) = (Daemon::new(data_dir, engine), Records::new());
    daemon.start();
    daemon.wait_until_serving().await;
    let mut client = KvClient::new(daemon.channel());
    for (at, word) in (0..30).map(|at| (at, "first")).chain((0..5).map(|at| (at, "second"))) {
        let (key, value) = (format!("k{at}"), format!("{word} value of {at}."));
        records.insert(key.clone(), value.clone());
        client.put(PutRequest { key: key.into(), value: value.into(), ..Default::default() }).await.unwrap();
    }
    records.remove("k9");
    client.delete(DeleteRequest { key: "k9".into(), ..Default::default() }).await.unwrap();
    (daemon, records)
}

fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        match path.is_dir() {
            true => found.extend(files(&path)),
            // The socket can't be read.
            false => found.extend(fs::read(&path).ok().map(|content| (path, content))),
        }
    }
    found
}

/// Flips a bit wherever the text is stored in the directory.
fn flip(dir: &Path, text: &str) {
    let mut flipped = 0;
    for (path, mut content) in files(dir) {
        // A journal is mostly zeros.
        let written = content.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
        if let Some(at) = content[..written].windows(text.len()).position(|window| window == text.as_bytes())
        {
            content[at] ^= 1;
            fs::write(path, content).unwrap();
            flipped += 1;
        }
    }
    assert!(flipped > 0, "{text} is not in {}", dir.display());
}

/// Returns the exit code, the saved records and the messages. Checks that no file changes or is left behind.
fn salvage(data_dir: &Path) -> (i32, Records, String) {
    let (before, scratch) = (files(data_dir), tempfile::tempdir().unwrap());
    let mut command = Command::new(rushkv_testkit::program("rushkv"));
    let (exit, out, err) =
        parts(command.arg("salvage").arg(data_dir).arg("--temp-dir").arg(scratch.path()).output().unwrap());
    assert!(exit == 1 || files(data_dir) == before, "the files have changed");
    assert_eq!(fs::read_dir(scratch.path()).unwrap().count(), 0);
    let record = |line: &str| {
        let json: serde_json::Value = serde_json::from_str(line).unwrap();
        (json["key"].as_str().unwrap().to_string(), json["value"].as_str().unwrap().to_string())
    };
    (exit, out.lines().map(record).collect(), err)
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_that_are_only_in_the_log_are_saved() {
    for engine in ["fjall", "sled"] {
        let dir = tempfile::tempdir().unwrap();
        let (mut daemon, records) = fill(&dir.path().join("data"), engine).await;
        let (exit, _, err) = salvage(&daemon.data_dir);
        assert!(exit == 1 && err.contains("in use"), "the node is running: {err}");
        daemon.kill();
        fs::remove_file(daemon.data_dir.join("VERSION")).unwrap();
        let (exit, saved, err) = salvage(&daemon.data_dir);
        assert_eq!((exit, saved), (0, records), "{engine}: {err}");
    }
}

/// A transaction is acknowledged as soon as one partition has its decision. The others store their writes later.
#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_that_has_just_committed_is_saved_whole() {
    let dir = tempfile::tempdir().unwrap();
    let mut daemon = Daemon::new(&dir.path().join("data"), "fjall").env("RUSHKV__CLUSTER__PARTITIONS", "4");
    daemon.start();
    daemon.wait_until_serving().await;
    let client = Client::connect(&daemon.address()).unwrap().with_timeout(WAIT_MAX);
    let keys = |numbers: Range<u32>| numbers.map(|number| format!("k{number}"));
    for key in keys(0..12) {
        client.put(key, "old").await.unwrap();
    }

    let deletes = keys(0..6).map(Write::delete);
    let puts = keys(6..18).map(|key| Write::put(key, "new"));
    client.txn(deletes.chain(puts).fold(Txn::default(), Txn::then)).await.unwrap();
    daemon.kill();
    let (exit, saved, err) = salvage(&daemon.data_dir);
    assert_eq!((exit, saved), (0, keys(6..18).map(|key| (key, "new".into())).collect()), "{err}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_key_is_named_and_its_older_value_is_not_saved() {
    let dir = tempfile::tempdir().unwrap();
    let (mut daemon, mut records) = fill(&dir.path().join("data"), "fjall").await;
    assert_eq!(daemon.stop(), Some(0));
    flip(&daemon.data_dir.join("engine"), &records.remove("k3").unwrap());
    let (exit, saved, err) = salvage(&daemon.data_dir);
    assert_eq!((exit, saved), (3, records), "{err}");
    assert!(err.contains(r#"lost key "k3""#), "{err}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_start_on_sled_leaves_the_records_after_a_flipped_bit_to_be_saved() {
    let dir = tempfile::tempdir().unwrap();
    let (mut daemon, records) = fill(&dir.path().join("data"), "sled").await;
    assert_eq!(daemon.stop(), Some(0));
    let engine = daemon.data_dir.join("engine");
    flip(&engine, &records["k3"]);
    let before = files(&engine);
    daemon.start();
    assert_ne!(daemon.wait_for_exit(WAIT_MAX), Some(0));
    assert!(daemon.log().contains("has a wrong checksum") && files(&engine) == before, "{}", daemon.log());
    let (exit, saved, err) = salvage(&daemon.data_dir);
    assert!(saved.iter().all(|(key, value)| records.get(key) == Some(value)), "{saved:?}");
    // The bit may be in a copy that sled has replaced. Otherwise it costs one leaf.
    assert_eq!(exit, if saved == records { 0 } else { 3 }, "{err}");
    assert!(saved.len() + 16 >= records.len(), "{err}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_corrupted_log_matters_only_after_a_crash() {
    for is_clean in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let (mut daemon, records) = fill(&dir.path().join("data"), "fjall").await;
        match is_clean {
            true => assert_eq!(daemon.stop(), Some(0)),
            false => daemon.kill(),
        }
        flip(&daemon.data_dir.join("wal"), &records["k20"]);
        let (exit, saved, err) = salvage(&daemon.data_dir);
        match is_clean {
            true => assert_eq!((exit, saved), (0, records), "{err}"),
            false => assert!(exit == 3 && err.contains("is corrupted at offset"), "{err}"),
        }
    }
}

/// The log alone can't tell this from a torn write.
#[tokio::test(flavor = "multi_thread")]
async fn without_the_mark_of_the_engine_a_corrupted_log_also_matters_after_a_clean_stop() {
    let dir = tempfile::tempdir().unwrap();
    let (mut daemon, records) = fill(&dir.path().join("data"), "fjall").await;
    assert_eq!(daemon.stop(), Some(0));
    fs::remove_file(daemon.data_dir.join("engine/checkpoint.rushkv")).unwrap();
    let (exit, saved, err) = salvage(&daemon.data_dir);
    assert_eq!((exit, &saved), (0, &records), "{err}");

    for part in ["engine", "wal"] {
        flip(&daemon.data_dir.join(part), &records["k20"]);
    }
    let (exit, _, err) = salvage(&daemon.data_dir);
    assert_eq!(exit, 3, "{err}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_corrupted_last_batch_of_the_log_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let (mut daemon, _) = fill(&dir.path().join("data"), "fjall").await;
    let put = PutRequest { key: "k1".into(), value: "the last write".into(), ..Default::default() };
    KvClient::new(daemon.channel()).put(put).await.unwrap();
    daemon.kill();
    flip(&daemon.data_dir.join("wal"), "the last write");
    let (exit, _, err) = salvage(&daemon.data_dir);
    assert!(exit == 3 && err.contains("can't be applied completely"), "{err}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_node_notices_that_the_end_of_its_log_is_lost() {
    let dir = tempfile::tempdir().unwrap();
    let (mut daemon, _) = fill(&dir.path().join("data"), "fjall").await;
    let mut client = KvClient::new(daemon.channel());
    for at in 0..20 {
        let value = format!("late value of {at}.");
        client.put(PutRequest { key: "k1".into(), value: value.into(), ..Default::default() }).await.unwrap();
    }
    daemon.kill();
    for (path, mut content) in files(&daemon.data_dir.join("wal")) {
        if let Some(at) = content.windows(16).position(|window| window == b"late value of 5.") {
            content[at..].fill(0);
            fs::write(path, content).unwrap();
        }
    }
    // The first start removes the broken batch. That must hide nothing.
    for _ in 0..2 {
        let (exit, saved, err) = salvage(&daemon.data_dir);
        assert!(exit == 3 && saved.contains_key("k29"), "{err}");
        let log = super::bad_input::expect_startup_error(&mut daemon);
        assert!(log.contains("the log is incomplete"), "{log}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_chosen_partition_must_be_on_the_node() {
    let dir = tempfile::tempdir().unwrap();
    let (mut daemon, _) = fill(&dir.path().join("data"), "fjall").await;
    daemon.kill();
    for (chosen, expected) in [("p0", 0), ("0,99", 1)] {
        let mut command = Command::new(rushkv_testkit::program("rushkv"));
        command.arg("salvage").arg(&daemon.data_dir).arg("--temp-dir").arg(dir.path());
        let (exit, _, err) = parts(command.args(["--partition", chosen]).output().unwrap());
        assert_eq!(exit, expected, "{chosen}: {err}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_corrupted_checkpoint_file_refuses_the_start_before_sled_is_opened() {
    let dir = tempfile::tempdir().unwrap();
    let (mut daemon, records) = fill(&dir.path().join("data"), "sled").await;
    assert_eq!(daemon.stop(), Some(0));
    fs::write(daemon.data_dir.join("checkpoint"), "corrupted").unwrap();
    let before = files(&daemon.data_dir.join("engine"));
    daemon.start();
    assert_ne!(daemon.wait_for_exit(WAIT_MAX), Some(0));
    assert!(files(&daemon.data_dir.join("engine")) == before, "{}", daemon.log());
    let (exit, saved, err) = salvage(&daemon.data_dir);
    assert_eq!((exit, saved), (0, records), "{err}");
}

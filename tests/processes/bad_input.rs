//! Starts the daemon with damaged or foreign data directories, and sends garbage to its gRPC port. The daemon must
//! reject both without a panic and without losing data. Its error messages must name the problem and contain a hint.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rushkv::error::{Happened, Reason, from_status};
use rushkv::proto::v1::kv_client::KvClient;
use rushkv::proto::v1::{GetRequest, PutRequest};
use rushkv_testkit::process::Daemon;

const RECORDS: u64 = 200;

/// Writes some records and kills the daemon, so that the records are only in the write-ahead log.
async fn write_and_kill(daemon: &mut Daemon) {
    daemon.start();
    daemon.wait_until_serving().await;
    let mut client = KvClient::new(daemon.channel());
    for at in 0..RECORDS {
        let key = format!("k{at}").into();
        let value = format!("value {at}").into();
        client.put(PutRequest { key, value, ..Default::default() }).await.unwrap();
    }
    daemon.kill();
}

async fn verify_records(daemon: &mut Daemon) {
    daemon.start();
    daemon.wait_until_serving().await;
    let mut client = KvClient::new(daemon.channel());
    for at in 0..RECORDS {
        let key = format!("k{at}").into();
        let record = client.get(GetRequest { key, ..Default::default() }).await.unwrap().into_inner().record;
        assert_eq!(record.expect("the record exists").value, format!("value {at}"));
    }
}

/// Starts the daemon, which must exit with an error code and without a panic. Returns its log output.
pub fn expect_startup_error(daemon: &mut Daemon) -> String {
    let before = daemon.log().len();
    daemon.start();
    let code = daemon.wait_for_exit(Duration::from_secs(30));
    let log = daemon.log()[before..].to_string();
    assert!(matches!(code, Some(1 | 78)), "{code:?}:\n{log}");
    assert!(!log.contains("panicked"), "{log}");
    log
}

/// Returns the segment files of the write-ahead log, sorted by name.
fn segments(data_dir: &Path) -> Vec<PathBuf> {
    let mut files: Vec<PathBuf> =
        fs::read_dir(data_dir.join("wal")).unwrap().map(|entry| entry.unwrap().path()).collect();
    files.sort();
    files
}

/// Returns the file that contains `needle`, and the offset of the match.
fn find(files: &[PathBuf], needle: &[u8]) -> (PathBuf, usize) {
    for file in files {
        let content = fs::read(file).unwrap();
        if let Some(at) = content.windows(needle.len()).position(|window| window == needle) {
            return (file.clone(), at);
        }
    }
    panic!("{} is in no segment", needle.escape_ascii());
}

#[tokio::test(flavor = "multi_thread")]
async fn flipped_bit_in_the_log_is_detected() {
    let dir = tempfile::tempdir().unwrap();
    let mut daemon = Daemon::new(&dir.path().join("data"), "fjall");
    write_and_kill(&mut daemon).await;
    let (file, at) = find(&segments(&daemon.data_dir), b"value 77");
    let mut content = fs::read(&file).unwrap();
    content[at] ^= 4;
    fs::write(&file, &content).unwrap();
    for _ in 0..2 {
        let log = expect_startup_error(&mut daemon);
        assert!(log.contains("corrupted at offset"), "{log}");
        assert!(log.contains(file.file_name().unwrap().to_str().unwrap()), "{log}");
        assert!(log.contains("rushkv salvage"), "{log}");
    }
    // The failed starts must not have changed anything: once the bit is restored, all records must be readable.
    content[at] ^= 4;
    fs::write(&file, &content).unwrap();
    verify_records(&mut daemon).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn truncated_log_is_detected() {
    let dir = tempfile::tempdir().unwrap();
    let mut daemon = Daemon::new(&dir.path().join("data"), "fjall");
    write_and_kill(&mut daemon).await;
    // Restart once, so that another segment follows the first one.
    verify_records(&mut daemon).await;
    daemon.kill();
    let (file, at) = find(&segments(&daemon.data_dir), b"value 100");
    let whole = fs::read(&file).unwrap();
    fs::write(&file, &whole[..at]).unwrap();
    let log = expect_startup_error(&mut daemon);
    assert!(log.contains("corrupted at offset"), "{log}");
    fs::remove_file(&file).unwrap();
    let log = expect_startup_error(&mut daemon);
    assert!(log.contains("missing") || log.contains("the log is incomplete"), "{log}");
    fs::write(&file, &whole).unwrap();
    verify_records(&mut daemon).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_log_is_detected() {
    let dir = tempfile::tempdir().unwrap();
    let mut daemon = Daemon::new(&dir.path().join("data"), "fjall");
    write_and_kill(&mut daemon).await;
    verify_records(&mut daemon).await;
    assert_eq!(daemon.stop(), Some(0), "{}", daemon.log());
    fs::rename(daemon.data_dir.join("wal"), dir.path().join("away")).unwrap();
    let log = expect_startup_error(&mut daemon);
    assert!(log.contains("the log is incomplete") && log.contains("restore"), "{log}");
    assert!(daemon.data_dir.join("CLEAN").exists() && !daemon.data_dir.join("wal").exists());
    fs::rename(dir.path().join("away"), daemon.data_dir.join("wal")).unwrap();
    verify_records(&mut daemon).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_engine_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let mut daemon = Daemon::new(&data, "sled");
    write_and_kill(&mut daemon).await;
    let log = expect_startup_error(&mut Daemon::new(&data, "fjall"));
    assert!(log.contains("sled") && log.contains("storage.engine"), "{log}");
    verify_records(&mut daemon).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn data_directory_of_another_node_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let mut daemon = Daemon::new(&data, "fjall");
    write_and_kill(&mut daemon).await;
    daemon.start();
    daemon.wait_until_serving().await;
    assert_eq!(daemon.stop(), Some(0), "{}", daemon.log());
    let identity = data.join("IDENTITY");
    let text = fs::read_to_string(&identity).unwrap();
    let body = text[..text.rfind("crc32c").unwrap()].replace("node1", "node7");
    fs::write(&identity, format!("{body}crc32c = {:08x}\n", crc32c::crc32c(body.as_bytes()))).unwrap();
    let log = expect_startup_error(&mut daemon);
    assert!(log.contains("node7") && log.contains("node1"), "{log}");
    assert!(data.join("CLEAN").exists(), "a failed start changes nothing");
    fs::write(&identity, text).unwrap();
    verify_records(&mut daemon).await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn garbage_on_the_port_is_harmless() {
        let dir = tempfile::tempdir().unwrap();
        let mut daemon = Daemon::new(&dir.path().join("data"), "fjall");
        daemon.start();
        daemon.wait_until_serving().await;
        for garbage in [
            &b"GET / NONSENSE\r\n\r\n"[..],
            &[0; 4096],
            &[0xFF; 100_000],
            b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\xFF",
        ] {
            let mut stream = TcpStream::connect(("127.0.0.1", daemon.port)).unwrap();
            stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
            // Ignore errors, because the server may close the connection before it has read everything.
            let _ = stream.write_all(garbage);
            let mut answer = Vec::new();
            let _ = stream.take(1 << 20).read_to_end(&mut answer);
        }
        let mut client = KvClient::new(daemon.channel());
        let long = PutRequest { key: vec![b'k'; 4097].into(), value: "v".into(), ..Default::default() };
        let error = from_status(&client.put(long).await.unwrap_err(), Happened::Unknown);
        assert_eq!((error.reason, error.happened()), (Reason::TooLarge, Happened::No));
        assert!(error.message.contains("4096"), "{error}");
        assert_eq!(daemon.stop(), Some(0), "{}", daemon.log());
        assert!(!daemon.log().contains("panicked"), "{}", daemon.log());
    }
}

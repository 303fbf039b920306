//! Tests that a node keeps serving while something around it is slow, stuck or absent.

use std::io::{PipeReader, PipeWriter, Read as _, Write as _};
use std::time::{Duration, Instant};

use rushkv_testkit::cluster::{WAIT_MAX, put_until_known};
use rushkv_testkit::process::Daemon;
use tempfile::TempDir;

const DROPPED_LINES: &str = "rushkv_node_log_lines_dropped_total";

fn node() -> (TempDir, Daemon) {
    let dir = TempDir::new().unwrap();
    let node = Daemon::new(&dir.path().join("data"), "fjall").with_http();
    (dir, node)
}

async fn expect_service(node: &mut Daemon) {
    node.wait_until_serving().await;
    put_until_known(&node.channel(), "key", "value").await.unwrap();
}

/// Returns a pipe in which the next write blocks.
fn full_pipe() -> (PipeReader, PipeWriter) {
    let (reader, mut writer) = std::io::pipe().unwrap();
    rustix::io::ioctl_fionbio(&writer, true).unwrap();
    while writer.write(b"\n").is_ok() {}
    rustix::io::ioctl_fionbio(&writer, false).unwrap();
    (reader, writer)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_starts_serves_and_stops_while_nobody_reads_its_logs() {
    let (_dir, mut node) = node();
    let (_reader, writer) = full_pipe();
    node.start_with_stderr(writer.into());
    expect_service(&mut node).await;
    assert_eq!(node.stop(), Some(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_counts_the_lines_that_it_cannot_write() {
    let (_dir, mut node) = node();
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    node.start_with_stderr(writer.into());
    expect_service(&mut node).await;
    let started = Instant::now();
    while node.sample(DROPPED_LINES).await.unwrap_or(0) == 0 {
        assert!(started.elapsed() < WAIT_MAX, "no line was counted");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(node.stop(), Some(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_late_reader_gets_all_lines_up_to_the_exit() {
    let (_dir, mut node) = node();
    let (mut reader, writer) = full_pipe();
    node.start_with_stderr(writer.into());
    expect_service(&mut node).await;
    let reading = std::thread::spawn(move || {
        let mut log = String::new();
        reader.read_to_string(&mut log).map(|_| log)
    });
    assert_eq!(node.stop(), Some(0));
    let log = reading.join().unwrap().unwrap();
    assert!(log.contains("starting rushkv") && log.contains("stopped"), "{}", log.trim());
}

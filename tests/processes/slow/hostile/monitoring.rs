//! Attacks the port for monitoring. Probes must succeed during the attack, because supervisors restart a node whose probes fail.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use super::{ATTACK, CLOSE_TIMEOUT};
use rushkv_testkit::attack_target::{AttackTarget, Rng};
use rushkv_testkit::http2::Connection;
use rushkv_testkit::time_limits::scaled;

/// Difference between the HTTP port and the gRPC port.
const OFFSET: u16 = 1100;

/// Timeout for a probe during an attack. The kubelet's default is 1 s, but the test machine may be busy.
const PROBE_TIMEOUT: Duration = Duration::from_secs(4);

/// Sends GET `/livez` on a new connection. Returns how long it took.
fn probe(port: u16) -> Duration {
    let started = Instant::now();
    // The server may reject connections during a burst. Retry, as a real prober does.
    for _ in 0..3 {
        let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
        stream.set_read_timeout(Some(scaled(PROBE_TIMEOUT))).unwrap();
        let mut answer = String::new();
        let asked = stream.write_all(b"GET /livez HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n");
        if asked.is_ok() && stream.read_to_string(&mut answer).is_ok() && answer.starts_with("HTTP/1.1 200") {
            return started.elapsed();
        }
    }
    panic!("the probe fails");
}

/// Runs `attack` on the HTTP port, and checks that probes succeed during the attack.
async fn probed_during(name: &'static str, mib_max: u64, attack: impl FnOnce(u16) + Send + 'static) {
    let mut target = AttackTarget::start().await;
    let port = target.port() + OFFSET;
    let over = Arc::new(AtomicBool::new(false));
    let prober = {
        let over = over.clone();
        std::thread::spawn(move || {
            std::thread::sleep(Duration::from_millis(300));
            let mut slowest = Duration::ZERO;
            while !over.load(Ordering::Relaxed) {
                slowest = slowest.max(probe(port));
                std::thread::sleep(Duration::from_millis(20));
            }
            slowest
        })
    };
    let ended = over.clone();
    let attack = move || {
        attack(port);
        ended.store(true, Ordering::Relaxed);
    };
    target.run_attack(name, mib_max, attack).await;
    over.store(true, Ordering::Relaxed);
    let slowest = prober.join().expect("every probe succeeds");
    assert!(slowest < scaled(PROBE_TIMEOUT), "{name}: a probe took {slowest:?}");
    target.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn garbage_and_requests_over_the_limit() {
    probed_during("HTTP garbage", 32, |port| {
        let line = |length| format!("GET /{} HTTP/1.1\r\n\r\n", "x".repeat(length)).into_bytes();
        let many = format!("GET / HTTP/1.1\r\n{}\r\n", "a: b\r\n".repeat(10_000)).into_bytes();
        let long = format!("GET / HTTP/1.1\r\na: {}\r\n\r\n", "y".repeat(1 << 20)).into_bytes();
        let chunks =
            b"POST /metrics HTTP/1.1\r\ntransfer-encoding: chunked\r\n\r\nFFFFFFFFFFFFFFFFF\r\n".to_vec();
        let twice = b"POST / HTTP/1.1\r\ncontent-length: 5\r\ncontent-length: 6\r\n\r\nx".to_vec();
        let preface = rushkv_testkit::http2::PREFACE.to_vec();
        for round in 0..60 {
            let noise = Rng(round).bytes(8 * 1024);
            let wrong = [line(1 << 20), many.clone(), long.clone(), chunks.clone(), twice.clone()];
            for bytes in wrong.iter().chain([&noise, &preface]) {
                let mut connection = Connection::connect(port);
                // Ignore errors, because the server may close the connection before it has read everything.
                let _ = connection.send(bytes);
                connection.finish();
                let mut answer = Vec::new();
                connection.0.set_read_timeout(Some(scaled(CLOSE_TIMEOUT))).unwrap();
                let _ = (&connection.0).take(1 << 20).read_to_end(&mut answer);
                assert!(!answer.starts_with(b"HTTP/1.1 200"), "{}", String::from_utf8_lossy(bytes));
            }
        }
    })
    .await;
}

/// Opens more connections than the port accepts, and replaces the oldest one every `pause`.
fn crowd(port: u16, say: &[u8], pause: Duration) {
    let mut connections: Vec<Connection> = Vec::new();
    let end = Instant::now() + 2 * ATTACK;
    while Instant::now() < end {
        let mut connection = Connection::connect(port);
        let _ = connection.send(say);
        connections.push(connection);
        if connections.len() > 100 {
            connections.remove(0);
            std::thread::sleep(pause);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn many_silent_connections() {
    probed_during("HTTP silence", 32, |port| crowd(port, b"", Duration::from_millis(2))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn many_slow_connections() {
    probed_during("HTTP slow headers", 32, |port| {
        crowd(port, b"GET /metrics HTTP/1.1\r\nhost: ", Duration::from_millis(2))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn many_connections_that_never_read() {
    let requests = b"GET /metrics HTTP/1.1\r\nhost: x\r\n\r\n".repeat(200);
    // The pause limits the load: writing metrics is real work, and the port does not limit its rate.
    let pause = Duration::from_millis(100);
    probed_during("HTTP unread answers", 96, move |port| crowd(port, &requests, pause)).await;
}

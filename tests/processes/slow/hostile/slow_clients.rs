//! Clients that stop in the middle of a call or continue one byte at a time, and large numbers of connections.

use std::time::{Duration, Instant};

use super::{ATTACK, PUT};
use rushkv_testkit::attack_target::AttackTarget;
use rushkv_testkit::http2::*;

/// Maximum memory for 1000 connections, in MiB: about 30 KiB for each, and their tasks.
const CONNECTIONS_MIB: u64 = 96;

#[tokio::test(flavor = "multi_thread")]
async fn slow_prefaces_are_closed_in_time() {
    let mut target = AttackTarget::start().await;
    let port = target.port();
    let attack = move || {
        let mut connections: Vec<Connection> = (0..400).map(|_| Connection::connect(port)).collect();
        // Half of the clients send nothing. The others send one byte per second.
        for byte in PREFACE.iter().take(9) {
            for connection in connections.iter_mut().skip(200) {
                let _ = connection.send(&[*byte]);
            }
            std::thread::sleep(Duration::from_secs(1));
        }
        let started = Instant::now();
        for mut connection in connections {
            connection.wait_until_closed(Duration::from_secs(8));
        }
        assert!(started.elapsed() < Duration::from_secs(8), "{:?}", started.elapsed());
    };
    target.run_attack("slow prefaces", CONNECTIONS_MIB, attack).await;
    target.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_headers_delay_no_other_client() {
    let mut target = AttackTarget::start().await;
    let port = target.port();
    let attack = move || {
        let block = call(PUT);
        let mut connections: Vec<Connection> = (0..400).map(|_| Connection::open(port)).collect();
        for connection in &mut connections {
            let _ = connection.send(&frame(HEADERS, 0, 1, &block[..1]));
        }
        let end = Instant::now() + ATTACK;
        for byte in block[1..].chunks(1).cycle().take_while(|_| Instant::now() < end) {
            for connection in &mut connections {
                let _ = connection.send(&frame(CONTINUATION, 0, 1, byte));
            }
            std::thread::sleep(Duration::from_millis(100));
        }
    };
    target.run_attack("slow headers", CONNECTIONS_MIB, attack).await;
    target.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_bodies_time_out() {
    let mut target = AttackTarget::start().await;
    let port = target.port();
    let attack = move || {
        let mut connections: Vec<Connection> = (0..200).map(|_| Connection::open(port)).collect();
        for connection in &mut connections {
            let _ = connection.send(&[open(1, PUT), frame(DATA, 0, 1, b"\0\0\x0f\xff\xff")].concat());
        }
        for _ in 0..9 {
            for connection in &mut connections {
                let _ = connection.send(&frame(DATA, 0, 1, b"x"));
            }
            std::thread::sleep(Duration::from_secs(1));
        }
        // The default deadline has passed, so each call must have a response even though its request is incomplete.
        for connection in &mut connections {
            let answered = loop {
                match connection.receive() {
                    Ok(frame) if frame.kind == HEADERS && frame.stream == 1 => break true,
                    Ok(_) => {}
                    Err(_) => break false,
                }
            };
            assert!(answered, "no response after the deadline of a slow request");
        }
    };
    target.run_attack("slow bodies", CONNECTIONS_MIB, attack).await;
    target.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn many_connections() {
    let mut target = AttackTarget::start().await;
    let port = target.port();
    let attack = move || {
        let mut connections: Vec<Connection> = (0..1000).map(|_| Connection::open(port)).collect();
        let end = Instant::now() + ATTACK;
        while Instant::now() < end {
            for connection in &mut connections {
                let _ = connection.send(&frame(PING, 0, 0, &[0; 8]));
            }
            // Replace every third connection.
            for connection in connections.iter_mut().step_by(3) {
                *connection = Connection::open(port);
            }
        }
    };
    target.run_attack("many connections", CONNECTIONS_MIB, attack).await;
    target.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn more_connections_than_file_descriptors() {
    // The node must still be able to open files for the next log segment and the engine's tables.
    let mut target = AttackTarget::start_with(|daemon| daemon.open_files(256)).await;
    let port = target.port();
    let attack = move || {
        let end = Instant::now() + ATTACK;
        let mut connections = Vec::new();
        for _ in 0..600 {
            connections.push(Connection::connect(port));
        }
        // The silent connections don't lock out new clients.
        let mut client = Connection::open(port);
        client.send(&request(1, PUT, b"\x0a\x01k\x12\x01v")).unwrap();
        while client.receive().unwrap().stream != 1 {}
        std::thread::sleep(end.saturating_duration_since(Instant::now()));
    };
    target.run_attack("more connections than files", CONNECTIONS_MIB, attack).await;
    let log = target.daemon.log();
    assert!(!log.contains("Too many open files"), "{log}");
    target.stop();
}

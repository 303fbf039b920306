//! Attacks the HTTP API.

use std::io::Read as _;

use super::{ATTACK, for_a_while};
use rushkv_testkit::attack_target::{AttackTarget, Rng};
use rushkv_testkit::http2::{Connection, END_HEADERS, END_STREAM, HEADERS, WINDOW, frame, route};

fn request(line: &str, body: &str) -> Vec<u8> {
    let head = format!("host: localhost\r\nconnection: close\r\ncontent-length: {}", body.len());
    format!("{line} HTTP/1.1\r\n{head}\r\n\r\n{body}").into_bytes()
}

/// Returns the status, or nothing if the server has closed the connection first.
fn status(port: u16, request: &[u8]) -> String {
    let (mut connection, mut response) = (Connection::connect(port), String::new());
    let _ = connection.send(request);
    let _ = connection.0.take(12).read_to_string(&mut response);
    response.get(9..).unwrap_or_default().into()
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_and_expensive_requests() {
    let mut target = AttackTarget::start().await;
    let port = target.port();
    let raw = |rest: &str| format!("PUT /v1/kv/k HTTP/1.1\r\nhost: localhost\r\n{rest}\r\n\r\n").into_bytes();
    let wrong = [
        raw(&"a: b\r\n".repeat(10_000)),
        raw("content-length: 5\r\ncontent-length: 6"),
        raw("content-length: 9999999999999999"),
        raw("transfer-encoding: chunked\r\n\r\nFFFFFFFFFFFFFFFFF"),
        request(&format!("GET /{}", "x".repeat(1 << 20)), ""),
        request(&format!("GET /v1/kv?{}", "a&".repeat(5000)), ""),
        request("CONNECT localhost:1", ""),
        request("OPTIONS *", ""),
        request("POST /v1/txn", &"[0,".repeat(1 << 20)),
        request("POST /v1/txn", &format!(r#"{{"then":[{}0]}}"#, r#"{"":{"":{"":0}}},"#.repeat(8000))),
        request("POST /v1/rpc/Users/AddUser", &format!(r#"{{"rules":[{}""]}}"#, r#""","#.repeat(20_000))),
    ];
    let valid = r#"{"conditions":[{"key":"k","version":1}],"then":[{"put":{"key_base64":"aw==","value":"\u00e9","ttl":"1m"}}]}"#;
    let attack = move || {
        for_a_while(2, |_| wrong.iter().for_each(|it| assert!(!status(port, it).starts_with(['2', '5']))));
        for mut rng in (0..300).map(Rng) {
            let mut changed = request("POST /v1/txn", valid);
            let at = changed.len() - 1 - rng.below(valid.len() as u64) as usize;
            changed[at] = rng.below(140) as u8;
            assert!(status(port, &changed).starts_with(['2', '4']));
        }
    };
    target.run_attack("malformed HTTP", 96, attack).await;
    target.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn responses_that_are_never_read() {
    let mut target = AttackTarget::start().await;
    let port = target.port();
    let attack = move || {
        assert_eq!(status(port, &request("PUT /v1/kv/big", &"v".repeat(1 << 20))), "200");
        let mut open = Vec::new();
        for (verb, path) in
            [("GET", "/v1/kv/big"), ("HEAD", "/"), ("GET", "/console/style.css"), ("GET", "/none")]
        {
            let stream = |at: u32| frame(HEADERS, END_HEADERS | END_STREAM, 2 * at + 1, &route(verb, path));
            let (mut http1, mut http2) =
                (Connection::connect(port), Connection::open_with(port, &[(WINDOW, 0)]));
            let _ = http1
                .send(format!("{verb} {path} HTTP/1.1\r\nhost: localhost\r\n\r\n").repeat(500).as_bytes());
            // As in gRPC, a burst of large reads would take memory for threads (docs/internals/memory.md).
            for at in 0..400 {
                let _ = http2.send(&stream(at));
                std::thread::sleep(std::time::Duration::from_millis(if path.ends_with("big") {
                    10
                } else {
                    0
                }));
            }
            open.extend([http1, http2]);
        }
        std::thread::sleep(ATTACK);
    };
    target.run_attack("unread HTTP responses", 160, attack).await;
    target.stop();
}

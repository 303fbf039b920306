//! Reads metrics from a node's HTTP endpoint.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

/// Returns the value of a series (name and labels) from the node listening on this loopback HTTP port.
pub async fn sample(port: u16, series: &str) -> u64 {
    let mut stream = tokio::net::TcpStream::connect(("127.0.0.1", port)).await.expect("the endpoint listens");
    let request = b"GET /metrics HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n";
    stream.write_all(request).await.expect("the request is sent");
    let mut text = String::new();
    stream.read_to_string(&mut text).await.expect("the node responds");
    let line = text.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' '));
    line.unwrap_or_else(|| panic!("no series {series} in\n{text}")).parse().expect("a whole number")
}

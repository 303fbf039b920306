//! The quickstart program from the original README, in Rust. It connects to a node, stores a value and reads it back.
//!
//! Start a node with `make run`, then run `cargo run --package rushkv-client --example quickstart [HOST:PORT]`.

use rushkv_client::Client;

#[tokio::main]
async fn main() -> rushkv_client::error::Result<()> {
    let server = std::env::args().nth(1).unwrap_or_else(|| "localhost:8080".to_string());

    // Create a client. It connects on the first request, and disconnects when its last clone is dropped.
    let client = Client::connect(&server)?;

    // Store a value. When this returns, the value is on stable storage.
    client.put("key1", "value1").await?;

    // Read it back.
    match client.get("key1").await? {
        Some(record) => println!("Value: {}", String::from_utf8_lossy(&record.value)),
        None => println!("key1 was not found: another client has deleted it"),
    }
    Ok(())
}

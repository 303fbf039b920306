//! Tests which endpoints the client uses: those of one cluster, and only after they have responded.

use super::*;

#[tokio::test]
async fn a_new_client_uses_none_of_two_clusters() {
    let (a, b) = (Fake::start().await, Fake::start().await);
    *b.state.other_cluster.lock() = Some("second".into());
    let client = client(&format!("{},{}", a.address, b.address));
    let error = client.put("k", "v").await.unwrap_err();
    assert_eq!((error.reason, a.count("put") + b.count("put")), (Reason::InvalidArgument, 0));
    assert!(error.message.contains(&format!("cluster second at {}", b.address)), "{error}");
    *b.state.other_cluster.lock() = None;
    tokio::time::sleep(Duration::from_millis(300)).await;
    client.put("k", "v").await.unwrap();
}

#[tokio::test]
async fn calls_do_not_wait_for_a_hinted_address() {
    // The kernel accepts connections, but nobody responds.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let fake = hinting_at(&silent.local_addr().unwrap().to_string()).await;
    let client = client(&fake.address);
    let started = Instant::now();
    // This includes several checks of the address. A put that was sent there would fail with an unknown outcome.
    while started.elapsed() < Duration::from_millis(900) {
        client.put("k", "v").await.unwrap();
    }
    assert!(client.inner.pool.all().iter().any(|endpoint| endpoint.is_learned && !endpoint.is_healthy()));
}

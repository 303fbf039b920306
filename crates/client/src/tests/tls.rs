//! Tests connections with TLS, and that tokens are never sent over other connections.

use rushkv_fake::{authority, forward_from_tls, forward_with_certificate};
use rushkv_protocol::address::HostPort;
use rushkv_protocol::cluster_url::ClusterUrl;
use rushkv_protocol::error::Happened;
use rushkv_protocol::rpc::HAS_HINT;
use rushkv_protocol::secret::Authority;

use super::*;

const TOKEN: &str = "rushkv-token-00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff";

/// Returns a URL with the token, for a server with a certificate from `ca`.
fn url(address: &str, ca: &Authority) -> String {
    let addresses = vec![HostPort::parse(address, None).unwrap()];
    ClusterUrl { addresses, token: Some(TOKEN.parse().unwrap()), ca_hash: Some(ca.key_hash()) }.expose()
}

/// Checks that every call to the server contained the token.
fn assert_authorized(fake: &Fake) {
    let headers: Vec<String> = fake.state.authorizations.lock().iter().cloned().collect();
    assert_eq!(headers, [format!("Bearer {TOKEN}")]);
}

#[tokio::test]
async fn a_url_is_sufficient_for_all_calls() {
    let (fake, ca) = (Fake::start().await, authority(1));
    fake.state.has_pipelines.store(true, Ordering::SeqCst);
    let client = client(&url(&forward_from_tls(&ca, &fake.address).await, &ca));
    let since = Instant::now();
    while !client.inner.pool.fallback().has_pipeline() {
        assert!(since.elapsed() < Duration::from_secs(10), "the client does not open a pipeline");
        client.put("k", "v").await.unwrap();
    }
    assert!(client.exists("k").await.unwrap());
    client.batch_write(&[Write::put("k", "w")]).await.unwrap();
    let records: Vec<Record> = client.scan(ScanOptions::all()).try_collect().await.unwrap();
    assert_eq!(records[0].value, "w");
    client.nodes().await.unwrap();
    assert_authorized(&fake);
}

#[tokio::test]
async fn leaders_are_contacted_with_tls_and_the_token() {
    let (leader, ca) = (Fake::start().await, authority(1));
    let first = hinting_at(&forward_from_tls(&ca, &leader.address).await).await;
    let client = client(&url(&forward_from_tls(&ca, &first.address).await, &ca));
    wait_for_direct_calls(&client, &leader).await;
    assert_authorized(&leader);
}

#[tokio::test]
async fn a_ca_file_and_a_token_can_replace_the_url() {
    let (fake, ca) = (Fake::start().await, authority(1));
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("ca.pem");
    let address = forward_from_tls(&ca, &fake.address).await.replace("127.0.0.1", "localhost");
    let build = || Client::builder().endpoint(&address).ca_file(&file).token(TOKEN).build();
    assert!(build().unwrap_err().message.contains("No such file"));
    std::fs::write(&file, "rushkv-secret-1-...").unwrap();
    assert!(build().unwrap_err().message.contains("contains no certificates"));
    // While a secret is being replaced, the file contains two certificates.
    std::fs::write(&file, authority(2).pem() + &ca.pem()).unwrap();
    build().unwrap().put("k", "v").await.unwrap();
    assert_authorized(&fake);
}

#[tokio::test]
async fn servers_that_are_not_verified_receive_nothing() {
    let (fake, ca, other) = (Fake::start().await, authority(1), authority(2));
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("ca.pem");
    std::fs::write(&file, other.pem()).unwrap();
    let address = forward_from_tls(&ca, &fake.address).await;
    let peer = forward_with_certificate(ca.issue_for_peers().unwrap(), &fake.address).await;
    let wrong_ca = "not from the expected certificate authority";
    for (builder, message) in [
        (Client::builder().endpoint(&url(&address, &other)), wrong_ca),
        (Client::builder().endpoint(&address).ca_file(&file).token(TOKEN), wrong_ca),
        (Client::builder().endpoint(&url(&peer, &ca)), "peer.rushkv.internal"),
        (Client::builder().endpoint(&url(&fake.address, &ca)), "may not use TLS"),
    ] {
        let client = builder.unreachable_after(Duration::ZERO).build().unwrap();
        let error = client.put("k", "v").await.unwrap_err();
        assert_eq!((error.reason, error.happened()), (Reason::Unavailable, Happened::No), "{error:?}");
        assert!(error.message.contains(message) && error.metadata.contains_key(HAS_HINT), "{error:?}");
    }
    assert!(fake.calls().is_empty() && fake.state.authorizations.lock().is_empty());
}

//! TLS for the in-memory server.

use std::sync::Arc;
use std::time::Duration;

use rushkv_protocol::secret::{self, Authority, Issued};
use rushkv_protocol::tls::provider;
use rustls::ServerConfig;
use rustls::pki_types::UnixTime;
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

use super::sockets::forward;

/// Returns the certificate authority of a cluster. Each value of `byte` stands for a different cluster.
pub fn authority(byte: u8) -> Authority {
    let secret = format!("rushkv-secret-1-{}", format!("{byte:02x}").repeat(32));
    Authority::new(&secret::parse(secret.as_bytes()).unwrap()[0])
}

/// Accepts connections with TLS, and forwards their content to the server at `address`. Clients can connect to the
/// returned address, or to `localhost` and the same port.
pub async fn forward_from_tls(authority: &Authority, address: &str) -> String {
    let now = Duration::from_secs(UnixTime::now().as_secs());
    forward_with_certificate(authority.issue_for_clients(&[], now).unwrap(), address).await
}

/// Like [`forward_from_tls`], but with the given certificate.
pub async fn forward_with_certificate(issued: Issued, address: &str) -> String {
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(issued.chain, issued.key)
        .unwrap();
    config.alpn_protocols = vec![b"h2".to_vec()];
    let acceptor = TlsAcceptor::from(Arc::new(config));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let own = listener.local_addr().unwrap().to_string();
    let address = address.to_string();
    tokio::spawn(async move {
        while let Ok((connection, _)) = listener.accept().await {
            connection.set_nodelay(true).unwrap();
            let (acceptor, address) = (acceptor.clone(), address.clone());
            tokio::spawn(async move {
                // The handshake fails if the client rejects the certificate, which some tests expect.
                if let Ok(connection) = acceptor.accept(connection).await {
                    forward(connection, address).await;
                }
            });
        }
    });
    own
}

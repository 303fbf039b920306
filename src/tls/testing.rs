//! Test support: TLS for nodes that share a secret, and for clients without a certificate.

use std::fs;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use hyper_util::rt::TokioIo;
use rushkv_protocol::secret::{self, Authority};
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, RootCertStore};
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, client};
use tonic::codegen::Service;
use tonic::codegen::http::Uri;
use tonic::transport::{Channel, Endpoint};

use super::{Settings, Tls, Transition};

/// Returns the settings of a node whose secret file is in `dir`.
pub(crate) fn settings(dir: &Path, transition: Option<Transition>) -> Settings {
    Settings {
        secret_file: dir.join("cluster.secret"),
        names: vec!["db.example".into()],
        certificate: None,
        transition,
    }
}

/// Returns the [`Tls`] of a node whose secret file is in `dir`. Creates the file if it is missing.
pub(crate) fn node_tls(dir: &Path, transition: Option<Transition>) -> Arc<Tls> {
    let settings = settings(dir, transition);
    if !fs::exists(&settings.secret_file).unwrap() {
        secret::create(&settings.secret_file).unwrap();
    }
    Tls::new(settings).unwrap().unwrap()
}

/// Makes the node read its files immediately.
pub(crate) fn refresh(node: &Tls) {
    node.refresh(super::READ_TIMEOUT);
}

/// Connects a client that trusts the CA of the node's cluster. `name` is the server name that it expects.
pub(crate) async fn connect_client(
    node: &Tls,
    name: &str,
    stream: TcpStream,
) -> io::Result<client::TlsStream<TcpStream>> {
    let secrets = secret::read(&node.settings.secret_file).unwrap().unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(Authority::new(&secrets[0]).certificate().clone()).unwrap();
    let mut config = ClientConfig::builder_with_provider(rushkv_protocol::tls::provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    // Prometheus offers both protocols, too.
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    let name = ServerName::try_from(name.to_string()).unwrap();
    TlsConnector::from(Arc::new(config)).connect(name, stream).await
}

/// Connects a client without a certificate.
pub(crate) async fn client_channel(node: &Arc<Tls>, address: SocketAddr) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
    endpoint.connect_with_connector(ClientConnector { node: node.clone(), address }).await.unwrap()
}

struct ClientConnector {
    node: Arc<Tls>,
    address: SocketAddr,
}

impl Service<Uri> for ClientConnector {
    type Response = TokioIo<client::TlsStream<TcpStream>>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let (node, address) = (self.node.clone(), self.address);
        Box::pin(async move {
            let stream = TcpStream::connect(address).await?;
            connect_client(&node, "localhost", stream).await.map(TokioIo::new)
        })
    }
}

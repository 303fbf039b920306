//! Tests the services over real connections, with the [`Fake`] backend.

mod access;
mod calls;
mod greedy_clients;
mod http;
mod pipeline;
mod port;
mod slow_clients;
mod tls;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tonic::transport::Channel;
use tonic::{Code, Status};
use tonic_types::StatusExt as _;

use super::fake::Fake;
use super::grpc::services::Services;
use super::server::grpc::{self, Options};
use crate::metrics;
use crate::proto::v1;
use crate::proto::v1::kv_client::KvClient;

struct Server {
    address: SocketAddr,
    /// The port for clients that can't use TLS.
    plaintext: SocketAddr,
    node: Arc<Fake>,
    metrics: prometheus::Registry,
    stop: oneshot::Sender<()>,
    done: JoinHandle<std::io::Result<()>>,
}

impl Server {
    async fn start(options: Options) -> Server {
        Server::start_node(options, Fake::default()).await
    }

    async fn start_node(options: Options, node: Fake) -> Server {
        Server::start_with_sockets(options, node, None, None).await
    }

    /// Starts a server that also accepts connections from local administrators and backups.
    async fn start_with_sockets(
        options: Options,
        node: Fake,
        local: Option<UnixListener>,
        local_backup: Option<UnixListener>,
    ) -> Server {
        let metrics = metrics::new_registry();
        let grpc_metrics = metrics::Grpc::register(&metrics).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let for_plaintext = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let plaintext = for_plaintext.local_addr().unwrap();
        let listeners =
            grpc::Listeners { port: listener, plaintext: Some(for_plaintext), local, local_backup };
        let node = Arc::new(node);
        let (stop, stopped) = oneshot::channel();
        let shutdown = async {
            let _ = stopped.await;
        };
        let served =
            grpc::serve_with(listeners, node.clone(), Services::default(), grpc_metrics, options, shutdown);
        let done = tokio::spawn(served);
        Server { address, plaintext, node, metrics, stop, done }
    }

    async fn channel(&self) -> Channel {
        Channel::from_shared(format!("http://{}", self.address)).unwrap().connect().await.unwrap()
    }

    async fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel().await).max_decoding_message_size(4 * 1024 * 1024)
    }

    /// Returns the value of the metric sample whose line contains all `parts`, or 0 if there is no such line.
    fn sample(&self, parts: &[&str]) -> f64 {
        let text = metrics::text(&self.metrics).unwrap();
        let mut lines = text
            .lines()
            .filter(|line| !line.starts_with('#') && parts.iter().all(|part| line.contains(part)));
        let sample = lines.next().map_or(0.0, |line| line.rsplit(' ').next().unwrap().parse().unwrap());
        assert_eq!(lines.next(), None, "{parts:?} is ambiguous");
        sample
    }

    async fn eventually(&self, parts: &[&str], value: f64) {
        for _ in 0..500 {
            if self.sample(parts) == value {
                return;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        panic!("{parts:?} never became {value}:\n{}", metrics::text(&self.metrics).unwrap());
    }
}

fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> v1::PutRequest {
    v1::PutRequest { key: key.into(), value: value.into(), ..Default::default() }
}

/// Returns the reason and the `happened` metadata of a status.
fn detail(status: &Status) -> (String, String) {
    let info = status.get_details_error_info().unwrap_or_else(|| panic!("no ErrorInfo in {status:?}"));
    assert_eq!(info.domain, crate::error::DOMAIN);
    (info.reason, info.metadata["happened"].clone())
}

fn assert_status(status: &Status, code: Code, reason: &str, happened: &str) {
    assert_eq!((status.code(), detail(status)), (code, (reason.into(), happened.into())), "{status:?}");
}

//! Connects the node and its servers to the lifecycle.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use prometheus::Registry;
use tokio::net::TcpListener;
use tracing::info;

use super::admin_socket::AdminSocket;
use super::lifecycle::{ManagedNode, Servers, Stop};
use super::listeners::Port;
use crate::api::server::{grpc, monitoring};
use crate::api::stopped;
use crate::error::Result;
use crate::limits;
use crate::metrics::Grpc;
use crate::node::Node;
use crate::problem::Problem;
use crate::request::Deadline;
use crate::supervisor::Failure;

/// Time for in-flight requests to finish when the servers stop. It equals the default deadline of a request.
pub const DRAIN: Duration = limits::CALL_DEADLINE_DEFAULT;

impl ManagedNode for Node {
    fn problems(&self) -> Vec<Problem> {
        self.status.problems()
    }

    fn failed(&self) -> impl Future<Output = Failure> + Send {
        self.supervisor.failed()
    }

    fn probe(&self) -> impl Future<Output = Result<()>> + Send {
        self.replicas.probe()
    }

    fn restart_required(&self) -> impl Future<Output = ()> + Send {
        self.membership.restart_required()
    }

    fn transfer_leaderships(&self, deadline: Deadline) -> impl Future<Output = ()> + Send {
        Node::transfer_leaderships(self, deadline)
    }

    fn shutdown(&self, deadline: Deadline) -> impl Future<Output = Result<()>> + Send {
        Node::shutdown(self, deadline)
    }

    async fn status(&self) -> String {
        let info = match self.status.cluster_info().await {
            Ok(info) => info,
            Err(error) => return format!("serving; cluster status unavailable: {error}"),
        };
        let own = self.view.name();
        let held = info.partitions.iter().filter(|p| p.replicas.iter().any(|r| r.node == own)).count();
        let led = info.partitions.iter().filter(|p| p.leader == own).count();
        format!("serving {held} partitions, leading {led}")
    }
}

/// The ports of a node, before it accepts connections.
#[derive(Debug)]
pub struct Ports {
    pub grpc: Port,
    /// For gRPC clients that can't use TLS.
    pub plaintext: Option<Port>,
    pub http: Option<Port>,
    pub admin_socket: AdminSocket,
}

/// Starts the gRPC server and, if it has a port, the HTTP server. Both stop at the same time.
pub fn start(
    node: Arc<Node>,
    ports: Ports,
    are_metrics_open: bool,
    metrics: Arc<Grpc>,
    registry: Registry,
    options: grpc::Options,
    stop: Stop,
) -> Servers {
    let Ports { grpc, plaintext, http, admin_socket } = ports;
    let serve_http = {
        let (node, metrics, stop) = (node.clone(), metrics.clone(), stop.clone());
        async move {
            let Some(port) = http else {
                stopped(stop).await;
                return Ok(());
            };
            let listener = port.listen()?;
            if let Ok(addr) = listener.local_addr() {
                info!(%addr, "listening for HTTP: /metrics, /livez, /readyz");
            }
            let served =
                monitoring::serve(listener, node, registry, metrics, are_metrics_open, stopped(stop)).await;
            served.map_err(|error| format!("the HTTP server failed: {error}"))
        }
    };
    let serve_grpc = async move {
        let port = grpc.listen()?;
        if let Ok(addr) = port.local_addr() {
            info!(%addr, "listening for gRPC and HTTP");
        }
        let plaintext = plaintext.map(Port::listen).transpose()?;
        if let Some(Ok(addr)) = plaintext.as_ref().map(TcpListener::local_addr) {
            info!(%addr, "listening for gRPC without TLS: clients act as the user anonymous");
        }
        let local_backup = admin_socket.listen_for_backups().await;
        let listeners =
            grpc::Listeners { port, plaintext, local: admin_socket.listen().await?, local_backup };
        let served = grpc::serve(listeners, node, metrics, options, stopped(stop)).await;
        served.map_err(|error| format!("the gRPC server failed: {error}"))
    };
    tokio::spawn(async move {
        // If one server fails, stop the other, too: a node needs both.
        tokio::try_join!(serve_grpc, serve_http).map(|_| ())
    })
}

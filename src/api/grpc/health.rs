//! The `grpc.health.v1` service: reports SERVING while the node is ready, and NOT_SERVING otherwise and during
//! shutdown.
//!
//! `Check` reads the node's current state, so that its result agrees with `/readyz`. `Watch` reports a change within
//! [`INTERVAL`]. A node that is drained or fenced reports NOT_SERVING, although its start has succeeded.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tonic::{Request, Response, Status, async_trait};
use tonic_health::ServingStatus;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse, health_server};
use tonic_health::server::{HealthReporter, HealthService};

use crate::api::ControlPlane;

/// The services that have a health status. The empty name stands for the whole server.
pub(in crate::api) const SERVICES: [&str; 4] = ["", "rushkv.RushKV", "rushkv.v1.Kv", "rushkv.v1.Cluster"];

/// How often the status is refreshed for watchers.
const INTERVAL: Duration = Duration::from_secs(1);

/// Reports the health of a node to gRPC clients.
pub(in crate::api) struct Health<N> {
    node: Arc<N>,
    reporter: HealthReporter,
    reported: Mutex<Reported>,
}

/// The status that was reported last.
enum Reported {
    Status(ServingStatus),
    /// An update was interrupted, so only some services may have the new status.
    Partial,
    /// The server is stopping and reports NOT_SERVING, regardless of the node's state.
    Stopping,
}

impl<N: ControlPlane> Health<N> {
    /// Creates a health service that reports NOT_SERVING until the first refresh.
    pub(in crate::api) async fn new(node: Arc<N>) -> Arc<Health<N>> {
        let reporter = HealthReporter::new();
        set(&reporter, ServingStatus::NotServing).await;
        let reported = Mutex::new(Reported::Status(ServingStatus::NotServing));
        Arc::new(Health { node, reporter, reported })
    }

    /// Returns the health service for the gRPC port.
    pub(in crate::api) fn service(self: &Arc<Self>) -> health_server::HealthServer<Service<N>> {
        let inner = HealthService::from_health_reporter(self.reporter.clone());
        health_server::HealthServer::new(Service { health: self.clone(), inner })
    }

    /// Refreshes the status for watchers. Never returns.
    pub(in crate::api) async fn watch(&self) {
        let mut interval = tokio::time::interval(INTERVAL);
        interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
        loop {
            interval.tick().await;
            self.refresh().await;
        }
    }

    /// Reports NOT_SERVING from now on.
    pub(in crate::api) async fn stop(&self) {
        *self.reported.lock().await = Reported::Stopping;
        set(&self.reporter, ServingStatus::NotServing).await;
    }

    async fn refresh(&self) {
        let mut reported = self.reported.lock().await;
        let now = match self.node.unready().is_empty() {
            true => ServingStatus::Serving,
            false => ServingStatus::NotServing,
        };
        match *reported {
            Reported::Stopping => return,
            Reported::Status(last) if last == now => return,
            _ => {}
        }
        // Mark the update as incomplete first. If this call is cancelled halfway, the next refresh completes the
        // update.
        *reported = Reported::Partial;
        set(&self.reporter, now).await;
        *reported = Reported::Status(now);
    }
}

async fn set(reporter: &HealthReporter, status: ServingStatus) {
    for service in SERVICES {
        reporter.set_service_status(service, status).await;
    }
}

pub(in crate::api) struct Service<N> {
    health: Arc<Health<N>>,
    inner: HealthService,
}

#[async_trait]
impl<N: ControlPlane> health_server::Health for Service<N> {
    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        self.health.refresh().await;
        self.inner.check(request).await
    }

    type WatchStream = <HealthService as health_server::Health>::WatchStream;

    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        self.health.refresh().await;
        self.inner.watch(request).await
    }
}

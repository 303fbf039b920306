//! Finds corrupted replicas and storage engines, and replaces them.

pub(super) mod consistency_check;
pub(super) mod quorum;
pub(super) mod rebuild_engine;
pub(super) mod replace_replica;
pub(super) mod scrub;

use crate::node::ClusterSettings;
use crate::node::GrpcPeers;
use crate::node::Replicas;
use crate::node::Router;
use crate::storage::DataDir;
use std::sync::Arc;

/// Finds replicas that are corrupted or differ from the others, and has them replaced.
#[derive(Debug)]
pub struct Integrity {
    replicas: Arc<Replicas>,
    router: Arc<Router>,
    grpc_peers: Arc<GrpcPeers>,
    settings: Arc<ClusterSettings>,
    data_dir: Arc<DataDir>,
    check_metrics: consistency_check::Metrics,
}

impl Integrity {
    pub(crate) fn new(
        replicas: Arc<Replicas>,
        router: Arc<Router>,
        grpc_peers: Arc<GrpcPeers>,
        settings: Arc<ClusterSettings>,
        data_dir: Arc<DataDir>,
        check_metrics: consistency_check::Metrics,
    ) -> Arc<Integrity> {
        Arc::new(Integrity { replicas, router, grpc_peers, settings, data_dir, check_metrics })
    }
}

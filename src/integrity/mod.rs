//! Finds corrupted replicas and storage engines, and replaces them. A scrub compares a replica with its own hash, and a
//! consistency check compares the hashes of all replicas. A replica is only replaced once others are known to have its data.

pub mod consistency_check;
mod quorum;
pub mod rebuild_engine;
pub mod replace_replica;
pub mod scrub;

use std::sync::Arc;

use crate::budget::Call;
use crate::cluster::settings::ClusterSettings;
use crate::error::Result;
use crate::peer::{self, handlers};
use crate::replicas::{Local, Replicas};
use crate::router::Router;
use crate::storage::DataDir;
use crate::supervisor::Supervisor;
use crate::view::ClusterView;

/// Finds replicas that are corrupted or differ from the others, and has them replaced.
#[derive(Debug)]
pub struct Integrity {
    view: Arc<ClusterView>,
    supervisor: Arc<Supervisor>,
    replicas: Arc<Replicas>,
    router: Arc<Router>,
    settings: Arc<ClusterSettings>,
    data_dir: Arc<DataDir>,
    check_metrics: consistency_check::Metrics,
}

impl Integrity {
    pub(crate) fn new(
        local: &Local,
        router: Arc<Router>,
        settings: Arc<ClusterSettings>,
        data_dir: Arc<DataDir>,
        check_metrics: consistency_check::Metrics,
    ) -> Arc<Integrity> {
        Arc::new(Integrity {
            view: local.view.clone(),
            supervisor: local.supervisor.clone(),
            replicas: local.replicas.clone(),
            router,
            settings,
            data_dir,
            check_metrics,
        })
    }
}

handlers! { Integrity as integrity, call:
    peer::Compare { partition } => integrity.compare_local(partition, call.deadline).await,
    peer::Scrub {} => {
        integrity.replicas.scrub_requests.all();
        Ok(())
    },
}

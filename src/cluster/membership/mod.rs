//! Makes this node a member, and keeps it in contact with the others. This has to work while group 0 does not: before the
//! cluster exists, after all addresses have changed, and after this node was removed. So nodes tell each other what they know
//! with `Hello`, and keep their own promises in small files.

pub mod addresses;
pub mod bootstrap;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod group0;
mod newest_secret;
mod peer_calls;

use std::sync::{Arc, OnceLock};

use tokio::sync::watch;
use tokio::time::Instant;

use crate::cluster::options::Options;
use crate::error::{Error, Reason, Result};
use crate::meta::JoinTarget;
use crate::proto::v1::{Fence, JoinIntent, SeenPeer};
use crate::replicas::{Local, Replicas};
use crate::router::Router;
use crate::storage::DataDir;
use crate::supervisor::Supervisor;
use crate::transport::Transport;
use crate::view::ClusterView;
use addresses::Announcements;
use bootstrap::standalone::Dissolution;

/// Makes this node a member of a cluster, and keeps track of whether and where it is one.
#[derive(Debug)]
pub struct Membership {
    pub(super) view: Arc<ClusterView>,
    supervisor: Arc<Supervisor>,
    pub(super) replicas: Arc<Replicas>,
    router: Arc<Router>,
    pub(super) transport: Arc<Transport>,
    pub(crate) options: Options,
    pub(super) data_dir: Arc<DataDir>,
    /// A random id that identifies this process.
    pub(super) process_id: String,
    /// The cluster to join, if this node has dissolved its own.
    join_intent: Option<JoinIntent>,
    /// The cluster that has removed this node, and the addresses of its members at that time.
    pub(super) removed_from: OnceLock<JoinTarget>,
    /// The contents of the file `FENCE`. Locked while the file is written.
    pub(super) fence: tokio::sync::Mutex<Fence>,
    announcements: Announcements,
    /// Where the peers have led in the last round of `Hello` requests before this node became a member.
    seen: watch::Sender<Vec<SeenPeer>>,
    /// The addresses of a cluster that has a member with this node's name and address, while this node has no cluster.
    pub(super) expected_by: OnceLock<Vec<String>>,
    /// Each running `cluster init` holds a receiver.
    init_calls: watch::Sender<()>,
    started: Instant,
    /// Progress of dissolving this node's own cluster.
    pub(super) dissolution: watch::Sender<Dissolution>,
    /// Held while the node accepts a bootstrap, an invitation or a rejoin, while it asks for admission, and while
    /// a bootstrap initializes group 0.
    pub(super) bootstrap_lock: tokio::sync::Mutex<()>,
}

impl Membership {
    #[allow(clippy::too_many_arguments)]
    pub(crate) fn new(
        local: &Local,
        router: Arc<Router>,
        transport: Arc<Transport>,
        options: Options,
        data_dir: Arc<DataDir>,
        process_id: String,
        join_intent: Option<JoinIntent>,
        fence: tokio::sync::Mutex<Fence>,
    ) -> Arc<Membership> {
        Arc::new(Membership {
            view: local.view.clone(),
            supervisor: local.supervisor.clone(),
            replicas: local.replicas.clone(),
            router,
            transport,
            options,
            data_dir,
            process_id,
            join_intent,
            removed_from: OnceLock::new(),
            fence,
            announcements: Default::default(),
            seen: Default::default(),
            expected_by: OnceLock::new(),
            init_calls: watch::Sender::new(()),
            started: Instant::now(),
            dissolution: watch::Sender::new(Dissolution::Undecided),
            bootstrap_lock: Default::default(),
        })
    }
}

/// Returns 128 random bits in hexadecimal.
pub(crate) fn random_id() -> Result<String> {
    let mut id = [0; 16];
    getrandom::fill(&mut id).map_err(|error| Error::new(Reason::Internal, error.to_string()))?;
    Ok(id.iter().map(|byte| format!("{byte:02x}")).collect())
}

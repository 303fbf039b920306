//! This node's membership in its cluster, and the addresses of the other members.

pub(super) mod addresses;
pub(crate) mod local_member;
pub(super) mod standing;

use crate::node::Options;
use crate::node::Replicas;
use crate::node::Router;
use crate::node::bootstrap::standalone::Dissolution;
use crate::node::impairment::Impairment;
use crate::node::membership::addresses::Announcements;
use crate::proto::v1::Fence;
use crate::proto::v1::JoinIntent;
use crate::storage::DataDir;
use crate::transport::Transport;
use std::sync::Arc;
use tokio::sync::watch;

/// Makes this node a member of a cluster, and keeps track of whether and where it is one.
#[derive(Debug)]
pub struct Membership {
    pub(in crate::node) replicas: Arc<Replicas>,
    pub(in crate::node) router: Arc<Router>,
    pub(in crate::node) transport: Arc<Transport>,
    pub(in crate::node) options: Options,
    pub(in crate::node) data_dir: Arc<DataDir>,
    /// A random id that identifies this process.
    pub(in crate::node) process_id: String,
    /// The cluster to join, if this node has dissolved its own.
    pub(in crate::node) join_intent: Option<JoinIntent>,
    /// The contents of the file `FENCE`. Locked while the file is written.
    pub(in crate::node) fence: tokio::sync::Mutex<Fence>,
    pub(in crate::node) announcements: Announcements,
    /// How badly this node handles writes. It is part of its announcements.
    pub(in crate::node) impairment: Impairment,
    /// Disk ids of the nodes that responded to the last round of `Hello` requests, including this node. Peers that did
    /// not respond are listed by address.
    pub(in crate::node) seen: watch::Sender<Vec<String>>,
    /// Progress of dissolving this node's own cluster.
    pub(in crate::node) dissolution: watch::Sender<Dissolution>,
    /// Held while the node accepts a bootstrap, and while a bootstrap initializes group 0.
    pub(in crate::node) bootstrap_lock: tokio::sync::Mutex<()>,
}

impl Membership {
    #[allow(clippy::too_many_arguments)]
    pub(crate) fn new(
        replicas: Arc<Replicas>,
        router: Arc<Router>,
        transport: Arc<Transport>,
        options: Options,
        data_dir: Arc<DataDir>,
        process_id: String,
        join_intent: Option<JoinIntent>,
        fence: tokio::sync::Mutex<Fence>,
    ) -> Arc<Membership> {
        Arc::new(Membership {
            replicas,
            router,
            transport,
            options,
            data_dir,
            process_id,
            join_intent,
            fence,
            announcements: Default::default(),
            impairment: Default::default(),
            seen: Default::default(),
            dissolution: watch::Sender::new(Dissolution::Undecided),
            bootstrap_lock: Default::default(),
        })
    }
}

//! Options of a node.

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use rushkv_protocol::address::{HostPort, canonical};

use crate::budget::memory::Memory;
use crate::meta::Settings;
use crate::problem::{Problem, kinds};
use crate::proto::v1;
use crate::storage;
use crate::tls::{Tls, Transition};

/// The validated options of one node.
#[derive(Debug, Clone)]
pub struct Options {
    /// This node's name (`node_id`).
    pub name: String,
    /// The `host:port` that other nodes and clients connect to.
    pub advertise_addr: String,
    /// Addresses (`host:port`) of other nodes. Used to create or join a cluster, and to find members whose addresses
    /// have changed.
    pub peers: Vec<String>,
    /// Whether the node may create a cluster, alone or with its peers.
    pub may_bootstrap: bool,
    pub data_dir: PathBuf,
    /// Whether this node requires TLS now, but did not when it last ran.
    pub is_newly_secured: bool,
    pub zone: String,
    pub weight: u32,
    pub engine: storage::Kind,
    pub memory: Memory,
    /// Settings for a new cluster. Ignored once the cluster exists.
    pub bootstrap: BootstrapOptions,
    /// Puts are rejected while the disk has less free space than this.
    pub disk_reserve_bytes: u64,
    pub security: Security,
}

impl Options {
    /// Returns whether the node creates a cluster without `cluster init`. On loopback, it can't be in the place of a member
    /// of a cluster on other machines. A cluster that awaits a restore accepts no writes.
    pub(crate) fn needs_no_init(&self) -> bool {
        let is_local = HostPort::parse(&self.advertise_addr, None).is_ok_and(|address| address.is_loopback());
        self.may_bootstrap && (is_local || self.bootstrap.awaits_restore)
    }

    /// Returns whether the node would create a cluster of its own if it started on an empty disk.
    pub(crate) fn bootstraps_alone(&self) -> bool {
        self.needs_no_init() && self.peers.iter().all(|peer| is_own_address(peer, &self.advertise_addr))
    }
}

/// Returns whether an entry of `peers` can only mean the node that advertises `own`. Another port on its machine may belong
/// to a load balancer.
pub(crate) fn is_own_address(peer: &str, own: &str) -> bool {
    let (Ok(parsed), Ok(HostPort { port, .. })) = (HostPort::parse(peer, None), HostPort::parse(own, None))
    else {
        return false;
    };
    canonical(peer) == canonical(own) || (parsed.is_loopback() && parsed.port == port)
}

/// How a node protects its connections.
#[derive(Debug, Clone)]
pub enum Security {
    /// The node does not use TLS, and everyone who can connect to it has full access. `is_intended` is false if the
    /// configuration does not allow this, in which case the node keeps running only because its cluster already exists.
    Open { is_intended: bool },
    /// The node has the cluster secret.
    Secured(Arc<Tls>),
}

impl Default for Security {
    fn default() -> Security {
        Security::Open { is_intended: true }
    }
}

impl Security {
    pub fn tls(&self) -> Option<&Arc<Tls>> {
        match self {
            Security::Open { .. } => None,
            Security::Secured(tls) => Some(tls),
        }
    }

    /// Returns a problem if the connections of this node are not fully protected. The node still serves requests.
    pub fn problem(&self) -> Option<Problem> {
        let unprotected =
            |message: &str, fix: &str| Some(Problem::new(kinds::NOT_SECURED, message).with_fix(fix));
        match self {
            Security::Open { is_intended: true } => None,
            Security::Open { is_intended: false } => {
                unprotected("everyone who can connect can read and change all data", kinds::NOT_SECURED.fix)
            }
            Security::Secured(tls) => match (tls.problem(), tls.transition()) {
                (Some(message), _) if tls.is_secret_refused() => {
                    Some(Problem::new(kinds::SECRET_REFUSED, message))
                }
                (Some(message), _) => Some(Problem::new(kinds::TLS_NOT_UPDATED, message)),
                (None, Some(Transition::Accept)) => unprotected(
                    "connections without TLS are still accepted and opened (security.transition = \"accept\")",
                    "to secure the cluster, change it to \"dial\" once all nodes have this setting",
                ),
                (None, Some(Transition::Dial)) => unprotected(
                    "connections without TLS are still accepted (security.transition = \"dial\")",
                    "to secure the cluster, remove it once all nodes have this setting and all clients use TLS",
                ),
                (None, None) => None,
            },
        }
    }

    /// Describes the protection of this node, for `rushkvctl security status`.
    pub(crate) fn describe(&self) -> v1::NodeSecurity {
        let Some(tls) = self.tls() else {
            return v1::NodeSecurity { state: v1::SecurityState::Open.into(), ..v1::NodeSecurity::default() };
        };
        let state = match tls.transition() {
            Some(_) => v1::SecurityState::Transition,
            None => v1::SecurityState::Secured,
        };
        let expiry = tls.certificate_expiry().unwrap_or_default().as_millis();
        v1::NodeSecurity {
            state: state.into(),
            ca_hashes: tls.ca_hashes().iter().map(|hash| Bytes::copy_from_slice(hash)).collect(),
            certificate_expires_at_unix_ms: u64::try_from(expiry).unwrap_or(u64::MAX),
        }
    }

    /// Returns the TLS configurations for connections to other nodes, or `None` if this node connects in plaintext.
    pub(crate) fn tls_to_peers(&self) -> Option<Arc<Tls>> {
        self.tls().filter(|tls| tls.transition() != Some(Transition::Accept)).cloned()
    }
}

/// Settings that must be the same on all initial members of a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BootstrapOptions {
    pub cluster_name: String,
    pub replicas: u32,
    /// Number of partitions. A power of two, or 0 for as many as needed.
    pub partitions: u32,
    /// Whether a new cluster stays closed until a restore has finished.
    pub awaits_restore: bool,
    /// The values of all other cluster settings. They may differ between the initial members.
    pub settings: Settings,
}

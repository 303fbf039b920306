//! Admits only nodes that have the newest cluster secret. While it is being replaced, a stolen machine can still connect
//! with the old one.

use bytes::Bytes;

use super::Membership;
use crate::codec::encode;
use crate::error::{Error, Reason, Result, excerpt};
use crate::proto::v1;

/// Anyone who can connect gets the proofs of other nodes, so each one is valid only for its node.
fn claim(node: &v1::Member) -> Bytes {
    encode(&(&node.disk_id, &node.address))
}

impl Membership {
    pub(super) fn secret_proof(&self) -> Bytes {
        self.options
            .security
            .tls()
            .map(|tls| tls.prove(&claim(&self.own_member())).into())
            .unwrap_or_default()
    }

    /// # Errors
    /// Returns [`Reason::ClusterRefused`] if the node has only an older secret.
    pub(super) fn require_newest_secret(&self, joining: v1::PeerState) -> Result<v1::PeerState> {
        let node = joining.node.clone().unwrap_or_default();
        if self
            .options
            .security
            .tls()
            .is_none_or(|tls| tls.has_newest_secret(&claim(&node), &joining.secret_proof))
        {
            return Ok(joining);
        }
        let message = format!(
            "the cluster secret is being replaced, and {} lacks the new one; if this node is yours, copy the secret file \
             of a member to it",
            excerpt(&node.name)
        );
        Err(Error::new(Reason::ClusterRefused, message))
    }
}

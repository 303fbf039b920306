//! Stops waiting for a response from a node that is no longer the leader. If the node is isolated from the network, it
//! does not respond, and it can take seconds to detect that the connection is broken.

use std::time::Duration;

use tokio::time::sleep;

use crate::error::{Error, Reason};
use crate::router::leaders::Leaders;
use crate::transport::Kind;
use crate::types::{GroupId, NodeId, PartitionId};

/// How often to check which node is the leader. Most calls finish before the first check.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// How long to wait for a former leader's responses to requests that it received while it was the leader. After a
/// leadership transfer, these requests are already committed, so the former leader responds immediately.
const GRACE_PERIOD: Duration = Duration::from_secs(1);

impl Leaders {
    /// Resolves when `asked` has not been the leader for a while, according to this node's own replica of the group.
    /// Returns the error for the call. Never resolves if this node has no replica of the group.
    pub(super) async fn wait_until_deposed(&self, group: GroupId, asked: NodeId, kind: Kind) -> Error {
        self.wait_until_deposed_in_any(std::iter::once(group), asked, kind).await
    }

    /// Like [`Leaders::wait_until_deposed`], for a call that needs `asked` to lead all of `groups`.
    pub(super) async fn wait_until_deposed_in_any(
        &self,
        groups: impl Iterator<Item = GroupId> + Clone,
        asked: NodeId,
        kind: Kind,
    ) -> Error {
        let mut left = GRACE_PERIOD;
        while !left.is_zero() {
            sleep(CHECK_INTERVAL).await;
            let is_deposed =
                groups.clone().any(|group| self.known_leader(group).is_some_and(|leader| leader != asked));
            left = if is_deposed { left.saturating_sub(CHECK_INTERVAL) } else { GRACE_PERIOD };
        }
        let what = format!("{asked} does not respond and is no longer the leader");
        match kind {
            Kind::Read => Error::new(Reason::Unavailable, what),
            Kind::Write => Error::new(
                Reason::OutcomeUnknown,
                format!("{what}; the write may have taken place, or may still take place"),
            ),
        }
    }

    fn known_leader(&self, group: GroupId) -> Option<NodeId> {
        let status = match group {
            GroupId::META => self.view.local_member()?.meta.status(),
            GroupId(number) => self.replicas.replica(PartitionId(number - 1))?.group.status(),
        };
        status.live_leader().map(|leader| leader.node())
    }
}

//! The impairment of each node, which travels with heartbeats and probes. The metadata group can't carry it, because its
//! leader may be the node that commits nothing. `cluster/impairment/` measures it.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::limits::MEMBERS_MAX;
use crate::proto::v1::Impairment;
use crate::raft::Class;
use crate::types::NodeId;

/// A peer's report is valid for this long. Several probes fit into this time.
const AGE_MAX: Duration = Duration::from_secs(5);

/// The impairment of this node, and the latest one that each peer has reported.
#[derive(Debug)]
pub struct Impairments {
    own: Mutex<Impairment>,
    peers: Mutex<BTreeMap<NodeId, (Instant, Impairment)>>,
}

impl Default for Impairments {
    fn default() -> Impairments {
        // The node may have had bad links before its start.
        let own = Impairment { is_recovering: true, ..Impairment::default() };
        Impairments { own: Mutex::new(own), peers: Mutex::default() }
    }
}

impl Impairments {
    pub fn own(&self) -> Impairment {
        self.own.lock().clone()
    }

    pub fn set_own(&self, own: Impairment) {
        *self.own.lock() = own;
    }

    /// Returns the reports of the peers that have sent one recently, and that of this node, whose number is `me`.
    pub fn all(&self, me: NodeId) -> BTreeMap<NodeId, Impairment> {
        let own = (me, self.own());
        let mut peers = self.peers.lock();
        peers.retain(|_, (received, _)| received.elapsed() < AGE_MAX);
        peers.iter().map(|(peer, (_, report))| (*peer, report.clone())).chain([own]).collect()
    }

    /// Returns the report for a frame. The classes for bulk data have none, because their frames can be old when they arrive.
    pub(super) fn to_send(&self, class: Class) -> Option<Impairment> {
        matches!(class, Class::Control | Class::Probe).then(|| self.own())
    }

    /// Records the report of a frame. The decoder has limited its size.
    pub(super) fn receive(&self, peer: NodeId, report: Option<Impairment>) {
        let Some(report) = report else { return };
        let mut peers = self.peers.lock();
        if peers.len() < MEMBERS_MAX || peers.contains_key(&peer) {
            peers.insert(peer, (Instant::now(), report));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ME: NodeId = NodeId(0);

    #[tokio::test(start_paused = true)]
    async fn reports_are_bounded_in_age_and_number() {
        let impairments = Impairments::default();
        (1..1000).for_each(|peer| impairments.receive(NodeId(peer), Some(Impairment::default())));
        assert_eq!(impairments.all(ME).len(), MEMBERS_MAX + 1);

        tokio::time::advance(AGE_MAX / 2).await;
        impairments.receive(NodeId(2), Some(Impairment::default()));
        tokio::time::advance(AGE_MAX / 2).await;
        assert_eq!(Vec::from_iter(impairments.all(ME).into_keys()), [ME, NodeId(2)]);
    }
}

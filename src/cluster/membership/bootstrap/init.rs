//! `rushkvctl cluster init`: the operator's word that the empty disks of this node and its peers are a new cluster.
//!
//! The word holds only while the call runs. If it were kept, it could create a cluster much later, when disks are empty for
//! another reason.

use std::sync::atomic::Ordering;
use std::time::Duration;

use rushkv_protocol::rpc::HAS_HINT;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::cluster::membership::Membership;
use crate::error::{Error, Reason, Result};
use crate::proto::v1;
use crate::request::Deadline;

/// How long a node without peers must have been running. Members call a missing one each second, so it has learned by then
/// whether a cluster expects it.
const LISTEN: Duration = Duration::from_secs(2);

/// The longest time that a call keeps for a bootstrap that begins just before the word is withdrawn.
const FINISH_MAX: Duration = Duration::from_secs(3);

impl Membership {
    /// Creates a cluster of this node and its peers, unless the node is a member of one.
    ///
    /// # Errors
    /// Returns [`Reason::ClusterRefused`] if the nodes are not ready for it before the deadline, and
    /// [`Reason::OutcomeUnknown`] if they have begun, but not finished.
    pub(crate) async fn init(&self, deadline: Deadline) -> Result<v1::InitResponse> {
        let mut clusters = self.view.cluster.subscribe();
        if self.view.cluster().is_some() {
            return Ok(v1::InitResponse { cluster_id: self.view.served_cluster()?, changed: false });
        }
        let left = deadline.saturating_duration_since(Instant::now());
        let asks_until = deadline - FINISH_MAX.min(left / 3);
        if self.options.peers.is_empty() {
            let has_listened = self.started + LISTEN;
            if has_listened >= asks_until {
                let why = "no cluster was created: the node has only just started; repeat the command with a longer timeout";
                return Err(Error::new(Reason::ClusterRefused, why).with(HAS_HINT, true));
            }
            sleep_until(has_listened).await;
        }
        let word = self.init_calls.subscribe();
        let _ = timeout_at(asks_until, clusters.wait_for(Option::is_some)).await;
        let obstacle = self.view.waiting_for.borrow().clone();
        drop(word);
        // Respond before the caller gives up, so that it learns of the obstacle.
        let _ =
            timeout_at(asks_until + (deadline - asks_until) / 2, clusters.wait_for(Option::is_some)).await;
        if self.view.cluster().is_some() {
            let changed = self.view.is_founder.load(Ordering::Relaxed);
            return Ok(v1::InitResponse { cluster_id: self.view.served_cluster()?, changed });
        }
        let name = self.view.name();
        let error = match self.view.local_member() {
            None => Error::new(
                Reason::ClusterRefused,
                format!("no cluster was created: \"{name}\" is waiting for {obstacle}"),
            ),
            Some(_) => Error::new(
                Reason::OutcomeUnknown,
                format!(
                    "\"{name}\" is still waiting for {obstacle}; repeat the command to learn the outcome"
                ),
            ),
        };
        Err(error.with(HAS_HINT, true))
    }

    /// Returns whether this node wants a new cluster now.
    pub(super) fn asks_for_cluster(&self) -> bool {
        self.options.needs_no_init() || self.init_calls.receiver_count() > 0
    }
}

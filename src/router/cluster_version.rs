//! Raises the cluster version. Once it is raised, nodes with an older release can no longer start:
//! - A new cluster is created with the newest version that all its initial members support.
//! - After an upgrade, the first command that needs a newer version raises it.
//! - If there is no such command, the version is raised once all nodes have been running for a day.
//!
//! An upgrade can therefore be undone for a day, or until someone uses a new feature.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, timeout, timeout_at};

use crate::budget::Call;
use crate::error::{Error, Reason, Result, refused};
use crate::meta;
use crate::peer;
use crate::router::metadata::MetadataGroup;
use crate::runtime::unix_ms;
use crate::supervisor::Ending;
use crate::types::NodeId;
use crate::view::local_member::leads;
use crate::view::{APPLY_TIMEOUT, Cluster};

/// Timeout for asking the members which cluster versions they support.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeout for committing a new version.
pub(crate) const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

/// If a member does not support a version, all commands that need it fail for this long. Otherwise, each of them would
/// ask all members again.
const REFUSAL_PERIOD: Duration = Duration::from_secs(2);

/// How long every member must have been running before the version is raised automatically. An upgrade restarts the
/// members, so it can be rolled back during this period.
const UPTIME_MIN: Duration = Duration::from_secs(24 * 3600);

/// How often the leader of group 0 polls the members while it waits to raise the version.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The last attempt to raise the version that failed because of a member.
#[derive(Debug)]
pub(crate) struct FailedRaise {
    version: u32,
    at: Instant,
    error: Error,
}

/// Raises the cluster version a day after an upgrade.
pub(crate) async fn raise_if_due(metadata: Arc<MetadataGroup>) -> Ending {
    let cluster =
        metadata.view.cluster().filter(|cluster| cluster.check_version(meta::supported_version()).is_err());
    let is_leader = metadata.view.local_member().is_some_and(|local_member| leads(&local_member.meta));
    let Some(cluster) = cluster.filter(|_| is_leader) else { return Ok(()) };
    let known = metadata.supported_versions(&cluster.state, UPTIME_MIN).await;
    if let Some(newest) = cluster.state.common_version(&known)
        && let Err(error) = metadata.cluster_at_version(newest, Instant::now() + COMMIT_TIMEOUT).await
    {
        tracing::debug!(%error, "failed to raise the cluster version, retrying");
    }
    Ok(())
}

/// Returns whether a process has been running for at least `minimum`. Both times are from the clock of its node, in
/// milliseconds since the Unix epoch.
fn has_run_for(minimum: Duration, started_at: u64, now: u64) -> bool {
    Duration::from_millis(now.saturating_sub(started_at)) >= minimum
}

impl MetadataGroup {
    /// Registers a call like [`Leaders::enter`](super::leaders::Leaders::enter), and waits for the cluster version that it needs.
    pub(super) async fn enter_at_version(&self, needed: u32, call: &Call) -> Result<OwnedSemaphorePermit> {
        let running = self.leaders.enter()?;
        if needed > self.view.cluster_version() {
            self.cluster_at_version(needed, call.deadline).await?;
        }
        Ok(running)
    }

    /// Returns the cluster once it has at least the version `needed`. Raises the version if necessary.
    ///
    /// # Errors
    /// Returns [`Reason::ClusterRefused`] if a member does not support this version, or does not respond.
    pub(super) async fn cluster_at_version(&self, needed: u32, deadline: Instant) -> Result<Arc<Cluster>> {
        let cluster = self.view.require_cluster()?;
        match cluster.check_version(needed) {
            Ok(()) => Ok(cluster),
            Err(_) => self.raise_version(needed, deadline).await,
        }
    }

    /// Raises the cluster version. The future is boxed, because every write would otherwise need memory for it.
    fn raise_version(&self, needed: u32, deadline: Instant) -> BoxFuture<'_, Result<Arc<Cluster>>> {
        let raised = async move {
            self.propose_version(needed).await?;
            self.view.wait_for_version(needed).await
        };
        Box::pin(async move {
            let late = |_| {
                let message = format!("the deadline passed before cluster version {needed} was reached");
                Error::new(Reason::DeadlineExceeded, message)
            };
            timeout_at(deadline, raised).await.map_err(late)?
        })
    }

    async fn propose_version(&self, needed: u32) -> Result<()> {
        // Only one command at a time asks the members. The others wait for its result.
        let mut refusal = self.version_refusal.lock().await;
        if let Some(known) = &*refusal
            && known.version <= needed
            && known.at.elapsed() < REFUSAL_PERIOD
        {
            return Err(known.error.clone());
        }
        loop {
            let cluster = self.view.require_cluster()?;
            if cluster.check_version(needed).is_ok() {
                return Ok(());
            }
            let state = &cluster.state;
            let known = self.supported_versions(state, Duration::ZERO).await;
            if let Err(why) = state.check_support(needed, &known) {
                let error = Error::new(Reason::ClusterRefused, why);
                *refusal = Some(FailedRaise { version: needed, at: Instant::now(), error: error.clone() });
                return Err(error);
            }
            let raise = meta::Command::SetVersion { version: needed, epoch: state.epoch };
            match self.change(&raise, Instant::now() + COMMIT_TIMEOUT).await {
                Ok(_) => {
                    tracing::info!(
                        version = needed,
                        "cluster version raised: older releases can't start any more"
                    );
                    return Ok(());
                }
                Err(error) if error.reason == Reason::ClusterRefused => {
                    // If the cluster has changed in the meantime, it may have a new member, which must be asked, too.
                    if timeout(APPLY_TIMEOUT, self.view.topology_changed(state.epoch)).await.is_err() {
                        return Err(error);
                    }
                }
                // Even if the outcome is unknown, the command that needs the version has certainly had no effect.
                Err(error) => {
                    let message = format!("can't raise the cluster version to {needed}: {error}");
                    return Err(refused(message));
                }
            }
        }
    }

    /// Returns the newest cluster version that each member supports. Omits members that do not respond or have been
    /// running for less than `uptime_min`.
    async fn supported_versions(&self, state: &meta::State, uptime_min: Duration) -> BTreeMap<NodeId, u32> {
        let answers =
            self.leaders.peers.ask_others(state, peer::Describe {}, Instant::now() + QUERY_TIMEOUT).await;
        let others = answers.into_iter().filter_map(|(number, answer)| {
            let answer = answer.ok()?;
            let started_at = answer.node.map_or(0, |node| node.started_at_unix_ms);
            has_run_for(uptime_min, started_at, answer.clock_unix_ms)
                .then_some((number, answer.cluster_version_max))
        });
        let me =
            self.view.own_number().filter(|_| has_run_for(uptime_min, self.started_at_unix_ms, unix_ms()));
        others.chain(me.map(|me| (me, meta::supported_version()))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_upgrade_can_be_undone_for_a_day() {
        let (started_at, day) = (1_800_000_000_000, 24 * 3600 * 1000);
        assert!(!has_run_for(UPTIME_MIN, started_at, started_at + day - 1));
        assert!(has_run_for(UPTIME_MIN, started_at, started_at + day));
        assert!(!has_run_for(UPTIME_MIN, started_at, 0), "the clock was set back");
        assert!(has_run_for(Duration::ZERO, started_at, 0), "the clock does not matter");
    }
}

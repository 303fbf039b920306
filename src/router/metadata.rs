//! Proposes commands to group 0. Unlike writes, they are idempotent, so they are repeated even if their outcome is unknown.

use std::sync::Arc;

use tokio::time::Instant;

use super::cluster_version::FailedRaise;
use super::leaders::Leaders;
use super::retry::Rule;
use crate::budget::Call;
use crate::error::{Error, Reason, Result};
use crate::meta;
use crate::peer;
use crate::runtime::unix_ms;
use crate::types::GroupId;
use crate::view::ClusterView;

/// Group 0, wherever it is led.
#[derive(Debug)]
pub struct MetadataGroup {
    pub(super) view: Arc<ClusterView>,
    pub(super) leaders: Arc<Leaders>,
    /// The last failed attempt to raise the cluster version. Locked during each attempt.
    pub(super) version_refusal: tokio::sync::Mutex<Option<FailedRaise>>,
    pub(crate) started_at_unix_ms: u64,
}

impl MetadataGroup {
    /// Proposes an administrative command like [`MetadataGroup::change`], and records it in the audit log. `action` describes the
    /// change.
    ///
    /// # Errors
    /// Returns [`Reason::PermissionDenied`] if group 0 no longer accepts the actor.
    pub(crate) async fn change_audited(
        &self,
        actor: &meta::Actor,
        action: &str,
        command: meta::Command,
        deadline: Instant,
    ) -> Result<meta::Response> {
        let entry = meta::AuditEntry::new(unix_ms(), actor.clone(), action);
        self.cluster_at_version(command.needed_version(), deadline).await?;
        let command = meta::Command::Audited { entry, command: Box::new(command) };
        self.change(&command, deadline).await
    }

    /// Proposes a command to the leader of group 0, and retries until there is a response. This is safe, because every
    /// command is idempotent.
    ///
    /// # Errors
    /// Returns [`Reason::OutcomeUnknown`] if the outcome of any attempt is unknown and no later attempt got a response.
    /// This applies even if the last attempt certainly failed, because the command from the earlier attempt may have
    /// been committed, or may still be.
    pub(crate) async fn change(&self, command: &meta::Command, deadline: Instant) -> Result<meta::Response> {
        if let Some(cluster) = self.view.cluster() {
            cluster.check_version(command.needed_version())?;
        }
        // Group 0 checks the actor of a command when it applies it.
        let call = &Call::internal(deadline);
        let request =
            peer::Propose { group: GroupId::META, command: meta::encode_command(command), attempt: None };
        let propose = || async {
            let answer = self.leaders.attempt(&*self.leaders.replicas, request.clone(), call).await?;
            match meta::decode_response(&answer) {
                // An earlier attempt may have taken the rights of its own actor away, so this is an error of the attempt.
                Ok(meta::Response::Denied) => {
                    let why =
                        "the token was revoked or has expired, or its user is no longer an administrator";
                    Err(Error::new(Reason::PermissionDenied, why))
                }
                answer => Ok(answer),
            }
        };
        self.leaders
            .repeat(Rule::Command, call, propose)
            .await?
            .map_err(|why| Error::new(Reason::ClusterRefused, why))
    }
}

//! Tells the cluster what is known about a target. Its status, its metrics and the alert show that.

use rushkv_client::Client;
use rushkv_protocol::limits::BACKUP_TEXT_BYTES_MAX;
use rushkv_protocol::proto::v1::report_backup_request::Finding;
use rushkv_protocol::proto::v1::{Cut, ReportBackupRequest, VerifiedPoint};

use super::location::Target;
use super::names::{PointName, TargetId};
use super::{Result, patiently};

pub struct Reporter<'a> {
    client: &'a Client,
    cluster_id: &'a str,
    target: &'a Target,
    id: TargetId,
}

impl<'a> Reporter<'a> {
    pub fn new(client: &'a Client, cluster: &'a Cut, target: &'a Target, id: TargetId) -> Reporter<'a> {
        Reporter { client, cluster_id: &cluster.cluster_id, target, id }
    }

    /// Returns the point that counts as verified in a description of the cluster.
    pub fn verified_in(&self, cluster: &Cut) -> Option<PointName> {
        PointName::parse(&self.target.key, &cluster.targets.iter().find(|target| target.id == self.id)?.point)
    }

    pub async fn verified(&self, point: &PointName) -> Result<()> {
        let PointName { at_unix_ms, interval_ms, .. } = *point;
        self.send(Finding::Verified(VerifiedPoint {
            point: point.file(&self.target.key),
            at_unix_ms,
            interval_ms,
        }))
        .await
    }

    /// Withdraws the point that was reported last.
    pub async fn problem(&self, problem: &str) -> Result<()> {
        let mut problem = problem.replace(char::is_control, " ");
        problem.truncate(problem.floor_char_boundary(BACKUP_TEXT_BYTES_MAX));
        self.send(Finding::Problem(problem)).await
    }

    async fn send(&self, finding: Finding) -> Result<()> {
        let request = ReportBackupRequest {
            cluster_id: self.cluster_id.into(),
            target: self.id,
            url_hash: self.target.url_hash(),
            finding: Some(finding),
        };
        patiently(|| self.client.report_backup(request.clone())).await.map(drop)
    }
}

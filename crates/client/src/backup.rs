//! The calls behind `rushkvctl backup` and `rushkvctl restore`. `proto/rushkv/v1/backup.proto` describes them. All of
//! them are safe to repeat.

use std::time::Duration;

use rushkv_protocol::error::Result;
use rushkv_protocol::limits;
use rushkv_protocol::proto::v1;
use rushkv_protocol::proto::v1::backup_client::BackupClient;
use rushkv_protocol::rpc::{GatedChannel, Kind};
use tokio::time::Instant;

use crate::Client;
use crate::call::BatchStatus;

/// The time that a read of changes needs at each endpoint, including its wait.
const READ_TIME: Duration = Duration::from_secs(2);

impl Client {
    pub async fn take_cut(&self, request: v1::TakeCutRequest) -> Result<v1::Cut> {
        self.query(request, |channel, it| async move { client(channel).take_cut(it).await }).await
    }

    /// Prefers the leader of the partition that holds `hash`.
    pub async fn read_changes(
        &self,
        hash: u64,
        request: &v1::ReadChangesRequest,
    ) -> Result<v1::ReadChangesResponse> {
        let deadline = self.deadline().max(Instant::now() + READ_TIME * self.inner.pool.usable(&[]) as u32);
        let send = |channel, it| async move { client(channel).read_changes(it).await };
        Ok(self
            .caller()
            .call_for_keys(Kind::Read, &[hash], request, deadline, send, |_| BatchStatus::Done)
            .await?
            .0)
    }

    pub async fn lease_target(&self, request: v1::LeaseTargetRequest) -> Result<v1::LeaseTargetResponse> {
        self.query(request, |channel, it| async move { client(channel).lease_target(it).await }).await
    }

    pub async fn report_backup(&self, request: v1::ReportBackupRequest) -> Result<v1::ReportBackupResponse> {
        self.query(request, |channel, it| async move { client(channel).report_backup(it).await }).await
    }

    pub async fn forget_target(&self, request: v1::ForgetTargetRequest) -> Result<v1::ForgetTargetResponse> {
        self.query(request, |channel, request| async move { client(channel).forget_target(request).await })
            .await
    }

    pub async fn begin_restore(&self, request: v1::BeginRestoreRequest) -> Result<v1::BeginRestoreResponse> {
        self.query(request, |channel, it| async move { client(channel).begin_restore(it).await }).await
    }

    pub async fn clear_partition(
        &self,
        request: v1::ClearPartitionRequest,
    ) -> Result<v1::ClearPartitionResponse> {
        self.query(request, |channel, it| async move { client(channel).clear_partition(it).await }).await
    }

    /// Prefers the leader of the partition that holds `hash`.
    pub async fn import_records(&self, hash: u64, request: &v1::ImportRecordsRequest) -> Result<()> {
        let (deadline, send) =
            (self.deadline(), |channel, it| async move { client(channel).import_records(it).await });
        self.caller()
            .call_for_keys(Kind::Write, &[hash], request, deadline, send, |_| BatchStatus::Done)
            .await
            .map(drop)
    }

    pub async fn finish_restore(
        &self,
        request: v1::FinishRestoreRequest,
    ) -> Result<v1::FinishRestoreResponse> {
        self.query(request, |channel, it| async move { client(channel).finish_restore(it).await }).await
    }
}

fn client(channel: GatedChannel) -> BackupClient<GatedChannel> {
    BackupClient::new(channel).max_decoding_message_size(limits::FEED_RESPONSE_BYTES_MAX)
}

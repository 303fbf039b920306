//! Calls for administrators: maintenance of data and nodes, and users.
//!
//! The client retries a change to a user only if it definitely did not happen. It retries all other calls in the same
//! way as reads.

use std::future::Future;

use rushkv_protocol::Trust;
use rushkv_protocol::address::HostPort;
use rushkv_protocol::cluster_url::ClusterUrl;
use rushkv_protocol::error::Result;
use rushkv_protocol::limits;
use rushkv_protocol::proto::v1;
use rushkv_protocol::proto::v1::maintenance_client::MaintenanceClient;
use rushkv_protocol::proto::v1::usage_client::UsageClient;
use rushkv_protocol::proto::v1::users_client::UsersClient;
use rushkv_protocol::rpc::{GatedChannel, Kind};

use crate::{Client, cluster_client};

impl Client {
    /// Returns the settings as a URL. There is none if the client uses no TLS, a socket, a CA file or a secret file.
    pub fn url(&self) -> Option<ClusterUrl> {
        let settings = &self.inner.settings;
        let ca_hash = match settings.trust.as_ref()? {
            Trust::KeyHash(hash) => Some(*hash),
            Trust::System => None,
            Trust::File(_) | Trust::Secret(_) => return None,
        };
        let addresses = self.inner.pool.names.iter().map(|name| HostPort::parse(name, None).ok());
        Some(ClusterUrl {
            addresses: addresses.collect::<Option<_>>()?,
            token: settings.token.clone(),
            ca_hash,
        })
    }

    /// Compares the replicas of the given partitions, or of all partitions if the list is empty.
    ///
    /// Replicas that differ from the majority are quarantined and replaced.
    pub async fn compare(&self, partitions: Vec<u32>) -> Result<Vec<v1::Comparison>> {
        let send =
            |channel, request| async move { maintenance_client(channel).check_consistency(request).await };
        let answer: v1::CheckConsistencyResponse =
            self.query(v1::CheckConsistencyRequest { partitions }, send).await?;
        Ok(answer.comparisons)
    }

    /// Starts a scrub on every node. A scrub verifies all records on the node's disk. Returns once the scrubs have
    /// started.
    pub async fn scrub(&self) -> Result<v1::ScrubResponse> {
        let send = |channel, request| async move { maintenance_client(channel).scrub(request).await };
        self.query(v1::ScrubRequest {}, send).await
    }

    /// Starts a compaction on the node named `node`, to free the disk space that deleted keys still use. Returns once
    /// the compaction has started.
    ///
    /// # Errors
    ///
    /// [`NotFound`](crate::error::Reason::NotFound): the cluster has no node with this name.
    pub async fn compact(&self, node: &str) -> Result<()> {
        let send = |channel, request| async move { maintenance_client(channel).compact(request).await };
        let v1::CompactResponse {} = self.query(v1::CompactRequest { node: node.to_string() }, send).await?;
        Ok(())
    }

    /// Drains the node named `node`: until you call [`undrain`](Client::undrain), other nodes lead its partitions if
    /// they can.
    ///
    /// # Errors
    ///
    /// [`NotFound`](crate::error::Reason::NotFound): the cluster has no node with this name.
    pub async fn drain(&self, node: &str) -> Result<()> {
        self.set_drained(node, false).await
    }

    /// Stops draining the node named `node`.
    ///
    /// # Errors
    ///
    /// [`NotFound`](crate::error::Reason::NotFound): the cluster has no node with this name.
    pub async fn undrain(&self, node: &str) -> Result<()> {
        self.set_drained(node, true).await
    }

    async fn set_drained(&self, node: &str, cancel: bool) -> Result<()> {
        let send = |channel, request| async move { maintenance_client(channel).drain(request).await };
        let v1::DrainResponse {} =
            self.query(v1::DrainRequest { node: node.to_string(), cancel }, send).await?;
        Ok(())
    }

    /// Lets the node named `node` serve clients again after it has reported `NODE_FENCED`. Returns whether it was fenced.
    ///
    /// # Errors
    ///
    /// [`InvalidArgument`](crate::error::Reason::InvalidArgument): the client is connected to another node.
    pub async fn unfence(&self, node: &str) -> Result<bool> {
        let send = |channel, request| async move { maintenance_client(channel).unfence(request).await };
        let answer: v1::UnfenceResponse =
            self.query(v1::UnfenceRequest { node: node.to_string() }, send).await?;
        Ok(answer.changed)
    }

    /// Ends `VOTER_MISSING` and `NODE_OUTDATED` for the nodes in `lost`, although acknowledged writes may be lost. Returns the
    /// names of the nodes that now continue. Repeat the call until these problems have ended.
    pub async fn accept_loss(&self, lost: &[String]) -> Result<Vec<String>> {
        let send = |channel, request| async move { maintenance_client(channel).accept_loss(request).await };
        let answer: v1::AcceptLossResponse =
            self.query(v1::AcceptLossRequest { lost_nodes: lost.to_vec() }, send).await?;
        Ok(answer.nodes)
    }

    /// Creates a cluster of the node that responds and its peers, unless that node is a member of one.
    ///
    /// # Errors
    ///
    /// [`ClusterRefused`](crate::error::Reason::ClusterRefused): a peer does not respond in time, or is not empty.
    pub async fn init_cluster(&self) -> Result<v1::InitResponse> {
        let send = |channel, request| async move { maintenance_client(channel).init(request).await };
        self.query(v1::InitRequest {}, send).await
    }

    /// Makes a removed node set its data aside and join again. The client has to be connected to this node. If `node` is
    /// empty, the node that responds does so.
    ///
    /// # Errors
    ///
    /// [`InvalidArgument`](crate::error::Reason::InvalidArgument): the client is connected to another node.
    pub async fn rejoin(&self, node: &str) -> Result<v1::RejoinResponse> {
        let send = |channel, request| async move { maintenance_client(channel).rejoin(request).await };
        self.query(v1::RejoinRequest { node: node.to_string() }, send).await
    }

    /// Returns the id of the cluster. Unlike [`cluster_info`](Client::cluster_info), this needs no rule.
    pub async fn cluster_id(&self) -> Result<String> {
        Ok(self.identify().await?.cluster_id)
    }

    /// Returns who the cluster, the responding node and the caller are. This needs no rule.
    pub async fn identify(&self) -> Result<v1::IdentifyResponse> {
        let send = |channel, request| async move { cluster_client(channel).identify(request).await };
        self.query(v1::IdentifyRequest {}, send).await
    }

    /// Returns the plan for a change to the cluster, such as `leave node4`, without applying it.
    /// [`v1::PlanChangeRequest::change`] lists all changes.
    ///
    /// # Errors
    ///
    /// [`InvalidArgument`](crate::error::Reason::InvalidArgument): the change is not valid.
    pub async fn plan_change(&self, change: &str) -> Result<v1::Plan> {
        let send = |channel, request| async move { maintenance_client(channel).plan_change(request).await };
        self.query(v1::PlanChangeRequest { change: change.to_string() }, send).await
    }

    /// Applies a plan. Returns once the cluster has durably recorded the change. The replicas move in the background.
    ///
    /// # Errors
    ///
    /// [`ClusterRefused`](crate::error::Reason::ClusterRefused): the cluster has changed since the plan was made, or
    /// the change is not possible.
    pub async fn apply_plan(&self, id: &str) -> Result<v1::ApplyPlanResponse> {
        let send = |channel, request| async move { maintenance_client(channel).apply_plan(request).await };
        self.query(v1::ApplyPlanRequest { id: id.to_string() }, send).await
    }

    /// Returns the partitions whose replicas are moving or waiting to move.
    pub async fn moves(&self) -> Result<v1::ListMovesResponse> {
        let send = |channel, request| async move { maintenance_client(channel).list_moves(request).await };
        self.query(v1::ListMovesRequest {}, send).await
    }

    /// Pauses or resumes all moves.
    pub async fn control_moves(&self, control: v1::MoveControl) -> Result<()> {
        self.send_control(v1::ControlMovesRequest { control: control.into(), ..Default::default() }).await
    }

    /// Cancels a cluster change while its replicas are still moving. [`v1::ListMovesResponse::change`] identifies the
    /// change.
    ///
    /// # Errors
    ///
    /// [`ClusterRefused`](crate::error::Reason::ClusterRefused): there has been another change since then.
    pub async fn cancel_change(&self, change: u64) -> Result<()> {
        let control = v1::MoveControl::Cancel.into();
        self.send_control(v1::ControlMovesRequest { control, change, partition: None }).await
    }

    /// Ends the split into this new partition, which has the problem `SPLIT_MISMATCH`. The old partition removes its
    /// originals of the moved records.
    ///
    /// # Errors
    ///
    /// [`ClusterRefused`](crate::error::Reason::ClusterRefused): there is no such split.
    pub async fn finish_split(&self, partition: u32) -> Result<()> {
        let control = v1::MoveControl::FinishSplit.into();
        self.send_control(v1::ControlMovesRequest { control, change: 0, partition: Some(partition) }).await
    }

    async fn send_control(&self, request: v1::ControlMovesRequest) -> Result<()> {
        let send = |channel, request| async move { maintenance_client(channel).control_moves(request).await };
        let v1::ControlMovesResponse {} = self.query(request, send).await?;
        Ok(())
    }

    /// Returns all users with their rules and tokens.
    pub async fn users(&self) -> Result<Vec<v1::User>> {
        let send = |channel, request| async move { users_client(channel).list_users(request).await };
        let answer: v1::ListUsersResponse = self.query(v1::ListUsersRequest {}, send).await?;
        Ok(answer.users)
    }

    /// Adds a user.
    ///
    /// # Errors
    ///
    /// [`ClusterRefused`](crate::error::Reason::ClusterRefused): another user has this name or this token, or there are
    /// too many users.
    pub async fn add_user(&self, request: v1::AddUserRequest) -> Result<v1::ChangeUserResponse> {
        let send = |channel, request| async move { users_client(channel).add_user(request).await };
        self.change_user(request, send).await
    }

    /// Makes the users match a declaration, and returns the differences.
    ///
    /// # Errors
    ///
    /// [`ClusterRefused`](crate::error::Reason::ClusterRefused): a token would belong to two users, or there would be too
    /// many users.
    pub async fn apply_users(&self, request: v1::ApplyUsersRequest) -> Result<v1::ApplyUsersResponse> {
        let send = |channel, request| async move { users_client(channel).apply_users(request).await };
        Ok(self.caller().call(Kind::Write, &request, self.deadline(), send).await?.0)
    }

    /// Replaces or extends a user's rules.
    ///
    /// # Errors
    ///
    /// [`NotFound`](crate::error::Reason::NotFound): the cluster has no user with this name.
    pub async fn set_rules(&self, request: v1::SetRulesRequest) -> Result<v1::ChangeUserResponse> {
        let send = |channel, request| async move { users_client(channel).set_rules(request).await };
        self.change_user(request, send).await
    }

    /// Removes a user and all of the user's tokens.
    ///
    /// # Errors
    ///
    /// [`NotFound`](crate::error::Reason::NotFound): the cluster has no user with this name.
    pub async fn remove_user(&self, user: &str) -> Result<v1::ChangeUserResponse> {
        let send = |channel, request| async move { users_client(channel).remove_user(request).await };
        self.change_user(v1::RemoveUserRequest { user: user.to_string() }, send).await
    }

    /// Adds a token to a user.
    ///
    /// # Errors
    ///
    /// - [`NotFound`](crate::error::Reason::NotFound): the cluster has no user with this name.
    /// - [`ClusterRefused`](crate::error::Reason::ClusterRefused): the user has too many tokens.
    pub async fn add_token(&self, request: v1::AddTokenRequest) -> Result<v1::ChangeUserResponse> {
        let send = |channel, request| async move { users_client(channel).add_token(request).await };
        self.change_user(request, send).await
    }

    /// Revokes the token with the id `token`.
    ///
    /// # Errors
    ///
    /// [`NotFound`](crate::error::Reason::NotFound): there is no such user, or the user has no such token.
    pub async fn revoke_token(&self, user: &str, token: &str) -> Result<v1::ChangeUserResponse> {
        let send = |channel, request| async move { users_client(channel).revoke_token(request).await };
        let request = v1::RevokeTokenRequest { user: user.to_string(), token: token.to_string() };
        self.change_user(request, send).await
    }

    async fn change_user<M, S, F>(&self, message: M, send: S) -> Result<v1::ChangeUserResponse>
    where
        M: Clone + Sync,
        S: Fn(GatedChannel, tonic::Request<M>) -> F + Sync,
        F: Future<Output = Result<tonic::Response<v1::ChangeUserResponse>, tonic::Status>> + Send + 'static,
    {
        Ok(self.caller().call(Kind::Write, &message, self.deadline(), send).await?.0)
    }

    /// Returns the busiest users, keys and partitions, and the recent slow calls.
    pub async fn top(&self) -> Result<v1::TopResponse> {
        let send = |channel, request| async move { UsageClient::new(channel).top(request).await };
        self.query(v1::TopRequest {}, send).await
    }

    /// Returns all quotas with their usage.
    pub async fn quotas(&self) -> Result<Vec<v1::QuotaUsage>> {
        let send = |channel, request| async move { UsageClient::new(channel).list_quotas(request).await };
        let answer: v1::ListQuotasResponse = self.query(v1::ListQuotasRequest {}, send).await?;
        Ok(answer.quotas)
    }

    /// Limits the bytes below a prefix. `None` removes its quota.
    pub async fn set_quota(&self, prefix: &str, limit: Option<u64>) -> Result<v1::SetQuotaResponse> {
        use v1::set_quota_request::Change;
        let change = Some(limit.map_or(Change::Remove(true), Change::LimitBytes));
        let request = v1::SetQuotaRequest { prefix: prefix.into(), change };
        let send = |channel, request| async move { UsageClient::new(channel).set_quota(request).await };
        Ok(self.caller().call(Kind::Write, &request, self.deadline(), send).await?.0)
    }

    /// Returns the latest administrative changes, oldest first.
    pub async fn audit_log(&self) -> Result<Vec<v1::AuditEntry>> {
        let send = |channel, request| async move { users_client(channel).list_audit_log(request).await };
        let answer: v1::ListAuditLogResponse = self.query(v1::ListAuditLogRequest {}, send).await?;
        Ok(answer.entries)
    }
}

fn maintenance_client(channel: GatedChannel) -> MaintenanceClient<GatedChannel> {
    MaintenanceClient::new(channel)
        .max_decoding_message_size(limits::DECODE_BYTES_MAX)
        .max_encoding_message_size(limits::DECODE_BYTES_MAX)
}

fn users_client(channel: GatedChannel) -> UsersClient<GatedChannel> {
    UsersClient::new(channel)
        .max_decoding_message_size(limits::DECODE_BYTES_MAX)
        .max_encoding_message_size(limits::DECODE_BYTES_MAX)
}

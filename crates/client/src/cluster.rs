//! Calls that show the state of the cluster, or change its members.

use std::time::Duration;

use bytes::Bytes;
use rushkv_protocol::error::{Error, Reason, Result};
use rushkv_protocol::proto::v1;
use rushkv_protocol::rpc::{GatedChannel, HAS_HINT, Kind};
use rushkv_protocol::{limits, removed};
use tokio::time::Instant;

use crate::{Client, cluster_client};

/// Timeout for requesting cluster information from another node if the first one is no longer a member.
const MEMBER_INFO_TIMEOUT: Duration = Duration::from_secs(1);

impl Client {
    /// Returns a summary of the cluster, as seen by the responding node.
    ///
    /// If that node was removed or is fenced, the client returns the response from a current member instead,
    /// if it can reach one.
    pub async fn cluster_info(&self) -> Result<v1::InfoResponse> {
        let send = |channel, request| async move { cluster_client(channel).info(request).await };
        self.ask_member(v1::InfoRequest {}, send, |info| Some(info)).await
    }

    /// Returns the summary, the nodes and the partitions of one moment, with the responding node's assessment. Like
    /// [`cluster_info`](Client::cluster_info), it prefers a current member.
    pub async fn overview(&self) -> Result<v1::OverviewResponse> {
        let send = |channel, request| async move { cluster_client(channel).overview(request).await };
        self.ask_member(v1::OverviewRequest {}, send, |overview| overview.info.as_ref()).await
    }

    /// Returns the [`overview`](Client::overview) of a current member.
    ///
    /// # Errors
    ///
    /// [`Unavailable`](Reason::Unavailable): only a removed or fenced node responds, which does not know the members.
    pub async fn overview_of_member(&self) -> Result<v1::OverviewResponse> {
        let overview = self.overview().await?;
        match overview.info.as_ref().and_then(removed) {
            Some(problem) => Err(Error::new(Reason::Unavailable, &problem.message).with(HAS_HINT, true)),
            None => Ok(overview),
        }
    }

    /// Returns all nodes in the cluster.
    pub async fn nodes(&self) -> Result<Vec<v1::Node>> {
        Ok(self.overview_of_member().await?.nodes)
    }

    /// Returns all partitions with their replicas.
    pub async fn partitions(&self) -> Result<Vec<v1::Partition>> {
        Ok(self.overview_of_member().await?.partitions)
    }

    /// Makes a call that removed and fenced nodes answer, too. `summary` finds the part of the response that shows this.
    async fn ask_member<M, R, S, F>(
        &self,
        request: M,
        send: S,
        summary: fn(&R) -> Option<&v1::InfoResponse>,
    ) -> Result<R>
    where
        M: Clone + Sync,
        R: Send + 'static,
        S: Fn(GatedChannel, tonic::Request<M>) -> F + Sync,
        F: Future<Output = Result<tonic::Response<R>, tonic::Status>> + Send + 'static,
    {
        let is_from_member = |response: &R| summary(response).and_then(removed).is_none();
        let deadline = self.deadline();
        let (first, asked) = self.caller().call(Kind::Read, &request, deadline, &send).await?;
        if is_from_member(&first) {
            return Ok(first);
        }
        // A removed node only knows the state of the cluster at the time of its removal. Use a member instead, for this
        // call and for later ones.
        for endpoint in self.inner.pool.all().iter() {
            if endpoint.name == asked {
                self.inner.pool.switch_from(endpoint);
                continue;
            }
            let until = deadline.min(Instant::now() + MEMBER_INFO_TIMEOUT);
            let left = until.saturating_duration_since(Instant::now());
            let answer = self.caller().attempt(Kind::Read, endpoint, &request, left, until, &send).await;
            if let Some(current) = answer.ok().map(tonic::Response::into_inner)
                && is_from_member(&current)
            {
                return Ok(current);
            }
        }
        Ok(first)
    }

    /// Returns a key's hash and partition. The key does not have to exist.
    pub async fn locate(&self, key: impl Into<Bytes>) -> Result<v1::LocateKeyResponse> {
        let key = key.into();
        limits::check_key(&key)?;
        let send = |channel, request| async move { cluster_client(channel).locate_key(request).await };
        self.query(v1::LocateKeyRequest { key }, send).await
    }

    /// Adds the node at `address` (`host:port`) to the cluster.
    ///
    /// The node must be the only member of its own cluster, which must never have accepted a write. The method returns
    /// once the cluster has durably recorded the request, and the node joins in the background.
    /// [`v1::JoinResponse::is_member`] shows whether it has already joined. Repeating the call has no effect.
    ///
    /// # Errors
    ///
    /// - [`ClusterRefused`](Reason::ClusterRefused): the node can't join this cluster.
    /// - [`Unavailable`](Reason::Unavailable): the node does not respond.
    pub async fn join(&self, address: &str) -> Result<v1::JoinResponse> {
        let request = v1::JoinRequest { address: address.to_string() };
        let send = |channel, request| async move { cluster_client(channel).join(request).await };
        Ok(self.caller().call(Kind::Write, &request, self.deadline(), send).await?.0)
    }

    /// Removes the node named `node` from the cluster, even if fewer failures will be tolerated. To check this first, use
    /// [`plan_change`](Client::plan_change).
    ///
    /// The method returns once the cluster has durably recorded the request. The node's replicas then move to other
    /// nodes in the background, and the node is removed after the last replica has moved. Repeating the call has no
    /// effect.
    ///
    /// # Errors
    ///
    /// - [`NotFound`](Reason::NotFound): the cluster has no node with this name.
    /// - [`ClusterRefused`](Reason::ClusterRefused): the node can't be removed.
    pub async fn leave(&self, node: &str) -> Result<()> {
        let request = v1::LeaveRequest { node: node.to_string() };
        let send = |channel, request| async move { cluster_client(channel).leave(request).await };
        self.caller().call(Kind::Write, &request, self.deadline(), send).await.map(drop)
    }

    pub(crate) async fn query<M, R, S, F>(&self, message: M, send: S) -> Result<R>
    where
        M: Clone + Sync,
        R: Send + 'static,
        S: Fn(GatedChannel, tonic::Request<M>) -> F + Sync,
        F: Future<Output = Result<tonic::Response<R>, tonic::Status>> + Send + 'static,
    {
        Ok(self.caller().call(Kind::Read, &message, self.deadline(), send).await?.0)
    }
}

//! Calls that show the state of the cluster, or change its members.

use std::time::Duration;

use bytes::Bytes;
use rushkv_protocol::error::Result;
use rushkv_protocol::proto::v1;
use rushkv_protocol::rpc::{GatedChannel, Kind};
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
        let (request, deadline) = (v1::InfoRequest {}, self.deadline());
        let (info, asked) = self.caller().call(Kind::Read, &request, deadline, send).await?;
        if removed(&info).is_none() {
            return Ok(info);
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
                && removed(&current).is_none()
            {
                return Ok(current);
            }
        }
        Ok(info)
    }

    /// Returns all nodes in the cluster.
    pub async fn nodes(&self) -> Result<Vec<v1::Node>> {
        let send = |channel, request| async move { cluster_client(channel).list_nodes(request).await };
        Ok(self.query(v1::ListNodesRequest {}, send).await?.nodes)
    }

    /// Returns all partitions with their replicas.
    pub async fn partitions(&self) -> Result<Vec<v1::Partition>> {
        let send = |channel, request| async move { cluster_client(channel).list_partitions(request).await };
        Ok(self.query(v1::ListPartitionsRequest {}, send).await?.partitions)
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
    /// - [`ClusterRefused`](crate::error::Reason::ClusterRefused): the node can't join this cluster.
    /// - [`Unavailable`](crate::error::Reason::Unavailable): the node does not respond.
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
    /// - [`NotFound`](crate::error::Reason::NotFound): the cluster has no node with this name.
    /// - [`ClusterRefused`](crate::error::Reason::ClusterRefused): the node can't be removed.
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

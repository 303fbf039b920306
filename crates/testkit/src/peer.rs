//! Calls a node as another member would.

use rushkv::codec::encode;
use rushkv::error::{Happened, Result, from_status};
use rushkv::kv::Record;
use rushkv::peer::reply::from_reply;
use rushkv::peer::{self, Header, Request};
use rushkv::proto::v1::cluster_client::ClusterClient;
use rushkv::proto::v1::peer_client::PeerClient;
use rushkv::proto::v1::{LocateKeyRequest, PeerCall};
use rushkv::request::Consistency;
use rushkv::types::PartitionId;
use tonic::transport::Channel;

pub struct Peer {
    channel: Channel,
    pub header: Header,
}

impl Peer {
    pub fn new(channel: Channel, cluster_id: &str) -> Peer {
        Peer { channel, header: Header { cluster_id: cluster_id.into(), ..Header::default() } }
    }

    pub async fn call<R: Request>(&self, request: R) -> Result<R::Response> {
        let call = PeerCall { request: encode(&(&self.header, request.into_wire())), ..PeerCall::default() };
        let reply = PeerClient::new(self.channel.clone()).call(call).await;
        from_reply(reply.map_err(|status| from_status(&status, Happened::Unknown))?.into_inner())
    }

    pub async fn propose(&self, group: u32, command: bytes::Bytes) -> Result<bytes::Bytes> {
        self.call(peer::Propose { group: rushkv::types::GroupId(group), command, attempt: None }).await
    }

    pub async fn get(&self, partition: u32, key: &str, consistency: Consistency) -> Result<Option<Record>> {
        let keys = vec![key.to_string().into()];
        self.call(peer::Get { partition: PartitionId(partition), keys, consistency }).await?.remove(0)
    }

    /// Returns the number of the partition that holds a key.
    pub async fn locate(&self, key: &str) -> Result<u32> {
        let request = LocateKeyRequest { key: key.to_string().into() };
        let located = ClusterClient::new(self.channel.clone()).locate_key(request).await;
        Ok(located.map_err(|status| from_status(&status, Happened::No))?.into_inner().partition.unwrap().id)
    }

    /// Reads a key from the node's own replica.
    pub async fn get_stale(&self, key: &str) -> Result<Option<Record>> {
        self.get(self.locate(key).await?, key, Consistency::Stale).await
    }
}

//! A common interface to all measured servers. This file also declares etcd's messages, with only the fields that are
//! used.

use bytes::Bytes;
use futures_util::StreamExt as _;
use rushkv_client::{Client, ScanOptions, Write};
use rushkv_protocol::cluster_url::ClusterUrl;
use rushkv_protocol::proto::original::rush_kv_client::RushKvClient;
use rushkv_protocol::proto::v1::kv_client::KvClient;
use rushkv_protocol::proto::v1::write_operation::Operation;
use rushkv_protocol::proto::v1::write_outcome::Outcome;
use rushkv_protocol::proto::{original, v1};
use rushkv_protocol::tls::Tls;
use rushkv_protocol::token::Token;
use tonic::Request;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::{Channel, Endpoint};
use tonic_prost::ProstCodec;

use crate::redis::Redis;
use crate::{Result, Server, TargetKind};

/// etcd's `PutRequest`. Also used as a `RangeRequest` for a single key, because the key has the same tag in both
/// messages, and as the echo server's message.
#[derive(Clone, PartialEq, prost::Message)]
pub struct KeyValue {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
}

/// etcd's `RangeRequest`.
#[derive(Clone, PartialEq, prost::Message)]
struct Range {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    range_end: Bytes,
    #[prost(int64, tag = "3")]
    limit: i64,
}

/// etcd's `RequestOp`. In etcd, the field belongs to a `oneof`, which has the same encoding.
#[derive(Clone, PartialEq, prost::Message)]
struct RequestOp {
    #[prost(message, optional, tag = "2")]
    put: Option<KeyValue>,
}

/// etcd's `TxnRequest`. Also used for batches that are sent to the echo server.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Txn {
    #[prost(message, repeated, tag = "2")]
    success: Vec<RequestOp>,
}

/// etcd's `RangeResponse`.
#[derive(Clone, PartialEq, prost::Message)]
struct RangeResponse {
    #[prost(message, repeated, tag = "2")]
    records: Vec<StoredKeyValue>,
}

/// etcd's `KeyValue`.
#[derive(Clone, PartialEq, prost::Message)]
struct StoredKeyValue {
    #[prost(bytes = "bytes", tag = "5")]
    value: Bytes,
}

/// A response whose contents are ignored.
#[derive(Clone, PartialEq, prost::Message)]
struct Ignored {}

type Record = (Bytes, Bytes);

/// The header with a user's token, if the server needs one.
type Authorization = Option<MetadataValue<Ascii>>;

/// One client's connection to a server.
pub enum Target {
    RushKv(Client),
    /// A client that was generated from `proto/rushkv/v1/kv.proto` and sends separate calls, as in any other language.
    Stock(KvClient<Channel>, Authorization),
    /// The same for `proto/rushkv.proto`, the API of the Go version.
    Original(RushKvClient<Channel>),
    Etcd(Grpc<Channel>),
    Redis(Redis),
    Echo(Grpc<Channel>),
}

/// The connections that the clients share. With Redis, each client has a connection of its own, because Redis handles
/// the requests on a connection one after another.
pub enum Targets {
    RushKv(Vec<Client>),
    Grpc(TargetKind, Vec<Channel>, Authorization),
    Redis(String),
}

impl Targets {
    pub async fn connect(server: &Server) -> Result<Targets> {
        // The URL of a RushKV cluster enables TLS, and can contain a token.
        let url = server.address.parse::<ClusterUrl>().ok();
        let addresses: Vec<String> = match &url {
            Some(url) => url.addresses.iter().map(ToString::to_string).collect(),
            None => server.address.split(',').map(String::from).collect(),
        };
        let count = server.connections.max(addresses.len());
        match server.target {
            TargetKind::Rushkv => {
                // Each RushKV client has one connection to every node, so a cluster needs fewer clients than
                // connections.
                let connect = |_| {
                    let client = Client::builder().endpoint(&server.address).connections(1);
                    client.pipelined(!server.unary).build()
                };
                let clients = (0..count.div_ceil(addresses.len())).map(connect);
                Ok(Targets::RushKv(clients.collect::<std::result::Result<_, _>>()?))
            }
            TargetKind::Redis => Ok(Targets::Redis(server.address.clone())),
            kind => {
                let tls = url.as_ref().and_then(|url| url.ca_hash).map(Tls::pinned);
                let token = url.and_then(|url| url.token);
                let header =
                    |token: Token| format!("Bearer {}", token.expose()).parse::<MetadataValue<Ascii>>();
                let authorization = token.map(header).transpose()?;
                let mut channels = Vec::new();
                for number in 0..count {
                    let address = &addresses[number % addresses.len()];
                    let endpoint = Endpoint::from_shared(format!("http://{address}"))?.tcp_nodelay(true);
                    channels.push(match &tls {
                        Some(tls) => tls.connect_lazy(&endpoint),
                        None => endpoint.connect().await?,
                    });
                }
                Ok(Targets::Grpc(kind, channels, authorization))
            }
        }
    }

    /// Returns the connection for a client.
    pub async fn of(&self, client: u64) -> Result<Target> {
        let at = |length: usize| client as usize % length;
        Ok(match self {
            Targets::RushKv(clients) => Target::RushKv(clients[at(clients.len())].clone()),
            Targets::Grpc(kind, channels, authorization) => {
                let channel = channels[at(channels.len())].clone();
                match kind {
                    TargetKind::Stock => Target::Stock(KvClient::new(channel), authorization.clone()),
                    TargetKind::Original => Target::Original(RushKvClient::new(channel)),
                    TargetKind::Etcd => Target::Etcd(Grpc::new(channel)),
                    _ => Target::Echo(Grpc::new(channel)),
                }
            }
            Targets::Redis(address) => Target::Redis(Redis::connect(address).await?),
        })
    }
}

impl Target {
    pub async fn put(&mut self, (key, value): Record) -> Result<()> {
        match self {
            Target::RushKv(client) => {
                client.put(key, value).await?;
            }
            Target::Stock(client, authorization) => {
                let put = v1::PutRequest { key, value, ..Default::default() };
                client.put(request(put, authorization)).await?;
            }
            Target::Original(client) => {
                let key = String::from_utf8(key.to_vec())?;
                let response = client.put(original::PutRequest { key, value }).await?.into_inner();
                if !response.success {
                    return Err(response.error.into());
                }
            }
            Target::Etcd(grpc) => {
                let _: Ignored = unary(grpc, "/etcdserverpb.KV/Put", KeyValue { key, value }).await?;
            }
            Target::Redis(redis) => redis.set(&[(key, value)]).await?,
            Target::Echo(grpc) => {
                let _: KeyValue = unary(grpc, "/bench.Echo/One", KeyValue { key, value }).await?;
            }
        }
        Ok(())
    }

    /// Reads an existing key. The read is linearizable if the server supports that.
    pub async fn get(&mut self, (key, expected): Record) -> Result<()> {
        let found = match self {
            Target::RushKv(client) => client.get(key).await?.map(|record| record.value.len()),
            Target::Stock(client, authorization) => {
                let get = v1::GetRequest { key, ..Default::default() };
                let response = client.get(request(get, authorization)).await?.into_inner();
                response.record.map(|record| record.value.len())
            }
            Target::Original(client) => {
                let key = String::from_utf8(key.to_vec())?;
                let response = client.get(original::GetRequest { key }).await?.into_inner();
                response.success.then_some(response.value.len())
            }
            Target::Etcd(grpc) => {
                let request = KeyValue { key, value: Bytes::new() };
                let found: RangeResponse = unary(grpc, "/etcdserverpb.KV/Range", request).await?;
                found.records.first().map(|record| record.value.len())
            }
            Target::Redis(redis) => redis.get(&key).await?,
            // The echo server returns the request, so send a request that is as large as a response to a get.
            Target::Echo(grpc) => {
                let value = expected.clone();
                let echo: KeyValue = unary(grpc, "/bench.Echo/One", KeyValue { key, value }).await?;
                Some(echo.value.len())
            }
        };
        match found {
            Some(length) if length == expected.len() => Ok(()),
            found => Err(format!("an existing key has an unexpected length: {found:?}").into()),
        }
    }

    /// Writes records with distinct keys.
    pub async fn batch(&mut self, records: Vec<Record>) -> Result<()> {
        match self {
            Target::RushKv(client) => {
                let put = |(key, value)| Write::put(key, value);
                let ops: Vec<Write> = records.into_iter().map(put).collect();
                for outcome in client.batch_write(&ops).await? {
                    outcome?;
                }
            }
            Target::Stock(client, authorization) => {
                let put = |(key, value)| v1::PutRequest { key, value, ..Default::default() };
                let operation = |record| v1::WriteOperation { operation: Some(Operation::Put(put(record))) };
                let operations = records.into_iter().map(operation).collect();
                let batch = v1::BatchWriteRequest { operations, ..Default::default() };
                let response = client.batch_write(request(batch, authorization)).await?.into_inner();
                let is_failure =
                    |outcome: &v1::WriteOutcome| matches!(outcome.outcome, Some(Outcome::Error(_)));
                if response.outcomes.iter().any(is_failure) {
                    return Err("an operation of a batch failed".into());
                }
            }
            Target::Original(_) => return Err("the API of the Go version has no batches".into()),
            Target::Etcd(grpc) => {
                let _: Ignored = unary(grpc, "/etcdserverpb.KV/Txn", txn(records)).await?;
            }
            Target::Redis(redis) => redis.set(&records).await?,
            Target::Echo(grpc) => {
                let _: Txn = unary(grpc, "/bench.Echo/Many", txn(records)).await?;
            }
        }
        Ok(())
    }

    /// Writes two records in a transaction.
    pub async fn put_both(&mut self, records: [Record; 2]) -> Result<()> {
        if matches!(self, Target::Etcd(_)) {
            return self.batch(records.into()).await;
        }
        let then = records.map(|(key, value)| Write::put(key, value).into()).into();
        let txn = rushkv_client::Txn { then, ..Default::default() };
        let succeeded = match self {
            Target::RushKv(client) => client.txn(txn).await?.succeeded,
            Target::Stock(client, authorization) => {
                client.txn(request(txn.to_wire(None), authorization)).await?.into_inner().succeeded
            }
            _ => return Err("this transaction is only measured with RushKV".into()),
        };
        Ok(succeeded.then_some(()).ok_or("the condition failed")?)
    }

    /// Reads up to `limit` records, starting at `key`. Returns the number of records.
    pub async fn scan(&mut self, key: Bytes, limit: u64) -> Result<u64> {
        match self {
            Target::RushKv(client) => {
                let options = ScanOptions { start: key, limit: Some(limit), ..ScanOptions::default() };
                let mut records = client.scan(options);
                let mut count = 0;
                while let Some(record) = records.next().await {
                    record?;
                    count += 1;
                }
                Ok(count)
            }
            Target::Etcd(grpc) => {
                let range_end = Bytes::from_static(b"bench;");
                let request = Range { key, range_end, limit: i64::try_from(limit)? };
                let found: RangeResponse = unary(grpc, "/etcdserverpb.KV/Range", request).await?;
                Ok(found.records.len() as u64)
            }
            _ => Err("scans are only measured with RushKV's client and etcd".into()),
        }
    }
}

fn request<M>(message: M, authorization: &Authorization) -> Request<M> {
    let mut request = Request::new(message);
    if let Some(header) = authorization {
        request.metadata_mut().insert("authorization", header.clone());
    }
    request
}

async fn unary<Q, A>(grpc: &mut Grpc<Channel>, path: &'static str, message: Q) -> Result<A>
where
    Q: prost::Message + Send + Sync + 'static,
    A: prost::Message + Default + Send + Sync + 'static,
{
    grpc.ready().await?;
    let codec = ProstCodec::<Q, A>::default();
    Ok(grpc.unary(Request::new(message), PathAndQuery::from_static(path), codec).await?.into_inner())
}

fn txn(records: Vec<Record>) -> Txn {
    let put = |(key, value)| RequestOp { put: Some(KeyValue { key, value }) };
    Txn { success: records.into_iter().map(put).collect() }
}

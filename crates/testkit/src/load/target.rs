//! Where a load sends its calls.

use std::time::Duration;

use rushkv::proto::v1::kv_client::KvClient;
use rushkv::proto::v1::write_operation::Operation;
use rushkv::proto::v1::write_outcome::Outcome as Response;
use rushkv::proto::v1::{BatchWriteRequest, GetRequest, WriteOperation};
use rushkv_client::error::{Error, Happened, Result};
use rushkv_client::{Client, Outcome, Record, Write};
use rushkv_protocol::error::{from_operation, from_status};
use tonic::transport::Channel;
use tonic::{Request, Status};

/// Timeouts of the calls to a single node.
const READ_TIMEOUT: Duration = Duration::from_millis(1500);
const WRITE_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, Clone)]
pub enum Target {
    /// One node, through a generated client. Nothing is retried, so the test sees each response of that node.
    Node(Channel),
    /// The whole cluster, through the client library with its routing and retries.
    Cluster(Client),
}

impl Target {
    pub(super) async fn get(&self, key: String) -> Result<Option<Record>> {
        match self {
            Target::Cluster(client) => client.get(key).await,
            Target::Node(channel) => {
                let request = request(GetRequest { key: key.into(), ..Default::default() }, READ_TIMEOUT);
                let response = KvClient::new(channel.clone()).get(request).await.map_err(failed)?;
                Ok(response.into_inner().record.map(Record::from))
            }
        }
    }

    /// Sends one put or delete as a call of its own, and several as a batch. Returns a result for each.
    pub(super) async fn write(&self, writes: &[Write]) -> Vec<Result<Outcome>> {
        let results = match (self, writes) {
            (Target::Cluster(client), [write]) => Ok(vec![client.write(write.clone()).await]),
            (Target::Cluster(client), _) => client.batch_write(writes).await,
            (Target::Node(channel), [write]) => Ok(vec![write_one(channel, write).await]),
            (Target::Node(channel), _) => write_batch(channel, writes).await,
        };
        let results = results.unwrap_or_else(|error| vec![Err(error); writes.len()]);
        assert_eq!(results.len(), writes.len());
        results
    }
}

async fn write_one(channel: &Channel, write: &Write) -> Result<Outcome> {
    let mut client = KvClient::new(channel.clone());
    let response = match write.to_wire(None) {
        Operation::Put(put) => {
            client.put(request(put, WRITE_TIMEOUT)).await.map_err(failed)?.map(Response::Put)
        }
        Operation::Delete(delete) => {
            client.delete(request(delete, WRITE_TIMEOUT)).await.map_err(failed)?.map(Response::Delete)
        }
        other => unreachable!("a load only puts and deletes: {other:?}"),
    };
    outcome(response.into_inner(), write)
}

async fn write_batch(channel: &Channel, writes: &[Write]) -> Result<Vec<Result<Outcome>>> {
    let operations =
        writes.iter().map(|write| WriteOperation { operation: Some(write.to_wire(None)) }).collect();
    let request = request(BatchWriteRequest { operations, ..Default::default() }, WRITE_TIMEOUT);
    let response = KvClient::new(channel.clone()).batch_write(request).await.map_err(failed)?;
    let responses = response.into_inner().outcomes;
    assert_eq!(responses.len(), writes.len());
    let pairs = responses.into_iter().zip(writes);
    Ok(pairs.map(|(response, write)| outcome(response.outcome.unwrap(), write)).collect())
}

fn outcome(response: Response, write: &Write) -> Result<Outcome> {
    match response {
        Response::Error(error) => Err(from_operation(error)),
        response => Ok(Outcome::from_wire(&response, &write.action).expect("the response fits the write")),
    }
}

fn request<M>(message: M, timeout: Duration) -> Request<M> {
    let mut request = Request::new(message);
    request.set_timeout(timeout);
    request
}

/// A generated client does not know whether it has sent the request.
fn failed(status: Status) -> Error {
    from_status(&status, Happened::Unknown)
}

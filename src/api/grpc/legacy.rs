//! The `rushkv.RushKV` service: the six calls of the original implementation. Failures are reported in the response
//! body with gRPC status OK, as the original clients expect. Every call returns before those clients time out.

use std::sync::Arc;

use bytes::Bytes;
use rushkv_protocol::address::HostPort;
use tonic::{Request, Response};

use super::RpcResult;
use crate::api::ControlPlane;
use crate::api::admission::origin::Origin;
use crate::api::deadline::Clock;
use crate::api::entry::{self, Api, Get};
use crate::budget::deadline::Deadlines;
use crate::cluster::status::ClusterInfo;
use crate::error::{Error, Reason, Result, excerpt, invalid};
use crate::kv::Write;
use crate::limits::ORIGINAL_CALL_DEADLINE;
use crate::proto::original::rush_kv_server::RushKv;
use crate::proto::original::{
    ClusterInfoRequest, ClusterInfoResponse, DeleteRequest, DeleteResponse, GetRequest, GetResponse,
    JoinRequest, JoinResponse, LeaveRequest, LeaveResponse, NodeInfo, PutRequest, PutResponse,
};
use crate::request::{Consistency, Source};

/// The original server's error text. The original clients compare errors with this text.
const KEY_NOT_FOUND: &str = "key not found";

#[derive(Debug)]
pub(in crate::api) struct Service<N> {
    api: Api<N>,
}

impl<N: ControlPlane> Service<N> {
    pub fn new(node: Arc<N>) -> Service<N> {
        Service { api: Api { node } }
    }

    async fn execute<M, R: entry::Counted>(
        &self,
        request: Request<M>,
        convert: fn(M) -> R,
    ) -> Result<R::Response> {
        let (limit, origin) = (limit(&request), Origin::of(&request).clone());
        self.api.execute(&origin, convert(request.into_inner()), limit).await.result
    }
}

fn limit<T>(request: &Request<T>) -> Deadlines {
    Clock::of(request).limit(ORIGINAL_CALL_DEADLINE, ORIGINAL_CALL_DEADLINE)
}

/// Formats an error for the response body. If a key or node does not exist, the text is the same as in the original
/// implementation. All other errors start with the name of their reason, so that a script can distinguish an unknown
/// outcome from a rejected request.
fn text(error: &Error) -> String {
    match error.reason {
        Reason::NotFound => error.message.clone(),
        reason => format!("{}: {}", reason.row().name, error.message),
    }
}

fn not_found() -> Error {
    Error::new(Reason::NotFound, KEY_NOT_FOUND)
}

#[tonic::async_trait]
impl<N: ControlPlane> RushKv for Service<N> {
    async fn put(&self, request: Request<PutRequest>) -> RpcResult<PutResponse> {
        let put = |put: PutRequest| (Write::put(put.key, put.value), None);
        let (success, error) = body(self.execute(request, put).await);
        Ok(Response::new(PutResponse { success, error }))
    }

    async fn get(&self, request: Request<GetRequest>) -> RpcResult<GetResponse> {
        let found = self
            .execute(request, |get| Get(get.key.into(), Source::Current(Consistency::Linearizable)))
            .await;
        Ok(Response::new(match found.and_then(|found| Ok(found.ok_or_else(not_found)?.value)) {
            Ok(value) => GetResponse { success: true, value, error: String::new() },
            // The port rejects calls for which it has no memory in the same way.
            Err(error) if error.reason == Reason::Overloaded => return Err(crate::error::to_status(&error)),
            Err(error) => GetResponse { success: false, value: Bytes::new(), error: text(&error) },
        }))
    }

    async fn delete(&self, request: Request<DeleteRequest>) -> RpcResult<DeleteResponse> {
        let deleted = self.execute(request, |delete| (Write::delete(delete.key), None)).await;
        let (success, error) =
            body(deleted.and_then(|deleted| deleted.existed.then_some(()).ok_or_else(not_found)));
        Ok(Response::new(DeleteResponse { success, error }))
    }

    async fn join(&self, request: Request<JoinRequest>) -> RpcResult<JoinResponse> {
        let (limit, by) = (limit(&request), Origin::of(&request).actor());
        let request = request.into_inner();
        let result = async {
            let address = join_address(&request)?;
            limit.write(self.api.node.join(&address, Some(&request.node_id), &by, limit.node)).await
        };
        let (success, error) = body(result.await);
        Ok(Response::new(JoinResponse { success, error }))
    }

    async fn leave(&self, request: Request<LeaveRequest>) -> RpcResult<LeaveResponse> {
        let limit = limit(&request);
        let by = Origin::of(&request).actor();
        let request = request.into_inner();
        let result = limit.write(self.api.node.leave(&request.node_id, &by, limit.node));
        let (success, error) = body(result.await);
        Ok(Response::new(LeaveResponse { success, error }))
    }

    async fn get_cluster_info(&self, request: Request<ClusterInfoRequest>) -> RpcResult<ClusterInfoResponse> {
        let limit = limit(&request);
        // This response message has no field for errors, so return the error as a gRPC status.
        match limit.read(self.api.node.cluster_info()).await.and_then(ClusterInfo::of_member) {
            Ok(info) => Ok(Response::new(cluster_info(info))),
            Err(error) => Err(crate::error::to_status(&error)),
        }
    }
}

fn body<T>(result: Result<T>) -> (bool, String) {
    match result {
        Ok(_) => (true, String::new()),
        Err(error) => (false, text(&error)),
    }
}

/// Joins the host and the port. An IPv6 address is enclosed in brackets.
fn join_address(request: &JoinRequest) -> Result<String> {
    let JoinRequest { address: host, port, .. } = request;
    if host.is_empty() || !(1..=65535).contains(port) {
        let message = format!("\"{}\" and {port} are not the host and port of a node", excerpt(host));
        return invalid(message);
    }
    Ok(match host.contains(':') && !host.starts_with('[') {
        true => format!("[{host}]:{port}"),
        false => format!("{host}:{port}"),
    })
}

fn cluster_info(info: ClusterInfo) -> ClusterInfoResponse {
    let leader = info.summary.leader;
    let node = |node: crate::proto::v1::Node| {
        // The fallback is never used, because every member's address has a host and a port.
        let HostPort { host, port } = HostPort::parse(&node.address, Some(0))
            .unwrap_or_else(|_| HostPort { host: node.address.clone(), port: 0 });
        NodeInfo { address: host, port: port.into(), is_leader: node.name == leader, id: node.name }
    };
    ClusterInfoResponse { nodes: info.nodes.into_iter().map(node).collect(), leader }
}

#[cfg(test)]
mod unit {
    use super::*;
    use crate::api::fake;

    #[test]
    fn exactly_one_node_is_the_leader() {
        let mut info = fake::cluster_info();
        let mut second = info.nodes[0].clone();
        second.name = "node2".into();
        info.nodes.push(second);
        let answer = cluster_info(info);
        assert_eq!(answer.leader, "node1");
        let leaders: Vec<_> =
            answer.nodes.iter().filter(|node| node.is_leader).map(|node| &node.id).collect();
        assert_eq!(leaders, ["node1"]);
        assert_eq!((answer.nodes[0].address.as_str(), answer.nodes[0].port), ("localhost", 8080));
    }

    #[test]
    fn a_join_requires_a_valid_address() {
        let address = |host: &str, port| {
            join_address(&JoinRequest { node_id: "n".into(), address: host.into(), port })
                .map_err(|error| error.reason)
        };
        assert_eq!(address("localhost", 8081), Ok("localhost:8081".into()));
        assert_eq!(address("::1", 8081), Ok("[::1]:8081".into()));
        assert_eq!(address("[::1]", 8081), Ok("[::1]:8081".into()));
        for (host, port) in [("", 8081), ("h", 0), ("h", -1), ("h", 65536)] {
            assert_eq!(address(host, port), Err(Reason::InvalidArgument), "{host} {port}");
        }
    }
}

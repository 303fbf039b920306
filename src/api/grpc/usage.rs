//! The `rushkv.v1.Usage` service: the load of users and keys, and quotas. A thin adapter for the node.

use tonic::Request;

use super::{NodeService, RpcResult, respond};
use crate::api::admission::origin::Origin;
use crate::api::deadline::Clock;
use crate::error::invalid;
use crate::meta::QuotaUpdate;
use crate::proto::v1;
use crate::proto::v1::set_quota_request::Change;
use crate::proto::v1::usage_server::Usage;

#[tonic::async_trait]
impl Usage for NodeService {
    async fn top(&self, request: Request<v1::TopRequest>) -> RpcResult<v1::TopResponse> {
        let top = Clock::of(&request).unary().read(self.node.top.of_cluster()).await;
        let caller = &Origin::of(&request).caller;
        respond(top.map(|mut top| {
            let of_calls = top.slow_calls.iter_mut().map(|call| &mut call.key);
            // A rule that allows the start of a key allows the whole key.
            for key in top.keys.iter_mut().map(|row| &mut row.key).chain(of_calls) {
                key.take_if(|start| !caller.may_read(start));
            }
            top
        }))
    }

    async fn list_quotas(&self, _: Request<v1::ListQuotasRequest>) -> RpcResult<v1::ListQuotasResponse> {
        respond(
            self.node.view.metadata().map(|_| v1::ListQuotasResponse { quotas: self.node.quotas.refresh() }),
        )
    }

    async fn set_quota(&self, request: Request<v1::SetQuotaRequest>) -> RpcResult<v1::SetQuotaResponse> {
        let deadlines = Clock::of(&request).unary();
        let by = Origin::of(&request).actor();
        let v1::SetQuotaRequest { prefix, change } = request.into_inner();
        let limit = match change {
            Some(Change::LimitBytes(limit)) => Some(limit),
            Some(Change::Remove(true)) => None,
            Some(Change::Remove(false)) | None => {
                return respond(invalid("the request has no change; set limit_bytes or remove"));
            }
        };
        respond(
            deadlines
                .write(self.node.users.set_quota(QuotaUpdate { prefix, limit }, &by, deadlines.node))
                .await,
        )
    }
}

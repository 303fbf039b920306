//! The `rushkv.v1.Usage` service: the load of users and keys, and quotas. A thin adapter for the node.

use tonic::Request;

use super::{NodeService, RpcResult, respond};
use crate::access::Action;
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
            if !caller.may(Action::Monitor) {
                keep_own_rows(&mut top, &Origin::of(&request).actor().name);
            }
            let of_calls = top.slow_calls.iter_mut().map(|call| &mut call.key);
            // A rule that allows the start of a key allows the whole key.
            for key in top.keys.iter_mut().map(|row| &mut row.key).chain(of_calls) {
                key.take_if(|start| !caller.may_read(start));
            }
            top
        }))
    }

    async fn list_quotas(
        &self,
        request: Request<v1::ListQuotasRequest>,
    ) -> RpcResult<v1::ListQuotasResponse> {
        let caller = &Origin::of(&request).caller;
        let is_visible = |quota: &v1::QuotaUsage| {
            let prefix = quota.prefix.as_bytes();
            let limits_writes =
                caller.login().is_some_and(|login| login.user.rules.allow_some(Action::Write, prefix));
            caller.may(Action::Monitor) || caller.may_read(prefix) || limits_writes
        };
        let visible = |_| self.node.quotas.refresh().into_iter().filter(is_visible).collect();
        respond(self.node.view.metadata().map(visible).map(|quotas| v1::ListQuotasResponse { quotas }))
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

/// The nodes that don't respond stay, because the rates then lack their calls.
fn keep_own_rows(top: &mut v1::TopResponse, user: &str) {
    top.users.retain(|row| row.user == user);
    top.keys.retain(|row| row.user == user);
    top.slow_calls.retain(|call| call.user == user);
    top.partitions.clear();
    top.nodes.retain(|node| !node.is_reachable);
}

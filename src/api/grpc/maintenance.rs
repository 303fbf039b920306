//! The `rushkv.v1.Maintenance` service: maintenance of data and nodes. A thin adapter for the node.

use tonic::Request;

use super::{NodeService, RpcResult, respond};
use crate::api::admission::origin::Origin;
use crate::api::deadline::Clock;
use crate::proto::v1;
use crate::proto::v1::maintenance_server::Maintenance;
use crate::types::PartitionId;

#[tonic::async_trait]
impl Maintenance for NodeService {
    async fn check_consistency(
        &self,
        request: Request<v1::CheckConsistencyRequest>,
    ) -> RpcResult<v1::CheckConsistencyResponse> {
        let limit = Clock::of(&request).unary();
        let call = Origin::of(&request).call(limit.node);
        let partitions = request.into_inner().partitions.into_iter().map(PartitionId).collect();
        let compared = limit.read(self.node.integrity.compare(partitions, &call)).await;
        respond(compared.map(|comparisons| v1::CheckConsistencyResponse { comparisons }))
    }

    async fn scrub(&self, request: Request<v1::ScrubRequest>) -> RpcResult<v1::ScrubResponse> {
        let limit = Clock::of(&request).unary();
        respond(limit.read(self.node.integrity.scrub()).await)
    }

    async fn init(&self, request: Request<v1::InitRequest>) -> RpcResult<v1::InitResponse> {
        let limit = Clock::of(&request).unary();
        let by = Origin::of(&request).actor();
        let initialized = limit.write(self.node.membership.init(limit.node)).await;
        if initialized.as_ref().is_ok_and(|response| response.changed) {
            self.node.audit.record(by, "cluster init".into());
        }
        respond(initialized)
    }

    async fn compact(&self, request: Request<v1::CompactRequest>) -> RpcResult<v1::CompactResponse> {
        let (limit, by) = (Clock::of(&request).unary(), Origin::of(&request).actor());
        let started = limit.read(self.node.compaction.compact(&request.get_ref().node, by, limit.node)).await;
        respond(started.map(|()| v1::CompactResponse {}))
    }

    async fn plan_change(&self, request: Request<v1::PlanChangeRequest>) -> RpcResult<v1::Plan> {
        let limit = Clock::of(&request).unary();
        respond(limit.read(self.node.changes.plan_change(&request.get_ref().change, limit.node)).await)
    }

    async fn apply_plan(&self, request: Request<v1::ApplyPlanRequest>) -> RpcResult<v1::ApplyPlanResponse> {
        let (limit, by) = (Clock::of(&request).unary(), Origin::of(&request).actor());
        let applied = limit.write(self.node.changes.apply_plan(&request.get_ref().id, &by, limit.node)).await;
        let response = |v1::JoinResponse { node, is_member }| v1::ApplyPlanResponse { node, is_member };
        respond(applied.map(|joined| joined.map(response).unwrap_or_default()))
    }

    async fn list_moves(&self, request: Request<v1::ListMovesRequest>) -> RpcResult<v1::ListMovesResponse> {
        let limit = Clock::of(&request).unary();
        respond(limit.read(self.node.changes.moves()).await)
    }

    async fn control_moves(
        &self,
        request: Request<v1::ControlMovesRequest>,
    ) -> RpcResult<v1::ControlMovesResponse> {
        let (limit, by) = (Clock::of(&request).unary(), Origin::of(&request).actor());
        let changed = limit.write(self.node.changes.control_moves(request.get_ref(), &by, limit.node)).await;
        respond(changed.map(|()| v1::ControlMovesResponse {}))
    }

    async fn drain(&self, request: Request<v1::DrainRequest>) -> RpcResult<v1::DrainResponse> {
        let (limit, by) = (Clock::of(&request).unary(), Origin::of(&request).actor());
        let v1::DrainRequest { node, cancel } = request.into_inner();
        let drained = limit.write(self.node.changes.drain(&node, cancel, &by, limit.node)).await;
        respond(drained.map(|()| v1::DrainResponse {}))
    }

    async fn rejoin(&self, request: Request<v1::RejoinRequest>) -> RpcResult<v1::RejoinResponse> {
        let (limit, by) = (Clock::of(&request).unary(), Origin::of(&request).actor());
        respond(limit.write(self.node.membership.rejoin(&request.get_ref().node, &by)).await)
    }

    async fn accept_loss(
        &self,
        request: Request<v1::AcceptLossRequest>,
    ) -> RpcResult<v1::AcceptLossResponse> {
        let limit = Clock::of(&request).unary();
        let lost = &request.get_ref().lost_nodes;
        let accepted = limit.write(self.node.membership.accept_loss(lost, limit.node)).await;
        if let Some(v1::AcceptLossResponse { nodes }) =
            accepted.as_ref().ok().filter(|accepted| !accepted.nodes.is_empty())
        {
            let action = format!("cluster accept-loss {}: continued on {}", lost.join(" "), nodes.join(","));
            self.node.audit.record(Origin::of(&request).actor(), action);
        }
        respond(accepted)
    }

    async fn unfence(&self, request: Request<v1::UnfenceRequest>) -> RpcResult<v1::UnfenceResponse> {
        let (limit, by) = (Clock::of(&request).unary(), Origin::of(&request).actor());
        let changed = limit.write(self.node.membership.unfence(&request.get_ref().node, &by)).await;
        respond(changed.map(|changed| v1::UnfenceResponse { changed }))
    }
}

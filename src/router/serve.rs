//! Executes or refuses each [`PeerRequest`]. All of them pass through [`PeerService::serve`], over gRPC and in the
//! simulation. A request is never forwarded twice.

#[cfg(test)]
mod tests;

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::{BoxFuture, Either};

use super::Router;
use crate::budget::allowance::Allowance;
use crate::budget::deadline::Deadlines;
use crate::budget::fair_share::{Grant, Resource, Share};
use crate::budget::{Call, User};
use crate::codec::decode;
use crate::error::{Result, invalid};
use crate::kv::txn::response_bytes;
use crate::kv::{self, Record, Txn};
use crate::limits::{MESSAGE_BYTES_MAX, OPERATION_BYTES, TXN_BYTES};
use crate::peer::reply::{Response, for_version};
use crate::peer::{Header, NodeRequest, PeerRequest, Properties, Records, Shutdown};
use crate::proto::v1::TxnResponse;
use crate::request::{Attempt, Consistency, Deadline};
use crate::transport::Kind;
use crate::types::{GroupId, PartitionId};
use crate::waits::Waits;

/// The parts above the router.
pub trait NodeHandler: Sync {
    /// Returns the encoded response.
    fn handle(&self, request: NodeRequest, deadline: Deadline) -> BoxFuture<'_, Result<Bytes>>;
}

#[derive(Debug, Clone)]
pub struct PeerService {
    router: Arc<Router>,
}

impl PeerService {
    pub fn new(router: Arc<Router>) -> PeerService {
        PeerService { router }
    }

    /// Checks the cluster, the user, the deadline and the allowance of an encoded request, and runs it within the share of
    /// its user. Returns the encoded response, and its memory, which the caller keeps until it has been sent.
    pub async fn serve(
        &self,
        message: Bytes,
        connection: &Share,
        deadlines: Deadlines,
        waits: Arc<Waits>,
        node: &dyn NodeHandler,
    ) -> Result<(Bytes, Grant)> {
        let served = self.check_and_run(message, connection, deadlines, waits, node).await;
        served.map_err(|error| for_version(error, self.router.view.cluster_version()))
    }

    async fn check_and_run(
        &self,
        message: Bytes,
        connection: &Share,
        deadlines: Deadlines,
        waits: Arc<Waits>,
        node: &dyn NodeHandler,
    ) -> Result<(Bytes, Grant)> {
        let Router { view, peers, .. } = &*self.router;
        let (header, request): (Header, PeerRequest) =
            decode("request", &message).or_else(|error| invalid(error.to_string()))?;
        let Properties { kind, records, shutdown, .. } = request.properties();
        view.check_cluster_id(&header.cluster_id)?;
        request.check()?;
        let _running = match shutdown {
            Shutdown::Waits => Some(self.router.leaders.enter()?),
            Shutdown::Refuses => self.router.leaders.enter().map(|_| None)?,
            Shutdown::Serves => None,
        };

        let share = connection.forwarded(header.client, |hash| peers.user_name(hash));
        let _slot = share.reserve(Resource::Calls, 1)?;
        let _request = share.reserve(Resource::Requests, message.len() + overhead_bytes(&request))?;
        drop(message);
        match records {
            Records::None => {}
            Records::Allowance(_) => share.check_room(Resource::Responses, 0)?,
            Records::Page => share.check_room(Resource::Responses, MESSAGE_BYTES_MAX)?,
        }
        let mut call =
            Call::new(header.client.map_or(User::Node, User::Forwarded), share.clone(), deadlines.node);
        call.allowance = header.allowance;
        call.waits = waits;

        let handled = match kind {
            Kind::Read => Either::Left(deadlines.read(self.handle(request, &call, node))),
            Kind::Write => {
                peers.check_users_revision(header.users_revision)?;
                Either::Right(deadlines.write(self.handle(request, &call, node)))
            }
        };
        let response = handled.await;
        if kind == Kind::Read {
            // Check this last, because a token may have been revoked while the read was waiting.
            peers.check_users_revision(header.users_revision)?;
        }
        let response = response?;
        // It is too late to refuse a write. Its handler has reserved its records before it took effect.
        if kind == Kind::Read && records != Records::None {
            call.check_room(response.len())?;
        }
        let memory = share.reserve_unchecked(Resource::Responses, response.len());
        Ok((response, memory))
    }

    /// Returns the handler of a request. Each is boxed, so that a get does not need the memory of a transaction.
    fn handle<'a>(
        &'a self,
        request: PeerRequest,
        call: &'a Call,
        node: &'a dyn NodeHandler,
    ) -> BoxFuture<'a, Result<Bytes>> {
        let Router { view, replicas, leaders, .. } = &*self.router;
        match request {
            PeerRequest::Write { partition, write, attempt } => boxed(async move {
                leaders.metrics.count_refusal(self.router.write_here(partition, write, attempt, call).await)
            }),
            PeerRequest::Propose { group, command, attempt } => {
                boxed(self.propose(group, command, attempt, call))
            }
            PeerRequest::Get { partition, keys, consistency } => {
                boxed(self.get(partition, keys, consistency, call))
            }
            PeerRequest::Scan { partitions, query } => {
                boxed(async move { replicas.scan_local(&partitions, &query, call).await })
            }
            PeerRequest::Txn { home, txn, attempt } => boxed(self.txn(home, txn, attempt, call)),
            PeerRequest::Step { partition, step } => boxed(async move {
                view.require_member()?;
                replicas.participant(partition, &call.collecting())?.step(step).await
            }),
            PeerRequest::Feed(request) => boxed(replicas.feed_local(*request, call)),
            PeerRequest::Backfill(request) => boxed(async move { replicas.backfill_local(request) }),
            PeerRequest::State { partition, generation } => {
                boxed(replicas.state_local(partition, generation, call.deadline))
            }
            PeerRequest::KeepSnapshot(keep) => {
                boxed(async move { Ok(replicas.snapshots.keep(call.user.client(), keep)) })
            }
            PeerRequest::GetPinned { id, keys } => {
                boxed(async move { replicas.read_pinned(&id, keys, &call.collecting()).await })
            }
            PeerRequest::CloseSnapshot(number) => boxed(async move {
                replicas.snapshots.close(call.user.client(), number);
                Ok(())
            }),
            PeerRequest::Membership(group) => boxed(replicas.confirmed_members(group, call.deadline)),
            PeerRequest::Node(request) => node.handle(request, call.deadline),
        }
    }

    /// # Errors
    /// Returns [`Moved`](crate::error::Reason::Moved) if the partition does not hold all keys of the command. The error names
    /// the partition that does.
    async fn propose(
        &self,
        group: GroupId,
        command: Bytes,
        attempt: Option<Attempt>,
        call: &Call,
    ) -> Result<Bytes> {
        let answer = self.router.replicas.propose_local(group, command.clone(), attempt, call).await;
        let answer = self.router.leaders.metrics.count_refusal(answer)?;
        // If the keys have moved, the caller's routing table is outdated. Only this node can name their new partition.
        if let Some(partition) = group.partition()
            && let Ok(kv::Response::Moved) = kv::decode_response(&answer)
            && let Ok(kv::Command::Writes(ops)) = kv::decode_command(&command)
        {
            return Err(self.router.view.moved_error(partition, ops.iter().map(|op| &op.key)));
        }
        Ok(answer)
    }

    async fn get(
        &self,
        partition: PartitionId,
        keys: Vec<Bytes>,
        consistency: Consistency,
        call: &Call,
    ) -> Result<Vec<Option<Record>>> {
        let call = if keys.len() == 1 { call } else { &call.collecting() };
        let read = self.router.replicas.read_local(partition, &keys, consistency, call).await;
        self.router.leaders.metrics.count_refusal(read)?.into_iter().collect()
    }

    async fn txn(
        &self,
        home: PartitionId,
        txn: Arc<Txn>,
        attempt: Option<Attempt>,
        call: &Call,
    ) -> Result<TxnResponse> {
        // A write has to be refused before its commit. A read is refused at its end, when its whole size is known.
        let mut collecting = call.collecting();
        let mut at_end = Allowance::UNLIMITED;
        if txn.is_read_only() {
            std::mem::swap(&mut collecting.allowance, &mut at_end);
        }
        self.router.transactions.locate_txn(&txn, &txn.key(), call.deadline).await?;
        let result = self.router.transactions.txn_here(home, txn, attempt, &collecting).await;
        let response = self.router.leaders.metrics.count_refusal(result)?;
        at_end.check(response_bytes(&response))?;
        Ok(response)
    }
}

fn boxed<'a, T: Response + 'a>(
    handler: impl Future<Output = Result<T>> + Send + 'a,
) -> BoxFuture<'a, Result<Bytes>> {
    Box::pin(futures_util::TryFutureExt::map_ok(handler, T::into_wire))
}

/// Returns the memory that a request needs in addition to its encoded size.
fn overhead_bytes(request: &PeerRequest) -> usize {
    match request {
        PeerRequest::Txn { txn, .. } => TXN_BYTES + txn.accesses().count() * OPERATION_BYTES,
        PeerRequest::Get { keys, .. } | PeerRequest::GetPinned { keys, .. } => {
            keys.len() * size_of::<Option<Record>>()
        }
        _ => 0,
    }
}

//! Has the [`Handler`] of each [`PeerRequest`]. The requests of other nodes first pass the checks of [`Router::serve`], over
//! gRPC and in the simulation.

#[cfg(test)]
mod tests;

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::{BoxFuture, Either};

use super::Router;
use super::txn::Transactions;
use crate::budget::allowance::Allowance;
use crate::budget::deadline::Deadlines;
use crate::budget::fair_share::{Grant, Resource, Share};
use crate::budget::{Call, User};
use crate::codec::decode;
use crate::error::{Result, invalid};
use crate::kv::txn::response_bytes;
use crate::kv::{self, Record};
use crate::limits::{MESSAGE_BYTES_MAX, OPERATION_BYTES, TXN_BYTES};
use crate::peer;
use crate::peer::reply::{Response, for_version};
use crate::peer::{
    Handler, Header, NodeRequest, PeerRequest, Properties, Records, Request, Shutdown, handlers,
};
use crate::replicas::Replicas;
use crate::request::Attempt;
use crate::transport::Kind;
use crate::types::GroupId;
use crate::waits::Waits;

/// The parts above the router.
pub trait NodeHandler: Sync {
    /// Returns the encoded response.
    fn handle<'a>(&'a self, request: NodeRequest, call: &'a Call) -> BoxFuture<'a, Result<Bytes>>;
}

impl Router {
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
        served.map_err(|error| for_version(error, self.view.cluster_version()))
    }

    async fn check_and_run(
        &self,
        message: Bytes,
        connection: &Share,
        deadlines: Deadlines,
        waits: Arc<Waits>,
        node: &dyn NodeHandler,
    ) -> Result<(Bytes, Grant)> {
        let Router { view, peers, .. } = self;
        let (header, request): (Header, PeerRequest) =
            decode("request", &message).or_else(|error| invalid(error.to_string()))?;
        let Properties { kind, records, shutdown, is_counted, .. } = request.properties();
        view.check_cluster_id(&header.cluster_id)?;
        request.check()?;
        let _running = match shutdown {
            Shutdown::Waits => Some(self.leaders.enter()?),
            Shutdown::Refuses => self.leaders.enter().map(|_| None)?,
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

        // The records of a page stay reserved while it is read.
        let collecting = (records == Records::Page).then(|| call.collecting());
        let handler = self.handle(request, collecting.as_ref().unwrap_or(&call), node);
        let handled = match kind {
            Kind::Read => Either::Left(deadlines.read(handler)),
            Kind::Write => {
                peers.check_users_revision(header.users_revision)?;
                Either::Right(deadlines.write(handler))
            }
        };
        let response = handled.await;
        drop(collecting);
        if is_counted && let Err(error) = &response {
            self.leaders.metrics.count_refusal(error);
        }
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
        let replicas = &*self.replicas;
        match request {
            PeerRequest::Write(request) => boxed(replicas, request, call),
            PeerRequest::Propose(request) => boxed(replicas, request, call),
            PeerRequest::Get(request) => boxed(replicas, request, call),
            PeerRequest::Scan(request) => boxed(replicas, request, call),
            PeerRequest::Txn(request) => boxed(&*self.transactions, request, call),
            PeerRequest::Step(request) => boxed(replicas, request, call),
            PeerRequest::Feed(request) => boxed(replicas, request, call),
            PeerRequest::Backfill(request) => boxed(replicas, request, call),
            PeerRequest::State(request) => boxed(replicas, request, call),
            PeerRequest::Membership(request) => boxed(replicas, request, call),
            PeerRequest::Node(peer::Node { request }) => Box::pin(async { node.handle(request, call).await }),
            PeerRequest::KeepPins(request) => boxed(replicas, request, call),
            PeerRequest::GetPinned(request) => boxed(replicas, request, call),
            PeerRequest::RemovePins(request) => boxed(replicas, request, call),
            PeerRequest::Count(request) => boxed(replicas, request, call),
            PeerRequest::Mark(request) => boxed(replicas, request, call),
            PeerRequest::Delete(request) => boxed(replicas, request, call),
        }
    }
}

/// Runs a request once the future is polled, and encodes its response.
pub fn boxed<'a, R: Request + 'a>(
    handler: &'a impl Handler<R>,
    request: R,
    call: &'a Call,
) -> BoxFuture<'a, Result<Bytes>> {
    Box::pin(async { handler.run(request, call).await?.into_wire() })
}

handlers! { Replicas as replicas, call:
    peer::Write { partition, write, attempt } => replicas.write_local(partition, write, attempt, call).await,
    peer::Propose { group, command, attempt } => propose(replicas, group, command, attempt, call).await,
    peer::Get { partition, keys, consistency } => replicas.read_local(partition, &keys, consistency.into(), call).await,
    peer::Scan { partitions, query } => replicas.scan_local(&partitions, &query, query.consistency.into(), call).await,
    peer::Step { partition, step } => {
        replicas.view.require_member()?;
        // This reserves the answer only until it is returned.
        replicas.participant(partition, &call.collecting())?.step(step).await
    },
    peer::Feed { request } => replicas.feed_local(*request, call).await,
    peer::Backfill { request } => replicas.backfill_local(request),
    peer::State { partition, generation } => replicas.state_local(partition, generation, call.deadline).await,
    peer::Membership { group } => replicas.confirmed_members(group, call.deadline).await,
    peer::KeepPins { keep } => Ok(replicas.snapshots.keep(call.user.client(), keep)),
    peer::GetPinned { id, keys } => replicas.read_pinned(&id, keys, call).await,
    peer::RemovePins { number } => {
        replicas.snapshots.close(call.user.client(), number);
        Ok(())
    },
    peer::Count { stretch, grouping } => replicas.count_local(&stretch, grouping, call).await,
    peer::Mark { stretch } => replicas.mark_local(&stretch, call).await,
    peer::Delete { stretch, mark, id } => replicas.delete_local(&stretch, mark, id, call).await,
}

/// # Errors
/// Returns [`Moved`](crate::error::Reason::Moved) if the partition does not hold all keys of the command. The error names the
/// partition that does, which the caller may not know yet.
async fn propose(
    replicas: &Replicas,
    group: GroupId,
    command: Bytes,
    attempt: Option<Attempt>,
    call: &Call,
) -> Result<Bytes> {
    let answer = replicas.propose_local(group, command.clone(), attempt, call).await?;
    if let Some(partition) = group.partition()
        && let Ok(kv::Response::Moved) = kv::decode_response(&answer)
        && let Ok(kv::Command::Writes(ops)) = kv::decode_command(&command)
    {
        return Err(replicas.view.moved_error(partition, ops.iter().map(|op| &op.key)));
    }
    Ok(answer)
}

handlers! { Transactions as transactions, call:
    peer::Txn { home, txn, attempt } => {
        // A write has to be refused before its commit. A read is refused at its end, when its whole size is known.
        let mut collecting = call.collecting();
        let mut at_end = Allowance::UNLIMITED;
        if txn.is_read_only() {
            std::mem::swap(&mut collecting.allowance, &mut at_end);
        }
        transactions.metadata.cluster_at_version(kv::needed_version_of(&txn), call.deadline).await?;
        let response = transactions.txn_here(home, txn, attempt, &collecting).await?;
        at_end.check(response_bytes(&response))?;
        Ok(response)
    },
}

/// Returns the memory that a request needs in addition to its encoded size.
fn overhead_bytes(request: &PeerRequest) -> usize {
    match request {
        PeerRequest::Txn(peer::Txn { txn, .. }) => TXN_BYTES + txn.accesses().count() * OPERATION_BYTES,
        PeerRequest::Get(peer::Get { keys, .. }) | PeerRequest::GetPinned(peer::GetPinned { keys, .. }) => {
            keys.len() * size_of::<Option<Record>>()
        }
        _ => 0,
    }
}

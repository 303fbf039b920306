//! Runs a [`Request`] on a member: [`Peers::call`] sends it, and `router/serve.rs` receives it.
//!
//! This module makes single attempts. The router chooses the node, and decides whether to try again. Raft has its
//! own connections, and `cluster/membership/` has the calls to addresses that may not belong to members.

mod authorization;
pub mod grpc;
pub mod reply;
mod request;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::budget::Call;
use crate::budget::allowance::{Allowance, Allowances};
use crate::budget::forward_limit::{ForwardLimit, Lane};
use crate::codec::encode;
use crate::error::{Error, Reason, Refusal, Result};
use crate::kv::txn::{locked_error, steps};
use crate::meta;
use crate::meta::TokenIndex;
use crate::proto::v1;
use crate::replicas::Local;
use crate::request::Deadline;
use crate::transport::{Impairments, UsersRevision};
use crate::types::NodeId;
use crate::view::ClusterView;
use crate::waits::{Stopwatch, Wait, Waits};
use reply::{Response, from_reply};
pub use request::*;

/// The part of a node that runs a request, for the node itself and for others.
pub trait Handler<R: Request>: Sync {
    fn run(&self, request: R, call: &Call) -> impl Future<Output = Result<R::Response>> + Send;
}

/// Implements [`Handler`] for a part: each arm takes a request apart, and returns its response.
macro_rules! handlers {
    ($part:ty as $this:ident, $call:ident: $(peer::$request:ident { $($field:ident),* } => $response:expr,)*) => {$(
        impl peer::Handler<peer::$request> for $part {
            #[allow(unused_variables)] // not each handler needs the call
            async fn run(
                &self,
                peer::$request { $($field),* }: peer::$request,
                $call: &Call,
            ) -> Result<<peer::$request as peer::Request>::Response> {
                let $this = self;
                $response
            }
        }
    )*};
}
pub(crate) use handlers;

/// Carries encoded requests. A node has gRPC behind it, and the simulation has its own network.
pub trait Network: std::fmt::Debug + Send + Sync {
    fn is_connected(&self, node: NodeId) -> bool;

    /// Returns the `host:port` of a node, for clients.
    fn address(&self, node: NodeId) -> Option<String>;

    fn users_revision(&self) -> &UsersRevision;

    fn impairments(&self) -> &Impairments;

    /// # Errors
    /// The error of a write must tell whether it can have taken effect. It is [`Reason::Unavailable`] only if the call was
    /// not sent, because the router then repeats it. Once it may have arrived, a lost reply is [`Reason::OutcomeUnknown`].
    fn send<'a>(
        &'a self,
        node: NodeId,
        request: Bytes,
        properties: Properties,
        call: &'a Call,
    ) -> BoxFuture<'a, Result<v1::PeerReply>>;
}

/// The other members of the cluster.
#[derive(Debug)]
pub struct Peers {
    view: Arc<ClusterView>,
    network: Box<dyn Network>,
    /// The tokens of all users, to check the rights of a call again while it waits.
    tokens: watch::Receiver<Arc<TokenIndex>>,
    forward_limit: ForwardLimit,
    allowances: Allowances,
    /// Separate, because a forwarded transaction holds its allowance while its steps wait for theirs.
    step_allowances: Allowances,
}

impl Peers {
    pub fn new(
        local: &Local,
        network: impl Network + 'static,
        tokens: watch::Receiver<Arc<TokenIndex>>,
    ) -> Arc<Peers> {
        let bytes = local.replicas.memory.work_bytes;
        Arc::new(Peers {
            view: local.view.clone(),
            network: Box::new(network),
            tokens,
            forward_limit: ForwardLimit::default(),
            allowances: Allowances::new(bytes),
            step_allowances: Allowances::new(bytes),
        })
    }

    pub fn is_connected(&self, node: NodeId) -> bool {
        self.network.is_connected(node)
    }

    /// Returns the `host:port` of a node, for clients.
    pub fn address(&self, node: NodeId) -> Option<String> {
        self.network.address(node)
    }

    pub fn impairments(&self) -> &Impairments {
        self.network.impairments()
    }

    /// Runs a request on a node. If that is this node, `here` runs it, and nothing is encoded.
    pub async fn call<R: Request>(
        &self,
        here: &impl Handler<R>,
        node: NodeId,
        request: R,
        call: &Call,
    ) -> Result<R::Response> {
        match self.view.own_number() == Some(node) {
            true => here.run(request, call).await,
            false => self.send(node, request, call).await,
        }
    }

    /// Sends a request of this node itself to another one.
    pub async fn ask<R: Request>(&self, node: NodeId, request: R, deadline: Deadline) -> Result<R::Response> {
        self.send(node, request, &Call::internal(deadline)).await
    }

    /// Sends a request of this node itself to all other members. Returns their responses in order.
    pub async fn ask_others<R: Request + Clone>(
        &self,
        state: &meta::State,
        request: R,
        deadline: Deadline,
    ) -> Vec<(NodeId, Result<R::Response>)> {
        let me = self.view.own_number();
        let others = Vec::from_iter(state.members.keys().copied().filter(|node| Some(*node) != me));
        let responses = join_all(others.iter().map(|node| self.ask(*node, request.clone(), deadline))).await;
        others.into_iter().zip(responses).collect()
    }

    /// Sends a request to another node, within the rights and the limits of `call`.
    ///
    /// # Errors
    /// Returns [`Reason::ClusterRefused`], and sends nothing, if the cluster version does not allow the request yet.
    pub async fn send<R: Request>(&self, node: NodeId, request: R, call: &Call) -> Result<R::Response> {
        let response: R::Response = self.send_with_allowance(node, &request.into_wire(), call).await?;
        response.value_bytes().map_or(Ok(()), |bytes| call.reserve(bytes))?;
        Ok(response)
    }

    async fn send_with_allowance<T: Response>(
        &self,
        node: NodeId,
        request: &PeerRequest,
        call: &Call,
    ) -> Result<T> {
        let properties = request.properties();
        let (needed, version) = (properties.needed_version, self.view.cluster_version());
        if needed > version {
            let why = format!(
                "the request needs cluster version {needed}, but the cluster is at version {version}"
            );
            return Err(Error::new(Reason::ClusterRefused, why));
        }
        let send = |allowance| self.send_once(node, request, properties, allowance, call);
        let Records::Allowance(queue) = properties.records else {
            // The other node counts a page until it has been sent, and HTTP/2 limits what waits here.
            return send(Allowance::UNLIMITED).await;
        };
        match request {
            // The calls that hold the allowances may be waiting for this transaction's locks, so limit its wait.
            PeerRequest::Step(Step {
                step: steps::Step::Prepare(prepare) | steps::Step::Join(prepare),
                ..
            }) => {
                let waiting = call.until(Instant::now() + Duration::from_millis(prepare.patience_ms.into()));
                self.step_allowances.call(queue, &waiting, send).await.map_err(|error| {
                    let has_waited = error.reason == Reason::Overloaded && Instant::now() >= waiting.deadline;
                    if has_waited { locked_error(error.message) } else { error }
                })
            }
            PeerRequest::Step(_) => self.step_allowances.call(queue, call, send).await,
            _ => self.allowances.call(queue, call, send).await,
        }
    }

    async fn send_once<T: Response>(
        &self,
        node: NodeId,
        request: &PeerRequest,
        mut properties: Properties,
        allowance: Allowance,
        call: &Call,
    ) -> Result<T> {
        if properties.lane == Lane::Step && allowance.is_large() {
            properties.lane = Lane::LongStep;
        }
        let client = call.user.client();
        // The node's own requests are few, and must get through however many others are waiting.
        let reserve = |user| self.forward_limit.reserve(node, properties.lane, properties.group, user);
        let _forward = client.map(reserve).transpose()?;
        let users_revision = self.users_revision_for(request, call)?;
        let header = Header { cluster_id: self.view.cluster_id()?, users_revision, client, allowance };
        let mut flight = Flight { node, since: Stopwatch::start(), waits: &call.waits, reported: None };
        let reply = self.network.send(node, encode(&(header, request)), properties, call).await;
        flight.reported =
            reply.as_ref().ok().map(|reply| [reply.lock_ms, reply.disk_ms, reply.replication_ms]);
        reply.and_then(from_reply).map_err(|error| {
            if let Some(Refusal::UsersOutdated { revision }) = error.refusal {
                self.network.users_revision().report(revision);
            }
            with_node(&self.view.member_name(node), error)
        })
    }
}

/// Adds the time of a request to the waits of its call, even if the call is cancelled.
struct Flight<'a> {
    node: NodeId,
    since: Stopwatch,
    waits: &'a Waits,
    /// Each of [`Wait::ALL`] on the other node.
    reported: Option<[u32; 3]>,
}

impl Drop for Flight<'_> {
    fn drop(&mut self) {
        let ms = self.since.ms();
        self.waits.note_peer(self.node, ms);
        match self.reported {
            Some(all) => Wait::ALL.into_iter().zip(all).for_each(|(wait, ms)| self.waits.add(wait, ms)),
            // The call has waited for a leader that does not respond.
            None => self.waits.add(Wait::Replication, ms),
        }
    }
}

/// Names the node in the error message, unless the error would be the same on any other node.
fn with_node(node: &str, mut error: Error) -> Error {
    if !matches!(error.reason, Reason::PreconditionFailed | Reason::Moved | Reason::PartitionHalted) {
        error.message = format!("{node}: {}", error.message);
    }
    error
}

//! Carries the calls between the routers of simulated nodes.
//!
//! A call ends in one of three ways, as over gRPC: it is not sent, it gets a response, or it is sent and gets none. A call
//! of the last kind may still be executed, even long after its sender has given up.

use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, ready};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout_at};

use super::host::Process;
use super::network::wait_while_cut;
use super::trace::Event;
use crate::budget::Call;
use crate::budget::deadline::Deadlines;
use crate::codec::decode;
use crate::error::{Error, Reason, Result};
use crate::kv::txn::steps::Step;
use crate::peer;
use crate::peer::reply::{Response as _, to_reply};
use crate::peer::{Header, Network, NodeRequest, PeerRequest, Properties};
use crate::proto::v1;
use crate::router::serve::NodeHandler;
use crate::simulation::sim;
use crate::transport::{Impairments, Kind, UsersRevision};
use crate::types::NodeId;

/// The other nodes, as this one reaches them.
#[derive(Debug)]
pub struct SimulatedPeers(pub(super) NodeId, pub(super) UsersRevision, pub(super) Impairments);

impl Network for SimulatedPeers {
    fn is_connected(&self, node: NodeId) -> bool {
        let sim = sim();
        sim.process(node).is_some() && !sim.network.is_cut(self.0, node) && !sim.network.is_cut(node, self.0)
    }

    fn address(&self, node: NodeId) -> Option<String> {
        Some(node.0.to_string())
    }

    fn impairments(&self) -> &Impairments {
        &self.2
    }

    fn users_revision(&self) -> &UsersRevision {
        &self.1
    }

    fn send<'a>(
        &'a self,
        to: NodeId,
        request: Bytes,
        Properties { kind, .. }: Properties,
        call: &'a Call,
    ) -> BoxFuture<'a, Result<v1::PeerReply>> {
        let deadline = call.deadline;
        let from = self.0;
        // It takes a while to notice that a connection is dead.
        if !self.is_connected(to) && sim().network.rng.chance(70) {
            return ready(Err(Error::new(Reason::Unavailable, format!("no connection to {to}")))).boxed();
        }
        sim().record(Event::Forwarded(from, to));
        let timeout = deadline.saturating_duration_since(Instant::now());
        let (respond, response) = oneshot::channel();
        let exchange = async move {
            travel(from, to).await?;
            let result = sim().run_on(to, async move |process| serve(process, request, timeout).await);
            let result = result.await?;
            travel(to, from).await?;
            respond.send(result).ok()
        };
        sim().spawn_outside(exchange.map(drop));
        Box::pin(async move {
            let reason = match (timeout_at(deadline, response).await, kind) {
                (Ok(Ok(result)), _) => return Ok(result),
                (_, Kind::Write) => Reason::OutcomeUnknown,
                (Ok(Err(_)), Kind::Read) => Reason::Unavailable,
                (Err(_), Kind::Read) => Reason::DeadlineExceeded,
            };
            Err(Error::new(reason, format!("{to} did not respond")))
        })
    }
}

/// Waits until a message arrives. Returns `None` if its connection breaks instead.
async fn travel(from: NodeId, to: NodeId) -> Option<()> {
    sleep(sim().network.delay()).await;
    let lost_percent = if sim().network.is_cut(from, to) { 50 } else { sim().network.lost_percent.get() };
    wait_while_cut(from, to).await;
    (!sim().network.rng.chance(lost_percent)).then_some(())
}

async fn serve(process: Process, request: Bytes, timeout: Duration) -> v1::PeerReply {
    let deadlines = Deadlines::new(Instant::now(), timeout);
    let (_, decoded): (Header, PeerRequest) = decode("request", &request).unwrap();
    // The other partitions change, or their holds end, before this one opens its view.
    if let PeerRequest::Step(peer::Step { step: Step::Open(open), .. }) = decoded
        && sim().network.rng.chance(3)
    {
        sleep(sim().network.rng.ms(1, open.hold.map_or(20, |hold| 20 + u64::from(hold.limit_ms)))).await;
    }
    let served = process.router.serve(request, &process.share, deadlines, Default::default(), &process).await;
    to_reply(0, served.map(|(response, _)| response))
}

impl NodeHandler for Process {
    fn handle<'a>(&'a self, request: NodeRequest, _: &'a Call) -> BoxFuture<'a, Result<Bytes>> {
        assert_eq!(
            request,
            NodeRequest::Describe(peer::Describe {}),
            "scrubs and compactions are not simulated"
        );
        ready(self.status.peer_describe().and_then(|described| described.into_wire())).boxed()
    }
}

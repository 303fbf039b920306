//! Takes a request for a method from its admission to its response. Only the handler differs between the methods.

use std::future::ready;
use std::sync::{Arc, OnceLock};

use axum::extract::Request;
use axum::response::Response;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use prost_reflect::MethodDescriptor;
use tonic::Code;

use super::port::Port;
use super::reply::{self, Reply};
use super::request::HttpCall;
use super::{json, problem};
use crate::access::{Effect, Method};
use crate::api::admission::origin::Origin;
use crate::api::admission::response::{CallState, Content};
use crate::budget::fair_share::Resource;
use crate::error::{Reason, Result};
use crate::metrics;

/// Executes a request that has arrived completely.
pub(super) type Handler = Box<dyn Fn(HttpCall) -> BoxFuture<'static, Result<Reply>> + Send + Sync>;

/// A gRPC method that is served over HTTP.
pub(super) struct Endpoint {
    method: &'static Method,
    /// Decoding the descriptors takes time and memory, which only nodes with HTTP clients should spend.
    messages: OnceLock<MethodDescriptor>,
    handler: Handler,
}

impl Endpoint {
    pub fn new(method: &'static Method, handler: Handler) -> Arc<Endpoint> {
        Arc::new(Endpoint { method, messages: OnceLock::new(), handler })
    }

    /// Admits or rejects a request immediately. All other work is left to the future, because it may wait for the disk,
    /// and the caller is the loop of the connection.
    pub fn serve(self: Arc<Self>, request: Request, port: Port) -> BoxFuture<'static, Response> {
        let counted = port.shared.metrics.call(self.method.path);
        match port.admit(self.method, &request) {
            Ok(origin) => self.respond(request, origin, port, counted).boxed(),
            Err(error) => ready(port.refuse(counted, &error, request.method())).boxed(),
        }
    }

    /// Runs an admitted request, and hands its resources over to the response.
    async fn respond(
        self: Arc<Self>,
        request: Request,
        origin: Origin,
        port: Port,
        mut counted: metrics::CallTimer,
    ) -> Response {
        let verb = request.method().clone();
        let result = self.run(request, &origin, &port).await;
        counted.set_reason(origin.grants.reason.get().copied());
        let Origin { connection, caller, share, grants, .. } = origin;
        let mut state = CallState {
            call: counted,
            method: Some(self.method),
            connection,
            share,
            _grants: Some(grants.clone()),
            revoked: None,
        };
        match result {
            // A stream has no end of its own. Its body records the status when an error ends it.
            Ok(reply) if matches!(reply.body(), Content::Stream(..)) => {
                // From now on, the pool of streams covers the memory.
                grants.bytes.shrink_to(0);
                state.revoked = caller.revoked();
                reply::send(reply, &verb, state, Some(port.stopping))
            }
            Ok(reply) => {
                state.call.answered(Code::Ok);
                reply::send(reply, &verb, state, None)
            }
            Err(error) => {
                state.call.answered(error.reason.row().grpc);
                if error.reason == Reason::Overloaded {
                    state.connection.slow_down(&state.share);
                }
                reply::send(problem::respond(&error), &verb, state, None)
            }
        }
    }

    async fn run(&self, request: Request, origin: &Origin, port: &Port) -> Result<Reply> {
        let messages = self.messages.get_or_init(|| json::messages(self.method.path)).clone();
        let call = HttpCall::read(request, self.method, messages, origin.clone(), port.clone()).await?;
        let reply = (self.handler)(call).await?;
        // The response to a write is never refused, because the write has taken place.
        if self.method.effect == Effect::Read
            && let Content::Complete(body) = reply.body()
        {
            origin.share.check_room(Resource::Responses, body.len())?;
        }
        Ok(reply)
    }
}

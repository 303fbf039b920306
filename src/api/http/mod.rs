//! The HTTP API and the console, on the gRPC port. Each route stands for a row of the [table of methods](crate::access),
//! and is admitted, limited and counted like that gRPC call. `docs/decisions/0046-http.md` explains the design.

mod console;
pub(crate) mod json;
mod kv;
mod problem;
mod request;
mod retries;
mod rpc;
mod same_origin;
mod watch;

use std::future::{poll_fn, ready};
use std::io;
use std::sync::{Arc, OnceLock};
use std::task::Poll;

use axum::Router;
pub(super) use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderValue, Method as Verb, StatusCode, header};
use axum::response::Response;
use axum::routing::{MethodFilter, MethodRouter, get, on};
use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, maybe_done};
use hyper::body::Incoming;
use prost_reflect::MethodDescriptor;
use tonic::Code;
use tonic::codegen::Service as _;

pub(crate) use kv::ROUTES;
pub(super) use problem::tls_required;
use request::Call;

use super::Backend;
use super::admission::caller::Origin;
use super::admission::connection_state::Connection;
use super::admission::fair_share::Resource;
use super::admission::gate::Gate;
use super::admission::response::{CallState, Content, ResponseBody};
use super::grpc::services::Services;
use crate::access::{self, Effect, Method};
use crate::error::{Error, Reason, Result, excerpt};
use crate::metrics;

/// What a file of the console costs of a stranger's budget, in addition to its request, in bytes.
const FILE_COST: usize = 512;

/// What HTTP shares with gRPC on its port.
pub(super) struct Shared {
    pub gate: Arc<Gate>,
    pub services: Arc<Services>,
    pub metrics: Arc<metrics::Grpc>,
    /// The names at which clients without a token may address this node.
    pub host_names: Vec<String>,
}

/// The connection that a request has arrived on.
#[derive(Clone)]
pub(super) struct Port {
    pub shared: Arc<Shared>,
    pub connection: Arc<Connection>,
    pub stopping: tokio::sync::watch::Receiver<bool>,
}

type Reply = Response<Content>;

/// Returns a response that browsers neither interpret, nor cache, nor give to other sites.
fn reply(content_type: &'static str, content: impl Into<Content>) -> Reply {
    let mut response = Response::new(content.into());
    let headers = [
        (header::CONTENT_TYPE, content_type),
        (header::CACHE_CONTROL, "no-store"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (const { header::HeaderName::from_static("cross-origin-resource-policy") }, "same-origin"),
    ];
    response.headers_mut().extend(headers.map(|(name, value)| (name, HeaderValue::from_static(value))));
    response
}

/// All routes.
pub(super) struct Routes(Router, Arc<Shared>);

impl Routes {
    pub fn new(node: Arc<impl Backend>, shared: Shared, has_console: bool) -> io::Result<Routes> {
        let (kv, mut router) = (Arc::new(kv::Service::new(node).map_err(io::Error::other)?), Router::new());
        for (verb, path, name) in ROUTES {
            let method = access::method(&format!("/rushkv.v1.Kv/{name}")).expect("a test calls each route");
            let kv = kv.clone();
            router =
                router.route(path, endpoint(verb, method, Box::new(move |call| kv.clone().call(name, call))));
        }
        for (name, method) in rpc::methods() {
            let endpoint = endpoint(Verb::POST, method, Box::new(|call| rpc::call(call).boxed()));
            router = router.route(&format!("/v1/rpc{}", method.path), endpoint.clone());
            router = router.route(&format!("/v1/rpc/{name}"), endpoint);
        }
        for file in console::FILES.iter().filter(|_| has_console) {
            router = router.route(file.path(), get(move |request| ready(serve_file(request, file))));
        }
        let unknown = |status| move |request| ready(no_route(request, status));
        let router = router.method_not_allowed_fallback(unknown(StatusCode::METHOD_NOT_ALLOWED));
        Ok(Routes(router.fallback(unknown(StatusCode::NOT_FOUND)).with_state(()), Arc::new(shared)))
    }

    /// Like a gRPC call, the request is admitted or rejected before this function returns.
    pub fn call(
        &self,
        mut request: Request<Incoming>,
        connection: &Arc<Connection>,
        stopping: &tokio::sync::watch::Receiver<bool>,
    ) -> BoxFuture<'static, Response> {
        let port =
            Port { shared: self.1.clone(), connection: connection.clone(), stopping: stopping.clone() };
        request.extensions_mut().insert(port);
        let mut response = maybe_done(self.0.clone().call(request));
        let _ = (&mut response).now_or_never();
        Box::pin(async move {
            (&mut response).await;
            let Ok(response) = std::pin::Pin::new(&mut response).take_output().expect("the future is done");
            response
        })
    }
}

/// Returns to [`Routes::call`], which runs in the loop of the connection. The rest of a request may wait for the disk.
async fn end_admission() {
    let mut is_first = true;
    // No wake-up is needed, because hyper has yet to poll the future for the first time.
    poll_fn(|_| if std::mem::take(&mut is_first) { Poll::Pending } else { Poll::Ready(()) }).await;
}

type Handler = Box<dyn Fn(Call) -> BoxFuture<'static, Result<Reply>> + Send + Sync>;

struct Endpoint {
    method: &'static Method,
    /// Decoding the descriptors takes time and memory, which only nodes with HTTP clients should spend.
    messages: OnceLock<MethodDescriptor>,
    handler: Handler,
}

fn endpoint(verb: Verb, method: &'static Method, handler: Handler) -> MethodRouter {
    let endpoint = Arc::new(Endpoint { method, messages: OnceLock::new(), handler });
    on(MethodFilter::try_from(verb).expect("the verb is a standard one"), move |request| {
        endpoint.serve(request)
    })
}

impl Endpoint {
    async fn serve(self: Arc<Self>, mut request: Request) -> Response {
        let (port, method, verb) = (Port::take(&mut request), self.method, request.method().clone());
        let mut call = port.shared.metrics.call(method.path);
        let origin = match port.admit(method, &request) {
            Ok(origin) => origin,
            Err(error) => return port.refuse(call, &error, &verb),
        };
        end_admission().await;
        let Origin { connection, caller, share, grants, .. } = origin.clone();
        let messages = self.messages.get_or_init(|| json::messages(method.path)).clone();
        let replied = async {
            let reply = (self.handler)(Call::read(request, (method, messages), origin, &port).await?).await?;
            if let (Content::Complete(body), Effect::Read) = (reply.body(), method.effect) {
                share.check_room(Resource::Responses, body.len())?;
            }
            Ok::<_, Error>(reply)
        };
        let replied = replied.await;
        let is_stream = replied.as_ref().is_ok_and(|reply| matches!(reply.body(), Content::Stream(..)));
        match is_stream {
            // From now on, the pool of streams covers the memory.
            true => drop(grants.bytes.shrink_to(0)),
            false => {
                call.answered(replied.as_ref().map_or_else(|error| error.reason.row().grpc, |_| Code::Ok))
            }
        }
        if replied.as_ref().is_err_and(|error| error.reason == Reason::Overloaded) {
            connection.slow_down(&share);
        }
        let revoked = if is_stream { caller.revoked() } else { None };
        let state =
            CallState { call, method: Some(method), connection, share, _grants: Some(grants), revoked };
        let reply = replied.unwrap_or_else(|error| problem::respond(&error));
        ResponseBody::of_http(reply, &verb, state, is_stream.then_some(port.stopping)).map(Body::new)
    }
}

impl Port {
    fn take(request: &mut Request) -> Port {
        request.extensions_mut().remove().expect("`Routes::call` adds the port")
    }

    fn admit(&self, method: &Method, request: &Request) -> Result<Origin> {
        let Port { shared, connection, stopping } = self;
        let record = |error: &Error| {
            shared.gate.authenticator.record_refusal("foreign_page", connection.address, &error.message);
        };
        same_origin::check_origin(request).inspect_err(record)?;
        let origin = shared.gate.admit(method, request.headers(), connection, stopping)?;
        // Only a verified token counts. Any page can send the header to a node that ignores it.
        if origin.caller.login().is_none_or(|login| login.token.is_none()) {
            same_origin::check_host(request, &shared.host_names).inspect_err(record)?;
        }
        Ok(origin)
    }

    fn refuse(self, mut call: metrics::Call, error: &Error, verb: &Verb) -> Response {
        call.answered(error.reason.row().grpc);
        let state = CallState::without_method(call, self.connection.refuse(), self.connection);
        ResponseBody::of_http(problem::respond(error), verb, state, None).map(Body::new)
    }
}

fn no_route(mut request: Request, status: StatusCode) -> Response {
    let (port, verb) = (Port::take(&mut request), request.method());
    // `NOT_FOUND` would tell a client with a wrong path that its key does not exist.
    let message = format!(
        "there is no route {} {}; to read a key, use GET /v1/kv/KEY, and to write it, PUT",
        excerpt(verb.as_str()),
        excerpt(request.uri().path())
    );
    let call = port.shared.metrics.call("");
    let mut response = port.refuse(call, &Error::new(Reason::InvalidArgument, message), verb);
    *response.status_mut() = status;
    response
}

/// The files contain no data, so anyone may load them.
fn serve_file(mut request: Request, file: &console::File) -> Response {
    let Port { shared, connection, .. } = Port::take(&mut request);
    connection.count_input(FILE_COST);
    let mut call = shared.metrics.call("");
    call.answered(Code::Ok);
    let state = CallState::without_method(call, connection.probes().clone(), connection);
    let mut reply = reply(file.content_type(), Bytes::from_static(file.content));
    reply.headers_mut().insert(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static(console::POLICY));
    ResponseBody::of_http(reply, request.method(), state, None).map(Body::new)
}

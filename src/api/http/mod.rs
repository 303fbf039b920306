//! The HTTP API and the console, on the gRPC port. Each route stands for a row of the [table of methods](crate::access),
//! and is admitted, limited and counted like that gRPC call.
//!
//! ```text
//!  in the loop of the connection │ in the future of the request
//!                                │                 ┌─▶ kv, watch ─▶ entry point ──┐
//!  routing ─▶ Port::admit ───────┼─▶ HttpCall::read ───┤                              ├─▶ reply::send
//!                                │                 └─▶ rpc ───────▶ gRPC service ─┘
//! ```
//!
//! The left side never waits. So a request is either counted or rejected before the connection reads the next one. The
//! right side may wait for the client and for the disk. A handler only runs once the whole body has arrived. An error on
//! either side is sent as a `problem`.
//!
//! `docs/decisions/api.md` explains the design.

mod body;
mod console;
mod endpoint;
mod etags;
pub(crate) mod json;
mod kv;
mod port;
mod problem;
mod reply;
mod request;
mod retries;
mod routing;
mod rpc;
mod same_origin;
mod since;
mod watch;

use std::future::ready;
use std::io;
use std::sync::Arc;

pub(super) use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderValue, Method as Verb, StatusCode, header};
use axum::response::Response;
use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use hyper::body::Incoming;
use tokio::sync::watch::Receiver;
use tonic::Code;

use endpoint::Endpoint;
pub(crate) use kv::ROUTES;
use port::Port;
pub(super) use port::Shared;
pub(super) use problem::tls_required;
#[cfg(test)]
pub(crate) use request::SINGLE_KEY_METHODS;
use routing::{Lookup, Table};
#[cfg(test)]
pub(crate) use rpc::methods as rpc_methods;

use super::Backend;
use super::admission::connection_state::Connection;
#[cfg(test)]
pub(crate) use super::admission::gate::REPEATABLE_METHODS;
use super::admission::response::CallState;
use crate::access;
use crate::error::{Error, Reason, excerpt};

/// What a file of the console costs of a stranger's budget, in addition to its request, in bytes.
const FILE_COST: usize = 512;

/// All routes of a port.
pub(super) struct Routes {
    table: Table<Target>,
    shared: Arc<Shared>,
}

/// What a route leads to.
#[derive(Clone)]
enum Target {
    Endpoint(Arc<Endpoint>),
    File(&'static console::File),
}

impl Routes {
    /// # Errors
    /// Returns an error if the system provides no random numbers for request ids.
    pub fn new(node: Arc<impl Backend>, shared: Shared, has_console: bool) -> io::Result<Routes> {
        let mut routes = Vec::new();
        let service = Arc::new(kv::Service::new(node).map_err(io::Error::other)?);
        for (verb, path, name) in ROUTES {
            let method = access::method(&format!("/rushkv.v1.Kv/{name}")).expect("a test calls each route");
            let service = service.clone();
            let endpoint = Endpoint::new(method, Box::new(move |call| service.clone().call(name, call)));
            routes.push((verb, path.into(), Target::Endpoint(endpoint)));
        }
        for (name, method) in rpc::methods() {
            let target = Target::Endpoint(Endpoint::new(method, Box::new(|call| rpc::call(call).boxed())));
            routes.push((Verb::POST, format!("/v1/rpc/{name}"), target));
        }
        if has_console {
            for file in console::FILES {
                routes.push((Verb::GET, file.path().into(), Target::File(file)));
            }
        }
        Ok(Routes { table: Table::new(routes), shared: Arc::new(shared) })
    }

    /// Handles a request. Like a gRPC call, it is admitted or rejected before this function returns. `stopping` becomes
    /// true when the connection has to end.
    pub fn call(
        &self,
        request: Request<Incoming>,
        connection: &Arc<Connection>,
        stopping: &Receiver<bool>,
    ) -> BoxFuture<'static, Response> {
        let request = request.map(Body::new);
        let port =
            Port { shared: self.shared.clone(), connection: connection.clone(), stopping: stopping.clone() };
        let lookup = self.table.find(request.method(), request.uri());
        let response = match lookup {
            Lookup::Found(Target::Endpoint(endpoint)) => return endpoint.serve(request, port),
            Lookup::Found(Target::File(file)) => serve_file(file, request.method(), port),
            Lookup::WrongVerb { allowed } => {
                let mut response = no_route(&request, &port, StatusCode::METHOD_NOT_ALLOWED);
                response.headers_mut().insert(header::ALLOW, allowed);
                response
            }
            Lookup::UnknownPath => no_route(&request, &port, StatusCode::NOT_FOUND),
        };
        ready(response).boxed()
    }
}

fn no_route(request: &Request, port: &Port, status: StatusCode) -> Response {
    let hint = match (request.method(), request.uri().path()) {
        (&Verb::DELETE, "/v1/kv") | (_, "/v1/delete-range") => {
            "to delete a prefix, use POST /v1/delete-range"
        }
        _ => "to read a key, use GET /v1/value?key=KEY, and to write it, PUT",
    };
    let message = format!(
        "there is no route {} {}; {hint}",
        excerpt(request.method().as_str()),
        excerpt(request.uri().path())
    );
    // The reason `NOT_FOUND` would tell a client with a wrong path that its key does not exist.
    let error = Error::new(Reason::InvalidArgument, message);
    let mut response = port.refuse(port.shared.metrics.call(""), &error, request.method());
    *response.status_mut() = status;
    response
}

/// The files contain no data, so anyone may load them.
fn serve_file(file: &console::File, verb: &Verb, port: Port) -> Response {
    let Port { shared, connection, .. } = port;
    connection.count_input(FILE_COST);
    let mut call = shared.metrics.call("");
    call.answered(Code::Ok);
    let share = connection.probes().clone();
    let mut reply = reply::new(file.content_type(), Bytes::from_static(file.content));
    reply.headers_mut().insert(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static(console::POLICY));
    reply::send(reply, verb, CallState::without_method(call, share, connection), None)
}

//! Admits or rejects a request. In addition to the checks of gRPC, it must not come from a foreign web page.

use std::sync::Arc;

use axum::extract::Request;
use axum::http::Method as Verb;
use axum::response::Response;
use tokio::sync::watch;

use super::{problem, reply, same_origin};
use crate::access::Method;
use crate::api::admission::connection_state::Connection;
use crate::api::admission::gate::Gate;
use crate::api::admission::origin::Origin;
use crate::api::admission::response::CallState;
use crate::api::grpc::services::Services;
use crate::budget::work::WorkBudget;
use crate::error::{Error, Result};
use crate::metrics;

/// What HTTP shares with gRPC on its port.
pub(in crate::api) struct Shared {
    pub gate: Arc<Gate>,
    pub services: Arc<Services>,
    pub metrics: Arc<metrics::Grpc>,
    /// The names at which clients without a token may address this node.
    pub host_names: Vec<String>,
    pub work: Arc<WorkBudget>,
}

/// The port and the connection that a request has arrived on.
#[derive(Clone)]
pub(super) struct Port {
    pub shared: Arc<Shared>,
    pub connection: Arc<Connection>,
    /// Becomes true when the connection has to end.
    pub stopping: watch::Receiver<bool>,
}

impl Port {
    /// Identifies the caller, checks that it may use `method`, and reserves the resources for the call.
    pub fn admit(&self, method: &Method, request: &Request) -> Result<Origin> {
        same_origin::check_origin(request).inspect_err(|error| self.record_foreign_page(error))?;
        let origin = self.shared.gate.admit(method, request.headers(), &self.connection, &self.stopping)?;
        // Only a verified token counts. Any page can send the header to a node that ignores it.
        let has_token = origin.caller.login().is_some_and(|login| login.token.is_some());
        if !has_token {
            same_origin::check_host(request, &self.shared.host_names)
                .inspect_err(|error| self.record_foreign_page(error))?;
        }
        Ok(origin)
    }

    /// Responds to a request that was not admitted.
    pub fn refuse(&self, mut call: metrics::CallTimer, error: &Error, verb: &Verb) -> Response {
        call.answered(error.reason.row().grpc);
        let share = self.connection.refuse();
        let state = CallState::without_method(call, share, self.connection.clone());
        reply::send(problem::respond(error), verb, state, None)
    }

    fn record_foreign_page(&self, error: &Error) {
        self.shared.gate.authenticator.record_refusal(
            "foreign_page",
            self.connection.address,
            &error.message,
        );
    }
}

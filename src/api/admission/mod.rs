//! Decides who may make a call, and limits how much memory and how many concurrent calls a single client can use.

pub(super) mod authenticator;
pub(super) mod caller;
pub(super) mod connection_state;
pub(super) mod gate;
pub(super) mod origin;
pub(super) mod request_body;
pub(super) mod response;
mod session;

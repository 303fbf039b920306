//! Replaces `tls.rs` if the feature `tls` is disabled.

use tonic::transport::{Channel, Endpoint};

use crate::Trust;
use crate::error::{Error, Reason, Result};

/// The TLS settings of a client. There are none without the feature.
#[derive(Debug, Clone)]
pub enum Tls {}

impl Tls {
    /// Always fails.
    pub fn new(_: &Trust) -> Result<Tls> {
        let message = "this client can't use TLS; enable the feature `tls` of rushkv-client";
        Err(Error::new(Reason::InvalidArgument, message))
    }

    pub fn connect_lazy_to(&self, _: &Endpoint, _: Option<std::net::IpAddr>) -> Channel {
        match *self {}
    }
}

//! Replaces `tls.rs` if the feature `tls` is disabled.

use tonic::transport::{Channel, Endpoint};

use crate::builder::Trust;
use crate::error::{Error, Reason, Result};

/// The TLS settings of a client. There are none without the feature.
#[derive(Debug, Clone)]
pub(crate) enum Tls {}

impl Tls {
    pub(crate) fn new(_: &Trust) -> Result<Tls> {
        let message = "this client can't use TLS; enable the feature `tls` of rushkv-client";
        Err(Error::new(Reason::InvalidArgument, message))
    }

    pub(crate) fn connect_lazy_to(&self, _: &Endpoint, _: Option<std::net::IpAddr>) -> Channel {
        match *self {}
    }
}

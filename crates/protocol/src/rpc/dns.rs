//! Resolves host names. `localhost` always resolves to the loopback address (RFC 6761). No resolver is used for it,
//! because containers and minimal systems often lack one that knows the name.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::dns::Name;
use tokio::net::lookup_host;
use tonic::codegen::Service;
use tonic::transport::Endpoint;

use crate::address::{HostPort, is_localhost};
use crate::limits::MEMBERS_MAX;

/// Returns the addresses for a host name or an IP address. IPv4 addresses come first, because users who configure
/// `localhost` expect 127.0.0.1.
///
/// # Errors
///
/// Fails if the resolver does not know the name or does not respond.
pub async fn resolve(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    if is_localhost(host) {
        let loopback = [IpAddr::from(Ipv4Addr::LOCALHOST), IpAddr::from(Ipv6Addr::LOCALHOST)];
        return Ok(loopback.map(|address| SocketAddr::new(address, port)).into());
    }
    let mut found: Vec<SocketAddr> = lookup_host((host, port)).await?.collect();
    found.sort_by_key(SocketAddr::is_ipv6);
    Ok(found)
}

/// Returns the addresses behind a `host:port` if there are several, because they may belong to different nodes. Returns
/// nothing if there is one, or if the name can't be resolved.
pub async fn several(address: &str) -> Vec<SocketAddr> {
    let Some(HostPort { host, port }) =
        HostPort::parse(address, None).ok().filter(|it| !is_localhost(&it.host))
    else {
        return Vec::new();
    };
    if_several(resolve(&host, port).await.unwrap_or_default())
}

/// Returns the distinct addresses if there are several, and otherwise nothing.
pub fn if_several(mut found: Vec<SocketAddr>) -> Vec<SocketAddr> {
    // Keep the resolver's order, with which it spreads the load.
    let mut seen = BTreeSet::new();
    found.retain(|address| seen.insert(*address));
    found.truncate(if found.len() > 1 { MEMBERS_MAX } else { 0 });
    found
}

/// Returns the connector for the TCP connections of an endpoint. If `ip` is set, the host name is not resolved.
pub fn connector(endpoint: &Endpoint, ip: Option<IpAddr>) -> HttpConnector<Resolver> {
    let mut connector = HttpConnector::new_with_resolver(Resolver(ip));
    connector.enforce_http(false);
    connector.set_nodelay(true);
    // If a name has several addresses, the connector divides this timeout among them.
    connector.set_connect_timeout(endpoint.get_connect_timeout());
    connector
}

/// Makes hyper's connector use [`resolve`].
#[derive(Debug, Clone)]
pub struct Resolver(Option<IpAddr>);

impl Service<Name> for Resolver {
    type Response = std::vec::IntoIter<SocketAddr>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Self::Future {
        // The connector sets the port.
        let host = self.0.map_or_else(|| name.to_string(), |ip| ip.to_string());
        Box::pin(async move { Ok(resolve(&host, 0).await?.into_iter()) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn localhost_is_the_loopback_address_without_a_resolver() {
        for name in ["localhost", "LOCALHOST", "localhost.", "node1.localhost"] {
            let found = resolve(name, 7).await.unwrap();
            assert_eq!(found[0], "127.0.0.1:7".parse().unwrap(), "{name}");
            assert!(found.iter().all(|address| address.ip().is_loopback()), "{name}");
        }
        assert!(!is_localhost("localhost.example") && !is_localhost("mylocalhost") && !is_localhost(""));
        assert_eq!(resolve("127.0.0.2", 7).await.unwrap(), ["127.0.0.2:7".parse().unwrap()]);
    }
}

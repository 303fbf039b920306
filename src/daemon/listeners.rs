//! Listening ports. They are bound before the node is opened, so that a port conflict is reported before the recovery,
//! which may take a long time. They start to listen once the node can respond. Until then, connections are refused
//! immediately, so that clients try another node.

use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use tokio::net::{TcpListener, TcpSocket};

use crate::transport::resolve;
use rushkv_protocol::address::HostPort;

/// A bound port. It refuses connections until [`Port::listen`] is called.
#[derive(Debug)]
pub struct Port {
    socket: TcpSocket,
    key: &'static str,
    addr: HostPort,
}

/// Maximum number of connections waiting to be accepted.
const BACKLOG: u32 = 1024;

const DNS_NOTICE_AFTER: Duration = Duration::from_secs(2);

/// Binds one of the addresses that `addr` resolves to. `key` is the configuration key that `addr` comes from. IPv4 is
/// preferred, as in Go, because the original clients resolve "localhost" to an IPv4 address.
pub async fn bind(key: &'static str, addr: &HostPort) -> Result<Port, String> {
    let mut resolving = std::pin::pin!(resolve(&addr.host, addr.port));
    let resolved = match tokio::time::timeout(DNS_NOTICE_AFTER, &mut resolving).await {
        Ok(resolved) => resolved,
        Err(_) => {
            tracing::warn!(setting = key, %addr, "the start waits for DNS; to avoid that, listen on an IP address");
            resolving.await
        }
    };
    let mut candidates = resolved.map_err(|error| {
        format!(
            "{key} = \"{addr}\": can't resolve the host name {}: {error}; use another name or an IP address",
            addr.host
        )
    })?;
    // `[::]` stands for all addresses of both families, so it also has to work on a kernel without IPv6.
    if candidates.iter().any(|candidate| candidate.ip() == Ipv6Addr::UNSPECIFIED) {
        candidates.push((Ipv4Addr::UNSPECIFIED, addr.port).into());
    }
    let mut last = io::Error::from(ErrorKind::AddrNotAvailable);
    for candidate in candidates {
        match socket(candidate) {
            Ok(socket) => return Ok(Port { socket, key, addr: addr.clone() }),
            // Don't try the next address: some clients would reach the other program that is listening on this one.
            Err(error) if error.kind() == ErrorKind::AddrInUse => return Err(explain(key, addr, &error)),
            Err(error) => last = error,
        }
    }
    Err(explain(key, addr, &last))
}

fn socket(address: SocketAddr) -> io::Result<TcpSocket> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    // Without address reuse, no other process can bind the port before this one starts to listen. Some kernels only
    // enforce this if the option was off at the time of the bind.
    match socket.bind(address) {
        // Connections of an earlier process may still be in the TIME_WAIT state.
        Err(error) if error.kind() == ErrorKind::AddrInUse => {
            socket.set_reuseaddr(true)?;
            socket.bind(address)?;
            socket.set_reuseaddr(false)?;
        }
        bound => bound?,
    }
    Ok(socket)
}

impl Port {
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    /// Starts to accept connections.
    pub fn listen(self) -> Result<TcpListener, String> {
        let Port { socket, key, addr } = self;
        socket
            .set_reuseaddr(true)
            .and_then(|()| socket.listen(BACKLOG))
            .map_err(|error| explain(key, &addr, &error))
    }
}

fn explain(key: &str, addr: &HostPort, error: &io::Error) -> String {
    let port = addr.port;
    let hint = match error.kind() {
        ErrorKind::AddrInUse => format!(
            "another program uses this port (to find it, run: ss -ltnp 'sport = :{port}'); stop it, or choose \
             another port"
        ),
        ErrorKind::AddrNotAvailable => {
            "this host has no such address; to list its addresses, run: ip addr".to_string()
        }
        ErrorKind::PermissionDenied => "choose port 1024 or higher".to_string(),
        _ => "choose another address".to_string(),
    };
    format!("{key} = \"{addr}\": can't listen: {error}; {hint}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host_port(text: &str) -> HostPort {
        crate::config::value::addr(text).unwrap()
    }

    #[tokio::test]
    async fn prefers_ipv4() {
        let listener = bind("addr", &host_port("localhost:0")).await.unwrap();
        assert!(listener.local_addr().unwrap().is_ipv4());
    }

    #[tokio::test]
    async fn all_addresses_include_those_of_ipv4() {
        let listener = bind("addr", &host_port("[::]:0")).await.unwrap().listen().unwrap();
        let port = listener.local_addr().unwrap().port();
        tokio::net::TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await.unwrap();
    }

    #[tokio::test]
    async fn refuses_connections_until_listening() {
        let port = bind("addr", &host_port("localhost:0")).await.unwrap();
        let address = port.local_addr().unwrap();
        let refused = tokio::net::TcpStream::connect(address).await.unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);
        let _listener = port.listen().unwrap();
        tokio::net::TcpStream::connect(address).await.unwrap();
    }

    #[tokio::test]
    async fn reserves_the_port_before_listening() {
        let port = bind("addr", &host_port("127.0.0.1:0")).await.unwrap();
        let addr = HostPort { host: "127.0.0.1".to_string(), port: port.local_addr().unwrap().port() };
        let error = bind("addr", &addr).await.unwrap_err();
        assert!(error.contains("another program"), "{error}");
        port.listen().unwrap();
    }

    #[tokio::test]
    async fn binds_a_port_with_connections_of_an_earlier_listener() {
        let listener = bind("addr", &host_port("127.0.0.1:0")).await.unwrap().listen().unwrap();
        let address = listener.local_addr().unwrap();
        let _client = tokio::net::TcpStream::connect(address).await.unwrap();
        drop(listener.accept().await.unwrap());
        drop(listener);
        bind("addr", &host_port(&address.to_string())).await.unwrap().listen().unwrap();
    }

    #[tokio::test]
    async fn errors_name_the_key_and_include_a_hint() {
        let taken = bind("addr", &host_port("127.0.0.1:0")).await.unwrap().listen().unwrap();
        let addr = HostPort { host: "127.0.0.1".to_string(), port: taken.local_addr().unwrap().port() };
        let error = bind("addr", &addr).await.unwrap_err();
        assert!(
            error.contains(&format!("addr = \"{addr}\"")) && error.contains("another program"),
            "{error}"
        );
        // 192.0.2.0 is in TEST-NET-1, which is reserved for documentation, so no host has this address.
        let error = bind("metrics.addr", &host_port("192.0.2.1:0")).await.unwrap_err();
        assert!(error.contains("metrics.addr") && error.contains("no such address"), "{error}");
    }
}

//! Connections to other nodes: their settings, TLS, and a way to close them immediately.

use std::collections::HashMap;
use std::io::{self, ErrorKind};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::task::AtomicWaker;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rushkv_protocol::address::{HostPort, is_localhost};
use rushkv_protocol::rpc::dns;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::codegen::Service;
use tonic::codegen::http::Uri;
use tonic::transport::{Channel, Endpoint};

use super::options::Options;
use super::resolver::Resolver;
use crate::error::{Error, Reason, Result, excerpt};
use crate::limits::{HEADER_BYTES_MAX, MEMBERS_MAX};
use crate::tls::{PeerStream, Tls};

/// HTTP/2 windows: the number of bytes that the peer may send before this node has read them, for a single call and for
/// the whole connection.
const STREAM_WINDOW_BYTES: u32 = 4 * 1024 * 1024;
const CONNECTION_WINDOW_BYTES: u32 = 16 * 1024 * 1024;

/// Opens connections to other nodes.
#[derive(Debug)]
pub struct Dialer {
    options: Options,
    /// `None` if this node connects to others without TLS.
    tls: Option<Arc<Tls>>,
    failures: Arc<HandshakeFailures>,
    resolver: Arc<Resolver>,
}

impl Dialer {
    /// Creates a dialer. Without `tls`, connections use plaintext.
    pub fn new(options: Options, tls: Option<Arc<Tls>>) -> Dialer {
        Dialer { options, tls, failures: Arc::default(), resolver: Arc::default() }
    }

    /// Returns the addresses of the nodes that a `host:port` stands for. This is the address itself, unless its name
    /// has several. Returns `None` if DNS does not tell within half a second, and has never told before.
    pub async fn addresses(&self, address: &str) -> Option<Vec<String>> {
        // The two addresses of localhost lead to one node.
        let several = match HostPort::parse(address, None).is_ok_and(|parsed| is_localhost(&parsed.host)) {
            true => Vec::new(),
            false => dns::if_several(self.resolver.resolve_promptly(address).await?),
        };
        Some(match several.is_empty() {
            true => vec![address.to_string()],
            false => several.iter().map(ToString::to_string).collect(),
        })
    }

    /// See [`Resolver::suggest`].
    pub(super) fn suggest(&self, address: &str, ip: std::net::IpAddr) {
        self.resolver.suggest(address, ip);
    }

    /// Returns a connector for `address`, and the guard that closes its connections.
    pub(super) fn connector(&self, address: Arc<str>) -> (Connector, CloseGuard) {
        let signal = Arc::new(CloseSignal::default());
        (Connector { address, resolver: self.resolver.clone(), signal: signal.clone() }, CloseGuard(signal))
    }

    /// Returns a channel to another node at `host:port`. The channel connects on first use, reconnects when necessary,
    /// and detects within seconds if the peer is no longer reachable. Must be called within a Tokio runtime.
    ///
    /// # Errors
    /// Returns an error if `address` is not a `host:port`.
    pub fn channel(&self, address: &str) -> Result<Channel> {
        let endpoint = self.endpoint(address)?;
        // The connector has no `CloseGuard`, because the channel closes its connections.
        let tcp =
            Connector { address: address.into(), resolver: self.resolver.clone(), signal: Arc::default() };
        Ok(match &self.tls {
            None => endpoint.connect_with_connector_lazy(tcp),
            Some(tls) => endpoint.connect_with_connector_lazy(self.secure(tcp, tls)),
        })
    }

    /// Opens a connection with `connector`, and secures it if TLS is enabled.
    pub(super) async fn connect(
        &self,
        endpoint: &Endpoint,
        connector: Connector,
    ) -> std::result::Result<Channel, tonic::transport::Error> {
        match &self.tls {
            None => endpoint.connect_with_connector(connector).await,
            Some(tls) => endpoint.connect_with_connector(self.secure(connector, tls)).await,
        }
    }

    fn secure(&self, tcp: Connector, tls: &Arc<Tls>) -> TlsConnector {
        TlsConnector { tcp, tls: tls.clone(), options: self.options, failures: self.failures.clone() }
    }

    /// Returns the timeout for opening a connection, including the TLS handshake.
    pub(super) fn connect_timeout(&self) -> Duration {
        let Options { connect_timeout, handshake_timeout, .. } = self.options;
        connect_timeout + self.tls.as_ref().map_or(Duration::ZERO, |_| handshake_timeout)
    }

    /// Returns the settings for connections to `address`.
    ///
    /// # Errors
    /// Returns an error if `address` is not a `host:port`.
    pub(super) fn endpoint(&self, address: &str) -> Result<Endpoint> {
        uri(address)?
            .connect_timeout(self.connect_timeout())
            .tcp_nodelay(true)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .http2_keep_alive_interval(self.options.keepalive_interval)
            .keep_alive_timeout(self.options.keepalive_timeout)
            // Also check idle connections. Otherwise, the first call after a pause might use a connection to a peer
            // that is no longer reachable.
            .keep_alive_while_idle(true)
            .http2_max_header_list_size(HEADER_BYTES_MAX)
            .user_agent(concat!("rushkv/", env!("CARGO_PKG_VERSION")))
            .map_err(|error| Error::new(Reason::Internal, error.to_string()))
    }
}

/// Checks that `address` is a valid `host:port`.
///
/// # Errors
/// Returns an error if `address` is not a `host:port`.
pub fn check_address(address: &str) -> Result<()> {
    uri(address).map(drop)
}

fn uri(address: &str) -> Result<Endpoint> {
    let invalid = |why: String| {
        Error::new(Reason::InvalidArgument, format!("invalid address {:?}: {why}", excerpt(address)))
    };
    match HostPort::parse(address, None) {
        Ok(HostPort { port: 0, .. }) => Err(invalid("port 0 can't be used to connect".to_string())),
        Ok(valid) => {
            Endpoint::from_shared(format!("http://{valid}")).map_err(|error| invalid(error.to_string()))
        }
        Err(error) => Err(invalid(error.to_string())),
    }
}

/// Closes a connection when dropped, even if HTTP/2 still has data to send. A connection to a peer that does not read
/// would otherwise stay open until the keepalive timeout.
#[derive(Debug)]
pub(super) struct CloseGuard(Arc<CloseSignal>);

#[derive(Debug, Default)]
struct CloseSignal {
    closed: AtomicBool,
    reader: AtomicWaker,
}

impl Drop for CloseGuard {
    fn drop(&mut self) {
        self.0.closed.store(true, Ordering::Release);
        // It is enough to wake the reader, because the connection's task always waits for data to read.
        self.0.reader.wake();
    }
}

/// Opens TCP connections to `address`. They are closed when the [`CloseGuard`] is dropped.
#[derive(Debug, Clone)]
pub(super) struct Connector {
    address: Arc<str>,
    resolver: Arc<Resolver>,
    signal: Arc<CloseSignal>,
}

impl Service<Uri> for Connector {
    type Response = TokioIo<ClosableStream>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<TokioIo<ClosableStream>>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let Connector { address, resolver, signal } = self.clone();
        Box::pin(async move {
            let stream = TcpStream::connect(&*resolver.resolve(&address).await?).await?;
            stream.set_nodelay(true)?;
            Ok(TokioIo::new(ClosableStream { stream, signal }))
        })
    }
}

/// A TCP connection that fails as soon as its [`CloseGuard`] is dropped.
#[derive(Debug)]
pub(super) struct ClosableStream {
    stream: TcpStream,
    signal: Arc<CloseSignal>,
}

impl ClosableStream {
    fn alive(&self) -> io::Result<()> {
        match self.signal.closed.load(Ordering::Acquire) {
            true => Err(io::Error::new(io::ErrorKind::ConnectionAborted, "this node closed the connection")),
            false => Ok(()),
        }
    }
}

impl AsyncRead for ClosableStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        // Register before the check, so that a close in between wakes this task.
        self.signal.reader.register(cx.waker());
        self.alive()?;
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for ClosableStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.alive()?;
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.alive()?;
        Pin::new(&mut self.stream).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

/// Opens connections like a [`Connector`], and performs the TLS handshake.
#[derive(Debug)]
struct TlsConnector {
    tcp: Connector,
    tls: Arc<Tls>,
    options: Options,
    failures: Arc<HandshakeFailures>,
}

impl Service<Uri> for TlsConnector {
    type Response = TokioIo<PeerStream<ClosableStream>>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let connecting = self.tcp.call(uri);
        let (address, tls, failures) = (self.tcp.address.clone(), self.tls.clone(), self.failures.clone());
        let Options { connect_timeout, handshake_timeout, .. } = self.options;
        let late = |what: &str| io::Error::new(ErrorKind::TimedOut, format!("{what} in time"));
        Box::pin(async move {
            let stream = timeout(connect_timeout, connecting).await.map_err(|_| late("no connection"))??;
            let handshake = timeout(handshake_timeout, tls.connect(stream.into_inner())).await;
            let connected = handshake.unwrap_or_else(|_| Err(late("no response to the TLS handshake")));
            failures.record(&address, connected.as_ref().err());
            connected.map(TokioIo::new)
        })
    }
}

/// The reason why the last TLS handshake with each address failed. It is stored so that the same reason is logged once
/// and not on every attempt.
#[derive(Debug, Default)]
struct HandshakeFailures(Mutex<HashMap<Arc<str>, String>>);

impl HandshakeFailures {
    fn record(&self, address: &Arc<str>, error: Option<&io::Error>) {
        let mut last = self.0.lock();
        let Some(why) = error.map(ToString::to_string) else {
            last.remove(address);
            return;
        };
        if last.get(address) == Some(&why) {
            return;
        }
        tracing::warn!(%address, why, "can't connect to another node");
        // An operator can make this node connect to any address, so limit the number of entries.
        if last.len() >= MEMBERS_MAX {
            last.clear();
        }
        last.insert(address.clone(), why);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn closing_wakes_the_reader_and_fails_every_use() {
        use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (mut connector, close_guard) = Dialer::new(Options::default(), None).connector(address.into());
        let stream = connector.call(Uri::from_static("http://unused")).await.unwrap().into_inner();
        let (mut read, mut write) = tokio::io::split(stream);
        write.write_all(b"before").await.unwrap();
        let reading = tokio::spawn(async move { read.read_u8().await });
        // Let the task start reading.
        tokio::task::yield_now().await;
        drop(close_guard);
        let error = tokio::time::timeout(std::time::Duration::from_secs(5), reading).await.unwrap().unwrap();
        assert_eq!(error.unwrap_err().kind(), io::ErrorKind::ConnectionAborted);
        assert_eq!(write.write(b"x").await.unwrap_err().kind(), io::ErrorKind::ConnectionAborted);
    }

    #[tokio::test]
    async fn only_host_and_port_are_accepted() {
        let dialer = Dialer::new(Options::default(), None);
        for good in ["127.0.0.1:8080", "db.example:1", "[::1]:8080"] {
            assert!(dialer.channel(good).is_ok(), "{good}");
        }
        for bad in ["", "db", "db:", "db:0", "db:70000", "db:x", "a b:1", "[::1]"] {
            let error = dialer.channel(bad).unwrap_err();
            assert_eq!(error.reason, Reason::InvalidArgument, "{bad}: {error}");
        }
    }
}

//! Sockets that reject, close, ignore or forward connections.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream, UnixListener};

/// Returns an address that refuses connections. The port stays reserved until this process exits.
pub fn refusing() -> String {
    let bound = tokio::net::TcpSocket::new_v4().unwrap();
    bound.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = bound.local_addr().unwrap().to_string();
    std::mem::forget(bound);
    address
}

/// Starts a server that closes each connection after it has read `bytes` bytes. Returns its address and a counter of
/// the connections.
pub async fn closing_after(bytes: usize) -> (String, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let connections = Arc::new(AtomicUsize::new(0));
    let counter = connections.clone();
    tokio::spawn(async move {
        while let Ok((mut connection, _)) = listener.accept().await {
            counter.fetch_add(1, Ordering::SeqCst);
            tokio::spawn(async move {
                let mut buffer = [0; 1024];
                let mut received = 0;
                while received < bytes {
                    match connection.read(&mut buffer).await {
                        Ok(0) | Err(_) => return,
                        Ok(n) => received += n,
                    }
                }
            });
        }
    });
    (address, connections)
}

/// Returns an address to which no connection ever opens, because the socket's backlog is full. The returned connections
/// fill the backlog, so they must be kept open.
pub async fn unconnectable() -> (String, Vec<tokio::net::TcpStream>) {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse::<SocketAddr>().unwrap()).unwrap();
    let listener = socket.listen(1).unwrap();
    let address = listener.local_addr().unwrap();
    let mut fillers = Vec::new();
    let timeout = std::time::Duration::from_millis(300);
    while let Ok(Ok(filler)) = tokio::time::timeout(timeout, tokio::net::TcpStream::connect(address)).await {
        fillers.push(filler);
        assert!(fillers.len() < 64, "the backlog is never full");
    }
    // Keep the socket open until the test ends, without accepting connections.
    std::mem::forget(listener);
    (address.to_string(), fillers)
}

/// Creates a Unix socket at `path`, and forwards its connections to the server at `address`.
pub fn forward_from_unix(path: &Path, address: &str) {
    let listener = UnixListener::bind(path).unwrap();
    let address = address.to_string();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(forward(client, address.clone()));
        }
    });
}

/// Forwards a connection to the server at `address` until one side closes it.
pub(super) async fn forward(mut client: impl AsyncRead + AsyncWrite + Unpin, address: String) {
    let mut server = TcpStream::connect(address).await.unwrap();
    server.set_nodelay(true).unwrap();
    // An error means that one side has closed the connection, which the other side notices.
    let _ = copy_bidirectional(&mut client, &mut server).await;
}

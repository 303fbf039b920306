//! Closes a connection without losing the data that was sent last.
//!
//! If a socket is closed while unread input is pending, or if more input arrives afterwards, the kernel sends a reset.
//! A client that receives a reset may lose data that was sent to it earlier: responses, and the GOAWAY frame, which
//! says which calls were not accepted. The server therefore closes its sending half first. It then reads until the
//! client closes the connection, too, as RFC 9112, section 9.6 describes for HTTP/1.
//!
//! Only hyper knows when a connection has ended, and it then drops the stream. [`lend`] makes sure that the server gets
//! the stream back.

use std::io::{self, ErrorKind, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::sync::oneshot;
use tokio::time::{Instant, Sleep, sleep_until};

use super::input_pacing::Pacing;

/// A TCP connection or a Unix socket, with or without TLS. They share one type, because the compiler would otherwise
/// generate a copy of the HTTP/2 server for each stream type.
pub(super) type AnyStream = Box<dyn Stream>;

pub(super) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// A connection. When it is dropped, it passes the underlying stream back to the corresponding [`ReturnedStream`].
pub(super) struct LentStream {
    /// `None` only while this value is being dropped.
    stream: Option<AnyStream>,
    back: Option<oneshot::Sender<AnyStream>>,
    /// Input that was read before the stream was lent.
    read_before: Bytes,
    /// Limits the time until the first input arrives. `None` if it has arrived, or if there is no limit.
    first_input: Option<Pin<Box<Sleep>>>,
    /// Set for clients. It starts after `read_before`.
    pub pacing: Option<Pacing>,
}

/// Receives the underlying stream when the corresponding [`LentStream`] is dropped.
pub(super) struct ReturnedStream(oneshot::Receiver<AnyStream>);

/// Lends a stream to hyper. The input starts with `read_before`. Reading fails if there is a deadline and no input has
/// arrived by then.
pub(super) fn lend(
    stream: AnyStream,
    read_before: Bytes,
    deadline: Option<Instant>,
) -> (LentStream, ReturnedStream) {
    let (back, returned) = oneshot::channel();
    let first_input = deadline.map(|deadline| Box::pin(sleep_until(deadline)));
    let lent = LentStream { stream: Some(stream), back: Some(back), read_before, first_input, pacing: None };
    (lent, ReturnedStream(returned))
}

impl ReturnedStream {
    /// Closes the sending half. Then reads and discards input until the client closes the connection, the connection
    /// fails or `limit` has passed.
    pub async fn close(self, limit: Duration) {
        let rest = async {
            if let Ok(mut stream) = self.0.await {
                // Ignore errors: the client may have closed the connection already.
                let _ = stream.shutdown().await;
                let _ = tokio::io::copy(&mut stream, &mut tokio::io::sink()).await;
            }
        };
        let _ = tokio::time::timeout(limit, rest).await;
    }
}

impl LentStream {
    fn stream(self: Pin<&mut Self>) -> io::Result<Pin<&mut AnyStream>> {
        // The error is unreachable: only `drop` takes the stream.
        self.get_mut().stream.as_mut().map(Pin::new).ok_or_else(|| ErrorKind::NotConnected.into())
    }
}

impl AsyncRead for LentStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.read_before.is_empty() {
            let count = self.read_before.len().min(buf.remaining());
            buf.put_slice(&self.read_before.split_to(count));
            return Poll::Ready(Ok(()));
        }
        if let LentStream { stream: Some(stream), pacing: Some(pacing), .. } = &mut *self {
            return pacing.poll_read(Pin::new(stream), cx, buf);
        }
        let read = self.as_mut().stream()?.poll_read(cx, buf);
        if let Some(deadline) = &mut self.first_input {
            if read.is_pending() {
                ready!(deadline.as_mut().poll(cx));
                return Poll::Ready(Err(ErrorKind::TimedOut.into()));
            }
            self.first_input = None;
        }
        read
    }
}

impl AsyncWrite for LentStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.stream()?.poll_write(cx, buf)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.stream()?.poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.as_ref().is_some_and(AsyncWrite::is_write_vectored)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream()?.poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream()?.poll_shutdown(cx)
    }
}

impl Drop for LentStream {
    fn drop(&mut self) {
        if let (Some(stream), Some(back)) = (self.stream.take(), self.back.take()) {
            // Ignore a failed send: the stream is only needed if the connection was shut down gracefully.
            let _ = back.send(stream);
        }
    }
}

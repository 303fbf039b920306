//! Passes a client's input to h2 in portions.
//!
//! h2 parses all available input before the server sees any of it. A frame of ten bytes then needs 250 in a queue that
//! never shrinks, and one byte of a header can refer to a large one. After each portion, the server therefore handles
//! the new frames, and serves other connections.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes};
use tokio::io::{AsyncRead, ReadBuf};
use tokio::time::{Sleep, sleep_until};

use crate::api::admission::connection_state::Connection;
use crate::budget::refusal_log;

/// Maximum number of frames in a portion.
const FRAMES_MAX: usize = 512;

/// Maximum size of a portion in bytes, if the connection is read slowly.
const SLOW_BYTES_MAX: usize = 1024;

/// A connection is closed after this many trailers. gRPC clients send none, and h2 keeps those of a rejected call until
/// the client has read the error.
const TRAILERS_MAX: usize = 4;

/// The size of the header of a frame, and the type of the frames with headers or trailers (RFC 9113, section 4.1).
const FRAME_HEADER_BYTES: usize = 9;
const HEADERS: u8 = 1;

/// Finds the frames in the input that follows the connection preface.
#[derive(Debug, Default)]
struct Frames {
    /// HTTP/1.1 has no frames, and hyper parses only one request at a time.
    is_http1: bool,
    header: [u8; FRAME_HEADER_BYTES],
    header_len: usize,
    /// The number of bytes of the current frame that have not arrived yet.
    missing: usize,
    last_stream: u32,
    trailers: usize,
    /// The number of frames in the current portion.
    count: usize,
}

impl Frames {
    /// Returns how many bytes of `input` belong to the current portion.
    fn take(&mut self, input: &[u8]) -> usize {
        if self.is_http1 {
            return input.len();
        }
        let mut at = 0;
        while at < input.len() && !self.is_full() {
            if self.missing > 0 {
                let payload = self.missing.min(input.len() - at);
                (self.missing, at) = (self.missing - payload, at + payload);
                continue;
            }
            self.header[self.header_len] = input[at];
            (self.header_len, at) = ((self.header_len + 1) % FRAME_HEADER_BYTES, at + 1);
            if self.header_len == 0 {
                let [a, b, c, kind, _flags, stream @ ..] = self.header;
                let stream = u32::from_be_bytes(stream) & (u32::MAX >> 1);
                self.missing = u32::from_be_bytes([0, a, b, c]) as usize;
                let is_trailers = kind == HEADERS && stream <= self.last_stream;
                self.trailers += usize::from(is_trailers);
                self.count += if is_trailers { FRAMES_MAX } else { 1 };
                if kind == HEADERS {
                    self.last_stream = self.last_stream.max(stream);
                }
            }
        }
        at
    }

    fn is_full(&self) -> bool {
        self.count >= FRAMES_MAX && self.missing == 0
    }
}

/// Divides the input of one connection.
pub(super) struct Pacing {
    connection: Arc<Connection>,
    frames: Frames,
    /// Input that belongs to later portions.
    rest: Bytes,
    /// Whether a portion has ended.
    must_yield: bool,
    pause: Option<Pin<Box<Sleep>>>,
}

impl Pacing {
    pub fn new(connection: Arc<Connection>, is_http1: bool) -> Pacing {
        let frames = Frames { is_http1, ..Frames::default() };
        Pacing { connection, frames, rest: Bytes::new(), must_yield: false, pause: None }
    }

    pub fn poll_read(
        &mut self,
        stream: Pin<&mut impl AsyncRead>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if std::mem::take(&mut self.must_yield) {
            self.frames.count = 0;
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let is_slow = self.connection.is_read_slowly();
        if is_slow && let Some(until) = self.connection.take_pause() {
            self.pause = Some(Box::pin(sleep_until(until)));
        }
        if let Some(pause) = &mut self.pause {
            ready!(pause.as_mut().poll(cx));
            self.pause = None;
        }
        let max = if is_slow { SLOW_BYTES_MAX.min(buf.remaining()) } else { buf.remaining() };
        let start = buf.filled().len();
        if self.rest.is_empty() {
            if stream.poll_read(cx, buf)?.is_pending() {
                self.frames.count = 0;
                return Poll::Pending;
            }
            let input = &buf.filled()[start..];
            let taken = self.frames.take(&input[..input.len().min(max)]);
            self.rest = Bytes::copy_from_slice(&input[taken..]);
            buf.set_filled(start + taken);
        } else {
            let taken = self.frames.take(&self.rest[..self.rest.len().min(max)]);
            buf.put_slice(&self.rest[..taken]);
            self.rest.advance(taken);
        }
        if self.frames.trailers > TRAILERS_MAX {
            let problem = "closed a connection whose client sends trailers";
            refusal_log::limit_reached("trailers", self.connection.address, problem);
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::InvalidData, problem)));
        }
        self.connection.count_input(buf.filled().len() - start);
        self.must_yield = is_slow || self.frames.is_full();
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(kind: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
        [&[0, 0, payload.len() as u8, kind, 0, 0, 0, 0, stream], payload].concat()
    }

    /// Returns the size of the first portion, if the input arrives in pieces of `size` bytes.
    fn portion(input: &[u8], size: usize) -> usize {
        let mut frames = Frames::default();
        input.chunks(size).map(|piece| frames.take(piece)).sum()
    }

    #[test]
    fn a_portion_ends_after_many_frames_or_after_trailers() {
        let tiny = frame(0, 1, b"x").repeat(2 * FRAMES_MAX);
        let trailers = [1, 3, 1, 5].map(|stream| frame(HEADERS, stream, b"abc")).concat();
        for size in [1, 7, 10, 100_000] {
            assert_eq!((portion(&tiny, size), portion(&trailers, size)), (10 * FRAMES_MAX, 3 * 12), "{size}");
        }
    }
}

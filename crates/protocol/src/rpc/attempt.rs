//! Makes a single attempt at a call, limited by a deadline, and classifies its failure.
//!
//! A failed write returns [`Reason::OutcomeUnknown`], unless it definitely did not happen: either the server reported
//! this, or the request was never sent (see [`Gate`]).

use std::fmt;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use tonic::metadata::MetadataMap;
use tonic::{Code, Request, Response, Status};

use super::send_tracking::{Gate, GatedChannel};
use crate::error::{self, Error, Happened, Reason};

/// The metadata key that marks an error whose message contains its own hint. The usual hint does not apply.
pub const HAS_HINT: &str = "has_hint";

/// Why a TLS connection could not be opened, and what to do about it.
#[derive(Debug)]
pub struct TlsMismatch(pub String);

impl fmt::Display for TlsMismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for TlsMismatch {}

/// Whether a call reads or writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Read,
    Write,
}

/// The timeouts of an attempt.
#[derive(Debug, Clone, Copy)]
pub struct Limit {
    /// The timeout that is sent to the server.
    pub grpc_timeout: Duration,
    /// A request that can't be sent within this time is withdrawn.
    pub send_timeout: Duration,
    /// The time at which the caller stops waiting.
    pub deadline: Instant,
}

/// A failed attempt.
#[derive(Debug)]
pub struct Failed {
    pub error: Error,
    /// Whether the server returned the error. Otherwise, the server could not be reached or did not respond.
    pub responded: bool,
    /// Whether the request may have been sent.
    pub was_sent: bool,
    /// The metadata of the response.
    pub metadata: MetadataMap,
}

impl Failed {
    /// Creates a `Failed` for an attempt that received no response. `sent` says whether the request may have been sent.
    pub fn without_response(error: Error, sent: Happened) -> Failed {
        let was_sent = sent == Happened::Unknown;
        Failed { error, responded: false, was_sent, metadata: MetadataMap::new() }
    }
}

/// Makes one attempt on one connection.
///
/// # Errors
///
/// Returns the server's error. If the server did not respond, the reason is [`Reason::Unavailable`],
/// [`Reason::DeadlineExceeded`] or [`Reason::OutcomeUnknown`], depending on whether the request may have been sent.
pub async fn attempt<M, R, S, F>(
    kind: Kind,
    channel: GatedChannel,
    mut request: Request<M>,
    limit: Limit,
    send: &S,
) -> Result<Response<R>, Failed>
where
    S: Fn(GatedChannel, Request<M>) -> F,
    F: Future<Output = Result<Response<R>, Status>>,
{
    let Limit { grpc_timeout, send_timeout, deadline } = limit;
    // tonic also enforces the server's timeout in the client.
    let expires = deadline.min(Instant::now() + grpc_timeout);
    let gate = Gate::default();
    request.extensions_mut().insert(gate.clone());
    request.set_timeout(grpc_timeout);
    let answer = send(channel, request);
    tokio::pin!(answer);

    // Requests wait while a connection is being opened. If that takes too long, withdraw the request, so that there is
    // time to send it to another endpoint.
    let send_by = Instant::now() + send_timeout;
    let mut result = timeout_at(send_by.min(deadline), &mut answer).await;
    if result.is_err() && send_by < deadline {
        if gate.close() == Happened::No {
            let message = format!("no connection within {send_timeout:?}");
            return Err(Failed::without_response(Error::new(Reason::Unavailable, message), Happened::No));
        }
        result = timeout_at(deadline, &mut answer).await;
    }
    let mut sent = gate.close();
    if matches!(&result, Ok(Err(status)) if was_not_processed(status)) {
        sent = Happened::No;
    }
    Err(match result {
        Ok(Ok(response)) => return Ok(response),
        Ok(Err(status)) => Failed {
            error: judge(kind, &status, sent, Instant::now() >= expires),
            responded: std::error::Error::source(&status).is_none(),
            was_sent: sent == Happened::Unknown,
            metadata: status.metadata().clone(),
        },
        Err(_) => Failed::without_response(late(kind, sent), sent),
    })
}

/// Returns the error for an attempt that received no response before its deadline.
pub fn late(kind: Kind, sent: Happened) -> Error {
    match (kind, sent) {
        (Kind::Write, Happened::Unknown) => Error::new(
            Reason::OutcomeUnknown,
            "no response before the deadline; the write was sent, so it may have happened or may still happen",
        ),
        (_, Happened::No) => {
            Error::new(Reason::DeadlineExceeded, "the request could not be sent before the deadline")
        }
        (Kind::Read, Happened::Unknown) => {
            Error::new(Reason::DeadlineExceeded, "no response before the deadline")
        }
    }
}

/// Converts the status of a failed attempt to an error. `sent` says whether the request may have been sent.
///
/// A status with RushKV's details is unambiguous. A status that the transport created has a source. All others come
/// from a proxy or a different server.
pub fn judge(kind: Kind, status: &Status, sent: Happened, is_late: bool) -> Error {
    let from_transport = std::error::Error::source(status).is_some();
    if is_late && from_transport {
        return late(kind, sent);
    }
    let is_safe_to_retry = kind == Kind::Read || sent == Happened::No;
    if from_transport && is_safe_to_retry && status.code() != Code::OutOfRange {
        let (cause, has_hint) = explain(status);
        let error = Error::new(Reason::Unavailable, format!("the node can't be reached: {cause}"));
        return if has_hint { error.with(HAS_HINT, true) } else { error };
    }
    let mut error =
        error::from_status(status, if is_safe_to_retry { Happened::No } else { Happened::Unknown });
    if !from_transport {
        return error;
    }
    match explain(status) {
        (cause, true) => Error::new(error.reason, cause).with(HAS_HINT, true),
        (cause, false) => {
            error.message = format!("{} ({cause})", error.message);
            error
        }
    }
}

/// Returns whether the server definitely did not process the request (RFC 9113, section 6.8). This is the case if the
/// server closed the connection and reported an earlier stream as the last one that it processed. It happens if a
/// request is sent just as the server starts to shut down. h2 returns this error only for streams after the last
/// processed one.
fn was_not_processed(status: &Status) -> bool {
    let of_http2: Option<&h2::Error> = root_cause(status).downcast_ref();
    of_http2.is_some_and(|error| {
        error.is_go_away() && error.is_remote() && error.reason() == Some(h2::Reason::NO_ERROR)
    })
}

/// Returns the message for a transport error, and whether it contains a hint.
fn explain(status: &Status) -> (String, bool) {
    let cause = root_cause(status);
    // The response of a server that only accepts TLS looks like a huge HTTP/2 frame.
    let is_oversized =
        |error: &h2::Error| error.is_library() && error.reason() == Some(h2::Reason::FRAME_SIZE_ERROR);
    if cause.downcast_ref::<h2::Error>().is_some_and(is_oversized) {
        let message = "the server does not respond with HTTP/2; if it requires TLS, use the URL or the CA file of \
                       the cluster, or run the tool as root on a node";
        return (message.to_string(), true);
    }
    (cause.to_string(), cause.is::<TlsMismatch>())
}

/// Returns the innermost cause of a transport error, such as "Connection refused" instead of "transport error".
fn root_cause(status: &Status) -> &(dyn std::error::Error + 'static) {
    let mut cause: &(dyn std::error::Error + 'static) = status;
    while let Some(deeper) = cause.source() {
        cause = deeper;
    }
    cause
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;
    use tonic::transport::Endpoint;

    use super::*;
    use crate::proto::v1::{GetRequest, PutRequest, kv_client::KvClient};

    const DATA: u8 = 0;
    const SETTINGS: u8 = 4;
    const GOAWAY: u8 = 7;

    fn frame(kind: u8, payload: &[u8]) -> Vec<u8> {
        [&[0, 0, payload.len() as u8, kind, 0, 0, 0, 0, 0], payload].concat()
    }

    /// Sends a put to a server that reads it completely, sends `response` and closes the connection. `kind` is the kind
    /// of call that the client assumes. Returns the error.
    async fn put_with_response(kind: Kind, response: Vec<u8>) -> Error {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let server = async move {
            let (mut wire, _) = listener.accept().await.unwrap();
            wire.read_exact(&mut [0; 24]).await.unwrap();
            let mut head = [0; 9];
            while wire.read_exact(&mut head).await.is_ok() {
                let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
                wire.read_exact(&mut vec![0; length as usize]).await.unwrap();
                if head[3] == DATA {
                    wire.write_all(&response).await.unwrap();
                    break;
                }
            }
        };
        let server = tokio::spawn(server);
        let channel = GatedChannel(Endpoint::new(format!("http://{address}")).unwrap().connect_lazy());
        let second = Duration::from_secs(1);
        let limit = Limit { grpc_timeout: second, send_timeout: second, deadline: Instant::now() + second };
        let put = |channel, request| async move { KvClient::new(channel).put(request).await };
        let failed = attempt(kind, channel, Request::new(PutRequest::default()), limit, &put).await;
        server.await.unwrap();
        failed.unwrap_err().error
    }

    /// Returns the error from a put to a server that closes the connection with a GOAWAY frame, which reports
    /// `last_stream` as the last processed stream.
    async fn put_before_goaway(last_stream: u32) -> Error {
        let no_error = 0_u32;
        let payload = [last_stream.to_be_bytes(), no_error.to_be_bytes()].concat();
        put_with_response(Kind::Write, [frame(SETTINGS, &[]), frame(GOAWAY, &payload)].concat()).await
    }

    #[tokio::test]
    async fn a_write_that_goaway_excludes_did_not_happen() {
        let error = put_before_goaway(0).await;
        assert_eq!((error.reason, error.happened()), (Reason::Unavailable, Happened::No), "{error:?}");
        let error = put_before_goaway(1).await;
        assert_eq!(error.happened(), Happened::Unknown, "{error:?}");
    }

    /// A node that forwards a call sends a timeout that is shorter than its own deadline.
    #[tokio::test]
    async fn a_short_timeout_does_not_look_like_an_unreachable_node() {
        // The operating system accepts the connection, but nothing responds to the request.
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let channel = GatedChannel(Endpoint::new(format!("http://{address}")).unwrap().connect_lazy());
        let minute = Duration::from_secs(60);
        let limit = Limit {
            grpc_timeout: Duration::from_millis(50),
            send_timeout: minute,
            deadline: Instant::now() + minute,
        };
        let get = |channel, request| async move { KvClient::new(channel).get(request).await };
        let failed = attempt(Kind::Read, channel, Request::new(GetRequest::default()), limit, &get).await;
        let error = failed.unwrap_err().error;
        assert_eq!(error.reason, Reason::DeadlineExceeded, "{error}");
    }

    #[tokio::test]
    async fn the_error_from_a_server_that_requires_tls_says_so() {
        // A fatal alert of TLS 1.2: decode error.
        let alert = vec![21, 3, 3, 0, 2, 2, 50];
        let error = put_with_response(Kind::Read, alert.clone()).await;
        assert!(error.message.contains("requires TLS") && error.metadata.contains_key(HAS_HINT), "{error:?}");
        let error = put_with_response(Kind::Write, alert).await;
        assert!(error.message.contains("requires TLS") && error.metadata.contains_key(HAS_HINT), "{error:?}");
        assert_eq!(error.happened(), Happened::Unknown, "the server may have read the write");
    }

    #[test]
    fn the_outcome_of_a_write_is_unknown_if_a_proxy_fails_it_after_sending() {
        for code in
            [Code::Unavailable, Code::Cancelled, Code::Aborted, Code::DeadlineExceeded, Code::OutOfRange]
        {
            let status = Status::new(code, "proxy");
            let write = judge(Kind::Write, &status, Happened::Unknown, false);
            assert_eq!(write.reason, Reason::OutcomeUnknown, "{code:?}");
            let read = judge(Kind::Read, &status, Happened::Unknown, false);
            assert_ne!(read.reason, Reason::OutcomeUnknown, "{code:?}");
        }
    }
}

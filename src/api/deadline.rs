//! Reads the timeout of a call, and gives the call its [`Deadlines`].

use std::time::Duration;

use tokio::time::Instant;
use tonic::codegen::http::HeaderMap;

use crate::budget::deadline::Deadlines;
use crate::limits::{CALL_DEADLINE_DEFAULT, CALL_DEADLINE_MAX};

/// The time at which a call arrived, and the client's timeout. The clock is stored in the request's extensions.
#[derive(Debug, Clone, Copy)]
pub(in crate::api) struct Clock {
    arrived: Instant,
    timeout: Option<Duration>,
}

impl Clock {
    /// Starts the clock for a request with these headers. A malformed `grpc-timeout` header is ignored.
    pub fn start(headers: &HeaderMap) -> Clock {
        let timeout = headers.get("grpc-timeout").and_then(|value| parse_timeout(value.as_bytes()));
        Clock { arrived: Instant::now(), timeout }
    }

    /// Starts the clock for a client with this timeout in milliseconds; 0 means that the client did not set a timeout.
    pub fn with_timeout_ms(timeout_ms: u32) -> Clock {
        let timeout = (timeout_ms > 0).then(|| Duration::from_millis(timeout_ms.into()));
        Clock { arrived: Instant::now(), timeout }
    }

    /// Returns the clock from the request's extensions.
    pub fn of<T>(request: &tonic::Request<T>) -> Clock {
        let clock = request.extensions().get::<Clock>().copied();
        // The dispatcher adds a clock to every request. Requests that tests build without one get the defaults.
        clock.unwrap_or_else(|| Clock { arrived: Instant::now(), timeout: None })
    }

    /// Returns the deadlines for a call with a single response.
    pub fn unary(self) -> Deadlines {
        self.limit(CALL_DEADLINE_DEFAULT, CALL_DEADLINE_MAX)
    }

    /// Returns the deadlines for a call. The timeout is `default` if the client did not set one, and never more than
    /// `max`.
    pub fn limit(self, default: Duration, max: Duration) -> Deadlines {
        Deadlines::new(self.arrived, self.timeout.unwrap_or(default).min(max))
    }

    /// Returns the deadline for a long-lived stream, or `None` if the client did not set a timeout.
    pub fn stream_deadline(self) -> Option<Instant> {
        self.timeout.and_then(|timeout| self.arrived.checked_add(timeout))
    }
}

/// Parses a `grpc-timeout` value: one to eight digits and a unit.
fn parse_timeout(value: &[u8]) -> Option<Duration> {
    let (unit, digits) = value.split_last()?;
    if digits.is_empty() || digits.len() > 8 || !digits.iter().all(u8::is_ascii_digit) {
        return None;
    }
    let count = std::str::from_utf8(digits).ok()?.parse::<u64>().ok()?;
    match unit {
        b'H' => Some(Duration::from_secs(count * 3600)),
        b'M' => Some(Duration::from_secs(count * 60)),
        b'S' => Some(Duration::from_secs(count)),
        b'm' => Some(Duration::from_millis(count)),
        b'u' => Some(Duration::from_micros(count)),
        b'n' => Some(Duration::from_nanos(count)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::{Reason, Result};

    #[test]
    fn grpc_timeouts_are_parsed() {
        let cases: [(&str, Option<Duration>); 12] = [
            ("1H", Some(Duration::from_secs(3600))),
            ("2M", Some(Duration::from_secs(120))),
            ("3S", Some(Duration::from_secs(3))),
            ("250m", Some(Duration::from_millis(250))),
            ("99999999u", Some(Duration::from_micros(99_999_999))),
            ("0n", Some(Duration::ZERO)),
            ("123456789S", None),
            ("S", None),
            ("", None),
            ("5", None),
            ("5s", None),
            ("-5S", None),
        ];
        for (text, expected) in cases {
            assert_eq!(parse_timeout(text.as_bytes()), expected, "{text:?}");
        }
    }

    #[test]
    fn deadlines_are_capped_and_the_nodes_is_earlier() {
        let arrived = Instant::now();
        let cases = [
            (None, CALL_DEADLINE_DEFAULT),
            (Some(Duration::from_secs(1)), Duration::from_secs(1)),
            (Some(Duration::from_secs(999_999)), CALL_DEADLINE_MAX),
        ];
        for (timeout, expected) in cases {
            let limit = Clock { arrived, timeout }.unary();
            assert_eq!(limit.client - arrived, expected);
            assert_eq!(limit.client - limit.node, Duration::from_millis(100));
        }
        let short = Clock { arrived, timeout: Some(Duration::from_millis(10)) }.unary();
        assert_eq!(short.client - short.node, Duration::from_millis(1));
        assert_eq!(Clock { arrived, timeout: None }.stream_deadline(), None);
    }

    #[tokio::test]
    async fn an_overrun_fails_a_read_and_leaves_a_write_unknown() {
        let limit = || Clock { arrived: Instant::now(), timeout: Some(Duration::from_millis(20)) }.unary();
        let read = limit().read(std::future::pending::<Result<()>>()).await.unwrap_err();
        assert_eq!(read.reason, Reason::DeadlineExceeded);
        let write = limit().write(std::future::pending::<Result<()>>()).await.unwrap_err();
        assert_eq!(write.reason, Reason::OutcomeUnknown);
        let late = limit();
        tokio::time::sleep(Duration::from_millis(20)).await;
        let late = late.write(async { panic!("must not run") as Result<()> }).await.unwrap_err();
        assert_eq!(late.reason, Reason::DeadlineExceeded);
    }
}

//! Collects the body of a request. It is either complete or an error, so that half a value is never stored
//! (invariant 34).

use axum::body::{Body, HttpBody as _};
use axum::http::{Method as Verb, Version};
use bytes::Bytes;
use http_body_util::BodyExt as _;

use crate::access::{Method, Right};
use crate::api::wire::invalid;
use crate::budget::fair_share::Grant;
use crate::error::{Error, Result};
use crate::limits::{ADMIN_JSON_BYTES_MAX, DECODE_BYTES_MAX, VALUE_BYTES_MAX, check_size};

/// The maximum size of a body.
#[derive(Debug, Clone, Copy)]
pub(super) struct Limit {
    /// The start of the error for a larger body.
    subject: &'static str,
    bytes_max: usize,
}

impl Limit {
    pub fn of(method: &Method, verb: &Verb) -> Limit {
        match method.right {
            Right::Keys if verb == Verb::PUT => {
                Limit { subject: "the value is at least", bytes_max: VALUE_BYTES_MAX }
            }
            Right::Keys => Limit { subject: "the body is at least", bytes_max: DECODE_BYTES_MAX },
            _ => Limit { subject: "the body is at least", bytes_max: ADMIN_JSON_BYTES_MAX },
        }
    }
}

/// Reads a body to its end, and adds its size to `memory`. The data is copied, because a slice would keep the buffer of
/// the connection allocated.
pub(super) async fn read(mut body: Body, version: Version, limit: Limit, memory: &Grant) -> Result<Bytes> {
    let mut buffer = Vec::new();
    // If the client has announced the size, a body that does not fit is rejected before it is sent.
    let announced = usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX);
    make_room(&mut buffer, announced, limit, memory)?;
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|_| incomplete())?;
        // Trailers have no data.
        let data = frame.into_data().unwrap_or_default();
        make_room(&mut buffer, data.len(), limit, memory)?;
        buffer.extend_from_slice(&data);
    }
    // hyper reports a stream that was reset without an error code like one that has ended.
    if version == Version::HTTP_2 && !body.is_end_stream() {
        return Err(incomplete());
    }
    Ok(Bytes::from(buffer))
}

/// Grows `buffer` so that `more` bytes fit. The growth is explicit, because the memory has to be granted first.
fn make_room(buffer: &mut Vec<u8>, more: usize, limit: Limit, memory: &Grant) -> Result<()> {
    let needed = buffer.len().saturating_add(more);
    check_size(limit.subject, needed, limit.bytes_max, "bytes")?;
    if needed <= buffer.capacity() {
        return Ok(());
    }
    // Doubling keeps the number of copies small if the body arrives in many pieces.
    let capacity = needed.max(2 * buffer.capacity()).min(limit.bytes_max);
    memory.try_add(capacity - buffer.capacity())?;
    buffer.reserve_exact(capacity - buffer.len());
    Ok(())
}

fn incomplete() -> Error {
    invalid("the body is incomplete; send the request again")
}

#[cfg(test)]
mod tests {
    use prometheus::IntGauge;

    use super::*;
    use crate::api::options::Options;
    use crate::budget::fair_share::{Pools, Resource};
    use crate::error::Reason;

    #[test]
    fn the_buffer_doubles_up_to_the_limit_and_is_counted() {
        let pools =
            Pools::new(Options::default().pool_sizes(), IntGauge::new("unused", "Not registered.").unwrap());
        let memory = pools.share(None, None).empty_grant(Resource::Requests);
        let limit = Limit { subject: "the body is at least", bytes_max: 100 };
        let mut buffer = Vec::new();
        for (more, granted) in [(0, 0), (30, 30), (1, 60), (29, 60), (1, 100), (39, 100)] {
            make_room(&mut buffer, more, limit, &memory).unwrap();
            buffer.resize(buffer.len() + more, 0);
            assert_eq!(memory.amount(), granted, "at {} bytes", buffer.len());
        }
        assert_eq!(make_room(&mut buffer, 1, limit, &memory).unwrap_err().reason, Reason::TooLarge);
    }
}

//! The headers with which a client repeats a write. `Idempotency-Key` stands for the request id of gRPC, and the token in
//! `RushKV-Since` for its known revisions (`docs/decisions/safe-retries.md`).
//!
//! A token has all partitions that its node knows, so that a client keeps only one, and needs no routing. Its content can't make a
//! write happen twice, as long as all attempts have the same. So it needs no signature.

use axum::http::{HeaderMap, HeaderName, HeaderValue};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use prost::encoding::{decode_varint, encode_varint};
use rushkv_protocol::safe_retries::Revisions;
use rushkv_protocol::token::request_id_of;

use crate::api::wire::invalid;
use crate::error::Result;
use crate::limits::check_size;
use crate::transport::KnownRevision;

pub(super) const KEY_HEADER: HeaderName = HeaderName::from_static("idempotency-key");
const HEADER: HeaderName = HeaderName::from_static("rushkv-since");

/// The metadata of an error that has a new token.
pub(super) const METADATA: &str = "since";

const KEY_BYTES_MAX: usize = 255;

/// Each takes about 16 characters, and the headers of a request must also have room for its key.
const PARTITIONS_MAX: usize = 128;

/// What all attempts of a client at one write have in common.
#[derive(Debug)]
pub(super) struct Repeatable {
    pub id: [u8; 16],
    /// Empty without a token.
    pub revisions: Revisions,
}

/// Returns `None` if the client does not repeat its write. `cluster` returns the id of this node's cluster.
pub(super) fn read(
    headers: &HeaderMap,
    cluster: impl FnOnce() -> Result<String>,
) -> Result<Option<Repeatable>> {
    let token = only(headers, HEADER)?;
    let key = match only(headers, KEY_HEADER)? {
        None if token.is_none() => return Ok(None),
        None | Some([]) => {
            return Err(invalid(
                "the header Idempotency-Key is missing or empty; give each write a random one",
            ));
        }
        Some(key) => key,
    };
    check_size("the header Idempotency-Key has", key.len(), KEY_BYTES_MAX, "bytes")?;
    let revisions = match token {
        None | Some([]) => Vec::new(),
        Some(token) => decode(token, &cluster()?).ok_or_else(|| {
            invalid(
                "the token in RushKV-Since is damaged, or from another cluster; omit it to get a new one, and use that \
                 only for new writes",
            )
        })?,
    };
    Ok(Some(Repeatable { id: request_id_of(key), revisions: revisions.into_iter().collect() }))
}

fn only(headers: &HeaderMap, name: HeaderName) -> Result<Option<&[u8]>> {
    let mut values = headers.get_all(&name).into_iter();
    match (values.next(), values.next()) {
        (_, Some(_)) => Err(invalid(format!("the header {name} is set twice; omit one"))),
        (value, None) => Ok(value.map(|value| value.as_bytes())),
    }
}

/// Returns a token. If it has no room for all partitions, it prefers those with the `needed` hashes, which must be sorted.
pub(super) fn issue(mut known: Vec<KnownRevision>, needed: &[u64], cluster: &str) -> Result<String> {
    if known.len() > PARTITIONS_MAX {
        let is_needed = |range: &KnownRevision| {
            let first = needed.partition_point(|hash| *hash < range.first_hash);
            needed.get(first).is_some_and(|hash| *hash <= range.last_hash)
        };
        let count = known.iter().filter(|range| is_needed(range)).count();
        check_size("the batch with an Idempotency-Key has keys in", count, PARTITIONS_MAX, "partitions")?;
        known.sort_by_key(|range| !is_needed(range));
        known.truncate(PARTITIONS_MAX);
    }
    let mut bytes = Vec::new();
    for KnownRevision { first_hash, last_hash, revision } in known {
        // The low bits of these bounds are usually all equal, so they are short in this form.
        for number in [first_hash.reverse_bits(), (!last_hash).reverse_bits(), revision] {
            encode_varint(number, &mut bytes);
        }
    }
    bytes.extend(checksum(&bytes, cluster));
    Ok(URL_SAFE_NO_PAD.encode(bytes))
}

pub(super) fn header(token: &str) -> Option<(HeaderName, HeaderValue)> {
    Some((HEADER, HeaderValue::from_str(token).ok()?))
}

fn decode(token: &[u8], cluster: &str) -> Option<Vec<KnownRevision>> {
    let bytes = URL_SAFE_NO_PAD.decode(token).ok()?;
    let (mut rest, _) = bytes.split_last_chunk().filter(|(body, sum)| **sum == checksum(body, cluster))?;
    let mut known = Vec::new();
    while !rest.is_empty() {
        let mut next = || decode_varint(&mut rest).ok();
        known.push(KnownRevision {
            first_hash: next()?.reverse_bits(),
            last_hash: !next()?.reverse_bits(),
            revision: next()?,
        });
    }
    Some(known)
}

/// It includes the cluster, because the same revisions mean something else after a restore.
fn checksum(body: &[u8], cluster: &str) -> [u8; 4] {
    crc32c::crc32c_append(crc32c::crc32c(cluster.as_bytes()), body).to_le_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Reason;

    /// Returns `2^bits` partitions of equal size.
    fn partitions(bits: u32) -> Vec<KnownRevision> {
        let range = |number: u64| {
            let first_hash = number << (64 - bits);
            KnownRevision {
                first_hash,
                last_hash: first_hash | u64::MAX >> bits,
                revision: (1 << 51) + number,
            }
        };
        (0..1 << bits).map(range).collect()
    }

    #[test]
    fn a_token_is_valid_only_whole_and_in_its_cluster() {
        let token = issue(partitions(2), &[], "c1").unwrap().into_bytes();
        assert_eq!(decode(&token, "c1"), Some(partitions(2)));
        assert_eq!(decode(&token, "c2"), None);
        for at in 0..token.len() {
            let mut changed = token.clone();
            changed[at] = if token[at] == b'A' { b'B' } else { b'A' };
            assert_eq!((decode(&token[..at], "c1"), decode(&changed, "c1")), (None, None), "at {at}");
        }
    }

    #[test]
    fn a_token_of_a_large_cluster_is_short_and_has_the_needed_partitions() {
        let all = partitions(12);
        let token = issue(all.clone(), &[1 << 63, u64::MAX], "c1").unwrap();
        assert!(token.len() < 2100, "{}", token.len());
        assert_eq!(decode(token.as_bytes(), "c1").unwrap()[..2], [all[2048], all[4095]]);
        let too_many = Vec::from_iter(all[..=PARTITIONS_MAX].iter().map(|range| range.last_hash));
        assert_eq!(issue(all, &too_many, "c1").unwrap_err().reason, Reason::TooLarge);
    }
}

//! The ETag: the name of one write of one value. `docs/decisions/api.md` explains the design.

use std::fmt;
use std::str::FromStr;

use crate::error::{Error, Reason, Result, excerpt};
use crate::limits::BATCH_OPERATIONS_MAX;

/// The number of hexadecimal digits in the text of an ETag.
const DIGITS: usize = 16;

/// What Apache and Caddy append to the ETag of a response that they compress.
const ENCODING_SUFFIXES: [&str; 4] = ["-gzip", "-br", "-zstd", "-deflate"];

/// Names one write of one value. Each put and each addition gives the key a new ETag, and a touch keeps it. A key never
/// gets the same one twice, not even after a restore, after a recovery or in another cluster.
///
/// Its text has 16 hexadecimal digits. They have no order, and reveal nothing about the value.
///
/// ```
/// # use rushkv_protocol::Etag;
/// let etag: Etag = "5f0c1d2e3a4b7000".parse()?;
/// assert_eq!("W/\"5f0c1d2e3a4b7000\"".parse(), Ok(etag)); // as in the header of a compressed response
/// # Ok::<(), rushkv_protocol::error::Error>(())
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
#[cfg_attr(feature = "server", derive(borsh::BorshSerialize, borsh::BorshDeserialize))]
pub struct Etag(u64);

#[doc(hidden)]
impl Etag {
    /// Returns the ETag of the write at `position` in the log entry with this revision. With one seed, all writes get
    /// different ETags. With two random seeds, two writes get the same one with a probability of 2^-64.
    pub fn of_write(seed: u64, revision: u64, position: usize) -> Etag {
        Etag(
            seed.wrapping_add(revision.wrapping_mul(BATCH_OPERATIONS_MAX as u64))
                .wrapping_add(position as u64),
        )
    }

    pub const fn from_bits(bits: u64) -> Etag {
        Etag(bits)
    }

    pub fn to_bits(self) -> u64 {
        self.0
    }

    /// Returns the text. Each put and get needs it, and `to_string` takes several times as long.
    pub fn to_wire(self) -> String {
        // Each get needs this, so it converts eight digits at a time: spread the nibbles over bytes, and add '0' or 'a' - 10.
        let digits = |half: u64| {
            let half = (half | (half << 16)) & 0x0000_ffff_0000_ffff;
            let half = (half | (half << 8)) & 0x00ff_00ff_00ff_00ff;
            let nibbles = (half | (half << 4)) & 0x0f0f_0f0f_0f0f_0f0f;
            let letters = ((nibbles + 0x0606_0606_0606_0606) >> 4) & 0x0101_0101_0101_0101;
            (nibbles + 0x3030_3030_3030_3030 + 39 * letters).to_be_bytes()
        };
        let text = [digits(self.0 >> 32), digits(self.0 & 0xffff_ffff)];
        String::from_utf8(text.as_flattened().to_vec()).expect("digits are ASCII")
    }

    /// Converts the field of a response, which is empty if the key has no value.
    pub fn from_wire(text: &str) -> Option<Etag> {
        // The parser would also accept a sign.
        let is_plain = text.len() == DIGITS && !text.starts_with('+');
        u64::from_str_radix(text, 16).ok().filter(|_| is_plain).map(Etag)
    }
}

impl fmt::Display for Etag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.to_wire())
    }
}

impl FromStr for Etag {
    type Err = Error;

    /// Also accepts what an HTTP header can make of an ETag. Nodes send no weak ETags, so a weak one comes from a proxy that
    /// has compressed the same value.
    fn from_str(text: &str) -> Result<Etag> {
        let bare = text.strip_prefix("W/").unwrap_or(text).trim_matches('"');
        let bare = ENCODING_SUFFIXES.iter().find_map(|suffix| bare.strip_suffix(suffix)).unwrap_or(bare);
        Etag::from_wire(bare).ok_or_else(|| {
            let message = format!(
                "{:?} is not an ETag; use the {DIGITS} hexadecimal digits that a read or a write of the key has returned",
                excerpt(text)
            );
            Error::new(Reason::InvalidArgument, message)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_etag_survives_headers_and_compression() {
        let etag = Etag(0x0f0c_1d2e_3a4b_7001);
        assert_eq!(etag.to_string(), "0f0c1d2e3a4b7001");
        for form in ["X", "\"X\"", "W/\"X\"", "\"X-gzip\"", "W/\"X-zstd\""] {
            assert_eq!(form.replace('X', &etag.to_string()).parse(), Ok(etag), "{form}");
        }
        for text in ["", "*", "42-3", "f0c1d2e3a4b7001", "+f0c1d2e3a4b7001", "0f0c1d2e3a4b7001-1"] {
            assert_eq!(text.parse::<Etag>().unwrap_err().reason, Reason::InvalidArgument, "{text}");
        }
    }

    #[test]
    fn the_last_write_of_a_batch_differs_from_the_first_of_the_next() {
        assert_ne!(Etag::of_write(u64::MAX, 7, BATCH_OPERATIONS_MAX - 1), Etag::of_write(u64::MAX, 8, 0));
    }
}

//! The key prefixes of keyspaces. A keyspace holds the records of one replica, and an engine may store each one separately.
//!
//! A prefix consists of [`DATA`] and the number of the keyspace. Small numbers take one byte, because short keys are cheaper.
//! Larger ones take three or five, as their first byte indicates. No prefix is the start of another one, and prefixes are
//! sorted like their numbers.

/// First byte of every key in a keyspace.
pub const DATA: u8 = b'd';

/// First byte of a number that is followed by two more bytes. Numbers below this value take a single byte.
pub const TWO_BYTE_MARKER: u8 = 0xF0;

/// First byte of a number that is followed by four more bytes.
pub const FOUR_BYTE_MARKER: u8 = 0xF1;

/// Returns the prefix of the keyspace that a key belongs to.
pub(super) fn prefix_of(key: &[u8]) -> Option<&[u8]> {
    match key {
        [DATA, TWO_BYTE_MARKER, ..] => key.get(..4),
        [DATA, FOUR_BYTE_MARKER, ..] => key.get(..6),
        [DATA, ..] => key.get(..2),
        _ => None,
    }
}

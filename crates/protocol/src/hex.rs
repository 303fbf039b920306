//! 256-bit values, such as secrets, tokens and hashes, and their hexadecimal form.

use std::collections::BTreeSet;
use std::io;

/// Returns 256 random bits.
pub fn random() -> io::Result<[u8; 32]> {
    let mut bytes = [0; 32];
    getrandom::fill(&mut bytes)
        .map_err(|error| io::Error::other(format!("can't generate random numbers: {error}")))?;
    Ok(bytes)
}

/// Formats `bytes` as hexadecimal digits after a prefix that identifies the kind of value.
pub fn encode(prefix: &str, bytes: &[u8; 32]) -> String {
    let digits: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    format!("{prefix}{digits}")
}

/// Returns whether someone has made a value up. Random ones have about 30 different bytes.
pub fn is_placeholder(bytes: &[u8; 32]) -> bool {
    bytes.iter().collect::<BTreeSet<_>>().len() < 12
}

/// Parses the result of [`encode`].
pub fn decode(prefix: &str, text: &str) -> Option<[u8; 32]> {
    let digits = text.strip_prefix(prefix)?;
    if digits.len() != 64 || !digits.bytes().all(|digit| digit.is_ascii_hexdigit()) {
        return None;
    }
    let mut bytes = [0; 32];
    for (index, byte) in bytes.iter_mut().enumerate() {
        *byte = u8::from_str_radix(&digits[2 * index..2 * index + 2], 16).ok()?;
    }
    Some(bytes)
}

//! What RushKV notes in sled's log about the records, so that a start can tell whether the files still have all of them.
//!
//! sled reuses segments in any order, so a segment that the disk has lost looks like one that was freed. Its keys would
//! silently return to older values. So the note has a checksum of all records. It is written before each batch, and a crash
//! leaves open whether that batch follows, so it has the checksums for both cases.
//! ```text
//! checksum before the batch u64 | checksum after it u64 | number of the note u64
//! ```
//! The integers are little-endian. The checksums are missing if some records could not be read.

use bytes::{Buf as _, BufMut as _};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// The sum of the hashes of all records, modulo 2^64.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Checksum(u64);

impl Checksum {
    pub fn add(&mut self, key: &[u8], value: &[u8]) {
        self.0 = self.0.wrapping_add(hash(key, value));
    }

    pub fn subtract(&mut self, key: &[u8], value: &[u8]) {
        self.0 = self.0.wrapping_sub(hash(key, value));
    }
}

fn hash(key: &[u8], value: &[u8]) -> u64 {
    xxh3_64_with_seed(value, xxh3_64(key))
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Note {
    /// Before and after the next batch. They are equal at a checkpoint.
    pub checksums: Option<[Checksum; 2]>,
    /// Rises with each note. A checkpoint has the number of its note.
    pub number: u64,
}

impl Note {
    pub fn encode(self) -> Vec<u8> {
        let mut bytes = Vec::new();
        for Checksum(checksum) in self.checksums.into_iter().flatten() {
            bytes.put_u64_le(checksum);
        }
        bytes.put_u64_le(self.number);
        bytes
    }

    pub fn decode(bytes: &[u8]) -> Option<Note> {
        let (mut rest, number) = bytes.split_last_chunk()?;
        let before = rest.try_get_u64_le().ok().map(Checksum);
        let after = rest.try_get_u64_le().ok().map(Checksum);
        Some(Note { checksums: before.zip(after).map(Into::into), number: u64::from_le_bytes(*number) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Otherwise, a release would refuse the files of an earlier one.
    #[test]
    fn the_format_and_the_hash_never_change() {
        let mut after = Checksum::default();
        after.add(b"key", b"value");
        assert_eq!(after, Checksum(0xb19f_cf79_2e11_118e));

        let note = Note { checksums: Some([Checksum(1), Checksum(2)]), number: 3 };
        let bytes = [1u64, 2, 3].map(u64::to_le_bytes).concat();
        assert_eq!(note.encode(), bytes);
        assert_eq!(Note::decode(&bytes), Some(note));
        assert_eq!(Note::decode(&bytes[16..]), Some(Note { checksums: None, ..note }));
    }
}

//! The hash of a replica's records at certain log indexes. Consistency checks compare these hashes between
//! replicas.

use bytes::{BufMut, Bytes, BytesMut};
use rushkv_base::codec::{Malformed, Reader};

/// Number of recent hashes to keep, so that replicas that lag slightly behind can still be compared.
const HASHES_MAX: usize = 16;

/// Log indexes in ascending order, each with the hash of all records at that index.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct RecentHashes(Vec<(u64, u128)>);

impl RecentHashes {
    pub fn set(&mut self, index: u64, hash: u128) {
        self.0.retain(|(at, _)| *at < index);
        self.0.push((index, hash));
        let excess = self.0.len().saturating_sub(HASHES_MAX);
        self.0.drain(..excess);
    }

    pub fn at(&self, index: u64) -> Option<u128> {
        self.0.iter().find(|(at, _)| *at == index).map(|(_, hash)| *hash)
    }

    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(self.0.len() * 24);
        for (index, hash) in &self.0 {
            out.put_u64_le(*index);
            out.put_u128_le(*hash);
        }
        out.freeze()
    }

    pub fn decode(bytes: Bytes) -> Result<RecentHashes, Malformed> {
        let mut input = Reader::new("recent hashes", bytes);
        let mut recent_hashes = RecentHashes::default();
        while input.remaining() > 0 {
            let index = input.u64()?;
            recent_hashes.0.push((index, input.u128()?));
        }
        Ok(recent_hashes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_marks_are_kept() {
        let mut recent_hashes = RecentHashes::default();
        for index in 1..=20_u64 {
            recent_hashes.set(index * 10, u128::from(index) << 70 | 1);
        }
        assert_eq!(recent_hashes.at(200), Some(20 << 70 | 1));
        assert_eq!(recent_hashes.at(50), Some(5 << 70 | 1));
        assert_eq!((recent_hashes.at(40), recent_hashes.at(55)), (None, None));
        assert_eq!(RecentHashes::decode(recent_hashes.encode()).unwrap(), recent_hashes);
        assert!(RecentHashes::decode(Bytes::from_static(&[1; 30])).is_err());
    }
}

//! Maps keys to partitions. Only the [`RoutingTable`] knows how the hash space is divided. Nothing else derives a
//! partition from a key, so that partitions can be split later.

use xxhash_rust::xxh3::xxh3_64;

use crate::types::PartitionId;

/// The number of hash slots, as in Redis Cluster.
const SLOTS: u16 = 16384;

/// The number of low-order bits in a hash that do not belong to the slot.
const BITS_BELOW_SLOT: u32 = 50;

/// Returns the part of a key that determines its partition: the text between the first `{` and the next `}`, or the
/// whole key if that text is missing or empty.
///
/// Keys with the same hash tag share a partition, as in [Redis
/// Cluster](https://redis.io/docs/latest/operate/oss_and_stack/reference/cluster-spec/).
///
/// ```
/// # use rushkv_protocol::partitioning::hash_tag;
///
/// assert_eq!(hash_tag(b"{user:1}:name"), b"user:1");
/// assert_eq!(hash_tag(b"user:1"), b"user:1");
/// ```
pub fn hash_tag(key: &[u8]) -> &[u8] {
    let Some(open) = key.iter().position(|&byte| byte == b'{') else {
        return key;
    };
    let rest = &key[open + 1..];
    match rest.iter().position(|&byte| byte == b'}') {
        Some(close) if close > 0 => &rest[..close],
        _ => key,
    }
}

/// Returns the position of a key in the hash space: its Redis Cluster slot in the upper 14 bits, and a finer hash of
/// its tag in the lower 50.
///
/// This function must never change, because stored data and clients depend on it.
pub fn hash(key: &[u8]) -> u64 {
    let tag = hash_tag(key);
    u64::from(crc16(tag) % SLOTS) << BITS_BELOW_SLOT | xxh3_64(tag) >> (u64::BITS - BITS_BELOW_SLOT)
}

/// Returns the CRC-16/XMODEM checksum (polynomial 0x1021, initial value 0).
fn crc16(bytes: &[u8]) -> u16 {
    bytes.iter().fold(0, |crc, byte| crc << 8 ^ CRC16[usize::from((crc >> 8) as u8 ^ byte)])
}

/// The CRC of each possible byte.
const CRC16: [u16; 256] = {
    let mut table = [0; 256];
    let mut byte = 0;
    while byte < table.len() {
        let mut crc = (byte as u16) << 8;
        let mut bit = 0;
        while bit < 8 {
            crc = if crc & 0x8000 == 0 { crc << 1 } else { crc << 1 ^ 0x1021 };
            bit += 1;
        }
        table[byte] = crc;
        byte += 1;
    }
    table
};

/// A range of the hash space and its partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Route {
    /// The first hash of the range.
    pub first: u64,
    /// The last hash of the range (inclusive).
    pub last: u64,
    pub partition: PartitionId,
}

/// Maps hashes to partitions.
///
/// Invariants: the ranges are sorted, do not overlap, cover all of `u64` without gaps, and consist of whole slots.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RoutingTable {
    routes: Vec<Route>,
}

impl RoutingTable {
    /// Divides the hash space into `partitions` equal ranges. The first one belongs to partition 0.
    ///
    /// # Panics
    ///
    /// Panics if `partitions` is not a power of two, or exceeds the number of slots, 16384.
    pub fn equal(partitions: u32) -> RoutingTable {
        assert!(partitions.is_power_of_two(), "{partitions} is not a power of two");
        assert!(partitions <= u32::from(SLOTS), "{partitions} partitions exceed the {SLOTS} slots");
        let width = (u128::from(u64::MAX) + 1) / u128::from(partitions);
        let start = |i: u32| (width * u128::from(i)) as u64;
        let routes = (0..partitions)
            .map(|i| Route {
                first: start(i),
                last: if i + 1 == partitions { u64::MAX } else { start(i + 1) - 1 },
                partition: PartitionId(i),
            })
            .collect();
        RoutingTable { routes }
    }

    /// Creates a table from ranges in any order.
    ///
    /// # Errors
    ///
    /// Fails if the ranges overlap, leave a gap or divide a slot.
    pub fn new(mut routes: Vec<Route>) -> Result<RoutingTable, String> {
        routes.sort_by_key(|route| route.first);
        let mut next = Some(0);
        for route in &routes {
            if Some(route.first) != next || route.last < route.first {
                return Err(format!(
                    "the range {:#018x}..={:#018x} of {} does not start where the previous range ends",
                    route.first, route.last, route.partition
                ));
            }
            if route.first.trailing_zeros() < BITS_BELOW_SLOT {
                return Err(format!(
                    "the range of {} starts at {:#018x}, which is inside a slot",
                    route.partition, route.first
                ));
            }
            next = route.last.checked_add(1);
        }
        match next {
            None if !routes.is_empty() => Ok(RoutingTable { routes }),
            _ => Err("the ranges do not cover the hash space".into()),
        }
    }

    /// Returns all ranges in ascending order.
    pub fn routes(&self) -> &[Route] {
        &self.routes
    }

    /// Returns the partition that a hash belongs to.
    pub fn partition_of(&self, hash: u64) -> PartitionId {
        // The first range starts at 0, so `after` is at least 1.
        let after = self.routes.partition_point(|route| route.first <= hash);
        self.routes[after - 1].partition
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn hash_tags_are_in_braces() {
        for (key, expected) in [
            ("user:1", "user:1"),
            ("{user1000}.following", "user1000"),
            ("a{b}c{d}", "b"),
            ("foo{}{bar}", "foo{}{bar}"),
            ("foo{{bar}}zap", "{bar"),
            ("a{b", "a{b"),
            ("a}b{c}", "c"),
            ("", ""),
        ] {
            assert_eq!(hash_tag(key.as_bytes()), expected.as_bytes(), "{key}");
        }
    }

    #[test]
    fn slots_are_those_of_redis_cluster() {
        // The first slot, 0x31C3, is the check value from the Redis Cluster specification.
        for (key, slot) in [("123456789", 12739), ("foo", 12182), ("{foo}bar", 12182), ("", 0)] {
            assert_eq!(hash(key.as_bytes()) >> BITS_BELOW_SLOT, slot, "{key}");
        }
        assert_eq!(hash(b"{user1000}.following"), hash(b"{user1000}.followers"));
        assert_ne!(hash(b"foo{}{bar}"), hash(b"bar"));
    }

    #[test]
    fn hashes_are_fixed_forever() {
        assert_eq!(hash(b"user:1"), 0xa868_ed5d_ebf5_ffb6);
        assert_eq!(hash(b"x{user:1}"), hash(b"user:1"));
    }

    #[test]
    fn hashes_are_those_of_the_vectors_for_all_libraries() {
        for line in include_str!("../../../clients/vectors/hashes.txt").lines().skip(1) {
            let (expected, key) = line.split_once(' ').unwrap();
            assert_eq!(format!("{:016x}", hash(key.as_bytes())), expected, "{key}");
        }
    }

    proptest! {
        #[test]
        fn every_hash_has_exactly_one_partition(exponent in 0u32..13, hash: u64) {
            let table = RoutingTable::equal(1 << exponent);
            let partition = table.partition_of(hash);
            let holding: Vec<_> =
                table.routes().iter().filter(|route| (route.first..=route.last).contains(&hash)).collect();
            prop_assert_eq!(holding.len(), 1);
            prop_assert_eq!(holding[0].partition, partition);
            prop_assert_eq!(RoutingTable::new(table.routes().to_vec()).unwrap(), table);
        }
    }

    #[test]
    fn gaps_and_overlaps_are_rejected() {
        let mut routes = RoutingTable::equal(4).routes().to_vec();
        routes[1].last -= 1;
        assert!(RoutingTable::new(routes.clone()).is_err());
        routes[1].last += 2;
        assert!(RoutingTable::new(routes.clone()).is_err());
        routes.pop();
        assert!(RoutingTable::new(routes).is_err());
        assert!(RoutingTable::new(Vec::new()).is_err());
    }

    #[test]
    fn divided_slots_are_rejected() {
        let mut routes = RoutingTable::equal(2).routes().to_vec();
        let slot = 1 << BITS_BELOW_SLOT;
        (routes[0].last, routes[1].first) = (routes[0].last + slot, routes[1].first + slot);
        assert!(RoutingTable::new(routes.clone()).is_ok());
        (routes[0].last, routes[1].first) = (routes[0].last + 1, routes[1].first + 1);
        assert!(RoutingTable::new(routes).unwrap_err().contains("inside a slot"));
    }
}

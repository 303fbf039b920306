//! Generates keys and values for `rushkv-cli bench`, and for the comparison with other servers (`benches/peers`).

use bytes::Bytes;
use rushkv_protocol::random::Random;

/// Returns the key with this number. For numbers below 10^9, all keys have the same length, so that scans return them
/// in the order of their numbers.
pub fn key(prefix: &str, number: u64) -> String {
    format!("{prefix}{number:09}")
}

/// Selects `count` out of `keys` keys for one batch, and returns their numbers. The numbers are far apart, and all
/// different if there are enough keys.
pub fn spread(first: u64, count: u64, keys: u64) -> impl Iterator<Item = u64> {
    /// A prime number. With this step, every key is used before one is repeated, unless the number of keys is a
    /// multiple of it.
    const STEP: u64 = 769;
    let step = if keys.is_multiple_of(STEP) { 1 } else { STEP };
    (0..count).map(move |n| (first + n * step) % keys)
}

/// Incompressible values of a fixed size. They are slices of a buffer of random bytes, and are not copied.
#[derive(Debug, Clone)]
pub struct Values {
    bytes: Bytes,
    size: usize,
}

const RANDOM_BYTES: usize = 1024 * 1024;

impl Values {
    pub fn new(size: usize) -> Values {
        let mut rng = Random::new(0x5eed);
        let bytes =
            (0..(RANDOM_BYTES + size).div_ceil(8)).flat_map(|_| rng.next_u64().to_le_bytes()).collect();
        Values { bytes, size }
    }

    /// Returns the value for a number. The same number always gives the same value.
    pub fn pick(&self, number: u64) -> Bytes {
        let at = (number % RANDOM_BYTES as u64) as usize;
        self.bytes.slice(at..at + self.size)
    }
}

/// A Zipfian distribution over `n` keys, computed as in YCSB (Gray et al., "Quickly generating billion-record synthetic
/// databases", 1994). The most frequent keys are not adjacent.
#[derive(Debug, Clone)]
pub struct Zipf {
    n: u64,
    alpha: f64,
    zeta: f64,
    eta: f64,
}

const SKEW: f64 = 0.99;

impl Zipf {
    /// Creates a distribution over `n` keys, which must be at least 1. Takes a few nanoseconds per key.
    pub fn new(n: u64) -> Zipf {
        let zeta_of = |n: u64| (1..=n).map(|rank| (rank as f64).powf(-SKEW)).sum::<f64>();
        let zeta = zeta_of(n);
        let eta = (1.0 - (2.0 / n as f64).powf(1.0 - SKEW)) / (1.0 - zeta_of(2) / zeta);
        Zipf { n, alpha: 1.0 / (1.0 - SKEW), zeta, eta }
    }

    pub fn key(&self, rng: &mut Random) -> u64 {
        let u = rng.fraction();
        let uz = u * self.zeta;
        let rank = if uz < 1.0 {
            0
        } else if uz < 1.0 + 0.5f64.powf(SKEW) {
            1
        } else {
            (self.n as f64 * (self.eta * u - self.eta + 1.0).powf(self.alpha)) as u64
        };
        Random(rank.min(self.n - 1)).next_u64() % self.n
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;

    #[test]
    fn zipf_prefers_few_keys() {
        let (zipf, mut rng) = (Zipf::new(1000), Random::new(7));
        let mut counts_by_key = BTreeMap::<u64, u32>::new();
        for _ in 0..100_000 {
            *counts_by_key.entry(zipf.key(&mut rng)).or_default() += 1;
        }
        let mut counts: Vec<u32> = counts_by_key.into_values().collect();
        counts.sort_unstable_by(|a, b| b.cmp(a));
        // The ten most frequent ranks have a share of 0.385, since the frequency of a rank is proportional to
        // 1/rank^0.99. Some ranks share a key, which increases the share.
        let share = f64::from(counts[..10].iter().sum::<u32>()) / 100_000.0;
        assert!((0.37..0.46).contains(&share), "{share}");
        assert!(counts.len() > 500, "only {} keys were used", counts.len());
        for keys in 1..4 {
            let zipf = Zipf::new(keys);
            assert!((0..1000).all(|_| zipf.key(&mut rng) < keys), "{keys}");
        }
    }

    #[test]
    fn keys_of_a_batch_are_different() {
        for (first, keys) in [(99_990, 100_000), (5, 128), (1, 2 * 769)] {
            let numbers: BTreeSet<u64> = spread(first, 128, keys).collect();
            assert_eq!(numbers.len(), 128);
            assert!(numbers.iter().all(|number| *number < keys));
        }
    }

    #[test]
    fn values_have_the_given_size_and_keys_are_sorted() {
        let values = Values::new(100);
        assert_eq!(values.pick(u64::MAX).len(), 100);
        assert_eq!(values.pick(5), values.pick(5));
        assert!(Values::new(0).pick(1).is_empty());
        assert!(key("k", 9) < key("k", 10) && key("k", 10) < key("k", 999_999_999));
    }
}

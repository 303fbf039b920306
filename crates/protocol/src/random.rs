//! Deterministic random numbers for benchmarks, simulations and tests. They are not suitable for secrets.

/// The random number generator SplitMix64 (Steele et al., "Fast Splittable Pseudorandom Number Generators", 2014). Its
/// state is public, and the same state always produces the same numbers.
#[derive(Debug, Clone)]
pub struct Random(pub u64);

impl Random {
    /// Creates a generator. All generators advance their state by the same step, so the seed is hashed to place the
    /// initial states far apart. This way, even consecutive seeds produce unrelated numbers.
    pub fn new(seed: u64) -> Random {
        Random(Random(seed).next_u64())
    }

    /// Returns the next number.
    pub fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut number = self.0;
        number = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        number = (number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        number ^ (number >> 31)
    }

    /// Returns a number below `bound`, which must be at least 1.
    pub fn below(&mut self, bound: u64) -> u64 {
        ((u128::from(self.next_u64()) * u128::from(bound)) >> 64) as u64
    }

    /// Returns a number that is at least 0 and less than 1.
    pub fn fraction(&mut self) -> f64 {
        (self.next_u64() >> 11) as f64 / (1u64 << 53) as f64
    }
}

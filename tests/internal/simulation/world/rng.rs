//! Random numbers determined by a seed.

use std::cell::RefCell;
use std::time::Duration;

use rushkv_protocol::random::Random;

/// A stream of random numbers. Each part of the simulation has its own stream, so that an additional draw in one part
/// does not affect the others.
#[derive(Debug)]
pub struct Rng(RefCell<Random>);

impl Rng {
    pub fn new(seed: u64, stream: &str) -> Rng {
        let mut state = seed;
        for byte in stream.bytes() {
            state = Random(state).next_u64() ^ u64::from(byte);
        }
        Rng(RefCell::new(Random(state)))
    }

    pub fn draw(&self) -> u64 {
        self.0.borrow_mut().next_u64()
    }

    /// Returns a number less than `end`, which must not be 0.
    pub fn below(&self, end: u64) -> u64 {
        self.draw() % end
    }

    pub fn between(&self, low: u64, high: u64) -> u64 {
        low + self.below(high - low + 1)
    }

    pub fn chance(&self, percent: u64) -> bool {
        self.below(100) < percent
    }

    pub fn pick<'a, T>(&self, from: &'a [T]) -> &'a T {
        &from[self.below(from.len() as u64) as usize]
    }

    pub fn ms(&self, low: u64, high: u64) -> Duration {
        Duration::from_millis(self.between(low, high))
    }
}

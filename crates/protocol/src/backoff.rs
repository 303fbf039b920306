//! Exponential backoff: the delay between attempts doubles until it reaches a maximum.
//!
//! Each caller chooses its own delays. The delays for retrying calls are in `call.rs`.

use std::time::Duration;

/// Calculates the delay before each attempt.
#[derive(Debug, Clone)]
pub struct Backoff {
    min: Duration,
    max: Duration,
    delay: Duration,
}

impl Backoff {
    /// Creates a backoff whose delay starts at `min` and never exceeds `max`.
    pub fn new(min: Duration, max: Duration) -> Backoff {
        Backoff { min, max, delay: min }
    }

    /// Returns the current delay.
    pub fn delay(&self) -> Duration {
        self.delay
    }

    /// Records a failed attempt: doubles the delay, and returns its previous value.
    pub fn fail(&mut self) -> Duration {
        let delay = self.delay;
        self.delay = (delay * 2).min(self.max);
        delay
    }

    /// Resets the delay to the minimum after a successful attempt.
    pub fn reset(&mut self) {
        self.delay = self.min;
    }

    /// Calls [`reset`](Self::reset) after a success, and [`fail`](Self::fail) after a failure.
    pub fn record(&mut self, succeeded: bool) {
        if succeeded {
            self.reset();
        } else {
            self.fail();
        }
    }
}

/// Returns a random duration between half of `delay` and `delay`, so that clients that failed at the same time do not
/// retry at the same time.
pub fn jittered(delay: Duration) -> Duration {
    // `getrandom` never fails in practice. If it did, the worst effect would be that clients retry at the same time.
    let random = getrandom::u32().unwrap_or(u32::MAX);
    delay / 2 + (delay / 2).mul_f64(f64::from(random) / f64::from(u32::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_within_their_bounds() {
        let ms = Duration::from_millis;
        let mut backoff = Backoff::new(ms(20), ms(70));
        assert_eq!([(); 4].map(|()| backoff.fail()), [ms(20), ms(40), ms(70), ms(70)]);
        backoff.record(true);
        assert_eq!(backoff.delay(), ms(20));
        for _ in 0..100 {
            let jittered = jittered(ms(20));
            assert!(jittered >= ms(10) && jittered <= ms(20), "{jittered:?}");
        }
    }
}

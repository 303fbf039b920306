//! Ignores brief slowdowns, and brief improvements.

use std::collections::VecDeque;
use std::time::Duration;

/// The number of samples in a window. Each stands for a second in which something was measured.
const SAMPLES: usize = 20;

/// A round of measurements counts for at most this many samples. It takes longer only if the process was stopped.
const SAMPLES_PER_ROUND_MAX: u64 = 2;

/// The latest samples of one measurement, starting with the newest.
#[derive(Debug, Default)]
pub(super) struct Window<T>(VecDeque<T>);

impl<T: Clone> Window<T> {
    /// Adds the result of a round that took this long.
    pub fn push(&mut self, sample: T, took: Duration) {
        for _ in 0..took.as_secs().clamp(1, SAMPLES_PER_ROUND_MAX) {
            self.0.push_front(sample.clone());
        }
        self.0.truncate(SAMPLES);
    }

    pub fn samples(&self) -> impl Iterator<Item = &T> {
        self.0.iter()
    }
}

impl Window<u32> {
    /// Returns the highest level that half of a full window has reached.
    pub fn median(&self) -> u32 {
        let mut levels: Vec<u32> = self.0.iter().copied().collect();
        levels.sort_unstable_by(|one, other| other.cmp(one));
        levels.get(SAMPLES / 2 - 1).copied().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the median after these rounds, each of which takes `seconds`.
    fn median(seconds: u64, levels: impl IntoIterator<Item = u32>) -> u32 {
        let mut window = Window::default();
        levels.into_iter().for_each(|level| window.push(level, Duration::from_secs(seconds)));
        window.median()
    }

    #[test]
    fn a_level_counts_if_it_holds_for_half_of_the_time() {
        assert_eq!([median(1, [3; 9]), median(1, [3; 10]), median(2, [3; 5])], [0, 3, 3]);
        assert_eq!(median(60, [3; 4]), 0, "the process was stopped");
        let on_and_off =
            |slow_of_nine| (0..100).map(move |second| if second % 9 < slow_of_nine { 4 } else { 0 });
        assert_eq!([median(1, on_and_off(2)), median(1, on_and_off(6))], [0, 4]);
        assert_eq!(median(1, [[3; 11], [0; 11]].concat()), 0);
    }
}

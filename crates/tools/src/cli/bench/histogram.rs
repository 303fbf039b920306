//! A histogram of latencies.
//!
//! The buckets become wider as the latency increases. The histogram therefore has a fixed size, and percentiles and the
//! bounds of bars are still accurate to 1.6 %.

use std::time::Duration;

/// Number of buckets per power of two.
const STEPS: usize = 64;
const STEP_BITS: u32 = STEPS.trailing_zeros();
/// The buckets cover latencies up to 2^40 microseconds, which is longer than any deadline.
const BUCKETS: usize = STEPS * (40 - STEP_BITS as usize + 1);

#[derive(Debug, Clone)]
pub(super) struct Histogram {
    buckets: Vec<u64>,
    count: u64,
    max: Duration,
}

impl Histogram {
    pub(in crate::cli) fn new() -> Histogram {
        Histogram { buckets: vec![0; BUCKETS], count: 0, max: Duration::ZERO }
    }

    pub(in crate::cli) fn record(&mut self, latency: Duration) {
        let micros = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX);
        self.buckets[bucket(micros)] += 1;
        self.count += 1;
        self.max = self.max.max(latency);
    }

    pub(super) fn merge(&mut self, other: &Histogram) {
        for (mine, theirs) in self.buckets.iter_mut().zip(&other.buckets) {
            *mine += theirs;
        }
        self.count += other.count;
        self.max = self.max.max(other.max);
    }

    pub(in crate::cli) fn count(&self) -> u64 {
        self.count
    }

    pub(in crate::cli) fn max(&self) -> Duration {
        self.max
    }

    /// Returns the bars of the histogram, sorted by latency. Their bounds are 1, 2 or 5 times a power of ten, in
    /// microseconds.
    pub(super) fn bars(&self) -> Vec<Bar> {
        let mut bounds = (0..).flat_map(|power| [1, 2, 5].map(|step| step * 10u64.pow(power)));
        let mut bars: Vec<Bar> = Vec::new();
        let mut bound = 0;
        for (at, calls) in self.buckets.iter().enumerate().filter(|(_, calls)| **calls > 0) {
            // A bucket belongs to the bar that contains its middle.
            let middle = upper(at) - width(at) / 2;
            while bound < middle {
                bound = bounds.next().unwrap_or(u64::MAX);
                if !bars.is_empty() || bound >= middle {
                    bars.push(Bar { up_to: Duration::from_micros(bound), calls: 0 });
                }
            }
            match bars.last_mut() {
                Some(bar) => bar.calls += calls,
                // The first bar is for a latency of zero.
                None => bars.push(Bar { up_to: Duration::ZERO, calls: *calls }),
            }
        }
        bars
    }

    /// Returns the latency that the given share of calls (0 to 1) did not exceed.
    pub(super) fn percentile(&self, share: f64) -> Duration {
        let rank = ((self.count as f64 * share).ceil() as u64).max(1);
        let mut seen = 0;
        for (at, count) in self.buckets.iter().enumerate() {
            seen += count;
            if seen >= rank {
                return Duration::from_micros(upper(at)).min(self.max);
            }
        }
        self.max
    }
}

/// A bar of the histogram. It counts the calls that took at most `up_to`, but longer than the previous bar's `up_to`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Bar {
    pub(super) up_to: Duration,
    pub(in crate::cli) calls: u64,
}

/// Returns the bucket for a latency. Below [`STEPS`], there is one bucket per microsecond. Above, there are [`STEPS`]
/// buckets per power of two.
fn bucket(micros: u64) -> usize {
    if micros < STEPS as u64 {
        return micros as usize;
    }
    let doubling = 63 - micros.leading_zeros() - STEP_BITS;
    let step = (micros >> doubling) as usize - STEPS;
    ((doubling as usize + 1) * STEPS + step).min(BUCKETS - 1)
}

/// Returns the highest latency in a bucket.
fn upper(bucket: usize) -> u64 {
    if bucket < STEPS {
        return bucket as u64;
    }
    let doubling = bucket / STEPS - 1;
    let step = bucket % STEPS + STEPS;
    ((step as u64 + 1) << doubling) - 1
}

/// Returns the number of microseconds that a bucket covers.
fn width(bucket: usize) -> u64 {
    if bucket < STEPS { 1 } else { 1 << (bucket / STEPS - 1) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_have_no_gaps() {
        for at in 0..BUCKETS - 1 {
            assert_eq!(bucket(upper(at)), at);
            assert_eq!(bucket(upper(at) + 1), at + 1);
        }
        assert_eq!(bucket(u64::MAX), BUCKETS - 1);
    }

    #[test]
    fn percentiles_are_accurate() {
        let mut histogram = Histogram::new();
        for micros in 1..=100_000 {
            histogram.record(Duration::from_micros(micros));
        }
        for (share, want) in [(0.5, 50_000.0), (0.99, 99_000.0), (0.999, 99_900.0)] {
            let got = histogram.percentile(share).as_micros() as f64;
            assert!((got / want - 1.0).abs() < 0.016, "{share}: {got}");
        }
        assert_eq!(histogram.percentile(1.0), Duration::from_micros(100_000));
        assert_eq!(Histogram::new().percentile(0.5), Duration::ZERO);
    }

    #[test]
    fn bars_contain_all_calls() {
        let mut histogram = Histogram::new();
        assert_eq!(histogram.bars(), []);
        for micros in [30, 50, 51, 1500, 1900, 1990] {
            histogram.record(Duration::from_micros(micros));
        }
        let bar = |up_to, calls| Bar { up_to: Duration::from_micros(up_to), calls };
        let between = [bar(200, 0), bar(500, 0), bar(1000, 0)];
        assert_eq!(histogram.bars(), [&[bar(50, 2), bar(100, 1)], &between[..], &[bar(2000, 3)]].concat());
        histogram.record(Duration::ZERO);
        histogram.record(Duration::from_secs(3600));
        let bars = histogram.bars();
        assert_eq!(bars.iter().map(|bar| bar.calls).sum::<u64>(), histogram.count());
        assert_eq!((bars[0], bars[bars.len() - 1].up_to), (bar(0, 1), Duration::from_secs(5000)));
    }

    #[test]
    fn merging_adds_the_calls() {
        let (mut a, mut b) = (Histogram::new(), Histogram::new());
        a.record(Duration::from_micros(10));
        b.record(Duration::from_millis(10));
        a.merge(&b);
        assert_eq!((a.count(), a.max()), (2, Duration::from_millis(10)));
        assert_eq!(a.percentile(0.5), Duration::from_micros(10));
    }
}

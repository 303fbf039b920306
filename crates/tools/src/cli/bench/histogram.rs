//! The latencies of one kind of call: their percentiles, and the bars that a report draws.

use std::time::Duration;

/// The precision of a recorded latency in decimal digits. Percentiles and the bounds of bars are accurate to 1 %.
const SIGNIFICANT_DIGITS: u8 = 2;

#[derive(Debug, Clone)]
pub(super) struct Histogram {
    micros: hdrhistogram::Histogram<u64>,
    /// The exact maximum. The one in `micros` is rounded up.
    max: Duration,
}

impl Histogram {
    pub(in crate::cli) fn new() -> Histogram {
        let micros =
            hdrhistogram::Histogram::<u64>::new(SIGNIFICANT_DIGITS).expect("up to 5 digits are supported");
        Histogram { micros, max: Duration::ZERO }
    }

    pub(in crate::cli) fn record(&mut self, latency: Duration) {
        let micros = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX);
        self.micros.record(micros).expect("the histogram grows as needed");
        self.max = self.max.max(latency);
    }

    pub(super) fn merge(&mut self, other: &Histogram) {
        self.micros.add(&other.micros).expect("the histogram grows as needed");
        self.max = self.max.max(other.max);
    }

    pub(in crate::cli) fn count(&self) -> u64 {
        self.micros.len()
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
        for bucket in self.micros.iter_recorded() {
            let calls = bucket.count_at_value();
            // A bucket belongs to the bar that contains its middle.
            let middle = self.micros.median_equivalent(bucket.value_iterated_to());
            while bound < middle {
                bound = bounds.next().unwrap_or(u64::MAX);
                if !bars.is_empty() || bound >= middle {
                    bars.push(Bar { up_to: Duration::from_micros(bound), calls: 0 });
                }
            }
            match bars.last_mut() {
                Some(bar) => bar.calls += calls,
                // The first bar is for a latency of zero.
                None => bars.push(Bar { up_to: Duration::ZERO, calls }),
            }
        }
        bars
    }

    /// Returns the latency that the given share of calls (0 to 1) did not exceed.
    pub(super) fn percentile(&self, share: f64) -> Duration {
        Duration::from_micros(self.micros.value_at_quantile(share)).min(self.max)
    }
}

/// A bar of the histogram. It counts the calls that took at most `up_to`, but longer than the previous bar's `up_to`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Bar {
    pub(super) up_to: Duration,
    pub(in crate::cli) calls: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_are_accurate() {
        let mut histogram = Histogram::new();
        for micros in 1..=100_000 {
            histogram.record(Duration::from_micros(micros));
        }
        for (share, want) in [(0.5, 50_000.0), (0.99, 99_000.0), (0.999, 99_900.0)] {
            let got = histogram.percentile(share).as_micros() as f64;
            assert!((got / want - 1.0).abs() < 0.01, "{share}: {got}");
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

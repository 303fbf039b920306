//! Measures how much of the time the threads that serve calls are at work.

use std::time::Duration;

use tokio::runtime::RuntimeMetrics;
use tokio::time::Instant;

/// Earlier seconds fade out with this time constant, so a burst of load hardly counts.
const FADE: Duration = Duration::from_secs(30);

/// The share of the time in which the workers of the runtime had a task. It includes their waits for a core.
#[derive(Debug)]
pub(super) struct Busy {
    runtime: RuntimeMetrics,
    measured_at: Instant,
    /// The mean time for which a worker had been busy by then.
    worked: Duration,
    share: f64,
}

impl Busy {
    pub fn new(runtime: RuntimeMetrics) -> Busy {
        Busy { worked: worked(&runtime), runtime, measured_at: Instant::now(), share: 0.0 }
    }

    /// Adds the time since the last call, and returns the share in percent.
    pub fn update(&mut self) -> u32 {
        let (now, worked) = (Instant::now(), worked(&self.runtime));
        self.share = faded(self.share, worked.saturating_sub(self.worked), now - self.measured_at);
        (self.measured_at, self.worked) = (now, worked);
        (100.0 * self.share).round() as u32
    }
}

fn worked(runtime: &RuntimeMetrics) -> Duration {
    let workers = runtime.num_workers();
    (0..workers).map(|worker| runtime.worker_total_busy_duration(worker)).sum::<Duration>() / workers as u32
}

/// Returns the share after a further `period` with this much work.
fn faded(share: f64, worked: Duration, period: Duration) -> f64 {
    if period.is_zero() {
        return share;
    }
    let recent = worked.min(period).div_duration_f64(period);
    recent + (share - recent) * (-period.div_duration_f64(FADE)).exp()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lasting_work_counts() {
        let second = Duration::from_secs(1);
        let after =
            |seconds, start, worked| (0..seconds).fold(start, |share, _| faded(share, worked, second));
        assert!(after(10, 0.0, second) < 0.3);
        assert!(after(60, 0.0, second) > 0.85);
        assert!((after(600, 0.0, second / 2) - 0.5).abs() < 0.01);
        assert!(after(10, 1.0, Duration::ZERO) < 0.75);
        assert!(after(600, 0.0, 5 * second) <= 1.0, "a worker reports long tasks late");
    }
}

//! When the calls of a load started, how long they took, and how they failed.

use std::time::{Duration, Instant};

use rushkv_client::error::Error;

#[derive(Debug, Clone, Copy)]
pub struct Timing {
    pub started: Instant,
    pub ended: Instant,
}

impl Timing {
    pub(super) fn since(started: Instant) -> Timing {
        Timing { started, ended: Instant::now() }
    }

    /// Returns whether the call overlaps the `outage` that follows any of these faults.
    fn overlaps(&self, faults: &[Instant], outage: Duration) -> bool {
        faults.iter().any(|fault| self.started < *fault + outage && self.ended >= *fault)
    }
}

#[derive(Debug, Default)]
pub struct Calls {
    /// The writes that were acknowledged.
    pub writes: Vec<Timing>,
    /// The reads and writes that failed, except for preconditions that were meant to fail.
    pub errors: Vec<(Timing, Error)>,
}

impl Calls {
    /// Returns the 99th percentile latency of the writes during these periods, excluding those within `outage` after a
    /// fault. Returns `None` if there are too few writes.
    pub fn percentile_99(
        &self,
        periods: &[(Instant, Instant)],
        faults: &[Instant],
        outage: Duration,
    ) -> Option<Duration> {
        let counts = |write: &&Timing| {
            periods.iter().any(|(from, to)| (*from..*to).contains(&write.started))
                && !write.overlaps(faults, outage)
        };
        let mut took: Vec<Duration> =
            self.writes.iter().filter(counts).map(|write| write.ended - write.started).collect();
        took.sort_unstable();
        (took.len() >= 100).then(|| took[took.len() * 99 / 100])
    }

    /// Returns the rate of the acknowledged writes that started between these times.
    pub fn writes_per_second(&self, (from, to): (Instant, Instant)) -> f64 {
        let count = self.writes.iter().filter(|write| (from..to).contains(&write.started)).count();
        count as f64 / (to - from).as_secs_f64()
    }

    /// Checks that all errors have the status `UNAVAILABLE`, and occurred within `outage` after one of these faults.
    /// Returns the numbers of acknowledged writes and of errors.
    pub fn check_errors(&self, faults: &[Instant], outage: Duration) -> (usize, usize) {
        let is_expected = |(timing, error): &&(Timing, Error)| {
            error.reason.row().grpc == tonic::Code::Unavailable && timing.overlaps(faults, outage)
        };
        let wrong: Vec<&(Timing, Error)> = self.errors.iter().filter(|failed| !is_expected(failed)).collect();
        assert!(wrong.is_empty(), "{} unexpected errors: {:#?}", wrong.len(), &wrong[..wrong.len().min(10)]);
        (self.writes.len(), self.errors.len())
    }
}

//! Metrics of the process, with the names that Prometheus recommends.
//!
//! `/proc/self` is the only part of `/proc` that the systemd unit lets the process read (`ProcSubset=pid`). This rules
//! out the collector of the crate `prometheus`. It takes the start time from `/proc/stat`, and would report 0, so the
//! alert for restarts would never fire. It also counts CPU time in whole seconds.

use std::sync::LazyLock;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;
use prometheus::{Counter, IntGauge};
use rustix::process::{Resource, getrlimit};
use rustix::time::{ClockId, clock_gettime};

/// When the process started, in seconds since the Unix epoch. The value stays the same if the node restarts within the
/// process, and if the system clock changes.
static STARTED: LazyLock<u64> =
    LazyLock::new(|| SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs());

/// Measures the process whenever the metrics are exported.
pub(super) struct Process(Vec<Desc>);

impl Process {
    pub fn new() -> Process {
        Process(measure().iter().flat_map(|metric| metric.desc()).cloned().collect())
    }
}

impl Collector for Process {
    fn desc(&self) -> Vec<&Desc> {
        self.0.iter().collect()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        measure().iter().flat_map(|metric| metric.collect()).collect()
    }
}

fn measure() -> Vec<Box<dyn Collector>> {
    const VALID: &str = "the name is valid";
    let cpu_time = Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap_or_default();
    let cpu = Counter::new("process_cpu_seconds_total", "Total user and system CPU time spent in seconds.")
        .expect(VALID);
    cpu.inc_by(cpu_time.as_secs_f64());
    let usage = crate::os::usage();
    let gauges = [
        ("process_open_fds", "Number of open file descriptors.", usage.open_files),
        (
            "process_max_fds",
            "Maximum number of open file descriptors.",
            getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX),
        ),
        ("process_virtual_memory_bytes", "Virtual memory size in bytes.", usage.virtual_bytes),
        ("process_resident_memory_bytes", "Resident memory size in bytes.", usage.resident_bytes),
        ("process_start_time_seconds", "Start time of the process since unix epoch in seconds.", *STARTED),
        ("process_threads", "Number of OS threads in the process.", usage.threads),
    ];
    let mut metrics: Vec<Box<dyn Collector>> = vec![Box::new(cpu)];
    for (name, help, value) in gauges {
        let gauge = IntGauge::new(name, help).expect(VALID);
        gauge.set(i64::try_from(value).unwrap_or(i64::MAX));
        metrics.push(Box::new(gauge));
    }
    metrics
}

#[cfg(target_os = "linux")]
#[cfg(test)]
mod tests {
    use crate::metrics::{new_registry, text};

    #[test]
    fn all_metrics_of_the_process_have_a_value() {
        let text = text(&new_registry()).unwrap();
        for name in [
            "cpu_seconds_total",
            "open_fds",
            "max_fds",
            "virtual_memory_bytes",
            "resident_memory_bytes",
            "start_time_seconds",
            "threads",
        ] {
            let prefix = format!("process_{name} ");
            let value = text.lines().find_map(|line| line.strip_prefix(&prefix)).unwrap();
            assert!(value.parse::<f64>().unwrap() > 0.0, "{name} is {value}");
        }
    }
}

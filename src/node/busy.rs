//! Measures how close a node is to the limit of its processors.

use std::fs;
use std::path::Path;
use std::time::Duration;

use crate::cluster::impairment::sensors::Load;
use crate::{os, runtime};

/// Earlier seconds fade out with this time constant, so a burst of load hardly counts.
const FADE: Duration = Duration::from_secs(30);

/// The share of the time in which the threads for calls were at work, or the share of its CPU time that the process has used,
/// whichever is higher. Large batches are applied on other threads.
#[derive(Debug)]
pub(super) struct Busy {
    last: Load,
    cores: f64,
    share: f64,
}

impl Busy {
    pub fn new() -> Busy {
        Busy { last: Load::now(), cores: runtime::cores() as f64, share: 0.0 }
    }

    /// Adds the time since the last call, and returns the share in percent.
    pub fn update(&mut self) -> u32 {
        let before = std::mem::replace(&mut self.last, Load::now());
        let quota = quota(&os::cgroups(), Path::new(os::CGROUP_MOUNT));
        let cores = quota.map_or(self.cores, |quota| quota.min(self.cores));
        let of_process = self.last.cpu.saturating_sub(before.cpu).div_f64(cores);
        let worked = self.last.busy.saturating_sub(before.busy).max(of_process);
        self.share = faded(self.share, worked, self.last.at - before.at);
        (100.0 * self.share).round() as u32
    }
}

/// Returns the lowest limit in [these cgroups](os::cgroup_directories), in cores. It can be less than one.
fn quota(cgroups: &str, mount: &Path) -> Option<f64> {
    let limit = |directory: &Path| {
        let read = |name| fs::read_to_string(directory.join(name)).unwrap_or_default();
        // Each version has a quota and a period. Without a limit, the former is "max" or -1.
        let text = ["cpu.max", "cpu.cfs_quota_us", "cpu.cfs_period_us"].map(read).join(" ");
        let mut numbers = text.split_whitespace().map(|word| word.parse::<u32>().ok().filter(|it| *it > 0));
        Some(f64::from(numbers.next()??) / f64::from(numbers.next()??))
    };
    os::cgroup_directories(cgroups, mount, "cpu").iter().filter_map(|it| limit(it)).min_by(f64::total_cmp)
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
    fn a_part_of_a_core_is_found_in_both_versions_of_cgroups() {
        let mount = tempfile::tempdir().unwrap();
        for (path, text) in [
            ("pod/cpu.max", "50000 100000\n"),
            ("pod/node/cpu.max", "max 100000\n"),
            ("cpu/cpu.cfs_quota_us", "-1\n"),
            ("cpu/cpu.cfs_period_us", "100000\n"),
            ("cpu/node/cpu.cfs_quota_us", "4000\n"),
            ("cpu/node/cpu.cfs_period_us", "20000\n"),
        ] {
            let path = mount.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        assert_eq!(quota("0::/pod/node\n", mount.path()), Some(0.5));
        assert_eq!(quota("3:cpu,cpuacct:/node\n", mount.path()), Some(0.2));
        assert_eq!(quota("3:cpu,cpuacct:/\n4:cpuset:/node\n", mount.path()), None);
    }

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

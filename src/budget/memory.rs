//! Divides a node's memory among its caches and buffers. The setting `memory` determines the total.
//!
//! `docs/internals/memory.md` lists everything that needs memory, and explains the shares.

use std::fs;
use std::path::Path;

use crate::limits::{REQUEST_BYTES_MAX, RESPONSE_BYTES_MAX, SCANS_MAX, STREAM_BYTES_MAX};
use crate::{os, storage, transport};

const MIB: u64 = 1024 * 1024;

/// Minimum total. A node without load needs 50 MiB, and with smaller shares, it could not process the largest requests.
pub const TOTAL_BYTES_MIN: u64 = 128 * MIB;

/// The total that "auto" chooses on small machines. Below it, a node saves memory at the expense of speed.
pub const NORMAL_BYTES: u64 = 256 * MIB;

/// The least limit for requests. With it, a node accepts 12 of the largest values from one connection.
/// Another node may forward the calls of all its clients over a single connection.
const REQUEST_BYTES_MIN: u64 = 64 * MIB;

/// The memory that a replica needs besides its records. An idle one has 120 KiB.
const REPLICA_BYTES: u64 = 160 * 1024;

/// The state of the replicas may take a third of the total. The other shares leave that much.
const REPLICAS_DIVISOR: u64 = 3;

/// The setting `memory`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Amount {
    /// Half of the memory limit up to 256 MiB, or an eighth of it up to 1 GiB, whichever is more. The rest is for the page cache, and
    /// for buffers that fill up only briefly.
    Auto,
    /// A percentage of the memory limit.
    Percent(u64),
    Bytes(u64),
}

impl Amount {
    /// Returns the total in bytes, rounded down to whole MiB, but at least [`TOTAL_BYTES_MIN`]. `limit` is the memory
    /// that the process may use: see [`limit`].
    pub fn resolve(self, limit: u64) -> u64 {
        let bytes = match self {
            Amount::Auto => (limit / 2).min(NORMAL_BYTES).max((limit / 8).min(1024 * MIB)),
            Amount::Percent(percent) => limit.saturating_mul(percent) / 100,
            Amount::Bytes(bytes) => bytes,
        };
        (bytes / MIB * MIB).max(TOTAL_BYTES_MIN)
    }
}

/// The shares of a node's memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Memory {
    pub engine: storage::Options,
    /// Maximum size of the log entries that are cached for reads.
    pub log_cache_bytes: usize,
    /// Maximum size of the changes that wait to be written to the log.
    pub log_queue_bytes: usize,
    /// A checkpoint purges the log after it has grown by this much. Each entry in the log takes up about 100 bytes of
    /// memory, even if it is not cached.
    pub checkpoint_log_bytes: u64,
    /// Maximum size of the outcomes of recent writes, which are returned when a client repeats a write.
    pub outcome_bytes: usize,
    /// Maximum size of the recent changes, from which watchers resume.
    pub feed_bytes: usize,
    /// Maximum number of entries that are kept in the log for lagging followers, in all groups together.
    pub lagging_entries_max: u64,
    pub transport: transport::Options,
    /// Maximum total size of the requests in flight.
    pub request_bytes_max: usize,
    /// Maximum total size of the responses that clients have not read yet.
    pub response_bytes_max: usize,
    /// Maximum total size of the endless streams.
    pub stream_bytes_max: usize,
    /// Maximum number of pages that scans collect. Each holds one from every node, which no other share covers.
    pub scans_max: usize,
    /// The [budget](crate::budget::work) for reads and writes that cost more than their requests.
    pub work_bytes: usize,
    /// Maximum size of the overwritten records that snapshots keep.
    pub snapshot_bytes: usize,
    /// The number of replicas that the node has memory for. The cluster gives it more only to replace lost ones.
    pub replicas_max: u32,
    /// Maximum number of threads for work that blocks. Each keeps a stack, and free blocks of the allocator.
    pub threads_max: usize,
}

impl Memory {
    /// Divides `total` bytes. Caches, memtables and the log fill up under load, so they fit into the total together
    /// with the memory that an idle node needs. Buffers for messages are almost empty under normal load, so they are
    /// limited individually.
    pub fn of(total: u64) -> Memory {
        let share = |divisor: u64, mib_max: u64| (total / divisor).min(mib_max * MIB);
        // The memory for an idle node, for messages between nodes and for the largest requests does not depend on the
        // total. When the total is below the default, the other shares must therefore shrink faster than the total.
        let missing = NORMAL_BYTES.saturating_sub(total);
        let reduced = total - missing / 2;
        // Above 1 GiB, most other shares have reached their maximum. A quarter of the total remains unassigned, because
        // the allocator needs up to a fifth more than the size of the cached data.
        let feed_bytes = (reduced / 16).clamp(6 * MIB, 256 * MIB);
        let cache_bytes = reduced / 4 + total.saturating_sub(1024 * MIB) / 2 - feed_bytes;
        let request_bytes = (total / 4).max(REQUEST_BYTES_MIN) as usize;
        // A response is in memory only once, and briefly unless its client stops reading. With a quarter, a node would refuse
        // the gets that another one forwards for a few dozen clients.
        let response_bytes = (reduced + 16 * MIB) as usize;
        let queue_bytes = share(16, 32) as usize;
        let transport = transport::Options::default();
        Memory {
            engine: storage::Options {
                record_cache_bytes: cache_bytes / 2,
                engine_cache_bytes: cache_bytes / 2,
                // Reduce memtables less than the caches, because small ones are merged more often.
                write_buffer_bytes: share(4, 256) - missing / 16,
            },
            log_cache_bytes: share(16, 64) as usize,
            log_queue_bytes: (reduced / 32).min(16 * MIB) as usize,
            checkpoint_log_bytes: share(8, 64),
            outcome_bytes: share(32, 64) as usize,
            feed_bytes: feed_bytes as usize,
            lagging_entries_max: total / 1024,
            transport: transport::Options {
                queue_bytes_max: transport.queue_bytes_max.map(|bytes| bytes.min(queue_bytes)),
                in_flight_bytes_max: transport.in_flight_bytes_max.map(|bytes| bytes.min(queue_bytes)),
                ..transport
            },
            request_bytes_max: REQUEST_BYTES_MAX.min(request_bytes),
            response_bytes_max: RESPONSE_BYTES_MAX.min(response_bytes),
            stream_bytes_max: STREAM_BYTES_MAX.min(response_bytes / 2),
            scans_max: SCANS_MAX.min((reduced / MIB) as usize),
            work_bytes: share(4, 128) as usize,
            snapshot_bytes: (reduced / 8) as usize,
            replicas_max: u32::try_from(total / REPLICAS_DIVISOR / REPLICA_BYTES).unwrap_or(u32::MAX),
            // Applies and the two queues of readers need up to 160. If all threads wait for the disk, other tasks can stall, too.
            threads_max: (total / MIB).clamp(192, 512) as usize,
        }
    }

    /// Logs a warning if the node starts with more replicas than it has memory for. It has to open them anyway.
    pub fn warn_of_replicas(&self, replicas: usize) {
        if replicas > self.replicas_max as usize {
            let mib = mib_for_replicas(replicas as u64);
            tracing::warn!(
                replicas,
                "the replicas need more than the setting memory allows; raise it to {mib}MiB, or add nodes"
            );
        }
    }

    /// Returns the number of entries that each group may keep for its lagging followers, so that all groups together
    /// stay within [`Memory::lagging_entries_max`]. `needed` contains the number of entries that each group would keep
    /// without a limit. If a group needs less than its share, the others can use the rest.
    pub fn lagging_entries_per_group(&self, mut needed: Vec<u64>) -> u64 {
        needed.sort_unstable();
        let mut free = self.lagging_entries_max;
        for (index, entries) in needed.iter().enumerate() {
            let share = free / (needed.len() - index) as u64;
            if *entries > share {
                return share;
            }
            free -= entries;
        }
        u64::MAX
    }
}

/// Returns the lowest setting `memory` that is enough for this many replicas, in MiB.
pub fn mib_for_replicas(replicas: u64) -> u64 {
    (replicas * REPLICA_BYTES * REPLICAS_DIVISOR).div_ceil(MIB)
}

impl Default for Memory {
    /// Returns the shares of a node with the default settings, on a small machine.
    fn default() -> Memory {
        Memory::of(NORMAL_BYTES)
    }
}

/// Returns the memory that this process may use, in bytes: the lowest limit of its cgroups, or the machine's memory if
/// that is lower.
pub fn limit() -> u64 {
    let machine_bytes = os::memory_bytes();
    cgroup_limit(&os::cgroups(), Path::new(os::CGROUP_MOUNT))
        .map_or(machine_bytes, |limit| limit.min(machine_bytes))
}

/// Returns the lowest memory limit in [these cgroups](os::cgroup_directories), or `None` if there is no limit.
fn cgroup_limit(cgroups: &str, mount: &Path) -> Option<u64> {
    let directories = os::cgroup_directories(cgroups, mount, "memory");
    let names = ["memory.max", "memory.high", "memory.limit_in_bytes"];
    let files = directories.iter().flat_map(|directory| names.map(|name| directory.join(name)));
    // A file contains "max" if there is no limit.
    files.filter_map(|file| fs::read_to_string(file).ok()?.trim().parse().ok()).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Resident memory of an idle node with the default number of partitions.
    const IDLE_BYTES: u64 = 48 * MIB;

    #[test]
    fn memory_that_fills_up_under_load_fits_into_the_total() {
        for total in (0..16).map(|doublings| TOTAL_BYTES_MIN << doublings) {
            let Memory { engine, log_cache_bytes, log_queue_bytes, outcome_bytes, feed_bytes, .. } =
                Memory::of(total);
            let caches = engine.record_cache_bytes + engine.engine_cache_bytes + feed_bytes as u64;
            let log = (log_cache_bytes + log_queue_bytes) as u64;
            let used = IDLE_BYTES + caches + engine.write_buffer_bytes + log + outcome_bytes as u64;
            assert!(used <= total, "{used} of {total}");
            assert!(caches >= total / 8, "{caches} of {total}");
        }
    }

    /// By default, the memory limit is twice the total. `docs/internals/memory.md` explains the sizes.
    #[test]
    fn everything_that_writes_fill_fits_into_the_memory_limit_of_the_smallest_node() {
        let Memory { engine, log_cache_bytes, log_queue_bytes, transport, request_bytes_max, .. } =
            Memory::of(TOTAL_BYTES_MIN);
        let kept = engine.record_cache_bytes
            + engine.engine_cache_bytes
            + engine.write_buffer_bytes
            + log_cache_bytes as u64;
        // Entries wait in the queue, belong to the batch that is being written, or are in the writer's buffer.
        let log = 3 * log_queue_bytes;
        // Log entries sent to two followers and received from two leaders. Log entries use the second message class.
        let peers = 2 * (transport.queue_bytes_max[1] + transport.in_flight_bytes_max[1]);
        // Frames that are being sent or received, batches that are being applied, and tables that are being merged.
        const OTHER_BYTES: u64 = 26 * MIB;
        let used = IDLE_BYTES + kept * 4 / 3 + (log + peers + request_bytes_max) as u64 + OTHER_BYTES;
        assert!(used <= 2 * TOTAL_BYTES_MIN, "{used}");
    }

    #[test]
    fn the_smallest_node_accepts_the_largest_messages() {
        use crate::limits::{DECODE_BYTES_MAX, MESSAGE_BYTES_MAX};
        let memory = Memory::of(TOTAL_BYTES_MIN);
        // A connection may use a quarter of the free memory for requests, and for responses.
        assert!(memory.request_bytes_max / 4 >= DECODE_BYTES_MAX);
        assert!(memory.response_bytes_max / 4 >= MESSAGE_BYTES_MAX);
    }

    /// A node forwards the calls of all its clients to another node over one connection.
    #[test]
    fn a_connection_has_room_for_many_of_the_largest_values() {
        use crate::limits::VALUE_BYTES_MAX;
        for (total, requests, responses) in
            [(TOTAL_BYTES_MIN, 12, 15), (NORMAL_BYTES, 12, 48), (1024 * MIB, 48, 48)]
        {
            let Memory { request_bytes_max, response_bytes_max, .. } = Memory::of(total);
            // If no other connection has requests in flight, a connection gets a fifth of the limit.
            assert!(request_bytes_max / 5 >= requests * VALUE_BYTES_MAX, "{request_bytes_max}");
            assert!(response_bytes_max / 5 >= responses * VALUE_BYTES_MAX, "{response_bytes_max}");
        }
    }

    #[test]
    fn groups_without_lagging_followers_leave_their_entries_to_the_others() {
        let memory = Memory { lagging_entries_max: 1000, ..Memory::default() };
        for (needed, expected) in [
            (vec![], u64::MAX),
            (vec![10; 64], u64::MAX),
            ([vec![0; 63], vec![1000]].concat(), u64::MAX),
            ([vec![0; 63], vec![5000]].concat(), 1000),
            (vec![5000, 0, 5000, 100], 450),
            (vec![5000; 4], 250),
        ] {
            let limit = memory.lagging_entries_per_group(needed.clone());
            assert_eq!(limit, expected, "{needed:?}");
            assert!(needed.iter().map(|entries| entries.min(&limit)).sum::<u64>() <= 1000, "{needed:?}");
        }
    }

    #[test]
    fn the_memory_that_a_hint_names_is_just_enough_for_its_replicas() {
        for replicas in [300, 1024, 4096] {
            let mib = mib_for_replicas(replicas.into());
            assert!(Memory::of(mib * MIB).replicas_max >= replicas);
            assert!(Memory::of((mib - 1) * MIB).replicas_max < replicas);
        }
    }

    #[test]
    fn the_engine_has_the_same_defaults() {
        assert_eq!(Memory::default().engine, storage::Options::default());
    }

    #[test]
    fn the_total_depends_on_the_limit_unless_it_is_a_size() {
        for (amount, limit_mib, total_mib) in [
            (Amount::Auto, 8 * 1024, 1024),
            (Amount::Auto, 64 * 1024, 1024),
            (Amount::Auto, 7850, 981),
            (Amount::Auto, 3900, 487),
            (Amount::Auto, 1024, 256),
            (Amount::Auto, 300, 150),
            (Amount::Auto, 100, 128),
            (Amount::Percent(50), 64 * 1024, 32 * 1024),
            (Amount::Percent(1), 1024, 128),
            (Amount::Bytes(1024 * MIB + 1), 512, 1024),
        ] {
            assert_eq!(amount.resolve(limit_mib * MIB), total_mib * MIB, "{amount:?} of {limit_mib} MiB");
        }
    }

    /// Returns the limit for a process in `cgroups`, if these files exist below the mount point.
    fn limit_with(cgroups: &str, files: &[(&str, &str)]) -> Option<u64> {
        let mount = tempfile::tempdir().unwrap();
        for (path, text) in files {
            let path = mount.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        cgroup_limit(cgroups, mount.path())
    }

    #[test]
    fn the_lowest_limit_of_nested_cgroups_applies() {
        const SERVICE: &str = "0::/system.slice/rushkv.service\n";
        const MAX: &str = "system.slice/rushkv.service/memory.max";
        const HIGH: &str = "system.slice/rushkv.service/memory.high";
        const PARENT: &str = "system.slice/memory.max";
        assert_eq!(limit_with(SERVICE, &[]), None);
        assert_eq!(limit_with(SERVICE, &[(MAX, "max\n"), (HIGH, "max\n")]), None);
        assert_eq!(limit_with(SERVICE, &[(MAX, "500\n"), (HIGH, "400\n")]), Some(400));
        assert_eq!(limit_with(SERVICE, &[(MAX, "500\n"), (PARENT, "300\n")]), Some(300));
        assert_eq!(limit_with(SERVICE, &[(MAX, "max\n"), (PARENT, "300\n")]), Some(300));
    }

    #[test]
    fn limits_of_containers_and_of_cgroups_version_1_are_found() {
        // With a cgroup namespace, and without one.
        for path in ["0::/\n", "0::/docker/c0ffee\n"] {
            assert_eq!(limit_with(path, &[("memory.max", "300\n")]), Some(300), "{path}");
        }
        let version_1 = "5:cpu,cpuacct:/a\n4:memory:/a/b\n0::/\n";
        let files = [
            ("memory/a/b/memory.limit_in_bytes", "9223372036854771712\n"),
            ("memory/a/memory.limit_in_bytes", "300\n"),
            ("cpu,cpuacct/a/memory.limit_in_bytes", "1\n"),
        ];
        assert_eq!(limit_with(version_1, &files), Some(300));
        assert_eq!(limit_with("not a cgroup\n\n", &files), None);
    }

    #[test]
    fn this_process_has_a_limit() {
        assert!((16 * MIB..1 << 50).contains(&limit()));
    }
}

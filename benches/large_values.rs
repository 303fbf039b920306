//! Compares two ways for fjall to store large values: in the tree and in separate files. A keyspace gets this setting
//! when it is created: see `docs/decisions/0027-large-values.md`.
//!
//! `cargo bench --bench large_values` prints a table. If it runs as root, it drops the page cache before each phase
//! that reads. Each round runs both variants. The environment variable MEBIBYTES (default 512) sets the size of the
//! data, and ROUNDS (default 3, must be odd) sets the number of rounds.

#![allow(clippy::unwrap_used)] // a benchmark can only abort on errors

use std::path::Path;
use std::time::Instant;

use fjall::{Database, Keyspace, KeyspaceCreateOptions, KvSeparationOptions, PersistMode, Readable as _};

const KIB: usize = 1024;
const SIZES: [usize; 3] = [KIB, 4 * KIB, 64 * KIB];

/// Number of times that all data is overwritten.
const OVERWRITES: u64 = 2;

const PHASES: [&str; 6] =
    ["load MB/s", "overwrite MB/s", "get k/s", "scan MB/s", "disk / data", "written / data"];

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().unwrap())
}

fn random(state: &mut u64) -> u64 {
    *state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
    *state >> 11
}

/// Returns a value that can't be compressed.
fn value(size: usize, state: &mut u64) -> Vec<u8> {
    (0..size / 8).flat_map(|_| (random(state) ^ random(state) << 32).to_le_bytes()).collect()
}

fn key(number: u64) -> String {
    format!("{:024x}", number.wrapping_mul(0x9e37_79b9_7f4a_7c15))
}

fn drop_page_cache() {
    // Without root permissions, this fails and both variants read from memory.
    let _ = std::process::Command::new("sync").status();
    let _ = std::fs::write("/proc/sys/vm/drop_caches", "1");
}

fn disk_bytes(dir: &Path) -> u64 {
    use std::os::unix::fs::MetadataExt as _;
    let entries = std::fs::read_dir(dir).unwrap().map(Result::unwrap);
    entries
        .map(|entry| match entry.file_type().unwrap().is_dir() {
            true => disk_bytes(&entry.path()),
            false => entry.metadata().map_or(0, |metadata| metadata.blocks() * 512),
        })
        .sum()
}

fn written_bytes() -> u64 {
    let io = std::fs::read_to_string("/proc/self/io").unwrap();
    io.lines().find_map(|line| line.strip_prefix("write_bytes: ")).unwrap().parse().unwrap()
}

/// Writes each key once, in random order. Reads the old record before each write, as the state machine does.
fn write(database: &Database, records: &Keyspace, count: u64, size: usize, state: &mut u64) -> f64 {
    let started = Instant::now();
    let per_batch = (256 * KIB / size).max(1) as u64;
    let offset = random(state);
    for first in (0..count).step_by(per_batch as usize) {
        let mut batch = database.batch();
        for number in first..(first + per_batch).min(count) {
            // The factor is odd and the count is a power of two, so each number occurs once.
            let key = key(number.wrapping_mul(0x9e37_79b9).wrapping_add(offset) % count);
            std::hint::black_box(records.get(&key).unwrap());
            batch.insert(records, key, value(size, state));
        }
        batch.commit().unwrap();
    }
    database.persist(PersistMode::SyncAll).unwrap();
    (count as usize * size) as f64 / 1e6 / started.elapsed().as_secs_f64()
}

fn run(size: usize, is_separated: bool, data: usize, round: u64) -> [f64; 6] {
    let dir = tempfile::tempdir_in(std::env::var("DIR").unwrap_or_else(|_| "target".into())).unwrap();
    let database = Database::builder(dir.path()).cache_size(64 * 1024 * 1024).open().unwrap();
    let options = || {
        KeyspaceCreateOptions::default()
            .max_memtable_size(32 * 1024 * 1024)
            .with_kv_separation(is_separated.then(KvSeparationOptions::default))
    };
    let records = database.keyspace("records", options).unwrap();
    let count = (data / size).next_power_of_two() as u64;
    let data = (count as usize * size) as f64;
    let mut state = round * 2 + 1;
    let before = written_bytes();
    let load = write(&database, &records, count, size, &mut state);
    drop_page_cache();
    let overwrite = (0..OVERWRITES).map(|_| write(&database, &records, count, size, &mut state)).sum::<f64>()
        / OVERWRITES as f64;
    drop_page_cache();
    let started = Instant::now();
    let gets = (count / 4).min(20_000);
    for _ in 0..gets {
        assert!(records.get(key(random(&mut state) % count)).unwrap().is_some());
    }
    let get = gets as f64 / 1e3 / started.elapsed().as_secs_f64();
    drop_page_cache();
    let started = Instant::now();
    let snapshot = database.snapshot();
    let read: usize = snapshot.iter(&records).map(|guard| guard.into_inner().unwrap().1.len()).sum();
    assert_eq!(read as f64, data);
    let scan = data / 1e6 / started.elapsed().as_secs_f64();
    drop(snapshot);
    [
        load,
        overwrite,
        get,
        scan,
        disk_bytes(dir.path()) as f64 / data,
        (written_bytes() - before) as f64 / data,
    ]
}

fn main() {
    let data = setting("MEBIBYTES", 512) as usize * KIB * KIB;
    let rounds = setting("ROUNDS", 3);
    println!("| value | separate | {} |", PHASES.join(" | "));
    println!("|---|---|{}", "---|".repeat(PHASES.len()));
    for size in SIZES {
        let mut results = [Vec::new(), Vec::new()];
        for round in 0..rounds {
            for (is_separated, results) in [false, true].into_iter().zip(&mut results) {
                results.push(run(size, is_separated, data, round));
            }
        }
        for (separated, results) in ["no", "yes"].into_iter().zip(&results) {
            let medians = (0..PHASES.len()).map(|phase| {
                let mut all: Vec<f64> = results.iter().map(|result| result[phase]).collect();
                all.sort_by(f64::total_cmp);
                format!("{:.1}", all[all.len() / 2])
            });
            println!("| {} KiB | {separated} | {} |", size / KIB, medians.collect::<Vec<_>>().join(" | "));
        }
    }
}

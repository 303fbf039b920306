//! Tests the storage engines with power losses and full disks. All checkpointed data must be recovered, and every
//! recovered batch must be complete.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use bytes::Bytes;
use rushkv::storage::{self, Batch, Engine, Error, Kind, Options};
use rushkv_testkit::faulty_disk::FaultyDisk;

/// Environment variables that turn a test into the writer process. They contain the writer's directory and the index of
/// its load in [`LOADS`].
const WRITER_DIR: &str = "RUSHKV_TEST_WRITER_DIR";
const WRITER_LOAD: &str = "RUSHKV_TEST_WRITER_LOAD";

const OPTIONS: Options =
    Options { record_cache_bytes: 8 << 20, engine_cache_bytes: 8 << 20, write_buffer_bytes: 8 << 20 };

/// Returns batch `n`. It puts three keys with values derived from `n`, and deletes one key of an earlier batch. With
/// `large`, some values are larger than a page, and some are so large that engines store them separately.
fn batch(n: u64, large: bool) -> Batch {
    let mut batch = Batch::default();
    for part in 0..3u64 {
        batch.put(key(n, part), value(n, part, large));
    }
    if n > 10 {
        batch.delete(key(n - 10, 2));
    }
    batch.put("last", n.to_be_bytes().to_vec());
    batch
}

fn create(kind: Kind, dir: &Path) -> std::sync::Arc<dyn Engine> {
    let engine = storage::open(kind, dir, &OPTIONS).unwrap();
    engine.set_cluster_version(rushkv::meta::supported_version());
    (0..3).for_each(|part| engine.load(&key(0, part)[..2], &[], true).unwrap());
    engine
}

fn key(n: u64, part: u64) -> Vec<u8> {
    // Each part is in another space.
    format!("d{part}/{:08}", n.wrapping_mul(7919) % 100_000_000).into_bytes()
}

fn value(n: u64, part: u64, large: bool) -> Bytes {
    let len = match (n + part) % 50 {
        0 if large => 200_000,
        1..5 if large => 9_000,
        _ => 100,
    };
    (0..len).map(|i: u64| (((n * 31 + part + i) * 2_654_435_761) >> 16) as u8).collect()
}

/// Returns the recovered batches up to `newest`. Panics if a batch is incomplete.
fn batches_found(engine: &dyn Engine, newest: u64, large: bool) -> Vec<u64> {
    let mut found = Vec::new();
    for n in 1..=newest {
        let parts: Vec<Option<Bytes>> = (0..3).map(|part| engine.get(&key(n, part)).unwrap()).collect();
        for (part, found) in parts.iter().enumerate() {
            if let Some(found) = found {
                assert!(*found == value(n, part as u64, large), "batch {n}, part {part}: wrong value");
            }
        }
        match (&parts[0], &parts[1]) {
            (Some(_), Some(_)) => found.push(n),
            (None, None) => assert!(parts[2].is_none(), "batch {n} is incomplete"),
            _ => panic!("batch {n} is incomplete"),
        }
    }
    // Part 2 of batch n is deleted by batch n + 10.
    let contains = |n: u64| found.binary_search(&n).is_ok();
    for n in 1..=newest {
        let is_there = engine.get(&key(n, 2)).unwrap().is_some();
        let expected = contains(n) && !contains(n + 10);
        assert_eq!(is_there, expected, "batch {n}, the part that batch {} deletes", n + 10);
    }
    found
}

/// The number of batches before and after a checkpoint, and whether they contain large values.
#[derive(Debug, Clone, Copy)]
struct Load {
    before: u64,
    after: u64,
    large: bool,
}

/// The loads range from a few buffered batches to several memtables and segments, including segments that are reused.
const LOADS: [Load; 8] = [
    Load { before: 1, after: 0, large: true },
    Load { before: 50, after: 10, large: true },
    Load { before: 300, after: 200, large: true },
    Load { before: 20, after: 500, large: true },
    Load { before: 2000, after: 700, large: true },
    Load { before: 500, after: 2000, large: true },
    Load { before: 3000, after: 3000, large: false },
    Load { before: 30_000, after: 3000, large: false },
];

/// Runs in the writer process. Writes until the disk fails.
fn write_until_the_disk_fails(kind: Kind, dir: &Path, load: Load) {
    let engine = create(kind, dir);
    let is_disk_error =
        |error: Error| assert!(matches!(error, Error::Io { .. }), "a disk error must be Io: {error}");
    for n in 1.. {
        println!("\napplying {n}");
        if let Err(error) = engine.apply(batch(n, load.large)) {
            is_disk_error(error);
            break;
        }
        if n == load.before {
            engine.checkpoint().unwrap();
            println!("\ncheckpointed");
        }
        // An engine may buffer writes for a long time, so check whether the disk has failed. The next checkpoint must
        // then report the error.
        if n % 16 == 0 && std::fs::write(dir.join("../probe"), "").is_err() {
            break;
        }
    }
    is_disk_error(engine.checkpoint().unwrap_err());
    is_disk_error(engine.checkpoint().unwrap_err()); // a failed fsync must be reported again
    is_disk_error(engine.close().unwrap_err());
    drop(engine);
}

/// Starts the test `name` again as the writer process and cuts the power while it writes. Returns the newest batch that
/// may have been applied.
fn write_and_cut(power: &FaultyDisk, name: &str, dir: &Path, number: usize) -> u64 {
    let mut writer = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", &format!("power_loss_engine::{name}"), "--nocapture"])
        .env(WRITER_DIR, dir)
        .env(WRITER_LOAD, number.to_string())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let load = LOADS[number];
    let (mut newest, mut checkpointed, mut is_cut) = (0, false, false);
    for line in BufReader::new(writer.stdout.take().unwrap()).lines() {
        let line = line.unwrap();
        if let Some(n) = line.strip_prefix("applying ") {
            newest = n.parse().unwrap();
        }
        checkpointed |= line == "checkpointed";
        if checkpointed && newest >= load.before + load.after && !is_cut {
            power.cut();
            is_cut = true;
        }
    }
    assert!(writer.wait().unwrap().success(), "the writer failed; see its output");
    assert!(is_cut);
    newest
}

/// Cuts the power under one load and checks the recovered data. Returns the number of lost batches.
fn lose_power(kind: Kind, name: &str, number: usize) -> u64 {
    let load = LOADS[number];
    eprintln!("{kind}: {load:?}");
    let mut power = FaultyDisk::new(512);
    let dir = power.path().join("engine");
    let newest = write_and_cut(&power, name, &dir, number);

    power.remount();
    let engine =
        storage::open(kind, &dir, &OPTIONS).unwrap_or_else(|error| panic!("{kind} does not open: {error}"));
    let found = batches_found(&*engine, newest, load.large);
    let missing: Vec<u64> = (1..=load.before).filter(|n| found.binary_search(n).is_err()).collect();
    if let [first, ..] = missing[..] {
        panic!("{kind}: lost {} checkpointed batches, the first one is {first}", missing.len());
    }
    if engine.recovers_prefix() {
        let last = found.last().copied().unwrap_or(0);
        assert_eq!(found.len() as u64, last, "{kind}: the recovered batches are not a prefix");
        let noted = engine.get(b"last").unwrap().unwrap();
        assert_eq!(noted[..], last.to_be_bytes());
    }
    // The engine must accept writes again.
    engine.apply(batch(newest + 1, load.large)).unwrap();
    engine.close().unwrap();
    let engine = storage::open(kind, &dir, &OPTIONS).unwrap();
    assert_eq!(engine.get(&key(newest + 1, 0)).unwrap(), Some(value(newest + 1, 0, load.large)));
    newest - found.len() as u64
}

/// Runs in the writer process. Makes a checkpoint every 20 batches until the disk is full.
fn write_until_the_disk_is_full(kind: Kind, dir: &Path) {
    let engine = create(kind, dir);
    for n in 1.. {
        let written = engine.apply(batch(n, true)).and_then(|()| {
            if n % 20 == 0 {
                engine.checkpoint()?;
                println!("\ncheckpointed {n}");
            }
            Ok(())
        });
        if let Err(error) = written {
            assert!(matches!(error, Error::Io { .. }), "a full disk must be Io: {error}");
            return;
        }
    }
}

/// Fills a disk of 2 * `mib` MiB, then frees half of it and checks the data.
fn fill_the_disk(kind: Kind, name: &str, mib: usize) {
    if let Some(dir) = std::env::var_os(WRITER_DIR) {
        return write_until_the_disk_is_full(kind, Path::new(&dir));
    }
    let power = FaultyDisk::new(2 * mib as u64);
    let dir = power.path().join("engine");
    let ballast = power.path().join("ballast");
    std::fs::write(&ballast, vec![1; mib << 20]).unwrap();
    let output = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", &format!("power_loss_engine::{name}"), "--nocapture"])
        .env(WRITER_DIR, &dir)
        .output()
        .unwrap();
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{printed}{}", String::from_utf8_lossy(&output.stderr));
    let checkpointed: u64 =
        printed.lines().filter_map(|line| line.strip_prefix("checkpointed ")?.parse().ok()).max().unwrap();

    std::fs::remove_file(ballast).unwrap();
    let engine = storage::open(kind, &dir, &OPTIONS).unwrap();
    let found = batches_found(&*engine, checkpointed + 30, true);
    assert!((1..=checkpointed).all(|n| found.binary_search(&n).is_ok()), "checkpointed batches were lost");
    engine.apply(batch(checkpointed + 100, true)).unwrap();
    engine.close().unwrap();
}

fn lose_power_repeatedly(kind: Kind, name: &str) {
    if let Some(dir) = std::env::var_os(WRITER_DIR) {
        let number: usize = std::env::var(WRITER_LOAD).unwrap().parse().unwrap();
        return write_until_the_disk_fails(kind, Path::new(&dir), LOADS[number]);
    }
    let lost: u64 = (0..LOADS.len()).map(|number| lose_power(kind, name, number)).sum();
    assert!(lost > 0, "nothing was ever lost: the power was not really cut");
    eprintln!("{kind}: lost {lost} batches that were not checkpointed, and none that were");
}

#[test]
fn sled_keeps_checkpointed_data() {
    lose_power_repeatedly(Kind::Sled, "sled_keeps_checkpointed_data");
}

#[test]
fn fjall_keeps_checkpointed_data_and_recovers_a_prefix() {
    lose_power_repeatedly(Kind::Fjall, "fjall_keeps_checkpointed_data_and_recovers_a_prefix");
}

#[test]
fn sled_survives_a_full_disk() {
    fill_the_disk(Kind::Sled, "sled_survives_a_full_disk", 32);
}

#[test]
fn fjall_survives_a_full_disk() {
    fill_the_disk(Kind::Fjall, "fjall_survives_a_full_disk", 256);
}

/// Tests [`FaultyDisk`] itself. If another process has copied the mount, the old mount survives the power loss, and the
/// kernel may still write to it. These writes must not reach the disk that is mounted next.
#[test]
fn fsynced_data_survives_while_another_process_holds_the_mount() {
    let mut power = FaultyDisk::new(64);
    let write = |power: &FaultyDisk, round: usize| {
        for number in 0..200 {
            let mut file = File::create(power.path().join(format!("{round}-{number}"))).unwrap();
            file.write_all(format!("{round}").repeat(number).as_bytes()).unwrap();
            file.sync_all().unwrap();
        }
        File::open(power.path()).and_then(|dir| dir.sync_all()).unwrap();
    };
    write(&power, 1);
    let mut holder = Command::new("unshare")
        .args(["--mount", "cat"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    // cat echoes the newline once the process has its copy of the mounts.
    holder.stdin.as_mut().unwrap().write_all(b"\n").unwrap();
    holder.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    power.cut();
    power.remount();
    write(&power, 2);
    // Freezing the file system writes all data in place and empties the journal.
    power.stall(Duration::ZERO);
    drop(holder.stdin.take());
    assert!(holder.wait().unwrap().success());
    power.cut();
    power.remount();
    for (round, number) in (1..=2).flat_map(|round| (0..200).map(move |number| (round, number))) {
        let path = power.path().join(format!("{round}-{number}"));
        assert_eq!(
            std::fs::read_to_string(path).unwrap(),
            format!("{round}").repeat(number),
            "{round}-{number}"
        );
    }
}

/// Each round loads a space, activates it, drops the previous one, and overwrites and compacts the records. The key `now` has
/// the active space and the number of its values.
#[test]
fn fjall_survives_power_losses_while_spaces_are_replaced() {
    let mut disk = FaultyDisk::new(1024);
    let prefix = |n: u16| [&b"d\xF0"[..], &n.to_be_bytes()].concat();
    let records = |space: u16, n: u16| -> Vec<storage::Write> {
        let value = |key: u8| n.to_be_bytes().repeat(10 * usize::from(key));
        (0..200)
            .map(|key| storage::Write::Put([prefix(space), vec![key]].concat().into(), value(key).into()))
            .collect()
    };
    let now = |space: u16, n: u16| storage::Write::Put("now".into(), format!("{space} {n}").into());
    let mut durable = 0;
    for cut in 0..30 {
        let engine = storage::open(Kind::Fjall, &disk.path().join("engine"), &OPTIONS).unwrap();
        let found = engine.get(b"now").unwrap().unwrap_or("0 0".into());
        let (space, n) = str::from_utf8(&found).unwrap().split_once(' ').unwrap();
        let (mut space, n): (u16, u16) = (space.parse().unwrap(), n.parse().unwrap());
        let view = engine.view().unwrap();
        let stored =
            view.scan(storage::prefix_range(&prefix(space)), storage::Order::Ascending).map(Result::unwrap);
        let stored: Vec<_> = stored.map(|(key, value)| storage::Write::Put(key, value)).collect();
        assert!(space >= durable && (space == 0 || stored == records(space, n)), "cut {cut}: {found:?}");
        drop(view);
        let mut round = || -> storage::Result<()> {
            space += 1;
            engine.drop_keyspace(&prefix(space))?;
            for (at, piece) in records(space, 0).chunks(50).enumerate() {
                engine.load(&prefix(space), piece, at == 3)?;
            }
            engine.write(&[now(space, 0)])?;
            engine.checkpoint()?;
            durable = space;
            engine.drop_keyspace(&prefix(space - 1))?;
            (1..10).try_for_each(|n| engine.write(&[records(space, n), vec![now(space, n)]].concat()))?;
            engine.compact(u64::MAX, rushkv::storage::Effort::Thorough).map(drop)
        };
        round().unwrap();
        std::thread::scope(|scope| {
            scope.spawn(|| while round().is_ok() {});
            std::thread::sleep(Duration::from_millis(13 * cut));
            disk.cut();
        });
        drop(engine);
        disk.remount();
    }
}

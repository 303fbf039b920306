//! Measures the write-ahead log on a real disk: single appends with fsync, group commit with many appenders, and the
//! effect of preallocating segments.
//!
//! Run it with `cargo bench --bench wal`. The files are stored in `RUSHKV_BENCH_DIR`, or in the system's temporary
//! directory. The directory must be on a disk, not in memory.

use std::os::unix::fs::FileExt as _;
use std::time::{Duration, Instant};

use bytes::Bytes;
use criterion::{BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use rushkv::types::{GroupId, LogId, LogKey, ReplicaId};
use rushkv::wal::{Entry, Log, Metrics, Options, Wal};

/// Number of groups to spread the appenders across. A node with the default settings has a similar number.
const GROUPS: u32 = 16;
/// Approximately the size of a record in `benches/peers`.
const PAYLOAD_BYTES: usize = 200;
const PURGE_EVERY: u64 = 1024;

fn directory() -> tempfile::TempDir {
    match std::env::var_os("RUSHKV_BENCH_DIR") {
        Some(dir) => tempfile::tempdir_in(dir),
        None => tempfile::tempdir(),
    }
    .expect("can't create a temporary directory")
}

/// Appends entries one at a time, and waits until each is durable.
async fn append(log: Log, count: u64) {
    let payload = Bytes::from(vec![b'p'; PAYLOAD_BYTES]);
    for _ in 0..count {
        let index = log.last().map_or(1, |last| last.index + 1);
        let id = LogId { term: 1, index };
        let (sender, receiver) = tokio::sync::oneshot::channel();
        let done = Box::new(move |result| drop(sender.send(result)));
        log.append(vec![Entry { id, payload: payload.clone() }], done).await.expect("can't append");
        receiver.await.expect("the callback was not called").expect("can't append");
        if index.is_multiple_of(PURGE_EVERY) {
            log.purge(id, Box::new(drop)).await.expect("can't purge");
        }
    }
}

fn appends(criterion: &mut Criterion) {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .build()
        .expect("can't start the runtime");
    let mut group = criterion.benchmark_group("append");
    group.throughput(Throughput::Elements(1));
    for appenders in [1_u64, 64, 256] {
        let dir = directory();
        let metrics = Metrics::register(&prometheus::Registry::new()).expect("can't register metrics");
        let wal = Wal::open(Options::new(dir.path().join("wal")), metrics).expect("can't open the log");
        // Each appender has its own log, because a log can have only one writer. Logs in the same group share only the
        // group's ID.
        let log = |appender: u64| {
            let group = GroupId(appender as u32 % GROUPS);
            wal.log(LogKey { group, replica: ReplicaId(appender + 1) })
        };
        group.bench_function(BenchmarkId::from_parameter(appenders), |bencher| {
            bencher.iter_custom(|iterations| {
                let each = iterations.div_ceil(appenders);
                let started = Instant::now();
                runtime.block_on(async {
                    let tasks: Vec<_> =
                        (0..appenders).map(|appender| tokio::spawn(append(log(appender), each))).collect();
                    for task in tasks {
                        task.await.expect("an appender panicked");
                    }
                });
                // Correct for rounding: more entries may have been appended than requested.
                started.elapsed().mul_f64(iterations as f64 / (each * appenders) as f64)
            });
        });
        wal.close().expect("can't close the log");
    }
    group.finish();
}

/// Measures small writes, each followed by fdatasync, to a file that was preallocated, filled with zeros, or is
/// extended by the writes themselves. Each write uses a new page.
fn prepare(criterion: &mut Criterion) {
    const FILE_BYTES: u64 = 16 * 1024 * 1024;
    let dir = directory();
    let mut group = criterion.benchmark_group("prepare");
    for method in ["grown", "fallocated", "zeroed"] {
        let file = std::fs::File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(true)
            .open(dir.path().join(method))
            .expect("can't create the file");
        match method {
            "fallocated" => rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, FILE_BYTES)
                .expect("can't allocate the file"),
            "zeroed" => file.write_all_at(&vec![0; FILE_BYTES as usize], 0).expect("can't fill the file"),
            _ => {}
        }
        file.sync_all().expect("can't sync the file");
        let mut at = 0;
        group.bench_function(method, |bencher| {
            bencher.iter(|| {
                file.write_all_at(&[b'w'; PAYLOAD_BYTES], at).expect("can't write");
                file.sync_data().expect("can't sync the file");
                // Use each page only once. There are 4096 pages, which is more than the number of writes in a run.
                at += 4096;
            });
        });
        assert!(method == "grown" || at <= FILE_BYTES, "the run wrote beyond the prepared part");
    }
    group.finish();
}

criterion_group! {
    name = benches;
    config = Criterion::default()
        .sample_size(10)
        .warm_up_time(Duration::from_millis(200))
        .measurement_time(Duration::from_secs(1));
    targets = appends, prepare
}
criterion_main!(benches);

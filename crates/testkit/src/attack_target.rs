//! A daemon under attack. During an attack, another client must still be served, memory use must stay within a limit,
//! and the daemon must neither exit nor panic. Afterwards it must have closed all additional file descriptors.

use std::fmt::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use rushkv::proto::v1::kv_client::KvClient;
use rushkv::proto::v1::{GetRequest, InfoRequest, PutRequest, cluster_client::ClusterClient};
use rushkv_protocol::random::Random;

use crate::process::Daemon;
use crate::time_limits::scaled;

/// Timeout for a call by the well-behaved client. A call takes milliseconds on an idle machine, but other tests may run
/// at the same time.
const CALL_TIMEOUT: Duration = Duration::from_secs(4);

/// Maximum time after an attack until all its connections are closed. Some of them have a deadline of 10 s.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(15);

/// Number of additional file descriptors that may stay open, because the engine opens files during the attack.
const EXTRA_DESCRIPTORS: usize = 8;

const MIB: u64 = 1024 * 1024;

/// The daemon's behaviour during an attack.
#[derive(Debug)]
pub struct Outcome {
    /// Number of calls by the well-behaved client, and duration of the slowest one.
    pub calls: u64,
    pub slowest: Duration,
    /// Largest increase of the daemon's memory, in MiB.
    pub grown_mib: u64,
}

pub struct AttackTarget {
    pub daemon: Daemon,
    _dir: tempfile::TempDir,
}

impl AttackTarget {
    /// Starts a daemon as a single-node cluster.
    pub async fn start() -> AttackTarget {
        AttackTarget::start_with(|daemon| daemon).await
    }

    pub async fn start_with(prepare: impl FnOnce(Daemon) -> Daemon) -> AttackTarget {
        let dir = tempfile::tempdir().unwrap();
        let daemon = Daemon::new(&dir.path().join("data"), "fjall");
        let mut daemon = prepare(daemon.env("RUSHKV__CLUSTER__PARTITIONS", "4").with_http());
        daemon.start();
        daemon.wait_until_serving().await;
        AttackTarget { daemon, _dir: dir }
    }

    pub fn port(&self) -> u16 {
        self.daemon.port
    }

    /// Returns the id of the daemon's cluster, which any client can read.
    pub async fn cluster_id(&self) -> String {
        let mut client = ClusterClient::new(self.daemon.channel());
        client.info(InfoRequest {}).await.unwrap().into_inner().cluster_id
    }

    /// Runs an attack until it ends, and checks the daemon during that time. Its memory may grow by up to `mib_max`
    /// MiB.
    pub async fn run_attack(
        &mut self,
        name: &str,
        mib_max: u64,
        attack: impl FnOnce() + Send + 'static,
    ) -> Outcome {
        // Make a call before measuring, because the first one allocates memory and opens files that are kept.
        let mut client = WellBehavedClient::new(&self.daemon).await;
        client.call(0).await;
        let pid = self.daemon.pid();
        let descriptors = descriptors(pid);
        let before = resident(pid);
        let over = Arc::new(AtomicBool::new(false));
        let most = Arc::new(AtomicU64::new(before));
        let watcher = {
            let (over, most) = (over.clone(), most.clone());
            std::thread::spawn(move || {
                while !over.load(Ordering::Relaxed) {
                    most.fetch_max(resident(pid), Ordering::Relaxed);
                    std::thread::sleep(Duration::from_millis(20));
                }
            })
        };
        let attack = tokio::task::spawn_blocking(attack);
        let mut slowest = Duration::ZERO;
        let mut calls = 0;
        while !attack.is_finished() || calls < 3 {
            calls += 1;
            slowest = slowest.max(client.call(calls).await);
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        over.store(true, Ordering::Relaxed);
        watcher.join().unwrap();
        if let Err(failed) = attack.await {
            std::panic::resume_unwind(failed.into_panic());
        }
        let grown_mib = most.load(Ordering::Relaxed).saturating_sub(before) / MIB;
        let outcome = Outcome { calls, slowest, grown_mib };
        println!("{name}: {outcome:?}");
        assert!(grown_mib <= mib_max, "{name}: memory grew by {grown_mib} MiB; the limit is {mib_max}");
        self.wait_for_descriptors(name, descriptors).await;
        assert!(!self.daemon.has_exited(), "{name}: the daemon exited:\n{}", self.daemon.log());
        self.assert_no_panic(name);
        outcome
    }

    async fn wait_for_descriptors(&self, name: &str, before: usize) {
        let started = Instant::now();
        loop {
            let now = descriptors(self.daemon.pid());
            if now <= before + EXTRA_DESCRIPTORS {
                return;
            }
            assert!(
                started.elapsed() < scaled(RELEASE_TIMEOUT),
                "{name}: {now} file descriptors are open, {before} before the attack"
            );
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    fn assert_no_panic(&self, name: &str) {
        let log = self.daemon.log();
        assert!(!log.contains("panicked"), "{name}:\n{log}");
    }

    /// Stops the daemon as an operator would.
    pub fn stop(mut self) {
        assert_eq!(self.daemon.stop(), Some(0), "{}", self.daemon.log());
        self.assert_no_panic("after the stop");
    }
}

/// A well-behaved client with its own connection.
struct WellBehavedClient {
    kv: KvClient<tonic::transport::Channel>,
}

impl WellBehavedClient {
    async fn new(daemon: &Daemon) -> WellBehavedClient {
        WellBehavedClient { kv: KvClient::new(daemon.channel()) }
    }

    /// Writes a value and reads it back. Returns the duration of the slower call.
    async fn call(&mut self, number: u64) -> Duration {
        let (key, mut value) = ("client", String::new());
        write!(value, "{number}").unwrap();
        let started = Instant::now();
        let put = PutRequest { key: key.into(), value: value.clone().into(), ..Default::default() };
        let put = tokio::time::timeout(scaled(CALL_TIMEOUT), self.kv.put(put)).await;
        put.expect("the put returns in time during an attack").expect("the put succeeds during an attack");
        let written = started.elapsed();
        let get = GetRequest { key: key.into(), ..Default::default() };
        let got = tokio::time::timeout(scaled(CALL_TIMEOUT), self.kv.get(get)).await;
        let got = got.expect("the get returns in time").expect("the get succeeds").into_inner();
        assert_eq!(got.record.expect("the record exists").value, value.as_bytes());
        written.max(started.elapsed() - written)
    }
}

/// Returns the resident memory of a process, in bytes.
fn resident(pid: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).expect("the status has VmRSS");
    line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() * 1024
}

/// Leaves out fjall's bounded cache of open files, which reads fill.
fn descriptors(pid: u32) -> usize {
    let paths =
        std::fs::read_dir(format!("/proc/{pid}/fd")).unwrap().flatten().flat_map(|it| it.path().read_link());
    paths.filter(|path| !path.iter().any(|part| part == "keyspaces")).count()
}

/// A random number generator whose output depends only on the seed.
pub struct Rng(pub u64);

impl Rng {
    pub fn next_u64(&mut self) -> u64 {
        let mut random = Random(self.0);
        let number = random.next_u64();
        self.0 = random.0;
        number
    }

    /// Returns a random number below `end`.
    pub fn below(&mut self, end: u64) -> u64 {
        self.next_u64() % end
    }

    pub fn bytes(&mut self, count: usize) -> Vec<u8> {
        (0..count).map(|_| self.next_u64() as u8).collect()
    }
}

//! Keys that are overwritten one version at a time, and read continuously. No acknowledged version may be lost, and no
//! read may return a version older than the last acknowledged one.
//!
//! Every write requires the previous version as its precondition. A delayed write with an unknown outcome therefore
//! can't take effect after a later write.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rushkv::proto::v1::kv_client::KvClient;
use rushkv::proto::v1::precondition::Condition;
use rushkv::proto::v1::{GetRequest, Precondition, PutRequest};
use tokio::sync::watch;
use tonic::transport::Channel;

/// Timeouts of a single read and a single write.
const READ_TIMEOUT: Duration = Duration::from_millis(1500);
const WRITE_TIMEOUT: Duration = Duration::from_secs(3);

/// Pause after an error before the next attempt.
const PAUSE: Duration = Duration::from_millis(20);

type CallResult<T> = Result<T, tonic::Status>;

#[derive(Debug)]
pub struct Register {
    key: String,
    /// The last acknowledged version.
    acknowledged: AtomicU64,
    /// For each version: the values that were sent as this version, and whether their write was acknowledged.
    written: Mutex<BTreeMap<u64, Vec<(String, bool)>>>,
    errors: Mutex<Vec<(Instant, String)>>,
}

impl Register {
    pub fn new(key: String) -> Arc<Register> {
        Arc::new(Register {
            key,
            acknowledged: AtomicU64::new(0),
            written: Mutex::default(),
            errors: Mutex::default(),
        })
    }

    pub fn acknowledged(&self) -> u64 {
        self.acknowledged.load(Ordering::SeqCst)
    }

    /// Returns all errors, and when they occurred.
    pub fn errors(&self) -> Vec<(Instant, String)> {
        self.errors.lock().clone()
    }

    /// Reads the key and returns its version. Panics if the version is older than the last one acknowledged before the
    /// read, or if its value was never written.
    pub async fn read(&self, channel: &Channel) -> CallResult<u64> {
        let floor = self.acknowledged();
        let mut request = tonic::Request::new(GetRequest { key: self.key.clone().into(), consistency: 0 });
        request.set_timeout(READ_TIMEOUT);
        let answer = KvClient::new(channel.clone()).get(request).await?.into_inner();
        let Some(record) = answer.record else {
            assert_eq!(floor, 0, "{}: not found, but {floor} versions were acknowledged", self.key);
            return Ok(0);
        };
        let (version, value) = (record.version, String::from_utf8(record.value.to_vec()).unwrap());
        assert!(version >= floor, "{}: read version {version}, but {floor} was acknowledged", self.key);
        let written = self.written.lock();
        let candidates = written
            .get(&version)
            .unwrap_or_else(|| panic!("{}: version {version} was never written", self.key));
        match candidates.iter().find(|(_, acknowledged)| *acknowledged) {
            Some((acknowledged, _)) => assert_eq!(value, *acknowledged, "{} at {version}", self.key),
            None => assert!(candidates.iter().any(|(one, _)| *one == value), "{}: {value}", self.key),
        }
        Ok(version)
    }

    /// Retries a read until it succeeds or the time is up, because the leader may be changing.
    pub async fn read_with_retries(&self, channel: &Channel, within: Duration) -> CallResult<u64> {
        let started = Instant::now();
        loop {
            let answer = self.read(channel).await;
            if answer.is_ok() || started.elapsed() >= within {
                return answer;
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    async fn write(&self, channel: &Channel, before: u64, attempt: u64) -> CallResult<()> {
        let (version, value) = (before + 1, format!("{}-{attempt}", self.key));
        let condition = match before {
            0 => Condition::Absent(true),
            version => Condition::Version(version),
        };
        // Record the value before the call, since a read may return it before the write is acknowledged.
        self.written.lock().entry(version).or_default().push((value.clone(), false));
        let precondition = Some(Precondition { condition: Some(condition) });
        let (key, bytes) = (self.key.clone().into(), value.clone().into());
        let mut request =
            tonic::Request::new(PutRequest { key, value: bytes, precondition, ..Default::default() });
        request.set_timeout(WRITE_TIMEOUT);
        let answer = KvClient::new(channel.clone()).put(request).await?.into_inner();
        assert_eq!(answer.version, version, "{}", self.key);
        for one in self.written.lock().entry(version).or_default() {
            assert!(!one.1, "{}: version {version} was acknowledged twice", self.key);
            one.1 = one.0 == value;
        }
        self.acknowledged.fetch_max(version, Ordering::SeqCst);
        Ok(())
    }

    /// Alternates between reads and writes until `stop` is set. Uses the channels in turn, and continues after errors.
    pub async fn run(self: Arc<Register>, channels: watch::Receiver<Vec<Channel>>, stop: Arc<AtomicBool>) {
        let mut attempt = 0;
        let mut version = None;
        while !stop.load(Ordering::Relaxed) {
            attempt += 1;
            let channel = {
                let channels = channels.borrow();
                channels[usize::try_from(attempt).unwrap() % channels.len()].clone()
            };
            let done = match version {
                None => self.read(&channel).await.map(|read| version = Some(read)),
                Some(before) => {
                    version = None;
                    self.write(&channel, before, attempt).await
                }
            };
            // A failed precondition means that an earlier write with an unknown outcome took effect after the read.
            if let Err(status) = done
                && status.code() != tonic::Code::FailedPrecondition
            {
                self.errors.lock().push((Instant::now(), status.to_string()));
                tokio::time::sleep(PAUSE).await;
            }
        }
    }
}

/// Registers that are written and read concurrently.
pub struct RegisterLoad {
    pub registers: Vec<Arc<Register>>,
    stop: Arc<AtomicBool>,
    tasks: Vec<tokio::task::JoinHandle<()>>,
}

impl RegisterLoad {
    pub fn start(name: &str, count: usize, channels: &watch::Receiver<Vec<Channel>>) -> RegisterLoad {
        let registers: Vec<Arc<Register>> =
            (0..count).map(|at| Register::new(format!("{name}-{at}"))).collect();
        let stop = Arc::new(AtomicBool::new(false));
        let run =
            |register: &Arc<Register>| tokio::spawn(register.clone().run(channels.clone(), stop.clone()));
        let tasks = registers.iter().map(run).collect();
        RegisterLoad { registers, stop, tasks }
    }

    /// Waits until every register has acknowledged another `times` writes.
    pub async fn advance(&self, times: u64) {
        let before: Vec<u64> = self.registers.iter().map(|register| register.acknowledged()).collect();
        let started = Instant::now();
        for (register, before) in self.registers.iter().zip(before) {
            while register.acknowledged() < before + times {
                assert!(!self.tasks.iter().any(tokio::task::JoinHandle::is_finished), "a check has failed");
                let why = "is no longer written";
                assert!(started.elapsed() < Duration::from_secs(30), "{register:?} {why}");
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        }
    }

    /// Stops the load. Panics if a check has failed.
    pub async fn stop(self) -> Vec<Arc<Register>> {
        self.stop.store(true, Ordering::Relaxed);
        for task in self.tasks {
            task.await.expect("every check passes");
        }
        self.registers
    }
}

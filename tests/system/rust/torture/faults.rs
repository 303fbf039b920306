//! Injects random but reproducible faults: kills and pauses processes, drops and delays packets between network
//! namespaces, and makes file systems lose power, fail and stall.

use std::fmt;
use std::time::{Duration, Instant};

use rushkv_protocol::random::Random;

use super::bit_flips;
use super::fault_scenarios::{self, LostData};
use super::limps::{self, Limp};
use super::slow_link::{LinkQuality, SlowLinks};
use super::testbed::{NODES, Testbed};
use rushkv_testkit::network::Cut;
use rushkv_testkit::process::Daemon;

/// A process whose disk fails must exit within this time.
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);

/// A fault in a cluster of three nodes. Nodes are identified by their index.
#[derive(Debug, Clone, Copy)]
pub enum Fault {
    /// `kill -9`, followed by a start after `away_ms` milliseconds.
    Kill {
        node: usize,
        away_ms: u64,
    },
    /// `kill -9` of all three nodes.
    KillAll,
    /// SIGSTOP, followed by SIGCONT after `seconds`.
    Pause {
        node: usize,
        seconds: u64,
    },
    Cut {
        node: usize,
        cut: Cut,
        seconds: u64,
    },
    /// SIGTERM, followed by a start.
    Stop {
        node: usize,
    },
    /// Packets are delayed and lost, between one node and the others or between all nodes.
    SlowLinks {
        node: Option<usize>,
        quality: LinkQuality,
        seconds: u64,
    },
    /// The node works badly, until the cluster has recovered from that.
    Limp {
        node: usize,
        limp: Limp,
    },
    /// The node restarts while the others can't write their logs.
    StalledLogs {
        node: usize,
    },
    /// Everything that was not fsynced is lost.
    PowerLoss {
        node: usize,
    },
    /// All three nodes lose power.
    PowerLossOfAll,
    /// The file system fails every write and fsync with EIO.
    WriteError {
        node: usize,
    },
    /// The device below the file system fails. An fsync returns EIO, unless an earlier write already fails because the
    /// file system has to read from the device.
    FsyncError {
        node: usize,
    },
    /// Each write is delayed by up to `stall_ms` milliseconds.
    SlowDisk {
        node: usize,
        stall_ms: u64,
        seconds: u64,
    },
    /// Free space drops to this many quarters of the node's disk reserve.
    LowDisk {
        node: usize,
        quarters: u64,
    },
    /// Writes fail with ENOSPC.
    NoSpace {
        node: usize,
    },
    Clock {
        node: usize,
        hours: i64,
    },
    /// The node loses its data directory, or part of it. The operator lets it take its old place with an empty one.
    DataLoss {
        node: usize,
        lost: LostData,
    },
    /// The node is down until it needs a snapshot, and is killed while it receives that snapshot.
    LongOutage {
        node: usize,
    },
    /// All nodes move to other ports simultaneously. Then they move back, so that clients can still find them.
    MoveAll,
    /// A new node starts at the address of a member that is down.
    NewNodeAtOldAddress {
        node: usize,
    },
    /// A member without peers starts on an empty disk, and creates a second cluster. Then its disk returns.
    EmptyDisk {
        node: usize,
    },
    /// A member returns with an empty disk, and later with its old one. In between, the operator may replace it.
    SwappedDisk {
        node: usize,
        is_replaced: bool,
    },
    /// Two operators remove this node and the next one at the same moment. The one that leaves joins again.
    TwoChanges {
        node: usize,
    },
    /// A bit flips in a file of this kind while the node is down.
    FlippedBit {
        node: usize,
        kind: &'static str,
        seed: u64,
    },
}

impl Fault {
    /// Returns the kind of fault, for statistics.
    pub fn kind(self) -> String {
        match self {
            Fault::Kill { .. } => "kill".into(),
            Fault::KillAll => "kill of all".into(),
            Fault::Pause { seconds, .. } => format!("pause of {seconds} s"),
            Fault::Cut { cut: Cut::Both, seconds, .. } => format!("partition of {seconds} s"),
            Fault::Cut { cut: Cut::Inbound, seconds, .. } => format!("partition of {seconds} s, inbound"),
            Fault::Cut { cut: Cut::Outbound, seconds, .. } => format!("partition of {seconds} s, outbound"),
            Fault::Stop { .. } => "stop".into(),
            Fault::SlowLinks { node: Some(_), .. } => "slow links of a node".into(),
            Fault::SlowLinks { node: None, .. } => "slow links of all".into(),
            Fault::Limp { limp: Limp::LargePacketsDropped, .. } => "limp: large packets dropped".into(),
            Fault::Limp { limp: Limp::LinkCut, .. } => "limp: one link cut".into(),
            Fault::Limp { limp: Limp::SlowReads, .. } => "limp: slow reads".into(),
            Fault::StalledLogs { .. } => "stalled logs".into(),
            Fault::PowerLoss { .. } => "power loss".into(),
            Fault::PowerLossOfAll => "power loss of all".into(),
            Fault::WriteError { .. } => "write error".into(),
            Fault::FsyncError { .. } => "fsync error".into(),
            Fault::SlowDisk { .. } => "slow disk".into(),
            Fault::LowDisk { quarters: 2.., .. } => "low disk".into(),
            Fault::LowDisk { .. } => "very low disk".into(),
            Fault::NoSpace { .. } => "no space".into(),
            Fault::Clock { hours, .. } => format!("clock jump of {hours:+} h"),
            Fault::DataLoss { lost: LostData::All, .. } => "wiped data directory".into(),
            Fault::DataLoss { lost: LostData::Log, .. } => "wiped log".into(),
            Fault::DataLoss { lost: LostData::Engine, .. } => "wiped engine".into(),
            Fault::LongOutage { .. } => "killed while it receives a snapshot".into(),
            Fault::MoveAll => "all members move to new addresses".into(),
            Fault::NewNodeAtOldAddress { .. } => "new node at a dead member's address".into(),
            Fault::EmptyDisk { .. } => "member starts on an empty disk".into(),
            Fault::SwappedDisk { is_replaced: false, .. } => "swapped disk".into(),
            Fault::SwappedDisk { is_replaced: true, .. } => "swapped disk with a replacement".into(),
            Fault::TwoChanges { .. } => "two changes at the same moment".into(),
            Fault::FlippedBit { kind, .. } => format!("flipped bit: {kind}"),
        }
    }

    /// Returns a fixed list that covers most kinds of faults.
    pub fn fixed_list() -> Vec<Fault> {
        let quality = LinkQuality { delay_ms: (20, 60), loss_percent: 2 };
        vec![
            Fault::PowerLoss { node: 0 },
            Fault::SlowLinks { node: None, quality, seconds: 3 },
            Fault::WriteError { node: 1 },
            Fault::PowerLossOfAll,
            Fault::FsyncError { node: 2 },
            Fault::SlowDisk { node: 0, stall_ms: 200, seconds: 3 },
            Fault::LowDisk { node: 1, quarters: 1 },
            Fault::NoSpace { node: 2 },
            Fault::Clock { node: 0, hours: 24 },
            Fault::Clock { node: 1, hours: -24 },
            Fault::DataLoss { node: 1, lost: LostData::Log },
            Fault::DataLoss { node: 2, lost: LostData::All },
            Fault::LongOutage { node: 0 },
            Fault::MoveAll,
            Fault::NewNodeAtOldAddress { node: 1 },
            Fault::EmptyDisk { node: 0 },
            Fault::SwappedDisk { node: 2, is_replaced: false },
            Fault::SwappedDisk { node: 0, is_replaced: true },
            Fault::TwoChanges { node: 1 },
        ]
    }

    /// Returns each fault of the surroundings.
    pub fn limps() -> Vec<Fault> {
        vec![
            Fault::Limp { node: 0, limp: Limp::LargePacketsDropped },
            Fault::StalledLogs { node: 0 },
            Fault::Limp { node: 1, limp: Limp::LinkCut },
            Fault::Limp { node: 0, limp: Limp::SlowReads },
        ]
    }

    /// Returns a fixed list of faults that end quickly or only affect clocks: see [`Fault::keeps_time`].
    pub fn stops_and_clock_jumps() -> Vec<Fault> {
        vec![
            Fault::Clock { node: 0, hours: 24 },
            Fault::Kill { node: 1, away_ms: 2000 },
            Fault::Pause { node: 2, seconds: 5 },
            Fault::Clock { node: 1, hours: -24 },
            Fault::KillAll,
            Fault::Pause { node: 0, seconds: 15 },
            Fault::Clock { node: 2, hours: 24 },
            Fault::Kill { node: 0, away_ms: 0 },
            Fault::Pause { node: 1, seconds: 1 },
        ]
    }

    /// Returns whether records still expire on time during this fault, as long as their partition has a leader. Other
    /// faults can delay the log entries that carry the time.
    pub fn keeps_time(&self) -> bool {
        matches!(self, Fault::Kill { .. } | Fault::KillAll | Fault::Pause { .. } | Fault::Clock { .. })
    }

    /// Returns one bit flip for each kind of file.
    pub fn bit_flips(engine: &str, seed: u64) -> Vec<Fault> {
        let mut rng = Rng(seed);
        let flipped =
            |kind| Fault::FlippedBit { node: rng.pick(&[0, 1, 2]), kind, seed: rng.below(u64::MAX) };
        bit_flips::kinds(engine).into_iter().map(flipped).collect()
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }
}

/// A random number generator whose output depends only on the seed.
pub struct Rng(pub u64);

impl Rng {
    pub fn below(&mut self, sides: u64) -> u64 {
        let mut random = Random(self.0);
        let number = random.next_u64();
        self.0 = random.0;
        number % sides
    }

    pub fn pick<T: Copy>(&mut self, of: &[T]) -> T {
        of[usize::try_from(self.below(of.len() as u64)).expect("an index")]
    }

    pub fn fault(&mut self) -> Fault {
        let node = self.pick(&[0, 1, 2]);
        match self.below(50) {
            0..=9 => Fault::Kill { node, away_ms: self.pick(&[0, 300, 2000]) },
            10..=12 => Fault::Limp {
                node,
                limp: self.pick(&[Limp::LargePacketsDropped, Limp::LinkCut, Limp::SlowReads]),
            },
            13 => Fault::StalledLogs { node },
            14 | 15 => Fault::KillAll,
            16..=19 => Fault::Pause { node, seconds: self.pick(&[1, 5, 15]) },
            20..=24 => Fault::Cut {
                node,
                cut: self.pick(&[Cut::Both, Cut::Both, Cut::Inbound, Cut::Outbound]),
                seconds: self.pick(&[1, 5, 30]),
            },
            25 => Fault::Stop { node },
            26 | 27 => Fault::SlowLinks {
                node: self.pick(&[None, Some(node)]),
                quality: self.pick(&[
                    LinkQuality { delay_ms: (1, 5), loss_percent: 10 },
                    LinkQuality { delay_ms: (20, 60), loss_percent: 2 },
                    LinkQuality { delay_ms: (100, 200), loss_percent: 0 },
                ]),
                seconds: 5,
            },
            28 | 29 => Fault::PowerLoss { node },
            30 | 31 => Fault::PowerLossOfAll,
            32 => Fault::WriteError { node },
            33 => Fault::FsyncError { node },
            34 | 35 => Fault::SlowDisk { node, stall_ms: self.pick(&[20, 200, 2000]), seconds: 5 },
            36 => Fault::LowDisk { node, quarters: self.pick(&[1, 3]) },
            37 => Fault::NoSpace { node },
            38 => Fault::Clock { node, hours: self.pick(&[24, -24]) },
            39 => {
                Fault::DataLoss { node, lost: self.pick(&[LostData::All, LostData::Log, LostData::Engine]) }
            }
            40 => Fault::LongOutage { node },
            41 => Fault::MoveAll,
            42 | 43 => Fault::EmptyDisk { node },
            44 | 45 => Fault::TwoChanges { node },
            46..=48 => Fault::SwappedDisk { node, is_replaced: self.pick(&[false, true, true]) },
            _ => Fault::NewNodeAtOldAddress { node },
        }
    }

    /// Returns the pause before the next fault.
    pub fn pause(&mut self) -> Duration {
        Duration::from_millis(500 + self.below(1500))
    }
}

/// Injects the fault and waits until it ends. Returns its kind and the time when it ended.
pub async fn inject(fault: Fault, testbed: &mut Testbed<'_>) -> (String, Instant) {
    let mut kind = fault.kind();
    let sleep = |seconds| tokio::time::sleep(Duration::from_secs(seconds));
    let nodes = &mut testbed.cluster.nodes;
    match fault {
        Fault::Kill { node, away_ms } => {
            nodes[node].kill();
            tokio::time::sleep(Duration::from_millis(away_ms)).await;
            nodes[node].start();
        }
        Fault::KillAll => {
            nodes.iter_mut().for_each(Daemon::kill);
            nodes.iter_mut().for_each(Daemon::start);
        }
        Fault::Pause { node, seconds } => {
            nodes[node].pause();
            sleep(seconds).await;
            nodes[node].resume();
        }
        Fault::Cut { node, cut, seconds } => {
            testbed.network.cut(node + 1, cut);
            sleep(seconds).await;
            testbed.network.heal(node + 1);
        }
        Fault::Stop { node } => {
            let code = nodes[node].stop();
            assert_eq!(code, Some(0), "{}", nodes[node].log());
            nodes[node].start();
        }
        Fault::SlowLinks { node, quality, seconds } => {
            let links = SlowLinks::new(testbed.network, node.map(|node| node + 1), quality);
            sleep(seconds).await;
            assert!(links.carried() > 100, "the nodes did not use the slow links: {}", links.carried());
        }
        Fault::Limp { node, limp } => limps::limp(testbed, node, limp).await,
        Fault::StalledLogs { node } => limps::stall_logs(testbed, node).await,
        Fault::PowerLoss { node } => lose_power(testbed, &[node]),
        Fault::PowerLossOfAll => lose_power(testbed, &Vec::from_iter(0..NODES)),
        Fault::WriteError { node } => {
            expect_exit(&mut nodes[node], || testbed.disks[node].cut(), DISK_FAILED);
            testbed.disks[node].remount();
            nodes[node].start();
        }
        Fault::FsyncError { node } => {
            let logged = expect_exit(&mut nodes[node], || testbed.disks[node].fail(), DISK_FAILED);
            if !logged.contains("can't fsync") {
                kind = Fault::WriteError { node }.kind();
            }
            testbed.disks[node].repair();
            testbed.disks[node].cut();
            testbed.disks[node].remount();
            nodes[node].start();
        }
        Fault::SlowDisk { node, stall_ms, seconds } => {
            let disk = &testbed.disks[node];
            let until = Instant::now() + Duration::from_secs(seconds);
            while Instant::now() < until {
                tokio::task::block_in_place(|| disk.stall(Duration::from_millis(stall_ms)));
                // Let one or two pending writes through.
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        }
        Fault::LowDisk { node, quarters } => fault_scenarios::low_disk(testbed, node, quarters).await,
        Fault::NoSpace { node } => fault_scenarios::no_space(testbed, node).await,
        Fault::Clock { node, hours } => fault_scenarios::clock_jump(testbed, node, hours).await,
        Fault::DataLoss { node, lost } => fault_scenarios::wipe(testbed, node, lost).await,
        Fault::FlippedBit { node, kind, seed } => {
            bit_flips::flip_and_restart(testbed, node, kind, seed).await
        }
        Fault::LongOutage { node } => fault_scenarios::long_outage(testbed, node).await,
        Fault::EmptyDisk { node } => fault_scenarios::start_on_empty_disk(testbed, node).await,
        Fault::SwappedDisk { node, is_replaced } => {
            fault_scenarios::swap_disks(testbed, node, is_replaced).await
        }
        Fault::TwoChanges { node } => fault_scenarios::two_changes(testbed, node).await,
        Fault::MoveAll => fault_scenarios::move_all(testbed).await,
        Fault::NewNodeAtOldAddress { node } => fault_scenarios::start_at_old_address(testbed, node).await,
    }
    (kind, Instant::now())
}

/// Waits until the cluster has recovered completely, so that the next fault hits a healthy cluster. After some faults,
/// the cluster resumes serving before recovery is complete.
pub async fn wait_for_recovery(fault: Fault, testbed: &mut Testbed<'_>) {
    testbed.cluster.wait_until_serving().await;
    match fault {
        Fault::DataLoss { .. } | Fault::SwappedDisk { .. } | Fault::TwoChanges { .. } => {
            fault_scenarios::wait_for_all_voters(testbed).await
        }
        Fault::LongOutage { node } => fault_scenarios::wait_for_snapshot(testbed, node).await,
        Fault::FlippedBit { node, .. } => bit_flips::wait_until_repaired(testbed, node).await,
        Fault::LowDisk { node, .. } => testbed.cluster.wait_until_caught_up(node).await,
        _ => {}
    }
}

/// Simulates a power loss on some nodes. Cuts off the disks first, so that the processes can't write anything more
/// before they are killed.
fn lose_power(testbed: &mut Testbed<'_>, of: &[usize]) {
    of.iter().for_each(|node| testbed.disks[*node].cut());
    of.iter().for_each(|node| testbed.cluster.nodes[*node].kill());
    of.iter().for_each(|node| testbed.disks[*node].remount());
    of.iter().for_each(|node| testbed.cluster.nodes[*node].start());
}

/// Errors that a process may log when its disk fails. The second one occurs if the file system notices the failure
/// first.
const DISK_FAILED: &[&str] = &["Input/output error", "Read-only file system"];

/// Damages the disk with `spoil`. After that, the process can't know what is on the disk, so it must exit and log one
/// of `whys`. Returns its log output since the call.
pub fn expect_exit(node: &mut Daemon, spoil: impl FnOnce(), whys: &[&str]) -> String {
    let log_start = node.log().len();
    spoil();
    let code = tokio::task::block_in_place(|| node.wait_for_exit(EXIT_TIMEOUT));
    let log = node.log();
    assert_eq!(code, Some(1), "{log}");
    let logged = &log[log_start..];
    let is_explained = whys.iter().any(|why| logged.contains(why));
    assert!(is_explained && !logged.contains("panicked"), "the log contains none of {whys:?}:\n{log}");
    logged.to_string()
}

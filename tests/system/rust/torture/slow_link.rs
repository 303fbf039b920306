//! Slow links between the hosts of a [`Network`], which delay, lose and reorder packets. The packets are routed through
//! the test process by a tun device on each host.

use std::fs::File;
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use rustix::io::Errno;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use tokio::task::JoinSet;

use rushkv_testkit::network::{Network, ip};

/// `TUNSETIFF`, its argument (`struct ifreq`), and the flags for plain IP packets without a header.
const SET_INTERFACE: rustix::ioctl::Opcode = 0x4004_54ca;
type InterfaceRequest = [u8; 40];
const TUN_WITHOUT_INFO: u16 = 0x1001;

const DEVICE: &str = "slow";

/// Time limit for a device to disappear after its last descriptor is closed.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum size of a packet. The hosts are not configured to send larger ones.
const PACKET_BYTES: usize = 2048;

/// How often an empty queue is polled. The additional delay does not matter here.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The quality of a link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LinkQuality {
    /// Minimum and maximum delay. Packets with different delays can overtake each other.
    pub delay_ms: (u64, u64),
    pub loss_percent: u64,
}

/// Links that are slow until this value is dropped. Packets that are still in flight are then lost.
pub struct SlowLinks {
    _carriers: JoinSet<()>,
    carried: Arc<AtomicU64>,
}

impl SlowLinks {
    /// Slows down the links between one host and the others, or all links.
    pub fn new(network: &Network, host: Option<usize>, quality: LinkQuality) -> SlowLinks {
        let hosts: Vec<usize> = network.hosts().collect();
        let tuns: Vec<Arc<File>> = hosts.iter().map(|at| Arc::new(tun(&network.namespace(*at)))).collect();
        for from in &hosts {
            let namespace = network.namespace(*from);
            ip(&["-n", &namespace, "link", "set", DEVICE, "up"]);
            for to in hosts.iter().filter(|to| *to != from) {
                if host.is_none_or(|host| host == *from || host == *to) {
                    let (to, from) = (network.address(*to), network.address(*from));
                    ip(&["-n", &namespace, "route", "add", &to, "dev", DEVICE, "src", &from]);
                }
            }
        }
        let carried = Arc::new(AtomicU64::new(0));
        let mut carriers = JoinSet::new();
        for from in 0..tuns.len() {
            carriers.spawn(carry(from, tuns.clone(), quality, carried.clone()));
        }
        SlowLinks { _carriers: carriers, carried }
    }

    /// Returns the number of packets carried so far.
    pub fn carried(&self) -> u64 {
        self.carried.load(Ordering::Relaxed)
    }
}

async fn carry(from: usize, tuns: Vec<Arc<File>>, quality: LinkQuality, carried: Arc<AtomicU64>) {
    // Dropping the set cancels the delivery of packets in flight.
    let mut in_flight = JoinSet::new();
    let mut rng = super::faults::Rng(from as u64);
    loop {
        while in_flight.try_join_next().is_some() {}
        let mut packet = [0; PACKET_BYTES];
        let packet = match rustix::io::read(&*tuns[from], &mut packet) {
            Ok(bytes) => &packet[..bytes],
            Err(Errno::AGAIN) => {
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }
            Err(error) => panic!("a tun can be read: {error}"),
        };
        // The last byte of the IPv4 destination is the number of the host. The kernel also sends other packets, such as
        // IPv6 router solicitations, which are ignored.
        let to = match packet {
            [0x40..=0x4f, ..] if packet.len() >= 20 => usize::from(packet[19]),
            _ => continue,
        };
        let Some(to) = to.checked_sub(1).and_then(|to| tuns.get(to)).cloned() else { continue };
        carried.fetch_add(1, Ordering::Relaxed);
        if rng.below(100) < quality.loss_percent {
            continue;
        }
        let (least, most) = quality.delay_ms;
        let late = Duration::from_millis(least + rng.below(most - least + 1));
        let packet = packet.to_vec();
        in_flight.spawn(async move {
            tokio::time::sleep(late).await;
            // Ignore errors: if the queue is full, the packet is lost, as on a real link.
            let _ = rustix::io::write(&*to, &packet);
        });
    }
}

/// Creates the tun device of a host. The device disappears when the file is closed.
fn tun(namespace: &str) -> File {
    std::thread::scope(|scope| {
        let made = scope.spawn(|| {
            let namespace = File::open(format!("/run/netns/{namespace}")).expect("the namespace exists");
            let moved = move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network));
            moved.expect("a thread may enter a namespace");
            let flags = rustix::fs::OFlags::RDWR | rustix::fs::OFlags::NONBLOCK | rustix::fs::OFlags::CLOEXEC;
            let tun =
                rustix::fs::open("/dev/net/tun", flags, rustix::fs::Mode::empty()).expect("/dev/net/tun");
            let mut request: InterfaceRequest = [0; 40];
            request[..DEVICE.len()].copy_from_slice(DEVICE.as_bytes());
            request[16..18].copy_from_slice(&TUN_WITHOUT_INFO.to_ne_bytes());
            let asked = Instant::now();
            loop {
                // SAFETY: the opcode reads a struct ifreq of 40 bytes through the pointer, which is valid during the
                // call.
                #[allow(unsafe_code)] // there is no safe wrapper for this ioctl
                let result = unsafe {
                    let set = rustix::ioctl::Setter::<SET_INTERFACE, InterfaceRequest>::new(request);
                    rustix::ioctl::ioctl(&tun, set)
                };
                match result {
                    Ok(()) => return File::from(tun),
                    Err(Errno::BUSY) if asked.elapsed() < REMOVAL_TIMEOUT => {
                        std::thread::sleep(Duration::from_millis(20));
                    }
                    Err(error) => panic!("can't create a tun device: {error}"),
                }
            }
        });
        made.join().expect("the thread does not panic")
    })
}

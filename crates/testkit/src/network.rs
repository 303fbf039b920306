//! Virtual hosts: network namespaces on a bridge, whose links can be cut in both directions or in one. The bridge is in
//! a namespace as well, so the machine's own network is not affected.
//!
//! Needs root, `ip`, `nsenter` and `nft`, and panics without them.

use std::fs::File;
use std::os::fd::AsFd as _;
use std::process::Command;

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

/// The direction in which a host is disconnected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cut {
    Both,
    /// The host receives nothing from the other hosts, but they receive its packets.
    Inbound,
    /// The other hosts receive nothing from the host, but it receives their packets.
    Outbound,
}

pub struct Network {
    prefix: String,
    hosts: usize,
}

impl Network {
    /// Creates the hosts 1, 2, ... on a bridge. The test itself is another host: see [`Network::run`].
    pub fn new(name: &str, hosts: usize) -> Network {
        assert!(rustix::process::geteuid().is_root(), "namespaces need root");
        let network = Network { prefix: format!("rushkv-{name}-{}", std::process::id()), hosts };
        let test = network.namespace(0);
        ip(&["netns", "add", &test]);
        ip(&["-n", &test, "link", "set", "lo", "up"]);
        ip(&["-n", &test, "link", "add", "bridge", "type", "bridge"]);
        ip(&["-n", &test, "address", "add", &format!("{}/24", network.address(0)), "dev", "bridge"]);
        ip(&["-n", &test, "link", "set", "bridge", "up"]);
        for host in 1..=hosts {
            let (namespace, link) = (network.namespace(host), format!("host{host}"));
            ip(&["netns", "add", &namespace]);
            ip(&[
                "-n", &test, "link", "add", &link, "type", "veth", "peer", "name", "eth0", "netns",
                &namespace,
            ]);
            ip(&["-n", &test, "link", "set", &link, "master", "bridge", "up"]);
            let address = format!("{}/24", network.address(host));
            ip(&["-n", &namespace, "address", "add", &address, "dev", "eth0"]);
            ip(&["-n", &namespace, "link", "set", "lo", "up"]);
            ip(&["-n", &namespace, "link", "set", "eth0", "up"]);
        }
        network
    }

    /// Moves the calling thread, and all threads that it starts later, onto the bridge.
    fn enter(&self) {
        let namespace =
            File::open(format!("/run/netns/{}", self.namespace(0))).expect("the namespace exists");
        let moved = move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network));
        moved.expect("a thread may enter a namespace");
    }

    /// Runs a test on the bridge, in a runtime of its own. Forwards a panic to the caller.
    pub fn run<F: Future<Output = ()>>(&self, test: impl FnOnce() -> F + Send) {
        std::thread::scope(|scope| {
            let run = scope.spawn(|| {
                self.enter();
                let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
                runtime.expect("a runtime").block_on(test());
            });
            if let Err(panic) = run.join() {
                std::panic::resume_unwind(panic);
            }
        });
    }

    /// Returns the numbers of all hosts.
    pub fn hosts(&self) -> std::ops::RangeInclusive<usize> {
        1..=self.hosts
    }

    /// Returns the name of a host's namespace in `/run/netns`.
    pub fn namespace(&self, host: usize) -> String {
        format!("{}-{host}", self.prefix)
    }

    pub fn address(&self, host: usize) -> String {
        // 198.18.0.0/15 is reserved for network tests (RFC 2544). Host 0 is the test itself.
        format!("198.18.0.{}", if host == 0 { 254 } else { host })
    }

    /// Disconnects a host from the other hosts. The test can still reach it.
    pub fn cut(&self, host: usize, cut: Cut) {
        let (first, last) = (self.address(1), self.address(self.hosts));
        let mut rules = "table ip cut {}\ndelete table ip cut\ntable ip cut {\n".to_string();
        if cut != Cut::Outbound {
            rules += "chain inbound { type filter hook input priority 0;\n";
            rules += &format!("iifname != lo ip saddr {first}-{last} drop\n}}\n");
        }
        if cut != Cut::Inbound {
            rules += "chain outbound { type filter hook output priority 0;\n";
            rules += &format!("oifname != lo ip daddr {first}-{last} drop\n}}\n");
        }
        self.filter(host, &(rules + "}\n"));
    }

    /// Drops the packets that a host sends to another one, or receives from it.
    pub fn cut_link(&self, host: usize, other: usize) {
        self.drop_packets(host, &format!("ip saddr {}", self.address(other)));
        self.drop_packets(other, &format!("ip saddr {}", self.address(host)));
    }

    /// Drops the large packets of a host, as a tunnel with a wrong MTU does. That includes those of the test.
    pub fn drop_large_packets(&self, host: usize) {
        // The receivers drop them, because the sender's kernel would notice that, and try again immediately.
        let sender = self.address(host);
        for receiver in 0..=self.hosts {
            let from = if receiver == host { "iifname != lo".into() } else { format!("ip saddr {sender}") };
            self.drop_packets(receiver, &format!("{from} meta length > 1400"));
        }
    }

    fn drop_packets(&self, receiver: usize, condition: &str) {
        let chain = format!("chain inbound {{ type filter hook input priority 0;\n{condition} drop\n}}\n");
        self.filter(receiver, &format!("table ip cut {{\n{chain}}}\n"));
    }

    /// Restores all links.
    pub fn heal_all(&self) {
        (0..=self.hosts).for_each(|host| self.heal(host));
    }

    /// Restores all links of a host.
    pub fn heal(&self, host: usize) {
        self.filter(host, "table ip cut {}\ndelete table ip cut\n");
    }

    fn filter(&self, host: usize, rules: &str) {
        let namespace = format!("--net=/run/netns/{}", self.namespace(host));
        run(Command::new("nsenter").args([&namespace, "nft", rules]));
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        for host in 0..=self.hosts {
            // Ignore errors: if the setup failed, some namespaces may not exist.
            let _ = Command::new("ip").args(["netns", "delete", &self.namespace(host)]).output();
        }
    }
}

pub fn ip(words: &[&str]) {
    run(Command::new("ip").args(words));
}

fn run(command: &mut Command) {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error} (make test-deps)"));
    assert!(
        output.status.success(),
        "{command:?}: {}: {}",
        output.status,
        String::from_utf8_lossy(&output.stderr).trim()
    );
}

//! Checks that the values of different keys are compatible, and builds the [`Config`].

use rushkv_protocol::address::HostPort;

use super::keys::{Config, Kind};
use super::layers::Layers;
use super::problem::{Origin, Problem};
use super::value::{self, RawValue, Value, accept};
use crate::budget::memory::Memory;
use crate::cluster::options::{BootstrapOptions, Options, Security};
use crate::meta::{Setting, Settings};

/// Recommended minimum for the disk reserve, in bytes. Writes can't use up this much space between two checks of the
/// free space.
const DISK_RESERVE_SAFE: u64 = 256 * 1024 * 1024;

/// Offset that is added to the gRPC port if `metrics.addr` is "auto". The default port 8080 becomes 9180, which no
/// well-known exporter uses. Because the port depends on the gRPC port, several nodes can run on one host.
pub const METRICS_PORT_OFFSET: u16 = 1100;

impl Config {
    /// Builds the node's options. `bound_port` is the port that `addr` was bound to.
    pub fn node_options(&self, bound_port: u16) -> Options {
        let own = HostPort { host: self.addr.host.clone(), port: bound_port };
        Options {
            name: self.node_id.clone(),
            advertise_addr: self.advertise_addr.as_ref().unwrap_or(&own).to_string(),
            peers: self.peers.iter().map(HostPort::to_string).collect(),
            may_bootstrap: self.may_bootstrap,
            data_dir: self.data_dir.clone(),
            zone: self.zone.clone(),
            weight: self.weight,
            engine: self.engine,
            memory: Memory::of(self.memory_bytes),
            bootstrap: BootstrapOptions {
                cluster_name: self.cluster_name.clone(),
                replicas: self.replicas,
                partitions: self.partitions,
                awaits_restore: self.awaits_restore,
                settings: Settings::from([
                    (Setting::ReplaceAfter, self.replace_after_seconds),
                    (Setting::ReplaceEmptyDisks, self.replace_empty_disks),
                    (Setting::ScrubInterval, self.scrub_interval_seconds),
                    (Setting::MoveRate, self.move_rate),
                ]),
            },
            disk_reserve_bytes: self.disk_reserve_bytes,
            security: Security::default(),
            is_newly_secured: false,
        }
    }
}

/// Collects problems and tags each one with the origin of the affected value.
struct Report<'a> {
    layers: &'a Layers,
    problems: &'a mut Vec<Problem>,
}

impl Report<'_> {
    fn error(&mut self, key: &str, message: impl Into<String>, hint: impl Into<String>) {
        let problem = problem_of(self.layers, key, message.into(), hint.into());
        self.problems.push(problem);
    }
}

fn problem_of(layers: &Layers, key: &str, message: String, hint: String) -> Problem {
    let entry = layers.find(key);
    let origin = entry.map_or(Origin::Default, |entry| entry.origin.clone());
    let value = entry.map_or(String::new(), |entry| entry.value.to_string());
    Problem::new(origin, message, hint).about(key, value)
}

/// Returns a value in the form that its field in [`Config`] has: a number for an amount, and an empty string for `None`.
/// The placeholders of `node_id` and `metrics.addr` can be invalid, so [`check`] resolves them.
fn field_value(entry: &super::Setting, memory_limit: u64) -> Option<Value> {
    Some(match (entry.key.kind, &entry.value) {
        (Kind::Memory, Value::Text(text)) => {
            Value::Number(value::memory(&RawValue::Text(text.clone())).ok()?.resolve(memory_limit))
        }
        (Kind::Cluster(setting), Value::Text(text)) => Value::Number(setting.parse(text).ok()?),
        (Kind::MetricsAddr, Value::Text(text)) if text == "auto" => Value::Text(String::new()),
        (Kind::MetricsAddr | Kind::Choice(_), Value::Text(text)) if text == "off" => {
            Value::Text(String::new())
        }
        (_, value) => value.clone(),
    })
}

/// Validates the merged values of `layers`. Returns `None` if a value is unusable. Conflicts between keys are only
/// added to `problems`; the result is still a [`Config`]. `memory_limit` is the memory that the process may use, in
/// bytes.
pub fn check(
    layers: &Layers,
    host_name: &str,
    memory_limit: u64,
    problems: &mut Vec<Problem>,
    warnings: &mut Vec<Problem>,
) -> Option<Config> {
    let mut config = match Config::read(|name| field_value(layers.find(name)?, memory_limit)) {
        Ok(config) => config,
        Err(name) => {
            let message = format!("the layers can't be merged: {name} has the wrong type");
            problems.push(Problem::new(Origin::Default, message, "this is a bug; please report it"));
            return None;
        }
    };
    // If a key's value was rejected, the merged configuration contains the value from a lower layer instead. Comparing
    // that value with other keys would report misleading problems, so the checks below skip such keys.
    let invalid: Vec<String> =
        problems.iter().filter_map(|problem| Some(problem.setting.as_ref()?.0.clone())).collect();
    let are_valid = |names: &[&str]| names.iter().all(|name| !invalid.iter().any(|invalid| invalid == name));
    let mut report = Report { layers, problems };

    if config.node_id.is_empty() {
        if let Err(error) = accept(Kind::Name, &RawValue::Text(host_name.to_string())) {
            let message = format!("the host name {host_name:?} is not a valid node ID: it {}", error.message);
            report.error("node_id", message, "set node_id");
            return None;
        }
        config.node_id = host_name.to_string();
    }
    if are_valid(&["addr", "advertise_addr", "peers"]) {
        check_advertised(&config, &mut report, warnings);
    }
    if config.memory_bytes > memory_limit / 4 * 3 {
        let (memory, limit) = (config.memory_bytes >> 20, memory_limit >> 20);
        let message =
            format!("{memory}MiB is too much for a limit of {limit}MiB: the kernel may kill the process");
        let hint = "use at most three quarters of the limit, or raise the limit".to_string();
        warnings.push(problem_of(layers, "memory", message, hint));
    }
    if config.disk_reserve_bytes < DISK_RESERVE_SAFE {
        let message = "too small to keep the disk from filling up, which would stop the process".to_string();
        let hint = format!("reserve at least {}", value::show_bytes(DISK_RESERVE_SAFE));
        warnings.push(problem_of(layers, "storage.disk_reserve", message, hint));
    }
    config.metrics_addr = match are_valid(&["addr", "metrics.addr"]) {
        true => metrics_addr(&config, &mut report),
        false => None,
    };
    for (other, used) in [("addr", Some(&config.addr)), ("metrics.addr", config.metrics_addr.as_ref())] {
        let is_taken =
            config.plaintext_addr.as_ref().zip(used).is_some_and(|(one, used)| is_same_port(one, used));
        if is_taken && are_valid(&["security.plaintext_addr", other]) {
            let message = format!("uses the same port as {other}");
            report.error("security.plaintext_addr", message, "set a different port");
        }
    }
    if are_valid(&["tls.cert_file", "tls.key_file"]) {
        const HINT: &str = "set both tls.cert_file and tls.key_file, or neither";
        match (&config.tls_cert_file, &config.tls_key_file) {
            (Some(_), None) => report.error("tls.cert_file", "the key is missing", HINT),
            (None, Some(_)) => report.error("tls.key_file", "the certificate is missing", HINT),
            _ => {}
        }
    }
    Some(config)
}

/// Checks that other hosts can use the advertised address to connect to this node.
fn check_advertised(config: &Config, report: &mut Report<'_>, warnings: &mut Vec<Problem>) {
    const HINT: &str = "set advertise_addr to the address that other hosts use to connect to this one";
    let Config { addr, advertise_addr, peers, .. } = config;
    let (key, advertised) = match advertise_addr {
        Some(advertised) => ("advertise_addr", advertised),
        None => ("addr", addr),
    };
    let remote = peers.iter().find(|peer| !peer.is_loopback());
    if advertised.port == 0 && (advertise_addr.is_some() || !peers.is_empty()) {
        report.error(key, "other nodes can't connect to port 0", "set a port");
    }
    match remote {
        Some(peer) if advertised.is_wildcard() => {
            report.error(key, format!("peer {peer} can't connect to a wildcard address"), HINT);
        }
        Some(peer) if advertised.is_loopback() => {
            report.error(
                key,
                format!("peer {peer} on another host can't connect to a loopback address"),
                HINT,
            );
        }
        None if advertised.is_wildcard() => {
            let message =
                "clients that list the nodes of the cluster receive this wildcard address".to_string();
            warnings.push(problem_of(report.layers, key, message, HINT.to_string()));
        }
        _ => {}
    }
}

/// Resolves the address of the HTTP server. Returns `None` if the server is disabled or the address is invalid. An
/// invalid address is also reported as a problem.
fn metrics_addr(config: &Config, report: &mut Report<'_>) -> Option<HostPort> {
    const KEY: &str = "metrics.addr";
    let Config { addr, metrics_addr, .. } = config;
    if !matches!(&report.layers.find(KEY)?.value, Value::Text(text) if text == "auto") {
        if metrics_addr.as_ref().is_some_and(|metrics| is_same_port(metrics, addr)) {
            report.error(KEY, "uses the same port as addr", "set a different port");
        }
        return metrics_addr.clone();
    }
    // If the gRPC server uses any free port (0), so does the HTTP server.
    let port = match addr.port {
        0 => Some(0),
        port => port.checked_add(METRICS_PORT_OFFSET),
    };
    if port.is_none() {
        let message = format!("port {} of addr plus {METRICS_PORT_OFFSET} exceeds 65535", addr.port);
        report.error(KEY, message, "set metrics.addr to a host and port, or to \"off\"");
    }
    Some(HostPort { host: "127.0.0.1".to_string(), port: port? })
}

/// Returns whether the two addresses conflict, so that the node can't listen on both.
fn is_same_port(one: &HostPort, other: &HostPort) -> bool {
    let is_same_host = one.host == other.host || one.is_wildcard() || other.is_wildcard();
    one.port == other.port && one.port != 0 && is_same_host
}

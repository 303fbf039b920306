//! Checks that the values of different keys are compatible, and builds the [`Config`].

use std::path::PathBuf;

use serde::Deserialize;

use super::layers::Layers;
use super::problem::{Origin, Problem};
use rushkv_client::address::HostPort;

use super::value::{self, ValueError, accept};
use super::{keys, layers};
use crate::meta::Setting;
use crate::tls::{CertificateFiles, Transition};
use crate::{node, storage};

/// Recommended minimum for the disk reserve, in bytes. Writes can't use up this much space between two checks of the
/// free space.
const DISK_RESERVE_SAFE: u64 = 256 * 1024 * 1024;

/// Offset that is added to the gRPC port if `metrics.addr` is "auto". The default port 8080 becomes 9180, which no
/// well-known exporter uses. Because the port depends on the gRPC port, several nodes can run on one host.
pub const METRICS_PORT_OFFSET: u16 = 1100;

/// A validated configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    pub node_id: String,
    /// The address that the gRPC server listens on. Port 0 selects a free port.
    pub addr: HostPort,
    /// The address that other nodes and clients connect to, if it differs from `addr`.
    pub advertise_addr: Option<HostPort>,
    pub data_dir: PathBuf,
    pub peers: Vec<HostPort>,
    pub zone: String,
    pub weight: u32,
    pub bootstrap: node::BootstrapOptions,
    pub engine: storage::Kind,
    /// The memory that the node divides among its caches and buffers, in bytes.
    pub memory_bytes: u64,
    /// Free disk space to reserve, in bytes. If it is 0, writes are never rejected.
    pub disk_reserve_bytes: u64,
    /// The address of the HTTP server. `None` disables it.
    pub metrics_addr: Option<HostPort>,
    /// Whether everyone who can connect may read the metrics.
    pub are_metrics_open: bool,
    /// Log directives in the syntax of `tracing_subscriber::filter::Targets`.
    pub log_level: String,
    /// `None` selects the default file: see [`super::LoadedConfig::secret_file`].
    pub secret_file: Option<PathBuf>,
    /// Whether the node may listen on addresses other than localhost without a secret file.
    pub is_insecure: bool,
    /// The Unix socket for administrators. `None` selects the default.
    pub admin_socket: Option<PathBuf>,
    pub transition: Option<Transition>,
    /// The address of the gRPC port for clients that can't use TLS. `None` disables it.
    pub plaintext_addr: Option<HostPort>,
    /// Additional host names and IP addresses for the certificate that clients receive.
    pub tls_names: Vec<String>,
    /// The certificate that clients receive. `None` if the node issues its own.
    pub tls_certificate: Option<CertificateFiles>,
}

impl Config {
    /// Builds the node's options. `bound_port` is the port that `addr` was bound to.
    pub fn node_options(&self, bound_port: u16) -> node::Options {
        let own = HostPort { host: self.addr.host.clone(), port: bound_port };
        node::Options {
            name: self.node_id.clone(),
            advertise_addr: self.advertise_addr.as_ref().unwrap_or(&own).to_string(),
            peers: self.peers.iter().map(HostPort::to_string).collect(),
            data_dir: self.data_dir.clone(),
            zone: self.zone.clone(),
            weight: self.weight,
            engine: self.engine,
            memory: node::memory::Memory::of(self.memory_bytes),
            bootstrap: self.bootstrap.clone(),
            disk_reserve_bytes: self.disk_reserve_bytes,
            security: node::Security::default(),
            is_newly_secured: false,
        }
    }
}

/// The merged keys as deserialized by figment. Each value is valid for its key; combinations are not checked yet.
#[derive(Debug, Deserialize)]
struct Raw {
    node_id: String,
    addr: String,
    advertise_addr: String,
    data_dir: String,
    peers: Vec<String>,
    zone: String,
    weight: u32,
    memory: String,
    cluster: RawCluster,
    storage: RawStorage,
    security: RawSecurity,
    tls: RawTls,
    metrics: RawMetrics,
    log: RawLog,
}

#[derive(Debug, Deserialize)]
struct RawCluster {
    name: String,
    replicas: u32,
    partitions: u32,
    replace_after: String,
    scrub_interval: String,
    move_rate: String,
}

#[derive(Debug, Deserialize)]
struct RawStorage {
    engine: String,
    disk_reserve: u64,
}

#[derive(Debug, Deserialize)]
struct RawSecurity {
    secret_file: String,
    insecure: bool,
    admin_socket: String,
    transition: String,
    plaintext_addr: String,
}

#[derive(Debug, Deserialize)]
struct RawTls {
    names: Vec<String>,
    cert_file: String,
    key_file: String,
}

#[derive(Debug, Deserialize)]
struct RawMetrics {
    addr: String,
    open: bool,
}

#[derive(Debug, Deserialize)]
struct RawLog {
    level: String,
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

    /// Parses an address that has already been validated. If parsing still fails, reports a problem.
    fn addr(&mut self, key: &str, text: &str) -> Option<HostPort> {
        match value::addr(text) {
            Ok(addr) => Some(addr),
            Err(ValueError { message, hint }) => {
                self.error(key, message, hint);
                None
            }
        }
    }
}

fn problem_of(layers: &Layers, key: &str, message: String, hint: String) -> Problem {
    let entry: Option<&layers::Entry> = layers.find(key);
    let origin = entry.map_or(Origin::Default, |entry| entry.origin.clone());
    let value = entry.map_or(String::new(), |entry| entry.value.to_string());
    Problem { origin, setting: Some((key.to_string(), value)), message, hint }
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
    let raw: Raw = match layers.extract() {
        Ok(raw) => raw,
        Err(error) => {
            problems.push(Problem {
                origin: Origin::Default,
                setting: None,
                message: format!("the layers can't be merged: {error}"),
                hint: "this is a bug; please report it".to_string(),
            });
            return None;
        }
    };
    // If a key's value was rejected, the merged configuration contains the value from a lower layer instead. Comparing
    // that value with other keys would report misleading problems, so the checks below skip such keys.
    let invalid: Vec<String> =
        problems.iter().filter_map(|problem| Some(problem.setting.as_ref()?.0.clone())).collect();
    let are_valid = |names: &[&str]| names.iter().all(|name| !invalid.iter().any(|invalid| invalid == name));
    let mut report = Report { layers, problems };

    let node_id = match raw.node_id.as_str() {
        "" => match accept(keys::Kind::Name, &value::RawValue::Text(host_name.to_string())) {
            Ok(_) => host_name.to_string(),
            Err(error) => {
                let message =
                    format!("the host name {host_name:?} is not a valid node ID: it {}", error.message);
                report.error("node_id", message, "set node_id");
                return None;
            }
        },
        value => value.to_string(),
    };
    let addr = report.addr("addr", &raw.addr)?;
    let advertise_addr = match raw.advertise_addr.as_str() {
        "" => None,
        value => Some(report.addr("advertise_addr", value)?),
    };
    let mut peers = Vec::with_capacity(raw.peers.len());
    for peer in &raw.peers {
        peers.push(report.addr("peers", peer)?);
    }
    if are_valid(&["addr", "advertise_addr", "peers"]) {
        check_advertised(&addr, advertise_addr.as_ref(), &peers, &mut report, warnings);
    }
    for key in keys::REPLACED.iter().filter(|key| layers.find(key.name).is_some()) {
        let message = "no longer has an effect".to_string();
        warnings.push(problem_of(layers, key.name, message, key.doc.to_string()));
    }
    let memory_bytes = match value::memory(&value::RawValue::Text(raw.memory)) {
        Ok(amount) => amount.resolve(memory_limit),
        Err(ValueError { message, hint }) => {
            report.error("memory", message, hint);
            return None;
        }
    };
    if memory_bytes > memory_limit / 4 * 3 {
        let (memory, limit) = (memory_bytes >> 20, memory_limit >> 20);
        let message =
            format!("{memory}MiB is too much for a limit of {limit}MiB: the kernel may kill the process");
        let hint = "use at most three quarters of the limit, or raise the limit".to_string();
        warnings.push(problem_of(layers, "memory", message, hint));
    }
    if raw.storage.disk_reserve < DISK_RESERVE_SAFE {
        let message = "too small to keep the disk from filling up, which would stop the process".to_string();
        let hint = format!("reserve at least {}", value::show_bytes(DISK_RESERVE_SAFE));
        warnings.push(problem_of(layers, "storage.disk_reserve", message, hint));
    }
    let metrics_addr = match are_valid(&["addr", "metrics.addr"]) {
        true => metrics_addr(&raw.metrics.addr, &addr, &mut report),
        false => None,
    };
    let plaintext_addr = match raw.security.plaintext_addr.as_str() {
        "" => None,
        value => Some(report.addr("security.plaintext_addr", value)?),
    };
    for (other, used) in [("addr", Some(&addr)), ("metrics.addr", metrics_addr.as_ref())] {
        let is_taken = plaintext_addr.as_ref().zip(used).is_some_and(|(one, used)| is_same_port(one, used));
        if is_taken && are_valid(&["security.plaintext_addr", other]) {
            let message = format!("uses the same port as {other}");
            report.error("security.plaintext_addr", message, "set a different port");
        }
    }
    let tls_certificate = match are_valid(&["tls.cert_file", "tls.key_file"]) {
        true => tls_certificate(&raw.tls, &mut report),
        false => None,
    };
    let engine = match raw.storage.engine.as_str() {
        "sled" => storage::Kind::Sled,
        _ => storage::Kind::Fjall,
    };
    // All values have been validated, so every setting can be parsed.
    let settings = [
        (Setting::ReplaceAfter, &raw.cluster.replace_after),
        (Setting::ScrubInterval, &raw.cluster.scrub_interval),
        (Setting::MoveRate, &raw.cluster.move_rate),
    ];
    let settings =
        settings.into_iter().filter_map(|(setting, text)| Some((setting, setting.parse(text).ok()?)));
    Some(Config {
        node_id,
        addr,
        advertise_addr,
        data_dir: PathBuf::from(raw.data_dir),
        peers,
        zone: raw.zone,
        weight: raw.weight,
        bootstrap: node::BootstrapOptions {
            cluster_name: raw.cluster.name,
            replicas: raw.cluster.replicas,
            partitions: raw.cluster.partitions,
            settings: settings.collect(),
        },
        engine,
        memory_bytes,
        disk_reserve_bytes: raw.storage.disk_reserve,
        metrics_addr,
        are_metrics_open: raw.metrics.open,
        log_level: raw.log.level,
        secret_file: path(raw.security.secret_file),
        is_insecure: raw.security.insecure,
        admin_socket: path(raw.security.admin_socket),
        transition: match raw.security.transition.as_str() {
            "accept" => Some(Transition::Accept),
            "dial" => Some(Transition::Dial),
            _ => None,
        },
        plaintext_addr,
        tls_names: raw.tls.names,
        tls_certificate,
    })
}

fn path(text: String) -> Option<PathBuf> {
    (!text.is_empty()).then(|| text.into())
}

/// Returns the certificate and key files used for client connections. Reports a problem if only one is set.
fn tls_certificate(tls: &RawTls, report: &mut Report<'_>) -> Option<CertificateFiles> {
    const HINT: &str = "set both tls.cert_file and tls.key_file, or neither";
    let (certificate, key) = (path(tls.cert_file.clone()), path(tls.key_file.clone()));
    if certificate.is_some() && key.is_none() {
        report.error("tls.cert_file", "the key is missing", HINT);
    }
    if certificate.is_none() && key.is_some() {
        report.error("tls.key_file", "the certificate is missing", HINT);
    }
    Some(CertificateFiles { certificate: certificate?, key: key? })
}

/// Checks that other hosts can use the advertised address to connect to this node.
fn check_advertised(
    addr: &HostPort,
    advertise_addr: Option<&HostPort>,
    peers: &[HostPort],
    report: &mut Report<'_>,
    warnings: &mut Vec<Problem>,
) {
    const HINT: &str = "set advertise_addr to the address that other hosts use to connect to this one";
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
fn metrics_addr(value: &str, addr: &HostPort, report: &mut Report<'_>) -> Option<HostPort> {
    const KEY: &str = "metrics.addr";
    match value {
        "off" => None,
        "auto" => {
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
        value => {
            let metrics = report.addr(KEY, value)?;
            if is_same_port(&metrics, addr) {
                report.error(KEY, "uses the same port as addr", "set a different port");
            }
            Some(metrics)
        }
    }
}

/// Returns whether the two addresses conflict, so that the node can't listen on both.
fn is_same_port(one: &HostPort, other: &HostPort) -> bool {
    let is_same_host = one.host == other.host || one.is_wildcard() || other.is_wildcard();
    one.port == other.port && one.port != 0 && is_same_host
}

//! Defines each setting once: its key, default, rules and description, and its field in [`Config`]. Validation, the
//! packaged `rushkv.toml`, the reference table and `--print-config` all use [`KEYS`]. Other keys are rejected.
//! `docs/decisions/code.md` explains the design.

use std::fmt::Write as _;
use std::path::PathBuf;

use rushkv_protocol::address::HostPort;

use super::value::{FromValue, Value};
use crate::limits::{REPLICAS_MAX, WEIGHT_MAX};
use crate::meta::Setting;
use crate::storage;
use crate::tls::Transition;

/// A configuration key.
#[derive(Debug)]
pub struct Key {
    /// The section and the name, separated by a dot. Top-level keys consist only of a name.
    pub name: &'static str,
    pub kind: Kind,
    /// The default as a TOML value, as written in the packaged file.
    pub default: &'static str,
    /// The description, in complete sentences. It is also the comment in the packaged file.
    pub doc: &'static str,
    pub reload: Reload,
}

/// The type and range of a key's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// 1 to 64 letters, digits, `.`, `_` or `-`, starting with a letter or digit.
    Name,
    /// A name or an empty string.
    NameOrEmpty,
    /// `host:port`, or only a host, which implies the default port.
    Addr,
    /// An address or an empty string.
    AddrOrEmpty,
    /// `host:port`, `auto` or `off`.
    MetricsAddr,
    /// A list of addresses.
    AddrList,
    /// A list of host names and IP addresses.
    HostList,
    /// The path of a directory.
    Dir,
    /// The path of a file, or an empty string.
    FileOrEmpty,
    /// `true` or `false`.
    Bool,
    /// An integer from `min` to `max`, inclusive.
    Number { min: u64, max: u64 },
    /// A size of at least `min` bytes: a number of bytes or a string such as `128MiB`.
    Bytes { min: u64 },
    /// A size, a percentage of the memory limit, or `auto`.
    Memory,
    /// One of these strings.
    Choice(&'static [&'static str]),
    /// A log level, optionally with levels per module: `info,rushkv_raft=debug`.
    LogLevel,
    /// A value of this cluster setting, such as `10m` or `off`.
    Cluster(Setting),
}

/// What is needed for a changed value to take effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reload {
    /// A reload (SIGHUP) is sufficient.
    Live,
    /// A restart is required. A reload only reports the change.
    Restart,
    /// Changes never take effect: the value is only used to bootstrap a cluster.
    Bootstrap,
    /// The value is used to bootstrap a cluster. Later, `rushkvctl cluster set` changes it.
    Cluster,
}

/// The sections, each with its comment in the packaged file.
pub const SECTIONS: [(&str, &str); 7] = [
    ("", "General settings of this node."),
    (
        "cluster",
        "Initial settings of the cluster. They are only used when this node bootstraps a cluster. To change them \
         later, use rushkvctl cluster set; the name can't be changed. A node can only \
         join a cluster that has the same name.",
    ),
    ("storage", "Storage engine and disk space."),
    (
        "security",
        "Protection of connections. If there is a secret file, the node requires TLS and tokens, and only nodes with \
         the same secret can join its cluster.",
    ),
    ("tls", "The certificate that clients receive. Without a secret file, only names has an effect."),
    ("metrics", "HTTP server with /metrics, /livez and /readyz."),
    ("log", "Logging to standard error."),
];

/// Defines [`KEYS`] and [`Config`] from one list, so that they can't disagree. Each setting has this form:
///
/// ```text
/// /// The description for operators.
/// "section.key" = default => field: Type, Kind, Reload;
/// ```
macro_rules! settings {
    ($($(#[doc = $doc:literal])+ $name:literal = $default:tt => $field:ident: $type:ty, $kind:expr, $reload:expr;)+) => {
        /// All keys, grouped by section, in the order of the packaged file.
        pub static KEYS: &[Key] = &[$(Key {
            name: $name,
            kind: $kind,
            default: stringify!($default),
            doc: concat!($($doc),+).trim_ascii_start(),
            reload: $reload,
        }),+];

        /// A validated configuration, with one field per key. Placeholders such as "auto" are resolved. An optional
        /// field is `None` if its value is empty or "off".
        #[derive(Debug, Clone, PartialEq, Eq)]
        pub struct Config {
            $(pub $field: $type),+
        }

        impl Config {
            /// Converts the value of each key. The error is the name of a key whose value does not fit its field.
            pub(super) fn read(value_of: impl Fn(&str) -> Option<Value>) -> Result<Config, &'static str> {
                Ok(Config { $($field: value_of($name).and_then(FromValue::from_value).ok_or($name)?),+ })
            }

            /// Copies the fields that can change at runtime.
            pub(super) fn apply_live(&mut self, new: &Config) {
                $(if $reload == Reload::Live {
                    self.$field.clone_from(&new.$field);
                })+
            }
        }
    };
}

settings! {
    /// Name of this node, at most 64 characters, unique in the cluster. It can't be changed once the data directory
    /// exists. If empty, the host name is used.
    "node_id" = "" => node_id: String, Kind::NameOrEmpty, Reload::Restart;

    /// Address to listen on for clients and other nodes (gRPC and HTTP). The port defaults to 8080. Write IPv6 addresses in
    /// brackets: "[::1]:8080". Use "0.0.0.0" or "[::]" to listen on all interfaces. If other hosts can connect, a new
    /// node needs a secret file or security.insecure.
    "addr" = "localhost:8080" => addr: HostPort, Kind::Addr, Reload::Restart;

    /// Address that clients and other nodes use to connect to this node. If empty, addr is used.
    "advertise_addr" = "" => advertise_addr: Option<HostPort>, Kind::AddrOrEmpty, Reload::Restart;

    /// Directory for the data of this node. Each node needs its own.
    "data_dir" = "/var/lib/rushkv" => data_dir: PathBuf, Kind::Dir, Reload::Restart;

    /// Addresses of the nodes of the cluster, with or without this one. A new node joins their cluster, or creates one
    /// with them (see `bootstrap`). A host name that is not a node's own serves only to join. If the list is empty, a new cluster has only
    /// this node. Members use the list to find each other after their addresses have changed.
    "peers" = [] => peers: Vec<HostPort>, Kind::AddrList, Reload::Restart;

    /// Allow this node to bootstrap a cluster if its data directory is empty and its peers have none. It waits for
    /// `rushkvctl cluster init`, unless it advertises a loopback address or has `cluster.await_restore`. With false, it
    /// refuses that command, too, and waits until it can join a cluster.
    "bootstrap" = true => may_bootstrap: bool, Kind::Bool, Reload::Restart;

    /// Failure domain of this node, such as a rack or a site. Replicas are spread across zones first.
    "zone" = "" => zone: String, Kind::NameOrEmpty, Reload::Restart;

    /// Share of the data that this node stores, relative to the weights of other nodes; 1 to 1000.
    "weight" = 1 => weight: u32, Kind::Number { min: 1, max: WEIGHT_MAX as u64 }, Reload::Restart;

    /// Memory for this node: a size of at least "128MiB", or a percentage of the memory limit, such as "50%". "auto"
    /// uses half of the limit up to 256MiB, or an eighth of it up to 1GiB, whichever is more, and at least 128MiB.
    /// The limit is that of the service or container, or the memory of the machine. With more memory, the node caches
    /// more records, and can hold more replicas.
    "memory" = "auto" => memory_bytes: u64, Kind::Memory, Reload::Restart;

    /// Serve the console for browsers at addr. It has no more rights than the HTTP API, which this does not turn off.
    "console" = true => has_console: bool, Kind::Bool, Reload::Restart;

    /// Name of the cluster, shown in tools and dashboards. It must be the same on all nodes.
    "cluster.name" = "rushkv" => cluster_name: String, Kind::Name, Reload::Bootstrap;

    /// Create the cluster closed: it serves no keys until rushkvctl restore has finished, so applications never see it
    /// empty. It must be the same on all initial nodes, and has no effect on a cluster that exists.
    "cluster.await_restore" = false => awaits_restore: bool, Kind::Bool, Reload::Bootstrap;

    /// Number of replicas of each partition, 1 to 7. It is limited by the number of nodes.
    "cluster.replicas" = 3 => replicas: u32, Kind::Number { min: 1, max: REPLICAS_MAX as u64 }, Reload::Cluster;

    /// Number of partitions (shards). With "auto", partitions split as nodes and data are added. A power of two up to 4096
    /// turns this off. The number never falls.
    "cluster.partitions" = "auto" => partitions: u32, Kind::Cluster(Setting::Partitions), Reload::Cluster;

    /// If a node does not respond for this long, its replicas move to other nodes: a time such as "10m" or "2h", or
    /// "off". Choose a time that is longer than a machine takes to restart.
    "cluster.replace_after" = "10m" => replace_after_seconds: u64,
        Kind::Cluster(Setting::ReplaceAfter), Reload::Cluster;

    /// With "on", a node that returns with an empty disk takes its old place automatically after replace_after, if every
    /// partition has a majority without it. Keep it "off" where a disk may just not be mounted.
    "cluster.replace_empty_disks" = "off" => replace_empty_disks: u64,
        Kind::Cluster(Setting::ReplaceEmptyDisks), Reload::Cluster;

    /// How often each node reads all of its data to find corrupted records: a time such as "12h" or "7d", or "off".
    "cluster.scrub_interval" = "1d" => scrub_interval_seconds: u64,
        Kind::Cluster(Setting::ScrubInterval), Reload::Cluster;

    /// Maximum rate at which each node sends replicas to other nodes, per second: a size such as "50MiB", or
    /// "unlimited". A node exceeds the limit if clients write so much that moves would never finish.
    "cluster.move_rate" = "unlimited" => move_rate: u64, Kind::Cluster(Setting::MoveRate), Reload::Cluster;

    /// "fjall" or "sled". A node refuses a data directory that the other engine has created.
    "storage.engine" = "fjall" => engine: storage::Kind, Kind::Choice(&["fjall", "sled"]), Reload::Restart;

    /// Free disk space to reserve. Below it, writes are rejected; deletes are accepted until half of the reserve is
    /// used. A full disk stops the process, and less than 256MiB can't reliably prevent that.
    "storage.disk_reserve" = "512MiB" => disk_reserve_bytes: u64, Kind::Bytes { min: 0 }, Reload::Restart;

    /// File with the cluster secret, the same on all nodes. Create it with: rushkvctl secret generate FILE. If empty,
    /// the file cluster.secret beside the configuration file is used, if it exists.
    "security.secret_file" = "" => secret_file: Option<PathBuf>, Kind::FileOrEmpty, Reload::Restart;

    /// Allow this node to listen on addresses other than localhost without a secret file. Everyone who can connect to
    /// it can then read and change all data.
    "security.insecure" = false => is_insecure: bool, Kind::Bool, Reload::Restart;

    /// Unix socket for the administrators of this machine. Its owner and its group have full access without a token. If
    /// empty, a service uses /run/rushkv/rushkv.sock. Other nodes use admin.sock in data_dir, which is only for its
    /// owner.
    "security.admin_socket" = "" => admin_socket: Option<PathBuf>, Kind::FileOrEmpty, Reload::Restart;

    /// Step in the transition of a running cluster to TLS. First set "accept" on all nodes, then copy the secret file
    /// to them, and then restart them one by one. Repeat the restarts with "dial" and, when all clients use TLS, with
    /// "off". Until then, nodes also accept connections without TLS.
    "security.transition" = "off" => transition: Option<Transition>,
        Kind::Choice(&["off", "accept", "dial"]), Reload::Restart;

    /// Address of an additional gRPC port for clients that can't use TLS. They act as the user "anonymous", who has no
    /// rights until you create this user. If empty, there is no such port.
    "security.plaintext_addr" = "" => plaintext_addr: Option<HostPort>, Kind::AddrOrEmpty, Reload::Restart;

    /// Host names and IP addresses at which clients connect to this node, for its certificate. Those in addr and
    /// advertise_addr, the host name and localhost are added automatically. Even without TLS, list the names that HTTP
    /// clients use: without a token, the API only accepts these, the node's addresses, IP addresses and localhost.
    "tls.names" = [] => tls_names: Vec<String>, Kind::HostList, Reload::Restart;

    /// PEM file with a certificate for clients, followed by those of intermediate CAs. If the file changes, the node
    /// reads it again. If the setting is empty or the file can't be used, the node issues its own.
    "tls.cert_file" = "" => tls_cert_file: Option<PathBuf>, Kind::FileOrEmpty, Reload::Restart;

    /// PEM file with the key of the certificate in cert_file.
    "tls.key_file" = "" => tls_key_file: Option<PathBuf>, Kind::FileOrEmpty, Reload::Restart;

    /// Address to listen on, as host:port. "auto" uses 127.0.0.1 and the port of addr plus 1100 (9180 for 8080). "off"
    /// disables the server.
    "metrics.addr" = "auto" => metrics_addr: Option<HostPort>, Kind::MetricsAddr, Reload::Restart;

    /// Let everyone who can connect read the metrics. Otherwise, a node with a secret file requires TLS and the token
    /// of a user with the rule "monitor". If addr is a loopback address, only the names of users and quotas need them.
    "metrics.open" = false => are_metrics_open: bool, Kind::Bool, Reload::Restart;

    /// Log level of RushKV: off, error, warn, info, debug or trace. Libraries log only errors and warnings. To set
    /// levels per module, use a list: "info,rushkv_raft=debug,h2=info".
    "log.level" = "info" => log_level: String, Kind::LogLevel, Reload::Live;

    /// "text", or "json" for one object per line. Errors in the configuration and panics are always text.
    "log.format" = "text" => log_format: String, Kind::Choice(&["text", "json"]), Reload::Restart;
}

/// Finds a key by its full name.
pub fn find(name: &str) -> Option<&'static Key> {
    KEYS.iter().find(|key| key.name == name)
}

impl Key {
    /// Returns the section, or an empty string for top-level keys.
    pub fn section(&self) -> &'static str {
        self.name.split_once('.').map_or("", |(section, _)| section)
    }

    /// Returns the name without the section.
    pub fn leaf(&self) -> &'static str {
        self.name.split_once('.').map_or(self.name, |(_, leaf)| leaf)
    }

    /// Returns the name of the environment variable that sets this key.
    pub fn env_name(&self) -> String {
        format!("{}{}", super::env::PREFIX, self.name.replace('.', "__").to_uppercase())
    }
}

/// Formats the packaged `rushkv.toml`: every key with its description and default.
pub fn packaged_file() -> String {
    let mut out = String::from(
        "# RushKV configuration: all keys with their defaults.\n\
         #\n\
         # Sources in ascending precedence: defaults, this file, conf.d/*.toml beside it in lexical order,\n\
         # environment variables (RUSHKV__STORAGE__ENGINE for storage.engine), flags.\n\
         #\n\
         # Check your changes: rushkv --config /etc/rushkv/rushkv.toml --check-config\n\
         # Apply them: systemctl reload rushkv (the log lists changes that need a restart)\n",
    );
    for (section, about) in SECTIONS {
        out.push('\n');
        comment(&mut out, about);
        if !section.is_empty() {
            let _ = writeln!(out, "[{section}]");
        }
        for key in KEYS.iter().filter(|key| key.section() == section) {
            out.push('\n');
            comment(&mut out, key.doc);
            let _ = writeln!(out, "{} = {}", key.leaf(), key.default);
        }
    }
    out
}

/// Appends `text` as comment lines of at most 100 columns.
fn comment(out: &mut String, text: &str) {
    let mut line = String::from("#");
    for word in text.split_whitespace() {
        if line.len() + 1 + word.len() > 100 {
            let _ = writeln!(out, "{line}");
            line = String::from("#");
        }
        line.push(' ');
        line.push_str(word);
    }
    let _ = writeln!(out, "{line}");
}

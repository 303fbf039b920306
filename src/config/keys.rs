//! The table of all configuration keys. Validation, the packaged `rushkv.toml`, the reference table and
//! `--print-config` all use [`KEYS`]. Other keys are rejected, except those of earlier versions.

use std::fmt::Write as _;

use crate::limits;
use crate::meta::Setting;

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
    /// A power of two up to `max`.
    PowerOfTwo { max: u64 },
    /// A size of at least `min` bytes: a number of bytes or a string such as `128MiB`.
    Bytes { min: u64 },
    /// A size, a percentage of the memory limit, or `auto`.
    Memory,
    /// One of these strings.
    Choice(&'static [&'static str]),
    /// A log level, optionally with levels per module: `info,rushkv::raft=debug`.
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

/// Maximum number of replicas per partition. The metadata group rejects higher values.
pub const REPLICAS_MAX: u64 = crate::limits::REPLICAS_MAX as u64;

/// Maximum weight of a node. The metadata group rejects higher values.
pub const WEIGHT_MAX: u64 = crate::limits::WEIGHT_MAX as u64;

/// The sections, each with its comment in the packaged file.
pub const SECTIONS: [(&str, &str); 7] = [
    ("", "General settings of this node."),
    (
        "cluster",
        "Initial settings of the cluster. They are only used when this node bootstraps a cluster. To change them \
         later, use rushkvctl cluster set; the name and the number of partitions can't be changed. A node can only \
         join a cluster that has the same name.",
    ),
    ("storage", "Storage engine and disk space."),
    (
        "security",
        "Protection of connections. If there is a secret file, the node requires TLS and tokens, and only nodes with \
         the same secret can join its cluster.",
    ),
    ("tls", "The certificate that clients receive. It has no effect without a secret file."),
    ("metrics", "HTTP server with /metrics, /livez and /readyz."),
    ("log", "Logging to standard error."),
];

/// All keys, grouped by section, in the order of the packaged file.
pub static KEYS: [Key; 27] = [
    Key {
        name: "node_id",
        kind: Kind::NameOrEmpty,
        default: r#""""#,
        doc: "Name of this node, at most 64 characters, unique in the cluster. It can't be changed once the data \
              directory exists. If empty, the host name is used.",
        reload: Reload::Restart,
    },
    Key {
        name: "addr",
        kind: Kind::Addr,
        default: r#""localhost:8080""#,
        doc: "Address to listen on for clients and other nodes (gRPC). The port defaults to 8080. Write IPv6 addresses \
              in brackets: \"[::1]:8080\". Use \"0.0.0.0\" or \"[::]\" to listen on all interfaces. If other hosts \
              can connect, a new node needs a secret file or security.insecure.",
        reload: Reload::Restart,
    },
    Key {
        name: "advertise_addr",
        kind: Kind::AddrOrEmpty,
        default: r#""""#,
        doc: "Address that clients and other nodes use to connect to this node. If empty, addr is used.",
        reload: Reload::Restart,
    },
    Key {
        name: "data_dir",
        kind: Kind::Dir,
        default: r#""/var/lib/rushkv""#,
        doc: "Directory for the data of this node. Each node needs its own.",
        reload: Reload::Restart,
    },
    Key {
        name: "peers",
        kind: Kind::AddrList,
        default: "[]",
        doc: "Addresses of the nodes of the cluster, with or without this one. A new node joins their cluster, or \
              bootstraps one with them. A host name stands for all nodes behind it. If the list is empty, the node \
              bootstraps a cluster of its own. Members use the list to find each other after their addresses have \
              changed.",
        reload: Reload::Restart,
    },
    Key {
        name: "zone",
        kind: Kind::NameOrEmpty,
        default: r#""""#,
        doc: "Failure domain of this node, such as a rack or a site. Replicas are spread across zones first.",
        reload: Reload::Restart,
    },
    Key {
        name: "weight",
        kind: Kind::Number { min: 1, max: WEIGHT_MAX },
        default: "1",
        doc: "Share of the data that this node stores, relative to the weights of other nodes; 1 to 1000.",
        reload: Reload::Restart,
    },
    Key {
        name: "memory",
        kind: Kind::Memory,
        default: r#""auto""#,
        doc: "Memory for this node: a size of at least \"128MiB\", or a percentage of the memory limit, such as \
              \"50%\". \"auto\" uses half of the limit, at least 128MiB and at most 256MiB. The limit is that of the \
              service or container, or the memory of the machine. With more memory, the node caches more records.",
        reload: Reload::Restart,
    },
    Key {
        name: "cluster.name",
        kind: Kind::Name,
        default: r#""rushkv""#,
        doc: "Name of the cluster, shown in tools and dashboards. It must be the same on all nodes.",
        reload: Reload::Bootstrap,
    },
    Key {
        name: "cluster.replicas",
        kind: Kind::Number { min: 1, max: REPLICAS_MAX },
        default: "3",
        doc: "Number of replicas of each partition, 1 to 7. It is limited by the number of nodes.",
        reload: Reload::Cluster,
    },
    Key {
        name: "cluster.partitions",
        kind: Kind::PowerOfTwo { max: limits::PARTITIONS_MAX as u64 },
        default: "8",
        doc: "Number of partitions (shards), a power of two up to 4096. Each partition is a Raft group: more \
              partitions spread the data more evenly across many nodes, but increase the cost per write.",
        reload: Reload::Bootstrap,
    },
    Key {
        name: "cluster.replace_after",
        kind: Kind::Cluster(Setting::ReplaceAfter),
        default: r#""10m""#,
        doc: "If a node does not respond for this long, its replicas move to other nodes: a time such as \"10m\" or \
              \"2h\", or \"off\". Choose a time that is longer than a machine takes to restart.",
        reload: Reload::Cluster,
    },
    Key {
        name: "cluster.scrub_interval",
        kind: Kind::Cluster(Setting::ScrubInterval),
        default: r#""1d""#,
        doc: "How often each node reads all of its data to find corrupted records: a time such as \"12h\" or \"7d\", \
              or \"off\".",
        reload: Reload::Cluster,
    },
    Key {
        name: "cluster.move_rate",
        kind: Kind::Cluster(Setting::MoveRate),
        default: r#""unlimited""#,
        doc: "Maximum rate at which each node sends replicas to other nodes, per second: a size such as \"50MiB\", or \
              \"unlimited\". A node exceeds the limit if clients write so much that moves would never finish.",
        reload: Reload::Cluster,
    },
    Key {
        name: "storage.engine",
        kind: Kind::Choice(&["fjall", "sled"]),
        default: r#""fjall""#,
        doc: "\"fjall\" or \"sled\". An existing data directory keeps the engine it was created with.",
        reload: Reload::Restart,
    },
    Key {
        name: "storage.disk_reserve",
        kind: Kind::Bytes { min: 0 },
        default: r#""512MiB""#,
        doc: "Free disk space to reserve. Below it, writes are rejected; deletes are accepted until half of the \
              reserve is used. A full disk stops the process, and less than 256MiB can't reliably prevent that.",
        reload: Reload::Restart,
    },
    Key {
        name: "security.secret_file",
        kind: Kind::FileOrEmpty,
        default: r#""""#,
        doc: "File with the cluster secret, the same on all nodes. Create it with: rushkvctl secret generate FILE. If \
              empty, the file cluster.secret beside the configuration file is used, if it exists.",
        reload: Reload::Restart,
    },
    Key {
        name: "security.insecure",
        kind: Kind::Bool,
        default: "false",
        doc: "Allow this node to listen on addresses other than localhost without a secret file. Everyone who can \
              connect to it can then read and change all data.",
        reload: Reload::Restart,
    },
    Key {
        name: "security.admin_socket",
        kind: Kind::FileOrEmpty,
        default: r#""""#,
        doc: "Unix socket for the administrators of this machine. Its owner and its group have full access without a \
              token. If empty, a service uses /run/rushkv/rushkv.sock. Other nodes use admin.sock in data_dir, which \
              is only for its owner.",
        reload: Reload::Restart,
    },
    Key {
        name: "security.transition",
        kind: Kind::Choice(&["off", "accept", "dial"]),
        default: r#""off""#,
        doc: "Step in the transition of a running cluster to TLS. First set \"accept\" on all nodes, then copy the \
              secret file to them, and then restart them one by one. Repeat the restarts with \"dial\" and, when all \
              clients use TLS, with \"off\". Until then, nodes also accept connections without TLS.",
        reload: Reload::Restart,
    },
    Key {
        name: "security.plaintext_addr",
        kind: Kind::AddrOrEmpty,
        default: r#""""#,
        doc: "Address of an additional gRPC port for clients that can't use TLS. They act as the user \"anonymous\", \
              who has no rights until you create this user. If empty, there is no such port.",
        reload: Reload::Restart,
    },
    Key {
        name: "tls.names",
        kind: Kind::HostList,
        default: "[]",
        doc: "Host names and IP addresses at which clients connect to this node, for its certificate. Those in addr \
              and advertise_addr, the host name and localhost are added automatically.",
        reload: Reload::Restart,
    },
    Key {
        name: "tls.cert_file",
        kind: Kind::FileOrEmpty,
        default: r#""""#,
        doc: "PEM file with a certificate for clients, followed by those of intermediate CAs. If the file changes, the \
              node reads it again. If the setting is empty or the file can't be used, the node issues its own.",
        reload: Reload::Restart,
    },
    Key {
        name: "tls.key_file",
        kind: Kind::FileOrEmpty,
        default: r#""""#,
        doc: "PEM file with the key of the certificate in cert_file.",
        reload: Reload::Restart,
    },
    Key {
        name: "metrics.addr",
        kind: Kind::MetricsAddr,
        default: r#""auto""#,
        doc: "Address to listen on, as host:port. \"auto\" uses 127.0.0.1 and the port of addr plus 1100 (9180 for \
              8080). \"off\" disables the server.",
        reload: Reload::Restart,
    },
    Key {
        name: "metrics.open",
        kind: Kind::Bool,
        default: "false",
        doc: "Let everyone who can connect read the metrics. Otherwise, a node with a secret file requires TLS and the \
              token of a user with the rule \"monitor\", unless addr is a loopback address.",
        reload: Reload::Restart,
    },
    Key {
        name: "log.level",
        kind: Kind::LogLevel,
        default: r#""info""#,
        doc: "Log level of RushKV: off, error, warn, info, debug or trace. Libraries log only errors and warnings. To \
              set levels per module, use a list: \"info,rushkv::raft=debug,h2=info\".",
        reload: Reload::Live,
    },
];

/// Keys of earlier versions. They have no effect, but cause only a warning, so that a node starts with its old
/// configuration after an upgrade. `doc` is the hint of the warning.
pub static REPLACED: [Key; 1] = [Key {
    name: "storage.cache",
    kind: Kind::Bytes { min: 0 },
    default: "0",
    doc: "remove it, and set memory if the node should cache more records",
    reload: Reload::Restart,
}];

/// Finds a key by its full name. The result may be one of the [`REPLACED`] keys.
pub fn find(name: &str) -> Option<&'static Key> {
    KEYS.iter().chain(&REPLACED).find(|key| key.name == name)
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

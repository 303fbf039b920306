//! Configuration: merges all sources and validates the result into a [`Config`].
//!
//! Sources in ascending precedence: defaults, `rushkv.toml`, the `*.toml` files in `conf.d` beside it in lexical order,
//! `RUSHKV__SECTION__KEY` variables, flags. Each value is checked against its key's rules in [`keys::KEYS`], even if a
//! higher layer overrides it. Errors can therefore name the source of the value: the file with line and column, the
//! variable or the flag. figment then merges the layers, and `validation::check` checks that the values of different
//! keys are compatible. Loading collects all problems instead of stopping at the first one.
//!
//! This module neither opens connections nor touches the data directory, and it does not read the process's arguments:
//! the daemon passes them in [`Sources`].

mod env;
mod file;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
pub mod keys;
mod layers;
mod print;
mod problem;
mod reload;
mod validation;
pub mod value;

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use rushkv_protocol::address::{self, HostPort};

use crate::tls;
use keys::{KEYS, Key};
use layers::Layers;
use value::{RawValue, Value, ValueError, accept};

pub use keys::Config;
pub use print::print;
pub use problem::{Origin, Problem};
pub use reload::{Change, changes};

/// The default configuration file. It is read if it exists, unless `--config` or a legacy flag is set.
pub const ETC_FILE: &str = "/etc/rushkv/rushkv.toml";

/// All inputs that a configuration is loaded from.
#[derive(Debug, Clone, Default)]
pub struct Sources {
    /// The value of `--config`. The file must exist.
    pub config: Option<PathBuf>,
    /// The file to read without `--config`; [`ETC_FILE`] except in tests.
    pub etc: PathBuf,
    pub env: Vec<(OsString, OsString)>,
    pub flags: Flags,
    pub host_name: String,
    /// The memory that the process may use, in bytes.
    pub memory_limit: u64,
}

/// Values of the flags that set configuration keys, not yet validated.
#[derive(Debug, Clone, Default)]
pub struct Flags {
    pub id: Option<String>,
    pub addr: Option<String>,
    pub port: Option<String>,
    pub data: Option<String>,
    /// Values of `--set KEY=VALUE`, in order.
    pub set: Vec<String>,
}

impl Flags {
    /// Returns whether one of the original Go version's flags is set: `-id`, `-addr`, `-port` or `-data`.
    pub fn has_legacy_flag(&self) -> bool {
        self.id.is_some() || self.addr.is_some() || self.port.is_some() || self.data.is_some()
    }
}

/// A key's value and its origin.
#[derive(Debug, Clone)]
pub struct Setting {
    pub key: &'static Key,
    pub value: Value,
    pub origin: Origin,
}

impl Setting {
    /// Checks a value against the rules of its key.
    fn parse(key: &'static Key, raw: &RawValue, origin: Origin) -> Result<Setting, Box<Problem>> {
        match accept(key.kind, raw) {
            Ok(value) => Ok(Setting { key, value, origin }),
            Err(invalid) => {
                Err(Box::new(Problem::new(origin, invalid.message, invalid.hint).about(key.name, raw)))
            }
        }
    }
}

/// A valid configuration with the origins of its values.
#[derive(Debug, Clone)]
pub struct LoadedConfig {
    pub config: Config,
    /// One setting per key, in the order of [`KEYS`].
    pub settings: Vec<Setting>,
    /// Warnings about settings that are valid but probably unintended.
    pub warnings: Vec<Problem>,
    /// The configuration files, in the order in which they were read.
    pub files: Vec<PathBuf>,
}

impl LoadedConfig {
    /// Returns the path of the secret file, which may not exist. By default, it is beside the configuration file, or in
    /// the working directory if there is none.
    pub fn secret_file(&self) -> PathBuf {
        let dir = self.files.first().and_then(|file| file.parent()).unwrap_or(Path::new(""));
        let default = || dir.join("cluster.secret");
        self.config.secret_file.clone().unwrap_or_else(default)
    }

    /// Returns whether this is a single node that is named after its host only for lack of a file. A container gets
    /// another host name whenever it is created, so such a node keeps the name in its data directory.
    pub fn keeps_recorded_name(&self) -> bool {
        let is_from_host = |setting: &Setting| {
            setting.key.name == "node_id"
                && setting.origin == Origin::Default
                && setting.value == default_value(setting.key)
        };
        self.files.is_empty() && self.config.peers.is_empty() && self.settings.iter().any(is_from_host)
    }

    /// Returns the settings that the node's certificates depend on.
    pub fn tls_settings(&self) -> tls::Settings {
        let Config { addr, advertise_addr, tls_names, tls_cert_file, tls_key_file, transition, .. } =
            &self.config;
        let addresses = [Some(addr), advertise_addr.as_ref()].into_iter().flatten();
        let files = tls_cert_file.clone().zip(tls_key_file.clone());
        tls::Settings {
            secret_file: self.secret_file(),
            names: addresses.map(|address| &address.host).chain(tls_names).cloned().collect(),
            certificate: files.map(|(certificate, key)| tls::CertificateFiles { certificate, key }),
            transition: *transition,
        }
    }
}

/// Reads and validates all layers. If anything is invalid, returns all problems in the order of the layers.
pub fn load(sources: &Sources) -> Result<LoadedConfig, Vec<Problem>> {
    let mut problems = Vec::new();
    let mut layers = Layers::default();
    let mut complete = true;

    let file = match &sources.config {
        Some(path) => Some(path.clone()),
        None if sources.flags.has_legacy_flag() => None,
        // If the file exists but is unreadable, reading it below reports why.
        None => Some(sources.etc.clone()).filter(|path| path.symlink_metadata().is_ok()),
    };
    layers.push(defaults(file.is_some()));
    let mut files = Vec::new();
    if let Some(file) = file {
        let conf_d = file.parent().unwrap_or(Path::new("")).join("conf.d");
        files.push(file);
        files.extend(file::list(&conf_d, &mut problems));
    }
    for path in &files {
        let parsed = file::read(path, &mut problems);
        complete &= parsed.complete;
        layers.push(parsed.entries);
    }
    layers.push(env::read(&sources.env, &mut problems));
    layers.push(set_flags(&sources.flags.set, &mut problems));
    let flags = legacy_flags(&sources.flags, &layers, &mut problems);
    layers.push(flags);
    layers.push(name_from_host(&layers).into_iter().collect());

    let settings: Vec<Setting> = KEYS.iter().filter_map(|key| layers.find(key.name)).cloned().collect();
    let mut warnings = Vec::new();
    // If a file could not be parsed, keys may be missing, so the cross-key checks would report false problems.
    let config = match complete {
        true => {
            let Sources { host_name, memory_limit, .. } = sources;
            validation::check(&layers, host_name, *memory_limit, &mut problems, &mut warnings)
        }
        false => None,
    };
    match config {
        Some(config) if problems.is_empty() => Ok(LoadedConfig { config, settings, warnings, files }),
        _ => Err(problems),
    }
}

/// Returns the lowest layer. Without a configuration file, the defaults match the original Go version: the node is
/// called `node1` and stores its data in `./data`. With a file, they are suitable for a system service.
fn defaults(with_file: bool) -> Vec<Setting> {
    let value_of = |key: &Key| match (key.name, with_file) {
        ("node_id", false) => Value::Text("node1".to_string()),
        ("data_dir", false) => Value::Text("./data".to_string()),
        _ => default_value(key),
    };
    KEYS.iter().map(|key| Setting { key, value: value_of(key), origin: Origin::Default }).collect()
}

/// Returns the default of a system service for `node_id` if a variable or `--set` gives the data directory. Such a node
/// has no file only because automation or a container configures it, and all its peers would be called `node1`.
fn name_from_host(layers: &Layers) -> Option<Setting> {
    let is_deployed = match &layers.find("data_dir")?.origin {
        Origin::Env(_) => true,
        Origin::Flag(flag) => flag == "--set",
        Origin::Default | Origin::File { .. } => false,
    };
    let unset = layers.find("node_id").filter(|entry| is_deployed && entry.origin == Origin::Default)?;
    Some(Setting { key: unset.key, value: default_value(unset.key), origin: Origin::Default })
}

fn default_value(key: &Key) -> Value {
    let parsed = toml::de::DeValue::parse(key.default).ok();
    parsed
        .and_then(|value| accept(key.kind, &file::raw_value(value.get_ref())).ok())
        .expect("a test parses every default in the table")
}

/// Parses the `--set KEY=VALUE` flags.
fn set_flags(set: &[String], problems: &mut Vec<Problem>) -> Vec<Setting> {
    let parse = |argument: &String| set_flag(argument).map_err(|problem| problems.push(*problem)).ok();
    set.iter().filter_map(parse).collect()
}

fn set_flag(argument: &str) -> Result<Setting, Box<Problem>> {
    let origin = Origin::Flag("--set".to_string());
    let Some((name, text)) = argument.split_once('=') else {
        let hint = "use --set KEY=VALUE, such as --set storage.engine=sled";
        return Err(Problem::new(origin, format!("{argument:?} contains no '='"), hint).into());
    };
    let Some(key) = keys::find(name.trim()) else {
        let hint = match layers::suggest_key(name.trim()) {
            Some(key) => format!("did you mean {}?", key.name),
            None => "list all keys with: rushkv --generate config".to_string(),
        };
        return Err(Problem::new(origin, format!("unknown key {name:?}"), hint).into());
    };
    Setting::parse(key, &RawValue::Untyped(text.to_string()), origin)
}

/// Parses the legacy flags. `-addr` and `-port` each set one half of `addr`; the other half keeps its value from the
/// layers below.
fn legacy_flags(flags: &Flags, below: &Layers, problems: &mut Vec<Problem>) -> Vec<Setting> {
    let mut entries = Vec::new();
    let mut push = |flag: &str, name: &str, shown: &str, value: Result<Value, value::ValueError>| {
        let origin = Origin::Flag(flag.to_string());
        match (keys::find(name), value) {
            (Some(key), Ok(value)) => entries.push(Setting { key, value, origin }),
            (_, Err(invalid)) => problems
                .push(Problem::new(origin, invalid.message, invalid.hint).about(name, value::quote(shown))),
            (None, Ok(_)) => {}
        }
    };
    let untyped = |text: &str| RawValue::Untyped(text.to_string());
    if let Some(id) = &flags.id {
        // An empty `-id=` is most likely a mistake in a script, so it is invalid here. In a file, an empty `node_id`
        // selects the host name.
        push("-id", "node_id", id, accept(keys::Kind::Name, &untyped(id)));
    }
    if let Some(data) = &flags.data {
        push("-data", "data_dir", data, accept(keys::Kind::Dir, &untyped(data)));
    }
    let base = || match below.find("addr").map(|entry| &entry.value) {
        Some(Value::Text(text)) => value::addr(text),
        _ => value::addr("localhost"),
    };
    let host_flag = flags
        .addr
        .as_deref()
        .map(|text| (text, address::bare(text).and_then(address::split).map_err(ValueError::from)));
    let port_flag =
        flags.port.as_deref().map(|text| (text, address::parse_port(text.trim()).map_err(ValueError::from)));
    match (host_flag, port_flag) {
        (None, None) => {}
        (Some((shown, Err(invalid))), port) => {
            push("-addr", "addr", shown, Err(invalid));
            if let Some((shown, Err(invalid))) = port {
                push("-port", "addr", shown, Err(invalid));
            }
        }
        (_, Some((shown, Err(invalid)))) => push("-port", "addr", shown, Err(invalid)),
        (None, Some((shown, Ok(port)))) => {
            let addr = base().map(|base| HostPort { port, ..base });
            push("-port", "addr", shown, addr.map(|addr| Value::Text(addr.to_string())));
        }
        (Some((shown, Ok((host, inner)))), port) => {
            let port = port.and_then(|(_, port)| port.ok());
            let addr = match (inner, port) {
                (Some(inner), Some(port)) if inner != port => Err(ValueError {
                    message: format!("specifies port {inner}, but -port specifies {port}"),
                    hint: "specify the port only once".to_string(),
                }),
                (inner, port) => match inner.or(port) {
                    Some(port) => Ok(HostPort { host, port }),
                    None => base().map(|base| HostPort { host, port: base.port }),
                },
            };
            push("-addr", "addr", shown, addr.map(|addr| Value::Text(addr.to_string())));
        }
    }
    entries
}

impl Sources {
    /// Collects the sources for this process: its environment, its host name, its memory limit and the given flags.
    pub fn of_process(config: Option<PathBuf>, flags: Flags) -> Sources {
        Sources {
            config,
            etc: PathBuf::from(ETC_FILE),
            env: std::env::vars_os().collect(),
            flags,
            host_name: rustix::system::uname().nodename().to_string_lossy().into_owned(),
            memory_limit: crate::budget::memory::limit(),
        }
    }
}

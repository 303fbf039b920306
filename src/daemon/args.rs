//! The daemon's command line: the original flags, parsed like Go's `flag` package, and some new ones.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::Parser;
use clap::builder::{PathBufValueParser, TypedValueParser};

use crate::config::Flags;

fn path() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().try_map(|path| rushkv_protocol::input::check_path(&path).map(|()| path))
}

/// What `--generate` prints.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Generate {
    /// The man page.
    Man,
    /// Shell completions.
    Bash,
    Zsh,
    Fish,
    /// The packaged rushkv.toml: every key with its default.
    Config,
    /// The compiled protocol definition for `grpcurl -protoset`.
    Protoset,
}

#[derive(Debug, Clone, PartialEq, Eq, clap::Subcommand)]
pub enum Command {
    /// Recover a cluster that has permanently lost a majority of its disks
    #[command(subcommand, after_help = super::recover::HELP)]
    Recover(Recover),
    /// Save the intact records of a stopped node whose files are corrupted, as JSON lines
    #[command(after_help = super::salvage::HELP)]
    Salvage(Salvage),
}

#[derive(Debug, Clone, PartialEq, Eq, clap::Args)]
pub struct Salvage {
    /// The node's data directory
    #[arg(value_name = "DATA_DIR", value_parser = path())]
    pub dir: PathBuf,
    /// Save only these partitions [default: all that the node has]
    #[arg(long, value_name = "NUMBER,NUMBER", value_delimiter = ',', value_parser = parse_partition)]
    pub partition: Vec<u32>,
    /// Also save the values that a lost write may have replaced or deleted
    #[arg(long)]
    pub include_outdated: bool,
    /// Directory with room for a temporary copy of the data directory
    #[arg(long, value_name = "DIR", default_value = "/var/tmp", value_parser = path())]
    pub temp_dir: PathBuf,
}

/// The steps of a recovery, in this order.
#[derive(Debug, Clone, PartialEq, Eq, clap::Subcommand)]
pub enum Recover {
    /// Print a report about the data of a stopped node, as JSON, without changing it
    Inspect {
        /// The node's data directory
        #[arg(value_name = "DATA_DIR", value_parser = path())]
        dir: PathBuf,
        /// Directory with room for a temporary copy of the data directory
        #[arg(long, value_name = "DIR", default_value = "/var/tmp", value_parser = path())]
        temp_dir: PathBuf,
    },
    /// Print a recovery plan as JSON, without changing anything
    Plan {
        /// Output files of rushkv recover inspect, one for each node that still has its disk
        #[arg(value_name = "REPORT", required = true)]
        reports: Vec<PathBuf>,
        /// The other members, whose disks are permanently lost
        #[arg(long, value_name = "NODE,NODE", value_delimiter = ',')]
        lost: Vec<String>,
        /// The data directories are older copies, such as volume snapshots: recover even with a majority
        #[arg(long)]
        rolled_back: bool,
    },
    /// Back up the data directory of a stopped node, then apply a plan to it
    Apply {
        /// Output file of rushkv recover plan
        plan: PathBuf,
        /// The node's data directory
        #[arg(value_name = "DATA_DIR", value_parser = path())]
        dir: PathBuf,
        /// Backup directory to create [default: DATA_DIR.before-recovery]
        #[arg(long, value_name = "DIR", value_parser = path())]
        backup: Option<PathBuf>,
        /// Apply the plan; without this flag, only describe it
        #[arg(long)]
        yes: bool,
    },
}

const EXAMPLES: &str = "\
Examples:
  rushkv -id=node1 -addr=localhost -port=8080 -data=./data/node1
  rushkv -id=node2 -port=8081 -data=./data/node2 --set 'peers=[\"localhost:8080\"]'
  rushkv --config /etc/rushkv/rushkv.toml --check-config
  rushkv -port=9090 --set storage.engine=sled --print-config
  rushkv --generate config > rushkv.toml
  RUSHKV__LOG__LEVEL=debug rushkv -data=/tmp/try

Configuration sources, in ascending precedence: defaults, the configuration file, conf.d/*.toml
beside it in lexical order, RUSHKV__SECTION__KEY variables, flags. Without --config, the file is
/etc/rushkv/rushkv.toml, unless -id, -addr, -port or -data is set. Without a file, the node is
called node1 and stores its data in ./data. If a variable or --set gives data_dir, it is named after
its host.

A new node joins the cluster of the nodes in the setting peers. If there is none, it waits for
rushkvctl cluster init or cluster join. On a loopback address, it creates a cluster without waiting.

Signals: SIGTERM and SIGINT finish in-flight requests and stop the node; a second signal stops it
immediately. SIGHUP reloads the configuration.

Exit codes: 0 stopped by a signal, 1 failure, 2 invalid usage, 78 the configuration is invalid, or
does not fit the data directory or the cluster.";

/// RushKV server: one node of a distributed key-value store.
///
/// Flags can start with one dash or two.
#[derive(Debug, Clone, Parser)]
#[command(name = "rushkv", version, args_conflicts_with_subcommands = true, after_long_help = EXAMPLES, after_help = "Use --help for examples and exit codes.")]
pub struct Args {
    /// Name of this node [default: node1, or the host name if a file, a variable or --set gives data_dir]
    #[arg(long, value_name = "NAME")]
    id: Option<String>,

    /// Host name or IP address to listen on [default: localhost]
    #[arg(long, value_name = "HOST")]
    addr: Option<String>,

    /// gRPC port; 0 selects a free one [default: 8080]
    #[arg(long, value_name = "PORT")]
    port: Option<String>,

    /// Data directory [default: ./data, or /var/lib/rushkv with a config file]
    #[arg(long, value_name = "DIR")]
    data: Option<String>,

    /// Configuration file; the files in conf.d beside it are read after it
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,

    /// Set a configuration key, such as storage.engine=sled; can be repeated
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,

    /// Check the configuration and exit with 0 if it is valid, 78 if not
    #[arg(long)]
    pub check_config: bool,

    /// Print all configuration keys with their values and origins, and exit
    #[arg(long, conflicts_with = "check_config")]
    pub print_config: bool,

    #[command(subcommand)]
    pub command: Option<Command>,

    /// For packaging: print a man page, shell completions or the default configuration
    #[arg(long, value_name = "KIND", hide = true)]
    pub generate: Option<Generate>,
}

impl Args {
    /// Parses the arguments. The first one is the program's name.
    pub fn parse_from(argv: impl IntoIterator<Item = OsString>) -> Result<Args, clap::Error> {
        Args::try_parse_from(two_dashes(argv))
    }

    /// Returns the flags that set configuration keys.
    pub fn flags(&self) -> Flags {
        Flags {
            id: self.id.clone(),
            addr: self.addr.clone(),
            port: self.port.clone(),
            data: self.data.clone(),
            set: self.set.clone(),
        }
    }
}

/// Adds a second dash to flags that have a single dash and a name with more than one letter. Go treats `-port=1` and
/// `--port=1` alike, but clap parses the first as `-p` with a value. With two dashes, clap also reports an unknown flag
/// by its full name. Arguments after `--` are not changed.
fn two_dashes(argv: impl IntoIterator<Item = OsString>) -> Vec<OsString> {
    let mut ended = false;
    argv.into_iter()
        .map(|arg| {
            ended |= arg == "--";
            let name = arg.to_str().filter(|_| !ended).and_then(|text| text.strip_prefix('-'));
            let name = name.map(|rest| rest.split_once('=').map_or(rest, |(name, _)| name));
            match name {
                Some(name) if name.len() > 1 && !name.starts_with('-') => {
                    let mut long = OsString::from("-");
                    long.push(&arg);
                    long
                }
                _ => arg,
            }
        })
        .collect()
}

/// Accepts `3`, and also `p3`, as `rushkvctl` prints it.
fn parse_partition(text: &str) -> Result<u32, std::num::ParseIntError> {
    text.strip_prefix('p').unwrap_or(text).parse()
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    fn parse(line: &str) -> Result<Args, clap::Error> {
        Args::parse_from(["rushkv"].into_iter().chain(line.split_whitespace()).map(OsString::from))
    }

    #[test]
    fn parses_flags_like_go() {
        for line in [
            "-id=node1 -addr=localhost -port=8080 -data=./data/node1",
            "--id=node1 --addr=localhost --port=8080 --data=./data/node1",
            "-id node1 -addr localhost -port 8080 -data ./data/node1",
            "--id node1 -addr=localhost --port 8080 -data=./data/node1",
        ] {
            let flags = parse(line).expect(line).flags();
            assert_eq!(flags.id.as_deref(), Some("node1"), "{line}");
            assert_eq!(flags.addr.as_deref(), Some("localhost"), "{line}");
            assert_eq!(flags.port.as_deref(), Some("8080"), "{line}");
            assert_eq!(flags.data.as_deref(), Some("./data/node1"), "{line}");
            assert!(flags.has_legacy_flag(), "{line}");
        }
        let args = parse("-config=/x.toml -check-config -set zone=a -set zone=b").expect("valid flags");
        assert!(args.check_config);
        assert_eq!(args.flags().set, ["zone=a", "zone=b"]);
        assert!(!args.flags().has_legacy_flag());
        assert_eq!(parse("-id=").expect("empty").flags().id.as_deref(), Some(""));
    }

    #[test]
    fn rejects_unknown_and_conflicting_arguments() {
        for line in ["-prot=1", "serve", "-p 1", "--port", "-id=a -id=b", "--check-config --print-config"] {
            assert!(parse(line).is_err(), "{line}");
        }
        assert!(parse("-prot=1").expect_err("unknown").to_string().contains("--port"));
    }

    #[test]
    fn command_definition_is_valid() {
        Args::command().debug_assert();
    }
}

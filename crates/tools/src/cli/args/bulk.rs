//! The arguments of the commands that count, list, copy, import or export many keys.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args as ClapArgs;
use clap::builder::TypedValueParser as _;

use crate::terminal::text;

#[derive(Debug, Clone, PartialEq, ClapArgs)]
pub struct Count {
    /// Count the keys with this prefix [default: all keys]
    #[arg(value_name = "PREFIX", conflicts_with_all = ["prefix", "start", "end"])]
    pub positional: Option<OsString>,
    /// The same as PREFIX
    #[arg(long, value_name = "PREFIX", conflicts_with_all = ["start", "end"])]
    pub prefix: Option<OsString>,
    /// Start of the range, inclusive
    #[arg(long, value_name = "KEY")]
    pub start: Option<OsString>,
    /// End of the range, exclusive
    #[arg(long, value_name = "KEY")]
    pub end: Option<OsString>,
}

#[derive(Debug, Clone, PartialEq, ClapArgs)]
pub struct Ls {
    /// Only the keys with this prefix, such as app/ [default: all keys]
    #[arg(value_name = "PREFIX", conflicts_with = "prefix")]
    pub positional: Option<OsString>,
    /// The same as PREFIX
    #[arg(long, value_name = "PREFIX")]
    pub prefix: Option<OsString>,
    /// The text between the levels of a key
    #[arg(long, value_name = "TEXT", default_value = "/", allow_hyphen_values = true, value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub separator: String,
}

#[derive(Debug, Clone, PartialEq, ClapArgs)]
pub struct Du {
    #[command(flatten)]
    pub levels: Ls,
    /// Number of levels to show below PREFIX
    #[arg(long, short = 'd', value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(..=4096))]
    pub depth: u32,
}

#[derive(Debug, Clone, PartialEq, ClapArgs)]
pub struct CopyPrefix {
    /// The prefix of the keys to copy
    pub from: OsString,
    /// The prefix that replaces it in the copies
    pub to: OsString,
    /// Copy even if there are keys with the prefix TO; those with the same names are overwritten
    #[arg(long)]
    pub force: bool,
    #[command(flatten)]
    pub batches: Batches,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum ImportFormat {
    /// JSON lines, as export writes them
    Jsonl,
    /// The output of `etcdctl get -w json`; it is converted in a temporary file first
    Etcd,
}

#[derive(Debug, Clone, PartialEq, ClapArgs)]
pub struct Import {
    /// The file or pipe to read; `-` is stdin
    pub file: PathBuf,
    /// The format of the file
    #[arg(long, value_enum, ignore_case = true, default_value_t = ImportFormat::Jsonl)]
    pub format: ImportFormat,
    /// With --format etcd, leave out the keys that have a lease or are too large, instead of failing
    #[arg(long)]
    pub skip_unsupported: bool,
    /// With --format etcd, accept a file in which all values are empty, as after etcdctl get --keys-only
    #[arg(long)]
    pub allow_empty_values: bool,
    /// Continue an interrupted import of the same file
    #[arg(long)]
    pub resume: bool,
    /// Keep the times to live in the file, instead of subtracting the age of the export
    #[arg(long)]
    pub keep_ttl: bool,
    /// Put this prefix before each whole key; existing keys are overwritten
    #[arg(long, value_name = "PREFIX", value_parser = clap::builder::OsStringValueParser::new().try_map(prefix))]
    pub into: Option<bytes::Bytes>,
    #[command(flatten)]
    pub batches: Batches,
    /// Check the input and count its keys, but write nothing; needs no cluster
    #[arg(long, conflicts_with = "resume")]
    pub dry_run: bool,
}

/// An empty prefix is what a script passes for a variable that is not set.
fn prefix(text: OsString) -> Result<bytes::Bytes, &'static str> {
    if text.is_empty() {
        Err("the prefix is empty; set one, or omit the flag")
    } else if text.as_encoded_bytes().ends_with(b"*") {
        Err("this is a prefix, not a pattern; end it before the *")
    } else {
        Ok(crate::cli::bytes(text))
    }
}

// How an import or a copy writes.
#[derive(Debug, Clone, Copy, PartialEq, ClapArgs)]
pub struct Batches {
    /// Number of concurrent batches
    #[arg(long, value_name = "N", default_value_t = 8, value_parser = clap::value_parser!(u8).range(1..=64))]
    pub in_flight: u8,
    /// Number of keys per batch
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = clap::value_parser!(u16).range(1..=4096))]
    pub batch_keys: u16,
    /// How long to retry a failing batch
    #[arg(long, default_value = "60s", value_name = "TIME", value_parser = text::duration)]
    pub retry_for: Duration,
}

#[derive(Debug, Clone, PartialEq, ClapArgs)]
pub struct Export {
    /// The file to write; `-` is stdout
    #[arg(value_parser = text::path())]
    pub file: PathBuf,
    /// Export only keys with this prefix
    #[arg(long, value_name = "PREFIX")]
    pub prefix: Option<OsString>,
    /// Export the keys as they are at one instant, from a new snapshot; this is the default
    #[arg(long)]
    pub consistent: bool,
    /// Use a plain scan, which survives the failure of a node
    ///
    /// The keys are then from different moments. One that is renamed meanwhile can be missing, or occur under both names.
    #[arg(long, conflicts_with_all = ["consistent", "snapshot"])]
    pub no_snapshot: bool,
    /// Read from this snapshot, which the command snapshot has opened
    #[arg(long, value_name = "ID", conflicts_with = "consistent")]
    pub snapshot: Option<String>,
    /// Replace the file if it exists
    #[arg(long)]
    pub force: bool,
}

//! Defines the command line of rushkv-cli. Batches and the prompt accept the same commands; see
//! [`crate::cli::batch::line`].

mod bulk;

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args as ClapArgs, Parser, Subcommand, ValueEnum};

use crate::terminal;
use crate::terminal::{Common, text};
pub use bulk::{Batches, CopyPrefix, Count, Du, Export, Import, ImportFormat, Ls};
use rushkv_client::{Etag, Precondition};
use rushkv_protocol::{input, units};

/// See [`terminal::Synonyms`].
pub const SYNONYMS: &terminal::Synonyms = &[
    ("set", "put KEY VALUE, with --ttl TIME before the key for EX, and --if-absent for NX"),
    ("mset", "txn --then 'put KEY VALUE' --then 'put KEY VALUE'"),
    ("mget", "txn --then 'get KEY' --then 'get KEY'"),
    ("setex", "put --ttl TIME KEY VALUE"),
    ("setnx", "put --if-absent KEY VALUE"),
    ("expire", "touch KEY TIME"),
    ("keys", "scan --keys-only PREFIX, without *"),
    ("dbsize", "count"),
    ("cp", "copy FROM TO"),
    ("rm", "delete KEY"),
    ("incrby", "incr KEY N"),
    ("decr", "incr KEY -1"),
    ("cas", "put --if-match ETAG KEY VALUE; get -o json prints the ETag"),
    ("getex", "get --touch TIME KEY"),
    ("multi", "txn --then OPERATION --then OPERATION"),
    ("subscribe", "watch PREFIX"),
    ("EX", "put --ttl TIME KEY VALUE"),
    ("PX", "put --ttl TIME KEY VALUE"),
    ("NX", "put --if-absent KEY VALUE"),
    ("XX", "put --if-exists KEY VALUE"),
    ("MATCH", "scan PREFIX, without *"),
    ("--if-version", "--if-match ETAG; get -o json prints the ETag"),
];

const EXAMPLES: &str = r#"Examples:
  rushkv-cli put user:1 '{"name":"Alice","age":30}'
  rushkv-cli get user:1
  rushkv-cli put photo --value-file photo.jpg --if-absent
  rushkv-cli put session:1 Alice --ttl 30m
  rushkv-cli incr visits
  rushkv-cli txn --then 'incr accounts/alice -10' --then 'incr accounts/bob 10'
  rushkv-cli watch app/ -o json
  rushkv-cli lock report -- ./write-report.sh
  rushkv-cli scan --prefix user: --limit 10 -o json
  rushkv-cli scan --prefix user: --keys-only --print0 | xargs -0 -n1 rushkv-cli get --
  rushkv-cli ls app/
  rushkv-cli du --depth 2
  rushkv-cli copy app/prod/ app/test/
  rushkv-cli delete --prefix user:
  rushkv-cli export --prefix user: users.jsonl
  rushkv-cli import users.jsonl --resume
  rushkv-cli -server=localhost:8080 -batch -commands="put k 1; get k; exists other"
  rushkv-cli -batch --in-flight 256 < commands.txt
  rushkv-cli                       # opens a prompt; enter help to list its commands

Long flags may start with a single dash, as in Go programs.

In a batch, `;` separates commands, except inside balanced double quotes. Commands accept the same
flags as on the command line. The value of a put is the rest of the command, including quotes, so
write flags before the key. Quote a key that contains spaces: get "my key". Write -- before a key
that starts with a dash: get -- -key. A line that starts with # is a comment. The exit code is that
of the first command that failed. A line break separates commands like `;`."#;

const TXN_EXAMPLES: &str = r"Conditions:
  KEY exists               KEY version N            KEY mod-revision N
  KEY absent               KEY etag ETAG            KEY create-revision N
  KEY value TEXT           PREFIX empty             PREFIX unchanged COUNT REVISION

  A touch breaks no condition. For unchanged, use the number of records in an earlier
  txn -o json with a scan, and the highest mod_revision among them.

Example:
  rushkv-cli txn --if 'app/{u1}/plan value free' \
      --then 'put app/{u1}/plan pro' --then 'incr app/{u1}/credits 100' --else 'get app/{u1}/plan'";

const SNAPSHOT_EXAMPLES: &str = r"Example:
  id=$(rushkv-cli snapshot --prefix account/ --prefix total)
  rushkv-cli scan account/ --snapshot $id
  rushkv-cli get total --snapshot $id
  rushkv-cli snapshot --close $id";

const CREDENTIALS_EXAMPLES: &str = r#"Example:
  eval "$(rushkv-cli credentials ~/.rushkv)"
  curl -K ~/.rushkv/curlrc "https://${RUSHKV_SERVER%%,*}/v1/value?key=app/greeting""#;

/// Read and write data in a RushKV cluster; import, export and benchmark it
#[derive(Debug, Clone, Parser)]
#[command(name = "rushkv-cli", version, max_term_width = 100, after_long_help = format!("{}\n\n{}", EXAMPLES, terminal::fault::exit_code_help()))]
#[command(after_help = "Use --help for details, examples and exit codes.")]
pub struct Args {
    #[command(flatten)]
    pub common: Common,

    /// Run the commands in --commands or, without it, those on stdin
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false", hide_default_value = true, hide_possible_values = true, value_name = "BOOL", value_parser = units::switch, action = clap::ArgAction::Set)]
    pub batch: bool,

    /// Commands to run, separated by `;`
    #[arg(long, value_name = "LINE", allow_hyphen_values = true)]
    pub commands: Option<String>,

    /// Run up to N single-key commands of a batch concurrently, in any order
    ///
    /// The output keeps the order of the commands. Any other command runs alone, after all commands before it.
    #[arg(long = "in-flight", value_name = "N", value_parser = clap::value_parser!(u16).range(1..=4096))]
    pub in_flight: Option<u16>,

    /// Stop a batch at the first command whose exit code is not 0, and print its position
    #[arg(long, conflicts_with = "in_flight")]
    pub stop_on_error: bool,

    #[command(subcommand)]
    pub command: Option<Command>,
}

#[derive(Debug, Clone, PartialEq, Subcommand)]
pub enum Command {
    /// Set the value of a key
    Put(Put),
    /// Print the value of a key; exits with 3 if the key does not exist
    Get(Get),
    /// Delete a key, or all keys with a prefix; exits with 3 if there is no such key
    ///
    /// With --prefix, the cluster deletes the keys in small steps. Keys that are written after the
    /// command has begun are kept, and the exit code is then 4. A touch does not count as a write. If
    /// the deletion is interrupted, the command prints how to resume it.
    #[command(visible_alias = "del")]
    Delete(Delete),
    /// Check whether a key exists: exits with 0 (yes), 3 (no) or another code (error)
    Exists(Exists),
    /// Set the time to live of a key; exits with 3 if the key does not exist
    Touch(Touch),
    /// Print the time until a key expires, or none; exits with 3 if the key does not exist
    Ttl(Ttl),
    /// Add a number to the value of a key, and print the sum; a missing key counts as 0
    #[command(alias = "add")]
    Incr(Incr),
    /// Remove the time to live of a key; exits with 3 if the key does not exist
    Persist(Persist),
    /// Run several operations, all or none; exits with 4 if a condition does not hold
    ///
    /// Up to 128 keys can be anywhere; keys with the same tag in braces, such as app/{bank}/alice, count as one.
    /// Operations are put, get, delete, touch, persist, incr and scan, written as in a batch.
    /// If one of them fails, none has an effect, and the exit code is 1.
    ///
    /// Prints one line for each operation, and for each record of a scan. The line for a missing key is empty. Values are
    /// escaped as by scan; -o json prints them exactly.
    #[command(after_help = TXN_EXAMPLES)]
    Txn(Txn),
    /// Keep keys readable as they are now, and print an id for get, scan and export
    ///
    /// A snapshot is no backup. It ends after 30 s without a read, if too many of its keys are overwritten, or if a node stops. Reads then
    /// exit with 5, and never print newer data.
    #[command(after_help = SNAPSHOT_EXAMPLES)]
    Snapshot(Snapshot),
    /// Print the present records, and then each change
    ///
    /// Each line starts with put, delete, expire or touch, followed by the key and the value, or is one of these words.
    /// synced: the lines so far are complete. stale: the cluster can't be reached; the watch continues, and prints synced
    /// once it has caught up. reset: changes were missed; forget all records, because the present ones follow.
    ///
    /// Runs until it is interrupted. Exits with 5 if the cluster can't be reached at the start.
    Watch(Watch),
    /// Run a command while holding a lock
    ///
    /// Waits in line until the lock is free, and exits with the exit code of the command. The lock is a key with this
    /// name. $RUSHKV_FENCING_TOKEN contains the fencing token for the command.
    ///
    /// If the lock can't be renewed, the command receives SIGTERM when a third of --ttl is left, and SIGKILL shortly
    /// before the end. It is ended in the same way if someone deletes the key. The exit code is then 5.
    ///
    /// These signals, and those that this program receives, reach all processes that the command has started. If they
    /// outlive the command, they receive SIGTERM, and SIGKILL after --ttl. Ctrl-Z has no effect while the lock is held.
    Lock(Lock),
    /// List keys and values in key order
    Scan(Scan),
    /// Print the number of keys with a prefix, or in a range
    ///
    /// With -o json, also prints the size of these keys and their values.
    Count(Count),
    /// List one level of keys, like a directory
    ///
    /// All keys that have a further separator after PREFIX appear as one line, which ends with that separator. Pass such a
    /// line to ls to see the next level.
    Ls(Ls),
    /// Show the number of keys and their size for each prefix
    ///
    /// Each line includes the longer prefixes that start with it, and the last line is the total. The size is that of the keys
    /// and their values, as for quotas. It is not the space on disk.
    Du(Du),
    /// Copy all keys with one prefix to another prefix
    ///
    /// Copies the keys as they were at one instant, with their times to live. They pass through a temporary file in $TMPDIR.
    /// The copies appear batch by batch.
    #[command(
        after_help = "Example:\n  rushkv-cli copy app/prod/ app/test/    # app/prod/color becomes app/test/color"
    )]
    Copy(CopyPrefix),
    /// List the nodes of the cluster
    Cluster,
    /// Show the cluster's number of keys, disk usage and problems
    Stats,
    /// Measure the throughput and latency of puts, gets, batches and scans
    ///
    /// Each client sends its next call when the previous one has completed. Keys consist of PREFIX and a number, and
    /// are deleted at the end. The formats table and json include a histogram of the latencies.
    #[command(visible_alias = "benchmark")]
    Bench(Bench),
    /// Import keys and values from a file
    ///
    /// Reads JSON lines: {"key":"k","value":"v"}. Keys and values that are not UTF-8 are in "key_base64" and
    /// "value_base64". A key with "ttl_ms" expires after this time. Any other field is an error. If a key occurs twice,
    /// the last value is kept.
    ///
    /// The import fails if a line is invalid, or if an export is incomplete or was changed. A file is checked before anything
    /// is written. A pipe is written as it arrives, and the command says how far it got. The age of an export is subtracted from each time to live.
    ///
    /// Failed batches are retried, even if their outcome is unknown, because writing the same value twice changes only
    /// the version of the key. A retry may overwrite newer values from other clients, so do not import keys that others
    /// write at the same time.
    ///
    /// The progress is saved in FILE.progress, so that --resume can continue an interrupted import. That file is
    /// deleted at the end.
    Import(Import),
    /// Export keys and values to a file
    ///
    /// Writes JSON lines in key order, in the format that import reads. The file contains the keys as they were at
    /// one instant, from a snapshot. If that snapshot ends, for example because a node stops, the export fails. If a key
    /// expires, the file contains its remaining time. The first line contains the time of the export, and the last one the
    /// number of keys and a checksum.
    ///
    /// The data is written to a new file that only you can read, which is renamed to FILE when it is complete. If the
    /// export fails, FILE is unchanged. A killed export leaves a file FILE.*.partial behind.
    Export(Export),
    /// Write the files that curl or Node.js need to connect, from $RUSHKV_URL
    ///
    /// Checks the URL, and writes ca.pem, token and curlrc, which only you can read. Prints the variables RUSHKV_SERVER,
    /// RUSHKV_CA_FILE and RUSHKV_TOKEN_FILE for a shell.
    #[command(after_help = CREDENTIALS_EXAMPLES)]
    Credentials(Credentials),
}

impl Command {
    /// Returns whether the command only reads or writes one key. A batch can run such commands concurrently.
    pub fn has_one_key(&self) -> bool {
        use Command::*;
        match self {
            Put(_) | Get(_) | Exists(_) | Touch(_) | Ttl(_) | Incr(_) | Persist(_) => true,
            Delete(delete) => delete.prefix.is_none(),
            Txn(_) | Snapshot(_) | Watch(_) | Lock(_) | Scan(_) | Count(_) | Ls(_) | Du(_) | Copy(_)
            | Cluster | Stats | Bench(_) | Import(_) | Export(_) | Credentials(_) => false,
        }
    }

    /// Returns whether an interrupted command may have changed keys.
    pub fn may_write(&self) -> bool {
        use Command::*;
        match self {
            Put(_) | Delete(_) | Touch(_) | Incr(_) | Persist(_) | Txn(_) | Lock(_) | Bench(_)
            | Import(_) | Copy(_) => true,
            Get(get) => get.touch.is_some(),
            Exists(_) | Ttl(_) | Snapshot(_) | Watch(_) | Scan(_) | Count(_) | Ls(_) | Du(_) | Cluster
            | Stats | Export(_) | Credentials(_) => false,
        }
    }

    /// Returns whether the command reads a value or records from stdin.
    pub fn reads_stdin(&self) -> bool {
        match self {
            Command::Put(put) => put.value_file.as_deref().is_some_and(input::is_stdin),
            Command::Import(import) => input::is_stdin(&import.file),
            _ => false,
        }
    }
}

#[derive(Debug, Clone, PartialEq, ClapArgs)]
pub struct Put {
    /// The key
    pub key: OsString,
    /// The value; `-` reads it from stdin
    #[arg(required_unless_present_any = ["text", "value_file"], allow_hyphen_values = true)]
    pub value: Option<OsString>,
    /// The value as a flag; in a batch, use it for values that are empty or start or end with spaces
    #[arg(long = "value", value_name = "TEXT", conflicts_with = "value", allow_hyphen_values = true)]
    pub text: Option<OsString>,
    /// Read the value from a file; `-` is stdin
    #[arg(long, value_name = "FILE", conflicts_with_all = ["value", "text"])]
    pub value_file: Option<PathBuf>,
    /// Time until the key expires: 500ms, 30s, 12h, 90d [default: never]
    #[arg(long, value_name = "TIME", value_parser = text::duration)]
    pub ttl: Option<Duration>,
    /// Keep the time at which the key expires; a new key does not expire
    #[arg(long, conflicts_with = "ttl")]
    pub keep_ttl: bool,
    #[command(flatten)]
    pub condition: OnlyIf,
    /// Whether the command comes from a batch or the prompt. If so, the value `-` does not mean stdin.
    #[arg(skip)]
    pub raw: bool,
}

// The precondition of a write. clap would take a doc comment for the description of each command.
#[derive(Debug, Clone, Copy, Default, PartialEq, ClapArgs)]
#[group(multiple = false)]
pub struct OnlyIf {
    /// Only if the key still has this ETag; reads and writes print it with -o json
    #[arg(long, value_name = "ETAG")]
    pub if_match: Option<Etag>,
    /// Only if the key exists
    #[arg(long)]
    pub if_exists: bool,
    /// Only if the key does not exist
    #[arg(long)]
    pub if_absent: bool,
}

impl OnlyIf {
    pub fn precondition(self) -> Precondition {
        match self {
            OnlyIf { if_match: Some(etag), .. } => Precondition::Etag(etag),
            OnlyIf { if_exists: true, .. } => Precondition::Exists,
            OnlyIf { if_absent: true, .. } => Precondition::Absent,
            _ => Precondition::None,
        }
    }
}

#[derive(Debug, Clone, PartialEq, ClapArgs)]
pub struct Get {
    /// The key
    pub key: OsString,
    /// Read from any replica, without a majority; the data may be out of date
    #[arg(long)]
    pub stale: bool,
    /// Also set the time until the key expires: 500ms, 30s, 12h, 90d
    #[arg(long, value_name = "TIME", value_parser = text::duration, conflicts_with = "stale")]
    pub touch: Option<Duration>,
    /// Read from this snapshot, which the command snapshot has opened
    #[arg(long, value_name = "ID", conflicts_with_all = ["stale", "touch"])]
    pub snapshot: Option<String>,
}

#[derive(Debug, Clone, PartialEq, ClapArgs)]
pub struct Delete {
    /// The key
    #[arg(required_unless_present_any = ["prefix", "resume"])]
    pub key: Option<OsString>,
    #[command(flatten)]
    pub condition: OnlyIf,
    /// Delete all keys with this prefix, and print their number
    #[arg(long, value_name = "PREFIX", conflicts_with_all = ["key", "OnlyIf"])]
    pub prefix: Option<OsString>,
    /// Delete a prefix without confirmation; required in batches and without a terminal
    #[arg(long)]
    pub yes: bool,
    /// Continue an interrupted deletion of the prefix with the token that it printed; needs no confirmation
    #[arg(long, value_name = "TOKEN", requires = "prefix", conflicts_with = "key", value_parser = super::commands::prefix_deletion::parse_token)]
    pub resume: Option<bytes::Bytes>,
}

#[derive(Debug, Clone, PartialEq, ClapArgs)]
pub struct Exists {
    /// The key
    pub key: OsString,
}

#[derive(Debug, Clone, PartialEq, ClapArgs)]
pub struct Touch {
    /// The key
    pub key: OsString,
    /// Time until the key expires: 500ms, 30s, 12h, 90d
    #[arg(value_name = "TIME", value_parser = text::duration)]
    pub ttl: Duration,
    #[command(flatten)]
    pub condition: OnlyIf,
}

#[derive(Debug, Clone, PartialEq, ClapArgs)]
pub struct Persist {
    /// The key
    pub key: OsString,
    #[command(flatten)]
    pub condition: OnlyIf,
}

#[derive(Debug, Clone, PartialEq, ClapArgs)]
pub struct Ttl {
    /// The key
    pub key: OsString,
}

#[derive(Debug, Clone, PartialEq, ClapArgs)]
pub struct Incr {
    /// The key
    pub key: OsString,
    /// The number to add, which can be negative
    #[arg(value_name = "N", default_value_t = 1, allow_negative_numbers = true)]
    pub delta: i64,
    /// Time until the key expires if this command creates it: 500ms, 30s, 12h, 90d [default: never]
    #[arg(long, value_name = "TIME", value_parser = text::duration)]
    pub ttl: Option<Duration>,
    #[command(flatten)]
    pub condition: OnlyIf,
}

#[derive(Debug, Clone, PartialEq, ClapArgs)]
pub struct Txn {
    /// A condition; can be repeated
    #[arg(long = "if", value_name = "CONDITION")]
    pub conditions: Vec<String>,
    /// An operation to run if all conditions hold; can be repeated
    #[arg(long, value_name = "OPERATION")]
    pub then: Vec<String>,
    /// An operation to run if a condition does not hold; can be repeated
    #[arg(long = "else", value_name = "OPERATION", requires = "conditions")]
    pub otherwise: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, ClapArgs)]
pub struct Watch {
    /// Watch the keys with this prefix [default: all keys]
    #[arg(value_name = "PREFIX", conflicts_with_all = ["prefix", "key", "start", "end"])]
    pub positional: Option<OsString>,
    /// The same as PREFIX
    #[arg(long, value_name = "PREFIX", conflicts_with_all = ["key", "start", "end"])]
    pub prefix: Option<OsString>,
    /// Watch only this key
    #[arg(long, conflicts_with_all = ["start", "end"])]
    pub key: Option<OsString>,
    /// Start of the range, inclusive
    #[arg(long, value_name = "KEY")]
    pub start: Option<OsString>,
    /// End of the range, exclusive
    #[arg(long, value_name = "KEY")]
    pub end: Option<OsString>,
    /// Omit the present records, also after a reset
    #[arg(long)]
    pub changes_only: bool,
    /// Omit the values
    #[arg(long)]
    pub keys_only: bool,
    /// Also print changes of a time to live
    #[arg(long)]
    pub touches: bool,
    /// Continue from the position in this file, if it exists, and keep it current
    ///
    /// The position is saved after each output. If the process is killed in between, these changes are printed again,
    /// or the watch starts with a reset.
    #[arg(long, value_name = "FILE", value_parser = text::path())]
    pub position_file: Option<PathBuf>,
    /// Exit after this many records and changes; with --position-file, at the next position after them
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub limit: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, ClapArgs)]
pub struct Lock {
    /// The name of the lock
    pub name: OsString,
    /// The command to run, with its arguments
    #[arg(value_name = "COMMAND", required = true, last = true)]
    pub command: Vec<OsString>,
    /// How long the lock is held if it can't be renewed
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = text::duration)]
    pub ttl: Duration,
    /// Value of the key while the lock is held, such as the address of a leader [default: HOST:PID:ID]
    #[arg(long, value_name = "TEXT")]
    pub value: Option<OsString>,
    /// Maximum time to wait for the lock, or for the cluster: 0, 30s, 12h [default: no limit]
    #[arg(long, value_name = "TIME", value_parser = text::period)]
    pub wait: Option<Duration>,
}

#[derive(Debug, Clone, Default, PartialEq, ClapArgs)]
pub struct Scan {
    /// List only keys with this prefix; the same as --prefix
    #[arg(value_name = "PREFIX", conflicts_with_all = ["prefix", "start", "end"])]
    pub positional: Option<OsString>,
    /// List only keys with this prefix
    #[arg(long, value_name = "PREFIX", conflicts_with_all = ["start", "end"])]
    pub prefix: Option<OsString>,
    /// Start of the range, inclusive
    #[arg(long, value_name = "KEY")]
    pub start: Option<OsString>,
    /// End of the range, exclusive
    #[arg(long, value_name = "KEY")]
    pub end: Option<OsString>,
    /// Maximum number of records
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub limit: Option<u64>,
    /// Print only the keys
    #[arg(long)]
    pub keys_only: bool,
    /// Print raw bytes, and a NUL byte after each key and value, for xargs -0
    #[arg(long)]
    pub print0: bool,
    /// List the keys in reverse order
    #[arg(long)]
    pub reverse: bool,
    /// Read from any replica, without a majority; the data may be out of date
    #[arg(long)]
    pub stale: bool,
    /// Read from this snapshot, which the command snapshot has opened
    #[arg(long, value_name = "ID", conflicts_with = "stale")]
    pub snapshot: Option<String>,
}

#[derive(Debug, Clone, PartialEq, ClapArgs)]
pub struct Snapshot {
    /// Only serves to explain the error, because `snapshot save FILE` makes a backup in etcd.
    #[arg(hide = true)]
    pub words: Vec<OsString>,
    /// Include the keys with this prefix; can be repeated [default: all keys]
    #[arg(long = "prefix", value_name = "PREFIX")]
    pub prefixes: Vec<OsString>,
    /// Close this snapshot instead, unless it has ended
    #[arg(long, value_name = "ID", conflicts_with = "prefixes")]
    pub close: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Workload {
    Put,
    /// Linearizable reads
    Get,
    /// Puts and gets; see --read-percent
    Mixed,
    /// Batches of --records puts
    Batch,
    /// Scans of --records consecutive records
    Scan,
}

#[derive(Debug, Clone, PartialEq, ClapArgs)]
pub struct Bench {
    #[arg(value_enum, default_value = "mixed")]
    pub workload: Workload,
    /// Number of concurrent clients
    #[arg(long, short = 'c', default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=4096))]
    pub clients: u32,
    /// Size of each value: 128, 4k
    #[arg(long, default_value = "128", value_name = "BYTES", value_parser = value_size)]
    pub value_size: u64,
    /// Number of different keys, limited by --count [default: 100000, or 10 with --check]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=1_000_000_000))]
    pub keys: Option<u64>,
    /// Percentage of gets in mixed workloads and in single-key calls of --check [default: 50]
    #[arg(long, value_parser = clap::value_parser!(u8).range(0..=100))]
    pub read_percent: Option<u8>,
    /// Number of records per batch or scan [default: 128 per batch, 100 per scan]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=4096))]
    pub records: Option<u64>,
    /// Select the keys of puts and gets with a Zipfian distribution (0.99) instead of uniformly
    #[arg(long, conflicts_with = "check")]
    pub zipf: bool,
    /// Duration of the measurement
    #[arg(long, short = 'd', default_value = "10s", value_name = "TIME", value_parser = text::duration)]
    pub duration: Duration,
    /// Stop after this many calls, even before the end of --duration
    #[arg(long, short = 'n', value_parser = clap::value_parser!(u64).range(1..))]
    pub count: Option<u64>,
    /// Check that all responses are linearizable; exits with 7 if not
    ///
    /// Sends puts, gets, deletes, conditional writes, batches, scans and transactions to a few keys, watches the transactions,
    /// and checks afterwards whether a store without failures could have returned the same responses. Run it while you
    /// kill nodes and interrupt their connections.
    #[arg(long)]
    pub check: bool,
    /// With --check: let every fourth client use the HTTP API, without TLS
    #[arg(long, requires = "check")]
    pub http: bool,
    /// Number of connections to each server
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u8).range(1..=64))]
    pub connections: u8,
    /// Prefix of all keys
    #[arg(long, default_value = "bench:")]
    pub prefix: String,
    /// Keep the keys instead of deleting them at the end
    #[arg(long)]
    pub keep: bool,
    /// Run even if keys with the prefix exist
    ///
    /// Existing keys with the same numbers are overwritten, and deleted unless --keep is set. Other keys are not
    /// changed.
    #[arg(long)]
    pub reuse: bool,
}

fn value_size(text: &str) -> Result<u64, String> {
    let bytes = units::size(text).map_err(|invalid| invalid.to_string())?;
    let limit = rushkv_protocol::limits::VALUE_BYTES_MAX as u64;
    if bytes > limit {
        return Err(format!("value size is {bytes} bytes; the limit is {limit}"));
    }
    Ok(bytes)
}

#[derive(Debug, Clone, PartialEq, ClapArgs)]
pub struct Credentials {
    /// The directory for the files; it is created if necessary
    #[arg(value_parser = text::path())]
    pub dir: PathBuf,
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory as _;

    #[test]
    fn definitions_are_valid() {
        Args::command().debug_assert();
    }

    fn help(words: &[&str]) -> String {
        let error = Args::command().term_width(100).try_get_matches_from(words).unwrap_err();
        error.to_string()
    }

    #[test]
    fn help_matches_the_snapshots() {
        insta::assert_snapshot!("help", help(&["rushkv-cli", "--help"]));
        for command in [
            "put", "get", "delete", "exists", "touch", "ttl", "incr", "lock", "scan", "bench", "import",
            "export",
        ] {
            insta::assert_snapshot!(format!("help_{command}"), help(&["rushkv-cli", command, "--help"]));
        }
    }
}

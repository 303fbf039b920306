//! Defines the command lines of `rushkvctl backup` and `rushkvctl restore`.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use rushkv_protocol::{shell, units};

use crate::terminal::text;

pub const BACKUP_EXAMPLES: &str = "Examples:
  rushkvctl backup generate-key /etc/rushkv/backup.key
  rushkvctl backup create /mnt/backups/rushkv
  rushkvctl backup run s3://backups/rushkv --keep 7d
  rushkvctl backup list s3://backups/rushkv
  rushkvctl backup history s3://backups/rushkv --prefix orders/ --from 2h
  rushkvctl backup history s3://backups/rushkv --key config/limits
  rushkvctl backup verify s3://backups/rushkv && echo intact

create, run and prune need the rule `backup`, which reads all data; forget needs `admin`. The others need no cluster.
S3 uses AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and AWS_ENDPOINT_URL.
A backup contains neither its key nor the cluster secret. Keep copies of both in another place.";

pub const RESTORE_EXAMPLES: &str = "Examples:
  rushkvctl restore s3://backups/rushkv
  rushkvctl restore s3://backups/rushkv --at 2026-12-24T18:00:00Z --dry-run
  rushkvctl restore s3://backups/rushkv --at 10m --prefix orders/
  rushkvctl restore s3://backups/rushkv --prefix orders/ --undo 20m..10m --only deletes
  rushkvctl restore s3://backups/rushkv --follow
  rushkvctl restore s3://backups/rushkv --promote

Without --prefix, the cluster must have no keys, and you need the rules `admin` and `write *`.
With it, you need `read` and `write` for that prefix. If a restore, an undo or a promotion is interrupted, run it again.";

#[derive(Debug, Clone, PartialEq, clap::Subcommand)]
pub enum Command {
    /// Create the key that encrypts and authenticates backups
    GenerateKey {
        /// The file to create; the other commands use /etc/rushkv/backup.key if it exists
        #[arg(value_parser = text::path())]
        file: PathBuf,
    },
    /// Save the whole cluster as of one instant, while it serves
    Create(Create),
    /// Back up continuously, and remove old backups
    Run(Run),
    /// List the backups in a target, and the gaps between them
    List(Place),
    /// Show what a restore would bring back
    Show(PointInTime),
    /// Show the values that a key has had, or what was put, deleted and expired below a prefix
    History(History),
    /// Read all backups, and compare them with the hashes that the cluster computed
    Verify(Place),
    /// Remove old and incomplete backups, but never the newest intact one
    Prune(Prune),
    /// Stop expecting backups in a target that you no longer use; its files stay
    Forget {
        /// The id of the target, from the problem BACKUP_OVERDUE
        #[arg(value_name = "ID", value_parser = target_id)]
        target: u32,
    },
}

fn target_id(text: &str) -> Result<u32, String> {
    let id = u32::from_str_radix(text, 16).ok().filter(|_| text.len() == 8);
    id.ok_or_else(|| "expected 8 hexadecimal digits, as rushkvctl cluster health shows them".into())
}

#[derive(Debug, Clone, Default, PartialEq, clap::Args)]
pub struct Place {
    /// A directory, or s3://BUCKET/PREFIX
    #[arg(value_name = "URL")]
    pub target: String,
    #[command(flatten)]
    pub key: KeyArgs,
}

impl Place {
    /// Returns the words for a command that a hint suggests.
    pub fn as_typed(&self) -> String {
        let key = self.key.key_file.iter().map(|file| format!(" --key-file {}", shell::path(file)));
        let flags = key.chain(self.key.no_key.then(|| " --no-key".into()));
        std::iter::once(shell::path(&self.target)).chain(flags).collect()
    }
}

#[derive(Debug, Clone, PartialEq, clap::Args)]
#[command(group(clap::ArgGroup::new("selection").required(true)))]
pub struct History {
    #[command(flatten)]
    pub place: Place,
    /// List the values of this key
    #[arg(long = "key", id = "wanted_key", value_name = "KEY", group = "selection")]
    pub key: Option<OsString>,
    /// Count the changes of the keys with this prefix between each two points; '' stands for all keys
    #[arg(long, group = "selection")]
    pub prefix: Option<OsString>,
    /// List the single changes below the prefix instead
    #[arg(long, conflicts_with = "wanted_key")]
    pub keys: bool,
    /// Start at this time: 2026-12-24T18:00:00Z, or 10m for ten minutes ago [default: the oldest point]
    #[arg(long, value_name = "TIME", value_parser = text::past)]
    pub from: Option<u64>,
    /// End at this time [default: the newest point]
    #[arg(long, value_name = "TIME", value_parser = text::past)]
    pub to: Option<u64>,
    /// List at most this many changes, the newest ones, and at most 16 MiB
    #[arg(long, value_name = "COUNT", default_value = "100", value_parser = clap::builder::RangedU64ValueParser::<usize>::new().range(1..))]
    pub limit: usize,
}

#[derive(Debug, Clone, Default, PartialEq, clap::Args)]
pub struct KeyArgs {
    /// The backup key [default: $RUSHKV_BACKUP_KEY_FILE, or /etc/rushkv/backup.key if it exists]
    #[arg(long, value_name = "FILE")]
    pub key_file: Option<PathBuf>,
    /// Use no key, even on a secured cluster: whoever has access to the target can read and forge backups
    #[arg(long, conflicts_with = "key_file")]
    pub no_key: bool,
}

#[derive(Debug, Clone, PartialEq, clap::Args)]
pub struct Create {
    #[command(flatten)]
    pub source: Source,
    /// Make this the target of this cluster, which was restored or recovered, and lock the old cluster out
    #[arg(long)]
    pub take_over: bool,
    /// Make a backup although the earlier ones at this URL are gone; check first that the target is mounted
    #[arg(long)]
    pub start_over: bool,
}

#[derive(Debug, Clone, PartialEq, clap::Args)]
pub struct Prune {
    #[command(flatten)]
    pub place: Place,
    /// Keep all points up to this long before the newest one: 12h, 7d
    #[arg(long, value_name = "TIME", value_parser = text::with_unit)]
    pub keep: Duration,
    /// Only list the backups that would be removed
    #[arg(long)]
    pub dry_run: bool,
    /// Don't ask before removing more than half of the backups
    #[arg(long, short = 'y')]
    pub yes: bool,
}

#[derive(Debug, Clone, PartialEq, clap::Args)]
pub struct Source {
    #[command(flatten)]
    pub place: Place,
    /// Copy at most this many bytes per second, apart from new writes: 10MiB [default: unlimited]
    #[arg(long, value_name = "SIZE", value_parser = rate)]
    pub rate: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, clap::Args)]
pub struct Run {
    #[command(flatten)]
    pub source: Source,
    /// Keep all points that are younger than this
    ///
    /// It must be at least 1h, or at least --full-every. For each new full backup, at most two old ones are removed. To remove
    /// more, use backup prune.
    #[arg(long, value_name = "TIME", default_value = "7d", value_parser = text::with_unit)]
    pub keep: Duration,
    /// Start a new full backup after this time
    #[arg(long, value_name = "TIME", default_value = "1d", value_parser = text::with_unit)]
    pub full_every: Duration,
    /// Add a restorable point after this time, from 2s to 10m
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = interval)]
    pub point_every: Duration,
}

#[derive(Debug, Clone, Default, PartialEq, clap::Args)]
pub struct PointInTime {
    #[command(flatten)]
    pub place: Place,
    /// Use the last point up to this time: 2026-12-24T18:00:00Z, or 10m for ten minutes ago [default: the newest]
    #[arg(long, value_name = "TIME", value_parser = text::past)]
    pub at: Option<u64>,
    /// Use only the points of this backup
    #[arg(long, value_name = "NAME")]
    pub backup: Option<String>,
}

#[derive(Debug, Clone, PartialEq, clap::Args)]
pub struct Restore {
    #[command(flatten)]
    pub point: PointInTime,
    /// Verify the backup and show the result, but change nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Give each key the time to live that it had in the backup, even if that has run out since
    #[arg(long)]
    pub keep_ttl: bool,
    /// Continue if users of the backup exist already with other tokens; their old tokens then stay invalid
    #[arg(long, conflicts_with = "prefix")]
    pub keep_users: bool,
    /// Leave out damaged files, say which keys may be missing or outdated, and exit with 9
    #[arg(long)]
    pub salvage: bool,
    /// Discard an unfinished restore instead of resuming it
    #[arg(long, conflicts_with = "prefix")]
    pub replace: bool,
    /// Continue although the disks seem too small; values that compress well need less than the estimate
    #[arg(long, conflicts_with = "prefix")]
    pub ignore_space: bool,
    /// Restore the backup of a secured cluster into an open one, where anyone who can connect reads its data
    #[arg(long)]
    pub insecure: bool,
    /// Put the missing keys with this prefix back into a running cluster, as ordinary writes
    #[arg(long)]
    pub prefix: Option<OsString>,
    /// Replace the prefix of the keys with this one
    #[arg(long, value_name = "PREFIX", requires = "prefix")]
    pub into: Option<OsString>,
    /// Also replace the keys that exist
    #[arg(long, requires = "prefix")]
    pub overwrite: bool,
    /// Take back the changes below the prefix between the points around two times, and keep later ones: 20m..10m, or 20m.. up to now
    #[arg(long, value_name = "FROM..TO", value_parser = window, requires = "prefix")]
    #[arg(conflicts_with_all = ["at", "backup", "salvage", "into", "overwrite"])]
    pub undo: Option<Window>,
    /// Take back only the deletes: each key gets the value that it had just before
    #[arg(long, value_name = "KIND", requires = "undo")]
    pub only: Option<Only>,
    /// Keep the cluster at the newest point, as a standby that serves no keys
    #[arg(long, conflicts_with_all = ["at", "backup", "dry_run", "keep_ttl", "salvage", "prefix"])]
    pub follow: bool,
    /// Bring a standby to the newest point, and let it serve
    #[arg(long, conflicts_with_all = ["at", "backup", "dry_run", "replace", "prefix", "follow"])]
    pub promote: bool,
    /// Don't ask before an undo, before overwriting all keys, or from a point that is more than a day older than --at, or than now
    #[arg(long, short = 'y')]
    pub yes: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Only {
    Deletes,
}

/// Two times, in milliseconds since the Unix epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Window {
    pub from: u64,
    pub to: u64,
}

fn window(text: &str) -> Result<Window, String> {
    let (from, to) = text.split_once("..").ok_or("use two times with .. between them, such as 20m..10m")?;
    let to = if to.trim().is_empty() { text::unix_ms() } else { text::past(to)? };
    let from = text::past(from)?;
    (from <= to)
        .then_some(Window { from, to })
        .ok_or_else(|| "the earlier time must come first, as in 20m..10m".into())
}

fn rate(text: &str) -> Result<u64, String> {
    let rate = units::size(text).map_err(|invalid| invalid.to_string())?;
    (rate >= 64 * 1024).then_some(rate).ok_or_else(|| "must be at least 64KiB".into())
}

fn interval(text: &str) -> Result<Duration, String> {
    Some(text::duration(text)?)
        .filter(|interval| (2..=600).contains(&interval.as_secs()))
        .ok_or_else(|| "must be from 2s to 10m".into())
}

//! Defines the command lines of `rushkvctl backup` and `rushkvctl restore`.

use std::ffi::OsString;
use std::time::Duration;

use rushkv_protocol::units;

use crate::terminal::text;

pub const BACKUP_EXAMPLES: &str = "Examples:
  rushkvctl backup create /mnt/backups/rushkv
  rushkvctl backup run s3://backups/rushkv --keep 7d
  rushkvctl backup list s3://backups/rushkv
  rushkvctl backup verify s3://backups/rushkv && echo intact

create, run and prune need the rule `backup`, which reads all data. The others need no cluster.
S3 uses AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and AWS_ENDPOINT_URL.
A backup never contains the cluster secret. Keep a copy of that file in another place.";

pub const RESTORE_EXAMPLES: &str = "Examples:
  rushkvctl restore s3://backups/rushkv
  rushkvctl restore s3://backups/rushkv --at 2026-12-24T18:00:00Z --dry-run
  rushkvctl restore s3://backups/rushkv --at 10m --prefix orders/

Without --prefix, the cluster must have no keys, and you need the rules `admin` and `write *`.
If a restore is interrupted, run it again.";

#[derive(Debug, Clone, PartialEq, clap::Subcommand)]
pub enum Command {
    /// Save the whole cluster as of one instant, while it serves
    Create {
        #[command(flatten)]
        source: Source,
    },
    /// Back up continuously, and remove old backups
    Run(Run),
    /// List the backups in a target, and the gaps between them
    List {
        #[command(flatten)]
        place: Place,
    },
    /// Show what a restore would bring back
    Show {
        #[command(flatten)]
        point: PointInTime,
    },
    /// Read all backups, and compare them with the hashes that the cluster computed
    Verify {
        #[command(flatten)]
        place: Place,
    },
    /// Remove old and incomplete backups, but never the newest intact one
    Prune {
        #[command(flatten)]
        place: Place,
        /// Keep all points that are younger than this: 12h, 7d
        #[arg(long, value_name = "TIME", value_parser = text::with_unit)]
        keep: Duration,
        /// Only list the backups that would be removed
        #[arg(long)]
        dry_run: bool,
    },
}

#[derive(Debug, Clone, PartialEq, clap::Args)]
pub struct Place {
    /// A directory, or s3://BUCKET/PREFIX
    #[arg(value_name = "URL")]
    pub target: String,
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
    #[arg(long, value_name = "TIME", default_value = "7d", value_parser = text::with_unit)]
    pub keep: Duration,
    /// Start a new full backup after this time
    #[arg(long, value_name = "TIME", default_value = "1d", value_parser = text::with_unit)]
    pub full_every: Duration,
    /// Add a restorable point after this time, from 2s to 10m
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = interval)]
    pub point_every: Duration,
}

#[derive(Debug, Clone, PartialEq, clap::Args)]
pub struct PointInTime {
    #[command(flatten)]
    pub place: Place,
    /// Use the last point up to this time: 2026-12-24T18:00:00Z, or 10m for ten minutes ago [default: the newest]
    #[arg(long, value_name = "TIME", value_parser = text::past)]
    pub at: Option<u64>,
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
    /// Continue if users of the backup exist already; their old tokens then stay invalid
    #[arg(long, conflicts_with = "prefix")]
    pub keep_users: bool,
    /// Put the missing keys with this prefix back into a running cluster, as ordinary writes
    #[arg(long)]
    pub prefix: Option<OsString>,
    /// Replace the prefix of the keys with this one
    #[arg(long, value_name = "PREFIX", requires = "prefix")]
    pub into: Option<OsString>,
    /// Also replace the keys that exist
    #[arg(long, requires = "prefix")]
    pub overwrite: bool,
}

fn rate(text: &str) -> Result<u64, String> {
    let rate = units::size(text).map_err(|invalid| invalid.to_string())?;
    (rate >= 64 * 1024).then_some(rate).ok_or_else(|| "must be at least 64KiB".into())
}

fn interval(text: &str) -> Result<Duration, String> {
    Some(text::duration(text)?)
        .filter(|it| (2..=600).contains(&it.as_secs()))
        .ok_or_else(|| "must be from 2s to 10m".into())
}

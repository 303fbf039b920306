//! Implements `rushkvctl backup` and `rushkvctl restore`. `docs/decisions/backups.md` explains the design.
//!
//! A *target* holds backups. A *backup* is a sequence of *segments*: first a copy of all partitions, then their changes. A
//! *point* says that the first segments add up to a cut of the cluster.
//!
//! - Writing: [`create`] or the [`runner`] starts a [`capture`], which reads the cluster. The [`recorder`] orders the
//!   responses, [`upload`] stores them, and [`report`] tells the cluster.
//! - Reading: [`identity`] says which target this is, the [`catalog`] what it holds, and the [`timeline`] in which order.
//!   [`inspect`], [`prune`] and [`mod@restore`] act on that, once [`verify`] has read the files.
//! - Changes over time: the [`chain`] joins the backups, for [`history`], for an undo and for a standby.
//! - Files: a [`Target`] stores them. [`names`], [`mod@format`] and [`key`] make them impossible to forge.
//!
//! # Errors
//!
//! All parts return a [`Fault`]. A function has its own section only if it adds a cause, or handles one of these:
//!
//! | fault | cause | what callers may conclude |
//! |---|---|---|
//! | `Local` | The target can't be reached, read or written. | Nothing about a backup. Try again. |
//! | `Damage` | A file is missing, corrupted or forged. | This lasts, so report it, or use another point. |
//! | `WrongKey` | The target was written with another key. | No file can be trusted or removed. |
//! | `Call` | The cluster has failed, or the operation is refused. | Its reason says whether to try again. |
//! | `Usage` | The flags are invalid. | Only the operator can fix it. |

pub mod args;
mod capture;
mod catalog;
mod chain;
mod create;
mod format;
mod history;
mod identity;
mod inspect;
mod key;
mod location;
mod names;
mod prune;
mod recorder;
mod report;
mod restore;
mod runner;
mod schedule;
#[cfg(test)]
mod tests;
mod timeline;
mod upload;
mod verify;

use std::path::Path;
use std::time::Duration;

use indicatif::ProgressBar;
use rushkv_client::Client;
use rushkv_client::error::{Error, Reason};
use rushkv_protocol::partitioning;
use rushkv_protocol::proto::v1;
use tokio::time::{Instant, sleep};

use crate::terminal::{Common, Fault, Format, Outcome, Printer};
use args::Command;
use location::Target;
pub use restore::restore;

type Result<T> = std::result::Result<T, Fault>;

/// How long to wait for a cluster that has stopped responding in the middle of the work.
const PATIENCE: Duration = Duration::from_mins(1);

/// Runs a command. Those that only read a target create no client, because the cluster may be gone.
pub async fn run(command: Command, common: &Common, printer: &mut Printer) -> Outcome {
    match command {
        Command::GenerateKey { file } => generate_key(&file, printer),
        Command::Create(args) => create::create(args, common.client()?, printer).await,
        Command::Run(args) => Box::pin(runner::run(args, common.client()?, printer)).await,
        Command::List(place) => inspect::list(&Target::open(&place)?, printer).await,
        Command::Show(point) => inspect::show(&point, printer).await,
        Command::History(args) => Box::pin(history::show(args, printer)).await,
        Command::Verify(place) => inspect::verify(&Target::open(&place)?, printer).await,
        Command::Prune(args) => prune::command(args, &common.client()?, printer).await,
        Command::Forget { target } => forget(target, &common.client()?, printer).await,
    }
}

async fn forget(target: u32, client: &Client, printer: &mut Printer) -> Outcome {
    let id = format!("{target:08x}");
    if !client.forget_target(v1::ForgetTargetRequest { target }).await?.existed {
        return Err(Error::new(Reason::NotFound, format!("the cluster has no backup target {id}")).into());
    }
    match printer.format() {
        Format::Json => printer.json(&serde_json::json!({ "target": id }))?,
        Format::Table | Format::Plain => {
            printer.line(&format!("backups in the target {id} are no longer expected"))?
        }
    }
    Ok(0)
}

fn generate_key(file: &Path, printer: &mut Printer) -> Outcome {
    key::generate(file)?;
    let name = file.display().to_string();
    match printer.format() {
        Format::Json => printer.json(&serde_json::json!({ "file": name }))?,
        Format::Table | Format::Plain => printer.line(&format!("created {name}"))?,
    }
    printer.flush()?;
    printer.message(
        "If you lose this key, you lose the backups. Keep a copy away from the cluster and the target.",
    );
    Ok(0)
}

/// Asks on the terminal whether to go on. Scripts need `--yes` instead.
fn confirm(printer: &mut Printer, effect: &str) -> Result<()> {
    match printer.confirm(&format!("{effect}. Continue?"))? {
        None => Err(Fault::Usage(format!("{effect}; confirm with --yes"))),
        Some(true) => Ok(()),
        Some(false) => Err(Fault::Local("not confirmed; nothing was changed".into())),
    }
}

fn key_count(cut: &v1::Cut) -> u64 {
    cut.partitions.iter().map(|partition| partition.key_count).fold(0, u64::saturating_add)
}

fn data_bytes(cut: &v1::Cut) -> u64 {
    cut.partitions.iter().map(|partition| partition.data_bytes).fold(0, u64::saturating_add)
}

/// Returns the index of the partition that holds a key.
fn place_of(partitions: &[v1::PartitionState], key: &[u8]) -> usize {
    let hash = partitioning::hash(key);
    partitions.partition_point(|partition| partition.last_hash < hash)
}

/// Describes the cluster without delaying its writes.
async fn describe(client: &Client) -> Result<v1::Cut> {
    Ok(client.take_cut(v1::TakeCutRequest { dry_run: true }).await?)
}

fn is_transient(error: &Error) -> bool {
    use Reason::{
        DeadlineExceeded, Moved, OutcomeUnknown, Overloaded, ShuttingDown, Unavailable, WrongCluster,
    };
    matches!(
        error.reason,
        DeadlineExceeded | Moved | OutcomeUnknown | Overloaded | ShuttingDown | Unavailable | WrongCluster
    )
}

/// Repeats a call that is safe to repeat while nodes restart or elect leaders.
async fn patiently<T, F: Future<Output = rushkv_client::error::Result<T>>>(
    call: impl Fn() -> F,
) -> Result<T> {
    let started = Instant::now();
    loop {
        match call().await {
            Err(error) if is_transient(&error) && started.elapsed() < PATIENCE => {
                sleep(Duration::from_millis(100)).await
            }
            result => return Ok(result?),
        }
    }
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(|error| Fault::Local(error.to_string()))
}

fn refused(message: String) -> Fault {
    Error::new(Reason::ClusterRefused, message).into()
}

fn random() -> Result<u64> {
    getrandom::u64().map_err(|error| Fault::Local(error.to_string()))
}

/// Returns a bar that disappears when it is dropped.
fn bar(printer: &Printer, total: u64, action: &'static str) -> ProgressBar {
    printer
        .bar(Some(total), "{percent}%", "")
        .with_message(action)
        .with_finish(indicatif::ProgressFinish::AndClear)
}

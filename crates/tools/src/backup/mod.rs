//! Implements `rushkvctl backup` and `rushkvctl restore`. `docs/decisions/0047-backups.md` explains the design.
//!
//! A *target* holds backups. A *backup* is a sequence of *segments*: first a copy of all partitions, then their changes. A
//! *point* says that the first segments add up to a cut of the cluster.

pub mod args;
mod capture;
mod catalog;
mod format;
mod inspect;
mod prefix;
mod prune;
mod recorder;
mod restore;
mod runner;
mod target;
#[cfg(test)]
mod tests;
mod upload;
mod verify;

use std::time::Duration;

use indicatif::ProgressBar;
use rushkv_client::Client;
use rushkv_client::error::{Error, Reason};
use rushkv_protocol::proto::v1;
use tokio::time::{Instant, sleep};

use crate::terminal::{Common, Fault, Outcome, Printer};
use args::Command;
pub use restore::restore;
use target::Target;

type Result<T> = std::result::Result<T, Fault>;

/// How long to wait for a cluster that has stopped responding in the middle of the work.
const PATIENCE: Duration = Duration::from_mins(1);

/// Runs a command. Those that only read a target create no client, because the cluster may be gone.
pub async fn run(command: Command, common: &Common, printer: &mut Printer) -> Outcome {
    match command {
        Command::Create { source } => runner::create(source, common.client()?, printer).await,
        Command::Run(args) => runner::run(args, common.client()?, printer).await,
        Command::List { place } => inspect::list(&Target::open(&place.target)?, printer).await,
        Command::Show { point } => {
            inspect::show(&Target::open(&point.place.target)?, point.at, printer).await
        }
        Command::Verify { place } => inspect::verify(&Target::open(&place.target)?, printer).await,
        Command::Prune { place, keep, dry_run } => {
            prune::command(&Target::open(&place.target)?, &common.client()?, keep, dry_run, printer).await
        }
    }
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

fn random_id() -> Result<String> {
    getrandom::u64().map(|id| format!("{id:016x}")).map_err(|error| Fault::Local(error.to_string()))
}

/// Returns a bar that disappears when it is dropped.
fn bar(printer: &Printer, total: u64, action: &'static str) -> ProgressBar {
    printer
        .bar(Some(total), "{percent}%", "")
        .with_message(action)
        .with_finish(indicatif::ProgressFinish::AndClear)
}

//! Implements `backup create`, and how both commands that make backups use the terminal.

use indicatif::ProgressBar;
use rushkv_client::Client;
use tokio::sync::mpsc;

use super::args::Create;
use super::capture::{Capture, Setup};
use super::identity::Identity;
use super::location::Target;
use super::report::Reporter;
use super::timeline::Dated;
use super::{Result, bar, describe, inspect, key, upload};
use crate::terminal::signals::Listener;
use crate::terminal::{Fault, Outcome, Printer};

/// How many notes may wait for the terminal.
pub const NOTES_MAX: usize = 64;

pub async fn create(args: Create, client: Client, printer: &mut Printer) -> Outcome {
    let target = Target::open(&args.source.place)?;
    let cluster = describe(&client).await?;
    let has_secret = !cluster.ca_hashes.is_empty();
    key::require(&target.key, &args.source.place.key, has_secret)?;
    if !args.start_over {
        Identity::read(&target, None).await?.check_not_lost(&target, &cluster)?;
    }

    let (notes, unread) = mpsc::channel(NOTES_MAX);
    let setup = Setup {
        client,
        target,
        rate: args.source.rate,
        interval: None,
        bar: bar(printer, 0, "copying"),
        notes,
    };
    let capture = Capture::begin(setup, None, args.take_over).await?;
    let Setup { client, target, bar, .. } = &capture.setup;
    let work = async {
        let copied = until_signal(capture.run()).await;
        let ended = upload::end(&capture).await;
        copied?.ok_or_else(|| Fault::Local("the backup was interrupted".into()))?;
        ended
    };
    let result = with_notes(work, unread, bar, printer).await;
    bar.finish_and_clear();
    result?;

    let name = capture.newest.lock().clone().expect("a single backup ends only with its point");
    let point = Dated { at: name.at_unix_ms, latest: name.at_unix_ms, name };
    inspect::print_point(target, &point, printer).await?;
    printer.flush()?;
    printer.message(&format!("The backup is stored and verified in {target}."));
    if has_secret {
        printer.message("It does not contain the cluster secret. Keep a copy of that file in another place.");
    }
    Reporter::new(client, &capture.cluster, target, capture.name.target)
        .verified(&point.name)
        .await
        .map(|()| 0)
}

/// Returns `None` after a signal.
pub async fn until_signal<T>(work: impl Future<Output = Result<T>>) -> Result<Option<T>> {
    let mut signals = Listener::interrupts();
    tokio::select! {
        result = work => result.map(Some),
        _ = signals.next() => Ok(None),
    }
}

pub async fn with_notes<T>(
    work: impl Future<Output = T>,
    mut notes: mpsc::Receiver<String>,
    bar: &ProgressBar,
    printer: &mut Printer,
) -> T {
    let mut work = Box::pin(work);
    let mut result = None;
    loop {
        tokio::select! {
            Some(note) = notes.recv() => bar.suspend(|| printer.message(&note)),
            done = &mut work, if result.is_none() => result = Some(done),
        }
        if let Some(result) = result.take_if(|_| notes.is_empty()) {
            return result;
        }
    }
}

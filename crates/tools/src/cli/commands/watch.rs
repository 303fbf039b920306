//! Implements the command `watch`.

use std::os::fd::AsFd as _;
use std::time::Duration;

use futures_util::TryStreamExt as _;
use serde_json::{Value, json};
use tokio::io::Interest;
use tokio::net::unix::pipe;

use super::data::{bytes, key_object, keys, record_json, record_line};
use super::position_file::PositionFile;
use crate::cli::{Session, args, hints};
use crate::terminal::{Fault, Format, Outcome, Printer};
use rushkv_client::{Event, EventKind, Keys, Update, WatchOptions};
use rushkv_protocol::limits::check_key;

/// How often the position is saved while nothing changes. An old one could no longer be resumed.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

pub(in crate::cli) async fn run(session: &mut Session, args: args::Watch) -> Outcome {
    let args::Watch { changes_only, keys_only, touches, .. } = args;
    let prefix = args.prefix.or(args.positional);
    // A watch can start without any key, so only a pattern gets a hint, and only until a key has matched.
    let mut pattern = prefix.clone().map(bytes).filter(|prefix| prefix.ends_with(b"*") && !changes_only);
    let keys = match args.key.map(bytes) {
        Some(key) => check_key(&key).map(|()| Keys::one(key))?,
        None => keys(prefix, args.start, args.end),
    };
    let mut file = args.position_file.map(PositionFile::open).transpose()?;
    let position = file.as_ref().map(PositionFile::position).unwrap_or_default();
    let mut watch =
        session.client.watch_with(keys, WatchOptions { position, changes_only, keys_only, touches }).await?;
    let printer = &mut session.printer;
    if file.as_ref().is_some_and(PositionFile::is_lost) {
        print_state("reset", printer)?;
    }
    let mut left = args.limit.map_or(usize::MAX, |limit| usize::try_from(limit).unwrap_or(usize::MAX));
    // A reader such as `grep -m 1` can exit while there is nothing to write.
    // Nothing is written through this handle, so the pipe can stay in blocking mode.
    let stdout =
        std::io::stdout().as_fd().try_clone_to_owned().and_then(pipe::Sender::from_owned_fd_unchecked).ok();
    while left > 0 {
        let update = tokio::select! {
            update = watch.try_next() => match update? {
                Some(update) => Some(update),
                None => break,
            },
            () = tokio::time::sleep(SAVE_INTERVAL), if file.is_some() => None,
            Some(_) = async { stdout.as_ref()?.ready(Interest::ERROR).await.ok() } => return Err(Fault::Pipe),
        };
        if let Some(file) = file.as_mut().filter(|_| update.as_ref().is_some_and(outdates_position)) {
            file.mark_lost()?;
        }
        match &update {
            Some(Update::Events(events)) => {
                pattern = None;
                // There is no position within an update.
                let count = if file.is_some() { events.len() } else { events.len().min(left) };
                for (at, event) in events.iter().enumerate().take(count) {
                    let next = events.get(at + 1);
                    let more = event.revision > 0 && next.is_some_and(|next| next.revision == event.revision);
                    print_event(event, keys_only, more, printer)?;
                }
                left = left.saturating_sub(count);
            }
            Some(Update::Synced) => {
                hints::after_no_match(pattern.take().as_deref(), printer);
                print_state("synced", printer)?;
            }
            Some(Update::Reset) => print_state("reset", printer)?,
            Some(Update::Stale(error)) => {
                printer.message(&format!("resuming the watch: {error}"));
                print_state("stale", printer)?;
            }
            _ => {}
        }
        printer.flush()?;
        if let Some(file) = &mut file {
            file.save(watch.position())?;
        }
    }
    Ok(0)
}

/// Returns whether a reader that has seen a part of this update can't continue from the position before it. Changes are
/// printed again. But a record of the first copy is not if it was deleted, and no event would say so.
fn outdates_position(update: &Update) -> bool {
    match update {
        Update::Events(events) => events.iter().any(|event| event.revision == 0),
        update => *update == Update::Reset,
    }
}

fn print_state(state: &str, printer: &mut Printer) -> Result<(), Fault> {
    match printer.format() {
        Format::Json => printer.json(&json!({"event": state})),
        Format::Table | Format::Plain => printer.line(state),
    }
}

fn print_event(
    Event { kind, record, revision, .. }: &Event,
    keys_only: bool,
    more: bool,
    printer: &mut Printer,
) -> Result<(), Fault> {
    let (name, exists) = match kind {
        EventKind::Put => ("put", true),
        EventKind::Touch => ("touch", true),
        EventKind::Delete => ("delete", false),
        EventKind::Expire => ("expire", false),
        _ => ("unknown", false),
    };
    let keys_only = keys_only || *kind != EventKind::Put;
    if printer.format() != Format::Json {
        return printer.line(&format!("{name}\t{}", record_line(record, keys_only)));
    }
    let mut object =
        if exists { record_json(record, keys_only, false) } else { Value::from(key_object(&record.key)) };
    object["mod_revision"] = record.mod_revision.into();
    object["revision"] = (*revision).into();
    object["event"] = name.into();
    if more {
        object["more"] = true.into();
    }
    printer.json(&object)
}

//! Implements the command `export`, which writes records to a file as JSON lines, in key order, as of one instant.

use std::io::{BufWriter, Write};
use std::path::Path;
use std::time::Duration;

use futures_util::{Stream, TryStreamExt as _};
use indicatif::ProgressBar;
use serde_json::json;
use tokio::time::{Instant, timeout};

use super::data::bytes;
use super::{framing, jsonl};
use crate::cli::args::Export;
use crate::cli::{Session, hints};
use crate::files::Output;
use crate::terminal::signals::Listener;
use crate::terminal::text::unix_ms;
use crate::terminal::{EXIT_PIPE, Fault, Format, Outcome};
use rushkv_client::error::{Error, Reason, UNREACHED};
use rushkv_client::{Client, Keys, Record, ScanOptions, Snapshot};
use rushkv_protocol::rpc::HAS_HINT;

/// Number of keys between two updates of the progress bar.
const BAR_EVERY: u64 = 1024;

/// How long to wait for the cluster to close the snapshot.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

pub(in crate::cli) async fn run(session: &mut Session, args: Export) -> Outcome {
    // If stdout is a file, the shell may have opened it to append to it.
    if ["-", "/dev/stdout"].map(Path::new).contains(&args.file.as_path()) {
        return to_stdout(session, args).await;
    }
    let output = open(&args)?;
    // The total is only known if all keys in the cluster are exported.
    let total = match args.prefix {
        None => session.client.partitions().await.ok().map(|all| all.iter().map(|p| p.key_count).sum()),
        Some(_) => None,
    };
    let bar = session.printer.bar(total, "{pos}/{len} keys", "{pos} keys");
    let started = Instant::now();
    let failed = |error| Fault::local(format!("writing {}", args.file.display()), error);
    let (mut count, mut writer) = (0, BufWriter::with_capacity(256 * 1024, output.file()));
    // A new file has to be deleted after a signal. A write to a pipe may block, so the signal must end the program.
    let mut interrupts = matches!(output, Output::File(_)).then(Listener::interrupts);
    let copied = tokio::select! {
        copied = copy(&session.client, &args, &bar, &mut count, |line| writer.write_all(line).map_err(failed)) => copied,
        Some(_) = async { Some(interrupts.as_mut()?.next().await) } => Err(Fault::Local("interrupted".into())),
    };
    bar.finish_and_clear();
    let copied = copied.and_then(|()| writer.flush().map_err(failed));
    drop(writer);
    let result = copied.and_then(|()| output.commit().map_err(failed));
    let seconds = started.elapsed().as_secs_f64();
    let rate = count as f64 / seconds.max(0.001);
    session.printer.message(&format!("{count} keys read in {seconds:.1} s ({rate:.0}/s)"));
    if count == 0 && result.is_ok() {
        hints::after_no_match(args.prefix.map(bytes).as_deref(), &mut session.printer);
    }
    if session.printer.format() == Format::Json {
        session.printer.json(
            &json!({ "read": count, "complete": result.is_ok(), "duration_ms": (seconds * 1000.0) as u64 }),
        )?;
    }
    result.map(|()| 0)
}

async fn to_stdout(session: &mut Session, args: Export) -> Outcome {
    let Session { client, printer, .. } = session;
    let mut count = 0;
    let copied = copy(client, &args, &ProgressBar::hidden(), &mut count, |line| printer.data(line)).await;
    if count == 0 && copied.is_ok() {
        hints::after_no_match(args.prefix.map(bytes).as_deref(), printer);
    }
    match copied.and_then(|()| printer.flush()) {
        // Unlike the output of a scan, a part of an export is useless.
        Err(Fault::Pipe) => Ok(EXIT_PIPE),
        result => result.map(|()| 0),
    }
}

fn options(args: &Export) -> ScanOptions {
    match args.prefix.clone() {
        Some(prefix) => ScanOptions::prefix(bytes(prefix)),
        None => ScanOptions::all(),
    }
}

/// Opens the output. A regular file is replaced when the export is complete; pipes and devices are written directly.
fn open(args: &Export) -> Result<Output, Fault> {
    let name = args.file.display();
    let output = Output::open(&args.file).map_err(|error| Fault::local(format!("opening {name}"), error))?;
    match args.file.is_file() && !args.force {
        true => Err(Fault::Usage(format!("{name} exists; use --force to replace it"))),
        false => Ok(output),
    }
}

/// Passes all lines of the export to `write`, and counts the records in `count`.
async fn copy(
    client: &Client,
    args: &Export,
    bar: &ProgressBar,
    count: &mut u64,
    write: impl FnMut(&[u8]) -> Result<(), Fault>,
) -> Result<(), Fault> {
    let options = options(args);
    if let Some(id) = &args.snapshot {
        return write_lines(client.snapshot_with_id(id)?.scan(options), bar, count, write).await;
    }
    if args.no_snapshot {
        let started = Instant::now();
        // The times to live count from the start. Otherwise, the last keys of a long export would expire early.
        let from_start = |mut record: Record| {
            record.ttl = record.ttl.map(|ttl| ttl + started.elapsed());
            record
        };
        return write_lines(client.scan(options).map_ok(from_start), bar, count, write).await;
    }
    let keys = Keys { start: options.start.clone(), end: options.end.clone() };
    let snapshot = client.snapshot([keys]).await.map_err(suggest_plain_scan)?;
    let written = write_lines(snapshot.scan(options).map_err(suggest_plain_scan), bar, count, write).await;
    close(snapshot).await;
    written
}

/// Ignores a failure, because the result stands, and the snapshot also ends by itself.
pub(super) async fn close(snapshot: Snapshot) {
    let _ = timeout(CLOSE_TIMEOUT, snapshot.close()).await;
}

/// Names the flag in those errors that a plain scan may not have.
fn suggest_plain_scan(mut error: Error) -> Error {
    let is_of_snapshot =
        matches!(error.reason, Reason::SnapshotExpired | Reason::Overloaded | Reason::Unavailable);
    if !is_of_snapshot || error.metadata.contains_key(UNREACHED) || error.metadata.contains_key(HAS_HINT) {
        return error;
    }
    error.message += "; export again once rushkvctl cluster health succeeds, or add --no-snapshot if the keys may be from different moments";
    error.with(HAS_HINT, true)
}

pub(super) async fn write_lines(
    mut records: impl Stream<Item = Result<Record, Error>> + Unpin,
    bar: &ProgressBar,
    count: &mut u64,
    mut write: impl FnMut(&[u8]) -> Result<(), Fault>,
) -> Result<(), Fault> {
    let (mut export, mut line) = framing::Export::start(unix_ms());
    write(&line)?;
    while let Some(record) = records.try_next().await? {
        line.clear();
        jsonl::encode(&record.key, &record.value, record.ttl, &mut line);
        export.add(&line);
        write(&line)?;
        *count = export.keys;
        if count.is_multiple_of(BAR_EVERY) {
            bar.set_position(*count);
        }
    }
    write(&export.trailer())
}

#[cfg(test)]
mod tests {
    use rushkv_fake::{Act, Fake};
    use rushkv_protocol::error::to_status;

    use super::*;
    use crate::cli::tests::cli;

    #[tokio::test]
    async fn an_export_uses_a_snapshot_unless_a_flag_forbids_it() {
        for (flags, snapshots) in [(&[][..], 1), (&["--consistent"], 1), (&["--no-snapshot"], 0)] {
            let fake = Fake::start().await;
            assert_eq!(cli(&fake, &[&["export", "-"], flags].concat()).await.exit, 0);
            assert_eq!(
                [fake.count("open_snapshot"), fake.count("close_snapshot")],
                [snapshots; 2],
                "{flags:?}"
            );
        }
    }

    #[tokio::test]
    async fn an_export_fails_with_its_snapshot_and_names_the_flag() {
        let fake = Fake::with(Box::new(|call, _| match call {
            "scan" => Act::Fail(to_status(&Error::new(Reason::SnapshotExpired, "ended"))),
            _ => Act::Work,
        }))
        .await;
        let output = cli(&fake, &["export", "-"]).await;
        assert!(output.exit == 5 && output.err.contains("--no-snapshot"), "{output:?}");
        assert_eq!(output.text().lines().count(), 1, "a failed export has a trailer");
    }
}

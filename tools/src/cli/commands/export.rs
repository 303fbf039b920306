//! Implements the command `export`, which writes records to a file as JSON lines, in key order.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::Path;

use futures_util::StreamExt as _;
use indicatif::ProgressBar;
use serde_json::json;
use tokio::time::Instant;

use super::data::bytes;
use super::jsonl;
use crate::cli::Session;
use crate::cli::args::Export;
use crate::files::Output;
use crate::terminal::{Fault, Format, Outcome};
use rushkv_client::{Client, ScanOptions};

/// Number of keys between two updates of the progress bar.
const BAR_EVERY: u64 = 1024;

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
    let (count, copied) = copy(&session.client, &args, &bar, output.file()).await;
    bar.finish_and_clear();
    let result = copied.and_then(|()| {
        output.commit().map_err(|error| Fault::local(format!("writing {}", args.file.display()), error))
    });
    let seconds = started.elapsed().as_secs_f64();
    let rate = count as f64 / seconds.max(0.001);
    session.printer.message(&format!("{count} keys read in {seconds:.1} s ({rate:.0}/s)"));
    if session.printer.format() == Format::Json {
        let seconds = (seconds * 1000.0).round() / 1000.0;
        session.printer.json(&json!({ "read": count, "complete": result.is_ok(), "seconds": seconds }))?;
    }
    result.map(|()| 0)
}

async fn to_stdout(session: &mut Session, args: Export) -> Outcome {
    let mut records = session.client.scan(options(&args));
    let mut line = Vec::new();
    while let Some(record) = records.next().await {
        let record = record?;
        line.clear();
        jsonl::encode(&record.key, &record.value, record.ttl, &mut line);
        session.printer.data(&line)?;
    }
    Ok(0)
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

/// Writes the records, and returns their number even if an error occurs.
async fn copy(client: &Client, args: &Export, bar: &ProgressBar, file: &File) -> (u64, Result<(), Fault>) {
    let mut writer = BufWriter::with_capacity(256 * 1024, file);
    let mut records = client.scan(options(args));
    let interrupted = tokio::signal::ctrl_c();
    tokio::pin!(interrupted);
    let mut line = Vec::new();
    let mut count = 0;
    loop {
        let record = tokio::select! {
            record = records.next() => record,
            _ = &mut interrupted => return (count, Err(Fault::Local("interrupted".into()))),
        };
        line.clear();
        let written = match &record {
            None => writer.flush(),
            Some(Err(error)) => return (count, Err(error.clone().into())),
            Some(Ok(record)) => {
                jsonl::encode(&record.key, &record.value, record.ttl, &mut line);
                writer.write_all(&line)
            }
        };
        if let Err(error) = written {
            return (count, Err(Fault::local(format!("writing {}", args.file.display()), error)));
        }
        if record.is_none() {
            return (count, Ok(()));
        }
        count += 1;
        if count % BAR_EVERY == 0 {
            bar.set_position(count);
        }
    }
}

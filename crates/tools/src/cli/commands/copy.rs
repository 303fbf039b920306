//! Implements the command `copy`: an export with other names to a temporary file, and its import. So the snapshot is short-lived,
//! and nothing is written unless all copies are valid.

use std::fs::File;
use std::io::{BufWriter, Seek as _, Write as _};

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _};
use serde_json::json;

use super::data::bytes;
use super::overview::keys;
use super::{export, import};
use crate::cli::args::CopyPrefix;
use crate::cli::{Session, hints};
use crate::terminal::text::escape;
use crate::terminal::{Fault, Format, Outcome};
use rushkv_client::error::{Error, Reason};
use rushkv_client::{Keys, Precondition, Record, ScanOptions};
use rushkv_protocol::keys::quoted;
use rushkv_protocol::limits::check_key;

pub(in crate::cli) async fn run(session: &mut Session, args: CopyPrefix) -> Outcome {
    let (from, to) = (bytes(args.from), bytes(args.to));
    check_prefixes(&from, &to).map_err(Fault::Usage)?;
    if !args.force {
        check_unused(session, &to).await?;
    }
    let (file, count) = read(session, &from, &to).await?;
    // Another client may write to the target after the check.
    let precondition = if args.force { Precondition::default() } else { Precondition::Absent };
    let (copied, result) = import::write_all(session, file, precondition, args.batches).await;
    match session.printer.format() {
        Format::Json => session.printer.json(&json!({ "copied": copied, "complete": result.is_ok() }))?,
        _ => session.printer.line(&format!("{} copied", keys(copied)))?,
    }
    session.printer.flush()?;
    if result.is_err() {
        session
            .printer
            .message("the copy is incomplete; to finish it, resolve the error below, and add --force, which overwrites existing keys");
    } else if count == 0 {
        hints::after_no_match(Some(&from), &mut session.printer);
    }
    result.map(|()| 0)
}

/// Refuses what works with `cp`, but would give other names here.
fn check_prefixes(from: &[u8], to: &[u8]) -> Result<(), String> {
    let (shown_from, shown_to) = (escape(from), escape(to));
    match (from.last(), to.last()) {
        (None, _) | (_, None) => Err("FROM and TO must not be empty".into()),
        _ if from == to => Err("FROM and TO must be different prefixes".into()),
        (_, Some(b'*')) => Err(format!("{shown_to} is a prefix, not a pattern; end it before the *")),
        (Some(b'/'), Some(last)) | (Some(last), Some(b'/')) if last.is_ascii_alphanumeric() => Err(format!(
            "only one of the prefixes ends with /, so {shown_from}x would become {shown_to}x; end both with /, or neither"
        )),
        _ => Ok(()),
    }
}

async fn check_unused(session: &Session, prefix: &Bytes) -> Result<(), Fault> {
    let options = ScanOptions { keys_only: true, ..ScanOptions::prefix(prefix.clone()) }.limit(1);
    let first = session.client.scan(options).try_next().await.map_err(|mut error| {
        if error.reason == Reason::PermissionDenied {
            error.message.push_str("; with --force, copy does not read the target");
        }
        error
    });
    let Some(first) = first? else { return Ok(()) };
    let message = format!(
        "there are keys with the prefix {}, such as {}; nothing was copied; add --force to overwrite those with the same names",
        escape(prefix),
        escape(&first.key)
    );
    Err(Error::new(Reason::PreconditionFailed, message).into())
}

/// Returns a file with the copies, and their number.
async fn read(session: &Session, from: &Bytes, to: &Bytes) -> Result<(File, u64), Fault> {
    let failed = |error| Fault::local("storing the keys in a temporary file (see $TMPDIR)", error);
    let rename = |record: Result<Record, Error>| {
        let mut record = record?;
        let key: Bytes = [to, record.key.get(from.len()..).unwrap_or_default()].concat().into();
        check_key(&key).map_err(|mut error| {
            error.message =
                format!("the copy of {}: {}; nothing was copied", quoted(&record.key), error.message);
            error
        })?;
        record.key = key;
        Ok(record)
    };
    let mut file = BufWriter::new(tempfile::tempfile().map_err(failed)?);
    let snapshot = session.client.snapshot([Keys::prefix(from.clone())]).await?;
    let records = snapshot.scan(ScanOptions::prefix(from.clone())).map(rename);
    let bar = session.printer.bar(None, "", "{pos} keys read");
    let mut count = 0;
    let written =
        export::write_lines(records, &bar, &mut count, |line| file.write_all(line).map_err(failed)).await;
    bar.finish_and_clear();
    export::close(snapshot).await;
    written?;
    let mut file = file.into_inner().map_err(|error| failed(error.into_error()))?;
    file.rewind().map_err(failed)?;
    Ok((file, count))
}

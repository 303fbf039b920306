//! Implements the commands that read keys: `get`, `exists`, `ttl` and `scan`.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;

use bytes::Bytes;
use futures_util::StreamExt as _;
use serde_json::{Map, Value, json};

use crate::cli::args::{Exists, Get, Scan, Ttl};
use crate::cli::{Session, hints};
use crate::terminal::text::{escape, format_ttl, insert_bytes, milliseconds};
use crate::terminal::{Fault, Format, Outcome, Printer};
use rushkv_client::error::Reason;
use rushkv_client::{Keys, Record, ScanOptions};

/// Number of records that are used to calculate the column widths of a table. Later records with longer keys are not
/// aligned.
const TABLE_HEAD: usize = 200;

/// Maximum width of the key column. Longer keys push their values to the right.
const KEY_WIDTH_MAX: usize = 60;

pub(in crate::cli) fn bytes(text: OsString) -> Bytes {
    text.into_vec().into()
}

/// Returns the keys that a prefix, or else a start and an end, select.
pub(super) fn keys(prefix: Option<OsString>, start: Option<OsString>, end: Option<OsString>) -> Keys {
    let [start, end] = [start, end].map(|bound| bound.map(bytes).unwrap_or_default());
    prefix.map(bytes).map_or(Keys { start, end }, Keys::prefix)
}

pub(in crate::cli) async fn get(session: &mut Session, get: Get) -> Outcome {
    let key = bytes(get.key);
    let client = &session.client;
    let record = match (get.touch, get.snapshot) {
        (Some(ttl), _) => client.get_and_touch(key.clone(), ttl).await?,
        (None, Some(id)) => client.snapshot_with_id(id)?.get(key.clone()).await?,
        (None, None) if get.stale => client.get_stale(key.clone()).await?,
        (None, None) => client.get(key.clone()).await?,
    };
    if get.stale {
        // Report the stale read before the value, because the value may end without a newline.
        report_stale_read(&mut session.printer);
    }
    let Some(record) = record else { return Err(no_such_key(&key)) };
    match session.printer.format() {
        Format::Table => session.printer.line(&escape_value(&record.value))?,
        // A single command prints only the value. In a batch, a newline separates the values.
        Format::Plain if session.is_alone => session.printer.data(&record.value)?,
        Format::Plain => {
            session.printer.data(&record.value)?;
            session.printer.line("")?;
        }
        Format::Json => session.printer.json(&record_json(&record, false, get.stale))?,
    }
    Ok(0)
}

pub(in crate::cli) async fn exists(session: &mut Session, exists: Exists) -> Outcome {
    let key = bytes(exists.key);
    let found = session.client.exists(key.clone()).await?;
    match session.printer.format() {
        Format::Table | Format::Plain => session.printer.line(if found { "yes" } else { "no" })?,
        Format::Json => {
            let mut object = key_object(&key);
            object.insert("exists".into(), found.into());
            session.printer.json(&Value::Object(object))?;
        }
    }
    Ok(if found { 0 } else { Reason::NotFound.row().exit })
}

pub(in crate::cli) async fn ttl(session: &mut Session, ttl: Ttl) -> Outcome {
    let key = bytes(ttl.key);
    let Some(record) = session.client.get(key.clone()).await? else { return Err(no_such_key(&key)) };
    match session.printer.format() {
        Format::Table | Format::Plain => {
            session.printer.line(&record.ttl.map_or("none".to_string(), format_ttl))?;
        }
        Format::Json => {
            let mut object = key_object(&key);
            object.insert("ttl_ms".into(), json!(record.ttl.map(milliseconds)));
            session.printer.json(&Value::Object(object))?;
        }
    }
    Ok(0)
}

pub(in crate::cli) async fn scan(session: &mut Session, scan: Scan) -> Outcome {
    let is_stale = scan.stale;
    let prefix = scan.prefix.clone().or(scan.positional.clone()).map(bytes);
    let mut is_empty = true;
    let outcome = print_records(session, scan, &mut is_empty).await;
    let is_denied = matches!(&outcome, Err(Fault::Call(error)) if error.reason == Reason::PermissionDenied);
    if is_empty && (outcome.is_ok() || is_denied) {
        hints::after_no_match(prefix.as_deref(), &mut session.printer);
    }
    if is_stale {
        // Report the stale read after the records, because the terminal may show only the last ones. If this flush
        // fails, so does the one at the end of the command.
        let _ = session.printer.flush();
        report_stale_read(&mut session.printer);
    }
    outcome
}

async fn print_records(session: &mut Session, scan: Scan, is_empty: &mut bool) -> Outcome {
    let keys_only = scan.keys_only;
    if scan.print0 && session.printer.format() == Format::Json {
        return Err(Fault::Usage("--print0 can't be used with -o json".into()));
    }
    let (Keys { start, end }, is_stale) =
        (keys(scan.prefix.or(scan.positional), scan.start, scan.end), scan.stale);
    let options =
        ScanOptions { start, end, limit: scan.limit, keys_only, reverse: scan.reverse, stale: is_stale };
    let records = match scan.snapshot {
        Some(id) => session.client.snapshot_with_id(id)?.scan(options).boxed(),
        None => session.client.scan(options).boxed(),
    };
    let mut records = records.inspect(|_| *is_empty = false);
    let printer = &mut session.printer;
    if scan.print0 {
        while let Some(record) = records.next().await {
            let record = record?;
            for field in [&record.key, &record.value].into_iter().take(if keys_only { 1 } else { 2 }) {
                if field.contains(&0) {
                    let key = escape(&record.key);
                    return Err(Fault::Local(format!(
                        "--print0 can't print {key}: it contains a NUL byte; use -o json"
                    )));
                }
                printer.data(field)?;
                printer.data(b"\0")?;
            }
        }
        return Ok(0);
    }
    let mut count: u64 = 0;
    if printer.format() == Format::Table {
        let mut head = Vec::new();
        while head.len() < TABLE_HEAD
            && let Some(record) = records.next().await
        {
            head.push(record);
        }
        // If the scan fails after some records, print them before the error.
        if let Some(Err(error)) = head.first() {
            return Err(error.clone().into());
        }
        let longest =
            head.iter().flatten().map(|record| escape(&record.key).chars().count()).max().unwrap_or(0);
        let width = longest.clamp(3, KEY_WIDTH_MAX);
        let heading =
            if keys_only { "KEY".to_string() } else { format!("{:<width$}  VERSION  VALUE", "KEY") };
        printer.line(&heading)?;
        let mut records = futures_util::stream::iter(head).chain(records);
        while let Some(record) = records.next().await {
            let record = record?;
            let key = escape(&record.key);
            let line = if keys_only {
                key
            } else {
                format!("{key:<width$}  {:>7}  {}", record.version, escape(&record.value))
            };
            printer.line(line.trim_end())?;
            count += 1;
        }
        printer.flush()?;
        printer.message(&format!("{count} {}", if count == 1 { "key" } else { "keys" }));
        return Ok(0);
    }
    while let Some(record) = records.next().await {
        let record = record?;
        match printer.format() {
            Format::Json => printer.json(&record_json(&record, keys_only, is_stale))?,
            _ => printer.line(&record_line(&record, keys_only))?,
        }
    }
    Ok(0)
}

/// Reports on stderr that the output comes from a stale read. JSON output needs no message, because each record is
/// marked.
fn report_stale_read(printer: &mut Printer) {
    let is_for_people = match printer.format() {
        Format::Table => true,
        Format::Plain => printer.is_interactive(),
        Format::Json => false,
    };
    if is_for_people {
        printer.message("stale read: the data may be out of date");
    }
}

/// Escapes a value like [`escape`], but keeps newlines and tabs if the value is text.
fn escape_value(value: &[u8]) -> String {
    match std::str::from_utf8(value) {
        Ok(text) if !text.chars().any(|c| c.is_control() && c != '\n' && c != '\t') => text.to_string(),
        _ => escape(value),
    }
}

pub(super) fn no_such_key(key: &[u8]) -> Fault {
    let hint = match key.last() {
        Some(b'*') => "; a key is no pattern, so use scan or delete with --prefix",
        Some(b'/') => "; for all keys that start with it, use scan or delete with --prefix",
        _ => "",
    };
    Fault::not_found(format!("key not found: {}{hint}", escape(key)))
}

pub(super) fn key_object(key: &[u8]) -> Map<String, Value> {
    let mut object = Map::new();
    insert_bytes(&mut object, "key", key);
    object
}

/// Returns the key and the value, separated by a tab.
pub(super) fn record_line(record: &Record, keys_only: bool) -> String {
    if keys_only {
        escape(&record.key)
    } else {
        format!("{}\t{}", escape(&record.key), escape(&record.value))
    }
}

/// Converts a record to JSON. Records from stale reads are marked.
pub(super) fn record_json(record: &Record, keys_only: bool, is_stale: bool) -> Value {
    let mut object = key_object(&record.key);
    if !keys_only {
        insert_bytes(&mut object, "value", &record.value);
    }
    object.insert("etag".into(), record.etag.to_string().into());
    object.insert("version".into(), record.version.into());
    object.insert("create_revision".into(), record.create_revision.into());
    object.insert("mod_revision".into(), json!(record.mod_revision));
    if let Some(ttl) = record.ttl {
        object.insert("ttl_ms".into(), milliseconds(ttl).into());
    }
    if is_stale {
        object.insert("stale".into(), true.into());
    }
    Value::Object(object)
}

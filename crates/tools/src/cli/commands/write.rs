//! Implements the commands that write one key: `put`, `delete`, `touch`, `persist` and `incr`.

use std::io::Read as _;
use std::path::Path;

use bytes::Bytes;
use serde_json::Value;

use super::data::{bytes, key_object, no_such_key};
use crate::cli::Session;
use crate::cli::args::{Command, Delete, Put};
use crate::terminal::{self, Fault, Format};
use rushkv_client::error::{Error, Reason};
use rushkv_client::{Outcome, PutOptions, Write};
use rushkv_protocol::limits::VALUE_BYTES_MAX;

/// Returns the write that a command stands for, alone or in a transaction.
pub(in crate::cli) fn of_command(command: Command) -> Result<Write, Fault> {
    let (write, condition) = match command {
        Command::Put(put) => {
            let condition = put.condition;
            (of_put(put)?, condition)
        }
        Command::Delete(Delete { key: Some(key), condition, .. }) => (Write::delete(bytes(key)), condition),
        Command::Touch(touch) => (Write::touch(bytes(touch.key), touch.ttl), touch.condition),
        Command::Persist(persist) => (Write::persist(bytes(persist.key)), persist.condition),
        Command::Incr(incr) => (Write::add_with(bytes(incr.key), incr.delta, incr.ttl), incr.condition),
        _ => return Err(Fault::Usage("the command does not write one key".into())),
    };
    Ok(write.only_if(condition.precondition()))
}

fn of_put(put: Put) -> Result<Write, Fault> {
    let key = bytes(put.key);
    let value = match (put.value, put.text, put.value_file) {
        (Some(value), _, _) if !put.raw && value == "-" => read_value(Path::new("-"))?,
        (Some(value), _, _) | (_, Some(value), _) => bytes(value),
        (_, _, Some(file)) => read_value(&file)?,
        (None, None, None) => return Err(Fault::Usage("missing value".into())),
    };
    Ok(match put.keep_ttl {
        true => Write::put_keeping_ttl(key, value),
        false => Write::put_with(key, value, PutOptions { ttl: put.ttl, ..PutOptions::default() }),
    })
}

/// Reads a value. Stops after the maximum size, so that a large file does not exhaust the memory.
fn read_value(file: &Path) -> Result<Bytes, Fault> {
    let mut value = Vec::new();
    let limit = VALUE_BYTES_MAX as u64 + 1;
    let read = rushkv_protocol::input::open(file).and_then(|file| file.take(limit).read_to_end(&mut value));
    read.map_err(|error| Fault::local(format!("reading the value from {}", file.display()), error))?;
    if value.len() as u64 == limit {
        let message =
            format!("the value in {} is too large; the limit is {VALUE_BYTES_MAX} bytes", file.display());
        return Err(Fault::Call(Error::new(Reason::TooLarge, message)));
    }
    Ok(value.into())
}

pub(in crate::cli) async fn run(session: &mut Session, write: Write) -> terminal::Outcome {
    let key = write.key.clone();
    let outcome = session.client.write(write).await?;
    let Some(line) = to_line(&outcome) else { return Err(no_such_key(&key)) };
    match session.printer.format() {
        Format::Table | Format::Plain => session.printer.line(&line)?,
        Format::Json => session.printer.json(&to_json(&key, &outcome))?,
    }
    Ok(0)
}

/// Returns `None` if the write has found no key to delete or to touch.
pub(super) fn to_line(outcome: &Outcome) -> Option<String> {
    let has_effect = outcome.existed || outcome.version > 0;
    has_effect.then(|| outcome.sum.map_or("OK".into(), |sum| sum.to_string()))
}

pub(super) fn to_json(key: &[u8], outcome: &Outcome) -> Value {
    let mut object = Value::Object(key_object(key));
    object["existed"] = outcome.existed.into();
    object["revision"] = outcome.revision.into();
    if outcome.version > 0 {
        object["version"] = outcome.version.into();
    }
    if let Some(etag) = outcome.etag {
        object["etag"] = etag.to_string().into();
    }
    if let Some(sum) = outcome.sum {
        object["value"] = sum.into();
    }
    object
}

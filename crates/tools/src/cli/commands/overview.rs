//! Implements the commands that show which keys there are, without their values: `count`, `ls` and `du`.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use serde_json::{Map, Value, json};

use super::data;
use crate::cli::{Session, args, hints};
use crate::terminal::table::{Cell, column};
use crate::terminal::text::{escape, insert_bytes};
use crate::terminal::{Fault, Format, Outcome};
use rushkv_client::{Count, Keys, ScanOptions};
use rushkv_protocol::proto::v1::CountRequest;

/// `ls` reads this many keys at a time. If the last one is below a longer prefix, it then skips the rest of that prefix.
const LISTED_KEYS: u64 = 256;

pub(super) fn keys(count: u64) -> String {
    format!("{count} {}", if count == 1 { "key" } else { "keys" })
}

pub(super) async fn count_with_progress(
    session: &Session,
    Keys { start, end }: Keys,
) -> Result<Count, Fault> {
    Ok(send_count(session, CountRequest { start, end, ..CountRequest::default() }).await?.0)
}

async fn send_count(
    session: &Session,
    request: CountRequest,
) -> Result<(Count, BTreeMap<Bytes, Count>), Fault> {
    let bar = session.printer.bar(None, "", "{pos} keys counted");
    let counted = session.client.count_with_progress(request, |total| bar.set_position(total.keys)).await;
    bar.finish_and_clear();
    Ok(counted?)
}

pub(in crate::cli) async fn count(session: &mut Session, args: args::Count) -> Outcome {
    let prefix = args.prefix.or(args.positional);
    let count = count_with_progress(session, data::keys(prefix.clone(), args.start, args.end)).await?;
    if count.keys == 0 {
        hints::after_no_match(prefix.map(data::bytes).as_deref(), &mut session.printer);
    }
    match session.printer.format() {
        Format::Table | Format::Plain => session.printer.line(&count.keys.to_string())?,
        Format::Json => {
            session.printer.json(&json!({ "key_count": count.keys, "data_bytes": count.bytes }))?
        }
    }
    Ok(0)
}

/// The levels of the keys with a prefix.
struct Levels {
    prefix: Bytes,
    separator: Bytes,
}

impl Levels {
    fn of(args: args::Ls) -> Levels {
        let prefix = args.prefix.or(args.positional).map(data::bytes).unwrap_or_default();
        Levels { prefix, separator: args.separator.into() }
    }

    /// Iterates over the longer prefixes of a key, shortest first.
    fn below<'a>(&'a self, key: &'a Bytes) -> impl Iterator<Item = Bytes> {
        let start = self.prefix.len().min(key.len());
        let separators = memchr::memmem::find_iter(&key[start..], &self.separator);
        separators.map(move |at| key.slice(..start + at + self.separator.len()))
    }
}

pub(in crate::cli) async fn ls(session: &mut Session, args: args::Ls) -> Outcome {
    let levels = Levels::of(args);
    let mut unread = Keys::prefix(levels.prefix.clone());
    // The longer prefix that the last key belongs to.
    let mut inside: Option<Bytes> = None;
    loop {
        let Keys { start, end } = unread.clone();
        let options = ScanOptions { start, end, keys_only: true, ..ScanOptions::all() }.limit(LISTED_KEYS);
        let page: Vec<_> = session.client.scan(options).try_collect().await?;
        if page.is_empty() && unread.start == levels.prefix {
            hints::after_no_match(Some(&levels.prefix), &mut session.printer);
        }
        for record in &page {
            let longer = levels.below(&record.key).next();
            match &longer {
                None => print_entry(session, "key", &record.key)?,
                Some(prefix) if longer != inside => print_entry(session, "prefix", prefix)?,
                Some(_) => {}
            }
            inside = longer;
        }
        let Some(last) = page.last().filter(|_| page.len() as u64 == LISTED_KEYS) else { return Ok(0) };
        unread.start =
            inside.clone().map_or_else(|| after(last.key.clone()), |prefix| Keys::prefix(prefix).end);
        if unread.start.is_empty() || !unread.ends_after(&unread.start) {
            return Ok(0);
        }
    }
}

/// Returns the start of a scan that continues after a key, or nothing if there can't be a further key.
fn after(key: Bytes) -> Bytes {
    // A scan does not accept the successor of the longest key, but no other key starts with that one.
    if key.len() < rushkv_client::limits::KEY_BYTES_MAX { Keys::one(key) } else { Keys::prefix(key) }.end
}

fn print_entry(session: &mut Session, kind: &str, name: &[u8]) -> Result<(), Fault> {
    match session.printer.format() {
        Format::Table | Format::Plain => session.printer.line(&escape(name)),
        Format::Json => session.printer.json(&Value::Object(object_with(kind, name))),
    }
}

fn object_with(field: &str, bytes: &[u8]) -> Map<String, Value> {
    let mut object = Map::new();
    insert_bytes(&mut object, field, bytes);
    object
}

pub(in crate::cli) async fn du(session: &mut Session, args::Du { levels, depth }: args::Du) -> Outcome {
    let levels = Levels::of(levels);
    let separator = if depth == 0 { Bytes::new() } else { levels.separator.clone() };
    let request = CountRequest { prefix: levels.prefix.clone(), separator, depth, ..CountRequest::default() };
    let (total, parts) = send_count(session, request).await?;
    if total.keys == 0 {
        hints::after_no_match(Some(&levels.prefix), &mut session.printer);
    }
    let mut sums: BTreeMap<Bytes, Count> = BTreeMap::new();
    for (longest, count) in parts {
        levels.below(&longest).for_each(|prefix| *sums.entry(prefix).or_default() += count);
    }
    let lines = sums.into_iter().chain([(levels.prefix, total)]);
    if session.printer.format() == Format::Json {
        for (prefix, count) in lines {
            let mut object = object_with("prefix", &prefix);
            object
                .extend([("key_count".into(), count.keys.into()), ("data_bytes".into(), count.bytes.into())]);
            session.printer.json(&Value::Object(object))?;
        }
        return Ok(0);
    }
    let is_table = session.printer.format() == Format::Table;
    let row = |(prefix, count): (Bytes, Count)| {
        let name = if prefix.is_empty() && is_table { "(all keys)".into() } else { escape(&prefix) };
        vec![Cell::Number(count.keys), Cell::Size(count.bytes), Cell::Typed(name)]
    };
    let columns = [column("KEYS", "key_count"), column("SIZE", "data_bytes"), column("PREFIX", "prefix")];
    session.printer.rows(&columns, &Vec::from_iter(lines.map(row)))?;
    Ok(0)
}

//! Lists the values that a key has had, or the single changes below a prefix.

use std::collections::VecDeque;

use futures_util::{StreamExt as _, TryStreamExt as _};
use rushkv_protocol::proto::v1::{Change, EventKind};
use serde_json::{Map, Value};

use crate::backup::chain::{self, Opened, Part, Step};
use crate::backup::format::Frame;
use crate::backup::location::Target;
use crate::backup::timeline::Dated;
use crate::backup::{Result, bar, place_of, verify};
use crate::terminal::table::column;
use crate::terminal::{Cell, Format, Printer, text};

/// Older rows are dropped to stay within this, whatever `--limit` allows.
const BYTES_MAX: usize = 16 << 20;

/// The memory of a row while it is printed, besides its key and its value.
const ROW_BYTES: usize = 400;

/// A table shows this much of a value.
const VALUE_CHARS_MAX: usize = 60;

pub enum Selection {
    Key(Vec<u8>),
    Prefix(Vec<u8>),
}

impl Selection {
    fn has(&self, key: &[u8]) -> bool {
        match self {
            Selection::Key(wanted) => key == wanted,
            Selection::Prefix(prefix) => key.starts_with(prefix),
        }
    }
}

struct Row {
    /// `None` if it happened before the history begins.
    from: Option<u64>,
    to: u64,
    what: &'static str,
    key: Option<Vec<u8>>,
    value: Option<Vec<u8>>,
    revision: Option<u64>,
}

impl Row {
    fn bytes(&self) -> usize {
        ROW_BYTES + self.key.iter().chain(&self.value).map(Vec::len).sum::<usize>()
    }
}

/// The newest rows.
#[derive(Default)]
struct Rows {
    rows: VecDeque<Row>,
    limit: usize,
    bytes: usize,
    dropped: u64,
    /// The times of the next rows.
    from: Option<u64>,
    to: u64,
    /// The revision of the last change, and whether its key then existed.
    last: (u64, bool),
}

impl Rows {
    fn add(&mut self, what: &'static str, change: Option<&Change>) {
        // A slice would keep the whole segment in memory.
        let key = change.map(|change| change.key.to_vec());
        let value = change.filter(|change| change.version > 0).map(|change| change.value.to_vec());
        let revision = change.map(|change| change.revision).filter(|revision| *revision > 0);
        self.last = change.map_or(self.last, |change| (change.revision.max(self.last.0), change.version > 0));
        let row = Row { from: self.from, to: self.to, what, key, value, revision };
        self.bytes += row.bytes();
        self.rows.push_back(row);
        while self.rows.len() > self.limit || (self.bytes > BYTES_MAX && self.rows.len() > 1) {
            self.bytes -= self.rows.pop_front().map_or(0, |row| row.bytes());
            self.dropped += 1;
        }
    }
}

/// Returns whether there was nothing to show. Sets `damage` if a segment can't be read.
pub async fn show(
    target: &Target,
    start: &Dated,
    steps: &[Step<'_>],
    selection: &Selection,
    limit: usize,
    damage: &mut Option<String>,
    printer: &mut Printer,
) -> Result<bool> {
    let mut rows = Rows { limit, to: start.at, ..Rows::default() };
    let key = if let Selection::Key(key) = selection { Some(&key[..]) } else { None };
    let bar = bar(printer, key.map_or(0, |_| start.name.segments) + chain::segment_count(steps), "reading");
    if let Some(key) = key
        && let Some(record) = record_at(target, start, key, || bar.inc(1)).await?
    {
        rows.add("found", Some(&record));
    }
    // Whether the key was copied again in this step, and has not turned up so far.
    let mut is_missing = false;
    let mut parts = Box::pin(chain::read(target, steps));
    loop {
        let part = parts.try_next().await?;
        if is_missing && rows.last.1 && matches!(part, None | Some(Part::Step(_))) {
            rows.add(
                "gone",
                Some(&Change { key: key.unwrap_or_default().to_vec().into(), ..Change::default() }),
            );
        }
        match part {
            None => break,
            Some(Part::Step(opened)) => {
                (rows.from, rows.to) = (Some(opened.step.from.at), opened.step.to.at);
                is_missing = key.is_some_and(|key| is_copied_again(&opened, key));
                if opened.is_gap() {
                    rows.add("gap", None);
                }
            }
            Some(Part::Damage(problem)) => {
                rows.add("gap", None);
                is_missing = false;
                *damage = Some(problem);
            }
            Some(Part::Segment(_, frames)) => {
                for Frame { changes, page, .. } in &frames {
                    for change in changes.iter().filter(|change| selection.has(&change.key)) {
                        rows.add(name_of(change.kind()), Some(change));
                        is_missing = false;
                    }
                    if let Some(record) = page.iter().find(|change| Some(&change.key[..]) == key) {
                        if record.mod_revision > rows.last.0 {
                            rows.add("found", Some(record));
                        }
                        is_missing = false;
                    }
                }
                bar.inc(1);
            }
        }
    }
    drop(bar);
    let is_empty = rows.dropped == 0 && rows.rows.iter().all(|row| row.key.is_none());
    print(rows, printer).map(|()| is_empty)
}

fn is_copied_again(opened: &Opened, key: &[u8]) -> bool {
    !opened.old_copies.contains(&opened.point.copies[place_of(&opened.point.cut.partitions, key)])
}

fn name_of(kind: EventKind) -> &'static str {
    match kind {
        EventKind::Put | EventKind::Unspecified => "put",
        EventKind::Delete => "delete",
        EventKind::Expire => "expire",
        EventKind::Touch => "touch",
    }
}

async fn record_at(target: &Target, at: &Dated, key: &[u8], advance: impl Fn()) -> Result<Option<Change>> {
    let copies = verify::point(target, &at.name).await?.copies;
    let mut segments = verify::segments(target, &at.name.backup, (0..at.name.segments).rev());
    while let Some((_, segment)) = segments.next().await {
        let frames = segment?.frames;
        let all = frames.iter().filter(|frame| copies.contains(&frame.copy)).flat_map(Frame::all);
        if let Some(last) = all.filter(|change| change.key == key).last() {
            return Ok((last.version > 0).then(|| last.clone()));
        }
        advance();
    }
    Ok(None)
}

fn print(Rows { rows, dropped, .. }: Rows, printer: &mut Printer) -> Result<()> {
    let format = printer.format();
    let bytes = |bytes: &Option<Vec<u8>>, chars_max: usize| {
        let Some(mut text) = bytes.as_deref().map(text::escape) else { return Cell::Missing };
        if let Some((end, _)) = text.char_indices().nth(chars_max).filter(|_| format == Format::Table) {
            text.replace_range(end.., "...");
        }
        Cell::Typed(text)
    };
    let cells = |row: &Row| {
        vec![
            row.from.map_or(Cell::Missing, |from| text::exact_time(from).into()),
            text::exact_time(row.to).into(),
            row.what.into(),
            bytes(&row.key, usize::MAX),
            bytes(&row.value, VALUE_CHARS_MAX),
        ]
    };
    let object = |row: &Row| {
        let mut object = Map::new();
        object.insert("from".into(), row.from.map(text::exact_time).into());
        object.insert("to".into(), text::exact_time(row.to).into());
        object.insert("change".into(), row.what.into());
        row.key.iter().for_each(|key| text::insert_bytes(&mut object, "key", key));
        row.value.iter().for_each(|value| text::insert_bytes(&mut object, "value", value));
        object.extend(row.revision.map(|revision| ("revision".into(), revision.into())));
        Value::Object(object)
    };
    let columns = [("FROM", "from"), ("TO", "to"), ("CHANGE", "change"), ("KEY", "key"), ("VALUE", "value")];
    match format {
        Format::Json => printer.json(&rows.iter().map(object).collect())?,
        Format::Table | Format::Plain => {
            let columns = columns.map(|(title, name)| column(title, name));
            printer.rows(&columns, &rows.iter().map(cells).collect::<Vec<_>>())?
        }
    }
    printer.flush()?;
    if dropped > 0 {
        printer.message(&format!(
            "Earlier rows that are left out: {dropped}. To see them, use --to or --limit."
        ));
    }
    Ok(())
}

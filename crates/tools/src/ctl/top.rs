//! Implements `rushkvctl top`.

use std::cmp::Reverse;
use std::time::Duration;

use bytes::Bytes;
use serde_json::{Map, Value};

use super::health;
use crate::terminal::table::{self, Column, column};
use crate::terminal::{Cell, Fault, Format, Outcome, Printer, text};
use rushkv_client::Client;
use rushkv_protocol::pattern;
use rushkv_protocol::proto::v1;
use rushkv_protocol::rpc::Kind;
use rushkv_protocol::safe_retries::may_retry;

pub const HELP: &str = "Examples:
  rushkvctl top
  rushkvctl top -o table --rows 20 | less
  rushkvctl top -o json | jq '.keys[0]'

On a terminal, the tables are drawn again every 2 s. Rates are means over the last 10 s.
Users are ranked by their work: their calls, their keys and their bytes. Without the rule monitor, you see only your own.
The rates of keys and partitions are estimated from one call in 32. A call counts for the node that received it.
A hot key that ends with * is the prefix of scans, counts or deletions, and has the rate of their keys.
If a node does not respond, its calls are missing, and the command exits with 5.
A key that you may not read is shown as (hidden); the rule 'read *' shows all.

A call is slow from 100 ms on, and is listed for up to 5 minutes. Its milliseconds went into:
  QUEUE   waiting for a processor, for memory or for the user's turn, and the way to the leader
  LOCK    waiting for keys that a transaction across partitions has locked
  DISK    reads, and slow writes to the log, on NODE
  REPL    replication: waiting for a leader, for earlier writes, and for a majority of the replicas";

const INTERVAL: Duration = Duration::from_secs(2);

/// Moves the cursor to the top, and erases what follows.
const CLEAR_SCREEN: &str = "\x1b[H\x1b[J";

/// The columns and lines for tables that are not on a terminal.
const DEFAULT_SIZE: (usize, usize) = (160, 40);

/// The title, the headers, the gaps, a warning and the cursor.
const FIXED_LINES: usize = 13;

/// Smaller differences between the fsyncs of two nodes mean nothing.
const FSYNC_NOISE_MS: u64 = 20;

/// A key keeps this many characters, even if its row then wraps.
const KEY_CHARS_MIN: usize = 9;

#[derive(Debug, Clone, PartialEq, clap::Args)]
#[group(skip)]
pub struct Args {
    /// Print the tables once, even on a terminal
    #[arg(long)]
    once: bool,
    /// Print again every 2 s, even in a pipe or with -o json
    #[arg(long, conflicts_with = "once")]
    watch: bool,
    /// Maximum number of rows in each list [default: in tables as many as fit, otherwise all]
    #[arg(long, value_name = "COUNT")]
    rows: Option<usize>,
}

pub(super) async fn run(args: Args, client: &Client, printer: &mut Printer) -> Outcome {
    let repeats = args.watch || (printer.is_screen() && !args.once);
    let mut latest = Ok(client.top().await?);
    loop {
        if repeats && printer.is_screen() {
            printer.data(CLEAR_SCREEN.as_bytes())?;
            printer.line(&format!("{}; means over 10 s; Ctrl-C ends", text::time(text::unix_ms())))?;
        }
        let is_complete = latest.as_ref().is_ok_and(|top| top.nodes.iter().all(|node| node.is_reachable));
        match latest {
            Ok(top) => print(top, args.rows, printer)?,
            // Operators watch this during outages.
            Err(error) if may_retry(Kind::Read, &error) => {
                printer.flush()?;
                printer.message(&format!("{error}; trying again"));
            }
            Err(error) => return Err(error.into()),
        }
        if !repeats {
            return Ok(health::exit(is_complete));
        }
        tokio::time::sleep(INTERVAL).await;
        latest = client.top().await;
    }
}

/// Each cell has its column beside it.
type Row = Vec<(Column, Cell)>;

fn print(mut top: v1::TopResponse, rows_max: Option<usize>, printer: &mut Printer) -> Result<(), Fault> {
    let format = printer.format();
    let (width, height) = printer.screen_size().unwrap_or(DEFAULT_SIZE);
    // In a large cluster, the rows that fit have to include the slow disk. Healthy ones keep their places.
    top.nodes.sort_by_key(|node| Reverse(node.fsync_ms.unwrap_or(0.0) as u64 / FSYNC_NOISE_MS));
    let shows_errors = format != Format::Table || top.slow_calls.iter().any(|call| !call.error.is_empty());
    let slow_calls = top.slow_calls.iter().map(|row| slow_call(row, format, shows_errors));
    let lists: [(&str, &str, Vec<Row>); 5] = [
        ("users", "no calls", top.users.iter().map(user).collect()),
        ("keys", "no hot keys", top.keys.iter().map(|row| key(row, format)).collect()),
        ("partitions", "no busy partitions", top.partitions.iter().map(partition).collect()),
        ("nodes", "no nodes", top.nodes.iter().map(node).collect()),
        ("slow_calls", "no slow calls", slow_calls.collect()),
    ];
    let lines = |rows_max: usize| lists.iter().map(|(.., rows)| rows.len().min(rows_max)).sum::<usize>();
    let fitting = (1..height).rfind(|rows_max| FIXED_LINES + lines(*rows_max) <= height).unwrap_or(1);
    let rows_max = rows_max.unwrap_or(if format == Format::Table { fitting } else { usize::MAX });

    let mut json = Map::new();
    let mut tables = Vec::new();
    for (name, if_empty, rows) in lists {
        let columns: Vec<Column> = rows.iter().take(1).flatten().map(|(column, _)| *column).collect();
        let gap =
            if rows.len() > rows_max { format!("  ({} more)", rows.len() - rows_max) } else { String::new() };
        let cells = |row: Row| Vec::from_iter(row.into_iter().map(|(_, cell)| cell));
        let mut rows: Vec<Vec<Cell>> = rows.into_iter().take(rows_max).map(cells).collect();
        match format {
            Format::Json => drop(json.insert(name.into(), table::rows_json(&columns, &rows))),
            // Only a user without the rule `monitor` gets no node.
            Format::Table if top.nodes.is_empty() && matches!(name, "partitions" | "nodes") => {}
            Format::Table if columns.is_empty() => tables.push(format!("{if_empty}\n")),
            Format::Table => tables.push(fitted_table(&columns, rows, width) + &gap),
            Format::Plain => {
                rows.iter_mut().for_each(|row| row.insert(0, name.into()));
                printer.rows(&columns, &rows)?;
            }
        }
    }
    if format == Format::Json {
        set_exact_keys(&mut json["keys"], top.keys.iter().map(|row| &row.key));
        set_exact_keys(&mut json["slow_calls"], top.slow_calls.iter().map(|row| &row.key));
        printer.json(&json.into())?;
    }
    tables.iter().try_for_each(|table| printer.data(format!("{table}\n").as_bytes()))?;
    printer.flush()?;
    for node in top.nodes.iter().filter(|node| !node.is_reachable) {
        printer.message(&format!("warning: {} does not respond, so its calls are missing", node.node));
    }
    Ok(())
}

/// Makes a table narrow enough by cutting out the middle of its keys. Their start names the team, and their end tells them apart.
fn fitted_table(columns: &[Column], mut rows: Vec<Vec<Cell>>, width: usize) -> String {
    let whole = table::rows_table(columns, &rows);
    let excess = whole.lines().map(|line| line.chars().count().saturating_sub(width)).max().unwrap_or(0);
    let Some(at) = columns.iter().position(|column| column.name == "key") else { return whole };
    let keys = Vec::from_iter(rows.iter_mut().filter_map(|row| match &mut row[at] {
        Cell::Text(key) => Some(key),
        _ => None,
    }));
    let longest = keys.iter().map(|key| key.chars().count()).max().unwrap_or(0);
    let room = longest.saturating_sub(excess).max(KEY_CHARS_MIN);
    for key in keys {
        let letters = Vec::from_iter(key.chars());
        if letters.len() > room {
            let half = (room - 3) / 2;
            *key = letters[..half].iter().chain(&['.'; 3]).chain(&letters[letters.len() - half..]).collect();
        }
    }
    table::rows_table(columns, &rows)
}

/// A key that is not text becomes `key_base64`, as in all other commands.
fn set_exact_keys<'a>(rows: &mut Value, keys: impl Iterator<Item = &'a Option<Bytes>>) {
    for (row, key) in rows.as_array_mut().into_iter().flatten().zip(keys) {
        if let (Value::Object(row), Some(key)) = (row, key) {
            row.remove("key");
            text::insert_bytes(row, "key", key);
        }
    }
}

fn key_cell(key: Option<&Bytes>, format: Format) -> Cell {
    match (key.map(|key| String::from_utf8_lossy(key)), format) {
        (None, Format::Table) => "(hidden)".into(),
        (None, _) => Cell::Missing,
        (Some(key), _) => (*key).into(),
    }
}

/// Rounds up, so that only a rate of nothing is 0.
fn rate(per_second: f64) -> Cell {
    Cell::Number(per_second.ceil() as u64)
}

fn user(row: &v1::UserLoad) -> Row {
    vec![
        (column("USER", "user"), Cell::name(&row.user)),
        (column("CALLS/S", "calls_per_second"), rate(row.calls_per_second)),
        (column("ERRORS/S", "errors_per_second"), rate(row.errors_per_second)),
        (column("IN/S", "received_bytes_per_second"), Cell::Size(row.received_bytes_per_second as u64)),
        (column("OUT/S", "sent_bytes_per_second"), Cell::Size(row.sent_bytes_per_second as u64)),
        (column("KEYS/S", "keys_per_second"), rate(row.keys_per_second)),
    ]
}

fn key(row: &v1::KeyLoad, format: Format) -> Row {
    let pattern = row.key.as_ref().filter(|_| row.is_prefix).map(|prefix| pattern::show(prefix).into());
    let mut cells = vec![
        (column("HOT KEY", "key"), key_cell(pattern.as_ref().or(row.key.as_ref()), format)),
        (column("READS/S", "reads_per_second"), rate(row.reads_per_second)),
        (column("WRITES/S", "writes_per_second"), rate(row.writes_per_second)),
        (
            column("PARTITION", "partition"),
            if row.is_prefix { Cell::Missing } else { Cell::Number(row.partition.into()) },
        ),
        (column("MAIN USER", "user"), Cell::name(&row.user)),
    ];
    cells.extend((format == Format::Json).then_some((column("", "is_prefix"), Cell::Flag(row.is_prefix))));
    cells
}

fn partition(row: &v1::PartitionLoad) -> Row {
    vec![
        (column("PARTITION", "partition"), Cell::Number(row.partition.into())),
        (column("CALLS/S", "calls_per_second"), rate(row.calls_per_second)),
        (column("LEADER", "leader"), Cell::name(&row.leader)),
    ]
}

fn node(row: &v1::NodeLoad) -> Row {
    vec![
        (column("NODE", "node"), Cell::name(&row.node)),
        (column("CALLS/S", "calls_per_second"), rate(row.calls_per_second).known(row.is_reachable)),
        (column("FSYNC MS", "fsync_ms"), row.fsync_ms.map_or(Cell::Unknown, Cell::Decimal)),
    ]
}

fn slow_call(call: &v1::SlowCall, format: Format, shows_errors: bool) -> Row {
    let ms = |ms: u32| Cell::Number(ms.into());
    let age = Duration::from_millis(text::unix_ms().saturating_sub(call.at_unix_ms));
    let at = if format == Format::Table { text::rounded(age) } else { text::time(call.at_unix_ms) };
    let mut row = vec![
        (column("SLOW CALL", "method"), Cell::name(&call.method)),
        (column("AGO", "at"), at.into()),
        (column("USER", "user"), Cell::name(&call.user)),
        (column("MS", "total_ms"), ms(call.total_ms)),
        (column("QUEUE", "queue_ms"), ms(call.queue_ms)),
        (column("LOCK", "lock_ms"), ms(call.lock_ms)),
        (column("DISK", "disk_ms"), ms(call.disk_ms)),
        (column("REPL", "replication_ms"), ms(call.replication_ms)),
        (column("NODE", "node"), Cell::name(&call.node)),
        (column("ERROR", "error"), Cell::name(&call.error)),
        (column("KEY", "key"), call.partition.map_or(Cell::Missing, |_| key_cell(call.key.as_ref(), format))),
    ];
    // The key needs the room.
    row.retain(|(column, _)| shows_errors || column.name != "error");
    if format != Format::Table {
        row.push((
            column("PARTITION", "partition"),
            call.partition.map_or(Cell::Missing, |id| Cell::Number(id.into())),
        ));
    }
    row
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_narrow_table_keeps_both_ends_of_its_keys() {
        let rows = vec![vec![Cell::from("shop/sessions/europe/0042")], vec![Cell::from("short")]];
        let table = |width| fitted_table(&[column("KEY", "key")], rows.clone(), width);
        assert_eq!(table(25), "KEY\nshop/sessions/europe/0042\nshort\n");
        assert_eq!(table(13), "KEY\nshop/.../0042\nshort\n");
    }
}

//! Implements `rushkvctl quota`.

use serde_json::json;

use super::users::{print, warn};
use crate::terminal::table::{Column, column};
use crate::terminal::text::size;
use crate::terminal::{Cell, Fault, Outcome, Printer};
use rushkv_client::Client;
use rushkv_client::error::{Error, Reason};
use rushkv_protocol::proto::v1;
use rushkv_protocol::{pattern, shell, units};

pub const EXAMPLES: &str = "Examples:
  rushkvctl quota set 'app/*' 10GiB
  rushkvctl quota list
  rushkvctl quota remove 'app/*'

A quota counts keys and values once, without their replicas. From its limit on, writes that add
data fail. A fast writer can exceed the limit by what it writes in about a second.";

const COLUMNS: [Column; 5] = [
    column("PREFIX", "prefix"),
    column("USED", "used_bytes"),
    column("LIMIT", "limit_bytes"),
    column("USED%", "used_percent"),
    column("STATE", "state"),
];

#[derive(Debug, Clone, PartialEq, clap::Subcommand)]
pub enum Command {
    /// List all quotas with their usage
    ///
    /// The state is "ok", "full", or "counting" while the usage of some partitions is unknown.
    List,
    /// Add or change the quota of a prefix
    Set {
        /// Start of the keys, with or without * at its end; '*' alone stands for all keys
        #[arg(value_parser = prefix)]
        prefix: String,
        /// Limit for the keys and their values: 500MiB, 10GB
        #[arg(value_parser = limit)]
        limit: u64,
    },
    /// Remove the quota of a prefix
    Remove {
        /// The prefix, as `rushkvctl quota list` shows it
        #[arg(value_parser = prefix)]
        prefix: String,
    },
}

/// Accepts a prefix as rules have it, too. An empty word is more likely an unset variable than all keys.
pub(super) fn prefix(text: &str) -> Result<String, String> {
    let text = match text.trim() {
        "" => return Err("the prefix is empty; for all keys, use '*'".into()),
        text if text.ends_with('*') => text.to_string(),
        text => format!("{text}*"),
    };
    if text.matches('*').count() > 1 {
        return Err("a \"*\" can only stand at the end; give each prefix a quota of its own".into());
    }
    Ok(String::from_utf8_lossy(pattern::parse(text.as_bytes())?).into())
}

fn pattern_of(prefix: &str) -> String {
    String::from_utf8_lossy(&pattern::show(prefix.as_bytes())).into()
}

/// A small number needs a unit, because a forgotten one, or 0 for "unlimited", would stop all writes of a team.
pub(super) fn limit(text: &str) -> Result<u64, String> {
    let has_unit = text.trim_end().ends_with(char::is_alphabetic);
    let bytes = units::size(text).ok().filter(|bytes| has_unit || *bytes >= 100_000);
    bytes.ok_or_else(|| "use a size with a unit, such as 500MiB or 10GB".into())
}

pub(super) async fn run(command: Command, client: &Client, printer: &mut Printer) -> Outcome {
    let (prefix, limit) = match command {
        Command::List => {
            printer.rows(&COLUMNS, &Vec::from_iter(client.quotas().await?.iter().map(row)))?;
            return Ok(0);
        }
        Command::Set { prefix, limit } => (prefix, Some(limit)),
        Command::Remove { prefix } => (prefix, None),
    };
    // An administrator may lack the right to list them.
    let before = client.quotas().await.unwrap_or_default().into_iter().find(|quota| quota.prefix == prefix);
    let v1::SetQuotaResponse { changed, outdated_nodes } = client.set_quota(&prefix, limit).await?;
    let outdated =
        |node| format!("{node} can't be reached, and keeps the previous quotas until the connection is back");
    warn(&Vec::from_iter(outdated_nodes.iter().map(outdated)), printer);
    let pattern = pattern_of(&prefix);
    if let Some((before, limit)) = before.zip(limit).filter(|(before, limit)| *limit < before.limit_bytes) {
        if before.used_bytes >= limit {
            warn(
                &[format!("{pattern} uses {}, so writes that add data now fail", size(before.used_bytes))],
                printer,
            );
        }
        let old = units::show_size(before.limit_bytes);
        if let Some(word) = shell::word(&pattern) {
            let end_of_flags = if pattern.starts_with('-') { "-- " } else { "" };
            printer.message(&format!("to undo this: rushkvctl quota set {end_of_flags}{word} {old}"));
        }
    }
    let text = match limit {
        Some(limit) => format!("the quota of {pattern} is {}", size(limit)),
        None if changed => format!("the quota of {pattern} is removed"),
        None => {
            return Err(Fault::from(Error::new(
                Reason::NotFound,
                format!("{pattern} has no quota; rushkvctl quota list shows all"),
            )));
        }
    };
    print(printer, &text, json!({ "prefix": pattern, "limit_bytes": limit, "changed": changed }))
}

fn row(&v1::QuotaUsage { ref prefix, limit_bytes, used_bytes, is_complete }: &v1::QuotaUsage) -> Vec<Cell> {
    let state = match is_complete {
        _ if used_bytes >= limit_bytes => "full",
        true => "ok",
        false => "counting",
    };
    let percent = used_bytes.saturating_mul(100).checked_div(limit_bytes).map_or(Cell::Unknown, Cell::Number);
    vec![
        Cell::Typed(pattern_of(prefix)),
        Cell::Size(used_bytes),
        Cell::Size(limit_bytes),
        percent,
        state.into(),
    ]
}

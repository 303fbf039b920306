//! Implements the command `snapshot`, which opens or closes a snapshot for later commands.

use serde_json::json;

use super::data::bytes;
use crate::cli::Session;
use crate::cli::args::Snapshot;
use crate::terminal::{Fault, Format, Outcome};
use rushkv_client::Keys;
use rushkv_protocol::error::excerpt;

pub(in crate::cli) async fn run(session: &mut Session, args: Snapshot) -> Outcome {
    if let Some(word) = args.words.first() {
        return Err(Fault::Usage(format!(
            "snapshot does not take {:?}; use --prefix PREFIX or --close ID, or for a backup, rushkvctl backup create URL",
            excerpt(&word.to_string_lossy())
        )));
    }
    if let Some(id) = args.close {
        session.client.snapshot_with_id(id)?.close().await?;
        return Ok(0);
    }
    let mut ranges = Vec::from_iter(args.prefixes.into_iter().map(bytes).map(Keys::prefix));
    if ranges.is_empty() {
        ranges.push(Keys::default());
    }
    let id = session.client.snapshot(ranges).await?.into_id();
    match session.printer.format() {
        Format::Table | Format::Plain => session.printer.line(&id)?,
        Format::Json => session.printer.json(&json!({ "snapshot": id }))?,
    }
    Ok(0)
}

//! Writes the old values of an undo, each on the condition that nobody has changed its key, and lists the keys that it skips.

use bytes::Bytes;
use rushkv_client::error::Reason;
use rushkv_client::{Client, Precondition, Write};
use rushkv_protocol::Action;
use rushkv_protocol::limits::BATCH_OPERATIONS_MAX;

use crate::backup::Result;
use crate::backup::restore::BATCH_BYTES;
use crate::terminal::{Fault, Format, Printer, text};

/// How many keys are read at once. Their values can be large.
const READS_MAX: usize = 64;

/// A write with `Precondition::None` is never sent: its key is known to have changed.
#[derive(Default)]
pub struct Writer {
    pub is_dry_run: bool,
    batch: Vec<Write>,
    bytes: usize,
    pub put_back: u64,
    pub removed: u64,
    /// The keys that are as they were before, for example after an interrupted undo.
    pub already: u64,
    pub skipped: u64,
}

impl Writer {
    /// Returns whether the batch is full.
    pub fn add(&mut self, write: Write) -> bool {
        self.bytes += write.bytes();
        self.batch.push(write);
        self.bytes >= BATCH_BYTES || self.batch.len() == BATCH_OPERATIONS_MAX
    }

    /// Returns the keys that it has skipped.
    pub async fn flush(&mut self, client: &Client) -> Result<Vec<Bytes>> {
        self.bytes = 0;
        let is_sent = |write: &Write| {
            let has_no_effect = write.action == Action::Delete && write.precondition == Precondition::Absent;
            !self.is_dry_run && write.precondition != Precondition::None && !has_no_effect
        };
        let (sent, mut unsettled): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.batch).into_iter().partition(is_sent);
        let results = if sent.is_empty() { Vec::new() } else { client.batch_write(&sent).await? };
        for (write, result) in sent.into_iter().zip(results) {
            match result {
                Ok(_) => self.count_done(&write),
                Err(error) if error.reason == Reason::PreconditionFailed => unsettled.push(write),
                Err(error) => return Err(error.into()),
            }
        }
        let mut skipped = Vec::new();
        for writes in unsettled.chunks(READS_MAX) {
            let keys: Vec<_> = writes.iter().map(|write| write.key.clone()).collect();
            for (write, found) in writes.iter().zip(client.batch_get(&keys).await?) {
                let found = found?;
                let old = if let Action::Put { value, .. } = &write.action { Some(value) } else { None };
                let holds = found.as_ref().map_or(Precondition::Absent, |it| Precondition::Etag(it.etag))
                    == write.precondition;
                if self.is_dry_run && holds && (old.is_some() || found.is_some()) {
                    self.count_done(write);
                } else if found.as_ref().map(|it| &it.value) == old {
                    self.already += 1;
                } else {
                    skipped.push(write.key.clone());
                }
            }
        }
        self.skipped += skipped.len() as u64;
        Ok(skipped)
    }

    fn count_done(&mut self, write: &Write) {
        *(if write.action == Action::Delete { &mut self.removed } else { &mut self.put_back }) += 1;
    }
}

/// There can be millions, so each key gets a line of its own, also in JSON.
pub fn print_skipped(keys: &[Bytes], printer: &mut Printer) -> Result<()> {
    for key in keys {
        match printer.format() {
            Format::Table => printer.line(&format!("skipped {}", text::escape(key)))?,
            Format::Plain => printer.line(&format!("skipped_key\t{}", text::escape(key)))?,
            Format::Json => {
                let mut object = serde_json::Map::new();
                text::insert_bytes(&mut object, "skipped_key", key);
                printer.json(&object.into())?;
            }
        }
    }
    printer.flush()
}

/// A reader such as `head` must neither stop the undo halfway, nor hide its exit code.
pub fn unless_closed(printed: Result<()>) -> Result<()> {
    if matches!(printed, Err(Fault::Pipe)) { Ok(()) } else { printed }
}

//! Writes the old values of an undo, each on the condition that nobody has changed its key, and lists the keys that it skips.

use bytes::Bytes;
use rushkv_client::error::Reason;
use rushkv_client::{Client, Precondition, Write};
use rushkv_protocol::Action;
use rushkv_protocol::limits::BATCH_OPERATIONS_MAX;
use tokio::task::JoinSet;

use crate::backup::Result;
use crate::backup::restore::BATCH_BYTES;
use crate::terminal::{Fault, Format, Printer, text};

/// How many keys a batch reads at once. Their values can be large.
const READS_MAX: usize = 64;

/// How many batches are in flight while the backup is read further. A key is in only one, so their order does not matter.
const BATCHES_MAX: usize = 4;

#[derive(Debug, Clone, Copy, Default)]
pub struct Tally {
    pub put_back: u64,
    pub removed: u64,
    /// The keys that are as they were before, for example after an interrupted undo.
    pub already: u64,
    pub skipped: u64,
}

/// A write with `Precondition::None` is never sent: its key is known to have changed.
pub struct Writer {
    client: Client,
    is_dry_run: bool,
    batch: Vec<Write>,
    bytes: usize,
    running: JoinSet<Result<(Tally, Vec<Bytes>)>>,
    pub tally: Tally,
}

impl Writer {
    pub fn new(client: Client, is_dry_run: bool) -> Writer {
        Writer {
            client,
            is_dry_run,
            batch: Vec::new(),
            bytes: 0,
            running: JoinSet::new(),
            tally: Tally::default(),
        }
    }

    /// Returns the keys that earlier batches have skipped.
    pub async fn add(&mut self, write: Write) -> Result<Vec<Bytes>> {
        self.bytes += write.bytes();
        self.batch.push(write);
        if self.bytes < BATCH_BYTES && self.batch.len() < BATCH_OPERATIONS_MAX {
            return Ok(Vec::new());
        }
        self.send(BATCHES_MAX - 1).await
    }

    /// Waits for all writes, and returns the keys that they have skipped.
    pub async fn flush(&mut self) -> Result<Vec<Bytes>> {
        self.send(0).await
    }

    /// Starts the batch, and waits until at most `running_max` are in flight.
    async fn send(&mut self, running_max: usize) -> Result<Vec<Bytes>> {
        self.bytes = 0;
        self.running.spawn(settle(self.client.clone(), std::mem::take(&mut self.batch), self.is_dry_run));
        let mut skipped = Vec::new();
        while self.running.len() > running_max
            && let Some(done) = self.running.join_next().await
        {
            let (tally, keys) = done.map_err(|error| Fault::Local(error.to_string()))??;
            self.tally.put_back += tally.put_back;
            self.tally.removed += tally.removed;
            self.tally.already += tally.already;
            self.tally.skipped += keys.len() as u64;
            skipped.extend(keys);
        }
        Ok(skipped)
    }
}

impl Tally {
    fn count_done(&mut self, write: &Write) {
        *(if write.action == Action::Delete { &mut self.removed } else { &mut self.put_back }) += 1;
    }
}

/// Makes the writes, and reads the keys of those that have no effect. Also returns the keys that it has skipped.
async fn settle(client: Client, batch: Vec<Write>, is_dry_run: bool) -> Result<(Tally, Vec<Bytes>)> {
    let mut tally = Tally::default();
    let is_sent = |write: &Write| {
        let has_no_effect = write.action == Action::Delete && write.precondition == Precondition::Absent;
        !is_dry_run && write.precondition != Precondition::None && !has_no_effect
    };
    let (sent, mut unsettled): (Vec<_>, Vec<_>) = batch.into_iter().partition(is_sent);
    let results = if sent.is_empty() { Vec::new() } else { client.batch_write(&sent).await? };
    for (write, result) in sent.into_iter().zip(results) {
        match result {
            Ok(_) => tally.count_done(&write),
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
            let holds = found.as_ref().map_or(Precondition::Absent, |record| Precondition::Etag(record.etag))
                == write.precondition;
            if is_dry_run && holds && (old.is_some() || found.is_some()) {
                tally.count_done(write);
            } else if found.as_ref().map(|record| &record.value) == old {
                tally.already += 1;
            } else {
                skipped.push(write.key.clone());
            }
        }
    }
    Ok((tally, skipped))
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

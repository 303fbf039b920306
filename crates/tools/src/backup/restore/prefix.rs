//! Implements `rushkvctl restore --prefix`. It reads a backup backwards, so the first change that it finds for a key is the
//! state at the point, and clients never see an older one.

use std::collections::HashSet;
use std::os::unix::ffi::OsStringExt as _;

use futures_util::StreamExt as _;
use rushkv_client::error::Reason;
use rushkv_client::{Client, Precondition, Write};
use rushkv_protocol::Action;
use rushkv_protocol::limits::BATCH_OPERATIONS_MAX;
use xxhash_rust::xxh3::xxh3_128;

use super::replay::Replay;
use super::{BATCH_BYTES, print_losses};
use crate::backup::args::Restore;
use crate::backup::{Result, bar};
use crate::terminal::table::column;
use crate::terminal::{Cell, Printer, text};

/// The keys of changes have to be remembered. If there can be more, the backup is read once for each share of the keys.
const CHANGES_PER_PASS: u64 = 3_000_000;

#[derive(Default)]
struct Writer {
    batch: Vec<Write>,
    bytes: usize,
    written: u64,
    existing: u64,
}

impl Writer {
    async fn flush(&mut self, client: &Client, dry_run: bool) -> Result<()> {
        let batch = std::mem::take(&mut self.batch);
        self.bytes = 0;
        if dry_run || batch.is_empty() {
            for writes in batch.chunks(64) {
                let keys: Vec<_> = writes.iter().map(|write| write.key.clone()).collect();
                for (write, found) in writes.iter().zip(client.batch_get(&keys).await?) {
                    let is_kept = found?.is_some() && write.precondition == Precondition::Absent;
                    *(if is_kept { &mut self.existing } else { &mut self.written }) += 1;
                }
            }
            return Ok(());
        }
        for result in client.batch_write(&batch).await? {
            match result {
                Ok(_) => self.written += 1,
                Err(error) if error.reason == Reason::PreconditionFailed => self.existing += 1,
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }
}

pub async fn restore(
    replay: &mut Replay,
    args: Restore,
    client: &Client,
    printer: &mut Printer,
) -> Result<()> {
    let prefix = args.prefix.unwrap_or_default().into_vec();
    let into = args.into.map_or(prefix.clone(), |into| into.into_vec());
    let precondition = if args.overwrite { Precondition::None } else { Precondition::Absent };
    let mut changes = 0;
    replay
        .verify(printer, |_, frame| {
            changes += frame.changes.iter().filter(|change| change.key.starts_with(&prefix)).count()
        })
        .await?;
    print_losses(replay, printer);
    let passes = changes as u64 / CHANGES_PER_PASS + 1;
    let bar = bar(printer, passes * replay.segment_count(), "restoring");
    let mut writer = Writer::default();
    let mut expired = 0;
    let all = async {
        for pass in 0..passes {
            let mut seen = HashSet::new();
            let mut segments = replay.frames((0..replay.segment_count()).rev());
            while let Some((_, frames)) = segments.next().await {
                let frames = frames?;
                let now = if args.keep_ttl { 0 } else { text::unix_ms() }.max(replay.dated.latest);
                let changes = frames.iter().flat_map(|frame| {
                    frame
                        .changes
                        .iter()
                        .map(|change| (change, false))
                        .chain(frame.page.iter().map(|change| (change, true)))
                });
                for (change, is_oldest) in changes.rev() {
                    let Some(rest) = change.key.strip_prefix(&prefix[..]) else { continue };
                    let hash = xxh3_128(rest);
                    let is_newest = hash as u64 % passes == pass
                        && if is_oldest { !seen.contains(&hash) } else { seen.insert(hash) };
                    if !is_newest || change.version == 0 {
                        continue;
                    }
                    let Some(expiry) = replay.expiry(&change.key, change.expiry_ms, now) else {
                        expired += 1;
                        continue;
                    };
                    // A slice would keep the whole segment in memory.
                    let value = change.value.to_vec().into();
                    let ttl_ms = (expiry > 0).then(|| (expiry - now).max(1));
                    let write = Write::new([&into, rest].concat(), Action::Put { value, ttl_ms })
                        .only_if(precondition);
                    write.check()?;
                    writer.bytes += write.bytes();
                    writer.batch.push(write);
                    if writer.bytes >= BATCH_BYTES || writer.batch.len() == BATCH_OPERATIONS_MAX {
                        writer.flush(client, args.dry_run).await?;
                    }
                }
                writer.flush(client, args.dry_run).await?;
                bar.inc(1);
            }
        }
        Result::Ok(())
    };
    let result = all.await;
    drop(bar);
    result.inspect_err(|_| {
        printer.message("Not all keys were put back. It is safe to run the command again.")
    })?;
    let keys = writer.written + writer.existing;
    if keys + expired == 0 && replay.losses().is_none() {
        let message = format!(
            "the point has no key with the prefix \"{}\"; check the prefix, which takes no *, or use an earlier --at",
            text::escape(&prefix)
        );
        return Err(crate::terminal::Fault::not_found(message));
    }
    // An application that kept running has probably created the deleted keys again.
    if writer.existing > 0 {
        printer.message(
            "Some keys exist, and keep their present values. To replace them, add --overwrite. It resets all saved keys \
             with the prefix, also those that nobody deleted.",
        );
    }
    if args.dry_run {
        printer.message(
            "Nothing was changed, and the right to write was not checked. This would be the result:",
        );
    }
    printer.record(&[
        (column("Point", "point"), replay.dated.time().into()),
        (column("Backup", "backup"), replay.dated.name.backup.as_str().into()),
        (column("Keys", "key_count"), Cell::Number(keys)),
        (column("Written", "written"), Cell::Number(writer.written)),
        (column("Left as they are", "existing"), Cell::Number(writer.existing)),
        (column("Expired keys", "expired"), Cell::Number(expired)),
    ])
}

//! Implements `delete --prefix`, which counts the keys, asks for confirmation, and deletes the counted keys.
//!
//! Each key is deleted with the ETag from the count, so that a value that was written later is kept. The keys may not fit
//! into memory, so they are stored in a temporary file.

use std::io::{self, BufReader, BufWriter, Read, Seek as _};

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use serde_json::json;
use tempfile::SpooledTempFile;

use crate::cli::{Session, hints};
use crate::terminal::text::escape;
use crate::terminal::{Fault, Format, Outcome};
use rushkv_client::error::{Error, Reason};
use rushkv_client::{Client, Etag, Precondition, Record, ScanOptions, Write};

/// Number of keys per batch. Even with keys of maximum length, a batch fits into a message.
const BATCH_KEYS: u64 = 500;

/// The counted keys stay in memory up to this size.
const MEMORY_BYTES_MAX: usize = 16 * 1024 * 1024;

pub(in crate::cli) async fn run(session: &mut Session, prefix: Bytes, is_confirmed: bool) -> Outcome {
    if prefix.is_empty() {
        return Err(Fault::Usage("the prefix is empty, which would delete all keys".into()));
    }
    let options = ScanOptions { keys_only: true, ..ScanOptions::prefix(prefix.clone()) };
    let mut count = Count::read(&session.client, options.clone()).await?;
    if count.keys == 0 {
        hints::after_no_match(Some(&prefix), &mut session.printer);
    } else if !is_confirmed {
        confirm(session, &format!("{} with prefix {}", keys(count.keys), escape(&prefix)))?;
    }
    let bar = session.printer.bar(Some(count.keys), "{pos}/{len} keys", "{pos} keys");
    let mut deleted = 0;
    let result = delete(&session.client, options, &mut count, |more| {
        deleted += more;
        bar.set_position(deleted);
    })
    .await;
    bar.finish_and_clear();
    match session.printer.format() {
        Format::Json => {
            session.printer.json(&json!({ "deleted": deleted, "complete": matches!(result, Ok(0)) }))?
        }
        _ => session.printer.line(&format!("{} deleted", keys(deleted)))?,
    }
    match result? {
        0 => Ok(0),
        kept => {
            let message =
                format!("{} not deleted because of concurrent writes; repeat the command", keys(kept));
            Err(Error::new(Reason::PreconditionFailed, message).into())
        }
    }
}

fn keys(count: u64) -> String {
    format!("{count} {}", if count == 1 { "key" } else { "keys" })
}

/// Asks for confirmation on a terminal. Batches and scripts need `--yes` instead.
fn confirm(session: &mut Session, what: &str) -> Result<(), Fault> {
    let answer = if session.is_batch { None } else { session.printer.confirm(&format!("Delete {what}?"))? };
    match answer {
        None => Err(Fault::Usage(format!("this deletes {what}; confirm with --yes"))),
        Some(true) => Ok(()),
        Some(false) => Err(Fault::Local("not confirmed; no key was deleted".into())),
    }
}

/// The counted keys with their ETags.
struct Count {
    keys: u64,
    file: SpooledTempFile,
}

impl Count {
    async fn read(client: &Client, options: ScanOptions) -> Result<Count, Fault> {
        let mut count = Count { keys: 0, file: SpooledTempFile::new(MEMORY_BYTES_MAX) };
        let mut writer = BufWriter::new(&mut count.file);
        let mut records = client.scan(options);
        while let Some(record) = records.try_next().await? {
            count.keys += 1;
            write_key(&mut writer, &record).map_err(file_fault)?;
        }
        writer.rewind().map_err(file_fault)?;
        drop(writer);
        Ok(count)
    }
}

fn write_key(file: &mut impl io::Write, record: &Record) -> io::Result<()> {
    let numbers = [record.etag.to_bits(), record.key.len() as u64];
    file.write_all(numbers.map(u64::to_le_bytes).as_flattened())?;
    file.write_all(&record.key)
}

/// Reads what [`write_key`] has written.
fn read_delete(file: &mut impl Read) -> io::Result<Write> {
    let mut numbers = [[0; 8]; 2];
    file.read_exact(numbers.as_flattened_mut())?;
    let [etag, length] = numbers.map(u64::from_le_bytes);
    let mut key = vec![0; length as usize];
    file.read_exact(&mut key)?;
    Ok(Write::delete(key).only_if(Precondition::Etag(Etag::from_bits(etag))))
}

fn file_fault(error: io::Error) -> Fault {
    Fault::local("storing the keys in a temporary file (see $TMPDIR)", error)
}

/// Deletes the counted keys, and reports the number of deleted keys in each batch to `on_deleted`. Returns the number
/// of keys that are left, because they were written after the count.
async fn delete(
    client: &Client,
    options: ScanOptions,
    count: &mut Count,
    mut on_deleted: impl FnMut(u64),
) -> Result<u64, Fault> {
    let mut file = BufReader::new(&mut count.file);
    for first in (0..count.keys).step_by(BATCH_KEYS as usize) {
        let ops = (first..count.keys.min(first + BATCH_KEYS)).map(|_| read_delete(&mut file));
        let outcomes = client.batch_write(&ops.collect::<io::Result<Vec<_>>>().map_err(file_fault)?).await?;
        on_deleted(outcomes.iter().flatten().count() as u64);
        if let Some(error) =
            outcomes.into_iter().filter_map(Result::err).find(|it| it.reason != Reason::PreconditionFailed)
        {
            return Err(error.into());
        }
    }
    Ok(client.scan(options).try_fold(0, async |kept, _| Ok(kept + 1)).await?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rushkv_fake::Fake;

    #[tokio::test]
    async fn keys_written_after_the_count_are_kept() {
        let fake = Fake::start().await;
        (0..1200).for_each(|n| fake.put(&format!("p{n}"), "old"));
        let client = Client::builder().endpoint(&fake.address).build().unwrap();
        let options = ScanOptions::prefix("p");
        let mut count = Count::read(&client, options.clone()).await.unwrap();
        fake.put("p7", "changed");
        fake.put("pnew", "created");
        let mut deleted = 0;
        client.touch("p8", std::time::Duration::from_secs(60)).await.unwrap();
        client.delete("p9").await.unwrap();
        fake.put("p9", "created again");
        let kept = delete(&client, options, &mut count, |more| deleted += more).await.unwrap();
        assert_eq!((count.keys, deleted, kept), (1200, 1198, 3));
        let left: Vec<Bytes> = fake.state.records.lock().keys().cloned().collect();
        assert_eq!(left, ["p7", "p9", "pnew"]);
    }

    #[tokio::test]
    async fn keys_that_expire_meanwhile_are_not_reported_as_kept() {
        let fake = Fake::start().await;
        (0..1200).for_each(|n| fake.put(&format!("p{n}"), "old"));
        let client = Client::builder().endpoint(&fake.address).build().unwrap();
        let options = ScanOptions::prefix("p");
        let mut count = Count::read(&client, options.clone()).await.unwrap();
        let mut deleted = 0;
        let kept = delete(&client, options, &mut count, |more| {
            deleted += more;
            fake.state.records.lock().remove(&b"p999"[..]);
        });
        assert_eq!(kept.await.unwrap(), 0);
        assert_eq!(deleted, 1199);
    }
}

//! Implements `delete --prefix`, which counts the keys, asks for confirmation, and deletes the counted keys.
//!
//! The keys are scanned twice, because they may not fit into memory. The second scan uses revisions to recognize keys
//! that were written after the count, and keeps those keys.

use std::io::IsTerminal as _;

use bytes::Bytes;
use futures_util::StreamExt as _;
use serde_json::json;

use crate::cli::Session;
use crate::terminal::text::escape;
use crate::terminal::{Fault, Format, Outcome};
use rushkv_client::error::Reason;
use rushkv_client::partitioning;
use rushkv_client::{Client, Precondition, Record, ScanOptions, WriteOp};

/// Number of keys per batch. Even with keys of maximum length, a batch fits into a message.
const BATCH_KEYS: usize = 500;

pub(in crate::cli) async fn run(session: &mut Session, prefix: Bytes, is_confirmed: bool) -> Outcome {
    if prefix.is_empty() {
        return Err(Fault::Usage("the prefix is empty, which would delete all keys".into()));
    }
    let options = ScanOptions { keys_only: true, ..ScanOptions::prefix(prefix.clone()) };
    let count = Count::read(&session.client, options.clone()).await?;
    if !is_confirmed && count.keys > 0 {
        confirm(session, &format!("{} with prefix {}", keys(count.keys), escape(&prefix)))?;
    }
    let bar = session.printer.bar(Some(count.keys), "{pos}/{len} keys", "{pos} keys");
    let mut deleted = 0;
    let result = delete(&session.client, options, &count, |more| {
        deleted += more;
        bar.set_position(deleted);
    })
    .await;
    bar.finish_and_clear();
    match session.printer.format() {
        Format::Json => session.printer.json(&json!({ "deleted": deleted, "complete": result.is_ok() }))?,
        _ => session.printer.line(&format!("{} deleted", keys(deleted)))?,
    }
    let kept = result?;
    if kept > 0 {
        session.printer.message(&format!("{} not deleted because of concurrent writes", keys(kept)));
    }
    Ok(0)
}

fn keys(count: u64) -> String {
    format!("{count} {}", if count == 1 { "key" } else { "keys" })
}

/// Asks for confirmation on a terminal. Batches and scripts need `--yes` instead.
fn confirm(session: &mut Session, what: &str) -> Result<(), Fault> {
    if session.is_batch || !session.printer.is_interactive() || !std::io::stdin().is_terminal() {
        return Err(Fault::Usage(format!("this deletes {what}; confirm with --yes")));
    }
    session.printer.progress(&format!("Delete {what}? [y/N] "));
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer).map_err(|error| Fault::local("reading the answer", error))?;
    match answer.trim().to_ascii_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(Fault::Local("not confirmed; no key was deleted".into())),
    }
}

/// The number of counted keys, and the highest revision among them in each partition. Every write to a partition
/// increases its revision, so a record with a higher revision was written after the count.
struct Count {
    keys: u64,
    /// The last hash and the highest revision of each partition, sorted by hash.
    newest: Vec<(u64, u64)>,
}

impl Count {
    async fn read(client: &Client, options: ScanOptions) -> Result<Count, Fault> {
        let mut newest: Vec<_> = client.partitions().await?.iter().map(|one| (one.last_hash, 0)).collect();
        newest.sort_unstable();
        let mut count = Count { keys: 0, newest };
        let mut records = client.scan(options);
        while let Some(record) = records.next().await {
            let record = record?;
            count.keys += 1;
            let at = count.partition(&record);
            if let Some((_, newest)) = count.newest.get_mut(at) {
                *newest = record.mod_revision.max(*newest);
            }
        }
        Ok(count)
    }

    fn partition(&self, record: &Record) -> usize {
        let hash = partitioning::hash(&record.key);
        self.newest.partition_point(|(last, _)| *last < hash)
    }

    /// Returns whether this version of the record already existed when the keys were counted.
    fn includes(&self, record: &Record) -> bool {
        self.newest.get(self.partition(record)).is_some_and(|(_, newest)| record.mod_revision <= *newest)
    }
}

/// Deletes the counted keys, and reports the number of deleted keys in each batch to `on_deleted`. Returns the number
/// of keys that were kept because they were written after the count.
async fn delete(
    client: &Client,
    options: ScanOptions,
    count: &Count,
    mut on_deleted: impl FnMut(u64),
) -> Result<u64, Fault> {
    let mut kept = 0;
    let mut pages = client.scan(options).chunks(BATCH_KEYS);
    while let Some(page) = pages.next().await {
        let page = page.into_iter().collect::<Result<Vec<Record>, _>>()?;
        let (old, new): (Vec<Record>, Vec<Record>) =
            page.into_iter().partition(|record| count.includes(record));
        kept += new.len() as u64;
        if old.is_empty() {
            continue;
        }
        let delete = |Record { key, version, .. }| WriteOp::Delete {
            key,
            precondition: Precondition::Version(version),
        };
        let ops: Vec<WriteOp> = old.into_iter().map(delete).collect();
        let mut deleted = 0;
        let mut failed = Ok(());
        for outcome in client.batch_write(&ops).await? {
            match outcome {
                Ok(_) => deleted += 1,
                // Another client changed the key after it was read. The version is 0 if the key no longer exists, for
                // example because it has expired.
                Err(error) if error.reason == Reason::PreconditionFailed => {
                    let is_missing =
                        error.metadata.get("current_version").is_some_and(|version| version == "0");
                    kept += u64::from(!is_missing);
                }
                Err(error) => failed = Err(error),
            }
        }
        on_deleted(deleted);
        failed?;
    }
    Ok(kept)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rushkv_client::testing::Fake;

    #[tokio::test]
    async fn keys_written_after_the_count_are_kept() {
        let fake = Fake::start().await;
        (0..1200).for_each(|n| fake.put(&format!("p{n}"), "old"));
        let client = Client::builder().endpoint(&fake.address).build().unwrap();
        let options = ScanOptions::prefix("p");
        let count = Count::read(&client, options.clone()).await.unwrap();
        fake.put("p7", "changed");
        fake.put("pnew", "created");
        let mut deleted = 0;
        let kept = delete(&client, options, &count, |more| deleted += more).await.unwrap();
        assert_eq!((count.keys, deleted, kept), (1200, 1199, 2));
        let left: Vec<Bytes> = fake.state.records.lock().unwrap().keys().cloned().collect();
        assert_eq!(left, ["p7", "pnew"]);
    }

    #[tokio::test]
    async fn keys_that_expire_meanwhile_are_not_reported_as_kept() {
        let fake = Fake::start().await;
        (0..1200).for_each(|n| fake.put(&format!("p{n}"), "old"));
        let client = Client::builder().endpoint(&fake.address).build().unwrap();
        let options = ScanOptions::prefix("p");
        let count = Count::read(&client, options.clone()).await.unwrap();
        let mut deleted = 0;
        let kept = delete(&client, options, &count, |more| {
            deleted += more;
            // The scan has already returned this key.
            fake.state.records.lock().unwrap().remove(&b"p999"[..]);
        });
        assert_eq!(kept.await.unwrap(), 0);
        assert_eq!(deleted, 1199);
    }
}

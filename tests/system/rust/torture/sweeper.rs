//! Fills one prefix after another, and deletes it. Each deletion must take all old keys, and none that was written after its start.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use rushkv_client::error::Result;
use rushkv_client::{Client, Etag, Keys, ScanOptions, Write};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::sleep;

const KEYS: u64 = 100;
const PAUSE: Duration = Duration::from_millis(500);

pub struct Sweeper {
    stop: watch::Sender<bool>,
    task: JoinHandle<u64>,
}

impl Sweeper {
    pub fn start(client: Client) -> Sweeper {
        let (stop, stopping) = watch::channel(false);
        let task = tokio::spawn(async move {
            let mut checked = 0;
            for round in (0..).take_while(|_| !*stopping.borrow()) {
                checked += u64::from(sweep(&client, &format!("sweep/{round}/"), &stopping).await.is_ok());
                sleep(PAUSE).await;
            }
            checked
        });
        Sweeper { stop, task }
    }

    /// # Panics
    /// Panics if a deletion was wrong, or if none has succeeded.
    pub async fn stop(self) {
        self.stop.send_replace(true);
        assert!(self.task.await.expect("a deletion was wrong") > 0, "no deletion has succeeded");
    }
}

/// A write whose outcome is unknown can take effect at any later time, so the old records are told apart by their ETags.
async fn sweep(client: &Client, prefix: &str, stopping: &watch::Receiver<bool>) -> Result<()> {
    let key = |number: u64| Bytes::from(format!("{prefix}{number}"));
    client.batch_write(&Vec::from_iter((0..KEYS).map(|number| Write::put(key(number), "old")))).await?;
    let old = list(client, prefix).await?;

    let mut deletion = client.begin_deletion(Keys::prefix(prefix.to_string())).await?;
    let newer = [key(0), key(KEYS / 2), key(KEYS)];
    let rewrite = async {
        for key in &newer {
            client.put(key.clone(), "new").await?;
        }
        Result::Ok(())
    };
    let delete = async {
        loop {
            match deletion.finish().await {
                Err(_) if !*stopping.borrow() => sleep(PAUSE).await,
                done => return done,
            }
        }
    };
    let ((), deleted) = tokio::try_join!(rewrite, delete)?;

    let left = list(client, prefix).await?;
    assert!(newer.iter().all(|key| left.contains_key(key)), "{prefix}: a newer key was deleted: {left:?}");
    assert!(
        left.iter().all(|(key, etag)| old.get(key) != Some(etag)),
        "{prefix}: an old key is left: {left:?}"
    );
    assert!(deleted <= KEYS, "{prefix}: {deleted} keys were deleted");
    Ok(())
}

async fn list(client: &Client, prefix: &str) -> Result<BTreeMap<Bytes, Etag>> {
    let records = client.scan(ScanOptions::prefix(prefix.to_string()));
    records.map_ok(|record| (record.key, record.etag)).try_collect().await
}

//! The transactions and the watcher of `bench --check`.

use std::time::{Duration, Instant};

use futures_util::TryStreamExt as _;
use parking_lot::Mutex;

use crate::history::{Report, TagHistory};
use rushkv_client::error::{Error, Happened, Reason, Result};
use rushkv_client::{Client, Keys, Update, Watch, WatchOptions, Write};
use rushkv_protocol::random::Random;
use rushkv_protocol::rpc::Kind;
use rushkv_protocol::safe_retries::may_retry;

const TAGS: usize = 3;

/// How long the watcher may take to catch up at the end.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(20);

const START_PAUSE: Duration = Duration::from_millis(100);

/// What the watcher has received for the check.
pub enum Watched {
    Changes,
    /// The watch could start only after the load.
    FinalRecords,
}

pub(super) struct Tags {
    keys: Keys,
    histories: [Mutex<TagHistory>; TAGS],
    created: Instant,
}

impl Tags {
    pub fn new(prefix: &str) -> Tags {
        let histories = std::array::from_fn(|tag| TagHistory::new(format!("{prefix}txn{{{tag}}}")).into());
        Tags { keys: Keys::prefix(format!("{prefix}txn")), histories, created: Instant::now() }
    }

    fn now_ns(&self) -> u64 {
        self.created.elapsed().as_nanos() as u64
    }

    pub fn deletes(&self) -> Vec<Write> {
        self.histories.iter().flat_map(|history| history.lock().keys()).map(Write::delete).collect()
    }

    /// Sends one transaction.
    pub async fn call(&self, client: &Client, rng: &mut Random) -> Result<()> {
        let history = &self.histories[rng.below(TAGS as u64) as usize];
        let (number, txn) = history.lock().start(rng.next_u64(), self.now_ns());
        let result = client.txn(txn).await;
        if !result.as_ref().is_err_and(|error| error.happened() == Happened::Unknown) {
            history.lock().end(number, result.clone().ok(), self.now_ns());
        }
        result.map(drop)
    }

    /// Watches all tags during `load`. Then resumes the watch, which has to catch up with the last transaction.
    pub async fn watch_during<T>(
        &self,
        client: &Client,
        load: impl Future<Output = T>,
    ) -> (T, Result<Watched>) {
        let mut load = std::pin::pin!(load);
        let mut watch = None;
        let follow = async { self.record(watch.insert(self.start_watch(client).await?), None).await };
        let result = tokio::select! {
            result = &mut load => result,
            failed = follow => return (load.await, failed.map(|()| Watched::Changes)),
        };
        self.histories.iter().for_each(|history| history.lock().start_watch(0, self.now_ns()));
        let watched = if watch.is_some() { Watched::Changes } else { Watched::FinalRecords };
        let position = watch.map(|watch| watch.position()).unwrap_or_default();
        let options = WatchOptions { position, ..WatchOptions::default() };
        let catch_up = async {
            let mut watch =
                client.with_timeout(CATCH_UP_TIMEOUT).watch_with(self.keys.clone(), options).await?;
            self.record(&mut watch, Some(Update::Synced)).await
        };
        let caught_up = tokio::time::timeout(CATCH_UP_TIMEOUT, catch_up).await;
        let caught_up =
            caught_up.unwrap_or_else(|_| Err(Error::new(Reason::Unavailable, "it did not catch up")));
        (result, caught_up.map(|()| watched))
    }

    /// Keeps trying, because a fault can also come before the watch has started.
    async fn start_watch(&self, client: &Client) -> Result<Watch> {
        loop {
            match client.watch(self.keys.clone()).await {
                Err(error) if may_retry(Kind::Read, &error) => tokio::time::sleep(START_PAUSE).await,
                result => return result,
            }
        }
    }

    async fn record(&self, watch: &mut Watch, until: Option<Update>) -> Result<()> {
        while let Some(update) = watch.try_next().await? {
            self.histories.iter().for_each(|history| history.lock().watched(0, &update, self.now_ns()));
            if Some(update) == until {
                break;
            }
        }
        Ok(())
    }

    pub fn check(&self, report: &mut Report) {
        self.histories.iter().for_each(|history| history.lock().check(report));
    }
}

//! A local copy of some records, which a watch keeps current.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::StreamExt as _;
use rushkv_protocol::error::{Error, Reason, Result};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout_at;

use crate::call::{Kind, may_retry};
use crate::telemetry::FailureLog;
use crate::{Client, Event, EventKind, Keys, Record, Update, Watch, WatchOptions};

type Records = BTreeMap<Bytes, Record>;

/// A local copy of some records that stays current. It shows the writes of a transaction to one tag together. Clones share one watch.
#[derive(Debug, Clone)]
pub struct LiveMap {
    state: watch::Receiver<State>,
    _task: Arc<JoinSet<()>>,
}

#[derive(Debug, Default)]
struct State {
    records: Arc<Records>,
    staleness: Option<Error>,
    /// The number of changes to the other fields.
    version: u64,
}

impl Client {
    /// Copies the records of some keys, and keeps the copy current. Reading it needs no network.
    ///
    /// ```no_run
    /// # async fn example(client: rushkv_client::Client) -> rushkv_client::error::Result<()> {
    /// let mut config = client.live_map(rushkv_client::Keys::prefix("app/")).await?;
    /// loop {
    ///     println!("{:?}", config.get("app/color"));
    ///     config.changed().await?;
    /// }
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// Fails if the user may not read the keys, or if the first copy makes no progress within the timeout. No later error ends
    /// the map.
    pub async fn live_map(&self, keys: Keys) -> Result<LiveMap> {
        let first_copy = async {
            keys.check()?;
            let mut deadline = self.deadline();
            let mut watch = self.spawn_endless_watch(keys);
            watch.wait_for_start(false, self).await?;
            let mut map = LiveMap::new(watch, None);
            while let Some(error) = map.staleness() {
                if !may_retry(Kind::Read, &error) {
                    return Err(error);
                }
                let version = map.version();
                timeout_at(deadline, map.changed()).await.map_err(|_| error)??;
                if map.version() == version {
                    // A part of the copy has arrived.
                    deadline = self.deadline();
                }
            }
            map.state.mark_unchanged();
            Ok(map)
        };
        self.traced("live_map", first_copy).await
    }

    /// Like [`live_map`](Client::live_map), but does not wait for the cluster. Until its first copy is complete, the map is
    /// [stale](LiveMap::staleness), and has the records of an earlier [snapshot](LiveMap::snapshot). Must be called within a Tokio runtime.
    pub fn live_map_from(&self, keys: Keys, earlier: Arc<BTreeMap<Bytes, Record>>) -> LiveMap {
        LiveMap::new(self.spawn_endless_watch(keys), Some(earlier))
    }

    fn spawn_endless_watch(&self, keys: Keys) -> Watch {
        self.spawn_watch(keys, WatchOptions::default(), Some(FailureLog::new("updating a live map")))
    }
}

impl LiveMap {
    fn new(watch: Watch, earlier: Option<Arc<Records>>) -> LiveMap {
        let staleness =
            Some(Error::new(Reason::Unavailable, "the first copy of the records has not arrived yet"));
        let is_awaited = earlier.is_none();
        let (sender, state) =
            watch::channel(State { records: earlier.unwrap_or_default(), staleness, version: 0 });
        let mut task = JoinSet::new();
        task.spawn(follow(watch, sender, is_awaited));
        LiveMap { state, _task: Arc::new(task) }
    }

    /// Returns the record of a key, as of its last put. Touches are not followed.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Option<Record> {
        self.state.borrow().records.get(key.as_ref()).cloned()
    }

    /// Returns all records. If you still hold them at the next change, the map has to copy them.
    pub fn snapshot(&self) -> Arc<BTreeMap<Bytes, Record>> {
        self.state.borrow().records.clone()
    }

    /// Returns why the records may be outdated, or `None` if the map is in contact with the cluster. It notices a loss of
    /// contact within 10 seconds, keeps its records, and catches up automatically. It also does so once a rejected token has
    /// been replaced in its file, or the user has its rights again.
    pub fn staleness(&self) -> Option<Error> {
        self.state.borrow().staleness.clone()
    }

    /// Returns a number that increases whenever the records or the [staleness](LiveMap::staleness) change.
    pub fn version(&self) -> u64 {
        self.state.borrow().version
    }

    /// Waits until the records or the [staleness](LiveMap::staleness) have changed since this method last returned.
    ///
    /// # Errors
    ///
    /// Fails only if the Tokio runtime of the map has stopped.
    pub async fn changed(&mut self) -> Result<()> {
        let stopped = || Error::new(Reason::Unavailable, "the Tokio runtime of the map has stopped");
        self.state.changed().await.map_err(|_| stopped())
    }
}

/// `is_awaited` says whether [`Client::live_map`] is waiting for the first copy.
async fn follow(mut watch: Watch, state: watch::Sender<State>, mut is_awaited: bool) {
    // A copy stays invisible until it is complete.
    let mut incomplete = Some(Records::new());
    let set_stale = |error| modify(&state, |state| state.staleness = Some(error));
    while let Some(update) = watch.next().await {
        match (update, &mut incomplete) {
            (Ok(Update::Events(events)), Some(records)) => {
                apply(events, records);
                // `live_map` only keeps waiting for the first copy while that makes progress.
                state.send_if_modified(|_| is_awaited);
            }
            (Ok(Update::Events(events)), None) => {
                modify(&state, |state| apply(events, Arc::make_mut(&mut state.records)))
            }
            (Ok(Update::Synced), _) => modify(&state, |state| {
                state.staleness = None;
                is_awaited = false;
                if let Some(records) = incomplete.take() {
                    state.records = Arc::new(records);
                }
            }),
            (Ok(Update::Reset), _) => {
                incomplete = Some(Records::new());
                set_stale(Error::new(Reason::Unavailable, "the watch was reset, and is copying the records"));
            }
            (Ok(Update::Stale(error)) | Err(error), _) => set_stale(error),
        }
    }
}

fn modify(state: &watch::Sender<State>, change: impl FnOnce(&mut State)) {
    state.send_modify(|state| {
        change(state);
        state.version += 1;
    });
}

fn apply(events: Vec<Event>, records: &mut Records) {
    for Event { kind, mut record, .. } in events {
        match kind {
            EventKind::Put => {
                // Slices would keep whole messages allocated.
                record.key = Bytes::copy_from_slice(&record.key);
                record.value = Bytes::copy_from_slice(&record.value);
                records.insert(record.key.clone(), record);
            }
            EventKind::Delete | EventKind::Expire => drop(records.remove(&record.key)),
            EventKind::Touch => {}
        }
    }
}

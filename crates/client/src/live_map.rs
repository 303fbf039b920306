//! A local copy of some records, which a watch keeps current.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::StreamExt as _;
use rushkv_protocol::error::{Error, Reason, Result};
use tokio::sync::watch;
use tokio::task::JoinSet;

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
    /// Fails if the first copy can't be made, because the cluster is unavailable or the user may not read the keys.
    pub async fn live_map(&self, keys: Keys) -> Result<LiveMap> {
        let first_copy = async {
            let mut map = LiveMap::new(self.untraced().watch(keys).await?, None);
            map.changed().await?;
            while let Some(error) = map.staleness() {
                tokio::time::timeout(self.timeout, map.changed()).await.map_err(|_| error)??;
            }
            Ok(map)
        };
        self.traced("live_map", first_copy).await
    }

    /// Like [`live_map`](Client::live_map), but does not wait for the cluster. Until its first copy is complete, the map is
    /// [stale](LiveMap::staleness), and has the records of an earlier [snapshot](LiveMap::snapshot). Must be called within a Tokio runtime.
    pub fn live_map_from(&self, keys: Keys, earlier: Arc<BTreeMap<Bytes, Record>>) -> LiveMap {
        LiveMap::new(self.spawn_watch(keys, WatchOptions::default()), Some(earlier))
    }
}

impl LiveMap {
    fn new(watch: Watch, earlier: Option<Arc<Records>>) -> LiveMap {
        let staleness = earlier
            .is_some()
            .then(|| Error::new(Reason::Unavailable, "the map has not reached the cluster yet"));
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
    /// contact within 10 seconds, keeps its records, and catches up automatically.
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
    /// Returns the error that has ended the watch, such as a revoked token.
    pub async fn changed(&mut self) -> Result<()> {
        let stopped = || Error::new(Reason::Unavailable, "the Tokio runtime of the map has stopped");
        self.state.changed().await.map_err(|_| self.staleness().unwrap_or_else(stopped))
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
                // After an interruption, `live_map` only keeps waiting for the first copy while that makes progress.
                state.send_if_modified(|state| is_awaited && state.staleness.is_some());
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

//! Runs the requests of the scenarios that all client libraries share. `clients/scenarios/README.md` describes them.

mod journal;
mod options;
mod ranges;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::BoxStream;
use futures_util::{StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use rushkv_client::error::{Error, Happened, Reason, Result};
use rushkv_client::{
    Client, Keys, LiveMap, Lock, LockOptions, PutOptions, Record, Registration, ScanOptions, Snapshot,
    Transaction, WATCH_RESET, Watch, WatchOptions, Write,
};
use serde_json::{Value, json};
use tokio::time::timeout;

/// The key in the metadata of the error for a lost lock.
const LOST: &str = "lost";

enum Handle {
    Scan(tokio::sync::Mutex<BoxStream<'static, Result<Record>>>),
    /// The flag says whether to report that it is synced.
    Watch(Box<tokio::sync::Mutex<Watch>>, bool),
    LiveMap(LiveMap),
    Snapshot(Snapshot),
    Lock(Lock),
    Registration(Registration),
}

type Handles = Mutex<HashMap<i64, Arc<Handle>>>;

#[tokio::main]
async fn main() -> std::result::Result<(), Box<dyn std::error::Error>> {
    journal::install();
    let mut builder = Client::builder().endpoint(&std::env::var("RUSHKV_URL")?);
    if let Some(file) = std::env::var_os("RUSHKV_TOKEN_FILE") {
        builder = builder.token_file(file);
    }
    let client = builder.build()?;
    let handles = Arc::<Handles>::default();
    for line in std::io::stdin().lines() {
        let (request, client, handles) =
            (Request(serde_json::from_str(&line?)?), client.clone(), handles.clone());
        tokio::spawn(async move {
            let client = client.with_timeout(request.time("timeout").unwrap_or(client.timeout()));
            let (id, limit) = (&request.0["id"], request.time("cancel_after").unwrap_or(Duration::MAX));
            let response = match timeout(limit, Box::pin(run(&client, &request, &handles))).await {
                Ok(Ok(result)) => json!({ "id": id, "ok": result }),
                Ok(Err(error)) => json!({ "id": id, "error": kind_of(&error), "message": error.message }),
                Err(_) => json!({ "id": id, "error": "cancelled", "message": "" }),
            };
            println!("{response}");
        });
    }
    Ok(client.release_all().await?)
}

struct Request(Value);

impl Request {
    fn text(&self, name: &str) -> String {
        self.0[name].as_str().unwrap_or_default().to_string()
    }

    fn flag(&self, name: &str) -> bool {
        self.0[name] == true
    }

    /// Rust has no negative durations, so these become 0.
    fn time(&self, name: &str) -> Option<Duration> {
        self.0[name].as_f64().map(|seconds| Duration::from_secs_f64(seconds.max(0.0)))
    }
}

async fn run(client: &Client, request: &Request, handles: &Handles) -> Result<Value> {
    let (op, key, value) = (request.text("op"), request.text("key"), request.text("value"));
    let (number, ttl) = (request.0["handle"].as_i64().unwrap_or(-1), request.time("ttl"));
    let keep = |handle| drop(handles.lock().insert(number, Arc::new(handle)));
    let handle =
        if op == "close" { handles.lock().remove(&number) } else { handles.lock().get(&number).cloned() };
    match (op.as_str(), handle.as_deref()) {
        ("write", _) => drop(client.write(options::write(&request.0["write"])).await?),
        ("batch", _) => return options::batch(client, request).await,
        ("txn", _) => return options::txn(client, request).await,
        ("record", _) => return options::record(client, request).await,
        ("get_many", _) => return options::get_many(client, request).await,
        ("list", _) => return options::list(client, request).await,
        ("count", _) => return ranges::count(client, request).await,
        ("count_by_prefix", _) => return ranges::count_by_prefix(client, request).await,
        ("delete_range", _) => return ranges::delete_range(client, request).await,
        ("begin_deletion", _) => return ranges::begin_deletion(client, request).await,
        ("resume_deletion", _) => return ranges::resume_deletion(client, request).await,
        ("live_map", _) => {
            keep(Handle::LiveMap(client.live_map(Keys::prefix(request.text("prefix"))).await?))
        }
        ("lookup", Some(Handle::LiveMap(map))) => {
            return Ok(json!(map.get(key).map(|record| text(&record.value))));
        }
        ("logs", _) => return Ok(json!(*journal::LOGS.lock())),
        ("calls", _) => return Ok(json!(*journal::CALLS.lock())),
        ("snapshot", _) => {
            keep(Handle::Snapshot(client.snapshot([Keys::prefix(request.text("prefix"))]).await?))
        }
        ("get", Some(Handle::Snapshot(snapshot))) => {
            return Ok(json!(snapshot.get(key).await?.map(|record| text(&record.value))));
        }
        ("audit", Some(Handle::Snapshot(snapshot))) => return audit(snapshot.clone(), request).await,
        ("audit", _) => {
            let ranges = [Keys::prefix(request.text("prefix"))];
            return client.transact_read_only(ranges, |snapshot| audit(snapshot, request)).await;
        }
        ("close", Some(Handle::Snapshot(snapshot))) => snapshot.close().await?,
        ("get", _) => return Ok(json!(client.get(key).await?.map(|record| text(&record.value)))),
        ("put", _) => drop(client.put_with(key, value, PutOptions { ttl, ..PutOptions::default() }).await?),
        ("add", _) => return Ok(json!(client.add(key, 1).await?.value)),
        ("transfer", _) => client.transact(|tx| transfer(tx, request)).await?,
        ("take", _) => return Ok(json!(client.transact(|tx| take(tx, request)).await?)),
        ("transact", lock) => return client.transact(|tx| run_steps(tx, request, lock)).await,
        ("scan", _) => {
            let mut scan = client.scan(ScanOptions::prefix(request.text("prefix")));
            scan.try_next().await?;
            keep(Handle::Scan(scan.boxed().into()));
        }
        ("finish_scan", Some(Handle::Scan(scan))) => {
            return Ok(json!(scan.lock().await.as_mut().try_collect::<Vec<_>>().await?.len()));
        }
        ("watch", _) => {
            let mut options = WatchOptions {
                changes_only: request.flag("changes_only"),
                keys_only: request.flag("keys_only"),
                touches: request.flag("touches"),
                ..WatchOptions::default()
            };
            let earlier =
                request.0["position_of"].as_i64().and_then(|number| handles.lock().get(&number).cloned());
            if let Some(Handle::Watch(earlier, _)) = earlier.as_deref() {
                options.position = earlier.lock().await.position();
            }
            let watch = client.watch_with(Keys::prefix(request.text("prefix")), options).await?;
            keep(Handle::Watch(Box::new(watch.into()), request.flag("synced")));
            if request.0["then_put"].is_string() {
                client.put(request.text("then_put"), "").await?;
            }
        }
        ("next", Some(Handle::Watch(watch, reports_synced))) => {
            let mut watch = watch.lock().await;
            let event = if *reports_synced {
                watch.next_event_or_synced().await?
            } else {
                Some(watch.next_event().await?)
            };
            let Some(event) = event else { return Ok(json!(["synced", "", ""])) };
            let kind = format!("{:?}", event.kind).to_lowercase();
            return Ok(json!([kind, text(&event.record.key), text(&event.record.value)]));
        }
        ("lock", _) => {
            let options = LockOptions {
                value: request.0["value"].is_string().then(|| value.into()),
                wait: request.time("wait"),
            };
            let lock = client.lock_with(key, ttl.unwrap_or_default(), options).await?;
            let token = lock.fencing_token();
            keep(Handle::Lock(lock));
            return Ok(json!(token));
        }
        ("register", _) => {
            keep(Handle::Registration(client.register(key, value, ttl.unwrap_or_default()).await?))
        }
        ("held", Some(Handle::Lock(lock))) => return Ok(json!(lock.is_held())),
        ("held", Some(Handle::Registration(key))) => return Ok(json!(key.is_registered())),
        ("losses", Some(Handle::Registration(key))) => return Ok(json!(key.losses())),
        ("close", Some(Handle::Lock(lock))) => {
            lock.release().await.map_err(|error| error.with(LOST, true))?
        }
        ("close", Some(Handle::Registration(key))) => key.close().await?,
        ("close", Some(Handle::Watch(..))) => {}
        _ => return Err(Error::new(Reason::Unimplemented, format!("unknown request {}", request.0))),
    }
    Ok(Value::Null)
}

async fn transfer(tx: Transaction, request: &Request) -> Result<()> {
    for (key, amount) in [(request.text("from"), -1), (request.text("to"), 1)] {
        let balance = tx.get(key.clone()).await?.and_then(|record| text(&record.value).parse::<i64>().ok());
        tx.put(key, (balance.unwrap_or(0) + amount).to_string());
    }
    Ok(())
}

async fn audit(snapshot: Snapshot, request: &Request) -> Result<Value> {
    let scanned: Vec<Record> =
        snapshot.scan(ScanOptions::prefix(request.text("prefix"))).try_collect().await?;
    let fetched = snapshot.get_many(scanned.iter().map(|record| record.key.clone())).await?;
    let values = |records: Vec<Record>| Vec::from_iter(records.iter().map(|record| text(&record.value)));
    Ok(json!([values(scanned), values(fetched.into_iter().flatten().collect())]))
}

async fn take(tx: Transaction, request: &Request) -> Result<Option<String>> {
    let Some(job) = tx.scan(Keys::prefix(request.text("prefix")), 1).await?.pop() else { return Ok(None) };
    tx.delete(job.key.clone());
    tx.write(Write::add(request.text("key"), 1));
    Ok(Some(text(&job.key)))
}

async fn run_steps(tx: Transaction, request: &Request, lock: Option<&Handle>) -> Result<Value> {
    if let Some(Handle::Lock(lock)) = lock {
        tx.require(lock.condition());
    }
    let mut reads = Vec::new();
    let value_of = |record: Record| text(&record.value);
    let steps: Vec<Vec<String>> = serde_json::from_value(request.0["steps"].clone()).unwrap_or_default();
    for step in steps {
        let key = step[1].clone();
        match step[0].as_str() {
            "put" => tx.put(key, step[2].clone()),
            "delete" => tx.delete(key),
            "add" => tx.write(Write::add(key, 1)),
            "get" => {
                let found = tx.get_many(step[1..].to_vec()).await.unwrap_or_default();
                reads.push(json!(Vec::from_iter(found.into_iter().map(|record| record.map(value_of)))));
            }
            _ => {
                let found = tx.scan(Keys::prefix(key), 2).await.unwrap_or_default();
                reads.push(json!(Vec::from_iter(found.into_iter().map(value_of))));
            }
        }
    }
    Ok(reads.into())
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn kind_of(error: &Error) -> &'static str {
    match error.reason {
        Reason::PreconditionFailed if error.metadata.contains_key(WATCH_RESET) => "reset",
        Reason::PreconditionFailed if error.metadata.contains_key(LOST) => "lost",
        Reason::PreconditionFailed => "condition",
        Reason::InvalidArgument | Reason::TooLarge => "invalid",
        Reason::Unauthenticated | Reason::PermissionDenied => "denied",
        Reason::SnapshotExpired => "expired",
        Reason::Unimplemented => "bug",
        _ if error.happened() == Happened::Unknown => "unknown",
        _ => "unavailable",
    }
}

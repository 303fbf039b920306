//! The requests that try each option of a read or a write.

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use rushkv_client::error::Result;
use rushkv_client::{Client, Condition, Op, Precondition, PutOptions, Record, ScanOptions, Txn, Write};
use serde_json::{Value, json};

use crate::{Request, kind_of, text};

pub fn write(fields: &Value) -> Write {
    let fields = Request(fields.clone());
    let key = fields.text("key");
    let ttl = fields.time("ttl");
    let write = match fields.text("kind").as_str() {
        "put" if fields.flag("keep_ttl") => Write::put_keeping_ttl(key, fields.text("value")),
        "put" => Write::put_with(key, fields.text("value"), PutOptions { ttl, ..PutOptions::default() }),
        "delete" => Write::delete(key),
        "touch" => Write::touch(key, ttl.unwrap_or_default()),
        "persist" => Write::persist(key),
        _ => Write::add_with(key, fields.0["delta"].as_i64().unwrap_or_default(), ttl),
    };
    write.only_if(match fields.text("if").as_str() {
        "" => Precondition::None,
        "absent" => Precondition::Absent,
        "exists" => Precondition::Exists,
        etag => Precondition::Etag(etag.parse().unwrap_or_default()),
    })
}

fn items<'a>(request: &'a Request, name: &str) -> impl Iterator<Item = &'a Value> + use<'a> {
    request.0[name].as_array().into_iter().flatten()
}

fn bytes(value: &Value) -> Bytes {
    value.as_str().unwrap_or_default().to_string().into()
}

pub async fn batch(client: &Client, request: &Request) -> Result<Value> {
    let results = client.batch_write(&Vec::from_iter(items(request, "then").map(write))).await?;
    Ok(results.iter().map(|result| result.as_ref().map_or_else(kind_of, |_| "ok")).collect())
}

pub async fn txn(client: &Client, request: &Request) -> Result<Value> {
    let condition = |words: &Value| {
        let key = bytes(&words[1]);
        let argument = words[2].as_str().unwrap_or_default();
        match words[0].as_str() {
            Some("exists") => Condition::Exists(key),
            Some("absent") => Condition::Absent(key),
            Some("value") => Condition::Value(key, bytes(&words[2])),
            Some("etag") => Condition::Etag(key, argument.parse().unwrap_or_default()),
            _ => Condition::CreateRevision(key, argument.parse().unwrap_or_default()),
        }
    };
    let branch = |name| items(request, name).map(write).map(Op::Write).collect();
    let conditions = items(request, "when").map(condition).collect();
    let outcome =
        client.txn(Txn { conditions, then: branch("then"), otherwise: branch("otherwise") }).await?;
    Ok(outcome.succeeded.into())
}

pub async fn record(client: &Client, request: &Request) -> Result<Value> {
    let key = request.text("key");
    let found = match request.time("ttl") {
        Some(ttl) => client.get_and_touch(key, ttl).await?,
        None if request.flag("stale") => client.get_stale(key).await?,
        None => client.get(key).await?,
    };
    Ok(json!(found.map(|record| json!({
        "value": text(&record.value),
        "etag": record.etag.to_string(),
        "create_revision": record.create_revision,
        "ttl": record.ttl.map(|ttl| ttl.as_secs_f64()),
    }))))
}

pub async fn get_many(client: &Client, request: &Request) -> Result<Value> {
    let results = client.batch_get(&Vec::from_iter(items(request, "keys").map(bytes))).await?;
    results.into_iter().map(|found| Ok(json!(found?.map(|record| text(&record.value))))).collect()
}

pub async fn list(client: &Client, request: &Request) -> Result<Value> {
    let options = ScanOptions {
        start: bytes(&request.0["start"]),
        end: bytes(&request.0["end"]),
        limit: request.0["limit"].as_u64(),
        keys_only: request.flag("keys_only"),
        reverse: request.flag("reverse"),
        stale: request.flag("stale"),
    };
    let records: Vec<Record> = client.scan(options).try_collect().await?;
    Ok(records.iter().map(|record| json!([text(&record.key), text(&record.value)])).collect())
}

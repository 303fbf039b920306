//! The requests that count and delete ranges.

use rushkv_client::error::Result;
use rushkv_client::{Client, Keys};
use serde_json::{Value, json};

use crate::{Request, text};

fn keys(request: &Request) -> Keys {
    Keys { start: request.text("start").into(), end: request.text("end").into() }
}

pub async fn count(client: &Client, request: &Request) -> Result<Value> {
    let count = client.count(keys(request)).await?;
    Ok(json!([count.keys, count.bytes]))
}

pub async fn count_by_prefix(client: &Client, request: &Request) -> Result<Value> {
    let depth = serde_json::from_value(request.0["depth"].clone()).unwrap_or_default();
    let counts = client.count_by_prefix(request.text("prefix"), request.text("separator"), depth).await?;
    Ok(counts.iter().map(|(prefix, count)| (text(prefix), json!([count.keys, count.bytes]))).collect())
}

pub async fn delete_range(client: &Client, request: &Request) -> Result<Value> {
    Ok(client.delete_range(keys(request)).await?.into())
}

pub async fn begin_deletion(client: &Client, request: &Request) -> Result<Value> {
    Ok(client.begin_deletion(keys(request)).await?.token().to_vec().into())
}

pub async fn resume_deletion(client: &Client, request: &Request) -> Result<Value> {
    let token: Vec<u8> = serde_json::from_value(request.0["token"].clone()).unwrap_or_default();
    Ok(client.resume_deletion(keys(request), token).finish().await?.into())
}

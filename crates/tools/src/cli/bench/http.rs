//! A client of the HTTP API for `bench --check --http`. Like curl, it never retries, so the check covers the node's retries.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::http::request::Builder;
use hyper::{Request, Response};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use serde_json::{Value, json};

use rushkv_client::error::{Error, Reason, Result};
use rushkv_client::{Etag, Outcome, Precondition, Record, Write};
use rushkv_protocol::Action;
use rushkv_protocol::proto::v1;

/// Enough for an election. The node gets a second less, so that its own verdict arrives.
const TIMEOUT: Duration = Duration::from_secs(4);

pub(super) struct HttpClient {
    client: Client<HttpConnector, Full<Bytes>>,
    servers: Vec<String>,
    /// Without it, a node that has started a second cluster on an empty disk would accept calls until it is fenced.
    cluster_id: String,
    calls: AtomicUsize,
}

impl HttpClient {
    pub fn new(servers: Vec<String>, cluster_id: String) -> HttpClient {
        HttpClient {
            client: Client::builder(TokioExecutor::new()).build_http(),
            servers,
            cluster_id,
            calls: 0.into(),
        }
    }

    /// Starts a request to the next server.
    fn request(&self, verb: &str, route: &str, key: &[u8], query: &str) -> Builder {
        let server = &self.servers[self.calls.fetch_add(1, Ordering::Relaxed) % self.servers.len()];
        let key: String = key.iter().map(|byte| format!("%{byte:02x}")).collect();
        let uri = format!("http://{server}/v1/{route}{key}?timeout={}s&{query}", TIMEOUT.as_secs() - 1);
        Request::builder().method(verb).uri(uri).header("rushkv-cluster-id", &self.cluster_id)
    }

    async fn send(&self, request: Builder, body: Bytes) -> Result<Response<Bytes>> {
        let request = request.body(Full::new(body)).map_err(|it| failed(Reason::InvalidArgument, it))?;
        let exchange = async {
            let response = self.client.request(request).await.map_err(|it| match it.is_connect() {
                true => failed(Reason::Unavailable, it),
                false => unknown(it),
            });
            let (head, body) = response?.into_parts();
            let body = body.collect().await.map_err(unknown)?.to_bytes();
            match head.status.is_success() {
                true => Ok(Response::from_parts(head, body)),
                false => Err(problem(&parse(&body)?)),
            }
        };
        tokio::time::timeout(TIMEOUT, exchange).await.map_err(unknown)?
    }

    pub async fn get(&self, key: Bytes) -> Result<Option<Record>> {
        let response = match self.send(self.request("GET", "kv/", &key, ""), Bytes::new()).await {
            Err(error) if error.reason == Reason::NotFound => return Ok(None),
            other => other?,
        };
        let header = |name| response.headers().get(name).and_then(|it| it.to_str().ok()).unwrap_or_default();
        let number = |name| header(name).parse::<u64>().map_err(unknown);
        let record = v1::Record {
            key,
            value: response.body().clone(),
            version: number("rushkv-version")?,
            create_revision: number("rushkv-create-revision")?,
            mod_revision: number("rushkv-mod-revision")?,
            etag: header("etag").trim_matches('"').into(),
            ttl_ms: 0,
        };
        Ok(Some(record.into()))
    }

    pub async fn write(&self, write: Write) -> Result<Outcome> {
        let (verb, route, delta) = match write.action {
            // No header tests a version.
            _ if matches!(write.precondition, Precondition::Version(_)) => {
                return self.batch_write(&[write]).await?.remove(0);
            }
            Action::Delete => ("DELETE", "kv/", String::new()),
            Action::Touch { .. } => ("POST", "touch/", String::new()),
            Action::Add { delta, .. } => ("POST", "add/", format!("delta={delta}")),
            _ => ("PUT", "kv/", String::new()),
        };
        let properties = write.action.properties();
        let ttl = properties.ttl_ms.map(|it| format!("&ttl={it}ms")).unwrap_or_default();
        let mut request = self.request(verb, route, &write.key, &(delta + &ttl));
        if write.precondition == Precondition::Absent {
            request = request.header("if-none-match", "*");
        }
        outcome(&parse(self.send(request, Bytes::copy_from_slice(properties.value)).await?.body())?)
    }

    pub async fn batch_write(&self, writes: &[Write]) -> Result<Vec<Result<Outcome>>> {
        let body = json!({ "operations": writes.iter().map(operation).collect::<Value>() }).to_string();
        let response =
            parse(self.send(self.request("POST", "batch-write", b"", ""), body.into()).await?.body())?;
        let result = |at: usize| match response["outcomes"][at].as_object().and_then(|it| it.iter().next()) {
            Some((name, fields)) if name != "error" => outcome(fields),
            _ => Err(problem(&response["outcomes"][at]["error"])),
        };
        Ok((0..writes.len()).map(result).collect())
    }
}

/// Supports the writes that the check sends.
fn operation(write: &Write) -> Value {
    let properties = write.action.properties();
    let (name, mut fields) = match write.action {
        Action::Delete => ("delete", json!({})),
        Action::Touch { ttl_ms } => ("touch", json!({ "ttl_ms": ttl_ms })),
        Action::Add { delta, .. } => ("add", json!({ "delta": delta })),
        _ => (
            "put",
            json!({ "value_base64": STANDARD.encode(properties.value), "ttl_ms": properties.ttl_ms.unwrap_or(0) }),
        ),
    };
    fields["key_base64"] = STANDARD.encode(&write.key).into();
    match write.precondition {
        Precondition::Version(version) => fields["precondition"]["version"] = version.into(),
        Precondition::Absent => fields["precondition"]["absent"] = true.into(),
        _ => {}
    }
    json!({ name: fields })
}

fn outcome(fields: &Value) -> Result<Outcome> {
    let mut outcome = Outcome::default();
    outcome.revision = fields["revision"].as_u64().ok_or_else(|| unknown("the response has no revision"))?;
    outcome.existed = fields["existed"] == true;
    outcome.version = fields["version"].as_u64().unwrap_or(0);
    outcome.etag = fields["etag"].as_str().and_then(Etag::from_wire);
    outcome.sum = fields["value"].as_i64();
    Ok(outcome)
}

fn problem(fields: &Value) -> Error {
    let reason = fields["reason"].as_str().and_then(Reason::from_name).unwrap_or(Reason::Internal);
    let mut error =
        failed(reason, fields["detail"].as_str().or(fields["message"].as_str()).unwrap_or_default());
    error.metadata = serde_json::from_value(fields["metadata"].clone()).unwrap_or_default();
    error
}

fn parse(body: &[u8]) -> Result<Value> {
    serde_json::from_slice(body).map_err(unknown)
}

fn unknown(cause: impl std::fmt::Display) -> Error {
    failed(Reason::OutcomeUnknown, cause)
}

fn failed(reason: Reason, cause: impl std::fmt::Display) -> Error {
    Error::new(reason, format!("over HTTP: {cause}"))
}

//! A client of the HTTP API.

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::{HeaderMap, Request, Response};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use serde_json::Value;

use crate::cluster::WAIT_MAX;

#[derive(Clone)]
pub struct Http {
    client: Client<HttpConnector, Full<Bytes>>,
    address: String,
}

#[derive(Debug)]
pub struct Reply {
    pub status: u16,
    pub headers: HeaderMap,
    pub body: Bytes,
}

impl Reply {
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|_| panic!("{self:?}"))
    }

    pub fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", |value| value.to_str().unwrap())
    }
}

impl Http {
    pub fn new(address: impl ToString, is_http2: bool) -> Http {
        Http {
            client: Client::builder(TokioExecutor::new()).http2_only(is_http2).build_http(),
            address: address.to_string(),
        }
    }

    /// `head` is the verb and the path, followed by one line for each header.
    async fn start(&self, head: &str, body: &[u8]) -> Response<Incoming> {
        let mut lines = head.lines();
        let (verb, path) = lines.next().unwrap().split_once(' ').unwrap();
        let request = Request::builder().method(verb).uri(format!("http://{}{path}", self.address));
        let request = lines
            .map(|it| it.split_once(": ").unwrap())
            .fold(request, |it, (name, value)| it.header(name, value));
        self.client.request(request.body(body.to_vec().into()).unwrap()).await.expect(head)
    }

    pub async fn call(&self, head: &str, body: impl AsRef<[u8]>) -> Reply {
        let (head, body) = self.start(head, body.as_ref()).await.into_parts();
        Reply {
            status: head.status.as_u16(),
            headers: head.headers,
            body: body.collect().await.unwrap().to_bytes(),
        }
    }

    pub async fn events(&self, head: &str) -> Events {
        let response = self.start(head, b"").await;
        assert_eq!(response.headers()["content-type"], "text/event-stream");
        Events { body: response.into_body(), input: String::new(), last_id: String::new() }
    }
}

/// Server-sent events.
pub struct Events {
    body: Incoming,
    input: String,
    pub last_id: String,
}

impl Events {
    /// Returns the data of the next message that is more than a sign of life.
    pub async fn next(&mut self) -> Value {
        let deadline = tokio::time::Instant::now() + WAIT_MAX;
        loop {
            let Some(end) = self.input.find("\n\n") else {
                let frame =
                    tokio::time::timeout_at(deadline, self.body.frame()).await.unwrap().unwrap().unwrap();
                self.input += str::from_utf8(frame.data_ref().unwrap()).unwrap();
                continue;
            };
            let message: String = self.input.drain(..end + 2).collect();
            let field = |name| message.lines().find_map(|line| line.strip_prefix(name));
            self.last_id = field("id: ").unwrap_or(&self.last_id).into();
            if field("data: ") != Some(r#"{"events":[]}"#) {
                return serde_json::from_str(field("data: ").unwrap()).unwrap();
            }
        }
    }
}

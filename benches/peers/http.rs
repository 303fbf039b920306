//! One HTTP/1.1 connection with keep-alive. It uses hyper, like the generated gRPC clients.

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::Request;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;

use crate::Result;

pub struct Http(SendRequest<Full<Bytes>>);

impl Http {
    pub async fn connect(address: &str) -> Result<Http> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let (sender, connection) = handshake(TokioIo::new(stream)).await?;
        tokio::spawn(connection);
        Ok(Http(sender))
    }

    /// Returns the body of the response.
    pub async fn call(&mut self, verb: &str, key: &[u8], value: Bytes) -> Result<Bytes> {
        let request =
            Request::builder().method(verb).uri([b"/v1/kv/", key].concat()).header("host", "localhost");
        self.0.ready().await?;
        let (head, body) = self.0.send_request(request.body(Full::new(value))?).await?.into_parts();
        let body = body.collect().await?.to_bytes();
        if head.status.is_success() { Ok(body) } else { Err(String::from_utf8_lossy(&body).into()) }
    }
}

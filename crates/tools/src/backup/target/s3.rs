//! A target in S3-compatible storage.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{TryFutureExt as _, TryStreamExt as _};
use object_store::aws::{AmazonS3, AmazonS3Builder};
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ObjectStore as _, ObjectStoreExt as _, RetryConfig};

use super::{File, Store};

pub(super) struct Bucket(PrefixStore<AmazonS3>);

impl Bucket {
    /// `location` is `BUCKET/PREFIX`.
    pub fn new(location: &str) -> io::Result<Bucket> {
        // This fails only if it was done before.
        let _ = (*rushkv_protocol::tls::provider()).clone().install_default();
        let (bucket, prefix) = location.split_once('/').unwrap_or((location, ""));
        if bucket.is_empty() || !bucket.bytes().all(|it| it.is_ascii_alphanumeric() || b".-_".contains(&it)) {
            return Err(io::Error::other("the name of the bucket is invalid; use s3://BUCKET/PREFIX"));
        }
        for name in ["AWS_ENDPOINT", "AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3"] {
            if std::env::var(name)
                .is_ok_and(|url| !url.parse::<hyper::Uri>().is_ok_and(|it| it.scheme().is_some()))
            {
                return Err(io::Error::other(format!("{name} is not a URL such as https://s3.example.com")));
            }
        }
        let retry = RetryConfig { retry_timeout: Duration::from_secs(30), ..RetryConfig::default() };
        // As in the AWS tools, an endpoint that starts with http:// needs no further permission.
        let builder =
            AmazonS3Builder::from_env().with_allow_http(true).with_bucket_name(bucket).with_retry(retry);
        Ok(Bucket(PrefixStore::new(builder.build()?, Path::parse(prefix).map_err(io::Error::other)?)))
    }
}

impl Store for Bucket {
    fn put(&self, name: &str, content: Bytes) -> BoxFuture<'_, io::Result<()>> {
        let path = Path::from(name);
        Box::pin(async move { self.0.put(&path, content.into()).await.map(drop) }.map_err(explain))
    }

    fn get(&self, name: &str) -> BoxFuture<'_, io::Result<Bytes>> {
        let path = Path::from(name);
        Box::pin(async move { self.0.get(&path).await?.bytes().await }.map_err(explain))
    }

    fn delete(&self, name: &str) -> BoxFuture<'_, io::Result<()>> {
        let path = Path::from(name);
        Box::pin(async move { self.0.delete(&path).await }.map_err(explain))
    }

    fn list(&self) -> BoxFuture<'_, io::Result<Vec<File>>> {
        let files = self.0.list(None).map_ok(|it| File {
            name: it.location.into(),
            bytes: it.size,
            modified_unix_ms: it.last_modified.timestamp_millis().unsigned_abs(),
        });
        Box::pin(files.try_collect().map_err(explain))
    }
}

/// Replaces the XML in an error with its message, and adds a hint.
fn explain(error: object_store::Error) -> io::Error {
    let text = error.to_string();
    let field =
        |name| Some(text.split_once(&format!("<{name}>"))?.1.split_once('<')?.0.trim_end_matches('.'));
    let hint = match field("Code") {
        Some("InvalidAccessKeyId" | "SignatureDoesNotMatch" | "AccessDenied" | "ExpiredToken") => {
            "; check the credentials in AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, and their permissions"
        }
        Some(_) => "",
        None => "; check AWS_ENDPOINT_URL, AWS_REGION, AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
    };
    let cause = field("Message")
        .zip(field("Code"))
        .map_or(text.clone(), |(message, code)| format!("{message} ({code})"));
    io::Error::new(io::Error::from(error).kind(), cause + hint)
}

//! A target in S3-compatible storage. A slow link is no failure, so calls time out only if they make no progress.

mod listing;

use std::collections::BTreeSet;
use std::error::Error as _;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{TryFutureExt as _, TryStreamExt as _};
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ClientConfigKey, ObjectStore as _, ObjectStoreExt as _, RetryConfig};
use tokio::time::timeout;

use super::{File, Store, too_large};

/// How long the server may send nothing.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// The kernel ends an upload whose bytes are not acknowledged for 30 seconds. This rate, in bytes per second, only limits
/// the wait for a server that takes them all and never responds.
const UPLOAD_RATE_MIN: u64 = 4096;

pub(super) struct Bucket {
    store: Arc<PrefixStore<AmazonS3>>,
    /// Has no limit on silence, because a server is silent during an upload.
    uploads: PrefixStore<AmazonS3>,
    /// The same with a checksum. A bucket with Object Lock requires one, and some providers refuse it.
    uploads_with_checksum: PrefixStore<AmazonS3>,
    needs_checksum: AtomicBool,
    /// Empty for AWS itself, where the name of a bucket is unique.
    endpoint: String,
}

impl Bucket {
    /// `location` is `BUCKET/PREFIX`.
    pub fn new(location: &str) -> io::Result<Bucket> {
        // This fails only if it was done before.
        let _ = (*rushkv_protocol::tls::provider()).clone().install_default();
        let (bucket, prefix) = location.split_once('/').unwrap_or((location, ""));
        if bucket.is_empty()
            || !bucket.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte))
        {
            return Err(io::Error::other("the name of the bucket is invalid; use s3://BUCKET/PREFIX"));
        }
        let variables = aws_variables();
        let mut endpoint = String::new();
        for name in ["AWS_ENDPOINT", "AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3"] {
            let Some(url) = variables.get(name) else { continue };
            if !url.parse::<hyper::Uri>().is_ok_and(|uri| uri.scheme().is_some()) {
                return Err(io::Error::other(format!("{name} is not a URL such as https://s3.example.com")));
            }
            endpoint = url.trim_end_matches('/').to_ascii_lowercase();
        }
        let is_plain = endpoint.starts_with("http://");
        let prefix = Path::parse(prefix).map_err(io::Error::other)?;
        let retry = RetryConfig { retry_timeout: SILENCE_MAX, ..RetryConfig::default() };
        // As in the AWS tools, an endpoint that starts with http:// needs no further permission. The limit on the total
        // time can't be turned off without losing the options from the environment.
        let settings = variables
            .iter()
            .filter_map(|(name, value)| Some((name.to_ascii_lowercase().parse().ok()?, value)));
        let uploads = settings
            .fold(AmazonS3Builder::new(), |builder, (key, value)| builder.with_config(key, value))
            .with_allow_http(true)
            .with_bucket_name(bucket)
            .with_retry(retry)
            // Files are deleted one by one, and some providers lack the call for lists.
            .with_disable_bulk_delete(true)
            .with_config(AmazonS3ConfigKey::Client(ClientConfigKey::Timeout), "1day");
        let store = uploads
            .clone()
            .with_config(
                AmazonS3ConfigKey::Client(ClientConfigKey::ReadTimeout),
                format!("{}s", SILENCE_MAX.as_secs()),
            )
            .with_http_connector(listing::Connector);
        let open = |builder| build(builder, is_plain).map(|store| PrefixStore::new(store, prefix.clone()));
        Ok(Bucket {
            store: Arc::new(open(store)?),
            uploads_with_checksum: open(uploads.clone().with_checksum_algorithm(Checksum::SHA256))?,
            uploads: open(uploads)?,
            needs_checksum: AtomicBool::new(false),
            endpoint,
        })
    }

    /// Adds a checksum if the server has refused an upload without one.
    async fn upload(&self, path: &Path, content: Bytes) -> object_store::Result<()> {
        if self.needs_checksum.load(Ordering::Relaxed) {
            return self.uploads_with_checksum.put(path, content.into()).await.map(drop);
        }
        let refusal = match self.uploads.put(path, content.clone().into()).await {
            Err(error) if is_bad_request(&error) => error,
            result => return result.map(drop),
        };
        match self.uploads_with_checksum.put(path, content.into()).await {
            // The checksum was not the cause, and this error may only be about it.
            Err(error) if is_bad_request(&error) => Err(refusal),
            result => result.map(|_| self.needs_checksum.store(true, Ordering::Relaxed)),
        }
    }
}

/// Providers differ in their codes for a missing checksum, and the library has the status only in its text.
fn is_bad_request(error: &object_store::Error) -> bool {
    error.to_string().contains("400 Bad Request")
}

/// Returns the variables for S3, without the white space that an environment file or a mounted secret leaves around them.
fn aws_variables() -> std::collections::BTreeMap<String, String> {
    let trimmed = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.to_str()?.trim().to_string())));
    trimmed.filter(|(name, value)| name.starts_with("AWS_") && !value.is_empty()).collect()
}

/// A minimal system has no CA certificates. An endpoint that `is_plain` needs none.
fn build(builder: AmazonS3Builder, is_plain: bool) -> io::Result<AmazonS3> {
    builder.clone().build().or_else(|error| {
        match builder.with_config(AmazonS3ConfigKey::Client(ClientConfigKey::NoSystemCertificates), "true").build() {
            Ok(store) if is_plain => Ok(store),
            Ok(_) => Err(io::Error::other(
                "this machine has no CA certificates; install the package ca-certificates, or set SSL_CERT_FILE",
            )),
            Err(_) => Err(io::Error::other(error)),
        }
    })
}

impl Store for Bucket {
    fn endpoint(&self) -> &str {
        &self.endpoint
    }

    fn create_directory(&self, _: &str) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async { Ok(()) })
    }

    fn put(&self, name: &str, _: &str, content: Bytes) -> BoxFuture<'_, io::Result<()>> {
        let path = Path::from(name);
        let limit = SILENCE_MAX + Duration::from_secs(content.len() as u64 / UPLOAD_RATE_MIN);
        Box::pin(async move {
            match timeout(limit, self.upload(&path, content)).await {
                Ok(result) => result.map_err(explain),
                Err(_) => Err(io::Error::new(io::ErrorKind::TimedOut, "the server does not respond")),
            }
        })
    }

    fn get(&self, name: &str, bytes_max: usize) -> BoxFuture<'_, io::Result<Vec<u8>>> {
        let store = self.store.clone();
        let path = Path::from(name);
        // Callers read ahead, and poll that only later. Without a task, the wait would count as silence of the server.
        Box::pin(async move { tokio::spawn(async move { download(&store, &path, bytes_max).await }).await? })
    }

    fn delete(&self, name: &str) -> BoxFuture<'_, io::Result<()>> {
        let path = Path::from(name);
        Box::pin(async move { self.store.delete(&path).await }.map_err(explain))
    }

    fn directories(&self) -> BoxFuture<'_, io::Result<Vec<String>>> {
        Box::pin(async move {
            let listing = self.store.list_with_delimiter(None).await.map_err(explain)?;
            // A simple server ignores the delimiter, and lists all files.
            let of_files =
                listing.objects.iter().filter_map(|object| Some(object.location.as_ref().split_once('/')?.0));
            let names: BTreeSet<&str> =
                listing.common_prefixes.iter().map(Path::as_ref).chain(of_files).collect();
            Ok(names.into_iter().map(String::from).collect())
        })
    }

    fn files(&self, directory: &str) -> BoxFuture<'_, io::Result<Vec<File>>> {
        let directory = Path::from(directory);
        let listing = self.store.list(Some(&directory));
        let files = listing
            .try_filter(move |object| std::future::ready(object.location.prefix_matches(&directory)))
            .map_ok(|object| File {
                name: object.location.into(),
                is_regular: true,
                bytes: object.size,
                modified_unix_ms: object.last_modified.timestamp_millis().unsigned_abs(),
            });
        Box::pin(files.try_collect().map_err(explain))
    }
}

async fn download(store: &PrefixStore<AmazonS3>, path: &Path, bytes_max: usize) -> io::Result<Vec<u8>> {
    let object = store.get(path).await.map_err(explain)?;
    if object.meta.size > bytes_max as u64 {
        return Err(too_large());
    }
    let mut content = Vec::with_capacity(object.meta.size as usize);
    let mut chunks = object.into_stream();
    while let Some(chunk) = chunks.try_next().await.map_err(explain)? {
        content.extend_from_slice(&chunk);
        if content.len() > bytes_max {
            return Err(too_large());
        }
    }
    Ok(content)
}

/// Replaces the XML in an error with its message, and adds the cause and a hint.
fn explain(error: object_store::Error) -> io::Error {
    let text = error.to_string();
    let field =
        |name| Some(text.split_once(&format!("<{name}>"))?.1.split_once('<')?.0.trim_end_matches('.'));
    let cause = std::iter::successors(error.source(), |cause| (*cause).source()).last();
    let cause = cause.map_or(String::new(), ToString::to_string);
    let message = match field("Code").zip(field("Message")) {
        Some((
            code @ ("InvalidAccessKeyId" | "SignatureDoesNotMatch" | "AccessDenied" | "ExpiredToken"),
            message,
        )) => {
            format!(
                "{message} ({code}); check the credentials in AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, and their \
                 permissions"
            )
        }
        Some((code, message)) => format!("{message} ({code})"),
        None if cause.to_lowercase().contains("certificate") => format!(
            "the certificate of the server is not accepted ({cause}); check the host in AWS_ENDPOINT_URL and the clock, and \
             for a private CA, set SSL_CERT_FILE to its certificate"
        ),
        None if cause.contains("timed out") => {
            format!("the connection to the server makes no progress ({cause})")
        }
        None => {
            let cause = if text.contains(&cause) { String::new() } else { format!(": {cause}") };
            format!(
                "{text}{cause}; check AWS_ENDPOINT_URL, AWS_REGION, AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
            )
        }
    };
    // A missing bucket is not an empty target.
    match error {
        object_store::Error::NotFound { .. } if field("Code") != Some("NoSuchBucket") => {
            io::Error::new(io::ErrorKind::NotFound, message)
        }
        _ => io::Error::other(message),
    }
}

//! Stores the files of a backup. Each segment is read back, and a point is stored only if all segments before it add up to
//! its hashes. So a point in a target was verified once, and an interrupted backup has none.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use prost::Message;
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::capture::Capture;
use super::catalog::{self, PointName};
use super::format::{self, Point};
use super::recorder::Output;
use super::verify::Sums;
use super::{Result, blocking};
use crate::terminal::Fault;

const UPLOADS_MAX: usize = 3;
const RETRY_PAUSE: Duration = Duration::from_secs(5);

pub enum Upload {
    /// Encoded, because that takes less memory.
    Segment(Vec<u8>),
    Point(Point),
}

impl Upload {
    pub fn bytes(&self) -> usize {
        match self {
            Upload::Segment(content) => content.len(),
            Upload::Point(point) => point.encoded_len(),
        }
    }
}

pub async fn run(capture: &Capture, mut queue: mpsc::Receiver<Upload>) -> Result<()> {
    let (target, mut sums, mut started) = (&capture.setup.target, Sums::default(), 0);
    let start = |upload: Upload| {
        let (name, bytes) = (catalog::segment(&capture.name, started), upload.bytes());
        started += u64::from(matches!(upload, Upload::Segment(_)));
        async move {
            let output = match upload {
                Upload::Segment(content) => store(capture, name, content).await.map(Output::Segment),
                Upload::Point(point) => Ok(Output::Point(point)),
            };
            capture.buffered_bytes.fetch_sub(bytes, Relaxed);
            output
        }
    };
    let mut stored = stream::poll_fn(|context| queue.poll_recv(context)).map(start).buffered(UPLOADS_MAX);
    let interval_ms = capture.setup.interval.unwrap_or_default().as_millis() as u64;
    let mut name = PointName { backup: capture.name.clone(), interval_ms, ..PointName::default() };
    while let Some(output) = stored.try_next().await? {
        match output {
            Output::Segment(segment) => {
                sums.add(&segment.frames);
                name.segments += 1;
            }
            Output::Point(point) => {
                // Cuts come from different nodes, whose clocks may differ.
                name.at_unix_ms = point.cut.at_unix_ms.max(name.at_unix_ms + 1);
                sums.check(&name, &point)?;
                let marker = catalog::marker(&capture.name);
                if retry(capture, || target.get(&marker)).await?.is_none() {
                    return Err(Fault::Local(format!(
                        "{target}/{} was removed while it was running",
                        capture.name
                    )));
                }
                capture.may_have_point.store(true, Relaxed);
                store::<Point>(capture, name.file(), point.encode_to_vec()).await?;
                *capture.newest.lock() = Some(name.clone());
                name.number += 1;
            }
        }
    }
    Ok(())
}

/// Writes a file, and returns what the target has for it.
async fn store<M: Message + Default + 'static>(
    capture: &Capture,
    name: String,
    content: Vec<u8>,
) -> Result<M> {
    let (file, name) = blocking(move || (format::pack(&name, &content), name)).await?;
    let target = &capture.setup.target;
    let store = || async {
        target.put(&name, file.clone()).await?;
        format::read(target, name.clone()).await
    };
    retry(capture, store).await
}

/// Once the copy is complete, waits for the target as long as the buffer lasts, which is cheaper than another copy.
async fn retry<T, F: Future<Output = Result<T>>>(capture: &Capture, work: impl Fn() -> F) -> Result<T> {
    loop {
        match work().await {
            Err(fault) if capture.newest.lock().is_some() => {
                capture.setup.note(format!("warning: {fault}; trying again"))
            }
            result => return result,
        }
        sleep(RETRY_PAUSE).await;
    }
}

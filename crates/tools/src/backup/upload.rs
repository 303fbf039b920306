//! Stores the files of a backup. Each segment is read back, and a point is stored only if all segments before it add up to
//! its hashes. So a point in a target was verified once, and an interrupted backup has none.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::{StreamExt as _, TryFutureExt as _, TryStreamExt as _, stream};
use prost::Message;
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::capture::Capture;
use super::catalog::Backup;
use super::format::{self, Content, Point, Segment};
use super::identity::Identity;
use super::names::{PointName, Position};
use super::verify::Sums;
use super::{Result, blocking, prune};

const UPLOADS_MAX: usize = 3;
const RETRY_PAUSE: Duration = Duration::from_secs(5);

pub enum Upload {
    /// Encoded, because that takes less memory.
    Segment(Vec<u8>),
    Point(Box<Point>),
}

impl Upload {
    pub fn bytes(&self) -> usize {
        match self {
            Upload::Segment(content) => content.len(),
            Upload::Point(point) => point.encoded_len(),
        }
    }
}

/// An upload whose turn has come.
enum Ready {
    /// What the target has for a segment, and the size of its file.
    Segment(Segment, u64),
    Point(Box<Point>),
}

pub async fn run(capture: &Capture, mut queue: mpsc::Receiver<Upload>) -> Result<()> {
    let mut started = 0;
    let start = |upload: Upload| {
        let name = capture.name.segment(started);
        let bytes = upload.bytes();
        started += u64::from(matches!(upload, Upload::Segment(_)));
        async move {
            let ready = match upload {
                Upload::Segment(content) => {
                    store(capture, name, content).await.map(|(it, bytes)| Ready::Segment(it, bytes))
                }
                Upload::Point(point) => Ok(Ready::Point(point)),
            };
            capture.buffered_bytes.fetch_sub(bytes, Relaxed);
            ready
        }
    };
    let mut uploads = stream::poll_fn(|context| queue.poll_recv(context)).map(start).buffered(UPLOADS_MAX);
    let mut sums = Sums::default();
    let mut next = PointName {
        backup: capture.name.clone(),
        number: 0,
        at_unix_ms: 0,
        interval_ms: capture.setup.interval.unwrap_or_default().as_millis() as u64,
        segments: 0,
        bytes: 0,
        position: Position::default(),
    };
    while let Some(ready) = uploads.try_next().await? {
        match ready {
            Ready::Segment(segment, bytes) => {
                sums.add(&segment.frames);
                next.segments += 1;
                next.bytes += bytes;
            }
            Ready::Point(point) => {
                next.at_unix_ms = point.cut.at_unix_ms;
                // Cuts come from different nodes, and one may lag behind in group 0.
                next.position = next.position.max(Position::of(&point.cut));
                sums.check(&next, &point)?;
                store_point(capture, &next, *point).await?;
                next.number += 1;
            }
        }
    }
    Ok(())
}

async fn store_point(capture: &Capture, name: &PointName, point: Point) -> Result<()> {
    let target = &capture.setup.target;
    if name.number == 0 {
        // The copy may have taken hours, or have started together with that of another cluster. For later points, the runner
        // checks this from time to time.
        let identity = Identity::read(target, None).await?;
        identity.check_id(name.backup.target)?;
        if !identity.backups.contains(&name.backup) {
            return Err(
                target.damage(name.backup.as_str(), "was removed, or another cluster has claimed the target")
            );
        }
        identity.claim_for(&capture.cluster)?;
        Backup::read(target, &name.backup).await?.check_segments(target, name)?;
    }
    let content = point.encode_to_vec();
    *capture.attempted.lock() = Some((name.clone(), point));
    store::<Point>(capture, name.file(&target.key), content).await?;
    *capture.newest.lock() = Some(name.clone());
    Ok(())
}

/// Marks the backup as finished, or frees its space if it has no point.
pub async fn end(capture: &Capture) -> Result<()> {
    let target = &capture.setup.target;
    let attempted = capture.attempted.lock().take();
    let Some((name, point)) = attempted else {
        return prune::remove(target, &Backup::read(target, &capture.name).await?).await;
    };
    check_marker(capture, target.get(&capture.name.marker(&target.key)).await?)?;
    if capture.newest.lock().as_ref() != Some(&name) {
        // Its file may or may not exist, and the end must name the last one.
        target.write(&name.file(&target.key), &point).await?;
    }
    target.write(&name.end_file(&target.key), &point).await?;
    target.delete(&capture.name.marker(&target.key)).await
}

/// Without its marker, the backup was pruned, or the URL now leads to another place.
fn check_marker(capture: &Capture, marker: Option<Vec<u8>>) -> Result<()> {
    let gone = || capture.setup.target.damage(capture.name.as_str(), "was removed while it was running");
    marker.map(drop).ok_or_else(gone)
}

/// Writes a file. Returns what the target has for it, and its size.
async fn store<M: Content>(capture: &Capture, name: String, content: Vec<u8>) -> Result<(M, u64)> {
    let target = &capture.setup.target;
    let key = target.key.clone();
    let packed_name = name.clone();
    let marker = capture.name.marker(&target.key);
    let file = blocking(move || format::pack(&key, &packed_name, &content)).await??;
    loop {
        let stored = match target.get(&marker).await {
            Ok(marker) => {
                check_marker(capture, marker)?;
                target.put(&name, file.clone()).and_then(|()| target.read(name.clone())).await
            }
            Err(fault) => Err(fault),
        };
        match stored {
            // Once the copy is complete, wait for the target as long as the buffer lasts. That is cheaper than another copy.
            Err(fault) if capture.newest.lock().is_some() => {
                capture.setup.note(format!("warning: {fault}; trying again"))
            }
            stored => return Ok((stored?, file.len() as u64)),
        }
        sleep(RETRY_PAUSE).await;
    }
}

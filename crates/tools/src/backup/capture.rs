//! Makes one backup: reads all partitions, takes cuts, and queues the result for the upload. Only pages wait for the rate
//! limit and for the upload. Changes never do, because the nodes keep them only for seconds.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use indicatif::ProgressBar;
use parking_lot::Mutex;
use prost::Message as _;
use rushkv_client::Client;
use rushkv_protocol::proto::v1::{Cut, ReadChangesRequest, TakeCutRequest};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use super::catalog::{Backup, Catalog};
use super::format::Point;
use super::location::Target;
use super::names::{BackupName, PointName, Position, TargetId};
use super::recorder::{Output, Recorder};
use super::timeline::{CLOCK_TOLERANCE_MS, late_after};
use super::upload::{self, Upload};
use super::{PATIENCE, Result, is_transient, patiently, random, refused};
use crate::terminal::{Fault, text};

/// If more bytes wait for the upload, the backup ends. Pages wait above a quarter of this.
const BUFFER_BYTES: usize = 64 << 20;
const BUFFER_FILES: usize = 256;

/// The pause between the reads of a partition that is up to date, so that each brings many changes.
const READ_PAUSE: Duration = Duration::from_millis(50);
const TICK: Duration = Duration::from_millis(20);

/// Limits on concurrent calls.
const READS_MAX: usize = 256;
const PAGES_MAX: usize = 4;

/// The usual size of a page, for the rate limit.
const PAGE_BYTES: usize = 256 << 10;

/// How often the copy of a partition may start again without a point in between.
const RESTARTS_MAX: u32 = 5;

/// What all backups of a command share.
#[derive(Clone)]
pub struct Setup {
    pub client: Client,
    pub target: Target,
    /// In bytes per second.
    pub rate: Option<u64>,
    /// `None` ends the backup after its first point.
    pub interval: Option<Duration>,
    pub bar: ProgressBar,
    pub notes: mpsc::Sender<String>,
}

impl Setup {
    pub fn note(&self, note: String) {
        // A terminal that is stuck must not stop the backup.
        let _ = self.notes.try_send(note);
    }
}

pub struct Capture {
    pub setup: Setup,
    pub name: BackupName,
    pub cluster: Cut,
    /// The newest point that is stored and verified.
    pub newest: Mutex<Option<PointName>>,
    /// The newest point whose file may exist.
    pub attempted: Mutex<Option<(PointName, Point)>>,
    pub buffered_bytes: AtomicUsize,
}

/// The reads of one partition.
#[derive(Default)]
struct Schedule {
    is_reading: bool,
    paused_until: Option<Instant>,
    restarts: u32,
}

impl Capture {
    /// Claims a name in the target, which must have the id if one is given. With `take_over`, it may belong to another cluster so far.
    ///
    /// # Errors
    /// Fails if the target has another id, belongs to another cluster, or has points that this cluster has not reached.
    pub async fn begin(setup: Setup, id: Option<TargetId>, take_over: bool) -> Result<Capture> {
        let target = &setup.target;
        // In this order, the cluster is at least as far as each point.
        let catalog = Catalog::read(target, None).await?;
        let cluster = super::describe(&setup.client).await?;
        let identity = &catalog.identity;
        id.map_or(Ok(()), |id| identity.check_id(id))?;
        let claim = match identity
            .claim_for(&cluster)
            .and_then(|claim| check_history(&catalog, &cluster, claim.term).map(|()| claim))
        {
            Err(_) if take_over => {
                let claim = identity.take_over(&cluster)?;
                check_abandoned(&catalog, &cluster)?;
                claim
            }
            claim => claim?,
        };
        if cluster.at_unix_ms.abs_diff(text::unix_ms()) > CLOCK_TOLERANCE_MS {
            let theirs = text::time(cluster.at_unix_ms);
            let own = text::time(text::unix_ms());
            setup.note(format!(
                "warning: it is {theirs} in the cluster, but {own} on this machine; check the clocks"
            ));
        }

        identity.establish(target, &claim).await?;
        let name = BackupName::new(&target.key, &cluster, claim.target, claim.term, random()? as u32);
        target.create_directory(name.as_str()).await?;
        target.write(&name.marker(&target.key), &()).await?;
        setup.bar.set_length(super::data_bytes(&cluster));
        Ok(Capture {
            setup,
            name,
            cluster,
            newest: Mutex::default(),
            attempted: Mutex::default(),
            buffered_bytes: 0.into(),
        })
    }

    pub async fn run(&self) -> Result<()> {
        let (queue, uploads) = mpsc::channel(BUFFER_FILES);
        tokio::try_join!(self.read(queue), upload::run(self, uploads)).map(drop)
    }

    async fn read(&self, queue: mpsc::Sender<Upload>) -> Result<()> {
        let Setup { client, rate, interval, bar, .. } = &self.setup;
        let cost = |bytes: usize| {
            rate.map_or(Duration::ZERO, |rate| Duration::from_secs_f64(bytes as f64 / rate as f64))
        };
        let (mut recorder, mut schedules) = (Recorder::new(&self.cluster), BTreeMap::<u32, Schedule>::new());
        let mut reads = FuturesUnordered::new();
        let mut cuts = FuturesUnordered::new();
        let mut pages = 0;
        let mut page_at = Instant::now();
        let mut cut_at = Instant::now();
        let mut failing_since = None;
        loop {
            let now = Instant::now();
            let is_crowded = recorder.readers.len() > READS_MAX;
            let has_room = self.buffered_bytes.load(Relaxed) < BUFFER_BYTES / 4;
            for (&partition, reader) in &recorder.readers {
                let schedule = schedules.entry(partition).or_default();
                let is_complete = reader.position.is_complete();
                let page = !is_complete && has_room && pages < PAGES_MAX && now >= page_at;
                let is_due = reader.position.revision.is_some() && schedule.paused_until <= Some(now);
                if schedule.is_reading || !(page || (is_due && reads.len() < READS_MAX)) {
                    continue;
                }
                if page {
                    pages += 1;
                    page_at = page_at.max(now - TICK) + cost(PAGE_BYTES);
                }
                schedule.is_reading = true;
                let position = Some(reader.position.clone());
                let hash = reader.position.first_hash;
                let copy = reader.copy;
                let request = ReadChangesRequest { position, page, wait: is_complete && !is_crowded };
                reads.push(async move {
                    (partition, copy, page, patiently(|| client.read_changes(hash, &request)).await)
                });
            }
            if now >= cut_at && cuts.is_empty() && recorder.begin_cut() {
                cut_at = now + interval.unwrap_or_default();
                cuts.push(client.take_cut(TakeCutRequest::default()));
            }
            tokio::select! {
                            Some((partition, copy, page, response)) = reads.next() => {
            let response = response?;
            let schedule = schedules.entry(partition).or_default();
                                let pause = READ_PAUSE * if is_crowded { recorder.readers.len() as u32 / 32 } else { 1 };
                                schedule.is_reading = false;
                                schedule.paused_until = (!response.more).then(|| Instant::now() + pause);
                                if page {
                                    let bytes = response.page.iter().map(|change| change.key.len() + change.value.len()).sum();
            pages -= 1;
            page_at = page_at + cost(bytes) - cost(PAGE_BYTES);
                                    bar.inc(bytes as u64);
                                }
                                if response.next.is_empty() {
                                    self.count_restart(partition, schedule)?;
                                }
                                recorder.add(partition, copy, response);
                            }
                            Some(cut) = cuts.next() => match cut {
                                Ok(cut) => {
                                    failing_since = None;
                                    recorder.set_cut(cut);
                                }
                                Err(error) => {
                                    let is_first = failing_since.is_none();
                                    // Each attempt can delay writes, so they become rarer.
                                    let failing = failing_since.get_or_insert(now).elapsed();
                                    if !is_transient(&error) || (interval.is_none() && failing > PATIENCE) {
                                        return Err(error.into());
                                    }
                                    // One slow write is enough to end an attempt.
                                    if !is_first {
                                        self.setup.note(format!("warning: no cut was possible; trying again: {error}"));
                                    }
                                    cut_at = Instant::now() + failing.min(PATIENCE / 6);
                                    recorder.abandon_cut();
                                }
                            },
                            () = sleep(TICK) => {}
                        }
            for output in recorder.take() {
                let is_point = matches!(output, Output::Point(_));
                self.enqueue(output, &queue)?;
                if is_point && interval.is_none() {
                    return Ok(());
                } else if is_point {
                    schedules.values_mut().for_each(|schedule| schedule.restarts = 0);
                }
            }
        }
    }

    fn count_restart(&self, partition: u32, schedule: &mut Schedule) -> Result<()> {
        schedule.restarts += 1;
        let problem = format!("the nodes no longer have all changes of partition {partition}");
        if schedule.restarts > RESTARTS_MAX {
            return Err(refused(format!(
                "{problem}, again and again; unless the cluster was replaced, give the nodes more memory, or run the backup \
                 closer to them"
            )));
        }
        self.setup.note(format!("warning: {problem}; copying it again"));
        Ok(())
    }

    fn enqueue(&self, output: Output, queue: &mpsc::Sender<Upload>) -> Result<()> {
        let upload = match output {
            Output::Segment(segment) => Upload::Segment(segment.encode_to_vec()),
            Output::Point(point) => Upload::Point(point),
        };
        let buffered = self.buffered_bytes.fetch_add(upload.bytes(), Relaxed);
        if buffered > BUFFER_BYTES || queue.try_send(upload).is_err() {
            let target = &self.setup.target;
            let size = text::size(buffered as u64);
            return Err(Fault::Local(format!(
                "{target} does not keep up with the writes: the buffer is full at {size}"
            )));
        }
        Ok(())
    }
}

/// Fails if another cluster still adds points. This one is then a copy, and taking the target over would stop those backups.
fn check_abandoned(catalog: &Catalog, cluster: &Cut) -> Result<()> {
    let is_running = |point: &&PointName| {
        point.interval_ms > 0
            && *point.backup.cluster_id != *cluster.cluster_id
            && point.at_unix_ms.abs_diff(text::unix_ms()) <= late_after(point.interval_ms)
    };
    let unfinished = catalog.backups.iter().filter(|backup| !backup.is_finished());
    match unfinished.filter_map(Backup::last_point).find(is_running) {
        Some(point) => Err(refused(format!(
            "cluster {} still makes backups in {}; for a drill, use another directory or prefix; otherwise, stop its \
             backup service, and try again in {} s",
            point.backup.cluster_id,
            catalog.target,
            late_after(point.interval_ms) / 1000
        ))),
        None => Ok(()),
    }
}

/// Fails if the cluster is behind its own backups, as after its disks were reset to a snapshot. Its new points would count
/// as older than those.
fn check_history(catalog: &Catalog, cluster: &Cut, term: u32) -> Result<()> {
    let is_ahead = |point: &PointName| {
        point.backup.term == term && point.position.revisions > Position::of(cluster).revisions
    };
    match catalog.timeline.0.last() {
        Some(newest) if is_ahead(&newest.name) => Err(refused(format!(
            "the point {} in {target} has writes that this cluster does not have; if the cluster was reset on purpose, run \
             rushkvctl backup create {} --take-over; if it is a copy, use another directory or prefix",
            newest.time(),
            rushkv_protocol::shell::path(catalog.target.to_string()),
            target = catalog.target
        ))),
        _ => Ok(()),
    }
}

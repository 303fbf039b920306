//! Implements `backup create` and `backup run`.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use indicatif::ProgressBar;
use parking_lot::Mutex;
use rushkv_client::Client;
use rushkv_client::error::Reason;
use rushkv_protocol::backoff::Backoff;
use rushkv_protocol::proto::v1::{LeaseTargetRequest, ReportBackupRequest};
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use xxhash_rust::xxh3::xxh3_64;

use super::args::{Run, Source};
use super::capture::{Capture, Setup};
use super::catalog::{Catalog, PointName};
use super::target::Target;
use super::{Result, bar, describe, inspect, patiently, prune, random_id};
use crate::terminal::signals::Listener;
use crate::terminal::{Fault, Outcome, Printer};

/// A lease lasts for 30 seconds.
const LEASE_INTERVAL: Duration = Duration::from_secs(5);
const PRUNE_INTERVAL: Duration = Duration::from_hours(1);
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

pub async fn create(source: Source, client: Client, printer: &mut Printer) -> Outcome {
    let (target, (notes, unread)) = (Target::open(&source.place.target)?, mpsc::channel(64));
    let setup =
        Setup { client, target, rate: source.rate, interval: None, bar: bar(printer, 0, "copying"), notes };
    let capture = Capture::begin(setup).await?;
    let work = async {
        let result = until_signal(capture.run()).await;
        capture.end().await;
        result
    };
    let result = with_notes(work, unread, &capture.setup.bar, printer).await;
    capture.setup.bar.finish_and_clear();
    let point = result?.and(capture.newest.lock().clone());
    let point = point.ok_or_else(|| Fault::Local("the backup was interrupted".into()))?;
    inspect::print_point(&capture.setup.target, &point, printer).await?;
    printer.flush()?;
    printer.message("The backup is stored and verified.");
    if !capture.cluster.ca_hashes.is_empty() {
        printer.message("It does not contain the cluster secret. Keep a copy of that file in another place.");
    }
    report(&capture, &point).await.map(|()| 0)
}

pub async fn run(args: Run, client: Client, printer: &mut Printer) -> Outcome {
    let (target, (notes, unread)) = (Target::open(&args.source.place.target)?, mpsc::channel(64));
    Catalog::read_own(&target, &describe(&client).await?).await?;
    let host = rustix::system::uname()
        .nodename()
        .to_string_lossy()
        .replace(|it: char| !it.is_ascii_alphanumeric(), "-");
    let runner = format!("{host:.40}.{}.{:.8}", std::process::id(), random_id()?);
    let lease = LeaseTargetRequest { target: xxh3_64(target.to_string().as_bytes()), runner, release: false };
    let (rate, interval) = (args.source.rate, Some(args.point_every));
    let setup = Setup { client, target, rate, interval, bar: ProgressBar::hidden(), notes };
    let runner = Runner { setup, args, lease, damaged: Mutex::default(), prune_now: Notify::new() };
    let work = async {
        let mut jobs = Vec::new();
        let result = until_signal(runner.run(&mut jobs)).await;
        // If this fails, the next runner waits until the lease has expired.
        let _ = runner
            .setup
            .client
            .lease_target(LeaseTargetRequest { release: true, ..runner.lease.clone() })
            .await;
        end_all(jobs.into_iter()).await;
        result.map(|_| 0)
    };
    with_notes(work, unread, &runner.setup.bar, printer).await
}

struct Runner {
    setup: Setup,
    args: Run,
    lease: LeaseTargetRequest,
    /// The backups that must not continue, because they have lost or corrupted files.
    damaged: Mutex<Vec<String>>,
    prune_now: Notify,
}

struct Job {
    capture: Arc<Capture>,
    task: JoinHandle<Result<()>>,
    started: Instant,
    reported: Option<PointName>,
}

impl Runner {
    async fn run(&self, jobs: &mut Vec<Job>) -> Result<Infallible> {
        let mut noted = false;
        loop {
            if let Some(why) = self.lease().await? {
                if !std::mem::replace(&mut noted, true) {
                    self.setup.note(format!("standing by: {why}"));
                }
                sleep(LEASE_INTERVAL).await;
                continue;
            }
            tokio::select! {
                lost = self.keep_lease() => lost?,
                failed = self.supervise(jobs) => return failed,
                () = self.prune() => {}
            }
            end_all(jobs.drain(..)).await;
            noted = false;
        }
    }

    /// Returns the reason if this runner does not get the lease.
    async fn lease(&self) -> Result<Option<String>> {
        match patiently(|| self.setup.client.lease_target(self.lease.clone())).await {
            Err(Fault::Call(error)) if error.reason == Reason::ClusterRefused => Ok(Some(error.message)),
            result => result.map(|_| None),
        }
    }

    async fn keep_lease(&self) -> Result<()> {
        while self.lease().await?.is_none() {
            sleep(LEASE_INTERVAL).await;
        }
        Ok(())
    }

    /// Keeps one backup running. A new one replaces it only once it has a point, so that there is no gap.
    async fn supervise(&self, jobs: &mut Vec<Job>) -> Result<Infallible> {
        let new_backoff = || Backoff::new(Duration::from_secs(1), Duration::from_mins(5));
        let (mut backoff, mut start_at) = (new_backoff(), Instant::now());
        loop {
            let is_over =
                |job: &Job| job.task.is_finished() || self.damaged.lock().contains(&job.capture.name);
            while let Some(at) = jobs.iter().position(is_over) {
                end_all(jobs.drain(at..=at)).await;
                start_at = Instant::now() + backoff.fail();
                // The target may be full.
                self.prune_now.notify_one();
            }
            for job in &mut *jobs {
                let newest = job.capture.newest.lock().clone();
                let Some(point) = newest.filter(|it| Some(it) != job.reported.as_ref()) else { continue };
                report(&job.capture, &point).await?;
                if job.reported.replace(point).is_none() {
                    self.setup.note(format!(
                        "full backup {} is stored and verified; following changes",
                        job.capture.name
                    ));
                    self.prune_now.notify_one();
                    backoff = new_backoff();
                }
            }
            let replaced = jobs.iter().rposition(|job| job.reported.is_some()).unwrap_or(0);
            end_all(jobs.drain(..replaced)).await;
            let is_old = |job: &Job| job.reported.is_some() && job.started.elapsed() >= self.args.full_every;
            if jobs.iter().all(is_old) && Instant::now() >= start_at {
                match Capture::begin(self.setup.clone()).await.map(Arc::new) {
                    Ok(capture) => {
                        self.setup
                            .note(format!("starting full backup {} in {}", capture.name, self.setup.target));
                        let running = capture.clone();
                        let task = tokio::spawn(async move { running.run().await });
                        jobs.push(Job { capture, task, started: Instant::now(), reported: None });
                    }
                    Err(fault) => {
                        self.setup.note(format!("warning: can't start a full backup; trying again: {fault}"));
                        start_at = Instant::now() + backoff.fail();
                    }
                }
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    async fn prune(&self) {
        let Setup { target, client, bar, .. } = &self.setup;
        loop {
            let prune = async {
                let plan = prune::plan(target, &describe(client).await?, self.args.keep, bar).await?;
                for (name, problem) in &plan.damaged {
                    self.setup.note(format!("warning: backup {name} is damaged: {problem}"));
                }
                *self.damaged.lock() = plan.damaged.into_keys().collect();
                for backup in plan.obsolete {
                    prune::remove(target, &backup).await?;
                    self.setup.note(format!("removed backup {}", backup.name));
                }
                Result::Ok(())
            };
            if let Err(fault) = prune.await {
                self.setup.note(format!("warning: can't remove old backups: {fault}"));
            }
            let _ = timeout(PRUNE_INTERVAL, self.prune_now.notified()).await;
        }
    }
}

async fn end_all(jobs: impl Iterator<Item = Job>) {
    let jobs: Vec<Job> = jobs.inspect(|job| job.task.abort()).collect();
    for Job { capture, task, .. } in jobs {
        if let Ok(Err(fault)) = task.await {
            capture.setup.note(format!(
                "warning: backup {} has ended, and the copy starts again: {fault}",
                capture.name
            ));
        }
        capture.end().await;
    }
}

async fn report(capture: &Capture, point: &PointName) -> Result<()> {
    let request =
        ReportBackupRequest { cluster_id: capture.cluster.cluster_id.clone(), at_unix_ms: point.at_unix_ms };
    patiently(|| capture.setup.client.report_backup(request.clone())).await.map(drop)
}

/// Returns `None` after a signal.
async fn until_signal<T>(work: impl Future<Output = Result<T>>) -> Result<Option<T>> {
    let mut signals = Listener::interrupts();
    tokio::select! {
        result = work => result.map(Some),
        _ = signals.next() => Ok(None),
    }
}

async fn with_notes<T>(
    work: impl Future<Output = T>,
    mut notes: mpsc::Receiver<String>,
    bar: &ProgressBar,
    printer: &mut Printer,
) -> T {
    let (mut work, mut result) = (Box::pin(work), None);
    loop {
        tokio::select! {
            Some(note) = notes.recv() => bar.suspend(|| printer.message(&note)),
            done = &mut work, if result.is_none() => result = Some(done),
        }
        if let Some(result) = result.take_if(|_| notes.is_empty()) {
            return result;
        }
    }
}

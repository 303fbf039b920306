//! Implements `backup run`: keeps one backup running while it has the lease, prunes, and keeps the status of the cluster true.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use indicatif::ProgressBar;
use parking_lot::Mutex;
use rushkv_client::Client;
use rushkv_client::error::Reason;
use rushkv_protocol::proto::v1::{Cut, LeaseTargetRequest, TakeCutRequest};
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use super::args::Run;
use super::capture::{Capture, Setup};
use super::catalog::{Backup, Catalog};
use super::create::{NOTES_MAX, until_signal, with_notes};
use super::format::Segment;
use super::identity::Identity;
use super::location::Target;
use super::names::{BackupName, PointName, Position, TargetId};
use super::report::Reporter;
use super::schedule::{Action, Jobs, Removals, Schedule};
use super::timeline::Aging;
use super::{PATIENCE, Result, describe, key, patiently, prune, random, upload};
use crate::terminal::{Fault, Outcome, Printer, text};

/// A lease lasts for 30 seconds.
const LEASE_INTERVAL: Duration = Duration::from_secs(5);
const PRUNE_INTERVAL: Duration = Duration::from_hours(1);
const TICK: Duration = Duration::from_millis(200);

/// Runners that start together may each give a new target an id. After this time, they all read the same one.
const SETTLE_TIME: Duration = Duration::from_secs(1);

/// A shorter `--keep` probably has the wrong unit, unless full backups are as frequent.
const KEEP_MIN: Duration = Duration::from_hours(1);

pub async fn run(args: Run, client: Client, printer: &mut Printer) -> Outcome {
    if args.keep < KEEP_MIN.min(args.full_every) {
        return Err(Fault::Usage(format!(
            "--keep {} would remove all backups but the newest; use at least {}, such as 7d, or lower --full-every",
            text::rounded(args.keep),
            text::rounded(KEEP_MIN.min(args.full_every))
        )));
    }
    let target = Target::open(&args.source.place)?;
    let cluster = describe(&client).await?;
    key::require(&target.key, &args.source.place.key, !cluster.ca_hashes.is_empty())?;
    let id = match open(&target, &cluster).await {
        Ok(id) => id,
        Err(fault) => {
            // Whatever was at this URL no longer counts as verified.
            for known in cluster.targets.iter().filter(|known| known.url_hash == target.url_hash()) {
                Reporter::new(&client, &cluster, &target, known.id).problem(&fault.to_string()).await?;
            }
            return Err(fault);
        }
    };
    let host = rustix::system::uname()
        .nodename()
        .to_string_lossy()
        .replace(|letter: char| !letter.is_ascii_alphanumeric(), "-");
    let lease = LeaseTargetRequest {
        target: id,
        url_hash: target.url_hash(),
        runner: format!("{host:.40}.{}.{:08x}", std::process::id(), random()? as u32),
        release: false,
    };
    let (notes, unread) = mpsc::channel(NOTES_MAX);
    let setup = Setup {
        client,
        target,
        rate: args.source.rate,
        interval: Some(args.point_every),
        bar: ProgressBar::hidden(),
        notes,
    };
    let runner = Runner {
        setup,
        removals: Mutex::new(Removals::new(args.full_every, Instant::now())),
        args,
        cluster,
        lease,
        damaged: Mutex::default(),
        reported_at: Mutex::new(Instant::now()),
        prune_now: Notify::new(),
    };
    let work = async {
        let mut jobs = Vec::new();
        let result = until_signal(Box::pin(runner.run(&mut jobs))).await;
        // If this fails, the next runner waits until the lease has expired.
        let _ = runner
            .setup
            .client
            .lease_target(LeaseTargetRequest { release: true, ..runner.lease.clone() })
            .await;
        end_all(jobs).await;
        result.map(|_| 0)
    };
    with_notes(work, unread, &runner.setup.bar, printer).await
}

/// Returns the id of the target. It creates one only at a URL that the cluster has not used.
async fn open(target: &Target, cluster: &Cut) -> Result<TargetId> {
    let mut identity = Identity::read(target, None).await?;
    identity.check_not_lost(target, cluster)?;
    if identity.claim.is_none() {
        identity.establish(target, &identity.claim_for(cluster)?).await?;
        sleep(SETTLE_TIME).await;
        identity = Identity::read(target, None).await?;
    }
    let claim = identity.claim_for(cluster)?;
    identity.establish(target, &claim).await.map(|()| claim.target)
}

struct Runner {
    setup: Setup,
    args: Run,
    /// The cluster when the runner started.
    cluster: Cut,
    lease: LeaseTargetRequest,
    /// The problem of each backup that the last prune has found to be damaged.
    damaged: Mutex<BTreeMap<BackupName, String>>,
    /// When the newest point was reported, or the lease acquired.
    reported_at: Mutex<Instant>,
    prune_now: Notify,
    removals: Mutex<Removals>,
}

/// A backup that is running.
struct Job {
    capture: Arc<Capture>,
    task: JoinHandle<Result<()>>,
    started: Instant,
    reported: Option<PointName>,
    /// The first point that was reported, and when.
    first: Option<(Position, Instant)>,
}

impl Job {
    /// Returns whether an older backup can end, because it has reached the first point of this one. The history then has no
    /// gap. One that gets no further point must not hold up the removal of its files.
    fn replaces(&self, older: &Job, interval: Duration) -> bool {
        self.first.is_some_and(|(first, at)| {
            let overlaps =
                older.reported.as_ref().is_none_or(|last| last.position.revisions >= first.revisions);
            overlaps || older.task.is_finished() || at.elapsed() > interval + PATIENCE
        })
    }
}

/// What the cluster says about the target.
struct Status {
    /// The point that was last reported as verified.
    point: Option<PointName>,
    /// The problem that was reported since.
    problem: Option<String>,
    /// The files that the last check has found to be good.
    listing: Option<Backup>,
}

/// The result of a check of the target.
enum Health {
    Good,
    /// The target can't be read. A backup can wait for it.
    Unreadable(Fault),
    /// It is another target now, or belongs to another cluster.
    Foreign(Fault),
    Damaged(BackupName, Fault),
}

impl Runner {
    fn reporter(&self) -> Reporter<'_> {
        Reporter::new(&self.setup.client, &self.cluster, &self.setup.target, self.lease.target)
    }

    async fn run(&self, jobs: &mut Vec<Job>) -> Result<Infallible> {
        let mut is_noted = false;
        loop {
            if let Some(why) = self.lease().await? {
                if !std::mem::replace(&mut is_noted, true) {
                    self.setup.note(format!("standing by: {why}"));
                }
                sleep(LEASE_INTERVAL).await;
                continue;
            }
            *self.reported_at.lock() = Instant::now();
            tokio::select! {
                lost = self.keep_lease() => lost?,
                failed = self.supervise(jobs) => return failed,
                () = self.prune_regularly() => {}
            }
            end_all(std::mem::take(jobs)).await;
            is_noted = false;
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

    /// Keeps one backup running. A new one replaces it only once they overlap, so that there is no gap.
    async fn supervise(&self, jobs: &mut Vec<Job>) -> Result<Infallible> {
        let mut schedule = Schedule::new(Instant::now());
        // Until there is a new point, the cluster relies on that of an earlier runner.
        let cluster = patiently(|| self.setup.client.take_cut(TakeCutRequest { dry_run: true })).await?;
        let mut status =
            Status { point: self.reporter().verified_in(&cluster), problem: None, listing: None };

        loop {
            if self.report_points(jobs, &mut status).await? {
                schedule.succeeded(Instant::now());
            }
            while let [older, newer, ..] = &jobs[..]
                && newer.replaces(older, self.args.point_every)
            {
                end_all(vec![jobs.remove(0)]).await;
                self.prune_now.notify_one();
            }

            match schedule.decide(self.assess(jobs), Instant::now()) {
                Action::Check => self.check_and_end_failed(jobs, &mut status, &mut schedule).await?,
                Action::Start => match self.start().await {
                    Ok(job) => jobs.push(job),
                    Err(fault) => {
                        self.setup.note(format!("warning: can't start a full backup; trying again: {fault}"));
                        schedule.failed(Instant::now());
                    }
                },
                Action::Wait => sleep(TICK).await,
            }
        }
    }

    fn assess(&self, jobs: &[Job]) -> Jobs {
        let is_old = |job: &Job| job.reported.is_some() && job.started.elapsed() >= self.args.full_every;
        if jobs.iter().any(|job| job.task.is_finished()) {
            Jobs::Failed
        } else if jobs.iter().all(is_old) {
            Jobs::Due
        } else {
            Jobs::Current
        }
    }

    async fn check_and_end_failed(
        &self,
        jobs: &mut Vec<Job>,
        status: &mut Status,
        schedule: &mut Schedule,
    ) -> Result<()> {
        let mut failed: Vec<Job> = jobs.extract_if(.., |job| job.task.is_finished()).collect();
        let health = self.check(status).await;
        self.report_health(&health, status).await?;
        failed.extend(jobs.extract_if(.., |job| health.ends(&job.capture.name)));
        schedule.checked(matches!(health, Health::Good | Health::Damaged(..)), Instant::now());
        if !failed.is_empty() {
            end_all(failed).await;
            schedule.failed(Instant::now());
            // The target may be full.
            self.prune_now.notify_one();
        }
        Ok(())
    }

    async fn start(&self) -> Result<Job> {
        // The cluster may have been secured since the runner started.
        let has_secret = self.setup.client.identify().await?.has_secret;
        key::require(&self.setup.target.key, &self.args.source.place.key, has_secret)?;
        let capture = Arc::new(Capture::begin(self.setup.clone(), Some(self.lease.target), false).await?);
        self.setup.note(format!("starting full backup {} in {}", capture.name, self.setup.target));
        let running = capture.clone();
        let task = tokio::spawn(async move { running.run().await });
        Ok(Job { capture, task, started: Instant::now(), reported: None, first: None })
    }

    /// Reports the new points. Returns whether one is the first of its backup.
    async fn report_points(&self, jobs: &mut [Job], status: &mut Status) -> Result<bool> {
        let mut has_first = false;
        for job in jobs {
            let newest = job.capture.newest.lock().clone();
            let Some(point) = newest.filter(|point| Some(point) != job.reported.as_ref()) else { continue };
            self.reporter().verified(&point).await?;
            *self.reported_at.lock() = Instant::now();
            status.point = Some(point.clone());
            status.problem = None;
            job.first.get_or_insert((point.position, Instant::now()));
            if job.reported.replace(point).is_none() {
                self.setup.note(format!(
                    "full backup {} is stored and verified; following changes",
                    job.capture.name
                ));
                self.removals.lock().renew(Instant::now());
                self.prune_now.notify_one();
                has_first = true;
            }
        }
        Ok(has_first)
    }

    /// Checks that the target is still the same, and has all files of the point that counts as verified.
    async fn check(&self, status: &mut Status) -> Health {
        let target = &self.setup.target;
        let identity = match Identity::read(target, None).await {
            Ok(identity) => identity,
            Err(fault @ Fault::Local(_)) => return Health::Unreadable(fault),
            Err(fault) => return Health::Foreign(fault),
        };
        let claim =
            match identity.check_id(self.lease.target).and_then(|()| identity.claim_for(&self.cluster)) {
                Ok(claim) => claim,
                Err(fault) => return Health::Foreign(fault),
            };
        if let Err(fault) = identity.establish(target, &claim).await {
            self.setup.note(format!("warning: {fault}"));
        }
        let Some(point) = &status.point else { return Health::Good };
        match self.check_point(point, &mut status.listing).await {
            Ok(()) => Health::Good,
            Err(fault @ Fault::Damage(_)) => Health::Damaged(point.backup.clone(), fault),
            Err(fault) => Health::Unreadable(fault),
        }
    }

    /// Reads only the segments that have changed since the last good listing, and then replaces that.
    async fn check_point(&self, point: &PointName, listing: &mut Option<Backup>) -> Result<()> {
        let target = &self.setup.target;
        if let Some(problem) = self.damaged.lock().get(&point.backup) {
            return Err(Fault::Damage(problem.clone()));
        }
        let backup = Backup::read(target, &point.backup).await?;
        backup.check_segments(target, point)?;
        if !backup.all_points().any(|listed| listed == point) {
            return Err(target.damage(&point.file(&target.key), "is missing"));
        }
        backup.check(target)?;
        let before = listing
            .iter()
            .filter(|listed| listed.name == backup.name)
            .flat_map(|listed| listed.segments.range(..point.segments));
        for (number, _) in before.filter(|(number, stamp)| backup.segments.get(number) != Some(stamp)) {
            target.read::<Segment>(backup.name.segment(*number)).await?;
        }
        *listing = Some(backup);
        Ok(())
    }

    async fn report_health(&self, health: &Health, status: &mut Status) -> Result<()> {
        let problem = match health {
            Health::Good => return Ok(()),
            Health::Unreadable(fault) | Health::Foreign(fault) => fault.to_string(),
            Health::Damaged(_, fault) => format!("the newest backup is damaged: {fault}"),
        };
        if status.problem.as_ref() != Some(&problem) {
            self.reporter().problem(&problem).await?;
            self.setup.note(format!("warning: {problem}"));
            status.problem = Some(problem);
        }
        Ok(())
    }

    async fn prune_regularly(&self) {
        loop {
            if let Err(fault) = self.prune().await {
                self.setup.note(format!("warning: can't remove old backups: {fault}"));
            }
            let _ = timeout(PRUNE_INTERVAL, self.prune_now.notified()).await;
        }
    }

    async fn prune(&self) -> Result<()> {
        let Setup { target, client, bar, .. } = &self.setup;
        let aging = Aging::Observed { waited_ms: text::milliseconds(self.reported_at.lock().elapsed()) };
        let catalog = Catalog::read(target, None).await?;
        catalog.identity.check_id(self.lease.target)?;
        let plan = prune::plan(&catalog, &describe(client).await?, self.args.keep, aging, bar).await?;
        plan.warnings(&catalog).into_iter().for_each(|warning| self.setup.note(warning));
        *self.damaged.lock() = plan.damaged;
        let mut spared = 0;
        for backup in plan.obsolete.iter().rev() {
            if backup.last_point().is_some() && !self.removals.lock().take(Instant::now()) {
                spared += 1;
                continue;
            }
            prune::remove(target, backup).await?;
            self.setup.note(format!("removed backup {}", backup.name));
        }
        if spared > 0 {
            self.setup.note(format!(
                "backups that are older than --keep {}, and will be removed as new ones are added: {spared}; to remove them \
                 now, run rushkvctl backup prune",
                text::rounded(self.args.keep)
            ));
        }
        Ok(())
    }
}

impl Health {
    /// Returns whether a backup must not continue.
    fn ends(&self, backup: &BackupName) -> bool {
        match self {
            Health::Good | Health::Unreadable(_) => false,
            Health::Foreign(_) => true,
            Health::Damaged(damaged, _) => damaged == backup,
        }
    }
}

async fn end_all(jobs: Vec<Job>) {
    jobs.iter().for_each(|job| job.task.abort());
    for Job { capture, task, .. } in jobs {
        if let Ok(Err(fault)) = task.await {
            capture.setup.note(format!(
                "warning: backup {} has ended, and the copy starts again: {fault}",
                capture.name
            ));
        }
        // If this fails, the backup counts as killed.
        if let Err(fault) = upload::end(&capture).await {
            capture.setup.note(format!("warning: {fault}"));
        }
    }
}

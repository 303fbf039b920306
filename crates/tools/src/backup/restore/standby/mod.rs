//! Implements `rushkvctl restore --follow` and `--promote`. A standby is a restore that does not end: after a whole backup, it
//! imports one [step](crate::backup::chain) after the other.
//!
//! The cluster holds all state. Each import position names its step, and a process claims a step in the first partition before
//! it writes to any other. So a follower can be killed at any time, and it can run beside another one, or beside a promotion.

mod stage;

use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, future};
use rushkv_client::Client;
use rushkv_client::error::Reason;
use rushkv_protocol::proto::v1::{self, Cut};
use rushkv_protocol::{STANDBY_FOLLOWS, STANDBY_IS_PROMOTED};
use tokio::time::{Instant, sleep};

use super::import::{Importer, Mark};
use super::replay::Replay;
use super::whole;
use crate::backup::args::Restore;
use crate::backup::catalog::Catalog;
use crate::backup::chain::{self, Part, Step};
use crate::backup::format::Frame;
use crate::backup::names::PointName;
use crate::backup::timeline::{Dated, late_after};
use crate::backup::{PATIENCE, Result, bar, is_transient, key_count, patiently, random, refused, verify};
use crate::terminal::fault::EXIT_SALVAGED;
use crate::terminal::signals::Listener;
use crate::terminal::table::column;
use crate::terminal::{Cell, Fault, Outcome, Printer, text};
use stage::Stage;

/// The least time between two listings of the target, and the pause after a failure.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_PAUSE: Duration = Duration::from_secs(5);

const WAS_REMOVED: &str = "the backup that the standby has followed was removed";

/// What a round has done.
enum Progress {
    /// It has imported something, and there may be more.
    Advanced,
    /// The target has nothing to import after this point.
    CaughtUp(PointName),
    /// A promotion has stopped the standby at this point.
    Sealed(PointName),
    Promoted,
}

struct Standby<'a> {
    catalog: Catalog,
    args: &'a Restore,
    client: &'a Client,
    /// The restore and the cluster at the start of the round.
    found: v1::BeginRestoreResponse,
    /// Whether to discard what the cluster has.
    replaces: bool,
}

pub async fn follow(catalog: Catalog, args: &Restore, client: &Client, printer: &mut Printer) -> Outcome {
    let mut standby = Standby { catalog, args, client, found: Default::default(), replaces: args.replace };
    let mut signals = Listener::interrupts();
    tokio::select! {
        result = Box::pin(standby.follow(printer)) => result.map(|()| 0),
        _ = signals.next() => Ok(0),
    }
}

pub async fn promote(catalog: Catalog, args: &Restore, client: &Client, printer: &mut Printer) -> Outcome {
    let mut standby = Standby { catalog, args, client, found: Default::default(), replaces: false };
    let (started, mut exit) = (Instant::now(), 0);
    loop {
        match Box::pin(standby.try_to_promote(&mut exit, printer)).await {
            // The follower has imported the same step.
            Err(fault) if started.elapsed() < PATIENCE && standby.is_conflict(&fault).await => {
                sleep(POLL_INTERVAL / 10).await
            }
            result => return result.map(|()| exit),
        }
    }
}

impl Standby<'_> {
    async fn follow(&mut self, printer: &mut Printer) -> Result<()> {
        let mut has_started = false;
        let mut said = String::new();
        loop {
            let (news, pause) = match self.round(printer).await {
                Ok(Progress::Promoted) => {
                    printer.message("The cluster has been promoted, so there is nothing to follow.");
                    return Ok(());
                }
                Ok(Progress::Advanced) => continue,
                Ok(Progress::Sealed(_)) => {
                    ("A promotion has begun. If it was interrupted, run it again.".into(), POLL_INTERVAL)
                }
                Ok(Progress::CaughtUp(point)) => {
                    let due = (point.at_unix_ms + point.interval_ms).saturating_sub(text::unix_ms());
                    let pause = Duration::from_millis(due.min(point.interval_ms)).max(POLL_INTERVAL);
                    (format!("Following the backup {}.", point.backup), pause)
                }
                Err(fault) if self.is_conflict(&fault).await => {
                    sleep(POLL_INTERVAL).await;
                    continue;
                }
                // At the start, the operator is there to fix a wrong URL or an unsuitable cluster.
                Err(fault)
                    if !has_started && !matches!(&fault, Fault::Call(error) if is_transient(error)) =>
                {
                    return Err(fault);
                }
                Err(fault) => (format!("warning: {fault}; trying again"), RETRY_PAUSE),
            };
            has_started = true;
            if news != said {
                printer.message(&news);
                said = news;
            }
            sleep(pause).await;
        }
    }

    async fn try_to_promote(&mut self, exit: &mut u8, printer: &mut Printer) -> Result<()> {
        // A first site that still runs would otherwise keep the promotion busy.
        let goal = self.catalog.newest()?.clone();
        let point = loop {
            let stage = self.inspect().await?;
            let reached = match &stage {
                Stage::Empty => {
                    return Err(refused(
                        "the cluster is no standby; to restore it, leave out --promote".into(),
                    ));
                }
                Stage::At(mark) => Some(self.name(&mark.to)?),
                _ => None,
            };
            if let Some(point) = reached.as_ref().filter(|point| point.order() >= goal.order()) {
                break point.clone();
            }
            match (self.advance(stage, printer).await, reached) {
                (Ok(Progress::Advanced), _) => {}
                (Ok(Progress::CaughtUp(point) | Progress::Sealed(point)), _) => break point,
                (Ok(Progress::Promoted), _) => {
                    printer.message("The cluster has been promoted already.");
                    return Ok(());
                }
                (Err(Fault::Damage(damage)), Some(point)) if self.args.salvage => {
                    printer.message(&format!("warning: the later points are left out: {damage}"));
                    *exit = EXIT_SALVAGED;
                    break point;
                }
                (Err(Fault::Damage(damage)), Some(_)) => {
                    return Err(Fault::Damage(format!(
                        "{damage}; to promote at the point that the standby has, add --salvage"
                    )));
                }
                (Err(fault), _) => return Err(fault),
            }
        };
        self.open(&point, printer).await
    }

    async fn round(&mut self, printer: &mut Printer) -> Result<Progress> {
        let stage = self.inspect().await?;
        self.advance(stage, printer).await
    }

    /// Returns whether a refusal may be due to another process, because the cluster has changed since the start of the round.
    /// A refusal for any other reason returns in the next round, and then stands.
    async fn is_conflict(&mut self, fault: &Fault) -> bool {
        if !matches!(fault, Fault::Call(error) if error.reason == Reason::ClusterRefused) {
            return false;
        }
        let positions = |found: &v1::BeginRestoreResponse| -> Vec<Bytes> {
            let partitions = found.cluster.iter().flat_map(|cut| &cut.partitions);
            partitions.map(|state| state.import_position.clone()).collect()
        };
        // A cluster that was promoted meanwhile refuses the check.
        let now = patiently(|| self.client.begin_restore(whole::check())).await.unwrap_or_default();
        let before = std::mem::replace(&mut self.found, now);
        before.restore != self.found.restore || positions(&before) != positions(&self.found)
    }

    fn cluster(&self) -> Cut {
        self.found.cluster.clone().unwrap_or_default()
    }

    /// Returns the step that the first partition has claimed.
    fn mark(&self) -> Option<Mark> {
        Mark::parse(&self.found.cluster.as_ref()?.partitions.first()?.import_position)
    }

    fn name(&self, file: &str) -> Result<PointName> {
        PointName::parse(&self.catalog.target.key, file).ok_or_else(|| {
            refused("the standby has followed backups with another key; use that, or start again with --follow --replace".into())
        })
    }

    fn find(&self, name: &PointName) -> Option<&Dated> {
        self.catalog.timeline.0.iter().rfind(|point| point.name == *name)
    }

    /// Reads the cluster and then the target, which therefore has all points that the cluster names.
    async fn inspect(&mut self) -> Result<Stage> {
        let found = patiently(|| self.client.begin_restore(whole::check())).await;
        let ancestors = patiently(|| self.client.identify()).await?.ancestors;
        let is_closed = found.as_ref().is_ok_and(|found| found.restore.is_some());
        if !is_closed && self.catalog.clusters().iter().any(|id| ancestors.contains(id)) {
            return Ok(Stage::Promoted);
        }
        self.found = found?;
        self.catalog.refresh().await?;
        let Some(restore) = self.found.restore.as_ref().filter(|_| !self.replaces) else {
            return Ok(Stage::Empty);
        };
        let is_done = self.mark().is_some_and(|mark| mark.is_done(&self.cluster()));
        let stage = Stage::of(restore, self.mark(), is_done).ok_or_else(|| {
            refused("a restore is in progress; finish it, or discard it with --follow --replace".into())
        })?;
        self.check_target(&self.name(&restore.point)?)?;
        Ok(stage)
    }

    /// The points of two targets can't be compared, and a wrong URL must not replace the keys or supply the users.
    fn check_target(&self, loaded: &PointName) -> Result<()> {
        let (own, found) = (&loaded.backup, &self.catalog.newest()?.name.backup);
        if own.target == found.target {
            return Ok(());
        }
        Err(refused(format!(
            "the standby follows cluster {} in the target {:08x}, but {} is the target {:08x} of cluster {}; check the \
             URL, or discard the standby's keys with --follow --replace",
            own.cluster_id, own.target, self.catalog.target, found.target, found.cluster_id
        )))
    }

    async fn advance(&mut self, stage: Stage, printer: &mut Printer) -> Result<Progress> {
        let timeline = &self.catalog.timeline;
        let newest = self.catalog.newest()?;
        match stage {
            Stage::Promoted => return Ok(Progress::Promoted),
            Stage::Sealed(point) => return Ok(Progress::Sealed(self.name(&point)?)),
            Stage::Empty => self.load(newest, None, printer).await?,
            Stage::Loading(restore) => self.resume_load(&restore, printer).await?,
            Stage::Importing(mark) => {
                let reached = self.name(&mark.to)?;
                match self.find(&self.name(&mark.from)?).zip(self.find(&reached)) {
                    Some((from, to)) => {
                        self.import_or_reload(mark.step, Step::between(timeline, from, to), printer).await?
                    }
                    None if reached.order() >= newest.order() => {
                        return Err(Fault::Damage(format!(
                            "{} has lost the point that the standby is importing; to start again, use --follow --replace",
                            self.catalog.target
                        )));
                    }
                    None => self.reload(WAS_REMOVED, printer).await?,
                }
            }
            Stage::At(mark) => {
                let reached = self.name(&mark.to)?;
                if reached.order() >= newest.order() {
                    return Ok(Progress::CaughtUp(reached));
                }
                match self.find(&reached).map(|from| self.step_after(from, newest)) {
                    Some(Some(step)) => self.import_or_reload(mark.step + 1, step, printer).await?,
                    Some(None) => return Ok(Progress::CaughtUp(reached)),
                    None => self.reload(WAS_REMOVED, printer).await?,
                }
            }
        }
        self.replaces = false;
        Ok(Progress::Advanced)
    }

    /// Returns the longest step from a point into one backup, or `None` while a later point may still close a gap.
    fn step_after<'a>(&'a self, from: &'a Dated, newest: &'a Dated) -> Option<Step<'a>> {
        let steps = chain::steps(&self.catalog, from);
        let mut by_backup = steps.chunk_by(|one, next| one.to.name.backup == next.to.name.backup);
        let end = by_backup.next().and_then(<[_]>::last).map(|step| step.to);
        // A promotion can't wait for that point.
        let to = end.or(self.args.promote.then_some(newest))?;
        Some(Step::between(&self.catalog.timeline, from, to))
    }

    async fn import_or_reload(&self, number: u32, step: Step<'_>, printer: &mut Printer) -> Result<()> {
        let has_later_backup = self.catalog.newest()?.name.backup != step.to.name.backup;
        match self.import(number, step, printer).await {
            Ok(true) => Ok(()),
            Ok(false) => self.reload("the backups have a gap", printer).await,
            Err(Fault::Damage(damage)) if has_later_backup => self.reload(&damage, printer).await,
            Err(fault) => Err(fault),
        }
    }

    async fn resume_load(&self, restore: &v1::Restore, printer: &mut Printer) -> Result<()> {
        let Some(point) = self.find(&self.name(&restore.point)?) else {
            return self.reload(WAS_REMOVED, printer).await;
        };
        let has_later_backup = self.catalog.newest()?.name.backup != point.name.backup;
        match self.load(point, Some(restore), printer).await {
            Err(Fault::Damage(damage)) if has_later_backup => self.reload(&damage, printer).await,
            loaded => loaded,
        }
    }

    async fn reload(&self, why: &str, printer: &mut Printer) -> Result<()> {
        printer.message(&format!("warning: {why}; loading the newest backup"));
        self.load(self.catalog.newest()?, None, printer).await
    }

    /// Replaces all records with those of a point, or resumes that.
    async fn load(&self, point: &Dated, resumed: Option<&v1::Restore>, printer: &mut Printer) -> Result<()> {
        let file = point.name.file(&self.catalog.target.key);
        let restore = match resumed {
            Some(resumed) => resumed.clone(),
            None => self.next_restore(file.clone(), point.latest, STANDBY_FOLLOWS)?,
        };
        let point = Dated { latest: restore.point_unix_ms, ..point.clone() };
        let mut replay = Replay::open(&self.catalog, &point, false, printer).await?;
        let (newest, _) =
            whole::prepare(&mut replay, &restore, &self.catalog, &self.found, self.args, printer).await?;
        let closed =
            whole::close(replay.cut(), &restore, &newest, &self.cluster(), self.client, printer).await?;
        let mark = Mark { step: 0, from: String::new(), to: file };
        let mut importer = Importer::new(self.client, &closed, mark);
        let bar = bar(printer, replay.segment_count(), "loading");
        let segments = replay.frames(0..replay.segment_count());
        importer.import(segments, replay.cut(), point.latest, STANDBY_FOLLOWS, &bar).await?;
        importer.end(point.latest).await
    }

    fn next_restore(&self, point: String, point_unix_ms: u64, stage: u64) -> Result<v1::Restore> {
        let replaces = self.found.restore.as_ref().map_or(0, |restore| restore.id);
        Ok(v1::Restore {
            id: random()?.max(1),
            replaces,
            point,
            point_unix_ms,
            expired_before_unix_ms: stage,
            losses_hash: 0,
        })
    }

    /// Imports a step, unless its changes don't add up to the difference between the hashes of its points.
    async fn import(&self, number: u32, step: Step<'_>, printer: &Printer) -> Result<bool> {
        let (target, steps) = (&self.catalog.target, [step]);
        let segments = || {
            chain::read(target, &steps).filter_map(|part| {
                let without_page = |frame| Frame { page: Vec::new(), ..frame };
                future::ready(match part {
                    Ok(Part::Step(_)) => None,
                    Ok(Part::Segment(number, frames)) => {
                        Some((number, Ok(frames.into_iter().map(without_page).collect())))
                    }
                    Ok(Part::Damage(damage)) => Some((0, Err(Fault::Damage(damage)))),
                    Err(fault) => Some((0, Err(fault))),
                })
            })
        };
        let bar = bar(printer, 2 * chain::segment_count(&steps), "catching up");
        let (from, to) =
            tokio::try_join!(verify::point(target, &step.from.name), verify::point(target, &step.to.name))?;
        let total = |cut: &Cut| cut.partitions.iter().map(|state| state.set_hash).fold(0, u64::wrapping_add);
        let add = |sum, frames: Vec<Frame>| {
            bar.inc(1);
            future::ok(frames.iter().map(verify::hash_difference).fold(sum, u64::wrapping_add))
        };
        let sum = segments().map(|(_, frames)| frames).try_fold(total(&from.cut), add).await?;
        if sum != total(&to.cut) || !step.is_in_one_cluster() {
            return Ok(false);
        }
        let [from_file, to_file] = [step.from, step.to].map(|point| point.name.file(&target.key));
        let mut importer =
            Importer::new(self.client, &self.cluster(), Mark { step: number, from: from_file, to: to_file });
        importer.claim().await?;
        importer.import(segments(), &to.cut, step.to.latest, STANDBY_FOLLOWS, &bar).await?;
        importer.end(step.to.latest).await.map(|()| true)
    }

    /// Stops the imports at a point, raises the revisions above those of the first site, adds its users, and opens the cluster.
    async fn open(&self, point: &PointName, printer: &mut Printer) -> Result<()> {
        let (client, before) = (self.client, self.cluster());
        let newest = whole::newest_cut(&self.catalog, printer).await?;
        whole::check_cluster(&newest, &before, self.args.keep_users)?;
        whole::warn(&newest, &newest, &before, printer);
        let file = point.file(&self.catalog.target.key);
        let restore = match self
            .found
            .restore
            .clone()
            .filter(|running| running.expired_before_unix_ms == STANDBY_IS_PROMOTED)
        {
            Some(resumed) => resumed,
            None => {
                let seal = |mark: Mark| Mark {
                    step: mark.step + u32::from(mark.from != mark.to),
                    from: file.clone(),
                    to: file.clone(),
                };
                Importer::new(client, &before, self.mark().map(seal).unwrap_or_default()).claim().await?;
                self.next_restore(file, point.at_unix_ms, STANDBY_IS_PROMOTED)?
            }
        };
        let closed = whole::describe(&whole::begin(&restore, [&newest], 0), client).await?;
        let now = if self.args.keep_ttl { 0 } else { closed.at_unix_ms };
        Importer::new(client, &closed, Mark::default()).end(now).await?;
        whole::finish(&restore, &self.catalog, &newest, &newest, client).await?;

        let age = Duration::from_millis(closed.at_unix_ms.saturating_sub(point.at_unix_ms));
        printer.record(&[
            (column("Point", "point"), text::exact_time(point.at_unix_ms).into()),
            (column("Old cluster ID", "old_cluster_id"), Cell::name(&newest.cluster_id)),
            (column("Cluster ID", "cluster_id"), Cell::name(&closed.cluster_id)),
            (column("Keys", "key_count"), Cell::Number(key_count(&closed))),
        ])?;
        printer.flush()?;
        printer.message(&format!(
            "The cluster is promoted. It lacks all writes after that point, which is {} old.",
            text::rounded(age)
        ));
        if text::milliseconds(age) <= late_after(point.interval_ms) {
            printer.message(
                "warning: the first site may still serve; stop its nodes before you move the applications",
            );
        }
        printer.message("Unless this is a drill, let the cluster use this target: rushkvctl backup create URL --take-over");
        Ok(())
    }
}

//! Removes whole backups. No backup needs a file of another one.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use indicatif::ProgressBar;
use rushkv_client::Client;
use rushkv_protocol::proto::v1::Cut;

use super::args::Prune;
use super::catalog::{Backup, Catalog, describe_strangers};
use super::location::Target;
use super::names::{BackupName, PointName};
use super::report::Reporter;
use super::timeline::{Aging, CLOCK_TOLERANCE_MS};
use super::{Result, bar, confirm, describe, verify};
use crate::terminal::table::column;
use crate::terminal::{Cell, Outcome, Printer, text};

const DELETES_MAX: usize = 16;

#[derive(Debug, Default)]
pub struct Plan {
    /// Newest first.
    pub obsolete: Vec<Backup>,
    /// The problem of each damaged backup that was noticed.
    pub damaged: BTreeMap<BackupName, String>,
}

impl Plan {
    pub fn warnings(&self, catalog: &Catalog) -> Vec<String> {
        let damaged =
            self.damaged.iter().map(|(name, problem)| format!("backup {name} is damaged: {problem}"));
        let all = damaged.chain(describe_strangers(&catalog.target, &catalog.strangers()));
        all.map(|warning| format!("warning: {warning}")).collect()
    }
}

pub async fn command(args: Prune, client: &Client, printer: &mut Printer) -> Outcome {
    let target = Target::open(&args.place)?;
    let cluster = describe(client).await?;
    let catalog = Catalog::read(&target, None).await?;
    let plan = plan(&catalog, &cluster, args.keep, Aging::Dates, &bar(printer, 0, "verifying")).await?;
    plan.warnings(&catalog).iter().for_each(|warning| printer.message(warning));
    if !args.dry_run {
        report_damage(&plan, &catalog, &cluster, client).await?;
        let complete =
            |backups: &[Backup]| backups.iter().filter(|backup| backup.last_point().is_some()).count();
        let removed = complete(&plan.obsolete);
        let all = complete(&catalog.backups);
        if 2 * removed > all && !args.yes {
            let keep = text::rounded(args.keep);
            confirm(
                printer,
                &format!("--keep {keep} removes {removed} of {all} backups; --dry-run lists them"),
            )?;
        }
        for backup in plan.obsolete.iter().rev() {
            remove(&target, backup).await?;
        }
    }
    let rows: Vec<_> = plan
        .obsolete
        .iter()
        .map(|backup| vec![backup.name.as_str().into(), Cell::Size(backup.bytes)])
        .collect();
    printer.message(&format!(
        "Backups that {} removed: {}",
        if args.dry_run { "would be" } else { "were" },
        rows.len()
    ));
    printer.rows(&[column("BACKUP", "backup"), column("SIZE", "total_bytes")], &rows).map(|()| 0)
}

/// Corrects the status of the cluster if the point that it calls verified is in a damaged backup.
async fn report_damage(plan: &Plan, catalog: &Catalog, cluster: &Cut, client: &Client) -> Result<()> {
    let Some(id) = catalog.identity.id() else { return Ok(()) };
    let reporter = Reporter::new(client, cluster, &catalog.target, id);
    match reporter.verified_in(cluster).and_then(|point| plan.damaged.get(&point.backup)) {
        Some(problem) => reporter.problem(problem).await,
        None => Ok(()),
    }
}

/// Decides which backups to remove. From the newest on, it keeps all until one has proved to be intact now.
///
/// # Errors
/// Fails if the target belongs to another cluster. Damage is part of the plan instead.
pub async fn plan(
    catalog: &Catalog,
    cluster: &Cut,
    keep: Duration,
    aging: Aging,
    bar: &ProgressBar,
) -> Result<Plan> {
    catalog.identity.claim_for(cluster)?;
    let backups = by_age(catalog, text::milliseconds(keep), aging, [cluster.at_unix_ms, text::unix_ms()]);
    let mut needs_proof = backups.iter().any(|(backup, is_old)| *is_old && backup.last_point().is_some());
    let mut plan = Plan::default();
    for (backup, is_old) in backups {
        let damage = match backup.last_point() {
            Some(last) if needs_proof => {
                bar.inc_length(last.segments);
                let verdict = verify::backup(&catalog.target, backup, bar).await?;
                needs_proof = verdict.damage.is_some();
                verdict.damage
            }
            _ if is_old => {
                plan.obsolete.push(backup.clone());
                None
            }
            _ => backup.check(&catalog.target).err().map(|fault| fault.to_string()),
        };
        plan.damaged.extend(damage.map(|problem| (backup.name.clone(), problem)));
    }
    Ok(plan)
}

/// Returns all backups, newest first, and for each whether it is too old to keep. Those without a point come last.
fn by_age(catalog: &Catalog, keep_ms: u64, aging: Aging, clocks: [u64; 2]) -> Vec<(&Backup, bool)> {
    // One wrong clock must not remove anything.
    let now = clocks[0].min(clocks[1]);
    let may_be_running = |backup: &Backup| clocks.iter().any(|now| backup.may_be_running(*now));
    // Both the later points and its own date must say that a point is old, unless that date is in the future.
    let is_old = |point: &PointName, age: u64| {
        age > keep_ms && (point.at_unix_ms + keep_ms < now || point.at_unix_ms > now + CLOCK_TOLERANCE_MS)
    };
    let mut rest: BTreeMap<&BackupName, &Backup> =
        catalog.backups.iter().map(|backup| (&backup.name, backup)).collect();
    let mut backups = Vec::new();
    for (point, age) in catalog.timeline.ages(aging) {
        backups.extend(rest.remove(&point.name.backup).map(|backup| (backup, is_old(&point.name, age))));
    }
    // A directory that has only the files of others stays as it is.
    backups.extend(rest.into_values().map(|backup| (backup, backup.bytes > 0)));
    backups.into_iter().map(|(backup, is_old)| (backup, is_old && !may_be_running(backup))).collect()
}

/// Removes the files of a backup that the key vouches for: the marker first, so that no point is added, and the points
/// before the segments that they need.
pub async fn remove(target: &Target, backup: &Backup) -> Result<()> {
    let key = &target.key;
    let forged = verify::forged_segments(target, backup).await?;
    let ends = backup.end.iter().map(|point| point.end_file(key));
    let segments = backup.segments.keys().rev().filter(|number| forged.binary_search(number).is_err());
    let rounds: [Vec<String>; 3] = [
        vec![backup.name.marker(key)],
        ends.chain(backup.points.iter().rev().map(|point| point.file(key))).collect(),
        segments.map(|number| backup.name.segment(*number)).chain(backup.partial.clone()).collect(),
    ];
    for files in &rounds {
        stream::iter(files).map(Ok).try_for_each_concurrent(DELETES_MAX, |file| target.delete(file)).await?;
    }
    Ok(())
}

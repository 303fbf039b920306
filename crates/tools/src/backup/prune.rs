//! Removes whole backups. No backup needs a file of another one.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use indicatif::ProgressBar;
use rushkv_client::Client;
use rushkv_protocol::proto::v1::Cut;

use super::catalog::{self, Backup, Catalog};
use super::target::Target;
use super::{Result, bar, describe, verify};
use crate::terminal::table::column;
use crate::terminal::{Cell, Outcome, Printer, text};

#[derive(Debug, Default)]
pub struct Plan {
    pub obsolete: Vec<Backup>,
    /// The problem of each damaged backup that was noticed.
    pub damaged: BTreeMap<String, String>,
}

pub async fn command(
    target: &Target,
    client: &Client,
    keep: Duration,
    dry_run: bool,
    printer: &mut Printer,
) -> Outcome {
    let plan = plan(target, &describe(client).await?, keep, &bar(printer, 0, "verifying")).await?;
    for (name, problem) in &plan.damaged {
        printer.message(&format!("warning: backup {name} is damaged: {problem}"));
    }
    for backup in plan.obsolete.iter().filter(|_| !dry_run) {
        remove(target, backup).await?;
    }
    let rows: Vec<_> =
        plan.obsolete.into_iter().map(|it| vec![it.name.into(), Cell::Size(it.bytes)]).collect();
    printer.message(&format!(
        "Backups that {} removed: {}",
        if dry_run { "would be" } else { "were" },
        rows.len()
    ));
    printer.rows(&[column("BACKUP", "backup"), column("SIZE", "total_bytes")], &rows).map(|()| 0)
}

pub async fn plan(target: &Target, cluster: &Cut, keep: Duration, bar: &ProgressBar) -> Result<Plan> {
    // One clock that is ahead must not remove anything.
    let now = cluster.at_unix_ms.min(text::unix_ms());
    let is_old = |backup: &Backup| {
        let is_kept = backup.points.last().is_some_and(|it| it.at_unix_ms + keep.as_millis() as u64 >= now);
        !is_kept && !backup.may_be_running(now)
    };
    // One listing can miss both the marker and the point of a backup that finishes meanwhile.
    let earlier = Catalog::read_own(target, cluster).await?.backups.into_iter().filter(is_old);
    let earlier: Vec<String> = earlier.map(|backup| backup.name).collect();
    let is_obsolete = |backup: &Backup| earlier.contains(&backup.name) && is_old(backup);
    let (mut plan, mut backups) = (Plan::default(), Catalog::read_own(target, cluster).await?.backups);
    backups.sort_by_key(|backup| backup.points.last().cloned());
    // From the newest on, keep all backups until one has proved to be intact now.
    let mut needs_proof = backups.iter().any(|backup| is_obsolete(backup) && !backup.points.is_empty());
    for backup in backups.into_iter().rev() {
        if let Some(last) = backup.points.last().filter(|_| needs_proof) {
            bar.inc_length(last.segments);
            match verify::backup(target, &backup, bar).await.1 {
                Ok(()) => needs_proof = false,
                Err(fault) => drop(plan.damaged.insert(backup.name, fault.to_string())),
            }
        } else if is_obsolete(&backup) {
            plan.obsolete.push(backup);
        } else if backup.is_damaged(target).await? {
            plan.damaged.insert(backup.name, "files are missing".into());
        }
    }
    Ok(plan)
}

/// Removes the marker first, so that no point is added, and the points before the segments that they need.
pub async fn remove(target: &Target, backup: &Backup) -> Result<()> {
    let marker = catalog::marker(&backup.name);
    for round in 0..3 {
        let round_of =
            |file: &String| if *file == marker { 0 } else { 2 - u8::from(file.ends_with(".point")) };
        let files = stream::iter(backup.files.iter().rev().filter(|file| round_of(file) == round));
        files.map(Ok).try_for_each_concurrent(16, |file| target.delete(file)).await?;
    }
    Ok(())
}

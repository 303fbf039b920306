//! Implements `backup list`, `backup show` and `backup verify`, which need no cluster.

use super::args::PointInTime;
use super::catalog::{Backup, Catalog, describe_strangers};
use super::format::Point;
use super::location::Target;
use super::timeline::{Dated, late_after};
use super::{Result, bar, verify};
use crate::terminal::table::column;
use crate::terminal::{Cell, Fault, Outcome, Printer, text};

fn time(point: Option<&Dated>) -> Cell {
    point.map_or(Cell::Missing, |point| point.time().into())
}

/// Returns whether a continuous backup has missed a point between this one and a later time.
fn is_gap(point: &Dated, until: u64) -> bool {
    point.name.interval_ms > 0 && until > point.at + late_after(point.name.interval_ms)
}

/// Reads the catalog for a command that ignores the files of others, and says that it does.
pub async fn read_catalog(target: &Target, wanted: Option<&str>, printer: &mut Printer) -> Result<Catalog> {
    let catalog = Catalog::read(target, wanted).await?;
    if let Some(strangers) = describe_strangers(target, &catalog.strangers()) {
        printer.message(&format!("warning: {strangers}"));
    }
    Ok(catalog)
}

pub async fn list(target: &Target, printer: &mut Printer) -> Outcome {
    let catalog = read_catalog(target, None, printer).await?;
    // Each row comes with the place of its first point in the timeline.
    let points = &catalog.timeline.0;
    let mut rows = Vec::new();
    for backup in &catalog.backups {
        let first = catalog.points_of(&backup.name).next();
        let last = catalog.points_of(&backup.name).next_back();
        let state = match last {
            _ if backup.check(target).is_err() => "damaged",
            None => "incomplete",
            Some(last)
                if !backup.is_finished() && last.name.interval_ms > 0 && !is_gap(last, text::unix_ms()) =>
            {
                "running"
            }
            Some(_) => "complete",
        };
        let count = Cell::Number(backup.all_points().count() as u64);
        let size = Cell::Size(backup.bytes);
        let row = vec![time(first), time(last), state.into(), count, size, backup.name.as_str().into()];
        rows.push((
            points.iter().position(|point| point.name.backup == backup.name).unwrap_or(usize::MAX),
            row,
        ));
    }
    let continuous: Vec<_> =
        points.iter().enumerate().filter(|(_, point)| point.name.interval_ms > 0).collect();
    // After the last continuous point, the runner has simply ended.
    for &(place, from) in continuous.iter().rev().skip(1) {
        let to = &points[place + 1];
        if is_gap(from, to.at) {
            let row = vec![
                time(Some(from)),
                time(Some(to)),
                "gap".into(),
                Cell::Number(0),
                Cell::Missing,
                Cell::Missing,
            ];
            rows.push((place, row));
        }
    }
    if rows.is_empty() {
        printer.message(&format!("{target} has no backups, or does not exist."));
    }
    if let count @ 1.. = points.iter().filter(|point| point.is_misdated()).count() {
        printer.message(&format!("warning: a clock was wrong; points whose time is uncertain: {count}"));
    }
    rows.sort_by_key(|(place, _)| *place);
    let columns = [
        column("FROM", "from"),
        column("TO", "to"),
        column("STATE", "state"),
        column("POINTS", "point_count"),
        column("SIZE", "total_bytes"),
        column("BACKUP", "backup"),
    ];
    printer.rows(&columns, &rows.into_iter().map(|(_, row)| row).collect::<Vec<_>>()).map(|()| 0)
}

pub async fn show(wanted: &PointInTime, printer: &mut Printer) -> Outcome {
    let target = Target::open(&wanted.place)?;
    let catalog = read_catalog(&target, wanted.backup.as_deref(), printer).await?;
    print_point(&target, catalog.select(wanted)?, printer).await
}

pub async fn print_point(target: &Target, point: &Dated, printer: &mut Printer) -> Outcome {
    let Point { cut, .. } = verify::point(target, &point.name).await?;
    let settings = cut.settings.iter().map(|setting| format!("{}={}", setting.name, setting.value));
    let revisions = cut.partitions.iter().map(|state| format!("{}={}", state.partition, state.revision));
    printer.record(&[
        (column("Point", "point"), point.time().into()),
        (column("Backup", "backup"), point.name.backup.as_str().into()),
        (column("Encrypted", "is_encrypted"), Cell::Flag(target.key.file().is_some())),
        (column("Cluster ID", "cluster_id"), Cell::name(&cut.cluster_id)),
        (column("Keys", "key_count"), Cell::Number(super::key_count(&cut))),
        (column("Data", "data_bytes"), Cell::Size(super::data_bytes(&cut))),
        (column("Revision by partition", "revisions"), Cell::List(revisions.collect())),
        (column("Users", "users"), Cell::List(cut.users.iter().map(|user| user.name.clone()).collect())),
        (column("Settings", "settings"), Cell::List(settings.collect())),
    ])?;
    Ok(0)
}

pub async fn verify(target: &Target, printer: &mut Printer) -> Outcome {
    let catalog = Catalog::read(target, None).await?;
    let mut rows = Vec::new();
    let mut problems = Vec::new();
    let mut strangers = catalog.strangers();
    let segments = catalog.backups.iter().filter_map(Backup::last_point).map(|point| point.segments);
    let bar = bar(printer, segments.fold(0, u64::saturating_add), "verifying");
    for backup in &catalog.backups {
        let verdict = verify::backup(target, backup, &bar).await?;
        let forged = verify::forged_segments(target, backup).await?;
        let has_problem = verdict.damage.is_some() || !forged.is_empty();
        if has_problem && Backup::read(target, &backup.name).await?.bytes < backup.bytes {
            // A runner is pruning it.
            continue;
        }
        strangers.extend(forged.into_iter().map(|number| backup.name.segment(number)));
        let state = match (&verdict.damage, &verdict.intact) {
            (Some(_), _) => "damaged",
            (None, Some(_)) => "intact",
            (None, None) => "incomplete",
        };
        let intact =
            catalog.points_of(&backup.name).rfind(|point| Some(&point.name) == verdict.intact.as_ref());
        rows.push(vec![state.into(), time(intact), backup.name.as_str().into()]);
        problems.extend(verdict.damage);
    }
    drop(bar);
    let columns =
        [column("STATE", "state"), column("INTACT UP TO", "intact_up_to"), column("BACKUP", "backup")];
    printer.rows(&columns, &rows)?;
    if !problems.is_empty() {
        problems.push("make a new backup, or restore an intact point with --at".into());
    }
    problems.extend(describe_strangers(target, &strangers));
    if !problems.is_empty() {
        return Err(Fault::Damage(problems.join("\n  ")));
    }
    catalog.select(&PointInTime::default()).map(|_| 0)
}

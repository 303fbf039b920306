//! Implements `backup list`, `backup show` and `backup verify`, which need no cluster.

use super::catalog::{Catalog, PointName};
use super::format::{self, Point};
use super::target::Target;
use super::{bar, verify};
use crate::terminal::table::column;
use crate::terminal::{Cell, Fault, Outcome, Printer, text};

fn time(point: Option<&PointName>) -> Cell {
    point.map_or(Cell::Missing, |point| point.time().into())
}

/// Returns whether a continuous backup has missed a point between this one and a later time.
fn is_gap(point: &PointName, until: u64) -> bool {
    point.interval_ms > 0 && until > point.at_unix_ms + 2 * point.interval_ms + 2000
}

pub async fn list(target: &Target, printer: &mut Printer) -> Outcome {
    let (catalog, mut rows) = (Catalog::read(target).await?, Vec::new());
    for backup in &catalog.backups {
        let (first, last) = (backup.points.first(), backup.points.last());
        let state = match last {
            None => "incomplete",
            Some(_) if backup.is_damaged(target).await? => "damaged",
            Some(last) if !backup.is_finished() && last.interval_ms > 0 && !is_gap(last, text::unix_ms()) => {
                "running"
            }
            Some(_) => "complete",
        };
        let (points, size) = (Cell::Number(backup.points.len() as u64), Cell::Size(backup.bytes));
        let row = vec![time(first), time(last), state.into(), points, size, Cell::name(&backup.name)];
        rows.push((first.map_or(u64::MAX, |it| it.at_unix_ms), row));
    }
    let mut points = catalog.points();
    points.retain(|point| point.interval_ms > 0);
    for pair in points.windows(2).filter(|pair| is_gap(pair[0], pair[1].at_unix_ms)) {
        let row = vec![
            time(Some(pair[0])),
            time(Some(pair[1])),
            "gap".into(),
            Cell::Number(0),
            Cell::Missing,
            Cell::Missing,
        ];
        rows.push((pair[0].at_unix_ms, row));
    }
    if rows.is_empty() {
        printer.message(&format!("{target} has no backups, or does not exist."));
    }
    rows.sort_by_key(|(at, _)| *at);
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

pub async fn show(target: &Target, at: Option<u64>, printer: &mut Printer) -> Outcome {
    print_point(target, Catalog::read(target).await?.select(at)?, printer).await
}

pub async fn print_point(target: &Target, name: &PointName, printer: &mut Printer) -> Outcome {
    let Point { cut, .. } = format::read(target, name.file()).await?;
    let settings = cut.settings.iter().map(|it| format!("{}={}", it.name, it.value));
    let revisions = cut.partitions.iter().map(|it| format!("{}={}", it.partition, it.revision));
    printer.record(&[
        (column("Point", "point"), name.time().into()),
        (column("Backup", "backup"), Cell::name(&name.backup)),
        (column("Cluster ID", "cluster_id"), Cell::name(&cut.cluster_id)),
        (column("Keys", "key_count"), Cell::Number(cut.partitions.iter().map(|it| it.key_count).sum())),
        (column("Data", "data_bytes"), Cell::Size(cut.partitions.iter().map(|it| it.data_bytes).sum())),
        (column("Revision by partition", "revisions"), Cell::List(revisions.collect())),
        (column("Users", "users"), Cell::List(cut.users.iter().map(|it| it.name.clone()).collect())),
        (column("Settings", "settings"), Cell::List(settings.collect())),
    ])?;
    Ok(0)
}

pub async fn verify(target: &Target, printer: &mut Printer) -> Outcome {
    let (catalog, mut rows, mut problems) = (Catalog::read(target).await?, Vec::new(), Vec::new());
    let bar = bar(
        printer,
        catalog.backups.iter().filter_map(|it| it.points.last()).map(|it| it.segments).sum(),
        "verifying",
    );
    for backup in &catalog.backups {
        let (intact, result) = verify::backup(target, backup, &bar).await;
        let state = match result {
            Ok(()) => "intact",
            Err(_) if backup.points.is_empty() && !backup.is_finished() => "incomplete",
            // A runner has pruned it in the meantime.
            Err(_) if Catalog::read(target).await?.backups.iter().all(|it| it.name != backup.name) => {
                continue;
            }
            Err(fault) => {
                problems.push(fault.to_string());
                "damaged"
            }
        };
        rows.push(vec![state.into(), time(intact), Cell::name(&backup.name)]);
    }
    drop(bar);
    printer.rows(
        &[column("STATE", "state"), column("INTACT UP TO", "intact_up_to"), column("BACKUP", "backup")],
        &rows,
    )?;
    match problems.is_empty() {
        true => catalog.select(None).map(|_| 0),
        false => Err(Fault::Local(
            problems.join("\n  ") + "\n  make a new backup, or restore an intact point with --at",
        )),
    }
}

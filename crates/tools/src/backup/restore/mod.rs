//! Implements `rushkvctl restore`. It selects a point and verifies it, and only then changes the cluster: a [`whole`] new one,
//! or the keys with a [`prefix`] in one that serves. An [`undo`] and a [`standby`] use the changes between points instead.

mod import;
mod prefix;
mod replay;
mod room;
mod salvage;
mod standby;
mod undo;
mod whole;

use std::time::Duration;

use rushkv_client::Client;

use super::args::Restore;
use super::catalog::{Backup, Catalog};
use super::location::Target;
use super::timeline::Dated;
use super::{Result, confirm, inspect, key, refused, verify};
use crate::terminal::fault::EXIT_SALVAGED;
use crate::terminal::{Fault, Outcome, Printer, text};
pub(super) use replay::Replay;

/// A call ends after this many bytes of keys and values.
const BATCH_BYTES: usize = 512 << 10;

/// A point that is older than the requested time by more than this is probably not what was meant.
const DISTANCE_MAX: Duration = Duration::from_hours(24);

pub async fn restore(args: Restore, client: &Client, printer: &mut Printer) -> Outcome {
    let target = Target::open(&args.point.place)?;
    let cluster = client.identify().await?;
    let has_secret = cluster.has_secret;
    key::require(&target.key, &args.point.place.key, has_secret)?;
    let catalog = inspect::read_catalog(&target, args.point.backup.as_deref(), printer).await?;
    let selected = catalog.select(&args.point)?;
    if !args.follow && !(args.promote && args.salvage) && args.undo.is_none() {
        check_backups(&catalog, &args, selected, printer)?;
    }
    if !has_secret && !args.insecure && was_secured(&catalog, selected).await? {
        return Err(refused(
            "the backup is of a secured cluster, but this one has no secret, so anyone who can connect could read the data; \
             nothing was changed; start the nodes with the old secret file, or add --insecure"
                .into(),
        ));
    }
    if let Some(window) = args.undo {
        return Box::pin(undo::undo(catalog, window, &args, &cluster, client, printer)).await;
    } else if args.follow {
        return standby::follow(catalog, &args, client, printer).await;
    } else if args.promote {
        return standby::promote(catalog, &args, client, printer).await;
    }
    check_overwrite(&args, selected, printer)?;
    let replay = match args.prefix {
        Some(_) => {
            let mut replay = Replay::open(&catalog, selected, args.salvage, printer).await?;
            prefix::restore(&mut replay, args, client, printer).await?;
            replay
        }
        None => whole::restore(&catalog, selected, &args, client, printer).await?,
    };
    Ok(if replay.losses().is_some() { EXIT_SALVAGED } else { 0 })
}

/// Reports missing files in the selected backup, and in those that may have been the one to restore.
fn check_backups(catalog: &Catalog, args: &Restore, selected: &Dated, printer: &mut Printer) -> Result<()> {
    let chosen = &selected.name.backup;
    let wants_newest = args.point.at.is_none() && args.point.backup.is_none();
    let is_relevant = |backup: &&Backup| backup.name == *chosen || backup.last_point().is_none();
    for backup in catalog.backups.iter().filter(is_relevant) {
        let Err(damage) = backup.check(&catalog.target) else { continue };
        // The name of a backup starts with its date.
        if wants_newest && backup.name > *chosen {
            return Err(Fault::Damage(format!(
                "a newer backup has lost all its points: {damage}; to restore the older point of {}, add --backup {}",
                selected.time(),
                chosen.as_str()
            )));
        }
        printer.message(&format!("warning: a backup is damaged: {damage}"));
    }
    Ok(())
}

/// Returns whether the cluster had a secret at the selected point, or at the newest readable one.
async fn was_secured(catalog: &Catalog, selected: &Dated) -> Result<bool> {
    let has_secret = async |point: &Dated| match verify::point(&catalog.target, &point.name).await {
        Err(Fault::Damage(_)) => Ok(None),
        point => point.map(|point| Some(!point.cut.ca_hashes.is_empty())),
    };
    if has_secret(selected).await? == Some(true) {
        return Ok(true);
    }
    for point in catalog.timeline.0.iter().rev() {
        if let Some(has_secret) = has_secret(point).await? {
            return Ok(has_secret);
        }
    }
    Ok(false)
}

/// Asks before `--overwrite` does more than the operator has probably meant.
fn check_overwrite(args: &Restore, selected: &Dated, printer: &mut Printer) -> Result<()> {
    let asks = args.overwrite && !args.dry_run && !args.yes;
    // A variable that is not set gives an empty prefix.
    if asks && args.into.as_ref().or(args.prefix.as_ref()).is_some_and(|prefix| prefix.is_empty()) {
        let time = selected.time();
        confirm(
            printer,
            &format!("the prefix is empty, so --overwrite can reset any key to its value of {time}"),
        )?;
    }
    let Some(distance) = excessive_distance(args.point.at, selected.at, text::unix_ms()) else {
        return Ok(());
    };
    let time = selected.time();
    let distance = text::rounded(distance);
    let problem = match args.point.at {
        Some(_) => format!("the last point up to that time is {time}, which is {distance} earlier"),
        None => format!("the point to restore is {time}, which is {distance} old"),
    };
    if asks {
        return confirm(printer, &format!("{problem}, and --overwrite replaces keys with its values"));
    }
    printer.message(&format!("warning: {problem}"));
    Ok(())
}

/// Returns how much older a point is than the wanted time, or than `now`, if that is too much. Times are Unix milliseconds.
fn excessive_distance(wanted: Option<u64>, point: u64, now: u64) -> Option<Duration> {
    let distance = Duration::from_millis(wanted.unwrap_or(now).saturating_sub(point));
    (distance > DISTANCE_MAX).then_some(distance)
}

/// Says what a salvage leaves out.
fn print_losses(replay: &Replay, printer: &mut Printer) {
    replay.losses().iter().flat_map(|losses| losses.describe()).for_each(|line| printer.message(&line));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_point_is_compared_with_the_wanted_time_or_else_with_the_present() {
        const DAY: u64 = 86_400_000;
        assert_eq!(excessive_distance(None, 9 * DAY, 10 * DAY), None);
        assert_eq!(excessive_distance(Some(2 * DAY), DAY, 10 * DAY), None);
        assert_eq!(excessive_distance(None, DAY, 10 * DAY), Some(Duration::from_millis(9 * DAY)));
        assert_eq!(excessive_distance(Some(3 * DAY), DAY, 10 * DAY), Some(Duration::from_millis(2 * DAY)));
    }
}

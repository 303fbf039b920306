//! Implements `backup history`, which needs no cluster: the [`activity`] below a prefix, or the single [`changes`] of keys.

mod activity;
mod changes;

use std::os::unix::ffi::OsStringExt as _;

use super::args::History;
use super::catalog::Catalog;
use super::chain::{self, Chain};
use super::location::Target;
use super::{Result, inspect};
use crate::terminal::{Fault, Outcome, Printer, text};
use changes::Selection;

pub async fn show(args: History, printer: &mut Printer) -> Outcome {
    if args.from.zip(args.to).is_some_and(|(from, to)| from > to) {
        return Err(Fault::Usage("--from must be before --to".into()));
    }
    let catalog = inspect::read_catalog(&Target::open(&args.place)?, None, printer).await?;
    let job = async |catalog: &Catalog, printer: &mut Printer| print(catalog, &args, printer).await;
    match chain::around_damaged_points(catalog, printer, job).await? {
        Some(damage) => Err(Fault::Damage(format!("{damage}; its changes are shown as a gap"))),
        None => Ok(0),
    }
}

/// Returns what is wrong with a segment that it could not read.
async fn print(catalog: &Catalog, args: &History, printer: &mut Printer) -> Result<Option<String>> {
    let from = args.from.unwrap_or(0);
    let to = args.to.unwrap_or(u64::MAX);
    let chain = Chain::of(catalog)?;
    let (oldest, newest, steps) = (chain.first, chain.last, chain.within(from, to));
    let reach = format!("reach from {} to {}", text::exact_time(oldest.at), text::exact_time(newest.at));
    if to < oldest.at {
        return Err(Fault::not_found(format!("the backups {reach}; use a later --to")));
    }
    let start = steps.first().map_or(if to == oldest.at { oldest } else { newest }, |step| step.from);
    let mut damage = None;
    let prefix = args.prefix.clone().unwrap_or_default().into_vec();
    let selection = match args.key.clone() {
        Some(key) => Some(Selection::Key(key.into_vec())),
        None => args.keys.then(|| Selection::Prefix(prefix.clone())),
    };
    let is_empty = match selection {
        Some(selection) => {
            changes::show(&catalog.target, start, steps, &selection, args.limit, &mut damage, printer).await?
        }
        None => activity::show(&catalog.target, steps, &prefix, &args.place, &mut damage, printer).await?,
    };
    if is_empty {
        let hint = if prefix.ends_with(b"*") { " A prefix takes no *." } else { "" };
        printer.message(&format!("The backups have no record of this in that time.{hint}"));
    }
    printer.message(&format!("The backups {reach}."));
    Ok(damage)
}

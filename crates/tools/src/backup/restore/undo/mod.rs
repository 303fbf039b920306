//! Implements `rushkvctl restore --undo`. It reads the changes of the window and the later ones into a [`plan`], asks, and then
//! hands the old records to the [`writer`] as it finds them. It keeps no state, so a repetition simply does what is left.

mod plan;
mod writer;

use std::collections::BTreeMap;
use std::os::unix::ffi::OsStrExt as _;
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _};
use rushkv_client::{Client, Precondition, Write};
use rushkv_protocol::Action;
use rushkv_protocol::proto::v1::{Cut, IdentifyResponse};
use tokio::time::sleep;

use super::replay::unix_expiry;
use crate::backup::args::{Restore, Window};
use crate::backup::catalog::Catalog;
use crate::backup::chain::{self, Chain, Part, Step};
use crate::backup::format::Frame;
use crate::backup::location::Target;
use crate::backup::timeline::late_after;
use crate::backup::{Result, bar, confirm, refused, verify};
use crate::terminal::fault::EXIT_SALVAGED;
use crate::terminal::table::column;
use crate::terminal::{Cell, Fault, Outcome, Printer, text};
use plan::{Counts, Plan, Share, Undo};
use writer::{Writer, print_skipped, unless_closed};

/// The table for this many keys takes 86 MB. With more, the backup is read once for each share of the keys.
const KEYS_MAX: usize = 1_800_000;

/// An undo waits for a point that it needs only to see the newest changes if that is due within this many milliseconds.
const WAIT_MAX_MS: u64 = 30_000;

/// A step that may lack changes.
struct Gap {
    from: u64,
    to: u64,
    damage: Option<String>,
}

impl Gap {
    fn new(step: &Step, damage: Option<String>) -> Gap {
        Gap { from: step.from.at, to: step.to.at, damage }
    }
}

struct Job<'a> {
    target: &'a Target,
    args: &'a Restore,
    prefix: &'a [u8],
    /// The cut at which the window begins.
    start: Cut,
    window: &'a [Step<'a>],
    /// The steps of the window, and all later ones.
    steps: &'a [Step<'a>],
}

pub async fn undo(
    mut catalog: Catalog,
    wanted: Window,
    args: &Restore,
    cluster: &IdentifyResponse,
    client: &Client,
    printer: &mut Printer,
) -> Outcome {
    let started = text::unix_ms();
    wait_for_point(&mut catalog, started, wanted.to, printer).await?;
    let job = async |catalog: &Catalog, printer: &mut Printer| {
        run(catalog, started, wanted, args, cluster, client, printer).await
    };
    Box::pin(chain::around_damaged_points(catalog, printer, job)).await
}

/// `started` is the Unix time at which the command began.
async fn run(
    catalog: &Catalog,
    started: u64,
    wanted @ Window { from, to }: Window,
    args: &Restore,
    cluster: &IdentifyResponse,
    client: &Client,
    printer: &mut Printer,
) -> Outcome {
    let chain = Chain::of(catalog)?;
    let (oldest, newest, window) = (chain.first, chain.last, chain.within(from, to));
    let (Some(first), Some(last)) = (window.first(), window.last()) else {
        let (oldest, newest) = (text::exact_time(oldest.at), text::exact_time(newest.at));
        return Err(Fault::not_found(format!(
            "the backups only have the changes from {oldest} to {newest}; use a window in that time"
        )));
    };
    check_cluster(window, cluster)?;
    let prefix = args.prefix.as_deref().unwrap_or_default().as_bytes();
    let start = verify::point(&catalog.target, &first.from.name).await?.cut;
    let job =
        Job { target: &catalog.target, args, prefix, start, window, steps: chain.within(from, u64::MAX) };
    let span = format!("{}..{}", text::exact_time(first.from.at), text::exact_time(last.to.at));

    let mut counts = Counts::default();
    let (mut pending, mut shares, mut plan) = (vec![Share::default()], Vec::new(), None);
    let mut gaps = Vec::new();
    while let Some(share) = pending.pop() {
        drop(plan.take());
        let made = plan.insert(job.plan(share, &mut gaps, printer).await?);
        made.count(&mut counts);
        pending.append(&mut made.rest);
        shares.push(made.share);
    }
    let mut is_whole = warn_of_gaps(&gaps, Window { from: first.from.at, to: last.to.at }, wanted, printer);
    if newest.at < started || *newest.name.backup.cluster_id != *cluster.cluster_id {
        printer.message(&format!(
            "warning: no backup has followed this cluster since {}; a key that was written and deleted again since then \
             looks unchanged, and comes back",
            text::exact_time(newest.at)
        ));
    }
    if counts == Counts::default() && is_whole {
        let hint = if prefix.ends_with(b"*") {
            "a prefix takes no *"
        } else {
            "rushkvctl backup history shows when it changed"
        };
        let (what, prefix) = (if args.only.is_some() { "delete" } else { "change" }, text::escape(prefix));
        return Err(Fault::not_found(format!(
            "the prefix \"{prefix}\" has no {what} to take back in {span}; {hint}"
        )));
    }
    ask(&counts, &span, args, printer)?;

    let mut writer = Writer::new(client.clone(), args.dry_run);
    let mut expired = 0;
    let all = async {
        for share in shares.into_iter().rev() {
            let plan = match plan.take() {
                Some(plan) => plan,
                None => job.plan(share, &mut gaps, printer).await?,
            };
            is_whole &= job.carry_out(plan, &mut writer, &mut expired, printer).await?;
        }
        Result::Ok(())
    };
    let result = all.await;
    result.inspect_err(|_| {
        printer.message(&format!(
            "Not all changes were taken back. To do the rest, run the command again with --undo {span}"
        ))
    })?;
    if args.dry_run {
        printer.message(
            "Nothing was changed, and the right to write was not checked. This would be the result:",
        );
    }
    unless_closed(printer.record(&[
        (column("From", "from"), text::exact_time(first.from.at).into()),
        (column("To", "to"), text::exact_time(last.to.at).into()),
        (column("Put back", "put_back"), Cell::Number(writer.tally.put_back)),
        (column("Removed", "removed"), Cell::Number(writer.tally.removed)),
        (column("Already as before", "already"), Cell::Number(writer.tally.already)),
        (column("Skipped, changed later", "skipped"), Cell::Number(writer.tally.skipped)),
        (column("Expired since", "expired"), Cell::Number(expired)),
    ]))?;
    Ok(if is_whole { 0 } else { EXIT_SALVAGED })
}

/// While a runner adds points, waits for the one that ends the window. If that takes only seconds, it also waits for one that
/// is newer than this command: a key that was written and deleted again since would look unchanged.
async fn wait_for_point(catalog: &mut Catalog, started: u64, end: u64, printer: &mut Printer) -> Result<()> {
    let mut is_noted = false;
    loop {
        let newest = Chain::of(catalog)?.last;
        let interval_ms = newest.name.interval_ms;
        let is_running =
            catalog.is_continuous(newest) && text::unix_ms() <= newest.at + late_after(interval_ms);
        if !is_running || newest.at >= if interval_ms <= WAIT_MAX_MS { end.max(started) } else { end } {
            return Ok(());
        }
        if !std::mem::replace(&mut is_noted, true) {
            printer.message("Waiting for the next point of the backup.");
        }
        sleep(Duration::from_millis(500)).await;
        catalog.refresh().await?;
    }
}

/// ETags and times to live only make sense in the cluster of the backup, and in those that were restored from it.
fn check_cluster(window: &[Step], cluster: &IdentifyResponse) -> Result<()> {
    if let Some(step) = window.iter().find(|step| !step.is_in_one_cluster()) {
        return Err(refused(format!(
            "another cluster took the backups over between {} and {}; use a window before or after that",
            text::exact_time(step.from.at),
            text::exact_time(step.to.at)
        )));
    }
    let is_known = |id: &str| id == cluster.cluster_id || cluster.ancestors.iter().any(|known| known == id);
    match window.iter().map(|step| &step.to.name.backup.cluster_id).find(|id| !is_known(id)) {
        Some(id) => Err(refused(format!(
            "the backups are of cluster {id}, but this is cluster {}; connect to that one, or copy keys with --prefix \
             and --at",
            cluster.cluster_id
        ))),
        None => Ok(()),
    }
}

/// Returns whether the backups have all changes that are `wanted`. `found` has the times of the points around them.
fn warn_of_gaps(gaps: &[Gap], found: Window, wanted: Window, printer: &mut Printer) -> bool {
    for &Gap { from, to, ref damage } in gaps {
        let consequence = match from < found.to {
            true => {
                "its changes may stay; restore --prefix with --at puts back the keys that are still missing"
            }
            false => "a key that was created and deleted again in it counts as unchanged",
        };
        let (from, to) = (text::exact_time(from), text::exact_time(to));
        let why = damage.as_ref().map_or_else(String::new, |damage| format!(", because {damage}"));
        printer.message(&format!("warning: the backups have a gap from {from} to {to}{why}; {consequence}"));
    }
    let is_covered = found.from <= wanted.from && wanted.to <= found.to;
    if !is_covered {
        let (from, to) = (text::exact_time(found.from), text::exact_time(found.to));
        printer.message(&format!(
            "warning: the backups cover only {from}..{to} of the window; other changes stay"
        ));
    }
    is_covered && gaps.iter().all(|gap| gap.from >= found.to && gap.damage.is_none())
}

fn ask(counts: &Counts, span: &str, args: &Restore, printer: &mut Printer) -> Result<()> {
    let Counts { deleted, overwritten, created, outlived, expired, changed_later } = counts;
    printer.message(&format!("Widened to the points of the backup, the window is {span}."));
    printer.message(&format!("  Deleted keys to put back:      {deleted}"));
    if args.only.is_none() {
        printer.message(&format!("  Overwritten keys to reset:     {overwritten}"));
        printer.message(&format!("  Created keys to remove:        {created}"));
    }
    if *outlived > 0 {
        printer.message(&format!(
            "  Outlived keys to remove:       {outlived} (their old deadline has passed; see --keep-ttl)"
        ));
    }
    if *expired > 0 {
        printer.message(&format!("  Keys that would have expired:  {expired} (they stay absent)"));
    }
    printer.message(&format!("  Keys that have changed since:  {changed_later} (they stay as they are)"));
    match deleted + overwritten + created + outlived {
        count @ 1.. if !args.yes && !args.dry_run => {
            confirm(printer, &format!("this changes up to {count} keys"))
        }
        _ => Ok(()),
    }
}

impl Job<'_> {
    /// Returns the Unix time from which times to live count.
    fn now(&self) -> u64 {
        if self.args.keep_ttl { self.began() } else { text::unix_ms().max(self.began()) }
    }

    fn began(&self) -> u64 {
        self.window.first().map_or(0, |step| step.from.latest)
    }

    /// Converts the deadline of a record to Unix time, where 0 means never. Returns `None` if it has passed.
    fn deadline(&self, key: &[u8], expiry_ms: u64, now: u64) -> Option<u64> {
        unix_expiry(&self.start, self.began(), key, expiry_ms, now)
    }

    /// Also replaces `gaps` with those that it has met.
    async fn plan(&self, share: Share, gaps: &mut Vec<Gap>, printer: &Printer) -> Result<Plan> {
        let mut plan = Plan::new(share, KEYS_MAX, self.args.only.is_some());
        let bar = bar(printer, chain::segment_count(self.steps), "reading the changes");
        let mut parts = Box::pin(chain::read(self.target, self.steps));
        let mut begun = 0;
        let now = self.now();
        gaps.clear();
        while let Some(part) = parts.try_next().await? {
            match part {
                Part::Step(opened) => {
                    if begun == self.window.len() {
                        plan.end_window();
                    }
                    begun += 1;
                    gaps.extend(opened.is_gap().then(|| Gap::new(&opened.step, None)));
                }
                Part::Damage(damage) => {
                    gaps.extend(self.steps[..begun].last().map(|step| Gap::new(step, Some(damage))))
                }
                Part::Segment(_, frames) => {
                    let changes = frames.iter().flat_map(|frame| &frame.changes);
                    for change in changes.filter(|change| change.key.starts_with(self.prefix)) {
                        if begun <= self.window.len() {
                            plan.add(
                                change,
                                self.deadline(&change.key, change.replaced_expiry_ms, now).is_none(),
                            );
                        } else {
                            plan.add_later(change);
                        }
                    }
                    bar.inc(1);
                }
            }
        }
        if begun == self.window.len() {
            plan.end_window();
        }
        Ok(plan)
    }

    /// Reads the backups of the window, newest segment first, until the plan has all its records. Returns false if some
    /// are in damaged files.
    async fn carry_out(
        &self,
        mut plan: Plan,
        writer: &mut Writer,
        expired: &mut u64,
        printer: &mut Printer,
    ) -> Result<bool> {
        let ends: BTreeMap<_, _> =
            self.window.iter().map(|step| (&step.to.name.backup, step.to.name.segments)).collect();
        let bar = bar(printer, ends.values().sum(), "undoing");
        let of_backup = |(backup, end)| verify::segments(self.target, backup, (0..end).rev());
        let mut segments = futures_util::stream::iter(ends.into_iter().rev()).flat_map(of_backup);
        let mut damage = None;
        while plan.remaining() > 0
            && let Some((_, segment)) = segments.next().await
        {
            let frames = match segment {
                Err(Fault::Damage(problem)) => {
                    damage = Some(problem);
                    continue;
                }
                segment => segment?.frames,
            };
            let now = self.now();
            for found in frames.iter().flat_map(Frame::all).filter(|found| found.key.starts_with(self.prefix))
            {
                let Some(Undo { key, old, condition }) = plan.take(found) else { continue };
                let put = old.and_then(|old| {
                    let expiry = self.deadline(key, old.expiry_ms, now)?;
                    // A slice would keep the whole segment in memory.
                    Some(Action::Put {
                        value: old.value.to_vec().into(),
                        ttl_ms: (expiry > 0).then(|| (expiry - now).max(1)),
                    })
                });
                if old.is_some() && put.is_none() && condition == Some(Precondition::Absent) {
                    *expired += 1;
                    continue;
                }
                let write = Write::new(key.to_vec(), put.unwrap_or(Action::Delete));
                let skipped = writer.add(write.only_if(condition.unwrap_or_default())).await?;
                if !skipped.is_empty() {
                    unless_closed(bar.suspend(|| print_skipped(&skipped, printer)))?;
                }
            }
            bar.inc(1);
        }
        let skipped = writer.flush().await?;
        drop(bar);
        unless_closed(print_skipped(&skipped, printer))?;
        if let count @ 1.. = plan.remaining() {
            let why = damage.unwrap_or_else(|| "the backup lacks them".into());
            printer.message(&format!("warning: the old values of {count} keys can't be read: {why}"));
        }
        Ok(plan.remaining() == 0)
    }
}

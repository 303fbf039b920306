//! Implements `rushkvctl restore`: verifies a point, closes the cluster, replays all changes up to the point, and opens it.
//!
//! Each partition stores how far it has come, so the tool keeps no state between attempts.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;
use futures_util::{Stream, TryStreamExt as _};
use rushkv_client::Client;
use rushkv_protocol::limits::{ANCESTORS_MAX, BATCH_OPERATIONS_MAX};
use rushkv_protocol::partitioning;
use rushkv_protocol::proto::v1::{self, Change, Cut, ImportRecordsRequest, PartitionState};

use super::args::Restore;
use super::catalog::{Catalog, PointName};
use super::format::{self, Frame, Point};
use super::target::Target;
use super::verify::{self, Sums};
use super::{Result, bar, patiently, prefix, refused};
use crate::terminal::table::column;
use crate::terminal::{Cell, Fault, Outcome, Printer, text};

/// A call ends after this many bytes of keys and values.
pub(super) const BATCH_BYTES: usize = 512 << 10;

/// The point to restore.
pub(super) struct Replay {
    target: Target,
    pub name: PointName,
    point: Point,
}

impl Replay {
    pub async fn open(target: &Target, name: PointName, printer: &mut Printer) -> Result<Replay> {
        let age = text::rounded(Duration::from_millis(text::unix_ms().saturating_sub(name.at_unix_ms)));
        printer.message(&format!("Using the point {}, which is {age} old.", name.time()));
        Ok(Replay {
            point: format::read(target, name.file()).await.map_err(with_hint)?,
            target: target.clone(),
            name,
        })
    }

    /// Returns the frames that count, for each of these segments.
    pub fn frames(&self, segments: impl Iterator<Item = u64>) -> impl Stream<Item = Result<Vec<Frame>>> {
        verify::segments(&self.target, &self.name.backup, segments).map_ok(|mut segment| {
            segment.frames.retain(|frame| self.point.copies.contains(&frame.copy));
            segment.frames
        })
    }

    /// Reads all files, so that a damaged backup fails before the cluster changes.
    pub async fn verify(&self, printer: &Printer, mut visit: impl FnMut(&Frame)) -> Result<()> {
        let (mut sums, bar) = (Sums::default(), bar(printer, self.name.segments, "verifying"));
        let mut all = self.frames(0..self.name.segments);
        while let Some(frames) = all.try_next().await.map_err(with_hint)? {
            sums.add(&frames);
            frames.iter().for_each(&mut visit);
            bar.inc(1);
        }
        sums.check(&self.name, &self.point).map_err(with_hint)
    }

    /// Converts the expiry of a key from partition time to Unix time. Returns `None` if the key expired before the point, or
    /// before `limit`. 0 means never.
    pub fn expiry(&self, key: &[u8], expiry: u64, limit: u64) -> Option<u64> {
        if expiry == 0 {
            return Some(0);
        }
        let partitions = &self.point.cut.partitions;
        let left = expiry.checked_sub(partitions.get(place_of(partitions, key))?.time_ms)?;
        Some(left.saturating_add(self.name.at_unix_ms)).filter(|expiry| *expiry >= limit)
    }
}

fn place_of(partitions: &[PartitionState], key: &[u8]) -> usize {
    let hash = partitioning::hash(key);
    partitions.partition_point(|partition| partition.last_hash < hash)
}

fn with_hint(fault: Fault) -> Fault {
    Fault::Local(format!(
        "{fault}; nothing was changed; rushkvctl backup verify lists the intact points for --at"
    ))
}

pub async fn restore(args: Restore, client: &Client, printer: &mut Printer) -> Outcome {
    let target = Target::open(&args.point.place.target)?;
    let catalog = Catalog::read(&target).await?;
    let selected = catalog.select(args.point.at)?;
    if args.prefix.is_some() {
        return prefix::restore(
            Replay::open(&target, selected.clone(), printer).await?,
            args,
            client,
            printer,
        )
        .await;
    }
    let check = v1::BeginRestoreRequest { dry_run: true, ..Default::default() };
    let v1::BeginRestoreResponse { restore: running, cluster } = client.begin_restore(check.clone()).await?;
    let cluster = cluster.unwrap_or_default();
    let expired_before_unix_ms = if args.keep_ttl { 0 } else { cluster.at_unix_ms };
    let name = running
        .as_ref()
        .map_or(Ok(selected.clone()), |it| resumed(it, &catalog, selected, &args, printer))?;
    let restore = running.unwrap_or(v1::Restore { point: name.file(), expired_before_unix_ms });
    let (replay, limit) = (Replay::open(&target, name, printer).await?, restore.expired_before_unix_ms);
    let newest = newest_cut(&target, &catalog, printer).await?;
    let is_new = |user: &&v1::SavedUser| cluster.users.iter().all(|it| it.name != user.name);
    let users: Vec<String> = newest.users.iter().filter(is_new).map(|user| user.name.clone()).collect();
    check_cluster(&newest, &cluster, args.keep_users)?;
    warn(&newest, &replay.point.cut, &cluster, printer);

    let mut expired = 0u64;
    let is_expired = |change: &Change, expiry| i64::from(replay.expiry(&change.key, expiry, limit).is_none());
    let count = |it: &Change| is_expired(it, it.expiry_ms) - is_expired(it, it.replaced_expiry_ms);
    replay
        .verify(printer, |frame| expired = expired.wrapping_add_signed(frame.all().map(count).sum()))
        .await?;
    let keys = keys_in(&replay.point.cut).saturating_sub(expired);

    if !args.dry_run {
        let revisions = newest.partitions.iter().chain(&replay.point.cut.partitions).map(|it| it.revision);
        let begin = v1::BeginRestoreRequest {
            restore: Some(restore),
            revision_max: revisions.max().unwrap_or(0),
            dry_run: false,
        };
        let closed = patiently(|| client.begin_restore(begin.clone())).await?.cluster.unwrap_or_default();
        printer.message(
            "The cluster serves no keys until the restore is complete. If it is interrupted, run it again.",
        );
        import(&replay, limit, &closed, client, printer).await?;
        let found =
            keys_in(&patiently(|| client.begin_restore(check.clone())).await?.cluster.unwrap_or_default());
        if found != keys {
            return Err(refused(format!(
                "the cluster has {found} keys instead of {keys}, and stays closed; use a new one"
            )));
        }
        let mut ancestors: Vec<String> = newest.ancestors.into_iter().chain(catalog.clusters()).collect();
        ancestors.drain(..ancestors.len().saturating_sub(ANCESTORS_MAX));
        let (point, settings) = (replay.name.file(), replay.point.cut.settings.clone());
        let finish = v1::FinishRestoreRequest { point, ancestors, users: newest.users, settings };
        patiently(|| client.finish_restore(finish.clone())).await?;
    }
    printer.message(if args.dry_run {
        "The backup is intact. Nothing was changed."
    } else {
        "The cluster is restored."
    });
    printer.record(&[
        (column("Point", "point"), replay.name.time().into()),
        (column("Keys", "key_count"), Cell::Number(keys)),
        (column("Expired keys", "expired"), Cell::Number(expired)),
        (column("Users", "users"), Cell::List(users)),
    ])?;
    Ok(0)
}

fn keys_in(cut: &Cut) -> u64 {
    cut.partitions.iter().map(|partition| partition.key_count).sum()
}

/// Returns the point of an interrupted restore, unless the arguments ask for something else.
fn resumed(
    running: &v1::Restore,
    catalog: &Catalog,
    selected: &PointName,
    args: &Restore,
    printer: &mut Printer,
) -> Result<PointName> {
    let (name, keeps_ttl) =
        (PointName::parse(&running.point).unwrap_or_default(), running.expired_before_unix_ms == 0);
    if catalog.points().contains(&&name)
        && (args.point.at.is_none() || *selected == name)
        && keeps_ttl == args.keep_ttl
    {
        printer.message("Resuming an interrupted restore.");
        return Ok(name);
    }
    Err(refused(format!(
        "a restore of the point {} in the backup {} is in progress; resume it with its target, without --at, and {} \
         --keep-ttl; for another point, use a new cluster",
        name.time(),
        name.backup,
        if keeps_ttl { "with" } else { "without" }
    )))
}

/// Returns the newest readable cut. Its users lack the fewest revocations.
async fn newest_cut(target: &Target, catalog: &Catalog, printer: &mut Printer) -> Result<Cut> {
    for name in catalog.points().into_iter().rev() {
        match format::read::<Point>(target, name.file()).await {
            Ok(point) => return Ok(point.cut),
            Err(fault) => printer.message(&format!("warning: {fault}; taking the users from an older point")),
        }
    }
    Err(Fault::not_found(format!("{target} has no readable point")))
}

fn check_cluster(newest: &Cut, cluster: &Cut, keep_users: bool) -> Result<()> {
    if newest.cluster_id == cluster.cluster_id {
        return Err(refused(
            "the backup is of this very cluster; use --prefix to put keys back, or --prefix '' for all"
                .into(),
        ));
    }
    match newest.users.iter().find(|user| !keep_users && cluster.users.iter().any(|it| it.name == user.name))
    {
        Some(v1::SavedUser { name, .. }) => Err(refused(format!(
            "the user {name} exists already, so its old tokens would not work; run rushkvctl user remove {name}, or add --keep-users"
        ))),
        None => Ok(()),
    }
}

fn warn(newest: &Cut, restored: &Cut, cluster: &Cut, printer: &mut Printer) {
    let mut warn = |warning: &str| printer.message(&format!("warning: {warning}"));
    match (newest.ca_hashes.first(), cluster.ca_hashes.first()) {
        (old, new) if old == new => {}
        (_, None) => warn(
            "the old cluster had a secret, and this one has none: anyone who can connect has full access",
        ),
        _ => warn(
            "this cluster has another secret than the old one, so the old URLs of applications don't work; to fix \
             that, stop all nodes, and start them with the old secret file",
        ),
    }
    if !newest.users.is_empty() {
        let at = text::time(newest.at_unix_ms + 999);
        warn(&format!(
            "the users are those of {at}; tokens and rules that were revoked later are valid again"
        ));
    }
    if let Some(old) =
        restored.settings.iter().find(|it| it.name == "replicas" && !cluster.settings.contains(it))
    {
        warn(&format!(
            "this cluster keeps its number of replicas; for the old one, use rushkvctl cluster set replicas={}",
            old.value
        ));
    }
    if newest.at_unix_ms > cluster.at_unix_ms + 60_000 {
        warn(
            "the backup is newer than the clock of this cluster; revisions and times to live depend on that clock",
        );
    }
}

/// Replays the changes. Their position is their number in the backup, and the partition time becomes the Unix time.
async fn import(replay: &Replay, limit: u64, closed: &Cut, client: &Client, printer: &Printer) -> Result<()> {
    let (bar, started) = (bar(printer, replay.name.segments, "restoring"), std::time::Instant::now());
    let (mut partitions, mut all, mut number) =
        (closed.partitions.clone(), replay.frames(0..replay.name.segments), 0u64);
    let mut next = all.try_next().await?;
    while let Some(frames) = next {
        let mut parts = vec![Vec::new(); partitions.len()];
        for change in frames.into_iter().flat_map(|frame| frame.changes.into_iter().chain(frame.page)) {
            number += 1;
            let at = place_of(&partitions, &change.key);
            let Some(partition) =
                partitions.get(at).filter(|it| it.import_position[..] < number.to_be_bytes()[..])
            else {
                continue;
            };
            let change = match replay.expiry(&change.key, change.expiry_ms, limit) {
                // The time of a partition never goes back, and an earlier restore may have advanced it.
                Some(expiry) if expiry > 0 && limit == 0 => Change {
                    expiry_ms: expiry
                        .saturating_add(partition.time_ms.saturating_sub(replay.name.at_unix_ms)),
                    ..change
                },
                Some(expiry) => Change { expiry_ms: expiry, ..change },
                None => Change { key: change.key, ..Change::default() },
            };
            parts[at].push((number, change));
        }
        let sent = partitions.iter_mut().zip(parts).map(|(partition, part)| async move {
            let (mut part, mut batch, mut bytes) = (part.into_iter().peekable(), Vec::new(), 0);
            while let Some((number, change)) = part.next() {
                bytes += change.key.len() + change.value.len();
                batch.push(change);
                if bytes >= BATCH_BYTES || batch.len() == BATCH_OPERATIONS_MAX || part.peek().is_none() {
                    send(client, partition, std::mem::take(&mut batch), number, 0).await?;
                    bytes = 0;
                }
            }
            Ok(())
        });
        (_, next) = tokio::try_join!(try_join_all(sent), all.try_next())?;
        bar.inc(1);
    }
    let now = if limit == 0 { 0 } else { closed.at_unix_ms + started.elapsed().as_millis() as u64 };
    let time = now.max(replay.name.at_unix_ms);
    try_join_all(partitions.iter_mut().map(|it| send(client, it, Vec::new(), u64::MAX, time))).await.map(drop)
}

async fn send(
    client: &Client,
    to: &mut PartitionState,
    changes: Vec<Change>,
    number: u64,
    time: u64,
) -> Result<()> {
    let position = Bytes::copy_from_slice(&number.to_be_bytes());
    let after = std::mem::replace(&mut to.import_position, position.clone());
    let request = ImportRecordsRequest {
        partition: to.partition,
        generation: to.generation,
        after,
        position,
        time_ms: time,
        changes,
    };
    patiently(|| client.import_records(to.first_hash, &request)).await
}

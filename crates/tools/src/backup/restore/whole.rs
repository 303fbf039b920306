//! Restores a whole cluster: checks everything, closes the cluster, imports all changes up to the point, and opens it.

use std::time::Instant;

use rushkv_client::Client;
use rushkv_protocol::limits::ANCESTORS_MAX;
use rushkv_protocol::proto::v1::{self, Change, Cut};
use rushkv_protocol::{STANDBY_FOLLOWS, STANDBY_IS_PROMOTED};

use super::import::{Importer, Mark};
use super::replay::Replay;
use super::room::{Need, Spread};
use super::salvage::Losses;
use super::{import, print_losses};
use crate::backup::args::Restore;
use crate::backup::catalog::Catalog;
use crate::backup::format::Frame;
use crate::backup::names::PointName;
use crate::backup::timeline::Dated;
use crate::backup::{Result, bar, data_bytes, key_count, patiently, random, refused, verify};
use crate::terminal::table::column;
use crate::terminal::{Cell, Fault, Printer, text};

pub async fn restore(
    catalog: &Catalog,
    selected: &Dated,
    args: &Restore,
    client: &Client,
    printer: &mut Printer,
) -> Result<Replay> {
    let found = client.begin_restore(check()).await?;
    let (running, cluster) = (found.restore.clone(), found.cluster.clone().unwrap_or_default());
    let resumed = running.clone().filter(|_| !args.replace);
    let selected = match &resumed {
        Some(resumed) => resumed_point(resumed, catalog, selected, args, printer)?,
        None => selected.clone(),
    };
    let mut restore = match &resumed {
        Some(resumed) => resumed.clone(),
        None => v1::Restore {
            id: random()?.max(1),
            replaces: running.map_or(0, |restore| restore.id),
            point: selected.name.file(&catalog.target.key),
            point_unix_ms: selected.latest,
            expired_before_unix_ms: if args.keep_ttl { 0 } else { cluster.at_unix_ms },
            losses_hash: 0,
        },
    };
    let mut replay = Replay::open(catalog, &selected, args.salvage, printer).await?;
    let (newest, expired) = prepare(&mut replay, &restore, catalog, &found, args, printer).await?;
    let is_salvage = replay.losses().is_some();
    restore.losses_hash = replay.losses().map_or(0, Losses::hash);
    if resumed.is_some_and(|resumed| resumed != restore) {
        return Err(refused(
            "other files are damaged than when this restore began; start again with --replace".into(),
        ));
    }

    let mut keys = key_count(replay.cut()).saturating_sub(expired);
    if !args.dry_run {
        let closed = close(replay.cut(), &restore, &newest, &cluster, client, printer).await?;
        let found = fill(&replay, &restore, &closed, client, printer).await?;
        if found != keys && !is_salvage {
            return Err(refused(format!(
                "the cluster has {found} keys instead of {keys}, and stays closed; start again with --replace"
            )));
        }
        if is_salvage {
            printer.message(&format!(
                "The cluster has {found} keys. With all files, it would have about {keys}."
            ));
        }
        keys = found;
        finish(&restore, catalog, &newest, replay.cut(), client).await?;
    }

    let is_new = |user: &&v1::SavedUser| cluster.users.iter().all(|present| present.name != user.name);
    let users = newest.users.iter().filter(is_new);
    let administrators = users.clone().filter(|user| is_administrator(user));
    printer.record(&[
        (column("Point", "point"), replay.dated.time().into()),
        (column("Backup", "backup"), replay.dated.name.backup.as_str().into()),
        (column("Old cluster ID", "old_cluster_id"), Cell::name(&replay.cut().cluster_id)),
        (column("Cluster ID", "cluster_id"), Cell::name(&cluster.cluster_id)),
        (column("Keys", "key_count"), Cell::Number(keys)),
        (column("Expired keys", "expired"), Cell::Number(expired)),
        (column("Users", "users"), Cell::List(users.map(|user| user.name.clone()).collect())),
        (
            column("Administrators", "administrators"),
            Cell::List(administrators.map(|user| user.name.clone()).collect()),
        ),
    ])?;
    printer.flush()?;
    printer.message(match (args.dry_run, is_salvage) {
        (true, false) => "The backup is intact. Nothing was changed.",
        (true, true) => "The backup is damaged. Nothing was changed.",
        (false, false) => "The cluster is restored.",
        (false, true) => "The cluster is restored in part.",
    });
    if !args.dry_run {
        printer.message(
            "Clients that pin the cluster ID need the new one. Unless this is a drill, let the cluster use this target: \
             rushkvctl backup create URL --take-over",
        );
    }
    Ok(replay)
}

/// The request that only describes a cluster that is empty, or is being restored.
pub fn check() -> v1::BeginRestoreRequest {
    v1::BeginRestoreRequest { dry_run: true, ..Default::default() }
}

/// Reads all files, and returns how many keys have expired before `limit`.
async fn verify(replay: &mut Replay, limit: u64, spread: &mut Spread<'_>, printer: &Printer) -> Result<u64> {
    let mut expired = 0;
    let visit = |replay: &Replay, frame: &Frame| {
        let is_expired =
            |change: &Change, expiry| i64::from(replay.expiry(&change.key, expiry, limit).is_none());
        for change in frame.all() {
            expired += is_expired(change, change.expiry_ms) - is_expired(change, change.replaced_expiry_ms);
            spread.add(change);
        }
    };
    replay.verify(printer, visit).await?;
    // In a salvage, a change may replace a record that was left out.
    Ok(expired.try_into().unwrap_or(0))
}

/// Checks the cluster and reads all files. Returns the newest cut, and how many keys have expired.
pub async fn prepare(
    replay: &mut Replay,
    restore: &v1::Restore,
    catalog: &Catalog,
    found: &v1::BeginRestoreResponse,
    args: &Restore,
    printer: &mut Printer,
) -> Result<(Cut, u64)> {
    let cluster = found.cluster.clone().unwrap_or_default();
    let newest = newest_cut(catalog, printer).await?;
    check_cluster(&newest, &cluster, args.keep_users)?;
    warn(&newest, replay.cut(), &cluster, printer);

    let mut spread = Spread::new(&cluster);
    let expired = verify(replay, restore.expired_before_unix_ms, &mut spread, printer).await?;
    print_losses(replay, printer);
    if let Some(need) = spread.tightest(replay.cut(), &found.nodes) {
        check_room(&need, args, printer)?;
    }
    Ok((newest, expired))
}

/// Returns the request that closes the cluster, and raises its revisions above those of the cuts.
pub fn begin<const N: usize>(
    restore: &v1::Restore,
    cuts: [&Cut; N],
    data_bytes: u64,
) -> v1::BeginRestoreRequest {
    let revisions = cuts.iter().flat_map(|cut| &cut.partitions).map(|state| state.revision);
    let revision_max = revisions.max().unwrap_or(0);
    v1::BeginRestoreRequest { restore: Some(restore.clone()), revision_max, dry_run: false, data_bytes }
}

/// Closes the cluster, and removes the records of a restore that this one replaces. Returns its state then.
pub async fn close(
    restored: &Cut,
    restore: &v1::Restore,
    newest: &Cut,
    before: &Cut,
    client: &Client,
    printer: &mut Printer,
) -> Result<Cut> {
    let begin = begin(restore, [newest, restored], data_bytes(restored));
    let mut closed = describe(&begin, client).await?;
    printer.message(match restore.expired_before_unix_ms {
        STANDBY_FOLLOWS => "Loading the backup. The standby serves no keys until it is promoted.",
        _ => "The cluster serves no keys until the restore is complete. If it is interrupted, run it again.",
    });
    if restore.replaces != 0 {
        import::clear(&closed, client, printer).await?;
        closed = describe(&begin, client).await?;
    }
    if closed.partitions.len() > before.partitions.len() {
        printer.message(&format!(
            "The cluster now has {} partitions, for its data and its nodes.",
            closed.partitions.len()
        ));
    }
    Ok(closed)
}

pub async fn describe(begin: &v1::BeginRestoreRequest, client: &Client) -> Result<Cut> {
    Ok(patiently(|| client.begin_restore(begin.clone())).await?.cluster.unwrap_or_default())
}

/// Imports the changes into a closed cluster. Returns how many keys it has then.
async fn fill(
    replay: &Replay,
    restore: &v1::Restore,
    closed: &Cut,
    client: &Client,
    printer: &Printer,
) -> Result<u64> {
    let (limit, at, started) = (restore.expired_before_unix_ms, replay.dated.latest, Instant::now());
    let bar = bar(printer, replay.segment_count(), "restoring");
    let mut importer = Importer::new(client, closed, Mark::default());
    importer.import(replay.frames(0..replay.segment_count()), replay.cut(), at, limit, &bar).await?;
    let now = if limit == 0 { 0 } else { closed.at_unix_ms + text::milliseconds(started.elapsed()) };
    importer.end(now.max(at)).await?;
    Ok(key_count(&describe(&begin(restore, [], 0), client).await?))
}

/// Adds the users of the newest cut and the settings of the restored one, and opens the cluster.
pub async fn finish(
    restore: &v1::Restore,
    catalog: &Catalog,
    newest: &Cut,
    restored: &Cut,
    client: &Client,
) -> Result<()> {
    let mut ancestors: Vec<String> = newest.ancestors.iter().cloned().chain(catalog.clusters()).collect();
    ancestors.drain(..ancestors.len().saturating_sub(ANCESTORS_MAX));
    let finish = v1::FinishRestoreRequest {
        restore: restore.id,
        ancestors,
        users: newest.users.clone(),
        revocations: newest.revocations.clone(),
        quotas: newest.quotas.clone(),
        settings: restored.settings.clone(),
    };
    patiently(|| client.finish_restore(finish.clone())).await.map(drop)
}

/// Returns the point of an interrupted restore, unless the arguments ask for something else.
fn resumed_point(
    running: &v1::Restore,
    catalog: &Catalog,
    selected: &Dated,
    args: &Restore,
    printer: &mut Printer,
) -> Result<Dated> {
    if matches!(running.expired_before_unix_ms, STANDBY_FOLLOWS | STANDBY_IS_PROMOTED) {
        return Err(refused(
            "the cluster is a standby; to let it serve, add --promote; to discard its keys and restore it, add --replace".into(),
        ));
    }
    let keeps_ttl = running.expired_before_unix_ms == 0;
    let is_chosen = args.point.at.is_some() || args.point.backup.is_some();
    let name = PointName::parse(&catalog.target.key, &running.point);
    let point = catalog
        .timeline
        .0
        .iter()
        .find(|user| Some(&user.name) == name.as_ref())
        .filter(|point| !is_chosen || selected.name == point.name)
        .filter(|_| keeps_ttl == args.keep_ttl && (args.salvage || running.losses_hash == 0));
    if let Some(point) = point {
        printer.message("Resuming an interrupted restore.");
        return Ok(Dated { latest: running.point_unix_ms, ..point.clone() });
    }
    Err(refused(format!(
        "a restore of the point {} is in progress; resume it with its target, without --at, {} --keep-ttl{}; or discard it \
         with --replace",
        text::time(running.point_unix_ms.saturating_add(999)),
        if keeps_ttl { "with" } else { "without" },
        if running.losses_hash != 0 { ", and with --salvage" } else { "" }
    )))
}

/// Returns the newest readable cut. Its users lack the fewest revocations.
pub async fn newest_cut(catalog: &Catalog, printer: &mut Printer) -> Result<Cut> {
    for point in catalog.timeline.0.iter().rev() {
        match verify::point(&catalog.target, &point.name).await {
            Err(Fault::Damage(damage)) => {
                printer.message(&format!("warning: {damage}; taking the users from an older point"))
            }
            point => return Ok(point?.cut),
        }
    }
    Err(Fault::not_found(format!("{} has no readable point", catalog.target)))
}

/// A rule for the cluster is a list of actions. One for keys also has a space.
fn is_administrator(user: &v1::SavedUser) -> bool {
    let for_cluster = user.rules.iter().filter(|rule| !rule.contains(&b' '));
    for_cluster.flat_map(|rule| rule.split(|byte| *byte == b',')).any(|action| action == b"admin")
}

fn check_room(Need { node, needed, free }: &Need, args: &Restore, printer: &mut Printer) -> Result<()> {
    let space = format!(
        "{node} needs about {} of disk space, and has {} above storage.disk_reserve",
        text::size(*needed),
        text::size(*free)
    );
    match needed <= free {
        true if args.dry_run => printer.message(&format!("There is room: {space}.")),
        true => {}
        false if args.ignore_space => printer.message(&format!("warning: {space}")),
        false => {
            return Err(refused(format!(
                "the backup does not fit: {space}; nothing was changed; grow the disk, or add --ignore-space if the values \
                 compress well"
            )));
        }
    }
    Ok(())
}

pub fn check_cluster(newest: &Cut, cluster: &Cut, keep_users: bool) -> Result<()> {
    if newest.cluster_id == cluster.cluster_id {
        return Err(refused(
            "the backup is of this very cluster; use --prefix to put keys back, or --prefix '' for all"
                .into(),
        ));
    }
    // With a token that the backup knows, it is the same user, which automation has declared again. The restore merges them.
    let is_taken = |saved: &&v1::SavedUser| {
        let is_known = |token: &v1::SavedToken| {
            let mut revoked =
                newest.revocations.iter().flat_map(|all| all.declared.iter().chain(&all.others));
            saved.tokens.iter().any(|old| old.hash.starts_with(&token.hash))
                || revoked.any(|start| *token.hash == start.to_be_bytes())
        };
        cluster.users.iter().any(|user| user.name == saved.name && !user.tokens.iter().any(is_known))
    };
    match newest.users.iter().find(is_taken).filter(|_| !keep_users) {
        Some(v1::SavedUser { name, .. }) => Err(refused(format!(
            "the user {name} exists already, so its old tokens would not work; add --keep-users, or run rushkvctl user remove \
             {name}, which revokes its new tokens for good"
        ))),
        None => Ok(()),
    }
}

pub fn warn(newest: &Cut, restored: &Cut, cluster: &Cut, printer: &mut Printer) {
    let mut warn = |warning: &str| printer.message(&format!("warning: {warning}"));
    match (newest.ca_hashes.first(), cluster.ca_hashes.first()) {
        (old, new) if old == new => {}
        (_, None) => warn(
            "the old cluster had a secret, and this one has none: anyone who can connect has full access",
        ),
        _ => warn(
            "this cluster has another secret than the old one, so the old URLs of applications don't work; unless \
             you have replaced the old secret, stop all nodes, and start them with it",
        ),
    }
    if !newest.users.is_empty() {
        let at = text::time(newest.at_unix_ms + 999);
        warn(&format!(
            "the users are those of {at}; tokens and rules that were revoked later are valid again"
        ));
    }
    if let Some(old) = restored
        .settings
        .iter()
        .find(|setting| setting.name == "replicas" && !cluster.settings.contains(setting))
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

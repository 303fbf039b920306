//! Tests the order of changes and points, and what happens to damaged targets. `tests/processes/backup.rs` and
//! `tests/system/python/test_backup.py` use real clusters.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::StreamExt as _;
use indicatif::ProgressBar;
use proptest::prelude::*;
use proptest::sample::Index;
use prost::Message as _;
use rushkv_protocol::proto::v1::{Change, CopyPosition, Cut, PartitionState, ReadChangesResponse};
use rushkv_protocol::write::effect::Record;

use super::args::PointInTime;
use super::catalog::Catalog;
use super::format::{self, Claim, Frame, Point, Segment};
use super::key::Key;
use super::location::Target;
use super::names::{self, BackupName, PointName, Position, TARGET_FILE};
use super::recorder::{Output, Recorder};
use super::restore::Replay;
use super::timeline::Aging;
use super::{Result, inspect, prune, random, verify};
use crate::terminal::{Fault, Printer, text};

const DAY_MS: u64 = 86_400_000;

/// The only key of the only partition is overwritten at each revision.
fn record(revision: u64) -> Record {
    Record {
        value: "v".into(),
        version: revision,
        create_revision: 1,
        mod_revision: revision,
        etag: Default::default(),
        expiry: 0,
    }
}

fn hash(revision: u64) -> u64 {
    if revision == 0 { 0 } else { record(revision).hash(b"k") as u64 }
}

fn change(revision: u64) -> Change {
    Change { replaced_hash: hash(revision - 1), ..record(revision).to_change("k".into()) }
}

fn cut(revision: u64) -> Cut {
    let partitions = vec![PartitionState {
        revision,
        set_hash: hash(revision),
        last_hash: u64::MAX,
        ..Default::default()
    }];
    Cut { cluster_id: "c1".into(), at_unix_ms: text::unix_ms(), partitions, ..Cut::default() }
}

proptest! {
    #[test]
    fn exactly_the_changes_up_to_a_cut_come_before_its_point(steps in proptest::collection::vec(0..12u8, 200)) {
let mut recorder = Recorder::new(&cut(1));
let mut sums = verify::Sums::default();
let mut newest = 1;
let mut in_flight = None;
let mut points = 0;
        for step in steps.into_iter().chain([4, 9, 4, 7, 9, 4]) {
            let after = recorder.readers[&0].position.revision;
            match step {
                0..4 => newest += 1,
                4..7 => recorder.add(0, recorder.readers[&0].copy, ReadChangesResponse {
                    changes: (after.unwrap_or(newest) + 1..=newest).map(change).collect(),
                    page: Vec::from_iter(after.is_none().then(|| record(newest).to_change("k".into()))),
                    next: vec![CopyPosition { revision: Some(newest), ..Default::default() }],
                    ..Default::default()
                }),
                7 | 8 if in_flight.is_none() && recorder.begin_cut() => in_flight = Some(cut(newest)),
                9 | 10 => in_flight.take().into_iter().for_each(|cut| recorder.set_cut(cut)),
                11 => recorder.add(0, recorder.readers[&0].copy, ReadChangesResponse::default()),
                _ => {}
            }
            for output in recorder.take() {
                match output {
                    Output::Segment(segment) => sums.add(&segment.frames),
                    Output::Point(point) => {
                        prop_assert!(sums.mismatches(&point).is_empty());
                        points += 1;
                    }
                }
            }
        }
        prop_assert!(points > 0);
    }
}

/// A target in a temporary directory.
struct Fixture {
    dir: tempfile::TempDir,
    target: Target,
    id: u32,
}

impl Fixture {
    /// All bytes of the key are `secret`.
    async fn new(secret: u8, id: u32) -> Fixture {
        // A disk would spend most of the time on fsyncs.
        let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        let key = if secret == 0 { Key::public() } else { Key::new([secret; 32], Some("key".into())) };
        let target = Target::with_key(dir.path().to_str().unwrap(), key).unwrap();
        target.write(TARGET_FILE, &Claim { target: id, term: 0, owner: "c1".into() }).await.unwrap();
        Fixture { dir, target, id }
    }

    /// Stores a finished backup. Each segment has changes with these revisions, and a point at the revision beside them.
    async fn store_segments(&self, at_unix_ms: u64, segments: &[(&[u64], u64)]) -> PointName {
        let Fixture { target, id, .. } = self;
        let backup =
            BackupName::new(&target.key, &Cut { at_unix_ms, ..cut(0) }, *id, 0, random().unwrap() as u32);
        target.create_directory(backup.as_str()).await.unwrap();
        let mut bytes = 0;
        let mut last = None;
        for (number, (revisions, revision)) in (0..).zip(segments) {
            let mut changes: Vec<Change> = revisions.iter().copied().map(change).collect();
            if number == 0 {
                changes[0].replaced_hash = 0;
            }
            let name = backup.segment(number);
            let segment = Segment { frames: vec![Frame { changes, ..Frame::default() }] };
            let file = format::pack(&target.key, &name, &segment.encode_to_vec()).unwrap();
            bytes += file.len() as u64;
            target.put(&name, file).await.unwrap();
            let point = Point { cut: cut(*revision), copies: vec![0] };
            let name = PointName {
                backup: backup.clone(),
                number,
                at_unix_ms: at_unix_ms + 1000 * number,
                interval_ms: 0,
                segments: number + 1,
                bytes,
                position: Position::of(&point.cut),
            };
            target.write(&name.file(&target.key), &point).await.unwrap();
            last = Some((name, point));
        }
        let (name, point) = last.unwrap();
        target.write(&name.end_file(&target.key), &point).await.unwrap();
        name
    }

    /// Stores a finished backup with points at this revision and at the next one. Returns the second.
    async fn store(&self, days_ago: i64, revision: u64) -> PointName {
        let at = text::unix_ms().saturating_add_signed(-days_ago * DAY_MS as i64);
        self.store_segments(at, &[(&[revision], revision), (&[revision + 1], revision + 1)]).await
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Returns the content of each file, by its name.
    fn files(&self) -> BTreeMap<String, Vec<u8>> {
        let list =
            |dir: &Path| fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect::<Vec<_>>();
        let all =
            list(self.dir.path()).into_iter().flat_map(|it| if it.is_dir() { list(&it) } else { vec![it] });
        let name = |path: &Path| path.strip_prefix(self.dir.path()).unwrap().display().to_string();
        all.map(|path| (name(&path), fs::read(path).unwrap())).collect()
    }

    fn set(&self, name: &str, content: &[u8]) {
        fs::create_dir_all(self.path(name).parent().unwrap()).unwrap();
        fs::write(self.path(name), content).unwrap();
    }

    async fn problem(&self) -> String {
        inspect::verify(&self.target, &mut silent()).await.unwrap_err().to_string()
    }

    /// Returns the point that a restore uses, and the changes that it applies.
    async fn restore(&self, wanted: &PointInTime) -> Result<(PointName, Vec<Change>)> {
        let catalog = Catalog::read(&self.target, wanted.backup.as_deref()).await?;
        let mut replay = Replay::open(&catalog, catalog.select(wanted)?, false, &mut silent()).await?;
        replay.verify(&silent(), |_, _| {}).await?;
        let frames: Vec<_> = replay.frames(0..replay.segment_count()).collect().await;
        let changes =
            frames.into_iter().flat_map(|(_, frames)| frames.unwrap()).flat_map(|frame| frame.changes);
        Ok((replay.dated.name.clone(), changes.collect()))
    }

    /// Returns whether any point can be restored.
    async fn is_restorable(&self) -> bool {
        let Ok(catalog) = Catalog::read(&self.target, None).await else { return false };
        for point in &catalog.timeline.0 {
            let backup = Some(point.name.backup.to_string());
            if self.restore(&PointInTime { at: Some(point.at), backup, ..Default::default() }).await.is_ok() {
                return true;
            }
        }
        false
    }

    /// Keeps a week, and returns the backups that were removed.
    async fn prune(&self, cluster: &Cut) -> Result<Vec<BackupName>> {
        let catalog = Catalog::read(&self.target, None).await?;
        let week = Duration::from_millis(7 * DAY_MS);
        let plan = prune::plan(&catalog, cluster, week, Aging::Dates, &ProgressBar::hidden()).await?;
        for backup in &plan.obsolete {
            prune::remove(&self.target, backup).await?;
        }
        Ok(plan.obsolete.into_iter().map(|backup| backup.name).collect())
    }
}

fn silent() -> Printer {
    Printer::to(Box::new(std::io::sink()), Box::new(std::io::sink()))
}

#[tokio::test]
async fn a_dropped_or_doubled_change_is_named() {
    for revisions in [&[1, 3][..], &[1, 2], &[1, 2, 2, 3]] {
        let fixture = Fixture::new(1, 1).await;
        fixture.store_segments(1, &[(revisions, 3)]).await;
        assert!(fixture.problem().await.contains("a change is missing or wrong"));
    }
}

#[tokio::test]
async fn each_corrupted_and_each_missing_file_is_named() {
    let fixture = Fixture::new(1, 1).await;
    fixture.store(0, 1).await;
    for (name, good) in fixture.files().into_iter().filter(|(name, _)| name != TARGET_FILE) {
        fixture.set(&name, &good[1..]);
        assert!(fixture.problem().await.contains(&format!("{name} is corrupted")), "{name}");
        fs::remove_file(fixture.path(&name)).unwrap();
        assert!(fixture.problem().await.contains("is missing"), "{name}");
        fixture.set(&name, &good);
    }
    inspect::verify(&fixture.target, &mut silent()).await.unwrap();
}

#[tokio::test]
async fn a_backup_that_lost_its_end_is_damaged_unless_it_was_killed() {
    let fixture = Fixture::new(1, 1).await;
    let last = fixture.store(0, 1).await;
    let key = &fixture.target.key;
    for name in [last.end_file(key), last.file(key), last.backup.segment(1)] {
        fs::remove_file(fixture.path(&name)).unwrap();
        assert!(fixture.problem().await.contains("later points may be missing"));
    }
    assert_eq!(fixture.restore(&PointInTime::default()).await.unwrap().0.number, 0);
    fixture.target.write(&last.backup.marker(key), &()).await.unwrap();
    inspect::verify(&fixture.target, &mut silent()).await.unwrap();
}

#[tokio::test]
async fn files_that_can_not_be_read_in_bounded_time_and_memory_are_damage() {
    let fixture = Fixture::new(1, 1).await;
    let path = fixture.path(&fixture.store(0, 1).await.backup.segment(0));
    let replacements: [&dyn Fn(); 4] = [
        &|| fs::File::create(&path).unwrap().set_len(1 << 40).unwrap(),
        &|| std::os::unix::fs::symlink("/dev/zero", &path).unwrap(),
        &|| assert!(std::process::Command::new("mkfifo").arg(&path).status().unwrap().success()),
        &|| fs::create_dir(&path).unwrap(),
    ];
    for replace in replacements {
        fs::remove_file(&path).unwrap();
        replace();
        assert!(matches!(fixture.restore(&PointInTime::default()).await, Err(Fault::Damage(_))));
    }
}

#[tokio::test]
async fn prune_keeps_recent_and_running_backups_and_the_newest_intact_one() {
    let fixture = Fixture::new(1, 1).await;
    let running = fixture.store(40, 10).await;
    let key = &fixture.target.key;
    fs::remove_file(fixture.path(&running.end_file(key))).unwrap();
    fixture.target.write(&running.backup.marker(key), &()).await.unwrap();
    let [oldest, intact] = [fixture.store(30, 20).await.backup, fixture.store(20, 30).await.backup];
    fixture.store_segments(text::unix_ms() - 3 * DAY_MS, &[(&[40, 42], 42)]).await;
    assert_eq!(fixture.prune(&cut(99)).await.unwrap(), [oldest], "the only recent backup is damaged");
    fixture.store(2, 50).await;
    fixture.store(1, 60).await;
    assert_eq!(fixture.prune(&Cut { at_unix_ms: u64::MAX, ..cut(99) }).await.unwrap(), [intact]);

    let restored = Cut { cluster_id: "c2".into(), ancestors: vec!["c1".into()], ..cut(99) };
    assert!(fixture.prune(&restored).await.unwrap_err().to_string().contains("has backups of cluster c1"));
}

#[tokio::test]
async fn prune_leaves_what_only_looks_like_its_own() {
    let fixture = Fixture::new(1, 1).await;
    let old = fixture.store(30, 10).await.backup;
    fixture.store(1, 20).await;
    let added =
        ["000000007.data", "000000008.data/file", "000000009.data.0.partial"].map(|it| format!("{old}/{it}"));
    added.iter().for_each(|name| fixture.set(name, b"added"));
    assert_eq!(fixture.prune(&cut(99)).await.unwrap(), [old]);
    assert!(added.iter().all(|name| fixture.path(name).exists()));
    assert!(fixture.problem().await.contains("are never restored or pruned"));
}

/// Otherwise, a prune would remove the backup that is just starting.
#[tokio::test]
async fn a_backup_may_be_running_while_its_marker_is_being_written() {
    let fixture = Fixture::new(1, 1).await;
    let key = &fixture.target.key;
    let name = BackupName::new(key, &cut(0), 1, 0, 0);
    fixture.set(&names::partial(key, &name.marker(key), 1), b"torn");
    assert_eq!(fixture.prune(&cut(0)).await.unwrap(), []);
}

#[tokio::test]
async fn a_wrong_date_makes_a_backup_neither_the_newest_nor_old() {
    for wrong in [-365, 365] {
        let fixture = Fixture::new(1, 1).await;
        fixture.store(3, 10).await;
        fixture.store(wrong, 20).await;
        let last = fixture.store(1, 30).await;
        assert_eq!(fixture.restore(&PointInTime::default()).await.unwrap().0, last);
        let before = PointInTime { at: Some(text::past("2d").unwrap()), ..Default::default() };
        assert_eq!(fixture.restore(&before).await.unwrap().0.position.revisions, 11);
        assert_eq!(fixture.prune(&cut(99)).await.unwrap(), []);
    }
}

#[tokio::test]
async fn a_time_never_selects_a_later_point() {
    let fixture = Fixture::new(1, 1).await;
    let [old, new] = [fixture.store(2, 10).await, fixture.store(1, 20).await];
    let catalog = Catalog::read(&fixture.target, None).await.unwrap();
    let select =
        |at| catalog.select(&PointInTime { at: Some(at), ..Default::default() }).ok().map(|it| &it.name);
    assert_eq!(select(text::past(&catalog.timeline.0[3].time()).unwrap()), Some(&new));
    assert_eq!(select(new.at_unix_ms - 1001), Some(&old));
    assert_eq!(select(text::past("36h").unwrap()), Some(&old));
    assert_eq!(select(old.at_unix_ms - 1001), None);
    assert_eq!(text::past("1970-01-01T01:00:01.5+01:00"), Ok(1500));
    assert!(text::past("2026-01-01T00:00:00").is_err() && text::past("9999-01-01T00:00:00Z").is_err());
}

/// What someone without the key can do to a target.
#[derive(Debug, Clone)]
enum Attack {
    Delete(Index),
    Truncate(Index, Index),
    Swap(Index, Index),
    /// Replaces a file with one that is valid under the public key.
    MakePlain(Index),
    /// Adds a genuine file of a backup that was pruned, or all of them.
    Replay(Option<Index>),
    /// Adds a copy of a file under a name that differs in one character.
    AddRenamed(Index, Index, char),
    /// Adds the newer backups of another target. It has no key, the same one, or another one.
    AddTarget {
        secret: u8,
    },
}

impl Attack {
    fn any() -> impl Strategy<Value = Attack> {
        let index = any::<Index>;
        prop_oneof![
            index().prop_map(Attack::Delete),
            (index(), index()).prop_map(|(file, length)| Attack::Truncate(file, length)),
            (index(), index()).prop_map(|(a, b)| Attack::Swap(a, b)),
            index().prop_map(Attack::MakePlain),
            prop::option::of(index()).prop_map(Attack::Replay),
            (index(), index(), prop::char::range('0', '9'))
                .prop_map(|(file, at, digit)| Attack::AddRenamed(file, at, digit)),
            (0..3u8).prop_map(|secret| Attack::AddTarget { secret }),
        ]
    }

    fn only_adds(&self) -> bool {
        matches!(self, Attack::Replay(_) | Attack::AddRenamed(..) | Attack::AddTarget { .. })
    }

    /// Returns the files that it has added, unless they are genuine.
    async fn run(&self, fixture: &Fixture, pruned: &[(String, Vec<u8>)]) -> Vec<String> {
        let files: Vec<_> = fixture.files().into_iter().collect();
        let mut added = Vec::new();
        match self {
            Attack::Delete(file) => fs::remove_file(fixture.path(&file.get(&files).0)).unwrap(),
            Attack::Truncate(file, length) => {
                let (name, content) = file.get(&files);
                fixture.set(name, &content[..length.index(content.len().max(1))]);
            }
            Attack::Swap(a, b) => {
                let a = a.get(&files);
                let b = b.get(&files);
                fixture.set(&a.0, &b.1);
                fixture.set(&b.0, &a.1);
            }
            Attack::MakePlain(file) => {
                let name = &file.get(&files).0;
                let point = Point { cut: cut(0), copies: vec![0] };
                fixture.set(name, &format::pack(&Key::public(), name, &point.encode_to_vec()).unwrap());
            }
            Attack::Replay(file) => {
                let replayed = file.map_or(pruned, |file| std::slice::from_ref(file.get(pruned)));
                replayed.iter().for_each(|(name, content)| fixture.set(name, content));
            }
            Attack::AddRenamed(file, at, digit) => {
                let (mut name, content) = file.get(&files).clone();
                let at = at.index(name.len());
                name.replace_range(at..=at, &digit.to_string());
                added.push((name, content));
            }
            Attack::AddTarget { secret } => {
                // Without the key, the id is easy to copy.
                let other = Fixture::new(*secret, if *secret == 1 { 2 } else { 1 }).await;
                other.store(0, 90).await;
                added.extend(other.files());
            }
        }
        let is_free =
            |name: &str| !fixture.path(name).exists() && !fixture.path(name).parent().unwrap().is_file();
        added.retain(|(name, _)| name != TARGET_FILE && is_free(name));
        added.iter().for_each(|(name, content)| fixture.set(name, content));
        // In the place of a segment that was deleted, a file is damage to a genuine backup, and is pruned with it.
        let is_needed_segment =
            |name: &str| name.ends_with("/000000000.data") || name.ends_with("/000000001.data");
        let may_be_genuine = |name: &str| matches!(self, Attack::AddRenamed(..)) && is_needed_segment(name);
        added.into_iter().map(|(name, _)| name).filter(|name| !may_be_genuine(name)).collect()
    }
}

async fn check_attacks(attacks: &[Attack]) {
    let fixture = Fixture::new(1, 1).await;
    let first = fixture.store(40, 10).await;
    let pruned: Vec<_> = fixture.files().into_iter().filter(|(name, _)| name != TARGET_FILE).collect();
    fs::remove_dir_all(fixture.path(first.backup.as_str())).unwrap();
    let genuine =
        [first, fixture.store(30, 20).await, fixture.store(20, 30).await, fixture.store(1, 40).await];
    let mut forged = Vec::new();
    for attack in attacks {
        forged.extend(attack.run(&fixture, &pruned).await);
    }

    let restored = fixture.restore(&PointInTime::default()).await;
    if attacks.iter().all(Attack::only_adds) {
        assert_eq!(restored.as_ref().unwrap().0, genuine[3], "added files have changed the restore");
    }
    if let Ok((point, changes)) = restored {
        let last = genuine.iter().find(|it| it.backup == point.backup).expect("the backup is not genuine");
        let start = last.position.revisions as u64 - 1;
        let revisions: Vec<u64> = changes.iter().map(|change| change.mod_revision).collect();
        assert_eq!(
            revisions,
            Vec::from_iter(start..=start + point.number),
            "the records are not those of the point"
        );
    }

    let was_restorable = fixture.is_restorable().await;
    forged.retain(|name| fixture.path(name).exists());
    if fixture.prune(&cut(99)).await.is_ok() {
        assert_eq!(fixture.is_restorable().await, was_restorable, "prune has removed the last good point");
    }
    forged.iter().for_each(|name| assert!(fixture.path(name).exists(), "prune has removed {name}"));
}

mod slow {
    use super::*;

    proptest! {
        #[test]
        fn a_restore_gives_a_genuine_point_or_fails_and_prune_keeps_one(attacks in prop::collection::vec(Attack::any(), 0..8)) {
            tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(check_attacks(&attacks));
        }
    }
}

//! Tests the order of changes and points, and what happens to damaged targets. `tests/system/python/backup.py` uses real clusters.

use std::time::Duration;

use indicatif::ProgressBar;
use proptest::prelude::*;
use prost::Message as _;
use rushkv_protocol::proto::v1::{Change, CopyPosition, Cut, PartitionState, ReadChangesResponse};
use rushkv_protocol::write::effect::Record;

use super::catalog::{self, Catalog, PointName};
use super::format::{self, Frame, Point, Segment};
use super::recorder::{Output, Recorder};
use super::target::Target;
use super::{prune, verify};
use crate::terminal::text;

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
    let partitions = vec![PartitionState { revision, set_hash: hash(revision), ..Default::default() }];
    Cut { cluster_id: "c1".into(), at_unix_ms: text::unix_ms(), partitions, ..Cut::default() }
}

proptest! {
    #[test]
    fn exactly_the_changes_up_to_a_cut_come_before_its_point(steps in proptest::collection::vec(0..12u8, 200)) {
        let (mut recorder, mut sums) = (Recorder::new(&cut(1)), verify::Sums::default());
        let (mut newest, mut in_flight, mut points) = (1, None, 0);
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
                    Output::Point(point) => points += sums.check(&PointName::default(), &point).map(|()| 1).unwrap(),
                }
            }
        }
        prop_assert!(points > 0);
    }
}

/// Stores a backup with these changes, and a point at revision 3.
async fn store(target: &Target, days_ago: u64, revisions: &[u64]) -> PointName {
    let at_unix_ms = text::unix_ms() - days_ago * 86_400_000;
    let backup = catalog::new_backup(&Cut { at_unix_ms, ..cut(3) }).unwrap();
    let name = PointName { at_unix_ms, backup, segments: 1, ..PointName::default() };
    let frames = vec![Frame { changes: revisions.iter().copied().map(change).collect(), ..Frame::default() }];
    let point = Point { cut: cut(3), copies: vec![0] }.encode_to_vec();
    for (file, content) in
        [(catalog::segment(&name.backup, 0), Segment { frames }.encode_to_vec()), (name.file(), point)]
    {
        target.put(&file, format::pack(&file, &content)).await.unwrap();
    }
    name
}

fn new_target() -> (tempfile::TempDir, Target) {
    let dir = tempfile::tempdir().unwrap();
    let target = Target::open(dir.path().join("new/target").to_str().unwrap()).unwrap();
    (dir, target)
}

async fn problem(target: &Target) -> String {
    let catalog = Catalog::read(target).await.unwrap();
    verify::backup(target, &catalog.backups[0], &ProgressBar::hidden()).await.1.unwrap_err().to_string()
}

#[tokio::test]
async fn a_dropped_or_doubled_change_is_named() {
    for revisions in [&[1, 3][..], &[1, 2], &[2, 3], &[1, 2, 2, 3]] {
        let (_dir, target) = new_target();
        store(&target, 0, revisions).await;
        assert!(problem(&target).await.contains("a change is missing or wrong"));
    }
}

#[tokio::test]
async fn each_flipped_byte_and_each_missing_file_is_named() {
    let (_dir, target) = new_target();
    let name = store(&target, 0, &[1, 2, 3]).await;
    for file in [catalog::segment(&name.backup, 0), name.file()] {
        let (good, path) = (target.get(&file).await.unwrap().unwrap(), format!("{target}/{file}"));
        for at in 0..good.len() {
            let mut bad = good.to_vec();
            bad[at] ^= 1;
            std::fs::write(&path, bad).unwrap();
            assert_eq!(problem(&target).await, format!("{path} is corrupted: its checksum does not match"));
        }
        target.delete(&file).await.unwrap();
        assert!(problem(&target).await.ends_with("is missing"));
        target.put(&file, good).await.unwrap();
    }
}

#[tokio::test]
async fn prune_keeps_recent_and_running_backups_and_the_newest_intact_one() {
    let (_dir, target) = new_target();
    let plan = async |cluster: Cut| {
        let plan = prune::plan(&target, &cluster, Duration::from_hours(7 * 24), &ProgressBar::hidden()).await;
        plan.map(|plan| plan.obsolete.into_iter().map(|it| it.name).collect::<Vec<_>>())
    };
    let running = store(&target, 40, &[1, 2, 3]).await;
    target.put(&catalog::marker(&running.backup), "".into()).await.unwrap();
    target.put("photos/1.data", "".into()).await.unwrap();
    let [oldest, intact] =
        [store(&target, 30, &[1, 2, 3]).await.backup, store(&target, 20, &[1, 2, 3]).await.backup];
    store(&target, 1, &[1, 3]).await;
    assert_eq!(plan(cut(3)).await.unwrap(), [&*oldest], "the only recent backup is damaged");
    store(&target, 2, &[1, 2, 3]).await;
    store(&target, 3, &[1, 2, 3]).await;
    assert_eq!(plan(Cut { at_unix_ms: u64::MAX, ..cut(3) }).await.unwrap(), [&*intact, &oldest]);

    let other = Cut { cluster_id: "c2".into(), ..cut(3) };
    assert!(plan(other.clone()).await.unwrap_err().to_string().contains("has backups of cluster c1"));
    assert!(plan(Cut { ancestors: vec!["c1".into()], ..other }).await.is_ok());
}

#[tokio::test]
async fn a_time_never_selects_a_later_point() {
    let (_dir, target) = new_target();
    let [old, new] = [store(&target, 2, &[]).await, store(&target, 1, &[]).await];
    let catalog = Catalog::read(&target).await.unwrap();
    let select = |at| catalog.select(Some(at)).ok();
    assert_eq!(select(text::past(&new.time()).unwrap()), Some(&new));
    assert_eq!(select(new.at_unix_ms - 1), Some(&old));
    assert_eq!(select(text::past("36h").unwrap()), Some(&old));
    assert_eq!(select(old.at_unix_ms - 1), None);
    assert_eq!(text::past("1970-01-01T01:00:01.5+01:00"), Ok(1500));
    assert!(text::past("2026-01-01T00:00:00").is_err() && text::past("9999-01-01T00:00:00Z").is_err());
}

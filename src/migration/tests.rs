//! Runs steps on a directory of `tests/fixtures/formats/15`. `tests/system/python/test_migration.py` has whole clusters.

use std::process::Command;

use super::*;
use crate::storage::{FORMATS, Kind};

/// Runs `test` on the directory of a node whose cluster has version 2.
async fn with_old_directory(test: impl FnOnce(DataDir, Options) + Send + 'static) {
    let site = tempfile::tempdir().unwrap();
    let archive = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/formats/15/fjall.tar.gz");
    let mut tar = Command::new("tar");
    assert!(
        tar.args(["--no-same-owner", "-xzf", archive, "./node1"])
            .current_dir(&site)
            .status()
            .unwrap()
            .success()
    );
    let options = crate::router::tests::options(&site.path().join("node1/data"));
    let dir = DataDir::open_to_migrate(&options.data_dir, Kind::Fjall).unwrap();
    tokio::task::spawn_blocking(move || test(dir, options)).await.unwrap();
}

#[test]
fn the_steps_lead_through_all_formats() {
    let steps: Vec<[u32; 2]> = STEPS.iter().map(|step| [step.from, step.to]).collect();
    assert!(steps.iter().eq(FORMATS.windows(2)), "{steps:?}");
    for step in STEPS {
        assert_eq!(step.cluster_version.is_some(), step.from >= FORMAT_VERSION, "from {}", step.from);
    }
}

#[tokio::test]
async fn a_step_waits_for_its_cluster_version() {
    with_old_directory(|mut dir, options| {
        let to_20 = |needed| Step { from: 19, to: 20, cluster_version: Some(needed), stage: |_, _| Ok(()) };
        run_steps(&[Step { ..STEPS[0] }, to_20(3)], &mut dir, &options).unwrap();
        assert_eq!(dir.format(), 19);

        let failing = Step { stage: |_, _| Err(io::ErrorKind::StorageFull.into()), ..to_20(2) };
        run_steps(&[failing], &mut dir, &options).unwrap();
        assert_eq!(dir.format(), 19, "the node serves on the old format");

        run_steps(&[to_20(2)], &mut dir, &options).unwrap();
        assert_eq!(dir.format(), 20);
    })
    .await;
}

#[tokio::test]
async fn a_step_that_fails_leaves_the_old_format() {
    with_old_directory(|mut dir, options| {
        let stage = |source: &Source<'_>, staged: &mut Staged| {
            format15::stage(source, staged).and(Err(io::ErrorKind::StorageFull.into()))
        };
        let error = run_steps(&[Step { stage, ..STEPS[0] }], &mut dir, &options).unwrap_err();
        assert!(error.message.contains("keeps format 15"), "{error}");
        assert!(!dir.path().join("migration.rushkv").exists());
        run(&mut dir, &options).unwrap();
        assert_eq!(dir.format(), 19);
    })
    .await;
}

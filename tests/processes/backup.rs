//! Backs up and restores real nodes, to directories. `tests/system/python/test_backup.py` does the same with S3.

mod history;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use rushkv_client::{Client, Write};
use rushkv_protocol::proto::v1;
use rushkv_protocol::random::Random;
use rushkv_testkit::cluster::WAIT_MAX;
use rushkv_testkit::process::Daemon;
use rushkv_testkit::program;
use rushkv_testkit::tools::{ok, parts};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

/// A node, with the tools on its socket for administrators.
struct Site {
    node: Daemon,
    _dir: tempfile::TempDir,
}

impl Site {
    fn start() -> Site {
        Site::start_with(|node| node)
    }

    fn start_with(prepare: impl FnOnce(Daemon) -> Daemon) -> Site {
        let dir = tempfile::tempdir().unwrap();
        let mut node = prepare(Daemon::new(&dir.path().join("data"), "fjall"));
        node.start();
        let site = Site { node, _dir: dir };
        until("the node has a leader", || {
            let info = site.ctl(&["-ojson", "cluster", "info"]).stdout;
            serde_json::from_slice::<Value>(&info).is_ok_and(|it| it["partitions_healthy"] == 1)
        });
        site
    }

    fn socket(&self) -> String {
        format!("unix:{}", self.node.data_dir.join("admin.sock").display())
    }

    fn tool(&self, name: &str, words: &[&str]) -> Command {
        let mut command = Command::new(program(name));
        command.args(["-s", &self.socket()]).args(words).stdin(Stdio::null());
        if !words.iter().any(|word| word.starts_with("--timeout")) {
            command.arg("--timeout=30s");
        }
        command.env_remove("RUSHKV_URL").env_remove("RUSHKV_BACKUP_KEY_FILE");
        command
    }

    fn ctl(&self, words: &[&str]) -> Output {
        self.tool("rushkvctl", words).output().unwrap()
    }

    fn cli(&self, words: &[&str]) -> Output {
        self.tool("rushkv-cli", words).output().unwrap()
    }

    #[track_caller]
    fn json(&self, words: &[&str]) -> Value {
        serde_json::from_str(&ok(self.ctl(&[&["-ojson"], words].concat()))).unwrap()
    }

    #[track_caller]
    fn fails(&self, words: &[&str], exit: i32, text: &str) {
        let (code, _, message) = parts(self.ctl(words));
        assert!(code == exit && message.contains(text), "{words:?} exits with {code}: {message}");
    }

    fn backup_status(&self) -> String {
        let status = ok(self.ctl(&["-otable", "status"]));
        status.lines().find(|line| line.starts_with("Backup:")).unwrap().into()
    }

    fn client(&self) -> Client {
        Client::connect(&self.socket()).unwrap().with_timeout(WAIT_MAX)
    }

    /// Closes the cluster for the restore of another point, which stores some keys.
    async fn interrupt_a_restore(&self) {
        let restore = v1::Restore { id: 1, point: "another point".into(), ..Default::default() };
        let begin = v1::BeginRestoreRequest { restore: Some(restore), ..Default::default() };
        let closed = self.client().begin_restore(begin).await.unwrap().cluster.unwrap();
        let import = v1::ImportRecordsRequest {
            generation: closed.partitions[0].generation,
            position: vec![1].into(),
            changes: (0..4000)
                .map(|number| format!("left{number}"))
                .map(|key| v1::Change { key: key.into(), version: 1, ..Default::default() })
                .collect(),
            ..Default::default()
        };
        self.client().import_records(0, &import).await.unwrap();
    }

    /// Writes values of 100 KiB that can't be compressed.
    async fn fill(&self, prefix: &str, count: usize) {
        let (client, mut rng) = (self.client(), Random::new(1));
        for number in 0..count {
            let value: Vec<u8> = (0..12_800).flat_map(|_| rng.next_u64().to_le_bytes()).collect();
            client.write(Write::put(format!("{prefix}{number:03}"), value)).await.unwrap();
        }
    }
}

/// A tool that is killed when this is dropped.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[track_caller]
fn until(what: &str, holds: impl Fn() -> bool) {
    let started = Instant::now();
    while !holds() {
        assert!(started.elapsed() < WAIT_MAX + Duration::from_mins(1), "timed out until {what}");
        std::thread::sleep(Duration::from_millis(100));
    }
}

fn path(dir: &tempfile::TempDir, name: &str) -> String {
    dir.path().join(name).display().to_string()
}

fn segment(target: &str, backup: &Value, number: u32) -> PathBuf {
    Path::new(target).join(backup["backup"].as_str().unwrap()).join(format!("{number:09}.data"))
}

#[test]
fn a_secured_cluster_needs_the_key_and_ignores_forged_backups() {
    let dir = tempfile::tempdir().unwrap();
    let [target, plain, key, other_key, secret] =
        &["target", "plain", "key", "other", "secret"].map(|it| path(&dir, it));
    rushkv_protocol::secret::create(Path::new(secret)).unwrap();
    let old = Site::start_with(|node| node.with_secret(Path::new(secret)));
    old.json(&["user", "add", "boss", "--allow", "monitor,admin"]);
    let saver = old.json(&["user", "add", "saver", "--allow", "backup"]);
    ok(old.cli(&["put", "password", "hunter2"]));
    old.fails(&["backup", "create", target], 2, "there is no backup key");
    for file in [key, other_key] {
        assert!(parts(old.ctl(&["backup", "generate-key", file])).2.contains("you lose the backups"));
    }
    let mut create = Command::new(program("rushkvctl"));
    create.args(["backup", "create", target]).env("RUSHKV_BACKUP_KEY_FILE", key);
    ok(create.env("RUSHKV_URL", saver["url"].as_str().unwrap()).output().unwrap());
    let audit = ok(old.ctl(&["audit"]));
    assert!(audit.lines().any(|line| line.contains("saver") && line.contains("copy all data")), "{audit}");
    old.fails(&["backup", "verify", target], 8, "are encrypted");
    old.fails(&["backup", "verify", target, "--key-file", other_key], 8, "another key");

    // The forged backup is newer, and has one more administrator.
    old.json(&["user", "add", "mallory", "--allow", "admin"]);
    let forged = old.json(&["backup", "create", plain, "--no-key"])["backup"].as_str().unwrap().to_string();
    old.fails(&["backup", "verify", plain, "--key-file", key], 8, "without any");
    fs::rename(Path::new(plain).join(&forged), Path::new(target).join(&forged)).unwrap();
    old.fails(&["backup", "verify", target, "--key-file", key], 1, &forged);
    assert_eq!(old.json(&["backup", "prune", target, "--key-file", key, "--keep=1ms"]), Value::Array(vec![]));

    let new = Site::start_with(|node| {
        node.with_secret(Path::new(secret)).env("RUSHKV__CLUSTER__AWAIT_RESTORE", "true")
    });
    // An application must not conclude that its token was revoked.
    let mut early = Command::new(program("rushkv-cli"));
    early.args(["-s", &new.node.address(), "--timeout=500ms", "get", "password"]);
    assert_eq!(parts(early.env("RUSHKV_URL", saver["url"].as_str().unwrap()).output().unwrap()).0, 5);
    new.fails(&["restore", target], 2, "there is no backup key");
    let restored = new.json(&["restore", target, "--key-file", key]);
    assert_eq!(restored["administrators"], serde_json::json!(["boss"]));
    for (field, site) in [("old_cluster_id", &old), ("cluster_id", &new)] {
        assert_eq!(restored[field], site.json(&["cluster", "info"])["cluster_id"]);
    }
    assert_eq!(ok(new.cli(&["get", "password"])), "hunter2");

    let open = Site::start();
    let restore = ["restore", target, "--key-file", key];
    for flags in [&[][..], &["--prefix=pass"], &["--dry-run"]] {
        open.fails(&[&restore, flags].concat(), 4, "--insecure");
    }
    assert_eq!(ok(open.cli(&["scan"])), "");
    assert_eq!(open.json(&[&restore[..], &["--prefix=pass", "--insecure"]].concat())["written"], 1);
}

#[test]
fn a_drill_does_not_take_the_target_over_and_a_replacement_does() {
    let dir = tempfile::tempdir().unwrap();
    let (target, production) = (&path(&dir, "target"), Site::start());
    ok(production.cli(&["put", "owner", "production"]));
    production.json(&["backup", "create", target]);

    let copy = Site::start_with(|node| node.env("RUSHKV__CLUSTER__AWAIT_RESTORE", "true"));
    for words in [&["get", "owner"][..], &["put", "k", "v"], &["scan"]] {
        // The tool retries until its timeout, and on a slow machine, its last attempt may get no response.
        let refusal = || parts(copy.cli(&[words, &["--timeout=300ms"]].concat())).2;
        until("the cluster says why it is closed", || refusal().contains("cluster.await_restore"));
    }
    copy.json(&["restore", target]);
    ok(copy.cli(&["put", "owner", "copy"]));
    for words in [&["create"][..], &["run"], &["prune", "--keep=1ms"]] {
        copy.fails(&[&["backup"], words, &[target]].concat(), 4, "--take-over");
    }
    production.json(&["backup", "create", target]);

    let newest = copy.json(&["backup", "create", target, "--take-over"]);
    production.fails(&["backup", "create", target], 4, "has backups of cluster");
    assert_eq!(copy.json(&["backup", "show", target])["backup"], newest["backup"]);
    copy.fails(&["backup", "prune", target, "--keep=1ms"], 2, "removes 2 of 3 backups");
    assert_eq!(copy.json(&["backup", "prune", target, "--keep=1ms", "--yes"]).as_array().unwrap().len(), 2);

    // The setting acts only at the bootstrap.
    let mut copy = copy;
    copy.node.kill();
    copy.node.start();
    until("the copy serves", || copy.cli(&["get", "owner"]).stdout == b"copy");
}

#[test]
fn a_runner_refuses_a_tiny_keep_and_keeps_its_target_from_a_drill() {
    let dir = tempfile::tempdir().unwrap();
    let target = &path(&dir, "target");
    let production = Site::start();
    for keep in ["--keep=7s", "--keep=7m"] {
        production.fails(&["backup", "run", target, keep], 2, "use at least 1h");
    }
    production.json(&["backup", "create", target]);
    let mut runner = Running(production.tool("rushkvctl", &["backup", "run", target]).spawn().unwrap());
    let copy = Site::start();
    copy.json(&["restore", target]);
    until("the runner has a point", || ok(production.ctl(&["backup", "list", target])).contains("running"));
    let take_over = ["backup", "create", target, "--take-over"];
    copy.fails(&take_over, 4, "still makes backups");
    kill_process(Pid::from_child(&runner.0), Signal::TERM).unwrap();
    runner.0.wait().unwrap();
    copy.json(&take_over);
}

/// The records of the restore must not count as those of clients, for which the cluster would be opened.
#[tokio::test(flavor = "multi_thread")]
async fn a_restore_starts_again_after_a_recovery() {
    let dir = tempfile::tempdir().unwrap();
    let target = &path(&dir, "target");
    let old = Site::start();
    ok(old.cli(&["put", "saved", "v"]));
    old.json(&["backup", "create", target]);
    let mut new = Site::start();
    new.interrupt_a_restore().await;
    new.node.kill();

    let recover =
        |words: &[&str]| ok(Command::new(program("rushkv")).arg("recover").args(words).output().unwrap());
    let data = new.node.data_dir.to_str().unwrap();
    let report = path(&dir, "report");
    let plan = path(&dir, "plan");
    fs::write(&report, recover(&["inspect", data])).unwrap();
    fs::write(&plan, recover(&["plan", &report, "--rolled-back"])).unwrap();
    recover(&["apply", &plan, data, "--yes"]);
    new.node.start();
    until("the node runs", || new.ctl(&["cluster", "info"]).status.success());

    new.json(&["restore", target, "--replace"]);
    assert_eq!(ok(new.cli(&["scan", "--keys-only"])), "saved\n");
}

/// A real backup of this size would take minutes, so the size is announced by a restore that the tool then replaces.
#[tokio::test(flavor = "multi_thread")]
async fn a_restore_first_creates_the_partitions_that_its_data_needs() {
    let dir = tempfile::tempdir().unwrap();
    let (target, old) = (&path(&dir, "target"), Site::start());
    old.fill("key", 20).await;
    old.json(&["backup", "create", target]);

    for (setting, expected) in [("auto", 4), ("1", 1)] {
        let new = Site::start();
        ok(new.ctl(&["cluster", "set", &format!("partitions={setting}")]));
        let restore = v1::Restore { id: 1, point: "a large point".into(), ..Default::default() };
        let begin =
            v1::BeginRestoreRequest { restore: Some(restore), data_bytes: 9 << 30, ..Default::default() };
        let closed = new.client().begin_restore(begin).await.unwrap().cluster.unwrap();
        assert_eq!(closed.partitions.len(), expected);

        new.json(&["restore", target, "--replace"]);
        assert_eq!(ok(new.cli(&["scan"])), ok(old.cli(&["scan"])));
        for number in 0..20 {
            let key = format!("key{number:03}");
            assert!(new.client().get(key.clone()).await.unwrap().is_some(), "{key}");
            new.client().write(Write::put(key, "new")).await.unwrap();
        }
        assert_eq!(new.json(&["cluster", "info"])["partitions_healthy"], expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_can_be_replaced_by_a_salvage() {
    let dir = tempfile::tempdir().unwrap();
    let (target, old) = (&path(&dir, "target"), Site::start());
    old.fill("key", 100).await;
    let backup = old.json(&["backup", "create", target]);
    fs::remove_file(segment(target, &backup, 1)).unwrap();

    let new = Site::start();
    new.interrupt_a_restore().await;

    new.fails(&["restore", target], 4, "--replace");
    new.fails(&["restore", target, "--replace"], 1, "--salvage");
    let (exit, _, message) = parts(new.ctl(&["restore", target, "--replace", "--salvage"]));
    assert_eq!(exit, 9, "{message}");
    let keys: Vec<String> = ok(new.cli(&["scan", "--keys-only"])).lines().map(String::from).collect();
    assert!((40..100).contains(&keys.len()), "{} keys: {message}", keys.len());
    let gap = keys.iter().enumerate().position(|(number, key)| *key != format!("key{number:03}")).unwrap();
    assert!(
        message.contains(&format!("those between \"{}\" and \"{}\"", keys[gap - 1], keys[gap])),
        "{message}"
    );
    assert_eq!(keys.last().unwrap(), "key099");
    new.fails(&["restore", target, "--replace", "--salvage"], 4, "is not empty");

    ok(old.cli(&["delete", "key000"]));
    old.fails(&["restore", target, "--prefix=key", "--salvage"], 9, "may be missing");
    ok(old.cli(&["exists", "key000"]));
}

#[test]
fn only_the_target_is_private_and_not_the_parents_that_are_created_for_it() {
    use std::os::unix::fs::MetadataExt as _;
    let dir = tempfile::tempdir().unwrap();
    let mode = |name| fs::metadata(path(&dir, name)).unwrap().mode() & 0o777;
    Site::start().json(&["backup", "create", &path(&dir, "parent/target")]);
    fs::create_dir(path(&dir, "usual")).unwrap();
    assert_eq!((mode("parent"), mode("parent/target")), (mode("usual") & 0o755, 0o700));
}

#[tokio::test]
async fn a_target_whose_runner_has_stopped_is_overdue_until_it_is_forgotten() {
    let site = Site::start();
    let client = site.client();
    let cut = client.take_cut(v1::TakeCutRequest { dry_run: true }).await.unwrap();
    let now = cut.at_unix_ms;
    let earlier = cut.at_unix_ms - 600_000;
    let lease = v1::LeaseTargetRequest { target: 2, url_hash: 2, runner: "r".into(), release: false };
    client.lease_target(lease.clone()).await.unwrap();
    // The first runner has stopped, and someone has made single backups, also in its target.
    for (target, at_unix_ms, interval_ms) in
        [(1, earlier, 2000), (1, earlier + 1, 0), (2, now, 600_000), (3, now, 0)]
    {
        let point = v1::VerifiedPoint { point: "p".into(), at_unix_ms, interval_ms };
        let report = v1::ReportBackupRequest {
            cluster_id: cut.cluster_id.clone(),
            target,
            url_hash: target.into(),
            finding: Some(v1::report_backup_request::Finding::Verified(point)),
        };
        client.report_backup(report).await.unwrap();
        until("the node has applied the report", || site.json(&["status"])["backup_at"].is_string());
    }
    let health = || ok(site.ctl(&["cluster", "health"]));
    until("the target is overdue", || health().contains("rushkvctl backup forget 00000001"));
    assert_eq!(health().matches("BACKUP_OVERDUE").count(), 1);
    site.json(&["backup", "forget", "00000001"]);
    until("the target is forgotten", || !health().contains("BACKUP_OVERDUE"));
    site.fails(&["backup", "forget", "00000001"], 3, "no backup target");
    assert!(ok(site.ctl(&["audit"])).contains("backup forget 00000001"));

    client.lease_target(lease).await.unwrap();
    site.fails(&["backup", "forget", "00000002"], 4, "has the lease");
}

#[test]
fn no_backup_is_written_below_an_empty_mount_point() {
    let dir = tempfile::tempdir().unwrap();
    let (target, site) = (&path(&dir, "target"), Site::start());
    site.json(&["backup", "create", target]);
    fs::remove_dir_all(target).unwrap();
    site.fails(&["backup", "create", target], 4, "mount it again");
    assert!(!Path::new(target).exists());
    site.json(&["backup", "create", target, "--start-over"]);
}

#[test]
fn an_older_backup_does_not_silently_replace_one_that_has_lost_its_points() {
    let dir = tempfile::tempdir().unwrap();
    let (target, site) = (&path(&dir, "target"), Site::start());
    ok(site.cli(&["put", "k", "old"]));
    let older = site.json(&["backup", "create", target]);
    ok(site.cli(&["put", "k", "new"]));
    // The names of backups are precise to a second.
    std::thread::sleep(Duration::from_secs(1));
    let newer = site.json(&["backup", "create", target]);
    for file in fs::read_dir(Path::new(target).join(newer["backup"].as_str().unwrap())).unwrap() {
        let file = file.unwrap().path();
        if file.extension().is_none_or(|extension| extension != "data") {
            fs::remove_file(file).unwrap();
        }
    }

    let older = older["backup"].as_str().unwrap();
    site.fails(&["restore", target, "--prefix=k", "--overwrite"], 1, &format!("--backup {older}"));
    assert_eq!(ok(site.cli(&["get", "k"])), "new");
    let (code, _, message) = parts(site.ctl(&["restore", target, "--prefix=k", "--backup", older]));
    assert!(code == 0 && message.contains("To replace them, add --overwrite"), "{message}");
    site.fails(&["restore", target, "--prefix=", "--overwrite", "--backup", older], 2, "the prefix is empty");
    site.json(&["restore", target, "--prefix=k", "--overwrite", "--backup", older]);
    assert_eq!(ok(site.cli(&["get", "k"])), "old");
}

#[test]
fn a_cluster_without_room_or_with_keys_is_refused_before_it_is_closed() {
    let dir = tempfile::tempdir().unwrap();
    let (target, old) = (&path(&dir, "target"), Site::start());
    ok(old.cli(&["put", "k", "v"]));
    old.json(&["backup", "create", target]);
    let full = Site::start_with(|node| node.env("RUSHKV__STORAGE__DISK_RESERVE", "1000000GiB"));
    full.fails(&["restore", target], 4, "does not fit");

    // Both halves of a split have an import position.
    let split = Site::start();
    ok(split.cli(&["-commands=put a 1; put b 1"]));
    ok(split.ctl(&["cluster", "set", "partitions=2", "--yes", "--wait"]));
    for (gone, kept) in [("a", "b"), ("b", "a")] {
        ok(split.cli(&[&format!("-commands=put {kept} 1; delete {gone}")]));
        split.fails(&["restore", target], 4, "is not empty");
    }
    for site in [full, split] {
        assert!(!ok(site.ctl(&["audit"])).contains("restore"));
    }
}

mod slow {
    use super::*;

    #[test]
    fn the_status_is_verified_only_while_the_newest_point_can_be_restored() {
        let dir = tempfile::tempdir().unwrap();
        let (target, away, site) = (&path(&dir, "target"), &path(&dir, "away"), Site::start());
        let status_is = |text: &str| until(text, || site.backup_status().contains(text));
        ok(site.cli(&["put", "k", "v"]));
        let run = ["backup", "run", target, "--point-every=2s"];
        let runner = Running(site.tool("rushkvctl", &run).spawn().unwrap());
        status_is("verified");

        // The names and sizes of the files stay the same. The second point shows that the runner has seen the first.
        let first = site.json(&["backup", "show", target]);
        until("there is a second point", || {
            site.json(&["backup", "show", target])["point"] != first["point"]
        });
        let file = segment(target, &first, 0);
        fs::write(&file, vec![0; fs::read(&file).unwrap().len()]).unwrap();
        until("a new backup can be restored", || {
            site.ctl(&["restore", target, "--prefix=k", "--dry-run"]).status.success()
        });

        status_is("verified");

        // This is what a lost mount looks like.
        fs::rename(target, away).unwrap();
        fs::create_dir(target).unwrap();
        status_is("failing");
        assert_eq!(site.json(&["status"])["backup_at"], Value::Null);
        std::thread::sleep(Duration::from_secs(3));
        fs::remove_dir(target).expect("nothing was written to the mount point");
        fs::rename(away, target).unwrap();
        status_is("verified");

        drop(runner);
        fs::remove_dir_all(target).unwrap();
        site.fails(&run, 4, "mount it again");
        status_is("failing");
        site.json(&["backup", "create", target, "--start-over"]);
        assert!(site.json(&["status"])["backup_at"].is_string());
    }
}

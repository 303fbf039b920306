//! Uses the changes in a continuous backup: history, undo and a standby. `tests/system/python/test_history.py` does the same
//! under load, with three nodes and S3.

use std::collections::BTreeMap;

use super::*;

type Keys = BTreeMap<String, String>;

impl Site {
    fn spawn(&self, words: &[&str]) -> Running {
        Running(self.tool("rushkvctl", words).spawn().unwrap())
    }

    /// Starts a new full backup as soon as the last one has had a few points.
    fn run_backups(&self, target: &str) -> Running {
        self.spawn(&["backup", "run", target, "--point-every=2s", "--full-every=3s"])
    }

    fn keys(&self) -> Keys {
        let export = ok(self.cli(&["export", "-"]));
        let rows = export.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
        rows.filter_map(|row| Some((row["key"].as_str()?.into(), row["value"].as_str()?.into()))).collect()
    }

    async fn put_all(&self, keys: &Keys) {
        let puts: Vec<_> = keys.iter().map(|(key, value)| Write::put(key.clone(), value.clone())).collect();
        assert!(self.client().batch_write(&puts).await.unwrap().iter().all(Result::is_ok));
    }

    /// Returns the time of a point that has all writes so far.
    fn next_point(&self, target: &str) -> String {
        let mark = format!("mark/{}", ok(self.cli(&["incr", "marks"])).trim());
        ok(self.cli(&["put", &mark, ""]));
        let time = || {
            let rows = self.ctl(&["-ojson", "backup", "history", target, "--key", &mark]).stdout;
            let rows: Vec<Value> = serde_json::from_slice(&rows).ok()?;
            Some(rows.iter().find(|row| row["key"] == mark)?["to"].as_str()?.to_string())
        };
        until("there is a new point", || time().is_some());
        time().unwrap()
    }

    /// Returns the skipped keys, and the counts.
    #[track_caller]
    fn undo(&self, words: &[&str]) -> (Vec<String>, Value) {
        let output = ok(self.ctl(&[&["-ojson", "restore"], words].concat()));
        let mut lines: Vec<Value> = output.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        let counts = lines.pop().unwrap();
        let mut skipped: Vec<String> =
            lines.iter().map(|line| line["skipped_key"].as_str().unwrap().into()).collect();
        skipped.sort();
        (skipped, counts)
    }
}

fn numbered(prefix: &str, numbers: std::ops::Range<u32>, value: &str) -> Keys {
    numbers.map(|number| (format!("{prefix}{number:04}"), format!("{value}{number}"))).collect()
}

#[test]
fn single_backups_have_a_history_with_gaps() {
    let dir = tempfile::tempdir().unwrap();
    let (target, site) = (&path(&dir, "target"), Site::start());
    for words in [&["put", "k", "first"][..], &["put", "k", "second"], &["delete", "k"]] {
        ok(site.cli(words));
        site.json(&["backup", "create", target]);
    }
    let rows = site.json(&["backup", "history", target, "--key=k"]);
    let rows = rows.as_array().unwrap();
    let shown: Vec<_> =
        rows.iter().map(|row| (row["change"].as_str().unwrap(), row["value"].as_str())).collect();
    assert_eq!(
        shown,
        [("found", Some("first")), ("gap", None), ("found", Some("second")), ("gap", None), ("gone", None)]
    );

    let window = format!("--undo={}..", rows[0]["to"].as_str().unwrap());
    site.fails(&["restore", target, "--prefix=k", &window], 9, "have a gap from");
    site.fails(&["restore", target, "--prefix=k", &window], 9, "no backup has followed this cluster since");
    site.fails(&["restore", target, "--prefix=k", "--undo=2h..1h"], 3, "only have the changes from");
    site.fails(&["restore", target, "--prefix=k", "--undo=1m..2m"], 2, "earlier time must come first");
    site.fails(&["restore", target, "--promote"], 4, "is no standby");
}

/// Returns the files of a target with this extension, oldest first.
fn files_of(target: &str, extension: &str) -> Vec<std::path::PathBuf> {
    let backups = fs::read_dir(target).unwrap().filter_map(|entry| fs::read_dir(entry.unwrap().path()).ok());
    let paths = backups.flatten().map(|entry| entry.unwrap().path());
    let mut files: Vec<_> =
        paths.filter(|path| path.extension().is_some_and(|own| own == extension)).collect();
    files.sort_by_key(|path| path.metadata().unwrap().modified().unwrap());
    files
}

mod slow {
    use super::*;

    #[test]
    fn an_undo_passes_a_damaged_point_and_announces_the_keys_that_have_outlived_their_deadline() {
        let dir = tempfile::tempdir().unwrap();
        let target = &path(&dir, "target");
        let site = Site::start();
        ok(site.cli(&["put", "shop/price", "right"]));
        let runner = site.spawn(&["backup", "run", target, "--point-every=2s"]);
        site.next_point(target);
        ok(site.cli(&["put", "shop/offer", "today", "--ttl=8s"]));
        // The undo dates a deadline by the points, so it needs some margin.
        ok(site.cli(&["put", "timer", "", "--ttl=9s"]));
        let before = site.next_point(target);
        // On a slow machine, the offer has expired by now.
        let has_outlived = site.cli(&["put", "shop/offer", "for ever", "--if-exists"]).status.success();
        site.next_point(target);
        let damaged = files_of(target, "point").pop().unwrap();
        ok(site.cli(&["put", "shop/price", "wrong"]));
        let window = format!("--undo={before}..{}", site.next_point(target));
        until("the old deadline has passed", || !site.keys().contains_key("timer"));
        fs::write(damaged, "damaged").unwrap();

        let history = ok(site.ctl(&["backup", "history", target, "--key=shop/price"]));
        assert!(history.contains("wrong") && !history.contains("gap"), "{history}");
        let undo = ["restore", target, "--prefix=shop/", &window];
        site.fails(&undo, 2, "that point is left out");
        if has_outlived {
            site.fails(&undo, 2, "Outlived keys to remove:       1");
        }
        let (_, counts) = site.undo(&[&undo[1..], &["--yes"]].concat());
        drop(runner);
        assert_eq!((&counts["put_back"], &counts["removed"]), (&1.into(), &u8::from(has_outlived).into()));
        assert_eq!(site.keys()["shop/price"], "right");
    }

    #[tokio::test]
    async fn a_deletion_is_found_and_undone_across_backups_and_a_split() {
        let dir = tempfile::tempdir().unwrap();
        let (target, site) = (&path(&dir, "target"), Site::start());
        let mut expected = numbered("shop/orders/", 0..3000, "old");
        site.put_all(&expected).await;
        let runner = site.run_backups(target);
        let before = site.next_point(target);

        let last_writes = numbered("shop/orders/", 2990..3010, "new");
        site.put_all(&last_writes).await;
        expected.extend(last_writes);
        ok(site.ctl(&["cluster", "set", "partitions=2", "--yes"]));
        // Each way to delete counts for the audit log.
        let (client, delete) = (site.client(), |number| Write::delete(format!("shop/orders/{number:04}")));
        client.write(delete(0)).await.unwrap();
        client.txn(rushkv_client::Txn::default().then(delete(0)).then(delete(1))).await.unwrap();
        client.batch_write(&Vec::from_iter((0..1000).map(delete))).await.unwrap();
        ok(site.cli(&["delete", "--prefix", "shop/orders/", "--yes"]));
        let again = numbered("shop/orders/", 5..8, "again");
        site.put_all(&again).await;
        expected.extend(again.clone());
        until("the partition has split", || site.json(&["cluster", "info"])["partition_count"] == 2);
        until("there is a later backup", || {
            site.json(&["backup", "list", target]).as_array().unwrap().len() > 2
        });
        let after = site.next_point(target);
        ok(site.cli(&["delete", "shop/orders/0007"]));
        expected.remove("shop/orders/0007");

        // On a slow machine, a pause can separate a few deletes from the others.
        until("the audit log has the deletion", || {
            let audit = ok(site.ctl(&["audit"]));
            let counts = audit
                .lines()
                .filter_map(|line| line.split_once("delete ")?.1.split_once(" keys below shop/orders/ in"));
            (2800..=3011).contains(&counts.map(|(count, _)| count.parse::<u32>().unwrap()).sum::<u32>())
        });
        let history = site.json(&["backup", "history", target, "--prefix=shop/", "--to", &after]);
        let sum = |field: &str| {
            history.as_array().unwrap().iter().map(|row| row[field].as_u64().unwrap()).sum::<u64>()
        };
        assert_eq!((sum("puts"), sum("deletes")), (23, 3010), "{history}");
        assert!(history.as_array().unwrap().iter().all(|row| row["has_gap"] == false), "{history}");
        let values = ok(site.ctl(&["-oplain", "backup", "history", target, "--key=shop/orders/2999"]));
        let values: Vec<_> = values
            .lines()
            .map(|line| line.split('\t').collect::<Vec<_>>())
            .map(|row| (row[2], row[4]))
            .collect();
        assert_eq!(values, [("found", "old2999"), ("put", "new2999"), ("delete", "")]);

        let window = format!("--undo={before}..{after}");
        let undo = [target, "--prefix=shop/", &window, "--only=deletes", "--yes"];
        site.fails(&[&["restore"], &undo[..4]].concat(), 2, "up to 3007 keys; confirm with --yes");
        Site::start().fails(&[&["restore"], &undo[..]].concat(), 4, "the backups are of cluster");
        let orders = || site.keys().into_iter().filter(|(key, _)| key.starts_with("shop/")).collect::<Keys>();
        for (put_back, already) in [(3007, 0), (0, 3007)] {
            let (skipped, counts) = site.undo(&undo);
            assert!(skipped.iter().eq(again.keys()), "{skipped:?}");
            assert_eq!((&counts["put_back"], &counts["already"]), (&put_back.into(), &already.into()));
            assert_eq!(orders(), expected);
        }

        let before = site.next_point(target);
        site.put_all(&numbered("shop/orders/", 3005..3015, "wrong")).await;
        let window = format!("--undo={before}..{}", site.next_point(target));
        let (_, counts) = site.undo(&[target, "--prefix=shop/", &window, "--yes"]);
        assert_eq!((&counts["put_back"], &counts["removed"]), (&5.into(), &5.into()));
        assert_eq!(orders(), expected);

        // Neither a later segment that is damaged nor a reader that goes away stops an undo.
        let before = site.next_point(target);
        ok(site.cli(&["delete", "--prefix", "shop/orders/", "--yes"]));
        let window = format!("--undo={before}..{}", site.next_point(target));
        let again = numbered("shop/orders/", 0..2000, "again");
        site.put_all(&again).await;
        expected.extend(again);
        site.next_point(target);
        drop(runner);
        fs::write(files_of(target, "data").pop().unwrap(), "damaged").unwrap();
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let mut undo = site.tool("rushkvctl", &["restore", target, "--prefix=shop/", &window, "--yes"]);
        let code = undo.stdout(writer).status().unwrap().code();
        // The chain does not need that segment if it belongs to the copy of a new backup.
        assert!(matches!(code, Some(0 | 9)), "{code:?}");
        assert_eq!(orders(), expected);
    }

    #[tokio::test]
    async fn a_standby_follows_across_backups_and_a_gap_until_it_is_promoted() {
        let dir = tempfile::tempdir().unwrap();
        let (target, first) = (&path(&dir, "target"), Site::start());
        let second = Site::start_with(|node| node.env("RUSHKV__CLUSTER__AWAIT_RESTORE", "true"));
        first.put_all(&numbered("a/", 0..100, "v")).await;
        ok(first.cli(&["put", "session", "v", "--ttl=1h"]));
        let runner = first.run_backups(target);
        first.next_point(target);
        second.fails(&["restore", target, "--promote"], 4, "is no standby");
        let follow = || second.spawn(&["restore", target, "--follow"]);
        let loads = || ok(second.ctl(&["audit"])).matches(".point").count();
        let has_caught_up = || {
            let started = Instant::now();
            until("the standby has caught up", || {
                let waited = started.elapsed().as_secs();
                let health = parts(second.ctl(&["cluster", "health"])).1;
                let lag =
                    health.split_once("the standby is ").and_then(|(_, rest)| rest.split_once(" s behind"));
                lag.is_some_and(|(seconds, _)| seconds.parse::<u64>().unwrap() < waited)
            });
        };

        let mut followers = [follow(), follow()];
        for round in 0..3 {
            first.put_all(&numbered("b/", round * 50..round * 50 + 100, &format!("round {round}: "))).await;
            ok(first.cli(&["delete", "--prefix", &format!("a/00{round}"), "--yes"]));
            has_caught_up();
            followers[0] = follow();
        }
        assert_eq!(loads(), 1, "it has crossed to the later backups without loading them");
        second.fails(&["restore", target], 4, "add --promote");
        let foreign = &path(&dir, "foreign");
        Site::start().json(&["backup", "create", foreign]);
        for flag in ["--follow", "--promote"] {
            second.fails(&["restore", foreign, flag], 4, "check the URL");
        }

        drop(runner);
        ok(first.cli(&["delete", "--prefix", "a/009", "--yes"]));
        // A revision that is ahead of the clock at which the standby began.
        let mut first = first;
        first.node.stop();
        first.node.start();
        let revision = first.client().write(Write::put("fence", "")).await.unwrap().revision;
        first.json(&["backup", "create", target]);
        let expected = first.keys();
        drop(first);

        second.json(&["restore", target, "--promote"]);
        assert_eq!(second.keys(), expected);
        let client = second.client();
        assert!(client.write(Write::put("fence", "")).await.unwrap().revision > revision);
        let ttl = client.get("session").await.unwrap().unwrap().ttl.unwrap();
        assert!(ttl < Duration::from_hours(1) && ttl > Duration::from_mins(30), "{ttl:?}");
        assert!(second.ctl(&["restore", target, "--follow"]).status.success());
        assert_eq!(second.keys(), expected);
    }

    #[tokio::test]
    async fn a_team_sees_only_its_own_share_and_scans_count_as_work() {
        let dir = tempfile::tempdir().unwrap();
        let secret = dir.path().join("secret");
        rushkv_protocol::secret::create(&secret).unwrap();
        let site = Site::start_with(|node| node.with_secret(&secret));
        let [shop, payroll] = ["shop", "payroll"].map(|team| {
            ok(site.ctl(&["quota", "set", &format!("{team}/*"), "1MiB"]));
            let user = site.json(&["user", "add", team, "--allow", &format!("read,write {team}/*")]);
            Client::connect(user["url"].as_str().unwrap()).unwrap().with_timeout(WAIT_MAX)
        });
        ok(site.ctl(&["quota", "set", "*", "1GiB"]));
        let quotas = shop.quotas().await.unwrap();
        assert!(quotas.iter().map(|quota| &quota.prefix).eq(["", "shop/"]), "{quotas:?}");

        site.put_all(&numbered("shop/", 0..2000, "v")).await;
        let deadline = Instant::now() + WAIT_MAX;
        loop {
            shop.count(rushkv_client::Keys::prefix("shop/")).await.unwrap();
            for _ in 0..3 {
                payroll.get("payroll/k").await.unwrap();
            }
            let (all, own) = (site.client().top().await.unwrap(), shop.top().await.unwrap());
            assert!(!format!("{own:?}").contains("payroll") && own.partitions.is_empty(), "{own:?}");
            let teams = all.users.iter().map(|row| &row.user).filter(|user| !user.starts_with("uid-"));
            let has_prefix = |row: &v1::KeyLoad| row.is_prefix && row.key() == b"shop/";
            if teams.eq(["shop", "payroll"]) && own.keys.iter().any(has_prefix) {
                break;
            }
            assert!(Instant::now() < deadline, "{all:?}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
}

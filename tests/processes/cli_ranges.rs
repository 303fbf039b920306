//! Tests the commands of rushkv-cli for many keys at once, against a real node.

use rushkv_testkit::tools::{Node, cli, ok, parts};

fn start_with_keys() -> Node {
    let node = Node::start();
    let puts = ["app/color", "app/prod/a", "app/prod/db/host", "app/test/a", "apple", "user:1"]
        .map(|key| format!("put {key} v"));
    ok(cli(&node, &["--commands", &puts.join(";")]));
    node
}

#[test]
fn count_ls_and_du_show_what_is_there() {
    let node = start_with_keys();
    let run = |line: &str| ok(cli(&node, &Vec::from_iter(line.split(' '))));
    assert_eq!([run("count"), run("count app/"), run("count --start apple")], ["6\n", "4\n", "2\n"]);
    assert_eq!(run("count user: -o json"), "{\"data_bytes\":7,\"key_count\":1}\n");
    assert_eq!(run("ls"), "app/\napple\nuser:1\n");
    assert_eq!(run("ls app/"), "app/color\napp/prod/\napp/test/\n");
    assert_eq!(run("ls u --separator : -o json"), "{\"prefix\":\"user:\"}\n");
    assert_eq!(run("du"), "4\t49\tapp/\n6\t62\t\n");
    assert_eq!(run("du app/ -d 2"), "2\t28\tapp/prod/\n1\t17\tapp/prod/db/\n1\t11\tapp/test/\n4\t49\tapp/\n");
    assert_eq!(run("du app/ -d 0 -o json"), "{\"data_bytes\":49,\"key_count\":4,\"prefix\":\"app/\"}\n");
    assert!(parts(cli(&node, &["count", "app/*"])).2.contains("no pattern"));

    // Both the prefix and the level have more keys than one read of ls.
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("keys.jsonl");
    std::fs::write(
        &file,
        String::from_iter((100..400).map(|key| format!("{{\"key\":\"{key}\",\"value\":\"\"}}\n"))),
    )
    .unwrap();
    run(&format!("import {} --into app/many/", file.display()));
    assert_eq!(run("ls app/"), "app/color\napp/many/\napp/prod/\napp/test/\n");
    assert!(run("ls app/many/").lines().eq((100..400).map(|key| format!("app/many/{key}"))));
}

#[test]
fn a_copy_overwrites_nothing_unless_it_is_forced() {
    let node = start_with_keys();
    ok(cli(&node, &["--commands", "put app/prod/a new; touch app/prod/a 1h"]));
    let (exit, _, err) = parts(cli(&node, &["copy", "app/prod/", "app/test/"]));
    assert!(exit == 4 && err.contains("such as app/test/a") && err.contains("--force"), "{err}");
    assert_eq!(ok(cli(&node, &["copy", "app/prod/", "app/test/", "--force"])), "2 keys copied\n");
    assert_eq!(ok(cli(&node, &["scan", "app/test/"])), "app/test/a\tnew\napp/test/db/host\tv\n");
    assert_ne!(ok(cli(&node, &["ttl", "app/test/a"])), "none\n");

    assert_eq!(
        ok(cli(&node, &["copy", "app/", "app/old/"])),
        "5 keys copied\n",
        "it does not copy its own copies"
    );
    let (exit, _, err) = parts(cli(&node, &["copy", "app", &"x".repeat(4090)]));
    assert!(exit == 2 && err.contains("nothing was copied"), "{err}");
    for (from, to) in [("app/", "x"), ("app", "x/"), ("app/", "x/*")] {
        assert_eq!(parts(cli(&node, &["copy", from, to])).0, 2, "{from} {to}");
    }
    assert_eq!(ok(cli(&node, &["count", "x"])), "0\n");
}

#[test]
fn a_copy_keeps_a_key_that_is_created_meanwhile() {
    let node = Node::start();
    let puts = Vec::from_iter((100..300).map(|key| format!("put from/{key} copied")));
    ok(cli(&node, &["--commands", &puts.join(";")]));
    std::thread::scope(|threads| {
        let copying =
            threads.spawn(|| cli(&node, &["copy", "from/", "to/", "--batch-keys=1", "--in-flight=1"]));
        while !copying.is_finished() && parts(cli(&node, &["get", "to/100"])).0 != 0 {}
        let is_first = parts(cli(&node, &["put", "to/299", "theirs", "--if-absent"])).0 == 0;
        let (exit, _, err) = parts(copying.join().unwrap());
        // On a busy machine, the copy can reach the key first.
        let expected = if is_first { (4, "theirs") } else { (0, "copied") };
        assert_eq!((exit, ok(cli(&node, &["get", "to/299"])).as_str()), expected, "{err}");
        assert_eq!(err.contains("to/299 was created during the copy"), is_first, "{err}");
    });
}

#[test]
fn deleting_a_prefix_needs_confirmation() {
    let node = start_with_keys();
    for words in [&["delete", "--prefix", "app/"][..], &["-batch", "-commands=delete --prefix app/"]] {
        let (exit, _, err) = parts(cli(&node, words));
        assert!(exit == 2 && err.contains("4 keys with prefix app/; confirm with --yes"), "{err}");
    }
    let from_unset_variable = parts(cli(&node, &["delete", "--prefix", "", "--yes"]));
    assert_eq!(from_unset_variable.0, 2);
    assert_eq!(parts(cli(&node, &["delete", "--prefix", "app/", "--resume", "AAAA"])).0, 2);
    assert_eq!(ok(cli(&node, &["delete", "--prefix", "app/", "--yes"])), "4 keys deleted\n");
    assert_eq!(
        ok(cli(&node, &["delete", "--prefix", "app/", "-o=json"])),
        "{\"complete\":true,\"deleted\":0}\n"
    );
    assert_eq!(ok(cli(&node, &["ls"])), "apple\nuser:1\n");
}

#[tokio::test]
async fn a_resumed_deletion_keeps_and_reports_newer_keys() {
    use base64::Engine as _;
    let node = start_with_keys();
    let client = rushkv_client::Client::connect(&node.server).unwrap();
    let deletion = client.begin_deletion(rushkv_client::Keys::prefix("app/")).await.unwrap();
    let token = base64::engine::general_purpose::URL_SAFE_NO_PAD.encode(deletion.token());
    client.put("app/color", "new").await.unwrap();
    let (exit, out, err) = parts(cli(&node, &["delete", "--prefix", "app/", "--resume", &token]));
    assert_eq!((exit, out.as_str()), (4, "3 keys deleted\n"), "{err}");
    assert!(err.contains("1 key not deleted because of concurrent writes"), "{err}");
}

//! Tests the rushkvctl commands against an in-memory server.

use std::time::{Duration, Instant};

use clap::CommandFactory as _;

use super::args::Args;
use crate::terminal::testing::{ToolOutput, run_program};
use rushkv_client::cluster_url::ClusterUrl;
use rushkv_client::secret;
use rushkv_client::secret::Authority;
use rushkv_client::testing::{Fake, refusing};

async fn ctl(fake: &Fake, words: &[&str]) -> ToolOutput {
    run_program(super::run, &fake.address, words).await
}

#[test]
fn help_matches_the_snapshots() {
    Args::command().debug_assert();
    for (name, words) in [
        ("help", &["rushkvctl", "--help"][..]),
        ("help_short", &["rushkvctl", "-h"]),
        ("help_partition", &["rushkvctl", "partition", "--help"]),
        ("help_node_compact", &["rushkvctl", "node", "compact", "--help"]),
    ] {
        let error = Args::command().term_width(100).try_get_matches_from(words).unwrap_err();
        insta::assert_snapshot!(name, error.to_string());
    }
}

#[tokio::test]
async fn commands_support_all_formats() {
    let fake = Fake::start().await;
    for (name, words) in [
        ("cluster_info", &["cluster", "info"][..]),
        ("cluster_health", &["cluster", "health"]),
        ("node_list", &["node", "list"]),
        ("partition_list", &["partition", "list"]),
        ("partition_show", &["partition", "show", "user:1"]),
    ] {
        for format in ["table", "plain", "json"] {
            let output = ctl(&fake, &[words, &["-o", format]].concat()).await;
            assert_eq!((output.exit, output.err.as_str()), (0, ""), "{words:?}");
            insta::assert_snapshot!(format!("{name}_{format}"), output.text());
        }
    }
}

/// Clients keep their tokens when the cluster secret or the nodes are replaced, but need a new URL.
#[tokio::test]
async fn the_cluster_info_contains_the_url_for_clients() {
    let fake = Fake::start().await;
    let url = format!("rushkv://db1:8080/?ca={}", "0a".repeat(32));
    *fake.state.cluster_url.lock().unwrap() = url.clone();
    let output = ctl(&fake, &["cluster", "info", "-o", "plain"]).await;
    assert!(output.text().contains(&format!("\nurl\t{url}\n")), "{output:?}");
}

#[tokio::test]
async fn join_supports_all_formats() {
    let fake = Fake::start().await;
    for (name, address) in [("join", "db2:8080"), ("join_alone", "alone:8080")] {
        for format in ["table", "plain", "json"] {
            let output = ctl(&fake, &["cluster", "join", address, "-o", format]).await;
            assert_eq!((output.exit, output.err.as_str()), (0, ""), "{address}");
            insta::assert_snapshot!(format!("{name}_{format}"), output.text());
        }
    }
    assert_eq!(fake.count("join"), 6);
}

/// The server may still be starting. Other commands fail within a second.
#[tokio::test]
async fn join_retries_until_the_timeout_if_no_server_can_be_reached() {
    let started = Instant::now();
    let words = ["--timeout=2s", "cluster", "join", "db2:8080"];
    let output = run_program(super::run, &refusing(), &words).await;
    assert!(output.exit != 0 && output.err.contains("Connection refused"), "{output:?}");
    assert!(started.elapsed() >= Duration::from_secs(1), "{:?}", started.elapsed());
}

#[tokio::test]
async fn compact_supports_all_formats() {
    let fake = Fake::start().await;
    fake.set_node_count(3);
    for format in ["table", "plain", "json"] {
        let output = ctl(&fake, &["node", "compact", "node2", "-o", format]).await;
        assert_eq!((output.exit, output.err.as_str()), (0, ""));
        insta::assert_snapshot!(format!("compact_{format}"), output.text());
    }
    let output = ctl(&fake, &["node", "compact", "other"]).await;
    assert!(output.exit == 3 && output.err.contains("has no node \"other\""), "{output:?}");
}

#[tokio::test]
async fn a_node_that_is_down_can_be_replaced() {
    let fake = Fake::start().await;
    fake.set_node_count(4);
    let output = ctl(&fake, &["node", "replace", "node2", "-o", "json"]).await;
    assert_eq!(
        (output.exit, output.text().as_str()),
        (0, "{\"node\":\"node2\",\"replacing\":true}\n"),
        "{output:?}"
    );
    let output = ctl(&fake, &["node", "list", "-o", "plain"]).await;
    assert!(output.text().lines().any(|line| line.contains("node2") && line.contains("away")), "{output:?}");
    let output = ctl(&fake, &["node", "replace", "other"]).await;
    assert!(output.exit == 3 && output.err.contains("has no node \"other\""), "{output:?}");
}

#[tokio::test]
async fn a_node_is_drained_until_this_is_undone() {
    let fake = Fake::start().await;
    fake.set_node_count(3);
    for (command, expected) in [
        ("drain", "{\"changed\":true,\"drained\":true,\"leads\":0,\"node\":\"node2\"}\n"),
        ("drain", "{\"changed\":false,\"drained\":true,\"leads\":0,\"node\":\"node2\"}\n"),
        ("undrain", "{\"changed\":true,\"drained\":false,\"node\":\"node2\"}\n"),
        ("undrain", "{\"changed\":false,\"drained\":false,\"node\":\"node2\"}\n"),
    ] {
        let output = ctl(&fake, &["node", command, "node2", "-o", "json"]).await;
        assert_eq!((output.exit, output.text().as_str()), (0, expected), "{output:?}");
        let output = ctl(&fake, &["node", "list"]).await;
        assert_eq!(output.text().contains("drained"), command == "drain", "{output:?}");
    }
    let output = ctl(&fake, &["node", "drain"]).await;
    assert!(output.exit == 2 && output.err.contains("missing node name"), "{output:?}");
}

#[tokio::test]
async fn a_drain_warns_if_the_node_must_keep_running() {
    let fake = Fake::start().await;
    let output = ctl(&fake, &["node", "drain", "node1"]).await;
    let warning = "warning: node1 must keep running: no majority would remain in partition 0, 1\n";
    assert!(output.err.contains(warning), "{output:?}");
    fake.set_node_count(3);
    let output = ctl(&fake, &["node", "drain", "node2"]).await;
    assert_eq!((output.exit, output.err.as_str()), (0, ""), "{output:?}");
}

#[tokio::test]
async fn settings_can_change() {
    let fake = Fake::start().await;
    fake.set_node_count(5);
    for (words, expected) in [
        (&["cluster", "settings"][..], "replicas\t3\n"),
        (&["cluster", "set", "replicas=5"], "replicas is now 5\n"),
        (&["cluster", "set", "replicas=3", "--yes"], "replicas is now 3\n"),
    ] {
        let output = ctl(&fake, &[words, &["-o", "plain"]].concat()).await;
        assert_eq!((output.exit, output.text().as_str()), (0, expected), "{output:?}");
    }
    let output = ctl(&fake, &["cluster", "set", "replicas=1"]).await;
    let why =
        "with replicas=1, the cluster tolerates the failure of 0 instead of 1 nodes; confirm with --yes";
    assert!(output.exit == 2 && output.err.contains(why), "{output:?}");
    let output = ctl(&fake, &["cluster", "set", "replicas"]).await;
    assert!(output.exit == 2 && output.err.contains("expected NAME=VALUE"), "{output:?}");
}

#[tokio::test]
async fn a_change_is_planned_and_then_applied() {
    let fake = Fake::start().await;
    let output = ctl(&fake, &["plan", "leave", "node1", "-o", "plain"]).await;
    let expected = "plan\tleave/node1/3f2a91c0\npartitions\t1\nbytes\t1073741824\nseconds\t90\n\
                    tolerated_before\t1\ntolerated_during\t1\ntolerated_after\t1\n\
                    move\t0\tnode1\tnode2\t1073741824\n";
    assert_eq!((output.exit, output.text().as_str()), (0, expected), "{output:?}");
    assert!(output.err.contains("rushkvctl apply leave/node1/3f2a91c0"), "{output:?}");
    assert_eq!(fake.count("apply_plan"), 0);
    let output = ctl(&fake, &["apply", "leave/node1/3f2a91c0", "-o", "json"]).await;
    let expected = "{\"applied\":true,\"plan\":\"leave/node1/3f2a91c0\"}\n";
    assert_eq!((output.exit, output.text().as_str()), (0, expected), "{output:?}");
    let replace = &["replace", "node1", "db2:8080"];
    for words in [&["set", "weight", "node1=2"][..], &["join", "db2:8080"], &["rebalance"], replace] {
        let output = ctl(&fake, &[&["plan", "--now"][..], words].concat()).await;
        let id = format!("plan\t{}/3f2a91c0\n", words.join("/"));
        assert!(output.exit == 0 && output.text().starts_with(&id), "{output:?}");
    }
    assert_eq!(fake.count("apply_plan"), 5);
}

#[tokio::test]
async fn impossible_changes_are_explained_and_not_made() {
    let fake = Fake::start().await;
    let output = ctl(&fake, &["plan", "leave", "other", "--now", "-o", "table"]).await;
    let why = "This change is impossible:\n- the cluster has no node \"other\"\n";
    assert!(output.exit == 4 && output.text() == why, "{output:?}");
    let output = ctl(&fake, &["plan", "set", "replicas=1", "--now"]).await;
    let why = "the failure of 0 instead of 1 nodes; confirm with rushkvctl apply set/replicas=1/3f2a91c0";
    assert!(output.exit == 2 && output.err.contains(why), "{output:?}");
    let output = ctl(&fake, &["plan", "leave", "last", "--now"]).await;
    assert!(output.exit == 2 && output.err.contains("fewer copies of some partitions"), "{output:?}");
    assert_eq!(fake.count("apply_plan"), 0);
}

#[tokio::test]
async fn moves_can_be_paused_and_cancelled() {
    let fake = Fake::start().await;
    let output = ctl(&fake, &["cancel"]).await;
    assert!(output.exit == 4 && output.err.contains("no change can be cancelled"), "{output:?}");
    assert_eq!(ctl(&fake, &["apply", "rebalance/3f2a91c0"]).await.exit, 0);
    assert_eq!(ctl(&fake, &["pause"]).await.exit, 0);
    let output = ctl(&fake, &["moves", "-o", "plain"]).await;
    let expected = "0\tnode1\tnode2\tcopying\t268435456\t1073741824\t67108864\t12\t\n";
    assert_eq!(output.text(), expected, "{output:?}");
    assert!(output.err.contains("rushkvctl resume"), "{output:?}");
    assert_eq!(ctl(&fake, &["resume", "-o", "json"]).await.text(), "{\"paused\":false}\n");
    assert_eq!(ctl(&fake, &["cancel", "-o", "json"]).await.text(), "{\"cancelled\":true}\n");
    assert_eq!(ctl(&fake, &["moves", "-o", "table"]).await.text(), "no replicas are moving\n");
}

#[tokio::test]
async fn the_progress_ends_when_all_replicas_have_moved() {
    let fake = Fake::start().await;
    assert_eq!(ctl(&fake, &["apply", "rebalance/3f2a91c0"]).await.exit, 0);
    let finish = async {
        while fake.count("list_moves") < 2 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        fake.state.moves.lock().unwrap().moves.clear();
    };
    let words = ["moves", "--watch", "-o", "plain"];
    let (output, ()) = tokio::join!(ctl(&fake, &words), finish);
    assert_eq!((output.exit, output.text().as_str()), (0, "all replicas have moved\n"), "{output:?}");
    assert_eq!(output.err, "");
}

#[tokio::test]
async fn upgrade_check_lists_the_nodes_that_must_keep_running() {
    let fake = Fake::start().await;
    let output = ctl(&fake, &["cluster", "upgrade-check"]).await;
    assert!(output.exit == 5 && output.text().contains("node1 must keep running"), "{output:?}");
}

#[tokio::test]
async fn health_for_restart_reports_whether_a_node_may_go_down() {
    let fake = Fake::start().await;
    // node1 has the only replica of each partition.
    fake.set_node_count(3);
    let output = ctl(&fake, &["cluster", "health", "--for-restart", "node1"]).await;
    let expected = "node1 must keep running: no majority would remain in partition 0, 1\n";
    assert_eq!((output.exit, output.text().as_str()), (5, expected), "{output:?}");
    let output = ctl(&fake, &["cluster", "health", "--for-restart", "node2", "-o", "json"]).await;
    let expected = "{\"blockers\":[],\"may_restart\":true,\"node\":\"node2\"}\n";
    assert_eq!((output.exit, output.text().as_str()), (0, expected), "{output:?}");
    let output = ctl(&fake, &["cluster", "health", "--for-restart", "other"]).await;
    assert!(output.exit == 3 && output.err.contains("has no node \"other\""), "{output:?}");
}

#[tokio::test]
async fn leave_needs_confirmation_if_fewer_failures_are_tolerated() {
    let fake = Fake::start().await;
    for format in ["table", "plain", "json"] {
        fake.set_node_count(3);
        let words = ["cluster", "leave", "node3", "-o", format];
        let refused = ctl(&fake, &words).await;
        assert_eq!((refused.exit, refused.text().as_str()), (2, ""), "{refused:?}");
        let why = "with 2 nodes, the cluster tolerates the failure of 0 instead of 1; confirm with --yes";
        assert!(refused.err.contains(why), "{refused:?}");
        let output = ctl(&fake, &[&words[..], &["--yes"]].concat()).await;
        assert_eq!((output.exit, output.err.as_str()), (0, ""));
        insta::assert_snapshot!(format!("leave_{format}"), output.text());
        // The node is already leaving, so the same command needs no confirmation.
        let again = ctl(&fake, &words).await;
        assert_eq!((again.exit, again.text()), (0, output.text()), "{again:?}");
    }
    assert_eq!(fake.count("leave"), 6, "a refused command sends no request");
}

#[tokio::test]
async fn leave_can_be_cancelled() {
    let fake = Fake::start().await;
    fake.set_node_count(4);
    assert_eq!(ctl(&fake, &["cluster", "leave", "node4"]).await.exit, 0);
    let output = ctl(&fake, &["cluster", "leave", "node4", "--cancel", "-o", "json"]).await;
    assert_eq!(
        (output.exit, output.text().as_str()),
        (0, "{\"leaving\":false,\"node\":\"node4\"}\n"),
        "{output:?}"
    );
    let output = ctl(&fake, &["node", "list"]).await;
    assert!(!output.text().contains("leaving"), "{output:?}");
}

#[tokio::test]
async fn leave_needs_no_confirmation_if_as_many_failures_are_tolerated() {
    let fake = Fake::start().await;
    fake.set_node_count(4);
    let output = ctl(&fake, &["cluster", "leave", "node4", "-o", "json"]).await;
    let expected = "{\"leaving\":true,\"node\":\"node4\",\"tolerated_failures\":1}\n";
    assert_eq!((output.exit, output.text().as_str()), (0, expected), "{output:?}");
    // node4 is leaving and no longer counts.
    let output = ctl(&fake, &["cluster", "leave", "node3"]).await;
    assert!(output.exit == 2 && output.err.contains("with 2 nodes"), "{output:?}");
    let output = ctl(&fake, &["cluster", "leave", "other"]).await;
    assert!(output.exit != 0 && output.err.contains("has no node \"other\""), "{output:?}");
}

#[tokio::test]
async fn health_reports_problems_and_exits_with_5() {
    let fake = Fake::start().await;
    fake.put("sick", "");
    for format in ["table", "plain", "json"] {
        let output = ctl(&fake, &["cluster", "health", "-o", format]).await;
        assert_eq!(output.exit, 5);
        insta::assert_snapshot!(format!("sick_{format}"), output.text());
    }
    let output = run_program(super::run, &refusing(), &["--timeout=2s", "cluster", "health"]).await;
    assert_eq!(output.exit, 5);
    assert!(output.out.is_empty() && output.err.contains("Connection refused"), "{output:?}");
}

#[tokio::test]
async fn a_secret_is_created_once_and_determines_the_ca() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("cluster.secret");
    let path = file.to_str().unwrap();
    // These commands need no server.
    let run = |command: &'static str, format: &'static str| async move {
        run_program(super::run, "no:port:here", &["secret", command, path, "-o", format]).await
    };
    let output = run("ca", "plain").await;
    assert!(output.exit == 1 && output.err.contains("rushkvctl secret generate creates it"), "{output:?}");
    let output = run("generate", "plain").await;
    let expected = format!("created {path}; copy it to every node, and to no other machine\n");
    assert_eq!((output.exit, output.text()), (0, expected), "{output:?}");
    let output = run("generate", "plain").await;
    assert!(output.exit == 1 && output.err.contains("use this file, or choose another name"), "{output:?}");

    let authority = Authority::new(&secret::read(&file).unwrap().unwrap()[0]);
    let output = run("ca", "plain").await;
    assert_eq!((output.exit, output.text()), (0, authority.pem()), "{output:?}");
    let json: serde_json::Value = serde_json::from_slice(&run("ca", "json").await.out).unwrap();
    assert_eq!(json["certificate"], authority.pem());
    let url = format!("rushkv://db1/?ca={}", json["key_hash"].as_str().unwrap());
    assert_eq!(url.parse::<ClusterUrl>().unwrap().ca_hash, Some(authority.key_hash()));
}

#[tokio::test]
async fn invalid_command_lines_are_rejected() {
    let fake = Fake::start().await;
    for words in
        [&[][..], &["cluster"], &["node", "join"], &["partition", "show"], &["partition", "show", ""]]
    {
        let output = ctl(&fake, words).await;
        assert_eq!(output.exit, 2, "{words:?}: {output:?}");
        assert!(!output.err.is_empty());
    }
    let output = ctl(&fake, &["--version"]).await;
    assert_eq!(output.text(), concat!("rushkvctl ", env!("CARGO_PKG_VERSION"), "\n"));
    for kind in ["man", "bash", "zsh", "fish"] {
        let output = ctl(&fake, &["--generate", kind]).await;
        assert!(output.exit == 0 && output.text().contains("rushkvctl"), "{kind}");
    }
    assert!(ctl(&fake, &["-generate=man"]).await.text().contains("COMMAND: PARTITION SHOW"));
}

#[test]
fn partition_numbers_may_start_with_p() {
    let parsed =
        |word| Args::command().try_get_matches_from(["rushkvctl", "partition", "check", word]).map(drop);
    assert!(parsed("1").is_ok() && parsed("p1").is_ok());
    for word in ["x", "pp1", "p", "-1"] {
        assert!(parsed(word).is_err(), "{word}");
    }
    let error = parsed("one").unwrap_err().to_string();
    assert!(error.contains("expected a partition number"), "{error}");
}

//! Tests the rushkvctl commands against an in-memory server.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use clap::CommandFactory as _;

use super::args::Args;
use crate::terminal::testing::{ToolOutput, run_program};
use rushkv_client::error::{Error, Reason};
use rushkv_fake::{Act, Fake, refusing};
use rushkv_protocol::cluster_url::ClusterUrl;
use rushkv_protocol::error::to_status;
use rushkv_protocol::secret;
use rushkv_protocol::secret::Authority;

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
        ("cluster_settings", &["cluster", "settings"]),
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
    *fake.state.cluster_url.lock() = url.clone();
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
    assert_eq!(fake.count("apply_plan"), 6);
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
async fn waiting_for_a_join_fails_if_the_node_stops_before_it_is_admitted() {
    let is_approved = AtomicBool::new(false);
    let fake = Fake::with(Box::new(move |call, _| {
        is_approved.fetch_or(call == "apply_plan", Ordering::Relaxed);
        match call == "plan_change" && is_approved.load(Ordering::Relaxed) {
            true => Act::Fail(to_status(&Error::new(Reason::Unavailable, "no node responds at alone:8080"))),
            false => Act::Work,
        }
    }))
    .await;
    let output = ctl(&fake, &["--timeout=1s", "cluster", "join", "alone:8080", "--wait"]).await;
    assert_eq!(output.exit, Reason::Unavailable.row().exit, "{output:?}");
    for part in ["node2 was approved, but has not joined", "no node responds at alone:8080", "start it again"]
    {
        assert!(output.err.contains(part), "{output:?}");
    }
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
async fn a_dry_run_prints_a_plan_that_can_be_carried_out() {
    let fake = Fake::start().await;
    let output = ctl(&fake, &["cluster", "leave", "node1", "--dry-run", "-o", "plain"]).await;
    let expected = "plan\tleave/node1/3f2a91c0\npartitions\t1\ntotal_bytes\t1073741824\nduration_ms\t90000\n\
                    tolerated_before\t1\ntolerated_during\t1\ntolerated_after\t1\n\
                    move\t0\tnode1\tnode2\t1073741824\n";
    assert_eq!((output.exit, output.text().as_str()), (0, expected), "{output:?}");
    assert!(output.err.contains("--plan leave/node1/3f2a91c0"), "{output:?}");
    let output = ctl(&fake, &["cluster", "leave", "node2", "--plan", "leave/node1/3f2a91c0"]).await;
    assert!(output.exit == 2 && output.err.contains("not a plan for this command"), "{output:?}");
    assert_eq!(fake.count("apply_plan"), 0);
    let output = ctl(&fake, &["leave", "node1", "--plan", "leave/node1/3f2a91c0", "-o", "json"]).await;
    insta::assert_snapshot!("leave_json", output.text());
    assert_eq!((output.exit, fake.count("apply_plan")), (0, 1), "{output:?}");
}

#[tokio::test]
async fn every_change_prints_its_plan_and_carries_it_out() {
    let fake = Fake::start().await;
    for change in [
        "cluster set weight node1=2",
        "cluster rebalance",
        "node replace node1 db2:8080",
        "cluster leave node1",
    ] {
        let words: Vec<&str> = change.split(' ').collect();
        let output = ctl(&fake, &words).await;
        let id = format!("plan\t{}/3f2a91c0\n", words[1..].join("/"));
        assert!(output.exit == 0 && output.text().starts_with(&id), "{output:?}");
    }
    assert_eq!(fake.count("apply_plan"), 4);
}

#[tokio::test]
async fn impossible_and_unconfirmed_changes_are_not_made() {
    let fake = Fake::start().await;
    let output = ctl(&fake, &["leave", "other", "--dry-run", "-o", "table"]).await;
    let why = "This change is impossible:\n- the cluster has no node \"other\"\n";
    assert!(output.exit == 4 && output.text() == why, "{output:?}");
    assert_eq!(ctl(&fake, &["leave", "other", "--yes"]).await.exit, 4);
    let output = ctl(&fake, &["cluster", "set", "replicas=1"]).await;
    assert!(output.exit == 2 && output.err.contains("fewer failures; confirm with --yes"), "{output:?}");
    assert_eq!(fake.count("apply_plan"), 0);
    assert_eq!(ctl(&fake, &["cluster", "set", "replicas=1", "--yes"]).await.exit, 0);
}

#[tokio::test]
async fn words_from_other_tools_name_the_right_command() {
    for (words, right) in [
        ("node add db4:8080", "cluster join"),
        ("node remove node4", "cluster leave"),
        ("member list", "node list"),
        ("health", "cluster health"),
        ("cluster health --for-restart=node1", "cluster restart-check"),
    ] {
        let output = run_program(super::run, &refusing(), &words.split(' ').collect::<Vec<_>>()).await;
        assert!(output.exit == 2 && output.err.contains(&format!("use rushkvctl {right}")), "{output:?}");
    }
}

#[tokio::test]
async fn the_status_of_a_large_cluster_fits_on_one_screen() {
    let fake = Fake::start().await;
    fake.set_node_count(30);
    fake.put("sick", "");
    let text = ctl(&fake, &["status"]).await.text();
    assert!(text.lines().count() <= 24 && text.lines().all(|line| line.len() <= 100), "{text}");
    insta::assert_snapshot!("status", text);
}

#[tokio::test]
async fn moves_can_be_paused_and_cancelled() {
    let fake = Fake::start().await;
    let output = ctl(&fake, &["moves", "cancel"]).await;
    assert!(output.exit == 4 && output.err.contains("no change can be cancelled"), "{output:?}");
    assert_eq!(ctl(&fake, &["cluster", "rebalance"]).await.exit, 0);
    assert_eq!(ctl(&fake, &["moves", "pause"]).await.exit, 0);
    let output = ctl(&fake, &["moves", "-o", "plain"]).await;
    let expected = "0\tnode1\tnode2\tcopying\t268435456\t1073741824\t67108864\t12000\t\n";
    assert_eq!(output.text(), expected, "{output:?}");
    assert!(output.err.contains("rushkvctl moves resume"), "{output:?}");
    assert_eq!(ctl(&fake, &["moves", "resume", "-o", "json"]).await.text(), "{\"is_paused\":false}\n");
    assert_eq!(ctl(&fake, &["moves", "cancel", "-o", "json"]).await.text(), "{\"cancelled\":true}\n");
    assert_eq!(ctl(&fake, &["moves", "-o", "table"]).await.text(), "no replicas are moving\n");
}

#[tokio::test]
async fn the_progress_ends_when_all_replicas_have_moved() {
    let fake = Fake::start().await;
    assert_eq!(ctl(&fake, &["cluster", "rebalance"]).await.exit, 0);
    let finish = async {
        while fake.count("list_moves") < 2 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        fake.state.moves.lock().moves.clear();
    };
    let words = ["moves", "--watch", "-o", "plain"];
    let (output, ()) = tokio::join!(ctl(&fake, &words), finish);
    assert_eq!((output.exit, output.text().as_str()), (0, "all replicas have moved\n"), "{output:?}");
    assert_eq!(output.err, "");
}

#[tokio::test]
async fn restart_check_lists_the_nodes_that_must_keep_running() {
    let fake = Fake::start().await;
    let output = ctl(&fake, &["cluster", "restart-check"]).await;
    assert!(output.exit == 5 && output.text().contains("node1 must keep running"), "{output:?}");
}

#[tokio::test]
async fn restart_check_reports_whether_a_node_may_go_down() {
    let fake = Fake::start().await;
    // node1 has the only replica of each partition.
    fake.set_node_count(3);
    let output = ctl(&fake, &["cluster", "restart-check", "node1"]).await;
    let expected = "node1 must keep running: no majority would remain in partition 0, 1\n";
    assert_eq!((output.exit, output.text().as_str()), (5, expected), "{output:?}");
    let output = ctl(&fake, &["cluster", "restart-check", "node2", "-o", "json"]).await;
    let expected = "{\"blockers\":[],\"may_restart\":true,\"node\":\"node2\"}\n";
    assert_eq!((output.exit, output.text().as_str()), (0, expected), "{output:?}");
    let output = ctl(&fake, &["cluster", "restart-check", "other"]).await;
    assert!(output.exit == 3 && output.err.contains("has no node \"other\""), "{output:?}");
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
    let expected = format!("created {path}; copy it to every node, and keep one safe copy for restores\n");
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

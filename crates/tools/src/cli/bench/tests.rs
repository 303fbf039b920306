//! Tests the command `bench` against an in-memory server.

use std::sync::OnceLock;
use std::time::{Duration, Instant};

use crate::cli::tests::{cli, records};
use rushkv_client::error::{Error, Reason};
use rushkv_fake::{Act, Bug, Fake};
use rushkv_protocol::error::to_status;

#[tokio::test]
async fn bench_supports_batches_scans_and_histograms() {
    let fake = Fake::start().await;
    let json = async |words: &[&str]| -> serde_json::Value {
        let output = cli(&fake, &[&["bench"], words, &["-c", "4", "-o", "json"]].concat()).await;
        assert_eq!(output.exit, 0, "{output:?}");
        assert_eq!(records(&fake).len(), 0, "the keys are deleted");
        serde_json::from_str(&output.text()).unwrap()
    };
    let result = json(&["batch", "-n", "20", "--keys", "2000"]).await;
    let row = &result["results"][0];
    assert_eq!((&row["work"], &row["calls"], &result["records"]), (&"batch".into(), &20.into(), &128.into()));
    let per_call = row["records_per_s"].as_f64().unwrap() / row["calls_per_s"].as_f64().unwrap();
    assert!((120.0..136.0).contains(&per_call), "{result}");
    let in_bars: u64 = result["histograms"]["batch"]
        .as_array()
        .unwrap()
        .iter()
        .map(|bar| {
            assert!(bar["up_to_ms"].as_f64().unwrap() > 0.0, "{bar}");
            bar["calls"].as_u64().unwrap()
        })
        .sum();
    assert_eq!(in_bars, 20, "{result}");

    let result = json(&["scan", "-n", "10", "--keys", "50", "--records", "7"]).await;
    let row = &result["results"][0];
    assert_eq!((&row["work"], &row["calls"], &result["key_count"]), (&"scan".into(), &10.into(), &50.into()));
    assert!(row["records_per_s"].as_f64() > row["calls_per_s"].as_f64(), "{result}");
    let result = json(&["mixed", "-n", "300", "--keys", "50", "--zipf", "--read-percent", "80"]).await;
    assert_eq!((result["results"].as_array().unwrap().len(), &result["zipf"]), (2, &true.into()), "{result}");

    let output = cli(&fake, &["bench", "get", "-n", "30", "--keys", "10", "-o", "table"]).await;
    let text = output.text();
    let (_, histogram) = text.split_once("\nlatency of get in ms\n").unwrap();
    let calls: u64 = histogram
        .lines()
        .map(|line| {
            let words: Vec<&str> = line.split_whitespace().collect();
            assert!(words[0].parse::<f64>().is_ok() && words[3] == "%", "{line}");
            words[1].parse::<u64>().unwrap()
        })
        .sum();
    assert!(calls == 30 && histogram.contains(&"#".repeat(40)), "{text}");

    for words in [
        &["bench", "put", "--records", "5"][..],
        &["bench", "batch", "--keys", "100"],
        &["bench", "--check", "--zipf"],
        &["bench", "scan", "--zipf"],
        &["bench", "batch", "--value-size", "32k"],
    ] {
        assert_eq!(cli(&fake, words).await.exit, 2, "{words:?}");
    }
}

#[tokio::test]
async fn a_check_fails_if_its_watch_fails() {
    let fake = Fake::with(Box::new(|call, _| match call {
        "watch" => Act::Fail(to_status(&Error::new(Reason::PermissionDenied, ""))),
        _ => Act::Work,
    }))
    .await;
    let output = cli(&fake, &["bench", "--check", "-n", "20"]).await;
    assert!(output.exit == 1 && output.err.contains("did not finish for the watch"), "{output:?}");
}

#[tokio::test]
async fn a_check_outlasts_a_fault_before_its_watch_has_started() {
    let first_watch = OnceLock::new();
    let fake = Fake::with(Box::new(move |call, _| match call {
        "watch" if first_watch.get_or_init(Instant::now).elapsed() < Duration::from_secs(2) => {
            Act::Fail(to_status(&Error::new(Reason::Unavailable, "")))
        }
        _ => Act::Work,
    }))
    .await;
    let output = cli(&fake, &["--timeout", "1s", "bench", "--check", "-n", "20"]).await;
    assert_eq!(output.exit, 0, "{output:?}");
}

mod slow {
    use super::*;

    /// Uses the settings of the long runs: 16 clients on 10 keys.
    #[tokio::test(flavor = "multi_thread")]
    async fn check_detects_all_injected_bugs() {
        let load = ["bench", "--check", "-c", "16", "--keys", "10", "-n", "4000"];
        let mut detected = 0;
        for bug in Bug::ALL {
            let output = cli(&Fake::with_bug(bug).await, &load).await;
            assert_eq!(output.exit, 7, "{bug:?} was not detected: {output:?}");
            detected += 1;
        }
        println!("{detected} of {} injected bugs were detected", Bug::ALL.len());
    }

    #[tokio::test]
    async fn bench_checks_the_responses() {
        let load = ["bench", "--check", "-n", "2000", "-c", "8", "-o", "json"];
        let fake = Fake::start().await;
        let output = cli(&fake, &load).await;
        assert_eq!(output.exit, 0, "{output:?}");
        let result: serde_json::Value = serde_json::from_str(&output.text()).unwrap();
        let check = &result["check"];
        assert_eq!((&check["linearizable"], &check["key_count"]), (&true.into(), &10.into()), "{result}");
        assert!(check["operations"].as_u64().unwrap() > 1900 && check["unknown"] == 0, "{result}");
        assert_eq!(records(&fake).len(), 0, "the keys are deleted");

        // A user who may only access keys can run the check, too.
        let denies_info = |call: &str, _: usize| match call {
            "info" => Act::Fail(to_status(&Error::new(Reason::PermissionDenied, ""))),
            _ => Act::Work,
        };
        let output = cli(&Fake::with(Box::new(denies_info)).await, &load).await;
        assert_eq!(output.exit, 0, "{output:?}");

        // Some successful writes return an unknown outcome, which is not a violation.
        let uncertain = |call: &str, number: usize| match call {
            "put" | "delete" | "batch_write" if number.is_multiple_of(7) => {
                Act::ExecuteThenFail(to_status(&Error::new(Reason::OutcomeUnknown, "")))
            }
            _ => Act::Work,
        };
        let fake = Fake::with(Box::new(uncertain)).await;
        for flag in [&fake.state.requests.are_recognized, &fake.state.requests.are_forgotten] {
            flag.store(true, std::sync::atomic::Ordering::SeqCst);
        }
        let output = cli(&fake, &load).await;
        assert_eq!(output.exit, 0, "{output:?}");
        assert!(
            !output.text().contains("\"unknown\": 0") && output.text().contains("OUTCOME_UNKNOWN"),
            "{output:?}"
        );

        // Some acknowledged writes are lost.
        let loses = |call: &str, number: usize| match call {
            "put" if number.is_multiple_of(50) => Act::Lose,
            _ => Act::Work,
        };
        let loses = Fake::with(Box::new(loses)).await;
        let output = cli(&loses, &["bench", "--check", "-n", "4000", "-c", "8"]).await;
        assert_eq!(output.exit, 7, "{output:?}");
        assert!(
            output.err.contains("no order of operations explains") && output.err.contains("NOT linearizable"),
            "{output:?}"
        );

        for (words, exit) in [
            (&["bench", "put", "--check"][..], 2),
            (&["bench", "--check", "--value-size", "7"], 2),
            (&["bench", "--check", "-n", "100000000"], 2),
        ] {
            assert_eq!(cli(&fake, words).await.exit, exit, "{words:?}");
        }
    }

    #[tokio::test]
    async fn bench_prints_results_and_deletes_its_keys() {
        let fake = Fake::start().await;
        fake.put("mine", "v");
        let words = ["bench", "mixed", "-n", "500", "--keys", "50", "--clients", "4", "--value-size", "1k"];
        let output = cli(&fake, &[&words[..], &["-o", "json"]].concat()).await;
        assert_eq!(output.exit, 0, "{output:?}");
        assert!(!output.err.contains("warning"), "the server is optimised: {output:?}");
        let result: serde_json::Value = serde_json::from_str(&output.text()).unwrap();
        let calls: u64 =
            result["results"].as_array().unwrap().iter().map(|row| row["calls"].as_u64().unwrap()).sum();
        assert_eq!(calls, 500, "{result}");
        assert_eq!(result["errors"], serde_json::json!({}));
        assert_eq!(records(&fake).len(), 1, "only the other key is left");

        let output = cli(&fake, &["bench", "put", "-n", "60", "--keys", "10", "--keep", "-o", "table"]).await;
        assert!(
            output.text().starts_with("TYPE  CALLS  CALLS/S  P50 ms  P99 ms  P99.9 ms  MAX ms\nput "),
            "{output:?}"
        );
        let kept = records(&fake).len();
        assert!(kept > 1);
        let before = fake.calls().len();
        let output = cli(&fake, &["bench", "get", "-n", "1", "--prefix", "few:"]).await;
        assert_eq!(output.exit, 0, "{output:?}");
        assert!(
            fake.calls().len() - before < 10,
            "only one key is read, so only one must be written: {:?}",
            fake.calls()
        );
        let output = cli(&fake, &["bench", "put", "-n", "5"]).await;
        assert_eq!(output.exit, 2, "it would overwrite existing keys: {output:?}");
        assert_eq!(records(&fake).len(), kept);

        let dead =
            Fake::with(Box::new(|_, _| Act::Fail(to_status(&Error::new(Reason::OutcomeUnknown, ""))))).await;
        dead.state.requests.are_screened.store(true, std::sync::atomic::Ordering::SeqCst);
        let output = cli(&dead, &["bench", "put", "-n", "5", "--keys", "2", "--reuse"]).await;
        assert_eq!(output.exit, 6, "{output:?}");
        assert!(output.text().contains("OUTCOME_UNKNOWN\t5"), "{output:?}");
    }
}

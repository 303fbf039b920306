//! Implements `rushkvctl cluster accept-loss`.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use serde_json::json;

use crate::terminal::{Format, Outcome, Printer};
use rushkv_client::Client;
use rushkv_client::error::{Error, Reason};

/// How long the groups may take to elect their leaders.
const TIMEOUT: Duration = Duration::from_secs(30);

const PAUSE: Duration = Duration::from_secs(1);

/// While one of these problems exists, the job is not done.
const UNFINISHED: [&str; 5] = [
    "NODE_OUTDATED",
    "GROUP0_CONTRADICTED",
    "VOTER_MISSING",
    "GROUP0_WITHOUT_LEADER",
    "PARTITION_WITHOUT_LEADER",
];

/// Repeats the call until the cluster serves, because a node may find the next obstacle only after the first is gone.
pub(super) async fn run(client: &Client, printer: &mut Printer) -> Outcome {
    let started = Instant::now();
    let mut nodes = BTreeSet::from_iter(client.accept_loss().await?);
    printer.message("waiting until all partitions have a leader");
    loop {
        tokio::time::sleep(PAUSE).await;
        let problems = client.overview().await?.info.unwrap_or_default().problems;
        match problems.iter().find(|problem| UNFINISHED.contains(&problem.reason.as_str())) {
            None => break,
            Some(_) if started.elapsed() < TIMEOUT => nodes.extend(client.accept_loss().await?),
            Some(problem) => {
                let message = format!(
                    "the cluster does not serve yet: {}; each partition still needs a majority of its nodes, so start \
                     them or, if their disks are lost, see rushkv recover --help",
                    problem.message
                );
                return Err(Error::new(Reason::Unavailable, message)
                    .with(rushkv_protocol::rpc::HAS_HINT, true)
                    .into());
            }
        }
    }
    let nodes = Vec::from_iter(nodes);
    match printer.format() {
        Format::Json => printer.json(&json!({ "changed": !nodes.is_empty(), "nodes": nodes }))?,
        Format::Table | Format::Plain if nodes.is_empty() => {
            printer.line("no node was waiting; nothing has changed")?
        }
        Format::Table | Format::Plain => {
            printer.line(&format!(
                "accepted a possible loss on {}; the cluster serves again",
                nodes.join(", ")
            ))?;
        }
    }
    Ok(0)
}

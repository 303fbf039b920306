//! Implements `rushkvctl cluster accept-loss`.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use serde_json::json;

use crate::terminal::{Format, Outcome, Printer};
use rushkv_client::Client;
use rushkv_client::error::{Error, Reason};
use rushkv_protocol::exclusions::{GROUP0_CONTRADICTED, NODE_OUTDATED};
use rushkv_protocol::proto::v1;
use rushkv_protocol::rpc::HAS_HINT;

/// How long the groups may take to elect their leaders.
const TIMEOUT: Duration = Duration::from_secs(30);

const PAUSE: Duration = Duration::from_secs(1);

/// The nodes of these problems are those whose writes would be given up.
const WAITING: [&str; 2] = [NODE_OUTDATED, "VOTER_MISSING"];

/// While one of these problems exists, the job is not done.
const UNFINISHED: [&str; 5] = [
    NODE_OUTDATED,
    GROUP0_CONTRADICTED,
    "VOTER_MISSING",
    "GROUP0_WITHOUT_LEADER",
    "PARTITION_WITHOUT_LEADER",
];

/// Repeats the call until the cluster serves, because a node may find the next obstacle only after the first is gone.
pub(super) async fn run(mut lost: Vec<String>, client: &Client, printer: &mut Printer) -> Outcome {
    // Health separates names with a comma and a space.
    lost.retain(|name| !name.is_empty());
    let started = Instant::now();
    let read_problems = async || Ok::<_, Error>(client.overview().await?.info.unwrap_or_default().problems);
    let accept = async |problems: &[v1::Problem]| {
        check_named(problems, &lost)?;
        client.accept_loss(&lost).await
    };
    let overview = client.overview().await?;
    let problems = overview.info.unwrap_or_default().problems;
    check_known(&overview.nodes, &problems, &lost)?;
    let mut nodes = BTreeSet::from_iter(accept(&problems).await?);
    printer.message("waiting until all partitions have a leader");
    loop {
        tokio::time::sleep(PAUSE).await;
        let problems = read_problems().await?;
        match problems.iter().find(|problem| UNFINISHED.contains(&problem.reason.as_str())) {
            None => break,
            Some(_) if started.elapsed() < TIMEOUT => nodes.extend(accept(&problems).await?),
            Some(problem) => {
                let message = format!(
                    "the cluster does not serve yet: {}; each partition still needs a majority of its nodes, so start \
                     them or, if their disks are lost, see rushkv recover --help",
                    problem.message
                );
                return Err(Error::new(Reason::Unavailable, message).with(HAS_HINT, true).into());
            }
        }
    }
    let nodes = Vec::from_iter(nodes);
    match printer.format() {
        Format::Json => {
            printer.json(&json!({ "changed": !nodes.is_empty(), "nodes": nodes, "lost_nodes": lost }))?
        }
        Format::Table | Format::Plain if nodes.is_empty() => {
            printer.line("no node was waiting; nothing has changed")?
        }
        Format::Table | Format::Plain => {
            printer.line(&format!(
                "gave up the latest writes of {}; the cluster serves again",
                lost.join(", ")
            ))?;
        }
    }
    Ok(0)
}

/// Fails for a mistyped name. A node that is outdated may know no members, but then a problem names it.
fn check_known(members: &[v1::Node], problems: &[v1::Problem], lost: &[String]) -> Result<(), Error> {
    let is_known = |name: &&String| {
        members.iter().any(|member| member.name == **name)
            || problems.iter().any(|problem| problem.nodes.contains(name))
    };
    match lost.iter().find(|name| !members.is_empty() && !is_known(name)) {
        Some(name) => {
            let message = format!(
                "the cluster has no node \"{name}\"; rushkvctl cluster health names those that it waits for"
            );
            Err(Error::new(Reason::NotFound, message).with(HAS_HINT, true))
        }
        None => Ok(()),
    }
}

/// Fails if the cluster waits for a node that the operator has not named. The nodes enforce this, too, but would only keep waiting.
fn check_named(problems: &[v1::Problem], lost: &[String]) -> Result<(), Error> {
    let waiting = problems.iter().filter(|problem| WAITING.contains(&problem.reason.as_str()));
    let awaited = BTreeSet::from_iter(waiting.flat_map(|problem| &problem.nodes).cloned());
    let unnamed = Vec::from_iter(awaited.iter().filter(|name| !lost.contains(name)).cloned());
    if unnamed.is_empty() {
        return Ok(());
    }
    let message = format!(
        "the cluster waits for the latest writes of {}, which you have not named; start the nodes that have them; if you can't, \
         and accept that acknowledged writes may be lost, run: rushkvctl cluster accept-loss {} --yes",
        unnamed.join(", "),
        Vec::from_iter(awaited).join(" ")
    );
    Err(Error::new(Reason::ClusterRefused, message).with(HAS_HINT, true))
}

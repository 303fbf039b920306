//! Keeps watches open with generated clients, so that their cost to the nodes can be measured.

use std::time::Duration;

use futures_util::TryStreamExt as _;
use rushkv_protocol::proto::v1;
use serde_json::json;
use tokio::time::sleep;

use crate::target::{Target, Targets};
use crate::{Result, Server};

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Trial {
    /// Watch different prefixes that nobody writes to
    Idle,
    /// Watch all keys, and read nothing
    Unread,
}

/// Returns the messages of a watch, once it has started.
async fn open(target: Target, prefix: String) -> Result<tonic::Streaming<v1::WatchResponse>> {
    let Target::Stock(mut client, None) = target else {
        return Err("watches need the target stock, without TLS".into());
    };
    let request = v1::WatchRequest { prefix: prefix.into(), changes_only: true, ..Default::default() };
    let mut messages = client.watch(request).await?.into_inner();
    while !messages.message().await?.ok_or("the watch has ended")?.synced {}
    Ok(messages)
}

pub async fn run(server: &Server, trial: Trial, watchers: u64, duration: Duration) -> Result<()> {
    let targets = Targets::connect(server).await?;
    let (mut unread, mut readers) = (Vec::new(), tokio::task::JoinSet::new());
    for number in 0..watchers {
        let target = targets.of(number).await?;
        match trial {
            Trial::Unread => unread.push(open(target, String::new()).await?),
            Trial::Idle => {
                let messages = open(target, format!("idle:{number}/")).await?;
                readers.spawn(messages.try_for_each(async |_| Ok(())));
            }
        }
    }
    println!("{}", json!({"watchers": watchers}));
    tokio::select! {
        () = sleep(duration) => Ok(()),
        Some(ended) = readers.join_next() => Err(format!("a watch has ended: {ended:?}").into()),
    }
}

//! Measures watches with generated clients, and the handover of a lock with the client library.

use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::try_join_all;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _};
use rushkv_client::{Client, Keys};
use rushkv_protocol::proto::v1;
use serde_json::json;
use tokio::time::{sleep, sleep_until};
use tonic::codegen::http::uri::PathAndQuery;

use crate::target::{Target, Targets};
use crate::{Result, Server};

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Trial {
    /// The time from the response to a put until its event, at 1,000 puts per second
    Latency,
    /// The time from sending a put until all watchers have its event
    FanOut,
    /// Keep watches of different prefixes open; prints a line once they are
    Idle,
    /// Keep watches of all keys open without reading them
    Unread,
    /// The time from the start of a release until the next waiter has the lock
    Handover,
}

/// etcd's `WatchRequest`, whose `WatchCreateRequest` starts with the same fields as a range.
#[derive(Clone, PartialEq, prost::Message)]
struct EtcdWatch {
    #[prost(message, optional, tag = "1")]
    create: Option<KeyRange>,
}

/// etcd's `WatchResponse`.
#[derive(Clone, PartialEq, prost::Message)]
struct EtcdEvents {
    #[prost(message, repeated, tag = "11")]
    events: Vec<EtcdEvent>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct EtcdEvent {
    #[prost(message, optional, tag = "2")]
    record: Option<EtcdKey>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct EtcdKey {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
}

/// Returns the changed keys of each message, once the watch has started.
async fn open(target: Target, prefix: String) -> Result<BoxStream<'static, tonic::Result<Vec<Bytes>>>> {
    match target {
        Target::Stock(mut client, None) => {
            let request =
                v1::WatchRequest { prefix: prefix.into(), changes_only: true, ..Default::default() };
            let mut messages = client.watch(request).await?.into_inner();
            while !messages.message().await?.ok_or("the watch has ended")?.synced {}
            Ok(messages
                .map_ok(|it| it.events.into_iter().filter_map(|it| Some(it.record?.key)).collect())
                .boxed())
        }
        Target::Etcd(mut grpc) => {
            let requests = stream::iter([EtcdWatch { create: Some(Keys::prefix(prefix).into()) }])
                .chain(stream::pending());
            let (path, codec) = (
                PathAndQuery::from_static("/etcdserverpb.Watch/Watch"),
                tonic_prost::ProstCodec::<_, EtcdEvents>::default(),
            );
            grpc.ready().await?;
            let mut messages = grpc.streaming(tonic::Request::new(requests), path, codec).await?.into_inner();
            messages.message().await?;
            Ok(messages
                .map_ok(|it| it.events.into_iter().filter_map(|it| Some(it.record?.key)).collect())
                .boxed())
        }
        _ => Err("watches are measured with the targets stock and etcd, without TLS".into()),
    }
}

pub async fn run(server: &Server, trial: Trial, watchers: u64, duration: Duration) -> Result<()> {
    let targets = Targets::connect(server).await?;
    let mut latencies = match trial {
        Trial::Latency => {
            let deliveries = deliver(&targets, watchers, Duration::from_millis(1), duration).await?;
            deliveries.iter().map(|[_, answered, arrived]| *arrived - *answered).collect()
        }
        Trial::FanOut => {
            let deliveries = deliver(&targets, watchers, Duration::from_millis(200), duration).await?;
            deliveries.iter().map(|[sent, _, arrived]| *arrived - *sent).collect()
        }
        Trial::Idle | Trial::Unread => return hold(&targets, trial, watchers, duration).await,
        Trial::Handover => hand_over(&server.address, duration).await?,
    };
    latencies.sort_unstable();
    let ms = |percent: usize| latencies.get(latencies.len() * percent / 100).map(|it| it.as_secs_f64() * 1e3);
    println!("{}", json!({"count": latencies.len(), "p50_ms": ms(50), "p99_ms": ms(99)}));
    Ok(())
}

/// Puts a new key in each interval. Returns when each put was sent and answered, and when the last watcher saw it.
async fn deliver(
    targets: &Targets,
    watchers: u64,
    interval: Duration,
    duration: Duration,
) -> Result<Vec<[Instant; 3]>> {
    const PREFIX: &str = "watched:";
    let count = duration.div_duration_f64(interval) as usize;
    let mut readers = Vec::new();
    for number in 0..watchers {
        let mut messages = open(targets.of(number).await?, PREFIX.into()).await?;
        readers.push(tokio::spawn(async move {
            let mut arrivals = Vec::new();
            while arrivals.len() < count {
                for key in messages.try_next().await?.ok_or("the watch has ended")? {
                    arrivals.push((str::from_utf8(&key[PREFIX.len()..])?.parse::<usize>()?, Instant::now()));
                }
            }
            Result::Ok((arrivals, messages))
        }));
    }
    let (started, mut puts) = (Instant::now(), Vec::new());
    for number in 0..count {
        sleep_until((started + interval * number as u32).into()).await;
        let mut target = targets.of(number as u64).await?;
        puts.push(tokio::spawn(async move {
            let sent = Instant::now();
            target.put((format!("{PREFIX}{number}").into(), vec![b'v'; 128].into())).await?;
            Result::Ok([sent, Instant::now(), sent])
        }));
    }
    let mut times = try_join_all(puts).await?.into_iter().collect::<Result<Vec<_>>>()?;
    for reader in try_join_all(readers).await? {
        for (number, arrived) in reader?.0 {
            times[number][2] = times[number][2].max(arrived);
        }
    }
    Ok(times)
}

async fn hold(targets: &Targets, trial: Trial, watchers: u64, duration: Duration) -> Result<()> {
    let (mut unread, mut readers) = (Vec::new(), tokio::task::JoinSet::new());
    for number in 0..watchers {
        let target = targets.of(number).await?;
        match trial {
            Trial::Unread => unread.push(open(target, String::new()).await?),
            _ => drop(
                readers.spawn(open(target, format!("idle:{number}/")).await?.try_for_each(async |_| Ok(()))),
            ),
        }
    }
    println!("{}", json!({"watchers": watchers}));
    tokio::select! {
        () = sleep(duration) => Ok(()),
        Some(ended) = readers.join_next() => Err(format!("a watch has ended: {ended:?}").into()),
    }
}

async fn hand_over(address: &str, duration: Duration) -> Result<Vec<Duration>> {
    let (clients, ttl) = ([Client::connect(address)?, Client::connect(address)?], Duration::from_secs(10));
    let (mut lock, mut latencies, started) =
        (clients[1].lock("handover", ttl).await?, Vec::new(), Instant::now());
    while started.elapsed() < duration {
        let waiter = clients[latencies.len() % 2].clone();
        let next = tokio::spawn(async move { (waiter.lock("handover", ttl).await, Instant::now()) });
        sleep(Duration::from_millis(20)).await;
        let released = Instant::now();
        lock.release().await?;
        let (next, acquired) = next.await?;
        lock = next?;
        latencies.push(acquired - released);
    }
    lock.release().await?;
    Ok(latencies)
}

#[derive(Clone, PartialEq, prost::Message)]
struct KeyRange {
    #[prost(bytes = "bytes", tag = "1")]
    start: bytes::Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    end: bytes::Bytes,
}

impl From<Keys> for KeyRange {
    fn from(Keys { start, end }: Keys) -> KeyRange {
        KeyRange { start, end }
    }
}

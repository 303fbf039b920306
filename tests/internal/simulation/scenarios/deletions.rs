//! Ranges are counted and deleted while the other scenarios split and move partitions, or make a backup.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join, join_all};
use tokio::time::{Instant, sleep};

use super::backup::{self, call, once};
use super::splits;
use crate::kv::{Etag, Keys, Txn, Write};
use crate::request::{Consistency, ScanQuery};
use crate::simulation::run_scenario;
use crate::simulation::world::host::{Process, client_call};
use crate::simulation::world::rng::Rng;

const SECOND: Duration = Duration::from_secs(1);

pub async fn during_splits_and_moves(seed: u64) {
    splits::split_later(seed);
    // A partition needs more than one step for the largest range.
    join(Box::pin(run_scenario(seed)), sweep(seed, &[20, 60, 1200], 25 * SECOND)).await;
}

pub async fn during_a_backup(seed: u64) {
    join(Box::pin(backup::cuts(seed)), sweep(seed, &[20], 20 * SECOND)).await;
}

async fn sweep(seed: u64, sizes: &[u64], duration: Duration) {
    let (rng, end) = (&Rng::new(seed, "deletions"), Instant::now() + duration);
    for round in 0.. {
        sleep(rng.ms(500, 1500)).await;
        if Instant::now() >= end {
            return assert!(round > 0, "nothing was deleted");
        }
        delete_one_range(rng, format!("sweep/{round}/"), *rng.pick(sizes)).await;
    }
}

/// A write whose outcome is unknown can take effect at any later time, so the old records are told apart by their ETags.
async fn delete_one_range(rng: &Rng, prefix: String, size: u64) {
    let range = Keys::prefix(prefix.clone());
    let key = |number: u64| Bytes::from(format!("{prefix}{number:04}"));
    let puts = Vec::from_iter((0..size).map(|number| Write::put(key(number), "old")));
    call(rng, async move |it: Process, deadline| {
        let written = it.router.write_batch(puts.into(), &client_call(deadline)).await;
        written.results.into_iter().try_for_each(|outcome| outcome.map(drop))
    })
    .await;
    let old = list(rng, &range).await;
    assert_eq!(
        (old.len() as u64, count(rng, &range).await),
        (size, size),
        "keys are missing or counted twice"
    );

    let step = |token: Bytes| {
        let range = range.clone();
        async move |it: Process, deadline| {
            it.router
                .ranges
                .delete(&range, &token, &client_call(deadline))
                .await
                .map(|(response, _)| response)
        }
    };
    let first = call(rng, step(Bytes::new())).await.page_token;
    // These race with the steps. Half of their keys are new, and most pairs are in two partitions.
    let pairs = Vec::from_iter((0..4).map(|_| [(); 2].map(|()| key(rng.below(2 * size)))));
    let rewrite = pairs.iter().map(async |[one, other]| {
        sleep(rng.ms(0, 60)).await;
        let txn = Txn::default().then(Write::put(one.clone(), "new")).then(Write::put(other.clone(), "new"));
        call(rng, async move |it: Process, deadline| {
            it.router.transactions.txn(txn, None, &client_call(deadline)).await.result
        })
        .await;
    });
    let delete = async {
        let mut token = first.clone();
        loop {
            if rng.chance(30) {
                // The response is lost.
                once(rng, step(token.clone())).await;
            }
            let response = call(rng, step(token)).await;
            token = response.page_token;
            if token.is_empty() {
                return response.deleted;
            }
        }
    };
    let (_, deleted) = join(join_all(rewrite), delete).await;
    once(rng, step(first.clone())).await;

    let left = list(rng, &range).await;
    assert!(pairs.iter().flatten().all(|key| left.contains_key(key)), "a newer key was deleted");
    assert!(left.iter().all(|(key, etag)| old.get(key) != Some(etag)), "an old key is left");
    assert!(deleted <= size, "{deleted} of {size} keys were deleted");
}

async fn count(rng: &Rng, range: &Keys) -> u64 {
    let mut token = Bytes::new();
    loop {
        let range = range.clone();
        let response = call(rng, async move |it: Process, deadline| {
            it.router
                .ranges
                .count(&range, None, &token, &client_call(deadline))
                .await
                .map(|(response, _)| response)
        })
        .await;
        token = response.page_token;
        if token.is_empty() {
            return response.key_count;
        }
    }
}

async fn list(rng: &Rng, range: &Keys) -> BTreeMap<Bytes, Etag> {
    let mut found = BTreeMap::new();
    let mut start = range.start.clone();
    loop {
        let query = ScanQuery {
            start: Some(start),
            end: Some(range.end.clone()),
            reverse: false,
            limit: usize::MAX,
            keys_only: true,
            consistency: Consistency::Linearizable,
            skip: Default::default(),
            snapshot: None,
        };
        let page = call(rng, async move |it: Process, deadline| {
            it.router.scans.scan(query, &client_call(deadline)).await
        })
        .await;
        found.extend(page.records.iter().map(|(key, record)| (key.clone(), record.etag)));
        let Some(end) = page.end() else { return found };
        start = Keys::one(end.clone()).end;
    }
}

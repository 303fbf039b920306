//! Scans all partitions. Each node merges the records in its partitions into one page. The node that received the
//! request then merges the pages from all nodes by key.
//!
//! If any of the pages are incomplete, the merged page ends where the first incomplete page ends, because records after
//! that key could be missing.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::Instant;

use super::{Router, Target, is_worth_repeating, with_cause};
use crate::error::{Error, Reason, Result};
use crate::kv;
use crate::limits::{SCAN_MESSAGE_BYTES, SCAN_MESSAGE_RECORDS};
use crate::meta::Generations;
use crate::replicas::Cluster;
use crate::replicas::requests::PARTITION;
use crate::replicas::work::Kind;
use crate::request::{Consistency, Deadline, ScanPage, ScanQuery};
use crate::types::PartitionId;

/// Pause between attempts while a partition has no leader.
const PAUSE: Duration = Duration::from_millis(50);

/// How long to retry a stale scan if no replica of some partitions can be read. This is long enough for a partition to
/// be created. If the nodes that hold the replicas are down, the caller finds out before its own timeout.
const STALE_RETRY_TIME: Duration = Duration::from_secs(1);

impl Router {
    /// Returns one page of a scan: up to `query.limit` records, `limits::SCAN_MESSAGE_RECORDS` records or about
    /// `limits::SCAN_MESSAGE_BYTES`, whichever comes first.
    pub async fn scan(&self, query: ScanQuery, deadline: Deadline) -> Result<ScanPage> {
        let _call = self.enter()?;
        let _turn = self.scan_turns.start(Kind::Scan, 1, deadline).await?;
        let retry_until = match query.consistency {
            Consistency::Linearizable => deadline,
            Consistency::Stale => deadline.min(Instant::now() + STALE_RETRY_TIME),
        };
        let mut previous = None;
        loop {
            let cluster = self.view.require_cluster()?;
            let mut generations = cluster.state.generations();
            generations.retain(|partition, _| !query.skip.contains(partition));
            match self.scan_all(&cluster, generations, &query, deadline).await {
                Err(error)
                    if (is_worth_repeating(&error) || error.reason == Reason::Moved)
                        && Instant::now() + PAUSE < retry_until
                        // A restore takes long, and the client should learn why it waits.
                        && !cluster.state.backups.is_closed() =>
                {
                    previous = Some(error);
                    tokio::time::sleep(PAUSE).await;
                }
                done => return done.map_err(|error| with_cause(error, previous)),
            }
        }
    }

    async fn scan_all(
        &self,
        cluster: &Cluster,
        partitions: Generations,
        query: &ScanQuery,
        deadline: Deadline,
    ) -> Result<ScanPage> {
        let pages = match query.consistency {
            Consistency::Linearizable => self.scan_leaders(partitions, query, deadline).await?,
            Consistency::Stale => self.scan_replicas(cluster, partitions, query, deadline).await?,
        };
        Ok(merge(pages, query.reverse, query.limit))
    }

    /// Reads one page from each node that leads some of the partitions.
    async fn scan_leaders(
        &self,
        partitions: Generations,
        query: &ScanQuery,
        deadline: Deadline,
    ) -> Result<Vec<ScanPage>> {
        let mut parts: BTreeMap<Target, Generations> = BTreeMap::new();
        for (partition, generation) in partitions {
            let leader = self.leader_target(partition.group())?;
            parts.entry(leader).or_default().insert(partition, generation);
        }
        let pages = parts.into_iter().map(|(target, partitions)| async move {
            let page = self.scan_at(target, &partitions, query, deadline).await;
            if let Err(error) = &page
                && is_worth_repeating(error)
            {
                for partition in failed_partitions(&partitions, error) {
                    self.update_leader_hint(partition.group(), Some(target), error);
                }
            }
            page
        });
        join_all(pages).await.into_iter().collect()
    }

    /// Reads a page from the replicas on one node.
    pub(super) async fn scan_at(
        &self,
        target: Target,
        partitions: &Generations,
        query: &ScanQuery,
        deadline: Deadline,
    ) -> Result<ScanPage> {
        match target {
            Target::Local => self.replicas.scan_local(partitions, query, deadline).await,
            Target::Remote(node) => self.peers.scan(self.hop(node, deadline)?, partitions, query).await,
        }
    }
}

/// Returns the partitions that an error is about: the one that it names, or all if it names none, for example because
/// the node could not be reached.
pub(super) fn failed_partitions(partitions: &Generations, error: &Error) -> Vec<PartitionId> {
    let named = error.metadata.get(PARTITION).and_then(|number| number.parse().ok()).map(PartitionId);
    match partitions.keys().find(|partition| Some(**partition) == named) {
        Some(partition) => vec![*partition],
        None => partitions.keys().copied().collect(),
    }
}

/// Merges the pages from several nodes, as described in the module documentation.
fn merge(pages: Vec<ScanPage>, reverse: bool, limit: usize) -> ScanPage {
    let before = |a: &Bytes, b: &Bytes| if reverse { a > b } else { a < b };
    let mut end: Option<Bytes> = None;
    for page in &pages {
        if !page.more {
            continue;
        }
        // An incomplete page has at least one record.
        if let Some((last, _)) = page.records.last()
            && end.as_ref().is_none_or(|end| before(last, end))
        {
            end = Some(last.clone());
        }
    }
    let mut more = end.is_some();
    let mut records: Vec<(Bytes, kv::Record)> = pages.into_iter().flat_map(|page| page.records).collect();
    records.sort_by(|(a, _), (b, _)| if reverse { b.cmp(a) } else { a.cmp(b) });
    if let Some(end) = end {
        records.retain(|(key, _)| !before(&end, key));
    }
    let mut bytes = 0;
    let fitting = records.iter().take(limit.min(SCAN_MESSAGE_RECORDS)).take_while(|(key, record)| {
        let fits = bytes < SCAN_MESSAGE_BYTES;
        bytes += key.len() + record.value.len();
        fits
    });
    let fitting = fitting.count();
    more |= fitting < records.len();
    records.truncate(fitting);
    ScanPage { records, more }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(keys: &[&str], more: bool) -> ScanPage {
        let record = |key: &&str| {
            let record = kv::Record {
                value: Bytes::new(),
                version: 1,
                create_revision: 1,
                mod_revision: 1,
                etag: Default::default(),
                expiry: 0,
            };
            (Bytes::copy_from_slice(key.as_bytes()), record)
        };
        ScanPage { records: keys.iter().map(record).collect(), more }
    }

    fn keys(page: &ScanPage) -> Vec<&str> {
        page.records.iter().map(|(key, _)| std::str::from_utf8(key).unwrap()).collect()
    }

    #[test]
    fn only_the_partition_that_an_error_names_has_failed() {
        let partitions = Generations::from([1, 2, 3].map(|id| (PartitionId(id), 1)));
        let error = Error::new(Reason::ReplicaCorrupted, "corrupted");
        let failed = |error: Error| failed_partitions(&partitions, &error);
        assert_eq!(failed(error.clone().with(PARTITION, 2)), [PartitionId(2)]);
        assert_eq!(failed(error.clone().with(PARTITION, 7)).len(), 3);
        assert_eq!(failed(error).len(), 3);
    }

    #[test]
    fn a_merged_page_ends_where_the_first_incomplete_page_ends() {
        let merged =
            merge(vec![page(&["a", "d", "g"], true), page(&["b", "c"], true), page(&["e"], false)], false, 9);
        assert_eq!((keys(&merged), merged.more), (vec!["a", "b", "c"], true));
        let merged = merge(vec![page(&["g", "d"], true), page(&["e", "a"], false)], true, 9);
        assert_eq!((keys(&merged), merged.more), (vec!["g", "e", "d"], true));
        let merged = merge(vec![page(&["a"], false), page(&[], false), page(&["b"], false)], false, 9);
        assert_eq!((keys(&merged), merged.more), (vec!["a", "b"], false));
        let merged = merge(vec![page(&["a", "c"], false), page(&["b"], false)], false, 2);
        assert_eq!((keys(&merged), merged.more), (vec!["a", "b"], true));
    }
}

//! Scans all partitions, or for a range within one tag only that of the tag. Each node merges the records in its partitions
//! into one page. The node that received the request then merges the pages from all nodes by key.
//!
//! If any of the pages are incomplete, the merged page ends where the first incomplete page ends, because records after
//! that key could be missing.
//!
//! Hashing spreads consecutive keys evenly, so a leader is first asked for little more than its share of the limit. If that
//! was too little, it is asked again for the whole limit. The new page replaces the first one, so that the records of each
//! partition come from one view.
//!
//! A node that has replicas of all these partitions first tries to read them itself, [as a follower](super::follower).
//!
//! The scan of a snapshot asks the nodes that have its pins, instead of the leaders.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::Instant;

use super::leaders::Leaders;
use super::retry::Rule;
use super::snapshots::call_pins;
use crate::budget::Call;
use crate::budget::work::{Kind, WorkBudget};
use crate::error::Result;
use crate::kv;
use crate::limits::{SCAN_MESSAGE_BYTES, SCAN_MESSAGE_RECORDS};
use crate::meta::Generations;
use crate::peer::{self, Request as _};
use crate::placement;
use crate::request::{Consistency, Rest, ScanPage, ScanQuery};
use crate::types::{NodeId, PartitionId};

/// How long to retry a stale scan if no replica of some partitions can be read. This is long enough for a partition to
/// be created. If the nodes that hold the replicas are down, the caller finds out before its own timeout.
const STALE_RETRY_TIME: Duration = Duration::from_secs(1);

/// The partitions of a scan that one node probably leads. For a snapshot, the node knows them itself.
struct Part {
    leader: NodeId,
    partitions: Generations,
    /// How many records the node is asked for at first.
    share: usize,
}

/// The scans that this node has received.
#[derive(Debug)]
pub struct Scans {
    pub(super) leaders: Arc<Leaders>,
    /// A scan takes one unit for each node that may send it a page. The budget of the replicas can't cover these: two nodes would each
    /// hold all of it while they wait for the other's.
    pub(super) scan_permits: Arc<WorkBudget>,
}

impl Scans {
    /// Returns one page of a scan: up to `query.limit` records, `limits::SCAN_MESSAGE_RECORDS` records or about
    /// `limits::SCAN_MESSAGE_BYTES`, whichever comes first. Only the last page can be empty.
    pub async fn scan(&self, mut query: ScanQuery, call: &Call) -> Result<ScanPage> {
        let _running = self.leaders.enter()?;
        let retry_until = match query.consistency {
            Consistency::Linearizable => call.deadline,
            Consistency::Stale => call.deadline.min(Instant::now() + STALE_RETRY_TIME),
        };
        let retried = call.until(retry_until);
        loop {
            let page = self.leaders.repeat(Rule::Range, &retried, || self.scan_once(&query, call)).await?;
            let Some(end) = page.end().filter(|_| page.records.is_empty()) else { return Ok(page) };
            match query.reverse {
                true => query.end = Some(end.clone()),
                false => query.start = Some(kv::Keys::one(end.clone()).end),
            }
            let rest = query.keys();
            if !rest.ends_after(&rest.start) {
                return Ok(ScanPage { rest: Rest::None, ..page });
            }
        }
    }

    async fn scan_once(&self, query: &ScanQuery, call: &Call) -> Result<ScanPage> {
        let nodes = self.leaders.view.require_cluster()?.state.members.len();
        // Each attempt takes a turn, so that other scans get it while this one waits for a leader.
        let _turn = self.scan_permits.wait_for_turn(Kind::Scan, nodes, call).await?;
        let cluster = self.leaders.view.require_cluster()?;
        let mut partitions = cluster.state.generations();
        let only = only_hash(query).map(|hash| cluster.routing.partition_of(hash));
        partitions.retain(|partition, _| {
            !query.skip.contains(partition) && only.is_none_or(|only| only == *partition)
        });
        let pages = match query.consistency {
            Consistency::Linearizable => {
                match self.leaders.scan_as_follower(&partitions, query, call).await {
                    Some(page) => return Ok(page),
                    None => self.scan_leaders(partitions, query, call).await?,
                }
            }
            Consistency::Stale => self.scan_replicas(&cluster, partitions, query, call).await?,
        };
        Ok(merge(pages, query.reverse, query.limit))
    }

    /// Reads one page from each node that leads some of the partitions.
    async fn scan_leaders(
        &self,
        partitions: Generations,
        query: &ScanQuery,
        call: &Call,
    ) -> Result<Vec<ScanPage>> {
        let parts = self.group_by_leader(partitions, query)?;
        let reads = parts.iter().map(|part| self.scan_leader(part, part.share, query, call));
        let mut pages = join_all(reads).await.into_iter().collect::<Result<Vec<ScanPage>>>()?;

        let too_short: Vec<usize> = (0..parts.len())
            .filter(|&index| is_too_short(&pages[index], parts[index].share, &pages, query))
            .collect();
        let reads = too_short.iter().map(|&index| self.scan_leader(&parts[index], query.limit, query, call));
        for (&index, page) in too_short.iter().zip(join_all(reads).await) {
            pages[index] = page?;
        }
        Ok(pages)
    }

    fn group_by_leader(&self, partitions: Generations, query: &ScanQuery) -> Result<Vec<Part>> {
        if let Some(id) = &query.snapshot {
            let share = share_of_limit(query, 1.0 / id.nodes.len() as f64);
            let part = |node: &NodeId| Part { leader: *node, partitions: Generations::new(), share };
            return Ok(id.nodes.iter().map(part).collect());
        }
        let total = partitions.len();
        let mut by_leader: BTreeMap<NodeId, Generations> = BTreeMap::new();
        for (partition, generation) in partitions {
            let leader = self.leaders.leader_of(partition.group())?;
            by_leader.entry(leader).or_default().insert(partition, generation);
        }
        let parts = by_leader.into_iter().map(|(leader, partitions)| {
            let share = share_of_limit(query, partitions.len() as f64 / total as f64);
            Part { leader, partitions, share }
        });
        Ok(parts.collect())
    }

    /// Reads up to `limit` records of a part.
    async fn scan_leader(
        &self,
        part: &Part,
        limit: usize,
        query: &ScanQuery,
        call: &Call,
    ) -> Result<ScanPage> {
        let request = scan_request(&part.partitions, &ScanQuery { limit, ..query.clone() });
        if query.snapshot.is_some() {
            return call_pins(&self.leaders, part.leader, request, call).await;
        }
        let groups = Vec::from_iter(part.partitions.keys().copied().map(PartitionId::group));
        self.leaders
            .attempt_at(&*self.leaders.replicas, part.leader, &groups, request.properties(), request, call)
            .await
    }
}

/// Returns the request for a page from these partitions, none of which is skipped.
pub(super) fn scan_request(partitions: &Generations, query: &ScanQuery) -> peer::Scan {
    peer::Scan {
        partitions: partitions.clone(),
        query: Box::new(ScanQuery { skip: [].into(), ..query.clone() }),
    }
}

/// Returns the hash of all keys that a scan can find, if they have the same tag.
fn only_hash(query: &ScanQuery) -> Option<u64> {
    let keys = query.keys();
    keys.tag().map(|_| placement::hash(&keys.start))
}

/// Returns how many records to request from a node that has this fraction of the partitions: their expected number, and two
/// standard deviations more. That is enough in about 98 of 100 cases.
fn share_of_limit(query: &ScanQuery, fraction: f64) -> usize {
    let limit = query.limit.min(SCAN_MESSAGE_RECORDS);
    let expected = limit as f64 * fraction;
    let deviation = (expected * (1.0 - fraction)).sqrt();
    // The record after the node's last one in the merged page shows that none is missing.
    limit.min((expected + 2.0 * deviation).ceil() as usize + 1)
}

/// Returns whether a page has ended at its `share` of the limit, and would thus end the merge of `pages` early.
fn is_too_short(page: &ScanPage, share: usize, pages: &[ScanPage], query: &ScanQuery) -> bool {
    let Some((last, _)) = page.records.last().filter(|_| page.end().is_some() && page.records.len() >= share)
    else {
        return false;
    };
    let up_to_last = |page: &ScanPage| {
        page.records.partition_point(|(key, _)| if query.reverse { key >= last } else { key <= last })
    };
    pages.iter().map(up_to_last).sum::<usize>() < query.limit.min(SCAN_MESSAGE_RECORDS)
}

/// Merges the pages from several nodes, as described in the module documentation.
fn merge(pages: Vec<ScanPage>, reverse: bool, limit: usize) -> ScanPage {
    let before = |a: &Bytes, b: &Bytes| if reverse { a > b } else { a < b };
    let ends = pages.iter().filter_map(ScanPage::end);
    let end = if reverse { ends.max() } else { ends.min() }.cloned();
    let mut records: Vec<(Bytes, kv::Record)> = pages.into_iter().flat_map(|page| page.records).collect();
    records.sort_by(|(a, _), (b, _)| if reverse { b.cmp(a) } else { a.cmp(b) });
    if let Some(end) = &end {
        records.retain(|(key, _)| !before(end, key));
    }
    let mut bytes = 0;
    let fitting = records.iter().take(limit.min(SCAN_MESSAGE_RECORDS)).take_while(|(key, record)| {
        let fits = bytes < SCAN_MESSAGE_BYTES;
        bytes += key.len() + record.value.len();
        fits
    });
    let fitting = fitting.count();
    let mut merged = ScanPage { records, rest: end.map_or(Rest::None, Rest::After) };
    merged.truncate(fitting);
    merged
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
        ScanPage {
            records: keys.iter().map(record).collect(),
            rest: if more { Rest::AfterLastRecord } else { Rest::None },
        }
    }

    fn keys(page: &ScanPage) -> Vec<&str> {
        page.records.iter().map(|(key, _)| std::str::from_utf8(key).unwrap()).collect()
    }

    fn query(limit: usize) -> ScanQuery {
        ScanQuery {
            start: None,
            end: None,
            reverse: false,
            limit,
            keys_only: false,
            consistency: Consistency::Linearizable,
            skip: Default::default(),
            snapshot: None,
        }
    }

    #[test]
    fn a_node_is_asked_for_little_more_than_its_share() {
        assert_eq!([1, 2, 10, 100].map(|limit| share_of_limit(&query(limit), 0.25)), [1, 2, 7, 35]);
        assert_eq!(share_of_limit(&query(usize::MAX), 0.5), 545);
        assert_eq!(share_of_limit(&query(100), 1.0), 100);
    }

    #[test]
    fn only_a_range_within_a_tag_has_one_hash() {
        let until =
            |end: &'static str| ScanQuery { start: Some("{a}/".into()), end: Some(end.into()), ..query(1) };
        assert_eq!(only_hash(&until("{a}0")), Some(placement::hash(b"{a}/key")));
        assert_eq!([until("{b}"), until(""), query(1)].each_ref().map(only_hash), [None; 3]);
    }

    #[test]
    fn only_a_page_that_ends_the_merge_at_its_share_is_too_short() {
        let pages = [page(&["a", "b"], true), page(&["c", "f"], true), page(&["d", "e"], false)];
        let are_short =
            |share, limit| pages.each_ref().map(|page| is_too_short(page, share, &pages, &query(limit)));
        assert_eq!(are_short(2, 2), [false, false, false]);
        assert_eq!(are_short(2, 6), [true, false, false]);
        assert_eq!(are_short(2, 7), [true, true, false]);
        assert_eq!(
            are_short(3, 7),
            [false, false, false],
            "the pages were full, so asking again would not help"
        );

        let pages = [page(&["f", "e"], true), page(&["d", "a"], true)];
        let reverse = ScanQuery { reverse: true, ..query(3) };
        assert_eq!(pages.each_ref().map(|page| is_too_short(page, 2, &pages, &reverse)), [true, false]);
    }

    #[test]
    fn a_merged_page_ends_where_the_first_incomplete_page_ends() {
        let merged =
            merge(vec![page(&["a", "d", "g"], true), page(&["b", "c"], true), page(&["e"], false)], false, 9);
        assert_eq!((keys(&merged), merged.end().is_some()), (vec!["a", "b", "c"], true));
        let merged = merge(vec![page(&["g", "d"], true), page(&["e", "a"], false)], true, 9);
        assert_eq!((keys(&merged), merged.end().is_some()), (vec!["g", "e", "d"], true));
        let merged = merge(vec![page(&["a"], false), page(&[], false), page(&["b"], false)], false, 9);
        assert_eq!((keys(&merged), merged.end().is_some()), (vec!["a", "b"], false));
        let merged = merge(vec![page(&["a", "c"], false), page(&["b"], false)], false, 2);
        assert_eq!((keys(&merged), merged.end().is_some()), (vec!["a", "b"], true));
    }

    #[test]
    fn a_merged_page_ends_where_a_node_has_given_up_among_hidden_keys() {
        let hidden_until =
            |key: &'static str| ScanPage { records: Vec::new(), rest: Rest::After(key.into()) };
        let merged = merge(vec![page(&["a", "d"], false), hidden_until("c")], false, 9);
        assert_eq!((keys(&merged), merged.end()), (vec!["a"], Some(&"c".into())));
        let merged = merge(vec![page(&["b", "a"], false), hidden_until("c")], true, 9);
        assert_eq!((keys(&merged), merged.end()), (vec![], Some(&"c".into())));
        let merged = merge(vec![page(&["a", "b"], false), hidden_until("c")], false, 1);
        assert_eq!((keys(&merged), merged.end()), (vec!["a"], Some(&"a".into())));
    }
}

//! Divides a transaction into one slice for each partition, and merges the results. The functions have no side effects.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use prost::Message as _;
use rushkv_base::types::PartitionId;
use rushkv_protocol::error::{Error, Reason, Result};
use rushkv_protocol::proto::v1::{TxnResponse, TxnResult};
use rushkv_protocol::txn::Access;
use rushkv_protocol::txn::effect::{Branch, Branches, Changed, Growth, POSITION, Usage};
use rushkv_raft::Footprint;

use super::evaluation::{Reply, from_reply, response_bytes, to_reply};
use crate::kv::{Keys, Txn};
use crate::placement;

/// The ends of a span are shortened to this many bytes, so that the locks of long keys need little memory.
const SPAN_BYTES_MAX: usize = 64;

/// The conditions and operations of a transaction that concern one partition.
#[derive(Debug, Clone)]
pub struct Slice {
    pub partition: PartitionId,
    pub txn: Arc<Txn>,
    pub positions: Positions,
}

/// The position that each condition and operation of a slice has in the whole transaction.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Positions {
    conditions: Vec<u32>,
    then: Vec<u32>,
    otherwise: Vec<u32>,
}

/// Returns the slices of a transaction by rising hash, which is the order in which to lock them. The last one is the home's.
pub fn divide(txn: &Txn, partition_of: impl Fn(u64) -> PartitionId) -> Vec<Slice> {
    /// A slice with the hash of one of its keys. The hashes of a partition are contiguous, so any of them gives the order.
    type Part = (u64, Txn, Positions);
    fn part<'a>(
        parts: &'a mut BTreeMap<PartitionId, Part>,
        access: Access<'_>,
        partition_of: &impl Fn(u64) -> PartitionId,
    ) -> &'a mut Part {
        let hash = placement::hash(access.key());
        parts.entry(partition_of(hash)).or_insert_with(|| (hash, Txn::default(), Positions::default()))
    }

    let mut parts = BTreeMap::new();
    for (position, condition) in (0..).zip(&txn.conditions) {
        let (_, slice, positions) = part(&mut parts, condition.access(), &partition_of);
        slice.conditions.push(condition.clone());
        positions.conditions.push(position);
    }
    for (position, op) in (0..).zip(&txn.then) {
        let (_, slice, positions) = part(&mut parts, op.access(), &partition_of);
        slice.then.push(op.clone());
        positions.then.push(position);
    }
    for (position, op) in (0..).zip(&txn.otherwise) {
        let (_, slice, positions) = part(&mut parts, op.access(), &partition_of);
        slice.otherwise.push(op.clone());
        positions.otherwise.push(position);
    }
    let mut parts = Vec::from_iter(parts);
    parts.sort_unstable_by_key(|(_, (hash, ..))| *hash);
    let slice = |(partition, (_, txn, positions)): (PartitionId, Part)| Slice {
        partition,
        txn: Arc::new(txn),
        positions,
    };
    parts.into_iter().map(slice).collect()
}

/// Returns what a transaction or a slice needs from the gate. A tag that neither branch writes is shared.
pub fn footprint(txn: &Txn) -> Footprint {
    let mut footprint = footprint_of_writes(txn.writes().map(|write| write.key.clone()).collect());
    if footprint.exclusive.is_empty() || !txn.has_one_tag() {
        footprint.shared = txn.tags();
        footprint.shared.retain(|tag| footprint.exclusive.binary_search(tag).is_err());
    }
    footprint
}

pub(super) fn footprint_of_writes(written: Vec<Bytes>) -> Footprint {
    let mut exclusive: Vec<u64> = written.iter().map(|key| placement::hash(key)).collect();
    exclusive.sort_unstable();
    exclusive.dedup();
    Footprint { shared: Vec::new(), exclusive, written }
}

/// Returns the hash of each tag of these keys, with a range that contains all of its keys among them.
pub(super) fn spans<'a>(keys: impl Iterator<Item = &'a Bytes>) -> BTreeMap<u64, Keys> {
    let mut spans: BTreeMap<u64, Keys> = BTreeMap::new();
    for key in keys {
        let Keys { start, end } = match key.len() < SPAN_BYTES_MAX {
            true => Keys::one(Bytes::copy_from_slice(key)),
            false => Keys::prefix(Bytes::copy_from_slice(&key[..SPAN_BYTES_MAX])),
        };
        let tag = placement::hash(key);
        let span = spans.entry(tag).or_insert_with(|| Keys { start: start.clone(), end: end.clone() });
        span.start = start.min(span.start.clone());
        if end.is_empty() || !span.ends_after(&end) {
            span.end = end;
        }
    }
    spans
}

/// What the coordinator learns from the evaluation of a slice. The positions are those in the slice.
#[derive(Debug, Clone, PartialEq)]
pub struct Report {
    failed_condition: Option<u32>,
    then: Result<Outcome>,
    otherwise: Result<Outcome>,
}

/// What a branch would return, if it is chosen.
#[derive(Debug, Clone, Default, PartialEq)]
struct Outcome {
    /// Only the results are set.
    response: TxnResponse,
    usage: Usage,
    has_writes: bool,
    growth: Growth,
}

impl Report {
    /// Separates what the coordinator needs from the records of both branches.
    pub(super) fn of(Branches { failed_condition, then, otherwise }: Branches) -> (Report, [Changed; 2]) {
        let separate = |branch: Result<Branch>| match branch {
            Ok(Branch { results, changed, growth, usage }) => {
                let response = TxnResponse { results, ..TxnResponse::default() };
                (Ok(Outcome { response, usage, has_writes: !changed.is_empty(), growth }), changed)
            }
            Err(error) => (Err(error), Changed::new()),
        };
        let (then, records_then) = separate(then);
        let (otherwise, records_otherwise) = separate(otherwise);
        (Report { failed_condition, then, otherwise }, [records_then, records_otherwise])
    }

    pub fn has_failed_condition(&self) -> bool {
        self.failed_condition.is_some()
    }

    /// Returns the memory that the results need, in bytes.
    pub fn bytes(&self) -> usize {
        [&self.then, &self.otherwise]
            .into_iter()
            .flatten()
            .map(|outcome| {
                response_bytes(&outcome.response)
                    + outcome.growth.iter().map(|change| size_of_val(change) + change.0.len()).sum::<usize>()
            })
            .sum()
    }
}

impl BorshSerialize for Report {
    fn serialize<W: io::Write>(&self, writer: &mut W) -> io::Result<()> {
        self.failed_condition.serialize(writer)?;
        for branch in [&self.then, &self.otherwise] {
            let reply = to_reply(branch.as_ref().map(|outcome| outcome.response.encode_to_vec()));
            let (usage, has_writes) =
                branch.as_ref().map(|outcome| (outcome.usage, outcome.has_writes)).unwrap_or_default();
            let growth = branch.as_ref().map_or(&[][..], |outcome| &outcome.growth);
            (reply, usage, has_writes, growth).serialize(writer)?;
        }
        Ok(())
    }
}

impl BorshDeserialize for Report {
    fn deserialize_reader<R: io::Read>(reader: &mut R) -> io::Result<Report> {
        let (failed_condition, then, otherwise) = BorshDeserialize::deserialize_reader(reader)?;
        let branch = |(reply, usage, has_writes, growth): (Reply, Usage, bool, Growth)| {
            Ok(Outcome { response: from_reply(reply)?, usage, has_writes, growth })
        };
        Ok(Report { failed_condition, then: branch(then), otherwise: branch(otherwise) })
    }
}

/// The results of the slices so far.
#[derive(Debug, Clone, Default)]
pub struct Merger {
    failed_condition: Option<u32>,
    then: MergedBranch,
    otherwise: MergedBranch,
}

#[derive(Debug, Clone, Default)]
struct MergedBranch {
    results: Vec<(u32, TxnResult)>,
    usage: Usage,
    has_writes: bool,
    growth: Growth,
    /// The error with the lowest position. An exceeded limit has none, and comes last.
    error: Option<(u32, Error)>,
}

impl Merger {
    pub fn add(&mut self, positions: &Positions, report: Report) {
        // A wrong position comes from a faulty peer. It still says that some condition has failed.
        let failed =
            report.failed_condition.map(|at| positions.conditions.get(at as usize).copied().unwrap_or(0));
        self.failed_condition = self.failed_condition.into_iter().chain(failed).min();
        self.otherwise.add(&positions.otherwise, report.otherwise);
        if self.failed_condition.is_none() {
            self.then.add(&positions.then, report.then);
        }
    }

    pub fn has_failed_condition(&self) -> bool {
        self.failed_condition.is_some()
    }

    /// Returns whether the slices so far write in the branch that `succeeded` selects.
    pub(super) fn has_writes(&self, succeeded: bool) -> bool {
        if succeeded { self.then.has_writes } else { self.otherwise.has_writes }
    }

    /// Returns the growth of the branch that the slices so far select.
    pub(super) fn growth(&self) -> &Growth {
        if self.failed_condition.is_none() { &self.then.growth } else { &self.otherwise.growth }
    }

    /// Returns the result of the whole transaction. Call this once all slices are added.
    pub fn into_response(self) -> Result<TxnResponse> {
        let Merger { failed_condition, then, otherwise } = self;
        let succeeded = failed_condition.is_none();
        let MergedBranch { mut results, error, .. } = if succeeded { then } else { otherwise };
        if let Some((_, error)) = error {
            return Err(error);
        }
        results.sort_unstable_by_key(|(position, _)| *position);
        let results = results.into_iter().map(|(_, result)| result).collect();
        Ok(TxnResponse { succeeded, revision: 0, results, results_lost: false, failed_condition })
    }
}

impl MergedBranch {
    fn add(&mut self, positions: &[u32], outcome: Result<Outcome>) {
        let Err(mut error) = outcome.and_then(|outcome| self.add_results(positions, outcome)) else { return };
        let position =
            error.metadata.get(POSITION).and_then(|at| positions.get(at.parse::<usize>().ok()?)).copied();
        if let Some(position) = position {
            error = error.with(POSITION, position);
        }
        let position = position.unwrap_or(u32::MAX);
        if self.error.as_ref().is_none_or(|(first, _)| position < *first) {
            self.error = Some((position, error));
        }
        self.results.clear();
    }

    fn add_results(&mut self, positions: &[u32], outcome: Outcome) -> Result<()> {
        if outcome.response.results.len() != positions.len() {
            return Err(Error::new(Reason::Internal, "a partition has returned the wrong number of results"));
        }
        self.usage = self.usage.plus(outcome.usage)?;
        self.has_writes |= outcome.has_writes;
        self.growth.extend(outcome.growth);
        if self.error.is_none() {
            self.results.extend(positions.iter().copied().zip(outcome.response.results));
        }
        Ok(())
    }
}

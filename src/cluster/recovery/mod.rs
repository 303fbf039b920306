//! Implements `rushkv recover`, for a cluster in which a group has permanently lost its majority.
//!
//! The operator first stops all surviving nodes. [`inspect`] then creates a [`Report`] on the replicas of each node,
//! and [`plan()`] chooses the most advanced replica of each group from all reports. Finally, [`apply()`] turns each of
//! these replicas into a complete group. The cluster gets a new id, so members that are not in the plan can never
//! return. `docs/operations/lost-majority.md` describes the steps for operators.
//!
//! [`salvage`] is for a stopped node whose files are corrupted.

mod apply;
mod copy;
mod plan;
pub mod salvage;
mod stopped;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub(crate) use apply::refuse_interrupted;
pub use apply::{Applied, apply};
pub use plan::plan;
pub use stopped::inspect;

/// Format version of reports and plans.
const VERSION: u32 = 1;

/// A report on the replicas of a stopped node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Report {
    pub version: u32,
    /// A random id. It makes the recovery of a copy differ from that of the original, so that they get different cluster ids.
    pub id: String,
    pub cluster_id: String,
    pub node: String,
    pub number: u32,
    pub disk_id: String,
    pub replicas: Vec<Replica>,
    /// The cluster according to this node's replica of the metadata group, or `None` if it has no readable one.
    pub cluster: Option<Cluster>,
}

/// A replica on a stopped node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Replica {
    /// The group number: 0 for the metadata group, 1 for partition 0, and so on.
    pub group: u32,
    pub replica: u64,
    /// Index of the last entry in the replica's log. `last_term` is the term of that entry.
    pub last_entry: u64,
    pub last_term: u64,
    /// The newest term in which the replica has voted.
    pub term: u64,
    /// The voters of the group. There are two sets during a membership change.
    pub voters: Vec<Vec<u64>>,
    /// The last hash of the range that the replica serves, if it serves one.
    pub last_hash: Option<u64>,
    /// Why the replica can't be used, or `None` if it can.
    pub problem: Option<String>,
    /// Whether the replica may lack writes that it has acknowledged, or is kept out of its group. It can be chosen, but counts
    /// for no majority.
    pub is_doubtful: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Cluster {
    /// Names of the members by node number.
    pub members: BTreeMap<u32, String>,
    /// The addresses of the members, with which survivors find each other.
    pub addresses: Vec<String>,
    /// Replica ids by partition.
    pub partitions: BTreeMap<u32, Vec<u64>>,
    /// The last hash of each partition that serves.
    pub last_hashes: BTreeMap<u32, u64>,
}

/// The recovery plan, which is the same for all surviving nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Plan {
    pub version: u32,
    pub old_cluster_id: String,
    /// Derived from the reports, so that the same reports always give the same plan.
    pub new_cluster_id: String,
    /// The term in which the recovered groups start. It is higher than any term that a surviving replica has seen.
    pub term: u64,
    /// The replicas that the cluster continues with, by group.
    pub chosen: BTreeMap<u32, Choice>,
    /// Partitions without a usable replica. They are empty after the recovery.
    pub lost_partitions: Vec<u32>,
    /// Partitions whose replica and the metadata group are from different sides of a split.
    pub torn_partitions: Vec<u32>,
    /// Names of the members without a report.
    pub lost_members: Vec<String>,
    pub reports: Vec<Report>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Choice {
    pub node: String,
    pub number: u32,
    pub replica: u64,
    pub last_entry: u64,
    /// Whether most of the group's voters are lost or doubtful. If so, acknowledged entries after `last_entry` may be lost.
    pub may_lack_writes: bool,
}

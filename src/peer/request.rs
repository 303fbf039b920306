//! The requests between members. A new one takes a variant here, and a handler in `router/serve.rs`.
//!
//! Variants and fields are encoded by their position, and consecutive releases have to understand each other. So add
//! variants at the end, and give them a new cluster version in [`PeerRequest::needed_version`].

use std::sync::Arc;

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use rushkv_protocol::txn::Op;

use crate::budget::allowance::Allowance;
use crate::budget::forward_limit::Lane;
use crate::budget::{UserHash, work};
use crate::error::Result;
use crate::kv::txn::snapshot::Reading;
use crate::kv::txn::steps::Step;
use crate::kv::{self, Txn, Write};
use crate::limits::{
    BATCH_OPERATIONS_MAX, KEY_BYTES_MAX, PARTITIONS_MAX, bounded_list, check_key, check_size,
};
use crate::meta::Generations;
use crate::request::{
    Attempt, BackfillRequest, Consistency, FeedRequest, KeepSnapshot, ScanQuery, SnapshotId,
};
use crate::transport::Kind;
use crate::types::{GroupId, PartitionId, ReplicaId};
use crate::version::FIRST_VERSION;

/// What precedes each request. The timeout travels outside, because it shrinks while the request waits to be sent.
#[derive(Debug, Clone, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Header {
    pub cluster_id: String,
    /// The revision of the users that the call was authorized with, or 0 if it needs no token.
    pub users_revision: u64,
    /// Whose share and queue the call uses. `None` stands for the node itself.
    pub client: Option<UserHash>,
    pub allowance: Allowance,
}

/// A request to the leader of a group, unless its variant says otherwise. It is never forwarded again.
#[derive(Debug, Clone, PartialEq, BorshSerialize, BorshDeserialize)]
pub enum PeerRequest {
    /// Returns the `Outcome`.
    Write {
        partition: PartitionId,
        write: Write,
        attempt: Option<Attempt>,
    },
    /// Proposes an encoded command, and returns the encoded response.
    Propose {
        group: GroupId,
        command: Bytes,
        attempt: Option<Attempt>,
    },
    /// Returns an `Option<Record>` for as many keys as fit into a message. Any replica serves a stale read.
    Get {
        partition: PartitionId,
        #[borsh(deserialize_with = "bounded_list::<BATCH_OPERATIONS_MAX, _>")]
        keys: Vec<Bytes>,
        consistency: Consistency,
    },
    /// Returns one `ScanPage` from these partitions, or from the node's pins of a snapshot.
    Scan {
        partitions: Generations,
        query: Box<ScanQuery>,
    },
    /// Returns the `TxnResponse`.
    Txn {
        home: PartitionId,
        txn: Arc<Txn>,
        attempt: Option<Attempt>,
    },
    /// Runs a step of a transaction, and returns its `Answer`.
    Step {
        partition: PartitionId,
        step: Step,
    },
    /// Returns a `FeedResponse`.
    Feed(Box<FeedRequest>),
    /// Returns a `Read` from the recent changes that any replica has in memory.
    Backfill(BackfillRequest),
    /// Returns the `PartitionState`.
    State {
        partition: PartitionId,
        generation: u64,
    },
    /// Returns the `Confirmed` members of the group.
    Membership(GroupId),
    Node(NodeRequest),
    /// To a node with pins of the snapshot. Returns whether it has all of them.
    KeepSnapshot(KeepSnapshot),
    /// To a node with pins of the snapshot. Returns a `PinnedRecord` for as many keys as fit into a message.
    GetPinned {
        id: SnapshotId,
        #[borsh(deserialize_with = "bounded_list::<BATCH_OPERATIONS_MAX, _>")]
        keys: Vec<Bytes>,
    },
    /// To any node. Removes the pins of the snapshot with this number.
    CloseSnapshot(u64),
}

/// A request for the parts above the router. `node.rs` has the handlers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum NodeRequest {
    /// Returns a `DescribeResponse`.
    Describe,
    /// Returns the hash of a replica at a log index.
    HashAt { partition: PartitionId, replica: ReplicaId, index: u64 },
    /// Returns the `Comparison` of the replicas of a partition that the node leads.
    Compare(PartitionId),
    /// Starts a scrub.
    Scrub,
    /// Starts a compaction.
    Compact,
    /// Returns a `UsageReport`.
    Usage,
    /// Returns a `TopResponse` with the calls that the node has received.
    Top,
}

/// How both nodes treat a request.
#[derive(Debug, Clone, Copy)]
pub struct Properties {
    /// A `Write` must not be repeated after a lost response. Any request that is safe to repeat is a `Read`.
    pub kind: Kind,
    /// With `partition`, the limit that a client's call counts towards while it waits for the response.
    pub lane: Lane,
    pub partition: PartitionId,
    pub records: Records,
    pub shutdown: Shutdown,
}

/// What limits the records in a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Records {
    /// There are none, and the response is never refused.
    None,
    /// An allowance. A call that exceeds it waits in this queue, and is repeated.
    Allowance(work::Kind),
    /// They end when a message is full. The call starts only if there is room for one.
    Page,
}

/// What a node that is stopping does with a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Shutdown {
    /// It refuses new ones, and waits for those in flight.
    Waits,
    /// It refuses new ones, but does not wait.
    Refuses,
    Serves,
}

impl PeerRequest {
    pub fn properties(&self) -> Properties {
        use Kind::{Read, Write};
        use Lane::{Batch, SingleKey};
        use Shutdown::{Refuses, Serves, Waits};
        let row = |kind, lane, partition, records, shutdown| Properties {
            kind,
            lane,
            partition,
            records,
            shutdown,
        };
        // For the requests that are about no partition.
        let any = PartitionId(0);
        match self {
            Self::Write { partition, .. } => row(Write, SingleKey, *partition, Records::None, Waits),
            Self::Propose { group, .. } => {
                row(Write, Batch, group.partition().unwrap_or(any), Records::None, Waits)
            }
            Self::Get { partition, keys, .. } if keys.len() == 1 => {
                row(Read, SingleKey, *partition, Records::Allowance(work::Kind::Get), Waits)
            }
            Self::Get { partition, .. } => row(Read, Batch, *partition, Records::Page, Waits),
            Self::Scan { partitions, .. } => {
                row(Read, Batch, partitions.keys().next().copied().unwrap_or(any), Records::Page, Waits)
            }
            Self::Txn { home, txn, .. } => {
                row(if txn.is_read_only() { Read } else { Write }, SingleKey, *home, records_of(txn), Waits)
            }
            Self::Step { partition, step } => {
                let (kind, records) = match step {
                    // A second Prepare would wait for the lock of the first, or commit again after its Finish.
                    Step::Prepare(prepare) => (Write, records_of(&prepare.slice)),
                    Step::Open(open) => match &open.reading {
                        Reading::Slice(slice) => (Read, records_of(slice)),
                        Reading::Pin(_) | Reading::State => (Read, Records::None),
                    },
                    Step::Finish(_) | Step::Ask(_) | Step::Validate(_) | Step::Poll(_) | Step::Release(_) => {
                        (Read, Records::None)
                    }
                };
                // The calls that a shutdown waits for may need their locks released.
                row(kind, Lane::Step, *partition, records, Serves)
            }
            Self::Feed(feed) => row(Read, Batch, feed.partition, Records::Page, Refuses),
            Self::Backfill(backfill) => row(Read, Batch, backfill.partition, Records::Page, Refuses),
            Self::State { partition, .. } => row(Read, Batch, *partition, Records::None, Refuses),
            Self::GetPinned { .. } => row(Read, Batch, any, Records::Page, Waits),
            Self::KeepSnapshot(_) | Self::CloseSnapshot(_) => row(Read, Batch, any, Records::None, Refuses),
            Self::Membership(_)
            | Self::Node(NodeRequest::Describe | NodeRequest::Usage | NodeRequest::Top) => {
                row(Read, Batch, any, Records::None, Serves)
            }
            Self::Node(NodeRequest::HashAt { partition, .. } | NodeRequest::Compare(partition)) => {
                row(Read, Batch, *partition, Records::None, Waits)
            }
            Self::Node(NodeRequest::Scrub | NodeRequest::Compact) => {
                row(Read, Batch, any, Records::None, Waits)
            }
        }
    }

    /// Returns the lowest cluster version at which every member understands the request, and its sender the response.
    /// [`Peers::call`](super::Peers::call) sends it only from then on.
    pub fn needed_version(&self) -> u32 {
        match self {
            Self::Write { write, .. } => kv::needed_version(write),
            Self::Txn { txn, .. } => kv::needed_version_of(txn),
            Self::Step { step, .. } => match step {
                Step::Prepare(prepare) => kv::needed_version_of(&prepare.slice),
                Step::Open(open) => match &open.reading {
                    Reading::Slice(slice) => kv::needed_version_of(slice),
                    Reading::Pin(_) | Reading::State => FIRST_VERSION,
                },
                Step::Finish(_) | Step::Ask(_) | Step::Validate(_) | Step::Poll(_) | Step::Release(_) => {
                    FIRST_VERSION
                }
            },
            // The proposer has checked the version of the command before it encoded it.
            Self::Propose { .. } => FIRST_VERSION,
            Self::Get { .. }
            | Self::Scan { .. }
            | Self::Feed(_)
            | Self::Backfill(_)
            | Self::State { .. }
            | Self::Membership(_)
            | Self::KeepSnapshot(_)
            | Self::GetPinned { .. }
            | Self::CloseSnapshot(_)
            | Self::Node(
                NodeRequest::Describe
                | NodeRequest::HashAt { .. }
                | NodeRequest::Compare(_)
                | NodeRequest::Scrub
                | NodeRequest::Compact
                | NodeRequest::Usage
                | NodeRequest::Top,
            ) => FIRST_VERSION,
        }
    }

    /// Checks the limits that the entry point checks for clients. The replicas check all writes and steps themselves.
    pub fn check(&self) -> Result<()> {
        match self {
            Self::Get { keys, .. } | Self::GetPinned { keys, .. } => {
                keys.iter().try_for_each(|key| check_key(key))
            }
            Self::Scan { partitions, query } => {
                check_size("the scan has", partitions.len(), PARTITIONS_MAX as usize, "partitions")?;
                // A bound may be the successor of a key, and thus one byte longer than the longest key.
                for (subject, bound) in [("start is", &query.start), ("end is", &query.end)] {
                    check_size(subject, bound.as_ref().map_or(0, Bytes::len), KEY_BYTES_MAX + 1, "bytes")?;
                }
                Ok(())
            }
            Self::Txn { txn, .. } => txn.check(),
            Self::Write { .. }
            | Self::Propose { .. }
            | Self::Step { .. }
            | Self::Feed(_)
            | Self::Backfill(_)
            | Self::State { .. }
            | Self::KeepSnapshot(_)
            | Self::CloseSnapshot(_)
            | Self::Membership(_)
            | Self::Node(_) => Ok(()),
        }
    }
}

fn records_of(txn: &Txn) -> Records {
    if txn.then.iter().chain(&txn.otherwise).all(|op| matches!(op, Op::Write(_))) {
        return Records::None;
    }
    Records::Allowance(if txn.is_read_only() { work::Kind::Get } else { work::Kind::Write })
}

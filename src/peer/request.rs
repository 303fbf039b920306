//! The requests between members: each with its fields, the type of its response, and its [`Properties`]. A new one takes an
//! entry here, and a [`Handler`](super::Handler) in `router/serve.rs`, or in `node/requests.rs` if it needs a part above the router.
//!
//! Requests and fields are encoded by their position, and consecutive releases have to understand each other. So add an
//! entry at the end of its list, and give it a new cluster version.

use std::sync::Arc;

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use prost::Message;
use rushkv_protocol::txn::Op;

use super::reply::{KeyResults, Response, responses};
use crate::budget::allowance::Allowance;
use crate::budget::forward_limit::Lane;
use crate::budget::{UserHash, work};
use crate::codec::{decode, encode};
use crate::error::Result;
use crate::kv;
use crate::kv::txn::snapshot::Reading;
use crate::kv::txn::steps;
use crate::limits::{
    BATCH_OPERATIONS_MAX, KEY_BYTES_MAX, PARTITIONS_MAX, bounded_list, check_key, check_size,
};
use crate::meta::Generations;
use crate::proto::v1;
use crate::raft::RequestId;
use crate::replicas::Confirmed;
use crate::replicas::quotas::UsageReport;
use crate::replicas::snapshots::PinnedRecord;
use crate::request::{
    Attempt, BackfillRequest, Consistency, FeedRequest, FeedResponse, Grouping, KeepSnapshot, ScanPage,
    ScanQuery, SnapshotId, Stretch, Stride,
};
use crate::transport::Kind;
use crate::types::{GroupId, PartitionId, ReplicaId};
use crate::version::{FIRST_VERSION, VERSION_6};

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

/// A request that a node can run for itself, or for another member. It is never forwarded again.
pub trait Request: Send {
    type Response: Response + Send;

    fn properties(&self) -> Properties;

    fn into_wire(self) -> PeerRequest;
}

/// Defines a struct for each request, and an enum of them all, which gives them their positions.
macro_rules! requests {
    ($(#[$about:meta])* $list:ident: $(
        $(#[$doc:meta])* $name:ident { $($(#[$attribute:meta])* $field:ident: $type:ty),* } -> $response:ty
        $properties:block
    )*) => {
        $(#[$about])*
        #[derive(Debug, Clone, PartialEq, BorshSerialize, BorshDeserialize)]
        pub enum $list {
            $($name($name)),*
        }

        impl $list {
            pub fn properties(&self) -> Properties {
                match self {
                    $(Self::$name(request) => request.properties()),*
                }
            }
        }

        $(
            $(#[$doc])*
            #[derive(Debug, Clone, PartialEq, BorshSerialize, BorshDeserialize)]
            pub struct $name {
                $($(#[$attribute])* pub $field: $type),*
            }

            impl Request for $name {
                type Response = $response;

                #[allow(unused_variables)] // most properties depend on few of the fields
                fn properties(&self) -> Properties {
                    let $name { $($field),* } = self;
                    $properties
                }

                fn into_wire(self) -> PeerRequest {
                    $list::$name(self).into()
                }
            }
        )*
    };
}

requests! {
    /// The requests that the router and the replicas handle. They go to the leader of their group, unless they say otherwise.
    PeerRequest:

    Write { partition: PartitionId, write: kv::Write, attempt: Option<Attempt> } -> kv::Outcome {
        Properties { kind: Kind::Write, ..for_keys(kv::needed_version(write), partition.group()) }
    }

    /// Proposes an encoded command, and returns the encoded response. The proposer has checked the version of the command.
    Propose { group: GroupId, command: Bytes, attempt: Option<Attempt> } -> Bytes {
        Properties { kind: Kind::Write, is_counted: *group != GroupId::META, ..read(FIRST_VERSION, *group) }
    }

    /// Reads as many keys as fit into a message. Any replica serves a stale read.
    Get {
        partition: PartitionId,
        #[borsh(deserialize_with = "bounded_list::<BATCH_OPERATIONS_MAX, _>")]
        keys: Vec<Bytes>,
        consistency: Consistency
    } -> KeyResults {
        let (lane, records) = match keys.len() {
            1 => (Lane::SingleKey, Records::Allowance(work::Kind::Get)),
            _ => (Lane::Batch, Records::Page),
        };
        Properties { lane, records, ..for_keys(FIRST_VERSION, partition.group()) }
    }

    /// Reads one page from these partitions, or from the node's pins of a snapshot.
    Scan { partitions: Generations, query: Box<ScanQuery> } -> ScanPage {
        let first = partitions.keys().next().copied().unwrap_or_default();
        Properties { records: Records::Page, ..read(FIRST_VERSION, first.group()) }
    }

    Txn { home: PartitionId, txn: Arc<kv::Txn>, attempt: Option<Attempt> } -> v1::TxnResponse {
        let kind = if txn.is_read_only() { Kind::Read } else { Kind::Write };
        Properties { kind, records: records_of(txn), ..for_keys(kv::needed_version_of(txn), home.group()) }
    }

    /// Runs a step of a transaction. `router/txn/step.rs` names the answer to each.
    Step { partition: PartitionId, step: steps::Step } -> steps::Answer {
        of_step(step, partition.group())
    }

    Feed { request: Box<FeedRequest> } -> FeedResponse {
        Properties { records: Records::Page, ..not_awaited(FIRST_VERSION, request.partition.group()) }
    }

    /// To any replica. Reads the recent changes that it has in memory.
    Backfill { request: BackfillRequest } -> kv::feed::Read {
        Properties { records: Records::Page, ..not_awaited(FIRST_VERSION, request.partition.group()) }
    }

    State { partition: PartitionId, generation: u64 } -> v1::PartitionState {
        not_awaited(FIRST_VERSION, partition.group())
    }

    Membership { group: GroupId } -> Confirmed {
        always_served(FIRST_VERSION)
    }

    /// Carries a request of the second list, which names the response.
    Node { request: NodeRequest } -> () {
        request.properties()
    }

    /// To a node with pins of the snapshot. Returns whether it has all of them.
    KeepPins { keep: KeepSnapshot } -> bool {
        not_awaited(FIRST_VERSION, GroupId::META)
    }

    /// To a node with pins of the snapshot. Reads as many keys as fit into a message.
    GetPinned {
        id: SnapshotId,
        #[borsh(deserialize_with = "bounded_list::<BATCH_OPERATIONS_MAX, _>")]
        keys: Vec<Bytes>
    } -> Vec<PinnedRecord> {
        Properties { records: Records::Page, ..read(FIRST_VERSION, GroupId::META) }
    }

    /// To any node. Removes the pins of the snapshot with this number.
    RemovePins { number: u64 } -> () {
        not_awaited(FIRST_VERSION, GroupId::META)
    }

    /// Counts the first and the last keys of a stretch.
    Count { stretch: Box<Stretch>, grouping: Option<Grouping> } -> Stride {
        Properties { records: Records::Page, ..read(VERSION_6, stretch.partition.group()) }
    }

    /// Returns a revision that divides the writes to a stretch into those before and those after this call.
    Mark { stretch: Box<Stretch> } -> u64 {
        read(VERSION_6, stretch.partition.group())
    }

    /// Deletes the first keys of a stretch that are not newer than a mark. A second attempt with the same id only repeats their number.
    Delete { stretch: Box<Stretch>, mark: u64, id: RequestId } -> Stride {
        Properties { kind: Kind::Write, ..read(VERSION_6, stretch.partition.group()) }
    }
}

requests! {
    /// The requests for the parts above the router. They go to any node, unless they say otherwise.
    NodeRequest:

    /// Describes the node, and the partitions that it leads.
    Describe {} -> v1::DescribeResponse { always_served(FIRST_VERSION) }

    /// Returns the hash of a replica at a log index.
    HashAt { partition: PartitionId, replica: ReplicaId, index: u64 } -> u128 { read(FIRST_VERSION, partition.group()) }

    /// To the leader. It counts as a read, because a second comparison does no harm.
    Compare { partition: PartitionId } -> v1::Comparison { read(FIRST_VERSION, partition.group()) }

    /// Starts a scrub.
    Scrub {} -> () { read(FIRST_VERSION, GroupId::META) }

    /// Starts a compaction.
    Compact {} -> () { read(FIRST_VERSION, GroupId::META) }

    Usage {} -> UsageReport { always_served(FIRST_VERSION) }

    /// Describes the calls that the node has received.
    Top {} -> v1::TopResponse { always_served(FIRST_VERSION) }
}

responses! {
    encode, |bytes: Bytes| decode("response", &bytes);
    (), bool, u64, u128, Bytes, kv::Outcome, ScanPage, Stride, steps::Answer, FeedResponse, kv::feed::Read, Confirmed,
    UsageReport
}

// These consist of messages of the public API, and keep their encoding.
responses! {
    Message::encode_to_vec, Message::decode;
    v1::TxnResponse, v1::PartitionState, v1::DescribeResponse, v1::Comparison, v1::TopResponse
}

impl From<NodeRequest> for PeerRequest {
    fn from(request: NodeRequest) -> PeerRequest {
        PeerRequest::Node(Node { request })
    }
}

/// How both nodes treat a request.
#[derive(Debug, Clone, Copy)]
pub struct Properties {
    /// The lowest cluster version at which every member understands the request, and its sender the response.
    pub needed_version: u32,
    /// Whose leader the request goes to. A request that is about no partition names group 0.
    pub group: GroupId,
    /// A `Write` must not be repeated after a lost response. Any request that is safe to repeat is a `Read`.
    pub kind: Kind,
    /// With `group`, the limit that a client's call counts towards while it waits for the response.
    pub lane: Lane,
    pub records: Records,
    pub shutdown: Shutdown,
    /// Whether the metrics of routing count it as a read or a write of keys.
    pub is_counted: bool,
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

/// Returns the properties of a read without records. All others start from these.
fn read(needed_version: u32, group: GroupId) -> Properties {
    Properties {
        needed_version,
        group,
        kind: Kind::Read,
        lane: Lane::Batch,
        records: Records::None,
        shutdown: Shutdown::Waits,
        is_counted: false,
    }
}

fn for_keys(needed_version: u32, group: GroupId) -> Properties {
    Properties { lane: Lane::SingleKey, is_counted: true, ..read(needed_version, group) }
}

fn not_awaited(needed_version: u32, group: GroupId) -> Properties {
    Properties { shutdown: Shutdown::Refuses, ..read(needed_version, group) }
}

fn always_served(needed_version: u32) -> Properties {
    Properties { shutdown: Shutdown::Serves, ..read(needed_version, GroupId::META) }
}

fn of_step(step: &steps::Step, group: GroupId) -> Properties {
    use steps::Step::{Ask, Finish, Join, Open, Poll, Prepare, Release, Validate};
    // The calls that a shutdown waits for may need their locks released.
    let plain = Properties { lane: Lane::Step, group, ..always_served(FIRST_VERSION) };
    let with = |slice| Properties {
        needed_version: kv::needed_version_of(slice),
        records: records_of(slice),
        ..plain
    };
    match step {
        // A second Prepare would wait for the lock of the first, or commit again after its Finish.
        Prepare(prepare) => Properties { kind: Kind::Write, ..with(&prepare.slice) },
        Join(prepare) => {
            let of_slice = with(&prepare.slice);
            let needed_version = of_slice.needed_version.max(crate::version::VERSION_5);
            Properties { kind: Kind::Write, needed_version, ..of_slice }
        }
        Open(open) => match &open.reading {
            Reading::Slice(slice) => with(slice),
            // In a pipeline, it would continue without its caller, and could add a pin after its snapshot was closed.
            Reading::Pin(_) | Reading::State => Properties { lane: Lane::LongStep, ..plain },
        },
        Finish(_) | Ask(_) | Validate(_) | Poll(_) | Release(_) => plain,
    }
}

fn records_of(txn: &kv::Txn) -> Records {
    if txn.then.iter().chain(&txn.otherwise).all(|op| matches!(op, Op::Write(_))) {
        return Records::None;
    }
    Records::Allowance(if txn.is_read_only() { work::Kind::Get } else { work::Kind::Write })
}

impl PeerRequest {
    /// Checks the limits that the entry point checks for clients. The replicas check all writes and steps themselves.
    pub fn check(&self) -> Result<()> {
        match self {
            Self::Get(Get { keys, .. }) | Self::GetPinned(GetPinned { keys, .. }) => {
                keys.iter().try_for_each(|key| check_key(key))
            }
            Self::Scan(Scan { partitions, query }) => {
                check_size("the scan has", partitions.len(), PARTITIONS_MAX as usize, "partitions")?;
                // A bound may be the successor of a key, and thus one byte longer than the longest key.
                for (subject, bound) in [("start is", &query.start), ("end is", &query.end)] {
                    check_size(subject, bound.as_ref().map_or(0, Bytes::len), KEY_BYTES_MAX + 1, "bytes")?;
                }
                Ok(())
            }
            Self::Count(Count { stretch, grouping }) => {
                grouping.iter().try_for_each(Grouping::check)?;
                stretch.keys.check()
            }
            Self::Mark(Mark { stretch }) | Self::Delete(Delete { stretch, .. }) => stretch.keys.check(),
            Self::Txn(Txn { txn, .. }) => txn.check(),
            Self::Write(_) | Self::Propose(_) | Self::Step(_) => Ok(()),
            Self::Feed(_) | Self::Backfill(_) | Self::State(_) | Self::Membership(_) => Ok(()),
            Self::Node(_) | Self::KeepPins(_) | Self::RemovePins(_) => Ok(()),
        }
    }
}

//! Opens and closes snapshots. Gets and scans check the rights for their own keys again.

use std::sync::Arc;

use super::{Counted, Request};
use crate::access::{Action, Effect};
use crate::api::Backend;
use crate::api::admission::caller::Caller;
use crate::api::admission::origin::Origin;
use crate::budget::Call;
use crate::error::Result;
use crate::kv::Keys;
use crate::kv::txn::snapshot::Scope;
use crate::limits::{SNAPSHOT_RANGE_BYTES_MAX, SNAPSHOT_RANGES_MAX, check_size};
use crate::proto::v1;
use crate::request::{Routed, SnapshotId};

#[derive(Debug)]
pub(in crate::api) struct OpenSnapshot(Vec<Keys>);

impl OpenSnapshot {
    pub fn from_wire(v1::OpenSnapshotRequest { ranges }: v1::OpenSnapshotRequest) -> Result<OpenSnapshot> {
        if ranges.is_empty() {
            return Ok(OpenSnapshot(vec![Keys::default()]));
        }
        let convert =
            |(index, range)| Keys::from_range(range).map_err(|error| error.in_batch("range", index));
        ranges.into_iter().enumerate().map(convert).collect::<Result<_>>().map(OpenSnapshot)
    }
}

impl Request for OpenSnapshot {
    type Response = v1::OpenSnapshotResponse;

    fn effect(&self) -> Effect {
        Effect::Read
    }

    fn check(self, caller: &Caller) -> Result<Self> {
        check_size("the snapshot has", self.0.len(), SNAPSHOT_RANGES_MAX, "ranges")?;
        check_size(
            "the ranges of the snapshot are",
            self.request_bytes(),
            SNAPSHOT_RANGE_BYTES_MAX,
            "bytes",
        )?;
        for keys in &self.0 {
            keys.check()?;
            match *keys == Keys::one(keys.start.clone()) {
                true => caller.check_key(Action::Read, &keys.start)?,
                false => {
                    let start = (!keys.start.is_empty()).then_some(&keys.start[..]);
                    caller.check_range(Action::Read, start, keys.upper())?;
                }
            }
        }
        Ok(self)
    }

    async fn run(self, node: &Arc<impl Backend>, _: &Origin, call: &Call) -> Routed<Self::Response> {
        let id = node.open_snapshot(Scope::new(self.0), call).await;
        id.map(|id| v1::OpenSnapshotResponse { snapshot: id.to_string() }).into()
    }
}

impl Counted for OpenSnapshot {
    fn method(&self) -> &'static str {
        "OpenSnapshot"
    }

    fn request_bytes(&self) -> usize {
        self.0.iter().map(|keys| keys.start.len() + keys.end.len()).sum()
    }
}

#[derive(Debug)]
pub(in crate::api) struct CloseSnapshot(SnapshotId);

impl CloseSnapshot {
    pub fn from_wire(request: v1::CloseSnapshotRequest) -> Result<CloseSnapshot> {
        request.snapshot.parse().map(CloseSnapshot)
    }
}

impl Request for CloseSnapshot {
    type Response = v1::CloseSnapshotResponse;

    fn effect(&self) -> Effect {
        Effect::Read
    }

    /// A user can close only its own snapshots, which needs no right.
    fn check(self, _: &Caller) -> Result<Self> {
        Ok(self)
    }

    async fn run(self, node: &Arc<impl Backend>, _: &Origin, call: &Call) -> Routed<Self::Response> {
        node.close_snapshot(&self.0, call).await;
        Ok(v1::CloseSnapshotResponse {}).into()
    }
}

impl Counted for CloseSnapshot {
    fn method(&self) -> &'static str {
        "CloseSnapshot"
    }
}

//! Counts and deletes ranges. A token contains keys, so each call checks the rights for the whole range.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;

use super::{Counted, Request};
use crate::access::{Action, Effect, range_prefix};
use crate::api::Backend;
use crate::api::admission::caller::Caller;
use crate::api::admission::origin::Origin;
use crate::budget::Call;
use crate::error::{Error, Result, invalid};
use crate::kv::Keys;
use crate::proto::v1;
use crate::request::{Grouping, Routed};
use crate::runtime::unix_ms;

#[derive(Debug)]
pub(in crate::api) struct Count {
    keys: Keys,
    grouping: Option<Grouping>,
    token: Bytes,
}

impl Count {
    pub fn from_wire(request: v1::CountRequest) -> Result<Count> {
        let v1::CountRequest { prefix, start, end, page_token: token, separator, depth } = request;
        let is_grouped = !separator.is_empty() || depth > 0;
        if is_grouped && !(start.is_empty() && end.is_empty()) {
            return invalid("a separator can't be combined with start or end; set a prefix");
        }
        let grouping =
            is_grouped.then(|| Grouping { common_bytes: prefix.len(), separator, depth: depth.max(1) });
        Ok(Count { keys: Keys::from_wire(prefix, start, end)?, grouping, token })
    }
}

impl Request for Count {
    type Response = v1::CountResponse;

    fn effect(&self) -> Effect {
        Effect::Read
    }

    fn check(self, caller: &Caller) -> Result<Self> {
        self.keys.check()?;
        self.grouping.iter().try_for_each(Grouping::check)?;
        check_rights(Action::Read, &self.keys, caller).map(|()| self)
    }

    async fn run(self, node: &Arc<impl Backend>, origin: &Origin, call: &Call) -> Routed<Self::Response> {
        let counted = node.count(&self.keys, self.grouping, &self.token, call).await;
        let traffic = node.traffic();
        let note = |(response, keys)| {
            traffic.count_range(origin.traffic(traffic), prefix_of(&self.keys), Effect::Read, keys);
            response
        };
        counted.map(note).into()
    }
}

impl Counted for Count {
    fn method(&self) -> &'static str {
        "Count"
    }

    fn sent(response: &Self::Response) -> (usize, Option<&Error>) {
        (response.encoded_len(), None)
    }
}

#[derive(Debug)]
pub(in crate::api) struct DeleteRange {
    keys: Keys,
    token: Bytes,
}

impl DeleteRange {
    pub fn from_wire(request: v1::DeleteRangeRequest) -> Result<DeleteRange> {
        let v1::DeleteRangeRequest { prefix, start, end, page_token: token } = request;
        Ok(DeleteRange { keys: Keys::from_wire(prefix, start, end)?, token })
    }
}

impl Request for DeleteRange {
    type Response = v1::DeleteRangeResponse;

    fn effect(&self) -> Effect {
        if self.token.is_empty() { Effect::Read } else { Effect::Write }
    }

    fn check(self, caller: &Caller) -> Result<Self> {
        self.keys.check_deletable()?;
        check_rights(Action::Write, &self.keys, caller)?;
        check_rights(Action::Read, &self.keys, caller).map(|()| self)
    }

    async fn run(self, node: &Arc<impl Backend>, origin: &Origin, call: &Call) -> Routed<Self::Response> {
        let began = unix_ms();
        let deleted = node.delete_range(&self.keys, &self.token, call).await;
        let (traffic, prefix) = (node.traffic(), prefix_of(&self.keys));
        let note = |(response, keys)| {
            traffic.count_range(origin.traffic(traffic), prefix, Effect::Write, keys);
            if keys > 0 {
                traffic.deletions.lock().add(&origin.actor(), prefix, keys, (began, unix_ms()));
            }
            response
        };
        deleted.map(note).into()
    }
}

impl Counted for DeleteRange {
    fn method(&self) -> &'static str {
        "DeleteRange"
    }
}

fn prefix_of(keys: &Keys) -> &[u8] {
    range_prefix(Some(&keys.start), keys.upper())
}

fn check_rights(action: Action, keys: &Keys, caller: &Caller) -> Result<()> {
    caller.check_range(action, (!keys.start.is_empty()).then_some(&keys.start[..]), keys.upper())
}

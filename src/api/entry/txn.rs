//! The rights and the memory that a transaction needs.

use std::sync::Arc;

use rushkv_protocol::txn::{Access, Op};

use super::{Deletes, Request, bind, check_rights};
use crate::access::{Action, Effect};
use crate::api::Backend;
use crate::api::admission::caller::Caller;
use crate::api::admission::origin::Origin;
use crate::budget::Call;
use crate::budget::fair_share::Resource;
use crate::error::Result;
use crate::kv::Txn;
use crate::kv::txn::{response_bytes, shortened};
use crate::limits::{OPERATION_BYTES, TXN_BYTES};
use crate::proto::v1::{TxnResponse, txn_result};
use crate::request::{Attempt, Routed};

impl Request for (Txn, Option<Attempt>) {
    type Response = TxnResponse;

    fn effect(&self) -> Effect {
        if self.0.is_read_only() { Effect::Read } else { Effect::Write }
    }

    /// Checks both branches, because otherwise the error would reveal which one was taken.
    fn check(self, caller: &Caller) -> Result<Self> {
        let (txn, attempt) = self;
        txn.check()?;
        txn.accesses().try_for_each(|access| match access {
            Access::Read(key) => caller.check_key(Action::Read, key),
            Access::Scan(keys) => caller.check_range(Action::Read, Some(&keys.start), keys.upper()),
            Access::Write(write) => check_rights(write, caller),
        })?;
        Ok((txn, attempt.map(|attempt| bind(attempt, caller))))
    }

    async fn run(self, node: &Arc<impl Backend>, origin: &Origin, call: &Call) -> Routed<TxnResponse> {
        let (effect, (txn, attempt)) = (self.effect(), self);
        let has_room = |bytes| origin.share.check_room(Resource::Responses, bytes);
        let bytes = TXN_BYTES + txn.accesses().count() * OPERATION_BYTES;
        let _operations = match has_room(0).and_then(|()| origin.share.reserve(Resource::Requests, bytes)) {
            Ok(grant) => grant,
            Err(error) => return Err(error).into(),
        };
        let [then, otherwise] = [true, false].map(|succeeded| {
            let ops = txn.branch(succeeded).iter();
            Deletes::among(ops.map(|op| if let Op::Write(write) = op { Some(write) } else { None }))
        });
        let done = node.txn(txn, attempt, call).await;
        if let Ok(TxnResponse { succeeded, results, .. }) = &done.result {
            let existed = |at: usize| {
                let result = results.get(at).and_then(|result| result.result.as_ref());
                matches!(result, Some(txn_result::Result::Delete(deleted)) if deleted.existed)
            };
            (if *succeeded { then } else { otherwise }).count(node.traffic(), origin, existed);
        }
        // Results from another node have not been counted yet.
        done.and_then(|response| {
            let bytes = response_bytes(&response);
            match effect {
                Effect::Read => has_room(bytes).map(|()| response),
                // It is too late for an error.
                Effect::Write if has_room(bytes).is_err() => Ok(shortened(&response)),
                Effect::Write => Ok(response),
            }
        })
    }
}

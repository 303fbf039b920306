//! Converts writes and their outcomes to and from gRPC messages, for the client and the server. The messages of a batch
//! are the common form: those of single calls and of pipelines only wrap them differently.

use bytes::Bytes;

use super::{Action, Attempt, Outcome, Write};
use crate::error::{Result, invalid};
use crate::proto::v1;
use crate::proto::v1::precondition::Condition;
use crate::proto::v1::write_operation::Operation;
use crate::proto::v1::write_outcome::Outcome as Response;
use crate::{Etag, Precondition};

#[doc(hidden)]
impl Write {
    pub fn to_wire(&self, attempt: Option<Attempt>) -> Operation {
        let (key, precondition) = (self.key.clone(), precondition_to_wire(self.precondition));
        let (request_id, known_revision) = Attempt::to_wire(attempt);
        let ttl_ms = self.action.properties().ttl_ms.unwrap_or(0);
        match self.action.clone() {
            Action::Put { value, .. } | Action::PutKeepingTtl { value } => {
                let keep_ttl = matches!(self.action, Action::PutKeepingTtl { .. });
                Operation::Put(v1::PutRequest {
                    key,
                    value,
                    precondition,
                    ttl_ms,
                    request_id,
                    known_revision,
                    keep_ttl,
                })
            }
            Action::Delete => {
                Operation::Delete(v1::DeleteRequest { key, precondition, request_id, known_revision })
            }
            Action::Touch { .. } | Action::Persist => {
                let persist = self.action == Action::Persist;
                Operation::Touch(v1::TouchRequest {
                    key,
                    ttl_ms,
                    precondition,
                    request_id,
                    known_revision,
                    persist,
                })
            }
            Action::Add { delta, .. } => Operation::Add(v1::AddRequest {
                key,
                delta,
                precondition,
                request_id,
                known_revision,
                ttl_ms,
            }),
        }
    }

    /// Converts a message. The result still has to be [checked](Write::check).
    pub fn from_wire(operation: Operation) -> Result<(Write, Option<Attempt>)> {
        let optional = |ttl_ms| (ttl_ms > 0).then_some(ttl_ms);
        let (action, key, precondition, request_id, known_revision) = match operation {
            Operation::Put(it) => {
                let action = match (it.keep_ttl, optional(it.ttl_ms)) {
                    (false, ttl_ms) => Action::Put { value: it.value, ttl_ms },
                    (true, None) => Action::PutKeepingTtl { value: it.value },
                    (true, Some(_)) => return invalid("the put has both ttl_ms and keep_ttl; omit one"),
                };
                (action, it.key, it.precondition, it.request_id, it.known_revision)
            }
            Operation::Delete(it) => {
                (Action::Delete, it.key, it.precondition, it.request_id, it.known_revision)
            }
            Operation::Touch(it) => {
                let action = match (it.persist, it.ttl_ms) {
                    (false, ttl_ms) => Action::Touch { ttl_ms },
                    (true, 0) => Action::Persist,
                    (true, _) => return invalid("the touch has both ttl_ms and persist; omit one"),
                };
                (action, it.key, it.precondition, it.request_id, it.known_revision)
            }
            Operation::Add(it) => {
                let action = Action::Add { delta: it.delta, ttl_ms: optional(it.ttl_ms) };
                (action, it.key, it.precondition, it.request_id, it.known_revision)
            }
        };
        let write = Write { key, precondition: precondition_from_wire(precondition)?, action };
        Ok((write, Attempt::from_wire(&request_id, known_revision)?))
    }
}

impl Attempt {
    /// Returns the fields `request_id` and `known_revision`.
    pub fn to_wire(attempt: Option<Attempt>) -> (Bytes, u64) {
        attempt.map_or((Bytes::new(), 0), |it| (Bytes::copy_from_slice(&it.id), it.known_revision))
    }

    /// Returns `None` if the request id is empty.
    pub fn from_wire(request_id: &[u8], known_revision: u64) -> Result<Option<Attempt>> {
        match request_id.try_into() {
            Ok(id) => Ok(Some(Attempt { id, known_revision })),
            Err(_) if request_id.is_empty() && known_revision == 0 => Ok(None),
            // The client would repeat the write, and expect it to take effect only once.
            Err(_) if request_id.is_empty() => {
                invalid("known_revision needs a request_id; set both or neither")
            }
            Err(_) => invalid(format!("the request id has {} bytes; it must have 16", request_id.len())),
        }
    }
}

fn precondition_to_wire(precondition: Precondition) -> Option<v1::Precondition> {
    let condition = match precondition {
        Precondition::None => return None,
        Precondition::Version(version) => Condition::Version(version),
        Precondition::Absent => Condition::Absent(true),
        Precondition::CreateRevision(revision) => Condition::CreateRevision(revision),
        Precondition::Etag(etag) => Condition::Etag(etag.to_wire()),
        Precondition::Exists => Condition::Exists(true),
    };
    Some(v1::Precondition { condition: Some(condition) })
}

fn precondition_from_wire(precondition: Option<v1::Precondition>) -> Result<Precondition> {
    let Some(precondition) = precondition else { return Ok(Precondition::None) };
    match precondition.condition {
        None => invalid("the precondition is empty; set etag, exists or absent, or omit the precondition"),
        // A flag that is off could also mean that there is no precondition.
        Some(Condition::Absent(false)) => {
            invalid("the precondition has absent = false; set exists = true, or omit the precondition")
        }
        Some(Condition::Exists(false)) => {
            invalid("the precondition has exists = false; set absent = true, or omit the precondition")
        }
        Some(Condition::Absent(true)) => Ok(Precondition::Absent),
        Some(Condition::Exists(true)) => Ok(Precondition::Exists),
        Some(Condition::Version(version)) => Ok(Precondition::Version(version)),
        Some(Condition::CreateRevision(revision)) => Ok(Precondition::CreateRevision(revision)),
        Some(Condition::Etag(etag)) => etag.parse().map(Precondition::Etag),
    }
}

impl From<Outcome> for v1::PutResponse {
    fn from(outcome: Outcome) -> v1::PutResponse {
        v1::PutResponse { version: outcome.version, revision: outcome.revision, etag: etag_of(&outcome) }
    }
}

impl From<Outcome> for v1::DeleteResponse {
    fn from(outcome: Outcome) -> v1::DeleteResponse {
        v1::DeleteResponse { existed: outcome.existed, revision: outcome.revision }
    }
}

impl From<Outcome> for v1::TouchResponse {
    fn from(outcome: Outcome) -> v1::TouchResponse {
        v1::TouchResponse { existed: outcome.existed, revision: outcome.revision, etag: etag_of(&outcome) }
    }
}

impl From<Outcome> for v1::AddResponse {
    fn from(outcome: Outcome) -> v1::AddResponse {
        let Outcome { version, revision, sum, .. } = outcome;
        v1::AddResponse { value: sum.unwrap_or(0), version, revision, etag: etag_of(&outcome) }
    }
}

fn etag_of(outcome: &Outcome) -> String {
    outcome.etag.map(Etag::to_wire).unwrap_or_default()
}

#[doc(hidden)]
impl Outcome {
    /// Returns the response to a write with this action.
    pub fn to_wire(self, action: &Action) -> Response {
        match action {
            Action::Put { .. } | Action::PutKeepingTtl { .. } => Response::Put(self.into()),
            Action::Delete => Response::Delete(self.into()),
            Action::Touch { .. } | Action::Persist => Response::Touch(self.into()),
            Action::Add { .. } => Response::Add(self.into()),
        }
    }

    /// Converts the response to a write with this action. Returns `None` for an error, or the response to another action.
    pub fn from_wire(response: &Response, action: &Action) -> Option<Outcome> {
        let with_value = |version, revision, etag: &str, sum| {
            Some(Outcome { revision, existed: version > 1, version, etag: Some(Etag::from_wire(etag)?), sum })
        };
        match (response, action) {
            (Response::Put(put), Action::Put { .. } | Action::PutKeepingTtl { .. }) => {
                with_value(put.version, put.revision, &put.etag, None)
            }
            (Response::Add(add), Action::Add { .. }) => {
                with_value(add.version, add.revision, &add.etag, Some(add.value))
            }
            (Response::Delete(delete), Action::Delete) => {
                Some(Outcome { revision: delete.revision, existed: delete.existed, ..Outcome::default() })
            }
            (Response::Touch(touch), Action::Touch { .. } | Action::Persist) => {
                let etag = Etag::from_wire(&touch.etag);
                Some(Outcome { revision: touch.revision, existed: touch.existed, etag, ..Outcome::default() })
            }
            _ => None,
        }
    }
}

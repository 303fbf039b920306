//! Converts transactions and their results to and from gRPC messages.

use bytes::Bytes;

use super::{Condition, Op, OpResult, Txn, TxnOutcome};
use crate::error::{Result, invalid};
use crate::proto::v1;
use crate::proto::v1::condition::Test;
use crate::proto::v1::txn_operation::Operation;
use crate::proto::v1::txn_result::Result as Response;
use crate::write::Attempt;
use crate::{Keys, Outcome, Record, Write};

#[doc(hidden)]
impl Txn {
    pub fn to_wire(&self, attempt: Option<Attempt>) -> v1::TxnRequest {
        let (request_id, known_revision) = Attempt::to_wire(attempt);
        let [then, otherwise] = [&self.then, &self.otherwise].map(|ops| ops.iter().map(op_to_wire).collect());
        let conditions = self.conditions.iter().cloned().map(condition_to_wire).collect();
        v1::TxnRequest { conditions, then, otherwise, request_id, known_revision }
    }

    /// Converts a message. The result still has to be [checked](Txn::check).
    pub fn from_wire(request: v1::TxnRequest) -> Result<(Txn, Option<Attempt>)> {
        let txn = Txn {
            conditions: request.conditions.into_iter().map(condition_from_wire).collect::<Result<_>>()?,
            then: request.then.into_iter().map(op_from_wire).collect::<Result<_>>()?,
            otherwise: request.otherwise.into_iter().map(op_from_wire).collect::<Result<_>>()?,
        };
        Ok((txn, Attempt::from_wire(&request.request_id, request.known_revision)?))
    }

    /// Returns `None` if the response does not match this transaction.
    pub fn outcome(&self, response: v1::TxnResponse) -> Option<TxnOutcome> {
        let v1::TxnResponse { succeeded, revision, results, results_lost, failed_condition } = response;
        let failed_condition = failed_condition.map(|position| position as usize);
        let mut results = results.into_iter();
        let convert = |op: &Op| match (op, results.next()?.result?) {
            (Op::Get(_), Response::Get(it)) => Some(OpResult::Get(it.record.map(Record::from))),
            (Op::Scan { .. }, Response::Scan(it)) => {
                Some(OpResult::Scan(it.records.into_iter().map(Record::from).collect()))
            }
            (Op::Write(write), it) => Outcome::from_wire(&it.of_write()?, &write.action).map(OpResult::Write),
            _ => None,
        };
        let results: Option<Vec<OpResult>> = self.branch(succeeded).iter().map(convert).collect();
        (results.is_some() || results_lost).then_some(TxnOutcome {
            succeeded,
            failed_condition,
            revision,
            results,
        })
    }
}

fn condition_to_wire(condition: Condition) -> v1::Condition {
    let (key, test) = match condition {
        Condition::Exists(key) => (key, Test::Exists(true)),
        Condition::Absent(key) => (key, Test::Absent(true)),
        Condition::Etag(key, etag) => (key, Test::Etag(etag.to_wire())),
        Condition::Version(key, version) => (key, Test::Version(version)),
        Condition::CreateRevision(key, revision) => (key, Test::CreateRevision(revision)),
        Condition::ModRevision(key, revision) => (key, Test::ModRevision(revision)),
        Condition::Value(key, value) => (key, Test::Value(value)),
        Condition::Unchanged { keys: Keys { start, end }, count, revision } => {
            let unchanged = v1::Unchanged { prefix: Bytes::new(), start, end, count, revision };
            (Bytes::new(), Test::Unchanged(unchanged))
        }
    };
    v1::Condition { key, test: Some(test) }
}

fn condition_from_wire(v1::Condition { key, test }: v1::Condition) -> Result<Condition> {
    Ok(match test {
        Some(Test::Exists(true) | Test::Absent(false)) => Condition::Exists(key),
        Some(Test::Absent(true) | Test::Exists(false)) => Condition::Absent(key),
        Some(Test::Etag(etag)) => Condition::Etag(key, etag.parse()?),
        Some(Test::Version(version)) => Condition::Version(key, version),
        Some(Test::CreateRevision(revision)) => Condition::CreateRevision(key, revision),
        Some(Test::ModRevision(revision)) => Condition::ModRevision(key, revision),
        Some(Test::Value(value)) => Condition::Value(key, value),
        Some(Test::Unchanged(v1::Unchanged { prefix, start, end, count, revision })) if key.is_empty() => {
            Condition::Unchanged { keys: Keys::from_wire(prefix, start, end)?, count, revision }
        }
        Some(Test::Unchanged(_)) => return invalid("the condition unchanged has a key; set its prefix"),
        None => return invalid("a condition has no test; set etag, exists or absent, for example"),
    })
}

fn op_to_wire(op: &Op) -> v1::TxnOperation {
    let operation = match op.clone() {
        Op::Write(write) => write.to_wire(None).into(),
        Op::Get(key) => Operation::Get(v1::GetRequest { key, ..Default::default() }),
        Op::Scan { keys: Keys { start, end }, limit, keys_only, reverse } => {
            Operation::Scan(v1::TxnScan { prefix: Bytes::new(), start, end, limit, keys_only, reverse })
        }
    };
    v1::TxnOperation { operation: Some(operation) }
}

fn op_from_wire(operation: v1::TxnOperation) -> Result<Op> {
    match operation.operation {
        Some(Operation::Get(v1::GetRequest { key, consistency: 0, snapshot })) if snapshot.is_empty() => {
            Ok(Op::Get(key))
        }
        Some(Operation::Get(_)) => {
            invalid("a get in a transaction is always linearizable; omit its consistency and its snapshot")
        }
        Some(Operation::Scan(v1::TxnScan { prefix, start, end, limit, keys_only, reverse })) => {
            Ok(Op::Scan { keys: Keys::from_wire(prefix, start, end)?, limit, keys_only, reverse })
        }
        other => match other.and_then(Operation::of_write).map(Write::from_wire).transpose()? {
            Some((write, None)) => Ok(Op::Write(write)),
            Some(_) => invalid("only the whole transaction can have a request id"),
            None => invalid("an operation is empty; set put, delete, touch, add, get or scan"),
        },
    }
}

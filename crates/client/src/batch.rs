//! Splits batches by leader, and retries the operations that failed.

use bytes::Bytes;
use futures_util::future::join_all;
use prost::Message as _;
use rushkv_protocol::backoff::jittered;
use rushkv_protocol::error::{Error, Happened, Reason, Result, from_operation};
use rushkv_protocol::limits;
use rushkv_protocol::partitioning;
use rushkv_protocol::proto::v1;
use tokio::time::{Instant, sleep};

use super::call::{self, BatchStatus, Kind, may_retry};
use super::safe_retries::{Next, Progress, pause};
use super::{Client, Inner, Outcome, Record, Source, Write, kv_client};

/// One result per operation or key, in the order of the batch.
type Results<T> = Vec<Result<T>>;

/// Writes `ops`, with one request to each leader. The requests are sent concurrently.
pub(super) async fn write(client: &Client, ops: &[Write]) -> Result<Results<Outcome>> {
    // Validate the whole batch before it is split, so that nothing is written if an operation is invalid.
    Write::check_batch(ops)?;
    let operations = ops.iter().map(to_wire).collect();
    let whole = v1::BatchWriteRequest { operations, ..Default::default() };
    limits::check_batch(ops.len(), whole.encoded_len())?;

    let deadline = client.deadline();
    let parts = client.inner.routes.group_by_leader(ops.iter().map(|op| partitioning::hash(&op.key)));
    let written = parts.into_iter().map(|part| async move {
        let outcomes = write_part(client, ops, &part, deadline).await;
        (part, outcomes)
    });
    merge(ops.len(), join_all(written).await)
}

/// Writes the operations for one leader. `part` contains their positions in `ops`.
///
/// Retries the failed operations together, in their original order, as long as none of them can take effect twice. If
/// the outcome of any operation remains unknown, none of them is retried: that operation may still happen later, and
/// could then overwrite the result of a retried one.
async fn write_part(
    client: &Client,
    ops: &[Write],
    part: &[usize],
    deadline: Instant,
) -> Result<Results<Outcome>> {
    let Inner { revisions, request_ids, .. } = &*client.inner;
    let request_id = Bytes::copy_from_slice(&request_ids.next());
    let hash = |at: usize| partitioning::hash(&ops[part[at]].key);
    let mut progress: Vec<Progress> =
        (0..part.len()).map(|at| Progress::new(revisions.of(hash(at)))).collect();
    let mut backoff = call::backoff();
    let mut outcomes: Vec<Option<Result<Outcome>>> = vec![None; part.len()];
    let mut pending: Vec<usize> = (0..part.len()).collect();
    while let Some(least) = pending.iter().map(|&at| &progress[at]).min_by_key(|one| one.known_revision) {
        let caller = client.caller().repeating(least);
        let until = caller.attempt_deadline(least, deadline);
        let allowed = until.saturating_duration_since(Instant::now());
        let request = v1::BatchWriteRequest {
            operations: pending.iter().map(|&at| to_wire(&ops[part[at]])).collect(),
            request_id: request_id.clone(),
            known_revisions: pending.iter().map(|&at| progress[at].known_revision).collect(),
        };
        let send = |channel, request| async move { kv_client(channel).batch_write(request).await };
        let hashes: Vec<u64> = pending.iter().map(|&at| hash(at)).collect();
        let inspect = |response: &v1::BatchWriteResponse| match response.outcomes.len() == hashes.len() {
            true => BatchStatus::from_errors(response.outcomes.iter().map(write_error)),
            // A wrong number of outcomes is reported below.
            false => BatchStatus::Done,
        };
        let answer = caller.call_for_keys(Kind::Write, &hashes, &request, until, send, inspect).await;
        // The operations are retried together, after the longest pause that any of them needs. If one returns `Never`,
        // none is retried.
        let mut next = Next::Immediately;
        let (response, endpoint) = match answer {
            Ok((response, endpoint)) if response.outcomes.len() == pending.len() => (response, endpoint),
            failed => {
                let count = |response: &v1::BatchWriteResponse| response.outcomes.len();
                let error = request_error(failed, pending.len(), count);
                let error = caller.judge_unreached(error, allowed, until, deadline);
                let mut worst: Option<Error> = None;
                for &at in &pending {
                    let (of_operation, own) = progress[at].fail(error.clone(), revisions);
                    next = next.max(own);
                    if worst.as_ref().is_none_or(|worst| worst.happened() == Happened::No) {
                        worst = Some(of_operation);
                    }
                }
                if pause(next, &mut backoff, deadline).await {
                    client.inner.retry_log.record(&error);
                    continue;
                }
                fail_pending(&mut outcomes, &pending, worst.unwrap_or(error))?;
                break;
            }
        };
        let mut repeated = Vec::new();
        for ((at, hash), outcome) in pending.into_iter().zip(hashes).zip(response.outcomes) {
            let outcome = match write_outcome(outcome, &ops[part[at]], &endpoint)
                .map_err(|error| client.inner.pool.credential().review(error))
            {
                Ok(outcome) => {
                    revisions.advance(hash, outcome.revision);
                    Ok(outcome)
                }
                Err(error) => {
                    let (reported, own) = progress[at].fail(error.clone(), revisions);
                    if own != Next::Never {
                        client.inner.retry_log.record(&error);
                        repeated.push(at);
                    }
                    if own != Next::Never || reported.happened() == Happened::Unknown {
                        next = next.max(own);
                    }
                    Err(reported)
                }
            };
            outcomes[at] = Some(outcome);
        }
        pending = repeated;
        if !pending.is_empty() && !pause(next, &mut backoff, deadline).await {
            break;
        }
    }
    Ok(unwrap_all(outcomes))
}

/// Reads `keys`, with one request to each leader. The requests are sent concurrently.
pub(super) async fn get(
    client: &Client,
    keys: &[Bytes],
    source: Source<'_>,
) -> Result<Results<Option<Record>>> {
    keys.iter().try_for_each(|key| limits::check_key(key))?;
    limits::check_batch(keys.len(), keys.iter().map(Bytes::len).sum())?;

    let deadline = client.deadline();
    let hashes = keys.iter().map(|key| partitioning::hash(key));
    // Any node can serve other reads, so there is no need to split the keys by leader.
    let parts = if source != Source::Leader {
        vec![(0..keys.len()).collect()]
    } else {
        client.inner.routes.group_by_leader(hashes)
    };
    let read = parts.into_iter().map(|part| async move {
        let results = get_part(client, keys, &part, source, deadline).await;
        (part, results)
    });
    merge(keys.len(), join_all(read).await)
}

/// Reads the keys for one leader. `part` contains their positions in `keys`.
///
/// Keys that did not fit into the response are requested again, and temporary failures are retried.
async fn get_part(
    client: &Client,
    keys: &[Bytes],
    part: &[usize],
    source: Source<'_>,
    deadline: Instant,
) -> Result<Results<Option<Record>>> {
    let mut backoff = call::backoff();
    let mut results: Vec<Option<Result<Option<Record>>>> = vec![None; part.len()];
    let mut pending: Vec<usize> = (0..part.len()).collect();
    while !pending.is_empty() {
        let key = |at: usize| &keys[part[at]];
        let request = v1::BatchGetRequest {
            keys: pending.iter().map(|&at| key(at).clone()).collect(),
            consistency: source.consistency().into(),
            snapshot: source.snapshot(),
        };
        let send = |channel, request| async move { kv_client(channel).batch_get(request).await };
        let hashes: Vec<u64> = match source {
            Source::AnyReplica | Source::Snapshot(_) => Vec::new(),
            Source::Leader => pending.iter().map(|&at| partitioning::hash(key(at))).collect(),
        };
        let inspect = |response: &v1::BatchGetResponse| match response.results.len() == pending.len() {
            true => BatchStatus::from_errors(response.results.iter().map(read_error)),
            false => BatchStatus::Done,
        };
        let answer = client
            .caller()
            .spreading(hashes.first().copied())
            .call_for_keys(Kind::Read, &hashes, &request, deadline, send, inspect)
            .await;
        let (response, endpoint) = match answer {
            Ok((response, endpoint)) if response.results.len() == pending.len() => (response, endpoint),
            failed => {
                let count = |response: &v1::BatchGetResponse| response.results.len();
                let error = request_error(failed, pending.len(), count);
                fail_pending(&mut results, &pending, error)?;
                break;
            }
        };
        let before = pending.len();
        let mut retries = Vec::new();
        for (at, result) in pending.into_iter().zip(response.results) {
            use v1::batch_get_result::Result as Wire;
            let result = match result.result {
                Some(Wire::Record(record)) => Ok(Some(record.into())),
                Some(Wire::NotFound(_)) => Ok(None),
                Some(Wire::Error(error)) => {
                    Err(client.inner.pool.credential().review(operation_error(error, &endpoint)))
                }
                Some(Wire::NotRead(_)) => Err(not_read()),
                None => Err(invalid_response(&endpoint, "a result is empty")),
            };
            if result.as_ref().is_err_and(|error| may_retry(Kind::Read, error)) {
                retries.push(at);
            }
            results[at] = Some(result);
        }
        // Continue immediately as long as each response contains some of the keys.
        let pause = if retries.len() < before { std::time::Duration::ZERO } else { jittered(backoff.fail()) };
        if retries.is_empty() || Instant::now() + pause >= deadline {
            break;
        }
        sleep(pause).await;
        pending = retries;
    }
    Ok(unwrap_all(results))
}

/// Merges the results of all parts, and returns them in the order of the batch. Each part pairs positions in the batch
/// with their results.
///
/// # Errors
///
/// Fails if every part failed as a whole. If one of the parts may have been written, its error is returned.
fn merge<T: Clone>(count: usize, parts: Vec<(Vec<usize>, Result<Results<T>>)>) -> Result<Results<T>> {
    let mut merged: Vec<Option<Result<T>>> = vec![None; count];
    let mut has_results = parts.is_empty();
    let mut worst: Option<Error> = None;
    for (part, results) in parts {
        match results {
            Ok(results) => {
                has_results = true;
                for (at, result) in part.into_iter().zip(results) {
                    merged[at] = Some(result);
                }
            }
            Err(error) => {
                for at in part {
                    merged[at] = Some(Err(error.clone()));
                }
                let is_worse = |worst: &Error| worst.happened() == Happened::No;
                if worst.as_ref().is_none_or(is_worse) {
                    worst = Some(error);
                }
            }
        }
    }
    match worst {
        Some(error) if !has_results => Err(error),
        _ => Ok(unwrap_all(merged)),
    }
}

/// Records the error from a failed request as the result of all pending operations.
///
/// # Errors
///
/// Returns `error` if there are no results from earlier requests.
fn fail_pending<T: Clone>(results: &mut [Option<Result<T>>], pending: &[usize], error: Error) -> Result<()> {
    if results.iter().all(Option::is_none) {
        return Err(error);
    }
    for &at in pending {
        results[at] = Some(Err(error.clone()));
    }
    Ok(())
}

fn unwrap_all<T>(results: Vec<Option<Result<T>>>) -> Results<T> {
    results
        .into_iter()
        .map(|result| result.expect("every operation belongs to a part, whose first request contains it"))
        .collect()
}

/// Returns the error for a request that failed, or whose response does not contain `expected` results.
fn request_error<R>(answer: Result<(R, String)>, expected: usize, count: impl Fn(&R) -> usize) -> Error {
    match answer {
        Ok((response, endpoint)) => {
            invalid_response(&endpoint, &format!("{} results for {expected} operations", count(&response)))
        }
        Err(error) => error,
    }
}

fn to_wire(write: &Write) -> v1::WriteOperation {
    v1::WriteOperation { operation: Some(write.to_wire(None)) }
}

fn write_outcome(outcome: v1::WriteOutcome, write: &Write, endpoint: &str) -> Result<Outcome> {
    match outcome.outcome {
        Some(v1::write_outcome::Outcome::Error(error)) => Err(operation_error(error, endpoint)),
        other => other
            .and_then(|response| Outcome::from_wire(&response, &write.action))
            .ok_or_else(|| invalid_response(endpoint, "an outcome is empty or belongs to another operation")),
    }
}

/// Returns the error from an operation, if it failed.
fn write_error(outcome: &v1::WriteOutcome) -> Option<Error> {
    use v1::write_outcome::Outcome;
    match &outcome.outcome {
        Some(Outcome::Error(error)) => Some(from_operation(error.clone())),
        Some(_) => None,
        None => Some(Error::new(Reason::Internal, "an outcome is empty")),
    }
}

/// Returns the error for a key, if it could not be read.
fn read_error(result: &v1::BatchGetResult) -> Option<Error> {
    use v1::batch_get_result::Result as Wire;
    match &result.result {
        Some(Wire::Record(_) | Wire::NotFound(_)) => None,
        Some(Wire::Error(error)) => Some(from_operation(error.clone())),
        Some(Wire::NotRead(_)) => Some(not_read()),
        None => Some(Error::new(Reason::Internal, "a result is empty")),
    }
}

fn not_read() -> Error {
    Error::new(Reason::Unavailable, "the key was not read before the deadline")
}

fn operation_error(error: v1::OperationError, endpoint: &str) -> Error {
    let mut error = from_operation(error);
    error.message = format!("{endpoint}: {}", error.message);
    error.with("endpoint", endpoint)
}

fn invalid_response(endpoint: &str, what: &str) -> Error {
    Error::new(Reason::Internal, format!("{endpoint}: invalid response: {what}")).with("endpoint", endpoint)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_batch_reports_that_any_part_may_have_happened() {
        let failed = |reason| Err(Error::new(reason, "server error"));
        let parts = |reasons: [Reason; 3]| -> Vec<(Vec<usize>, Result<Results<()>>)> {
            (0..).zip(reasons).map(|(at, reason)| (vec![2 - at], failed(reason))).collect()
        };
        use Reason::{OutcomeUnknown, Overloaded, Unavailable};
        let merged_reason = |reasons| merge(3, parts(reasons)).unwrap_err().reason;
        assert_eq!(merged_reason([Unavailable, Overloaded, Unavailable]), Unavailable);
        assert_eq!(merged_reason([Unavailable, OutcomeUnknown, Unavailable]), OutcomeUnknown);

        let mut parts = parts([Unavailable, OutcomeUnknown, Unavailable]);
        parts[0].1 = Ok(vec![Ok(())]);
        let results = merge(3, parts).unwrap();
        let reasons: Vec<_> = results.into_iter().map(|one| one.map_err(|error| error.reason)).collect();
        assert_eq!(reasons, [Err(Unavailable), Err(OutcomeUnknown), Ok(())]);
        assert_eq!(merge::<()>(0, Vec::new()), Ok(Vec::new()));
    }
}

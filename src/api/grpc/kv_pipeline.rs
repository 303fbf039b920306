//! The calls of `Kv.Pipeline`.

use std::sync::Arc;

use futures_util::FutureExt as _;
use prost::Message as _;
use tonic::Code;

use super::kv;
use super::pipeline::{BufferedResponse, Calls, Started};
use crate::api::Backend;
use crate::api::admission::gate::check_cluster;
use crate::api::admission::origin::Origin;
use crate::api::deadline::Clock;
use crate::api::entry::{Api, FirstPage, Get, check_write};
use crate::api::wire;
use crate::budget::deadline::Deadlines;
use crate::budget::fair_share::{Resource, Share};
use crate::error::{Error, Happened, Result};
use crate::kv::txn::response_bytes;
use crate::kv::{Txn, Write};
use crate::limits::{CALL_BYTES, KEY_BYTES_MAX, PIPELINE_MESSAGE_BYTES_MAX};
use crate::metrics;
use crate::proto::v1;
use crate::proto::v1::pipeline_request::Call;
use crate::proto::v1::pipeline_response::Outcome;
use crate::proto::v1::write_operation::Operation;
use crate::request::{Attempt, Routed};
use crate::transport::Leader;

type Response = v1::PipelineResponse;

/// A larger page would end the pipeline. The rest of the message is for its token.
const PAGE_BYTES_MAX: usize = PIPELINE_MESSAGE_BYTES_MAX - 2 * KEY_BYTES_MAX;

pub(super) struct KvCalls<N> {
    pub api: Api<N>,
    pub metrics: Arc<metrics::Grpc>,
    /// The cluster that the calls are addressed to.
    pub cluster_id: Option<String>,
}

impl<N: Backend> Calls for KvCalls<N> {
    type Request = v1::PipelineRequest;
    type Response = Response;
    const IS_FORWARDED: bool = false;

    fn id(request: &v1::PipelineRequest) -> u64 {
        request.id
    }

    fn encoded_bytes(response: &Response) -> usize {
        match &response.outcome {
            Some(Outcome::Get(v1::GetResponse { record: Some(record) })) => record_bytes(record),
            _ => response.encoded_len(),
        }
    }

    fn closed(id: u64) -> Response {
        Response { id, outcome: Some(Outcome::Closed(true)), leader: None }
    }

    fn start(
        &self,
        request: v1::PipelineRequest,
        received: usize,
        origin: &Origin,
        is_open: Result<()>,
    ) -> Started<Response> {
        let v1::PipelineRequest { id, timeout_ms, call } = request;
        let call = call.map(Operation::try_from);
        let is_read = matches!(call, Some(Err(Call::Get(_))));
        let parsed = Op::of(id, call);
        let path = match &parsed {
            Ok(Op::Txn(_)) => "/rushkv.v1.Kv/Txn",
            Ok(Op::Scan(_)) => "/rushkv.v1.Kv/Scan",
            _ if is_read => "/rushkv.v1.Kv/Get",
            Ok(Op::Write(write, _)) => write.action.properties().path,
            _ => "",
        };
        // Count the whole buffer that the request arrived in, because the request keeps it allocated.
        let bytes = parsed.as_ref().map_or(0, Op::bytes).max(received);
        let counted = self.metrics.call(path);
        let limit = Clock::with_timeout_ms(timeout_ms).unary();
        let admit = || {
            let slot = origin.share.reserve(Resource::Calls, 1)?;
            let memory = origin.share.reserve(Resource::Requests, bytes + CALL_BYTES / 2)?;
            is_open?;
            check_cluster(&*self.api.node, self.cluster_id.as_deref())?;
            let op = parsed?;
            // While there is no room, refuse reads and bad writes here, so that their errors count towards the limit.
            if let Err(no_room) = origin.share.check_room(Resource::Responses, 0) {
                let Op::Write(write, _) = &op else { return Err(no_room) };
                check_write(write, &origin.caller)?;
            }
            Ok((op, [slot, memory]))
        };
        let call = match admit() {
            Ok((op, grants)) => {
                let api = self.api.clone();
                let origin = origin.clone();
                let call = async move {
                    let _grants = grants;
                    op.execute(api, origin, limit, (id, counted)).await
                };
                Ok(call.boxed())
            }
            Err(error) => {
                origin.traffic(self.api.node.traffic()).refuse();
                Err(response(id, Err((error, Happened::No)), None, counted))
            }
        };
        Started { bytes, call }
    }
}

/// Returns about the encoded size of a response with this record. The exact size would make a get 2 % slower.
fn record_bytes(record: &v1::Record) -> usize {
    const OTHER_FIELDS_BYTES: usize = 128;
    record.key.len() + record.value.len() + OTHER_FIELDS_BYTES
}

/// A call of a pipeline.
enum Op {
    Txn((Txn, Option<Attempt>)),
    Write(Write, Option<Attempt>),
    Get(bytes::Bytes, crate::request::Source),
    Scan(Box<v1::ScanRequest>),
}

impl Op {
    fn of(id: u64, call: Option<Result<Operation, Call>>) -> Result<Op> {
        match call {
            Some(Ok(write)) => Write::from_wire(write).map(|(write, attempt)| Op::Write(write, attempt)),
            // Copy the key. A slice of the request would keep the whole buffer allocated until the response is read.
            Some(Err(Call::Get(get))) => {
                crate::limits::check_key(&get.key)?;
                Ok(Op::Get(
                    bytes::Bytes::copy_from_slice(&get.key),
                    wire::source(get.consistency, &get.snapshot)?,
                ))
            }
            Some(Err(Call::Txn(txn))) => Txn::from_wire(txn).map(Op::Txn),
            Some(Err(Call::Scan(scan))) => Ok(Op::Scan(scan)),
            _ => {
                Err(wire::invalid(format!("request {id} is not a put, delete, touch, add, get, txn or scan")))
            }
        }
    }

    fn bytes(&self) -> usize {
        match self {
            Op::Write(write, _) => write.bytes(),
            Op::Get(key, _) => key.len(),
            Op::Txn((txn, _)) => txn.bytes(),
            Op::Scan(scan) => scan.encoded_len(),
        }
    }

    async fn execute(
        self,
        api: Api<impl Backend>,
        origin: Origin,
        limit: Deadlines,
        (id, counted): (u64, metrics::CallTimer),
    ) -> BufferedResponse<Response> {
        let share = &origin.share;
        match self {
            Op::Write(write, attempt) => {
                let action = write.action.clone();
                let Routed { result, leader } = api.execute(&origin, (write, attempt), limit).await;
                let outcome = result.map(|outcome| outcome.to_wire(&action).into());
                let outcome = outcome.map_err(|error| (error.clone(), error.happened()));
                BufferedResponse::unchecked(response(id, outcome, leader, counted), share)
            }
            Op::Txn(txn) => {
                // The future is boxed, because all other calls would otherwise need memory for it.
                let Routed { result, leader } = Box::pin(api.execute(&origin, txn, limit)).await;
                let bytes = result.as_ref().map_or(0, response_bytes);
                let outcome = result.map(Outcome::Txn).map_err(|error| (error.clone(), error.happened()));
                let response = response(id, outcome, leader, counted);
                let _grant = share
                    .reserve_unchecked(Resource::Responses, bytes.max(BufferedResponse::bytes(&response)));
                BufferedResponse { response, _grant }
            }
            Op::Get(key, source) => {
                let found = api.execute(&origin, Get(key.clone(), source), limit).await.map(|found| {
                    let record = found.map(|found| found.to_wire(key));
                    let bytes = record.as_ref().map_or(0, record_bytes);
                    (Outcome::Get(v1::GetResponse { record }), bytes)
                });
                buffer_read(found, share, (id, counted))
            }
            Op::Scan(scan) => {
                let page = FirstPage { scan: *scan, bytes_max: PAGE_BYTES_MAX };
                // Boxed like a transaction.
                let found = Box::pin(api.execute(&origin, page, limit)).await.map(|page| {
                    let bytes = page
                        .records
                        .iter()
                        .map(|record| size_of::<v1::Record>() + record_bytes(record))
                        .sum();
                    (Outcome::Scan(page), bytes)
                });
                buffer_read(found, share, (id, counted))
            }
        }
    }
}

/// Reserves the memory for the outcome of a read, whose records have the given size, or refuses it.
fn buffer_read(
    Routed { result, leader }: Routed<(Outcome, usize)>,
    share: &Arc<Share>,
    (id, counted): (u64, metrics::CallTimer),
) -> BufferedResponse<Response> {
    let held = result.and_then(|(found, bytes)| {
        Ok((found, share.reserve(Resource::Responses, size_of::<BufferedResponse<Response>>() + bytes)?))
    });
    match held {
        Ok((found, _grant)) => {
            BufferedResponse { response: response(id, Ok(found), leader, counted), _grant }
        }
        Err(error) => {
            BufferedResponse::unchecked(response(id, Err((error, Happened::No)), leader, counted), share)
        }
    }
}

fn response(
    id: u64,
    outcome: Result<Outcome, (Error, Happened)>,
    leader: Option<Leader>,
    mut counted: metrics::CallTimer,
) -> Response {
    let outcome = match outcome {
        Ok(outcome) => {
            counted.answered(Code::Ok);
            outcome
        }
        Err((error, happened)) => {
            counted.answered(error.reason.row().grpc);
            counted.set_reason(Some(error.reason));
            Outcome::Error(kv::operation_error(error, happened))
        }
    };
    let leader = leader.map(|leader| v1::LeaderHint {
        address: leader.address,
        partition: leader.partition.0,
        epoch: leader.epoch.0,
        cluster_id: leader.cluster_id,
    });
    Response { id, outcome: Some(outcome), leader }
}

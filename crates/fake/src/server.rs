//! The gRPC services of the in-memory server.

use std::pin::Pin;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream};
use rushkv_protocol::error::{Error, Reason, to_status};
use rushkv_protocol::exclusions::NODE_REMOVED;
use rushkv_protocol::proto::v1;
use rushkv_protocol::proto::v1::pipeline_request::Call;
use rushkv_protocol::proto::v1::write_operation::Operation;
use rushkv_protocol::rpc::Leader;
use rushkv_protocol::write::effect::{Moment, Record};
use rushkv_protocol::write::{Action, Attempt, Outcome, Write};
use tonic::{Request, Response, Status};

use super::{BREAK, CLUSTER_ID, State};

impl State {
    fn planned_move() -> v1::Move {
        v1::Move {
            from: vec!["node1".into()],
            to: vec!["node2".into()],
            state: v1::MoveState::Copying.into(),
            total_bytes: 1 << 30,
            copied_bytes: 256 << 20,
            bytes_per_second: 64 << 20,
            ..v1::Move::default()
        }
    }

    /// Handles a call that changes the state of a node.
    async fn set_node_state<R>(
        &self,
        call: &'static str,
        name: &str,
        node_state: v1::NodeState,
        response: R,
    ) -> Result<Response<R>, Status> {
        self.act(call, |state| {
            let mut nodes = state.nodes.lock();
            let node = nodes.iter_mut().find(|node| node.name == name).ok_or_else(|| {
                to_status(&Error::new(Reason::NotFound, format!("the cluster has no node \"{name}\"")))
            })?;
            node.set_state(node_state);
            Ok(response)
        })
        .await
    }

    /// Handles a single write. The name of the call is that of its method, in lower case.
    async fn handle_write(&self, operation: Operation) -> Result<Response<(Outcome, Action)>, Status> {
        let (write, attempt) = Write::from_wire(operation).unwrap();
        let ((id, known), action) = (Attempt::to_wire(attempt), write.action.clone());
        let call = action.properties().path.rsplit('/').next().unwrap().to_lowercase().leak();
        self.requests.screen(&[known])?;
        self.act(call, |state| Ok((state.requests.once(id, known, || state.buggy_write(write))?, action)))
            .await
    }

    /// Handles a request from a pipeline.
    async fn handle_pipelined(&self, request: v1::PipelineRequest) -> Result<v1::PipelineResponse, Status> {
        use v1::kv_server::Kv as _;
        use v1::pipeline_response::Outcome;
        let answered = match Operation::try_from(request.call.unwrap()) {
            Ok(write) => (self.handle_write(write).await)
                .map(|done| done.map(|(it, action)| it.to_wire(&action).into())),
            Err(Call::Get(get)) => self.get(Request::new(get)).await.map(|answer| answer.map(Outcome::Get)),
            Err(Call::Txn(txn)) => self.txn(Request::new(txn)).await.map(|answer| answer.map(Outcome::Txn)),
            Err(write) => unreachable!("{write:?}"),
        };
        let metadata = match &answered {
            Ok(answer) => answer.metadata(),
            Err(status) => status.metadata(),
        };
        let leader = Leader::read(metadata).map(|leader| v1::LeaderHint {
            address: leader.address,
            partition: leader.partition.0,
            epoch: leader.epoch.0,
            cluster_id: leader.cluster_id,
        });
        let outcome = match answered {
            Ok(answer) => answer.into_inner(),
            Err(status) if status.message() == BREAK => return Err(status),
            Err(status) => {
                let error =
                    rushkv_protocol::error::from_status(&status, rushkv_protocol::error::Happened::Unknown);
                Outcome::Error(v1::OperationError {
                    reason: error.reason.row().name.into(),
                    happened: error.happened().as_str().into(),
                    message: error.message,
                    code: status.code() as i32,
                    metadata: error.metadata.into_iter().collect(),
                })
            }
        };
        Ok(v1::PipelineResponse { id: request.id, outcome: Some(outcome), leader })
    }
}

#[tonic::async_trait]
impl v1::kv_server::Kv for State {
    async fn put(&self, request: Request<v1::PutRequest>) -> Result<Response<v1::PutResponse>, Status> {
        let done = self.handle_write(Operation::Put(request.into_inner())).await?;
        Ok(done.map(|(it, _)| it.into()))
    }

    async fn delete(
        &self,
        request: Request<v1::DeleteRequest>,
    ) -> Result<Response<v1::DeleteResponse>, Status> {
        let done = self.handle_write(Operation::Delete(request.into_inner())).await?;
        Ok(done.map(|(it, _)| it.into()))
    }

    async fn touch(&self, request: Request<v1::TouchRequest>) -> Result<Response<v1::TouchResponse>, Status> {
        let done = self.handle_write(Operation::Touch(request.into_inner())).await?;
        Ok(done.map(|(it, _)| it.into()))
    }

    async fn add(&self, request: Request<v1::AddRequest>) -> Result<Response<v1::AddResponse>, Status> {
        let done = self.handle_write(Operation::Add(request.into_inner())).await?;
        Ok(done.map(|(it, _)| it.into()))
    }

    async fn get(&self, request: Request<v1::GetRequest>) -> Result<Response<v1::GetResponse>, Status> {
        let key = request.into_inner().key;
        self.act("get", |state| Ok(v1::GetResponse { record: state.buggy_get(&key) })).await
    }

    async fn txn(&self, request: Request<v1::TxnRequest>) -> Result<Response<v1::TxnResponse>, Status> {
        let (txn, attempt) = rushkv_protocol::Txn::from_wire(request.into_inner()).unwrap();
        let (id, known) = Attempt::to_wire(attempt.filter(|_| !txn.is_read_only()));
        let run = || {
            let mut records = self.records.lock();
            let mut copy: std::collections::BTreeMap<_, _> =
                records.values().cloned().map(Record::from_wire).collect();
            let step = u64::from(!txn.is_read_only());
            let at = Moment {
                revision: self.revision.fetch_add(step, Ordering::SeqCst) + step,
                ..Moment::default()
            };
            let (response, _) =
                txn.evaluate(&mut copy, at, |_, _| Ok(())).map_err(|error| to_status(&error))?;
            *records = copy.into_iter().map(|(key, record)| (key.clone(), record.to_wire(key))).collect();
            Ok(v1::TxnResponse {
                revision: if txn.has_one_tag() { response.revision } else { 0 },
                ..response
            })
        };
        self.act("txn", |state| state.requests.once(id, known, run)).await
    }

    /// Counts and deletions of ranges are tested with real nodes.
    async fn count(&self, _: Request<v1::CountRequest>) -> Result<Response<v1::CountResponse>, Status> {
        self.act("count", |_| Err(Status::unimplemented("count"))).await
    }

    async fn delete_range(
        &self,
        _: Request<v1::DeleteRangeRequest>,
    ) -> Result<Response<v1::DeleteRangeResponse>, Status> {
        self.act("delete_range", |_| Err(Status::unimplemented("delete_range"))).await
    }

    /// Reads of this snapshot return the present records. What a snapshot shows is tested with real nodes.
    async fn open_snapshot(
        &self,
        _: Request<v1::OpenSnapshotRequest>,
    ) -> Result<Response<v1::OpenSnapshotResponse>, Status> {
        self.act("open_snapshot", |_| Ok(v1::OpenSnapshotResponse { snapshot: "id".into() })).await
    }

    async fn close_snapshot(
        &self,
        _: Request<v1::CloseSnapshotRequest>,
    ) -> Result<Response<v1::CloseSnapshotResponse>, Status> {
        self.act("close_snapshot", |_| Ok(v1::CloseSnapshotResponse {})).await
    }

    type WatchStream = stream::Empty<Result<v1::WatchResponse, Status>>;

    /// Watches are tested with real nodes.
    async fn watch(&self, _: Request<v1::WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        self.act("watch", |_| Err(Status::unimplemented("watch"))).await
    }

    type ScanStream = Pin<Box<dyn Stream<Item = Result<v1::ScanResponse, Status>> + Send>>;

    /// If the plan requires a failure, the stream fails after the first message.
    async fn scan(&self, request: Request<v1::ScanRequest>) -> Result<Response<Self::ScanStream>, Status> {
        let request = request.into_inner();
        let found = self.buggy_scan(|records| State::select(&request, records));
        let mut messages: Vec<Result<v1::ScanResponse, Status>> = found
            .chunks(self.page_records)
            .enumerate()
            .map(|(number, records)| {
                let is_last = (number + 1) * self.page_records >= found.len();
                let token = if is_last { Bytes::new() } else { records.last().unwrap().key.clone() };
                Ok(v1::ScanResponse { records: records.to_vec(), page_token: token })
            })
            .collect();
        let planned = self.act("scan", |_| Ok(())).await;
        if let Err(status) = planned {
            messages.truncate(1);
            messages.push(Err(status));
        }
        Ok(Response::new(Box::pin(stream::iter(messages))))
    }

    type PipelineStream = Pin<Box<dyn Stream<Item = Result<v1::PipelineResponse, Status>> + Send>>;

    async fn pipeline(
        &self,
        request: Request<tonic::Streaming<v1::PipelineRequest>>,
    ) -> Result<Response<Self::PipelineStream>, Status> {
        self.calls.lock().push("pipeline");
        if !self.has_pipelines.load(Ordering::SeqCst) {
            return Err(Status::unimplemented("pipelines are not supported"));
        }
        let before = self.closed_before.load(Ordering::SeqCst);
        let closed = v1::PipelineResponse {
            id: before - 1,
            outcome: Some(v1::pipeline_response::Outcome::Closed(true)),
            leader: None,
        };
        let own = self.own.clone();
        let read = request.into_inner().filter_map(|request| std::future::ready(request.ok()));
        let answers = read
            .take_while(move |request| std::future::ready(request.id < before))
            .map(move |request| {
                let state = own.upgrade().unwrap();
                async move { state.handle_pipelined(request).await }
            })
            .buffer_unordered(64);
        let closed = stream::iter((before < u64::MAX).then_some(Ok(closed)));
        Ok(Response::new(Box::pin(answers.chain(closed))))
    }

    async fn batch_write(
        &self,
        request: Request<v1::BatchWriteRequest>,
    ) -> Result<Response<v1::BatchWriteResponse>, Status> {
        use v1::write_outcome::Outcome;
        let v1::BatchWriteRequest { operations, request_id, known_revisions } = request.into_inner();
        self.requests.screen(&known_revisions)?;
        self.act("batch_write", |state| {
            let outcomes = operations.into_iter().enumerate().map(|(at, operation)| {
                let is_disconnected = state.is_disconnected.load(Ordering::SeqCst);
                let (write, _) = Write::from_wire(operation.operation.unwrap()).unwrap();
                let (key, action) = (write.key.clone(), write.action.clone());
                // A repeated batch can contain fewer operations, so the id includes the key.
                let id = match request_id.is_empty() {
                    true => Bytes::new(),
                    false => [&request_id[..], &key[..]].concat().into(),
                };
                let write = || {
                    // The first attempt at an unlucky key fails.
                    let is_unlucky = || {
                        key.starts_with(b"unlucky")
                            && !state.write(Write::put("unlucky", "")).unwrap().existed
                    };
                    match is_disconnected || is_unlucky() {
                        true => Err(to_status(&Error::new(Reason::Unavailable, "no leader"))),
                        false => state.buggy_write_of_batch(write).map(|outcome| outcome.to_wire(&action)),
                    }
                };
                let known = known_revisions.get(at).copied().unwrap_or(0);
                let outcome = state.requests.once(id, known, write).unwrap_or_else(|status| {
                    let error =
                        rushkv_protocol::error::from_status(&status, rushkv_protocol::error::Happened::No);
                    Outcome::Error(v1::OperationError {
                        reason: error.reason.row().name.into(),
                        message: error.message.clone(),
                        happened: error.happened().as_str().into(),
                        code: status.code() as i32,
                        metadata: error.metadata.into_iter().collect(),
                    })
                });
                v1::WriteOutcome { outcome: Some(outcome) }
            });
            Ok(v1::BatchWriteResponse { outcomes: outcomes.collect() })
        })
        .await
    }

    async fn batch_get(
        &self,
        request: Request<v1::BatchGetRequest>,
    ) -> Result<Response<v1::BatchGetResponse>, Status> {
        use v1::batch_get_result::Result as Wire;
        self.act("batch_get", |state| {
            let results = request.into_inner().keys.into_iter().enumerate().map(|(number, key)| {
                let result = match state.buggy_get(&key) {
                    _ if state.is_disconnected.load(Ordering::SeqCst) => Wire::NotRead(true),
                    _ if number >= state.batch_get_keys => Wire::NotRead(true),
                    Some(record) => Wire::Record(record),
                    None => Wire::NotFound(true),
                };
                v1::BatchGetResult { result: Some(result) }
            });
            Ok(v1::BatchGetResponse { results: results.collect() })
        })
        .await
    }
}

impl State {
    fn summary(&self) -> v1::InfoResponse {
        let led = if self.leader_of_second().is_empty() { 1 } else { 2 };
        let problem = |reason: &str, message: &str| v1::Problem {
            reason: reason.into(),
            message: message.into(),
            nodes: vec!["node1".into()],
            severity: v1::Severity::Critical.into(),
            fix: "start the nodes that are down".into(),
            ..v1::Problem::default()
        };
        let mut problems = Vec::new();
        if led < 2 {
            problems.push(problem("PARTITION_WITHOUT_LEADER", "partition 1 has no leader"));
        }
        if self.is_removed.load(Ordering::SeqCst) {
            problems.push(problem(NODE_REMOVED, "node \"node1\" was removed from its cluster"));
        }
        let nodes = u32::try_from(self.nodes.lock().len()).unwrap();
        let settings = self.settings.lock();
        let setting =
            |(name, value): (&String, &String)| v1::Setting { name: name.clone(), value: value.clone() };
        v1::InfoResponse {
            cluster_id: CLUSTER_ID.into(),
            cluster_name: "rushkv".into(),
            cluster_version: 2,
            epoch: 4,
            leader: "node1".into(),
            node_count: nodes,
            partition_count: 2,
            partitions_with_leader: led,
            replicas: nodes.min(settings["replicas"].parse().unwrap()),
            answered_by: Some(State::node()),
            is_healthy: problems.is_empty(),
            problems,
            settings: settings.iter().map(setting).collect(),
            backup_at_unix_ms: 0,
            cluster_url: self.cluster_url.lock().clone(),
        }
    }

    /// node1 has the only replica of each partition, and leads everything.
    fn assessment(node: &v1::Node) -> (String, v1::NodeAssessment) {
        let mut assessment = v1::NodeAssessment::default();
        if node.name == "node1" {
            assessment.must_keep_running.push("no majority would remain in partition 0, 1".into());
        }
        (node.name.clone(), assessment)
    }
}

#[tonic::async_trait]
impl v1::cluster_server::Cluster for State {
    async fn info(&self, _: Request<v1::InfoRequest>) -> Result<Response<v1::InfoResponse>, Status> {
        self.act("info", |state| Ok(state.summary())).await
    }

    async fn identify(
        &self,
        _: Request<v1::IdentifyRequest>,
    ) -> Result<Response<v1::IdentifyResponse>, Status> {
        let cluster_id = self.other_cluster.lock().clone().unwrap_or(CLUSTER_ID.into());
        Ok(Response::new(v1::IdentifyResponse { cluster_id, node: "node1".into(), ..Default::default() }))
    }

    async fn overview(
        &self,
        _: Request<v1::OverviewRequest>,
    ) -> Result<Response<v1::OverviewResponse>, Status> {
        self.act("overview", |state| {
            let info = state.summary();
            let nodes = state.nodes.lock().clone();
            Ok(v1::OverviewResponse {
                problems: info.problems.clone(),
                info: Some(info),
                assessments: nodes.iter().map(State::assessment).collect(),
                nodes,
                partitions: vec![state.partition(0), state.partition(1)],
                tolerated_failures: 0,
            })
        })
        .await
    }

    async fn locate_key(
        &self,
        _: Request<v1::LocateKeyRequest>,
    ) -> Result<Response<v1::LocateKeyResponse>, Status> {
        self.act("locate_key", |state| {
            Ok(v1::LocateKeyResponse { hash: 0x0123_4567_89ab_cdef, partition: Some(state.partition(0)) })
        })
        .await
    }

    type WatchTopologyStream = Pin<Box<dyn Stream<Item = Result<v1::Topology, Status>> + Send>>;

    async fn watch_topology(
        &self,
        _: Request<v1::WatchTopologyRequest>,
    ) -> Result<Response<Self::WatchTopologyStream>, Status> {
        let topology = self.topology.lock().clone();
        let topology = topology.ok_or_else(|| Status::unimplemented("no topology"))?;
        self.act("watch_topology", |_| Ok(())).await?;
        Ok(Response::new(Box::pin(stream::once(async { Ok(topology) }).chain(stream::pending()))))
    }

    /// A node whose address starts with "alone" first has to leave its own cluster.
    async fn join(&self, request: Request<v1::JoinRequest>) -> Result<Response<v1::JoinResponse>, Status> {
        let is_member = !request.into_inner().address.starts_with("alone");
        self.act("join", |_| Ok(v1::JoinResponse { node: "node2".into(), is_member })).await
    }

    async fn leave(&self, request: Request<v1::LeaveRequest>) -> Result<Response<v1::LeaveResponse>, Status> {
        self.set_node_state("leave", &request.into_inner().node, v1::NodeState::Leaving, v1::LeaveResponse {})
            .await
    }
}

#[tonic::async_trait]
impl v1::maintenance_server::Maintenance for State {
    async fn check_consistency(
        &self,
        _: Request<v1::CheckConsistencyRequest>,
    ) -> Result<Response<v1::CheckConsistencyResponse>, Status> {
        Err(Status::unimplemented("check_consistency"))
    }

    async fn scrub(&self, _: Request<v1::ScrubRequest>) -> Result<Response<v1::ScrubResponse>, Status> {
        Err(Status::unimplemented("scrub"))
    }

    async fn compact(
        &self,
        request: Request<v1::CompactRequest>,
    ) -> Result<Response<v1::CompactResponse>, Status> {
        let v1::CompactRequest { node: name } = request.into_inner();
        self.act("compact", |state| match state.nodes.lock().iter().any(|node| node.name == name) {
            true => Ok(v1::CompactResponse {}),
            false => {
                let message = format!("the cluster has no node \"{name}\"");
                Err(to_status(&Error::new(Reason::NotFound, message)))
            }
        })
        .await
    }

    async fn drain(&self, request: Request<v1::DrainRequest>) -> Result<Response<v1::DrainResponse>, Status> {
        let v1::DrainRequest { node: name, cancel } = request.into_inner();
        let state = if cancel { v1::NodeState::Active } else { v1::NodeState::Drained };
        self.set_node_state("drain", &name, state, v1::DrainResponse {}).await
    }

    /// Returns a plan to move partition 0 from `node1` to `node2`. Some changes have special results: changes to the
    /// node `other` are impossible, and with `set replicas=1`, the
    /// cluster no longer tolerates a failure.
    async fn plan_change(
        &self,
        request: Request<v1::PlanChangeRequest>,
    ) -> Result<Response<v1::Plan>, Status> {
        let change = request.into_inner().change;
        let obstacle = change.ends_with("other").then(|| "the cluster has no node \"other\"".to_string());
        let after = if change == "set replicas=1" { 0 } else { 1 };
        self.act("plan_change", |_| {
            Ok(v1::Plan {
                bootstrapping_nodes: Vec::new(),
                id: format!("{}/3f2a91c0", change.replace(' ', "/")),
                moves: vec![State::planned_move()],
                total_bytes: 1 << 30,
                duration_ms: 90_000,
                tolerated_before: 1,
                tolerated_during: after,
                tolerated_after: after,
                obstacles: obstacle.into_iter().collect(),
                warnings: Vec::new(),
                risk: if after == 0 {
                    "the cluster would tolerate fewer failures".into()
                } else {
                    String::new()
                },
            })
        })
        .await
    }

    async fn apply_plan(
        &self,
        request: Request<v1::ApplyPlanRequest>,
    ) -> Result<Response<v1::ApplyPlanResponse>, Status> {
        let id = request.into_inner().id;
        let node = if id.contains(':') { "node2".into() } else { String::new() };
        self.act("apply_plan", |state| {
            let mut moves = state.moves.lock();
            moves.moves.push(State::planned_move());
            moves.change = 7;
            Ok(v1::ApplyPlanResponse { node, is_member: !id.contains("alone") })
        })
        .await
    }

    async fn list_moves(
        &self,
        _: Request<v1::ListMovesRequest>,
    ) -> Result<Response<v1::ListMovesResponse>, Status> {
        self.act("list_moves", |state| Ok(state.moves.lock().clone())).await
    }

    async fn control_moves(
        &self,
        request: Request<v1::ControlMovesRequest>,
    ) -> Result<Response<v1::ControlMovesResponse>, Status> {
        let request = request.into_inner();
        self.act("control_moves", |state| {
            let mut moves = state.moves.lock();
            match request.control() {
                v1::MoveControl::Cancel if request.change == moves.change => {
                    *moves = v1::ListMovesResponse::default();
                }
                v1::MoveControl::Cancel => {}
                control => moves.is_paused = control == v1::MoveControl::Pause,
            }
            Ok(v1::ControlMovesResponse {})
        })
        .await
    }

    async fn init(&self, _: Request<v1::InitRequest>) -> Result<Response<v1::InitResponse>, Status> {
        Err(Status::unimplemented("init"))
    }

    async fn rejoin(&self, _: Request<v1::RejoinRequest>) -> Result<Response<v1::RejoinResponse>, Status> {
        Err(Status::unimplemented("rejoin"))
    }

    async fn accept_loss(
        &self,
        _: Request<v1::AcceptLossRequest>,
    ) -> Result<Response<v1::AcceptLossResponse>, Status> {
        Err(Status::unimplemented("accept_loss"))
    }

    async fn unfence(&self, _: Request<v1::UnfenceRequest>) -> Result<Response<v1::UnfenceResponse>, Status> {
        Err(Status::unimplemented("unfence"))
    }
}

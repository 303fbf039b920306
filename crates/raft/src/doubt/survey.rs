//! Collects reports for a doubtful replica, and ends its doubt once its log has reached the floor.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use openraft::{Raft, ServerState};
use rushkv_base::types::{LogKey, ReplicaId};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

use super::Doubts;
use super::floor::{self, Floor, Report, Reports};
use crate::group::condition::Log;
use crate::group::status::LastContact;
use crate::log::storage::LogStore;
use crate::network::carrier::{Carrier, Class, Route};
use crate::network::message::{decode_report, encode_report_request};
use crate::state::state_machine::StateMachine;
use crate::types::{TypeConfig, Vote, VoteRequest, log_id, raft_log_id};

/// Pause between two rounds of reports. It is about the interval between heartbeats.
const PAUSE: Duration = Duration::from_millis(150);

const REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// A replica id that no replica has, because the numbers of nodes start at 1.
const NOBODY: u64 = 0;

/// Returns the state of a replica, or `None` if it has stopped.
pub(crate) async fn report(raft: &Raft<TypeConfig, StateMachine>, is_doubtful: bool) -> Option<Report> {
    let report = raft.with_raft_state(move |state| Report {
        term: state.vote_ref().leader_id.term,
        last: state.log_ids.last().map(log_id),
        voters: state.membership_state.effective().membership().get_joint_config().clone(),
        leads: state.server_state == ServerState::Leader,
        is_doubtful,
        is_stopped: false,
    });
    report.await.ok()
}

/// The task that runs the surveys of one replica.
pub(crate) struct Surveyor {
    pub key: LogKey,
    pub raft: Raft<TypeConfig, StateMachine>,
    pub log: LogStore,
    pub carrier: Arc<dyn Carrier>,
    pub doubts: Arc<Doubts>,
    pub last_contact: LastContact,
}

impl Surveyor {
    /// Runs until the replica stops, or until its handles have dropped the senders of `handles`.
    pub async fn run(self, mut handles: mpsc::Receiver<()>) {
        let mut raised = self.doubts.raised.subscribe();
        let surveys = async { while self.survey().await.is_some() && raised.changed().await.is_ok() {} };
        tokio::select! {
            biased;
            _ = handles.recv() => {}
            () = surveys => {}
        }
    }

    /// Runs until the present doubt ends or a new one is raised. Returns `None` if the replica has stopped.
    async fn survey(&self) -> Option<()> {
        let Surveyor { key, doubts, .. } = self;
        let generation = doubts.generation();
        let began = Instant::now();
        if doubts.log(*key) != Log::Doubtful {
            return Some(());
        }
        loop {
            self.raft.runtime_config().elect(doubts.may_lead(self.log.log()));
            if doubts.log(*key) != Log::Doubtful || doubts.generation() != generation {
                return Some(());
            }
            let age = began.elapsed();
            let holders = doubts.holders(*key);
            let reports = self.collect(holders.as_deref().unwrap_or_default()).await?;
            if let Some(floor) = doubts
                .advance(*key, generation, |survey| floor::decide(survey, &reports, holders.as_deref(), age))
            {
                if self.has_reached(floor).await {
                    tracing::info!(%key, "replica has all that it may have forgotten, and votes again");
                    doubts.clear(*key, generation);
                } else if reports.values().all(|report| report.term < floor.term) {
                    self.skip_to(floor.term).await;
                }
            }
            sleep(PAUSE).await;
        }
    }

    /// Asks the voters that this replica knows, and then those that only their reports name.
    async fn collect(&self, holders: &[ReplicaId]) -> Option<Reports> {
        let own = self.key.replica.0;
        let mut reports = Reports::from([(own, report(&self.raft, true).await?)]);
        let mut asked = BTreeSet::from([own]);
        for _ in 0..2 {
            // An empty or very old log names none of the present voters.
            let others = holders.iter().copied().chain(self.last_contact.sender()).map(|other| other.0);
            let known = floor::voters(&reports).iter().flatten().copied().chain(others);
            let unasked: Vec<u64> = known.filter(|id| asked.insert(*id)).collect();
            reports.extend(join_all(unasked.into_iter().map(|id| self.ask(id))).await.into_iter().flatten());
        }
        Some(reports)
    }

    async fn ask(&self, id: u64) -> Option<(u64, Report)> {
        let route = Route { group: self.key.group, from: self.key.replica, to: ReplicaId(id) };
        let response = self.carrier.send(route, Class::Control, encode_report_request());
        let response = timeout(REPORT_TIMEOUT, response).await.ok()?.ok()?;
        Some((id, decode_report(response).ok()?))
    }

    async fn has_reached(&self, floor: Floor) -> bool {
        let is_reached = self.log.vote().is_some_and(|vote| floor.is_reached(&vote, self.log.log().last()));
        is_reached && self.log.durability().wait_for_writes().await.is_ok()
    }

    /// Raises this replica's term to one that no replica has yet. The others learn it from its responses.
    async fn skip_to(&self, term: u64) {
        let last = self.log.log().last().map(raft_log_id);
        // If the core refuses, because it had a leader until recently, the next round tries again.
        drop(self.raft.vote(VoteRequest::new(Vote::new(term, NOBODY), last)).await);
    }
}

//! Ends the transactions across partitions that a replica takes part in, whatever has become of their coordinators.
//!
//! As the leader of a home, it sends Finish for each stored decision, and then deletes the decision. As the leader of another
//! partition, it asks the homes of its old intents. Both work from what is stored, so a new leader simply continues.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::{BoxFuture, join, join_all};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use tokio::time::{Instant, sleep, timeout};

use super::step;
use crate::budget::Call;
use crate::error::Result;
use crate::kv::txn::steps::{Fate, Finish, INTENTS_PER_STEP_MAX, Step};
use crate::kv::txn::{AttemptId, Due, IntentId, Pending};
use crate::replicas::{LocalReplica, Replica};
use crate::router::txn::Transactions;
use crate::types::PartitionId;

/// The age from which an intent's partition asks its home. Usually, a Finish arrives within milliseconds.
const ASK_AFTER: Duration = Duration::from_millis(250);

/// How often to check for old intents and for the leadership while there is work, and the pause after a failure.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Without work, this interval lets the task notice that its replica is gone.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);

/// Timeout for one Finish, Ask or Forget.
const STEP_TIMEOUT: Duration = Duration::from_secs(2);

/// Delivered decisions are deleted once there are this many, or after this time. Each deletion takes an entry, for which
/// other writes have to wait.
const FORGET_COUNT: usize = 64;
const FORGET_INTERVAL: Duration = Duration::from_millis(200);

/// The task of one replica. It does not keep the replica alive while it waits.
#[derive(Debug)]
pub(crate) struct Resolver {
    transactions: Arc<Transactions>,
    partition: PartitionId,
    replica: Weak<LocalReplica>,
    pending: Arc<Pending>,
}

impl Resolver {
    pub fn new(transactions: &Arc<Transactions>, partition: PartitionId, replica: &Replica) -> Resolver {
        let pending = replica.pending.clone();
        Resolver { transactions: transactions.clone(), partition, replica: Arc::downgrade(replica), pending }
    }

    /// Returns when the replica is gone.
    pub async fn run(self) {
        join(self.deliver_decisions(), self.ask_homes()).await;
    }

    /// Keeps one message in flight to each partition, so that the next one carries all that has come up meanwhile.
    async fn deliver_decisions(&self) {
        let home = &self.pending.home;
        // Each job returns the partition that it has kept busy. Forget keeps the home itself busy.
        let mut jobs: FuturesUnordered<BoxFuture<'_, PartitionId>> = FuturesUnordered::new();
        let mut busy = BTreeSet::new();
        let mut forget_at = None;
        loop {
            tokio::select! {
                biased;
                Some(partition) = jobs.next() => drop(busy.remove(&partition)),
                () = home.changed() => {}
                () = sleep(if home.decision_count() == 0 { IDLE_INTERVAL } else { CHECK_INTERVAL }) => {}
            }
            let Some(replica) = self.replica.upgrade() else { return };
            if !replica.group.leads() && jobs.is_empty() {
                // The other partitions learn of aborts by asking.
                home.take_due(|_| false);
                drop(replica);
                sleep(CHECK_INTERVAL).await;
                continue;
            }
            let Due { finishes, delivered } = home.take_due(|partition| busy.contains(&partition));
            if !replica.group.leads() {
                continue;
            }
            for (partition, finishes) in finishes {
                busy.insert(partition);
                jobs.push(self.deliver(partition, finishes).boxed());
            }
            if delivered.is_empty() || busy.contains(&self.partition) {
                continue;
            }
            let is_late =
                Instant::now() >= *forget_at.get_or_insert_with(|| Instant::now() + FORGET_INTERVAL);
            if is_late || delivered.len() >= FORGET_COUNT {
                forget_at = None;
                busy.insert(self.partition);
                jobs.push(self.forget(delivered).boxed());
            }
        }
    }

    async fn ask_homes(&self) {
        let locks = &self.pending.locks;
        loop {
            if timeout(IDLE_INTERVAL, locks.wait_for_intents()).await.is_ok() {
                sleep(CHECK_INTERVAL).await;
            }
            let Some(replica) = self.replica.upgrade() else { return };
            if replica.group.leads() {
                let homes = locks.older_than(ASK_AFTER).into_iter();
                let asked = homes.map(|(home, intents)| self.resolve(home, intents));
                for error in join_all(asked).await.into_iter().filter_map(Result::err) {
                    tracing::debug!(partition = %self.partition, %error, "failed to resolve intents, retrying");
                }
            }
        }
    }

    /// Asks a home about intents, each with its log index, and finishes those whose attempts have ended.
    async fn resolve(&self, home: PartitionId, mut intents: Vec<(u64, AttemptId)>) -> Result<()> {
        let transactions = &self.transactions;
        intents.truncate(INTENTS_PER_STEP_MAX);
        let fates = if transactions.is_lost(home, intents.iter().map(|(_, attempt)| attempt)) {
            vec![Some(Fate::Abort); intents.len()]
        } else {
            let named = |&(index, attempt)| (attempt, IntentId { partition: self.partition, index });
            transactions.step(home, step::Ask(intents.iter().map(named).collect()), &step_call()).await?
        };
        let ended = intents.into_iter().zip(fates);
        let finishes: Vec<Finish> = ended
            .filter_map(|((index, attempt), fate)| Some(Finish { attempt, index, fate: fate? }))
            .collect();
        if !finishes.is_empty() {
            transactions
                .replicas
                .participant(self.partition, &step_call())?
                .step(Step::Finish(finishes))
                .await?;
        }
        Ok(())
    }

    /// Sends a Finish, and returns its partition when the next one may follow.
    async fn deliver(&self, partition: PartitionId, mut finishes: Vec<Finish>) -> PartitionId {
        let Resolver { transactions, pending, .. } = self;
        finishes.truncate(INTENTS_PER_STEP_MAX);
        let answer = match transactions.is_lost(partition, finishes.iter().map(|finish| &finish.attempt)) {
            true => Ok(finishes.len()),
            false => transactions.step(partition, step::Finish(finishes.clone()), &step_call()).await,
        };
        match answer {
            Ok(count) => {
                finishes.truncate(count);
                pending.home.acknowledge(partition, &finishes);
            }
            Err(error) => {
                tracing::debug!(%partition, %error, "failed to finish intents, retrying");
                sleep(CHECK_INTERVAL).await;
            }
        }
        partition
    }

    /// Deletes decisions, and returns the home when the next deletion may follow.
    async fn forget(&self, delivered: Vec<AttemptId>) -> PartitionId {
        let home = self.partition;
        let call = step_call();
        let deleted =
            async { self.transactions.replicas.participant(home, &call)?.forget(delivered).await }.await;
        if let Err(error) = deleted {
            tracing::debug!(partition = %home, %error, "failed to delete decisions, retrying");
            sleep(CHECK_INTERVAL).await;
        }
        home
    }
}

fn step_call() -> Call {
    Call::internal(Instant::now() + STEP_TIMEOUT)
}

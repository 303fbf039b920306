//! The [steps](Step) of transactions, each with the type of its answer, and their way to a leader.

use std::collections::BTreeSet;

use super::Transactions;
use crate::budget::Call;
use crate::error::Result;
use crate::kv::txn::convoy::Predecessor;
use crate::kv::txn::snapshot::{self, Opened, Validity};
use crate::kv::txn::steps::{self, Answer, Fate, Step};
use crate::kv::txn::{AttemptId, IntentId, Report};
use crate::peer;
use crate::peer::reply::expected;
use crate::types::PartitionId;

pub(super) trait TypedStep: Sync {
    type Answer;

    fn into_step(self) -> Step;

    /// Returns `None` for the answer to another step.
    fn answer(answer: Answer) -> Option<Self::Answer>;
}

macro_rules! steps {
    ($($(#[$doc:meta])* $name:ident($input:ty) -> $answer:ty { $($arms:tt)* })*) => {$(
        $(#[$doc])*
        #[derive(Clone)]
        pub(super) struct $name(pub $input);

        impl TypedStep for $name {
            type Answer = $answer;

            fn into_step(self) -> Step {
                Step::$name(self.0)
            }

            fn answer(answer: Answer) -> Option<$answer> {
                Some(match answer { $($arms)*, _ => return None })
            }
        }
    )*};
}

steps! {
    /// Returns the log index of the intent, unless a failed condition has made it unnecessary.
    Prepare(steps::Prepare) -> (Option<u64>, Report) {
        Answer::Prepared(index, report) => (Some(index), report),
        Answer::Doomed(report) if report.has_failed_condition() => (None, report)
    }
    Join(steps::Prepare) -> (Option<Predecessor>, u64, Report) {
        Answer::Prepared(index, report) => (None, index, report),
        Answer::Behind(predecessor, index, report) => (Some(predecessor), index, report)
    }
    Finish(Vec<steps::Finish>) -> usize { Answer::Finished(count) => count }
    Ask(Vec<(AttemptId, IntentId)>) -> Vec<Option<Fate>> { Answer::Fates(fates) => fates }
    Open(Box<snapshot::Open>) -> Opened { Answer::Opened(opened) => *opened }
    Validate(Validity) -> bool { Answer::Valid(is_valid) => is_valid }
    Poll(Vec<AttemptId>) -> BTreeSet<AttemptId> { Answer::Running(running) => running }
    Release(u64) -> () { Answer::Released => () }
}

impl Transactions {
    /// Runs a step on the leader of a partition.
    pub(super) async fn step<S: TypedStep>(
        &self,
        partition: PartitionId,
        step: S,
        call: &Call,
    ) -> Result<S::Answer> {
        let request = peer::Step { partition, step: step.into_step() };
        // The future is boxed, because each transaction would otherwise need memory for it.
        let delivery = Box::pin(self.leaders.call(&*self.replicas, request, call)).await;
        expected(S::answer(delivery.result?))
    }

    /// Runs a step that only reads, on this node's replica of the partition if possible.
    pub(super) async fn read_step<S: TypedStep + Clone>(
        &self,
        partition: PartitionId,
        step: S,
        call: &Call,
    ) -> Result<S::Answer> {
        let read = || async {
            let call = &call.collecting();
            self.replicas.participant(partition, call)?.following().step(step.clone().into_step()).await
        };
        match self.leaders.try_as_follower(partition, call, read).await {
            Some(delivery) => expected(S::answer(delivery.result?)),
            None => self.step(partition, step, call).await,
        }
    }
}

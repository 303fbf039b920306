//! Limits the memory for the responses to forwarded calls, whose size only the other node knows.
//!
//! A get, or a transaction or step that returns records, is forwarded with an allowance. If its response would be larger, the other
//! node changes nothing, and sends only the size. The call then waits for its turn, and is repeated if its client has room for
//! the response.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::Call;
use crate::budget::work::{Kind, WorkBudget};
use crate::error::{Error, Reason, Refusal, Result};
use borsh::{BorshDeserialize, BorshSerialize};

/// The n-th call in flight is allowed an n-th of this. So a few clients get any value at the first attempt, and the
/// allowances of thousands add up to less than 20 MiB, apart from [`BYTES_MIN`].
const BYTES_MAX: usize = 2 * 1024 * 1024;

/// The smallest allowance, for a record with a value of 4 KiB. This much is part of the memory that each call is charged for.
const BYTES_MIN: usize = 4 * 1024 + 64;

/// How many bytes the response to a forwarded call may have. The default, 0, allows any size.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Allowance(pub u32);

impl Allowance {
    pub const UNLIMITED: Allowance = Allowance(0);

    fn of(bytes: usize) -> Allowance {
        Allowance(u32::try_from(bytes).unwrap_or(u32::MAX))
    }

    /// Returns whether this is more than any first attempt gets.
    pub fn is_large(self) -> bool {
        self.0 as usize > BYTES_MAX
    }

    /// # Errors
    /// Returns [`Reason::TooLarge`] with the size, if a response of `bytes` is not allowed.
    pub fn check(self, bytes: usize) -> Result<()> {
        if self == Allowance::UNLIMITED || bytes <= self.0 as usize {
            return Ok(());
        }
        let message = format!("the response has {bytes} bytes, but only {} are allowed", self.0);
        Err(Error::new(Reason::TooLarge, message).because(Refusal::NeedsRoom { bytes }))
    }

    /// Returns the size of the response, if `error` says that it has exceeded this allowance.
    fn exceeded_by(self, error: &Error) -> Option<usize> {
        let Some(Refusal::NeedsRoom { bytes }) = error.refusal else { return None };
        self.check(bytes).is_err().then_some(bytes)
    }
}

/// Gives out the allowances of one node.
#[derive(Debug)]
pub struct Allowances {
    first_attempts: AtomicUsize,
    /// Limits the repeated calls. The budget of the replicas can't cover them: two nodes would each hold all of it while
    /// they wait for the other's.
    budget: Arc<WorkBudget>,
}

/// Counts as a first attempt in flight until it is dropped.
struct FirstAttempt<'a>(&'a AtomicUsize);

impl Drop for FirstAttempt<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Allowances {
    pub fn new(budget_bytes: usize) -> Allowances {
        Allowances { first_attempts: AtomicUsize::new(0), budget: WorkBudget::new(budget_bytes) }
    }

    /// Makes `attempt` until its allowance is large enough. Between the attempts, it waits in the queue for `kind`.
    ///
    /// # Errors
    /// Returns [`Reason::Overloaded`] if the client has no room for the response, or if its turn does not come in time.
    pub async fn call<T, F: Future<Output = Result<T>>>(
        &self,
        kind: Kind,
        call: &Call,
        attempt: impl Fn(Allowance) -> F,
    ) -> Result<T> {
        let position = self.first_attempts.fetch_add(1, Ordering::Relaxed) + 1;
        let mut first_attempt = Some(FirstAttempt(&self.first_attempts));
        let mut allowance = Allowance::of((BYTES_MAX / position).max(BYTES_MIN));
        let mut permit = None;
        loop {
            let result = attempt(allowance).await;
            drop(first_attempt.take());
            drop(permit.take());
            let Some(bytes) = result.as_ref().err().and_then(|error| allowance.exceeded_by(error)) else {
                return result;
            };
            // Leave some slack, so that a value that keeps growing needs few attempts. A transaction that writes is refused
            // at the first partition that exceeds the allowance, so `bytes` may also be far too low.
            allowance = Allowance::of(bytes.saturating_add(bytes / 8).max(2 * allowance.0 as usize));
            // The response is in memory twice while it is decoded. The future is boxed, because few calls need it.
            let cost = bytes.saturating_mul(2);
            permit = Some(Box::pin(self.budget.wait_for_turn(kind, cost, call)).await?);
            call.check_room(bytes)?;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::future::join_all;
    use parking_lot::Mutex;
    use tokio::time::{Instant, sleep};

    use super::*;
    use crate::budget::User;
    use crate::budget::fair_share::tests::pools;

    const MIB: usize = 1024 * 1024;

    /// Another node, whose responses take a millisecond to arrive.
    #[derive(Default)]
    struct Leader {
        attempts: AtomicUsize,
        /// The bytes that are on their way now, and the most that ever were.
        sending: Mutex<(usize, usize)>,
    }

    impl Leader {
        async fn respond(&self, allowance: Allowance, bytes: usize) -> Result<usize> {
            self.attempts.fetch_add(1, Ordering::Relaxed);
            let checked = allowance.check(bytes);
            let sent = if checked.is_ok() { bytes } else { 0 };
            {
                let (now, most) = &mut *self.sending.lock();
                *now += sent;
                *most = *now.max(most);
            }
            sleep(Duration::from_millis(1)).await;
            self.sending.lock().0 -= sent;
            checked.map(|()| bytes)
        }

        /// Forwards `count` reads at once.
        async fn serve(&self, count: usize, bytes: usize, pool_bytes: usize) -> Vec<Result<usize>> {
            let allowances = Allowances::new(32 * MIB);
            let deadline = Instant::now() + Duration::from_secs(5);
            let call = Call::new(User::Client(None), pools(pool_bytes).share(None, None), deadline);
            let read = |_| allowances.call(Kind::Get, &call, |allowance| self.respond(allowance, bytes));
            let results = join_all((0..count).map(read)).await;
            assert_eq!(allowances.first_attempts.load(Ordering::Relaxed), 0);
            results
        }
    }

    #[tokio::test(start_paused = true)]
    async fn small_values_and_single_clients_need_one_attempt() {
        for (count, bytes) in [(1, MIB), (100, 16 * 1024), (2000, BYTES_MIN)] {
            let leader = Leader::default();
            assert!(leader.serve(count, bytes, 100 * MIB).await.iter().all(Result::is_ok));
            assert_eq!(leader.attempts.load(Ordering::Relaxed), count);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_flood_of_large_values_arrives_a_few_at_a_time() {
        for bytes in [20_000, 200_000, MIB] {
            let leader = Leader::default();
            assert!(leader.serve(2000, bytes, 100 * MIB).await.iter().all(Result::is_ok));
            let (_, most) = *leader.sending.lock();
            assert!(most <= 10 * MIB, "{most} bytes were in flight, in values of {bytes}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_without_room_is_not_sent_large_values() {
        let leader = Leader::default();
        let results = leader.serve(100, MIB, 0).await;
        let refused = results.iter().filter_map(|result| result.as_ref().err());
        assert!(refused.clone().all(|error| error.reason == Reason::Overloaded));
        assert_eq!((refused.count(), leader.attempts.load(Ordering::Relaxed)), (98, 100));
    }
}

//! The node's budget for expensive work: whatever takes much more memory or time than the size of its request suggests
//! (`docs/decisions/fair-shares.md`). Cheap calls never get here.
//!
//! A job names its cost in bytes, and waits until the budget has room for it. Each user has a queue for each [`Kind`] of
//! work. The queue that was served least goes next, and none may hold more than half of the budget. That share is
//! fixed, unlike those of `fair_limit`, so that a job that has waited for its turn always fits into it.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use super::{Call, UserHash};
use crate::error::{Error, Reason, Result};
use crate::runtime;

/// Maximum number of jobs in a queue, including those whose callers no longer wait.
const WAITING_MAX: usize = 16 * 1024;

/// A read takes about this long for a MiB.
const TIME_PER_MIB: Duration = Duration::from_millis(1);

/// Jobs of different kinds don't wait behind each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// Reads of large values, and of any keys from a slow disk.
    Get,
    /// Pages of scans and of the feed, and transactions that only read.
    Scan,
    /// Writes and transactions that read or rewrite much more than they carry.
    Write,
    /// Large JSON bodies.
    Parse,
    /// Calls that need a stream to another node.
    Forward,
}

/// The node's own work shares the queues of the callers without a token.
type QueueId = (UserHash, Kind);

#[derive(Debug)]
pub struct WorkBudget {
    capacity: usize,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    used: usize,
    /// Only those with jobs that wait or run.
    queues: BTreeMap<QueueId, Queue>,
    /// How much the last queue had been served when its turn came. New queues start here, so idleness earns no credit.
    level: u64,
}

#[derive(Debug, Default)]
struct Queue {
    waiting: VecDeque<Job>,
    used: usize,
    /// The total cost of its jobs so far.
    served: u64,
}

#[derive(Debug)]
struct Job {
    cost: usize,
    start: oneshot::Sender<Permit>,
}

/// The right to do a job. Dropping it returns its cost to the budget.
#[derive(Debug)]
pub struct Permit {
    budget: Arc<WorkBudget>,
    queue: QueueId,
    cost: usize,
    /// What the job has cost beyond its estimate.
    surcharge: u64,
}

impl WorkBudget {
    pub fn new(capacity: usize) -> Arc<WorkBudget> {
        Arc::new(WorkBudget { capacity, state: Mutex::default() })
    }

    /// Waits for the turn of a job in a queue of the call's user. A job that costs more than a queue may hold
    /// runs alone in its queue.
    ///
    /// # Errors
    /// Returns [`Reason::Overloaded`] if the queue is full, or if the deadline passes first.
    pub async fn wait_for_turn(self: &Arc<Self>, kind: Kind, cost: usize, call: &Call) -> Result<Permit> {
        let user = call.user.queue();
        let (start, started) = oneshot::channel();
        let job = Job { cost: cost.clamp(1, self.capacity / 2), start };
        self.update(|state| {
            let level = state.level;
            let queue =
                state.queues.entry((user, kind)).or_insert(Queue { served: level, ..Queue::default() });
            // A job that is dropped fails below.
            if queue.waiting.len() < WAITING_MAX {
                queue.waiting.push_back(job);
            }
        });
        timeout_at(call.deadline, started).await.ok().and_then(Result::ok).ok_or_else(|| overloaded(kind))
    }

    /// Returns the number of jobs that wait for their turn.
    pub fn waiting(&self) -> usize {
        self.state.lock().queues.values().map(|queue| queue.waiting.len()).sum()
    }

    /// Changes the state, and starts the jobs that then have room.
    fn update(self: &Arc<Self>, change: impl FnOnce(&mut State)) {
        let mut state = self.state.lock();
        change(&mut state);
        let ready: Vec<(QueueId, Job)> = std::iter::from_fn(|| state.take_next(self.capacity)).collect();
        // A permit that nobody takes is dropped, which needs the lock.
        drop(state);
        for (queue, Job { cost, start }) in ready {
            let _ = start.send(Permit { budget: self.clone(), queue, cost, surcharge: 0 });
        }
    }
}

impl State {
    /// Returns the next job and counts it as running, unless it has to wait. No other job overtakes it then, because a
    /// large job would otherwise never start.
    fn take_next(&mut self, capacity: usize) -> Option<(QueueId, Job)> {
        self.queues.retain(|_, queue| {
            while queue.waiting.pop_front_if(|job| job.start.is_closed()).is_some() {}
            queue.used > 0 || !queue.waiting.is_empty()
        });
        let has_room =
            |queue: &Queue| queue.waiting.front().is_some_and(|job| queue.used + job.cost <= capacity / 2);
        let candidates = self.queues.iter_mut().filter(|(_, queue)| has_room(queue));
        let (id, queue) = candidates.min_by_key(|(_, queue)| queue.served)?;
        let job = queue.waiting.pop_front_if(|job| self.used + job.cost <= capacity)?;
        self.level = self.level.max(queue.served);
        self.used += job.cost;
        queue.used += job.cost;
        queue.served += job.cost as u64;
        Some((*id, job))
    }
}

impl Permit {
    /// Runs a job on a thread that may block. The permit lasts until the caller has the result, which needs memory, too.
    ///
    /// Some costs are not known before, such as that of the deleted keys that a scan has to step over. So if the job takes
    /// longer than its cost suggests, the next jobs of its queue let others go first.
    pub async fn run<T: Send + 'static>(mut self, job: impl FnOnce() -> T + Send + 'static) -> Result<T> {
        let running = runtime::spawn_blocking(move || {
            let started = Instant::now();
            let result = job();
            let mib = (started.elapsed().as_micros() / TIME_PER_MIB.as_micros()) as u64;
            self.surcharge = (mib << 20).saturating_sub(self.cost as u64);
            (result, self)
        });
        let aborted = |error| Error::new(Reason::Internal, format!("the read was aborted: {error}"));
        Ok(running.await.map_err(aborted)?.0)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.budget.update(|state| {
            state.used -= self.cost;
            if let Some(queue) = state.queues.get_mut(&self.queue) {
                queue.used -= self.cost;
                queue.served += self.surcharge;
            }
        });
    }
}

fn overloaded(kind: Kind) -> Error {
    let jobs = match kind {
        Kind::Get => "reads of large values or from the disk",
        Kind::Scan => "scans",
        Kind::Write => "transactions and writes to large values",
        Kind::Parse => "large JSON bodies",
        Kind::Forward => "calls to another node",
    };
    Error::new(Reason::Overloaded, format!("too many {jobs} are waiting; send fewer of them at a time"))
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use futures_util::future::BoxFuture;

    use super::*;

    type Waiting = BoxFuture<'static, Result<Permit>>;

    /// Queues a job. Returns its permit if it has started immediately.
    fn ask(budget: &Arc<WorkBudget>, user: &str, cost: usize) -> Result<Permit, Waiting> {
        let (budget, user) = (budget.clone(), crate::placement::hash(user.as_bytes()));
        let deadline = Instant::now() + Duration::from_secs(1);
        let mut call = Call::internal(deadline);
        call.user = crate::budget::User::Forwarded(user);
        let mut waiting = async move { budget.wait_for_turn(Kind::Write, cost, &call).await }.boxed();
        (&mut waiting).now_or_never().map(Result::unwrap).ok_or(waiting)
    }

    fn started(budget: &Arc<WorkBudget>, user: &str, cost: usize) -> Permit {
        ask(budget, user, cost).ok().expect("the job starts immediately")
    }

    fn poll(waiting: &mut Waiting) -> Option<Permit> {
        waiting.now_or_never().map(Result::unwrap)
    }

    #[tokio::test(start_paused = true)]
    async fn one_user_leaves_half_of_the_budget_to_others() {
        let budget = WorkBudget::new(100);
        let huge = started(&budget, "eve", 1000);
        let mut next = ask(&budget, "eve", 1).unwrap_err();
        let _other = started(&budget, "app", 50);
        assert!(poll(&mut next).is_none());
        drop(huge);
        assert!(poll(&mut next).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_user_waits_for_one_job_and_not_for_a_backlog() {
        let budget = WorkBudget::new(100);
        let [first, _second] = ["eve", "mallory"].map(|user| started(&budget, user, 50));
        let mut backlog: Vec<Waiting> = (0..10).map(|_| ask(&budget, "eve", 50).unwrap_err()).collect();
        let mut app = ask(&budget, "app", 10).unwrap_err();
        drop(first);
        let permit = poll(&mut app).unwrap();
        assert!(poll(&mut backlog[0]).is_none());
        drop(permit);
        assert!(poll(&mut backlog[0]).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_job_that_took_long_delays_only_its_own_queue() {
        let budget = WorkBudget::new(100);
        let (mut slow, _app) = (started(&budget, "eve", 10), started(&budget, "app", 40));
        let _third = started(&budget, "third", 50);
        let [mut eve, mut app] = ["eve", "app"].map(|user| ask(&budget, user, 10).unwrap_err());
        slow.surcharge = 1000;
        drop(slow);
        let _permit = poll(&mut app).unwrap();
        assert!(poll(&mut eve).is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn jobs_that_are_cancelled_or_late_leave_nothing_behind() {
        let budget = WorkBudget::new(100);
        let running = started(&budget, "eve", 50);
        let [cancelled, late, unclaimed] = [(); 3].map(|()| ask(&budget, "eve", 50).unwrap_err());
        drop(cancelled);
        assert_eq!(late.await.unwrap_err().reason, Reason::Overloaded);
        drop((running, unclaimed));
        let state = budget.state.lock();
        assert_eq!((state.used, state.queues.len()), (0, 0));
    }
}

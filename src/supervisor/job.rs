//! A job: background work with a name, whose supervisor notices if it hangs or ends. `node/jobs.rs` lists them.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

/// Most steps take milliseconds, or make a few calls with timeouts of seconds.
const STEP_TIME_MAX: Duration = Duration::from_mins(2);

/// An error makes the process exit.
pub type Ending = Result<(), String>;

#[allow(missing_debug_implementations)] // a future can't be printed
pub struct Job {
    pub(super) probe: Probe,
    pub(super) run: BoxFuture<'static, Ending>,
}

/// When the present step of a job has begun, or `None` while the job waits for the next one.
type StepStart = Mutex<Option<Instant>>;

/// Tells the supervisor when a job waits for work. All other time counts towards its present step.
#[derive(Debug, Clone)]
pub struct Pulse(Arc<StepStart>);

/// The supervisor's side of a [`Pulse`].
#[derive(Debug)]
pub(super) struct Probe {
    pub name: &'static str,
    step_time_max: Duration,
    step_start: Weak<StepStart>,
}

impl Job {
    /// Creates a job that repeats `step` on a part, with a pause after each.
    pub fn every<P, F>(
        name: &'static str,
        pause: Duration,
        part: &Arc<P>,
        step: impl Fn(Arc<P>) -> F + Send + 'static,
    ) -> Job
    where
        P: Send + Sync + 'static,
        F: Future<Output = Ending> + Send,
    {
        Job::new(name, part, |part, pulse| async move {
            loop {
                step(part.clone()).await?;
                pulse.pause(pause).await;
            }
        })
    }

    /// Creates a job with a loop of its own, because it keeps state or waits for events.
    pub fn new<P, F>(name: &'static str, part: &Arc<P>, run: impl FnOnce(Arc<P>, Pulse) -> F) -> Job
    where
        F: Future<Output = Ending> + Send + 'static,
    {
        let pulse = Pulse(Arc::new(Mutex::new(None)));
        let probe = Probe { name, step_time_max: STEP_TIME_MAX, step_start: Arc::downgrade(&pulse.0) };
        Job { probe, run: Box::pin(run(part.clone(), pulse)) }
    }

    /// Allows longer steps.
    #[must_use]
    pub fn hangs_after(mut self, step_time_max: Duration) -> Job {
        self.probe.step_time_max = step_time_max;
        self
    }

    pub fn name(&self) -> &'static str {
        self.probe.name
    }
}

impl Pulse {
    /// Ends a step, and waits for what triggers the next one.
    pub async fn wait<T>(&self, trigger: impl Future<Output = T>) -> T {
        *self.0.lock() = None;
        let result = trigger.await;
        self.beat();
        result
    }

    pub async fn pause(&self, duration: Duration) {
        self.wait(sleep(duration)).await;
    }

    /// Begins the next step at once.
    pub fn beat(&self) {
        *self.0.lock() = Some(Instant::now());
    }

    /// For a job that has nothing more to do. If it returned instead, that would be reported.
    pub async fn rest(&self) -> Ending {
        self.wait(std::future::pending()).await
    }
}

impl Probe {
    /// Counts the time until the job first waits as a step.
    pub fn start(&self) {
        self.step_start.upgrade().into_iter().for_each(|start| Pulse(start).beat());
    }

    /// Describes the job if it hangs or has ended.
    pub fn stall(&self) -> Option<String> {
        let name = self.name;
        // A job drops its pulse when it ends, also in a panic.
        let Some(start) = self.step_start.upgrade() else { return Some(format!("the job {name} has ended")) };
        let took = start.lock().map(|start| start.elapsed()).filter(|took| *took > self.step_time_max)?;
        Some(format!("the job {name} has not finished a step for {} s", took.as_secs()))
    }
}

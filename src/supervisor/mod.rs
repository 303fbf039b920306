//! Runs the background tasks of a node, watches its [jobs](Job), and learns from them when the process must exit.

mod job;

use std::sync::Arc;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;
use prometheus::{IntGaugeVec, Opts, Registry};
use tokio::sync::watch;

use crate::registry::RegistryExt as _;
use crate::runtime;
use job::Probe;
pub use job::{Ending, Job, Pulse};

/// Why a node can't continue.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    /// A later start may succeed, for example once the disk has room.
    #[error("{0}")]
    Fault(String),
    /// The settings don't fit the data directory or the other nodes, so starting again does not help.
    #[error("{0}")]
    Misconfiguration(String),
}

/// The background tasks of a node, and the reason why it can't continue, if there is one.
#[derive(Debug, Default)]
pub struct Supervisor {
    tasks: Mutex<Vec<runtime::Task<()>>>,
    jobs: Mutex<Vec<Probe>>,
    failure: watch::Sender<Option<Failure>>,
}

impl Supervisor {
    /// Runs a job until the node is stopped or dropped.
    pub(crate) fn start(self: &Arc<Self>, Job { probe, run }: Job) {
        probe.start();
        self.jobs.lock().push(probe);
        let supervisor = self.clone();
        self.spawn(async move { run.await.unwrap_or_else(|reason| supervisor.fail(reason)) });
    }

    /// Describes the jobs that hang or have ended.
    pub(crate) fn stalls(&self) -> Vec<String> {
        self.jobs.lock().iter().filter_map(Probe::stall).collect()
    }

    pub(crate) fn register(self: &Arc<Self>, registry: &Registry) -> prometheus::Result<()> {
        let help = "1 while this background job hangs or has ended, else 0.";
        let gauges = IntGaugeVec::new(Opts::new("rushkv_node_job_stalled", help), &["name"])?;
        registry.add(Stalls { supervisor: self.clone(), gauges }).map(drop)
    }

    /// Runs a task that belongs to a replica or a call, at most until the node is stopped or dropped.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        // Box the future, because the compiler generates a separate copy of tokio's task code for each future type.
        let task: BoxFuture<'static, ()> = Box::pin(task);
        let task = runtime::spawn(task);
        let mut tasks = self.tasks.lock();
        // Drop the handles of finished tasks, such as those of removed replicas.
        tasks.retain(|task| !task.is_finished());
        tasks.push(task);
    }

    /// Ends all tasks and jobs, and so releases the parts that they hold. The result resolves once they have ended.
    pub(crate) fn stop_tasks(&self) -> impl Future + use<> {
        self.jobs.lock().clear();
        let tasks = std::mem::take(&mut *self.tasks.lock());
        tasks.iter().for_each(runtime::Task::abort);
        futures_util::future::join_all(tasks)
    }

    /// Makes the process exit. Call this if the node's state is unknown, or can't be repaired while the process is
    /// running.
    pub(crate) fn fail(&self, reason: impl Into<String>) {
        self.failure.send_replace(Some(Failure::Fault(reason.into())));
    }

    /// Makes the process exit, and keeps the service manager from starting it again.
    pub(crate) fn reject_configuration(&self, reason: String) {
        self.failure.send_replace(Some(Failure::Misconfiguration(reason)));
    }

    /// Returns why the process must exit, if it must.
    pub(crate) fn failure(&self) -> Option<Failure> {
        self.failure.borrow().clone()
    }

    /// Resolves when the process must exit, for example because of a disk error or a stopped group. Returns the reason.
    pub async fn failed(&self) -> Failure {
        let mut failure = self.failure.subscribe();
        loop {
            if let Some(reason) = failure.borrow_and_update().clone() {
                return reason;
            }
            // This can't fail, because the sender lives as long as `self`.
            drop(failure.changed().await);
        }
    }
}

/// Looks at the jobs during each scrape, because the job that sets the other gauges can hang, too.
#[derive(Clone)]
struct Stalls {
    supervisor: Arc<Supervisor>,
    gauges: IntGaugeVec,
}

impl Collector for Stalls {
    fn desc(&self) -> Vec<&Desc> {
        self.gauges.desc()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        for job in self.supervisor.jobs.lock().iter() {
            self.gauges.with_label_values(&[job.name]).set(job.stall().is_some().into());
        }
        self.gauges.collect()
    }
}

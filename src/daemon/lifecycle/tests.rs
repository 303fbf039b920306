//! Tests every transition of the lifecycle with a fake node and a fake service manager.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};

use super::*;
use crate::daemon::systemd::tests::Manager;
use crate::error::{Error, Reason};
use crate::problem::kinds;

#[derive(Default)]
struct FakeNode {
    problems: Mutex<Vec<Problem>>,
    failure: Notify,
    restart: Notify,
    shutdown_hangs: AtomicBool,
    shutdown_fails: AtomicBool,
    shutdowns: AtomicUsize,
}

impl ManagedNode for FakeNode {
    fn problems(&self) -> Vec<Problem> {
        self.problems.lock().clone()
    }

    async fn failed(&self) -> Failure {
        self.failure.notified().await;
        Failure::Fault("fsync of the log failed".to_string())
    }

    async fn restart_required(&self) {
        self.restart.notified().await;
    }

    async fn probe(&self) -> Result<()> {
        match self.shutdowns.load(Ordering::SeqCst) {
            0 => Ok(()),
            _ => std::future::pending().await,
        }
    }

    async fn shutdown(&self, _deadline: Deadline) -> Result<()> {
        self.shutdowns.fetch_add(1, Ordering::SeqCst);
        if self.shutdown_hangs.load(Ordering::SeqCst) {
            std::future::pending::<()>().await;
        }
        match self.shutdown_fails.load(Ordering::SeqCst) {
            true => Err(Error::new(Reason::Internal, "no space")),
            false => Ok(()),
        }
    }

    async fn status(&self) -> String {
        "serving 8 partitions, leading 8".to_string()
    }
}

impl Requests for mpsc::Receiver<Request> {
    async fn next(&mut self) -> Request {
        match self.recv().await {
            Some(request) => request,
            None => std::future::pending().await,
        }
    }
}

/// A running lifecycle.
struct Run {
    manager: Manager,
    node: Arc<FakeNode>,
    requests: mpsc::Sender<Request>,
    /// Lets the node finish opening.
    opened: Arc<Notify>,
    /// Lets in-flight requests finish after the servers have been stopped.
    requests_done: Arc<Notify>,
    /// Makes the servers fail.
    break_servers: Arc<Notify>,
    reloads: Arc<AtomicUsize>,
    task: JoinHandle<Exit>,
}

fn start() -> Run {
    start_with(Ok(()), Arc::default())
}

fn start_with(open: Result<(), String>, node: Arc<FakeNode>) -> Run {
    let manager = Manager::new();
    let (requests, receiver) = mpsc::channel(4);
    let [opened, requests_done, break_servers]: [Arc<Notify>; 3] = Default::default();
    let reloads = Arc::new(AtomicUsize::new(0));
    let lifecycle = Lifecycle {
        notifier: manager.notifier.clone(),
        watchdog: Some(Duration::from_millis(40)),
        requests: receiver,
        timing: Timing {
            ready_poll: Duration::from_millis(2),
            extend: Duration::from_millis(20),
            start_max: Duration::from_secs(60),
            status: Duration::from_millis(10),
            drain: Duration::from_secs(2),
            shutdown: Duration::from_secs(2),
        },
    };
    let task = {
        let (node, opened, reloads) = (node.clone(), opened.clone(), reloads.clone());
        let (requests_done, break_servers) = (requests_done.clone(), break_servers.clone());
        let opening = async move {
            opened.notified().await;
            open.map(|()| node).map_err(Failure::Fault)
        };
        let serve = move |_node, stop| {
            tokio::spawn(async move {
                tokio::select! {
                    () = stopped(stop) => {}
                    () = break_servers.notified() => return Err("accept failed".to_string()),
                }
                requests_done.notified().await;
                Ok(())
            })
        };
        let reload = move || {
            reloads.fetch_add(1, Ordering::SeqCst);
            "reloaded: log.level".to_string()
        };
        tokio::spawn(lifecycle.run(opening, serve, reload))
    };
    Run { manager, node, requests, opened, requests_done, break_servers, reloads, task }
}

impl Run {
    async fn wait_until_ready(&self) {
        self.opened.notify_one();
        self.manager.wait_for("READY=1").await;
    }

    async fn send(&self, request: Request) {
        self.requests.send(request).await.unwrap();
    }

    async fn wait_for_exit(self) -> (Exit, String) {
        let exit =
            timeout(Duration::from_secs(30), self.task).await.expect("the lifecycle did not exit").unwrap();
        (exit, self.manager.seen())
    }
}

#[tokio::test]
async fn reports_ready_once_the_node_can_serve() {
    let node = Arc::new(FakeNode::default());
    let problem = |message: &str| Problem::new(kinds::PARTITION_WITHOUT_LEADER, message);
    *node.problems.lock() = vec![problem("p3 has no leader"), problem("p4 has no leader")];
    let run = start_with(Ok(()), node);
    run.manager.wait_for("EXTEND_TIMEOUT_USEC=60000").await;
    run.manager.wait_for("STATUS=opening the data directory").await;
    run.opened.notify_one();
    run.manager.wait_for("STATUS=waiting: p3 has no leader (and 1 more)").await;
    tokio::time::sleep(Duration::from_millis(50)).await;
    assert!(!run.manager.seen().contains("READY=1"), "{}", run.manager.seen());
    run.node.problems.lock().clear();
    run.manager.wait_for("READY=1\nSTATUS=serving 8 partitions, leading 8\n").await;
    run.manager.wait_for("WATCHDOG=1").await;
    *run.node.problems.lock() = vec![problem("p5 has no leader")];
    run.manager.wait_for("STATUS=degraded: p5 has no leader\n").await;
    run.node.problems.lock().clear();
    // Watchdog notifications may arrive between the two status updates.
    let degraded = run.manager.seen().find("STATUS=degraded").unwrap();
    let is_serving = async {
        while !run.manager.seen()[degraded..].contains("STATUS=serving") {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    timeout(Duration::from_secs(30), is_serving).await.expect("the node did not recover");
    assert_eq!(run.manager.seen().matches("READY=1").count(), 1);
    run.task.abort();
}

/// A node with a full disk must become ready, because clients can only free space by deleting data on a running node.
#[tokio::test]
async fn problems_that_can_be_fixed_at_runtime_dont_block_readiness() {
    let node = Arc::new(FakeNode::default());
    let low = Problem::new(kinds::DISK_LOW, "3 MiB are free");
    *node.problems.lock() = vec![low];
    let run = start_with(Ok(()), node);
    run.opened.notify_one();
    run.manager.wait_for("READY=1\nSTATUS=degraded: 3 MiB are free\n").await;
    run.task.abort();
}

#[tokio::test]
async fn full_disk_is_reported_with_a_hint() {
    let full = std::io::Error::from_raw_os_error(28).to_string();
    let run = start_with(Err(format!("can't fill next.new: {full}")), Arc::default());
    run.opened.notify_one();
    let (exit, _) = run.wait_for_exit().await;
    let Exit::Failed(why) = exit else { panic!("{exit:?}") };
    assert!(why.contains("free or add space"), "{why}");
}

#[tokio::test]
async fn stop_finishes_requests_before_closing_the_node() {
    let run = start();
    run.wait_until_ready().await;
    run.send(Request::Stop("SIGTERM")).await;
    run.manager.wait_for("STOPPING=1").await;
    tokio::time::sleep(Duration::from_millis(20)).await;
    assert_eq!(run.node.shutdowns.load(Ordering::SeqCst), 0, "closed the node before the request finished");
    run.requests_done.notify_one();
    let node = run.node.clone();
    let (exit, seen) = run.wait_for_exit().await;
    assert_eq!(exit, Exit::Stopped);
    assert_eq!(node.shutdowns.load(Ordering::SeqCst), 1);
    assert!(seen.ends_with("STATUS=stopped\n"), "{seen}");
}

#[tokio::test]
async fn hanging_request_is_aborted_at_the_deadline() {
    let run = start();
    run.wait_until_ready().await;
    run.send(Request::Stop("SIGINT")).await;
    assert_eq!(run.wait_for_exit().await.0, Exit::Stopped);
}

#[tokio::test]
async fn second_signal_exits_immediately() {
    let run = start();
    run.wait_until_ready().await;
    run.node.shutdown_hangs.store(true, Ordering::SeqCst);
    run.send(Request::Stop("SIGTERM")).await;
    run.manager.wait_for("STOPPING=1").await;
    run.send(Request::Reload).await;
    run.send(Request::Stop("SIGTERM")).await;
    assert_eq!(run.wait_for_exit().await.0, Exit::Forced);
}

#[tokio::test]
async fn failed_or_hanging_shutdown_is_reported() {
    for (hangs, fails, why) in [(true, false, "not finished after 2 s"), (false, true, "no space")] {
        let run = start();
        run.wait_until_ready().await;
        run.node.shutdown_hangs.store(hangs, Ordering::SeqCst);
        run.node.shutdown_fails.store(fails, Ordering::SeqCst);
        run.requests_done.notify_one();
        run.send(Request::Stop("SIGTERM")).await;
        match run.wait_for_exit().await.0 {
            Exit::Failed(reason) => assert!(reason.contains(why), "{reason}"),
            other => panic!("{other:?}"),
        }
    }
}

#[tokio::test]
async fn notifies_the_watchdog_until_the_checkpoint_is_finished() {
    let run = start();
    run.wait_until_ready().await;
    run.node.shutdown_hangs.store(true, Ordering::SeqCst);
    run.requests_done.notify_one();
    run.send(Request::Stop("SIGTERM")).await;
    run.manager.wait_for("STATUS=stopping: checkpointing\nWATCHDOG=1\nWATCHDOG=1\nWATCHDOG=1\n").await;
    run.task.abort();
}

#[tokio::test]
async fn failed_node_exits_without_a_checkpoint() {
    let run = start();
    run.wait_until_ready().await;
    run.node.failure.notify_one();
    let node = run.node.clone();
    let (exit, seen) = run.wait_for_exit().await;
    assert_eq!(exit, Exit::Failed("fsync of the log failed".to_string()));
    assert_eq!(node.shutdowns.load(Ordering::SeqCst), 0);
    assert!(seen.contains("STATUS=fsync of the log failed"), "{seen}");
}

#[tokio::test]
async fn failure_while_stopping_is_reported() {
    let run = start();
    run.wait_until_ready().await;
    run.send(Request::Stop("SIGTERM")).await;
    run.manager.wait_for("STOPPING=1").await;
    run.node.failure.notify_one();
    assert_eq!(run.wait_for_exit().await.0, Exit::Failed("fsync of the log failed".to_string()));
}

#[tokio::test]
async fn restart_closes_the_node_without_reporting_a_stop() {
    let run = start();
    run.wait_until_ready().await;
    run.node.restart.notify_one();
    run.requests_done.notify_one();
    let node = run.node.clone();
    let (exit, seen) = run.wait_for_exit().await;
    assert_eq!(exit, Exit::Restart);
    assert_eq!(node.shutdowns.load(Ordering::SeqCst), 1);
    assert!(!seen.contains("STOPPING"), "{seen}");
}

#[tokio::test]
async fn failed_server_stops_the_node() {
    let run = start();
    run.wait_until_ready().await;
    run.break_servers.notify_one();
    assert_eq!(run.wait_for_exit().await.0, Exit::Failed("accept failed".to_string()));
}

#[tokio::test]
async fn node_that_fails_to_open_never_reports_ready() {
    let run = start_with(Err("./data is in use".to_string()), Arc::default());
    run.opened.notify_one();
    let (exit, seen) = run.wait_for_exit().await;
    assert_eq!(exit, Exit::Failed("./data is in use".to_string()));
    assert!(!seen.contains("READY") && seen.contains("STATUS=./data is in use"), "{seen}");
}

#[tokio::test]
async fn can_be_stopped_while_opening() {
    let run = start();
    run.manager.wait_for("STATUS=opening").await;
    run.send(Request::Reload).await;
    run.send(Request::Stop("SIGTERM")).await;
    let reloads = run.reloads.clone();
    let (exit, seen) = run.wait_for_exit().await;
    assert_eq!(exit, Exit::Stopped);
    assert_eq!(reloads.load(Ordering::SeqCst), 1);
    assert!(!seen.contains("READY") && seen.contains("STOPPING=1"), "{seen}");
}

#[tokio::test]
async fn reload_reports_its_start_and_its_end() {
    let run = start();
    run.wait_until_ready().await;
    run.send(Request::Reload).await;
    run.manager.wait_for("READY=1\nSTATUS=reloaded: log.level\n").await;
    let seen = run.manager.seen();
    let at = seen.find("RELOADING=1\nMONOTONIC_USEC=").expect("no RELOADING message");
    let stamp = seen[at..].lines().nth(1).and_then(|line| line.split_once('=')).expect("no timestamp").1;
    assert!(stamp.parse::<u64>().expect("the timestamp is not a number") > 0);
    // Watchdog notifications may arrive between the two status updates.
    let offset = run.manager.seen().find("reloaded: log.level").expect("no summary of the reload");
    while !run.manager.seen()[offset..].contains("STATUS=serving") {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    run.task.abort();
}

//! Runs the tasks of all nodes on one thread, in an order that the seed determines.
//!
//! The executor runs inside Tokio's current-thread runtime with paused time, and uses its timers and channels. Time
//! advances when no task is ready. The next task is chosen randomly from all ready tasks. The order in which they were
//! woken is ignored, because Tokio does not define this order for the receivers of a watch channel.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use parking_lot::Mutex;

use super::rng::Rng;
use crate::types::NodeId;

/// Maximum number of polls before the simulated time must advance. Otherwise, the simulation is stuck in a loop.
const TURNS_MAX: u64 = 200_000;

#[derive(Default)]
struct Ready {
    /// The tasks that were woken since the last turn. Some may have ended.
    woken: Mutex<Vec<u64>>,
    /// Wakes the future that drives all tasks.
    driver: Mutex<Option<Waker>>,
}

struct TaskWaker {
    id: u64,
    ready: Arc<Ready>,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.ready.woken.lock().push(self.id);
        if let Some(driver) = self.ready.driver.lock().as_ref() {
            driver.wake_by_ref();
        }
    }
}

struct Task {
    /// The node that the task runs on. `None` for tasks that do not run on a node, such as those of the network and the
    /// clients.
    node: Option<NodeId>,
    /// `None` while the task is being polled.
    future: Option<LocalBoxFuture<'static, ()>>,
    waker: Waker,
}

/// The tasks of all nodes.
pub struct Executor {
    tasks: RefCell<BTreeMap<u64, Task>>,
    next: Cell<u64>,
    ready: Arc<Ready>,
    /// The tasks that wait for a turn, sorted by id, and their nodes.
    queue: RefCell<Vec<(u64, Option<NodeId>)>>,
    /// The nodes that have run since the executor was last idle.
    active: RefCell<BTreeSet<NodeId>>,
    /// The node of the task that is being polled. Tasks spawned by this task belong to the same node.
    current: Cell<Option<NodeId>>,
    /// Set while a node's tasks are being dropped. If their destructors spawn further tasks, these are dropped, too.
    is_dropping: Cell<bool>,
    /// Nodes whose tasks are not polled.
    stalled: RefCell<BTreeSet<NodeId>>,
    rng: Rng,
}

impl Executor {
    pub fn new(rng: Rng) -> Executor {
        Executor {
            tasks: RefCell::default(),
            next: Cell::new(0),
            ready: Arc::default(),
            queue: RefCell::default(),
            active: RefCell::default(),
            current: Cell::new(None),
            is_dropping: Cell::new(false),
            stalled: RefCell::default(),
            rng,
        }
    }

    /// Spawns a task on the current node.
    pub fn spawn(&self, future: LocalBoxFuture<'static, ()>) {
        if self.is_dropping.get() {
            return;
        }
        let id = self.next.replace(self.next.get() + 1);
        let waker = Waker::from(Arc::new(TaskWaker { id, ready: self.ready.clone() }));
        let task = Task { node: self.current.get(), future: Some(future), waker: waker.clone() };
        self.tasks.borrow_mut().insert(id, task);
        waker.wake();
    }

    /// Returns the node of the task that is being polled, or `None` if the task does not run on a node.
    pub fn current(&self) -> Option<NodeId> {
        self.current.get()
    }

    /// Calls `work` in the context of `node`, so that the tasks it spawns belong to that node.
    pub fn on<T>(&self, node: Option<NodeId>, work: impl FnOnce() -> T) -> T {
        self.active.borrow_mut().extend(node);
        let before = self.current.replace(node);
        let result = work();
        self.current.set(before);
        result
    }

    /// Drops all tasks of a node, and calls `also` to drop the node's other state.
    pub fn kill(&self, node: NodeId, also: impl FnOnce()) {
        let mut killed = Vec::new();
        self.tasks.borrow_mut().retain(|_, task| {
            let keep = task.node != Some(node);
            if !keep {
                killed.push(task.future.take());
            }
            keep
        });
        self.queue.borrow_mut().retain(|(_, owner)| *owner != Some(node));
        let before = self.is_dropping.replace(true);
        drop(killed);
        also();
        self.is_dropping.set(before);
        self.stalled.borrow_mut().remove(&node);
    }

    pub fn stall(&self, node: NodeId) {
        self.stalled.borrow_mut().insert(node);
    }

    pub fn resume(&self, node: NodeId) {
        self.stalled.borrow_mut().remove(&node);
        if let Some(driver) = self.ready.driver.lock().as_ref() {
            driver.wake_by_ref();
        }
    }

    /// Runs tasks until `main` completes. Calls `on_turn` before each poll, and `on_idle` each time no task is ready,
    /// for each node that has run since the last time.
    pub async fn run<T: 'static>(
        &self,
        main: impl Future<Output = T> + 'static,
        on_turn: impl Fn(u64),
        on_idle: impl Fn(NodeId),
    ) -> T {
        let result: Rc<RefCell<Option<T>>> = Rc::default();
        let output = result.clone();
        self.spawn(main.map(move |value| *output.borrow_mut() = Some(value)).boxed_local());
        let driver = poll_fn(|context| {
            *self.ready.driver.lock() = Some(context.waker().clone());
            for _ in 0..TURNS_MAX {
                let Some(id) = self.choose() else {
                    self.active.take().into_iter().for_each(&on_idle);
                    return Poll::Pending;
                };
                on_turn(id);
                self.poll(id);
                if let Some(value) = result.borrow_mut().take() {
                    return Poll::Ready(value);
                }
            }
            panic!("the simulated time did not advance within {TURNS_MAX} turns");
        });
        // All simulated tasks run in a single Tokio task. Exempt it from Tokio's cooperative budget, which would
        // interrupt them.
        tokio::task::unconstrained(driver).await
    }

    fn choose(&self) -> Option<u64> {
        let mut queue = self.queue.borrow_mut();
        let tasks = self.tasks.borrow();
        for id in self.ready.woken.lock().drain(..) {
            if let Err(place) = queue.binary_search_by_key(&id, |(id, _)| *id)
                && let Some(task) = tasks.get(&id)
            {
                queue.insert(place, (id, task.node));
            }
        }

        let draw = |count: usize| (count > 0).then(|| self.rng.below(count as u64) as usize);
        let stalled = self.stalled.borrow();
        let place = if stalled.is_empty() {
            draw(queue.len())?
        } else {
            let is_runnable = |place: &usize| queue[*place].1.is_none_or(|node| !stalled.contains(&node));
            let places: Vec<usize> = (0..queue.len()).filter(is_runnable).collect();
            places[draw(places.len())?]
        };
        Some(queue.remove(place).0)
    }

    fn poll(&self, id: u64) {
        let Some((mut future, waker, node)) = self
            .tasks
            .borrow_mut()
            .get_mut(&id)
            .and_then(|task| Some((task.future.take()?, task.waker.clone(), task.node)))
        else {
            return;
        };
        let is_finished = self.on(node, || future.poll_unpin(&mut Context::from_waker(&waker)).is_ready());
        if is_finished {
            self.tasks.borrow_mut().remove(&id);
        } else if let Some(task) = self.tasks.borrow_mut().get_mut(&id) {
            task.future = Some(future);
            return;
        }
        // The task has either completed or killed its own node.
        self.on(node, || drop(future));
    }

    /// Drops all tasks.
    pub fn clear(&self) {
        self.is_dropping.set(true);
        let tasks = std::mem::take(&mut *self.tasks.borrow_mut());
        drop(tasks);
        self.queue.take();
    }
}

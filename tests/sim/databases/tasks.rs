//! Tasks: futures that the simulator polls, each some time after it was woken. A task runs on a server, where
//! it pauses and ends with the process, or on the machine of a client.
//!
//! A task has a [`Sim`], through which it sleeps, draws numbers and reaches the world. For the seed to
//! determine the run, each `select!` must be `biased`.

use super::server::Owner;
use super::{Event, World};
use crate::random::Random;
use dqlite::internals::db::Resources;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

type WorldCall = Box<dyn FnOnce(&mut World)>;

/// Access of tasks to the simulation.
#[derive(Clone)]
pub struct Sim(Rc<Shared>);

struct Shared {
    now: Cell<u64>,
    random: RefCell<Random>,
    /// Functions that the task which is being polled wants to be called with the world.
    world_calls: RefCell<VecDeque<WorldCall>>,
}

/// Tasks of a world, by their numbers.
pub struct Tasks {
    sim: Sim,
    all: BTreeMap<u64, Task>,
    spawned: u64,
}

struct Task {
    node: Option<usize>,
    future: Pin<Box<dyn Future<Output = ()>>>,
    woken: Arc<Woken>,
    is_scheduled: bool,
}

/// Whether a future was woken.
#[derive(Default)]
pub struct Woken(pub AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Woken>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl Tasks {
    pub fn new(seed: u64) -> Tasks {
        let random = RefCell::new(Random::new(!seed));
        let sim = Sim(Rc::new(Shared { now: Cell::new(0), random, world_calls: RefCell::default() }));
        Tasks { sim, all: BTreeMap::new(), spawned: 0 }
    }

    /// Ends the tasks of a server whose process has ended.
    pub fn lose(&mut self, node: usize) {
        self.all.retain(|_, task| task.node != Some(node));
    }
}

impl Sim {
    /// Returns the true time in microseconds.
    pub fn now(&self) -> u64 {
        self.0.now.get()
    }

    /// Returns a random number within these bounds, both included.
    pub fn between(&self, (low, high): (u64, u64)) -> u64 {
        self.0.random.borrow_mut().between(low, high.max(low))
    }

    /// Returns true in this many of a thousand calls.
    pub fn permille(&self, count: u64) -> bool {
        self.0.random.borrow_mut().permille(count)
    }

    /// Calls a function with the world, before any other event happens.
    pub fn tell(&self, call: impl FnOnce(&mut World) + 'static) {
        self.0.world_calls.borrow_mut().push_back(Box::new(call));
    }

    /// Does the same and returns the result. No time passes.
    pub async fn with<T: 'static>(&self, call: impl FnOnce(&mut World) -> T + 'static) -> T {
        let result = Rc::new(Cell::new(None));
        let slot = result.clone();
        self.tell(move |world| slot.set(Some(call(world))));
        poll_fn(|_| result.take().map_or(Poll::Pending, Poll::Ready)).await
    }

    /// Sleeps for a number of microseconds, and until the task is polled.
    pub async fn sleep(&self, duration_us: u64) {
        let end = self.now() + duration_us;
        let mut has_alarm = false;
        let wait = |context: &mut Context<'_>| {
            if self.now() >= end {
                return Poll::Ready(());
            }
            if !std::mem::replace(&mut has_alarm, true) {
                let waker = context.waker().clone();
                self.tell(move |world| world.schedule_at(end, Event::Alarm(waker)));
            }
            Poll::Pending
        };
        poll_fn(wait).await;
    }

    /// Returns the result of a future, unless it takes longer than this.
    pub async fn within<T>(&self, limit_us: u64, future: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            result = future => Some(result),
            () = self.sleep(limit_us) => None,
        }
    }
}

impl World {
    /// Returns the access for a new task.
    pub(super) fn sim(&self) -> Sim {
        self.tasks.sim.clone()
    }

    /// Starts a task on the machine of a client.
    pub(super) fn spawn(&mut self, future: impl Future<Output = ()> + 'static) {
        self.add_task(None, Box::pin(future));
    }

    /// Starts a task on a server, as a session of its process. Does nothing if none runs.
    pub(super) fn spawn_on<F>(&mut self, node: usize, session: impl FnOnce(Arc<Resources>) -> F)
    where
        F: Future<Output = ()> + 'static,
    {
        if let Some(running) = &self.servers[node].running {
            let future = Box::pin(session(running.resources.clone()));
            self.add_task(Some(node), future);
        }
    }

    fn add_task(&mut self, node: Option<usize>, future: Pin<Box<dyn Future<Output = ()>>>) {
        self.tasks.spawned += 1;
        let task = Task { node, future, woken: Arc::new(Woken(true.into())), is_scheduled: false };
        self.tasks.all.insert(self.tasks.spawned, task);
    }

    /// Schedules the tasks that were woken by the last event.
    pub(super) fn wake_tasks(&mut self) {
        let mut due = Vec::new();
        for (number, task) in self.tasks.all.iter_mut().filter(|(_, task)| !task.is_scheduled) {
            task.is_scheduled = task.woken.0.swap(false, Ordering::Relaxed);
            due.extend(task.is_scheduled.then_some(Event::Task { number: *number, node: task.node }));
        }
        for event in due {
            let sim = &self.tasks.sim;
            let delay = sim.between(if sim.permille(5) { (100, 10_000) } else { (1, 60) });
            self.schedule(delay, event);
        }
    }

    /// Polls a task, and again after the calls that it has queued.
    pub(super) fn poll_task(&mut self, number: u64) {
        let Some(mut task) = self.tasks.all.remove(&number) else { return };
        let sim = self.sim();
        let waker = Waker::from(task.woken.clone());
        sim.0.now.set(self.now);
        task.is_scheduled = false;
        loop {
            task.node.into_iter().for_each(|node| self.publish_status(node));
            let mut server = task.node.and_then(|node| self.servers[node].running.as_mut());
            let before = server.as_ref().map_or(0, |server| server.queued());
            let is_done = task.future.as_mut().poll(&mut Context::from_waker(&waker)).is_ready();
            server.iter_mut().for_each(|server| server.note_owner(before, Owner::TASK));
            let world_calls = sim.0.world_calls.take();
            let is_waiting = world_calls.is_empty();
            world_calls.into_iter().for_each(|call| call(self));
            if is_done || self.failure.is_some() {
                return;
            }
            if is_waiting {
                self.tasks.all.insert(number, task);
                return;
            }
        }
    }
}

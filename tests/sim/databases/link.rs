//! Connections between a task of a client and a session of a server. Messages keep their order, and some take
//! long. Those that were sent still arrive after the sender has closed its end.

use super::World;
use super::tasks::Sim;
use dqlite::internals::db::Resources;
use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

/// Network between the machine of a client and all servers.
#[derive(Debug, Default)]
pub struct Route {
    /// Shortest and longest ordinary delay.
    pub delay_us: (u64, u64),
    /// Longest delay of the few messages that are late.
    pub late_us: Cell<u64>,
    /// Time until which nothing arrives, not even the end of a connection.
    pub stalled_until: Cell<u64>,
}

impl Route {
    /// Whether messages may still be late, and connections break.
    pub fn has_faults(&self) -> bool {
        self.late_us.get() > 0
    }
}

/// End of a connection, which sends `S` and receives `R`.
pub struct Link<S, R> {
    sim: Sim,
    route: Rc<Route>,
    outbox: UnboundedSender<(u64, S)>,
    inbox: UnboundedReceiver<(u64, R)>,
    /// Next message, or the end of the connection, with the time of its arrival.
    next: Option<(u64, Option<R>)>,
}

impl<S, R> Link<S, R> {
    /// Sends a message. It is lost if the other end is closed.
    pub fn send(&self, message: S) {
        let late_us = if self.sim.permille(10) { self.route.late_us.get() } else { 0 };
        let delay = self.sim.between(self.route.delay_us) + self.sim.between((0, late_us));
        let _ = self.outbox.send((self.sim.now() + delay, message));
    }

    /// Returns the next message, or `None` if the other end is closed. May be cancelled.
    pub async fn receive(&mut self) -> Option<R> {
        if self.next.is_none() {
            let (arrival, message) = self.inbox.recv().await.unzip();
            self.next = Some((arrival.unwrap_or(self.sim.now() + self.route.delay_us.1), message));
        }
        loop {
            let arrival = self.next.as_ref()?.0.max(self.route.stalled_until.get());
            if arrival <= self.sim.now() {
                return self.next.take()?.1;
            }
            self.sim.sleep(arrival - self.sim.now()).await;
        }
    }
}

impl World {
    /// Connects a client to a server, where `session` gets the other end. Without a process there, the
    /// connection is closed.
    pub(super) fn connect<S, R, F>(
        &mut self,
        node: usize,
        route: &Rc<Route>,
        session: impl FnOnce(Arc<Resources>, Link<R, S>) -> F,
    ) -> Link<S, R>
    where
        F: Future<Output = ()> + 'static,
    {
        let (outbox, requests) = unbounded_channel();
        let (answers, inbox) = unbounded_channel();
        let other =
            Link { sim: self.sim(), route: route.clone(), outbox: answers, inbox: requests, next: None };
        self.spawn_on(node, |resources| session(resources, other));
        Link { sim: self.sim(), route: route.clone(), outbox, inbox, next: None }
    }
}

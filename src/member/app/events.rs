//! Turns changes in the status of an embedded dqlite server into a stream of events for the Rust application.
//!
//! An application often needs to react when its server gains or loses the leadership, or runs out of disk
//! space. If the server queued events, a slow application would make the queue overflow or block the server.
//! So the server only publishes its current status. Each [`Events`] stream remembers the last status that it
//! has seen, and derives events from the difference to the current status. A slow reader misses intermediate
//! states, but always reaches the newest one.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_core::Stream;

use crate::client::Server;
use crate::node::{ObservedStatus, Observer};

/// A change in the state of a node or of its cluster. See [`Node::events`](super::Node::events).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// This server has become the leader. The application can begin work that only one server should do.
    LeadershipGained,
    /// This server is no longer the leader. Another server may already have been elected.
    LeadershipLost,
    /// The leader has changed. Contains the new leader's address, or `None` during an election or while this
    /// server cannot reach the other servers.
    LeaderChanged(Option<String>),
    /// Servers were added or removed, or their roles or addresses changed. Contains the new list of servers.
    ServersChanged(Vec<Server>),
    /// This server's disk is full, apart from a small reserve. While this server is the leader, writes fail
    /// with `SQLITE_FULL`.
    DiskSpaceLow,
    /// This server's disk has free space again after [`Event::DiskSpaceLow`].
    DiskSpaceBack,
    /// This node has halted after a disk failure or an internal error, which the string describes. Stop the
    /// node and start it again. The other servers are not affected.
    Fault(String),
}

/// A stream of a node's events. Created by [`Node::events`](super::Node::events).
///
/// The stream has no queue that could overflow. A slow reader misses intermediate states, but always arrives
/// at the newest state.
///
/// Call [`Events::next`] to read events. The type also implements [`Stream`], so it works with the
/// combinators of the `futures` and `tokio-stream` crates.
pub struct Events {
    id: u64,
    observer: Observer,
    seen: ObservedStatus,
    next: VecDeque<Event>,
    /// The pending wait for the next change of status. It is stored here so that it survives when the future
    /// of [`Events::next`] is dropped.
    change: Option<StatusChangeFuture>,
}

/// A future that completes when the node's status changes. Its output is false if the node has stopped.
type StatusChangeFuture = Pin<Box<dyn Future<Output = bool> + Send + Sync>>;

impl Events {
    pub(super) fn new(id: u64, observer: Observer) -> Events {
        Events { id, observer, seen: ObservedStatus::default(), next: VecDeque::new(), change: None }
    }

    /// Waits for the next event. Returns `None` after the node has stopped.
    ///
    /// This method is cancel safe: no event is lost if the future is dropped.
    pub async fn next(&mut self) -> Option<Event> {
        poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }
}

impl Stream for Events {
    type Item = Event;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Event>> {
        let Events { id, observer, seen, next, change } = self.get_mut();
        loop {
            let status = observer.status();
            next.extend(differences(*id, seen, &status));
            *seen = status;
            if let Some(event) = next.pop_front() {
                return Poll::Ready(Some(event));
            }
            let waiting = change.get_or_insert_with(|| {
                let mut observer = observer.clone();
                Box::pin(async move { observer.changed().await })
            });
            let is_running = ready!(waiting.as_mut().poll(context));
            *change = None;
            if !is_running {
                return Poll::Ready(None);
            }
        }
    }
}

/// Returns the events that describe the change from `old` to `new`, for the server `id`.
fn differences(id: u64, old: &ObservedStatus, new: &ObservedStatus) -> Vec<Event> {
    let leads = |status: &ObservedStatus| {
        status.fault.is_none() && status.leader.as_ref().is_some_and(|leader| leader.id.0 == id)
    };
    let address = |status: &ObservedStatus| status.leader.as_ref().map(|leader| leader.address.clone());
    let mut events = Vec::new();
    if new.servers != old.servers {
        events.push(Event::ServersChanged(new.servers.iter().cloned().map(Server::from).collect()));
    }
    if leads(old) && !leads(new) {
        events.push(Event::LeadershipLost);
    }
    if address(old) != address(new) {
        events.push(Event::LeaderChanged(address(new)));
    }
    if leads(new) && !leads(old) {
        events.push(Event::LeadershipGained);
    }
    if new.is_space_low != old.is_space_low {
        events.push(if new.is_space_low { Event::DiskSpaceLow } else { Event::DiskSpaceBack });
    }
    if old.fault.is_none()
        && let Some(fault) = &new.fault
    {
        events.push(Event::Fault(fault.clone()));
    }
    events
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::{self, PeerIdentity, ServerId};

    fn led_by(id: u64) -> ObservedStatus {
        let leader = PeerIdentity { id: ServerId(id), address: format!("s{id}") };
        ObservedStatus { leader: Some(leader), ..ObservedStatus::default() }
    }

    #[test]
    fn leadership_is_told_in_the_order_in_which_it_moves() {
        let none = ObservedStatus::default();
        let changed = |id: u64| Event::LeaderChanged(Some(format!("s{id}")));
        assert_eq!(differences(1, &none, &led_by(1)), [changed(1), Event::LeadershipGained]);
        assert_eq!(differences(1, &led_by(1), &led_by(2)), [Event::LeadershipLost, changed(2)]);
        assert_eq!(differences(1, &led_by(2), &none), [Event::LeaderChanged(None)]);
        assert_eq!(differences(1, &led_by(2), &led_by(2)), []);
    }

    #[test]
    fn a_fault_ends_the_leadership_and_is_told_once() {
        let broken = ObservedStatus { fault: Some("disk".into()), ..led_by(1) };
        let expected = [Event::LeadershipLost, Event::Fault("disk".into())];
        assert_eq!(differences(1, &led_by(1), &broken), expected);
        assert_eq!(differences(1, &broken, &broken), []);
    }

    #[test]
    fn space_and_servers_are_told_when_they_change() {
        let servers = vec![raft::ConfiguredServer {
            id: ServerId(1),
            address: "s1".into(),
            role: raft::RaftRole::Voter,
        }];
        let low =
            ObservedStatus { is_space_low: true, servers: servers.clone(), ..ObservedStatus::default() };
        let told = Event::ServersChanged(servers.iter().cloned().map(Server::from).collect());
        assert_eq!(differences(1, &ObservedStatus::default(), &low), [told, Event::DiskSpaceLow]);
        let back = ObservedStatus { is_space_low: false, ..low.clone() };
        assert_eq!(differences(1, &low, &back), [Event::DiskSpaceBack]);
    }
}

//! Messages that must not be sent before a disk request is durable. The Raft thread adds them, and the disk
//! thread sends them when it has completed the request. So the Raft thread need not be woken for a completed
//! request only to send an acknowledgement, which is the main work of a follower. It learns of the request
//! before it handles its next event.
//!
//! Methods that may send messages take a function `send`, which sends one message. Both threads call it under
//! the lock, which keeps the messages in order, so it must not block. If the connection of the message was
//! removed, `send` returns the message.

use crate::lock_order::{HELD_MESSAGES, Ordered};
use crate::raft::Seq;
use crate::store::Event;
use parking_lot::Mutex;
use std::collections::VecDeque;

/// Reports of the disk thread that the Raft thread has not handled.
pub struct DiskReports<M> {
    /// Highest durable request, if the Raft thread does not know it.
    pub durable: Option<Seq>,
    /// Messages that could not be sent although their requests are durable, because their connections were
    /// removed.
    pub undelivered: Vec<M>,
}

/// Messages that wait for disk requests, in the order of those requests.
pub struct HeldMessages<M>(Ordered<Mutex<HeldState<M>>, HELD_MESSAGES>);

#[derive(Clone)]
struct HeldState<M> {
    messages: VecDeque<(Seq, M)>,
    /// Highest durable request.
    durable: Seq,
    /// Highest durable request that the Raft thread knows.
    reported: Seq,
    /// Whether the Raft thread is not woken for durable requests.
    is_quiet: bool,
    /// Whether a full disk has dropped appends, and the Raft thread has not yet removed the messages that
    /// wait for them. Until then, reports of later durable requests send no messages.
    in_doubt: bool,
    undelivered: Vec<M>,
}

impl<M> Default for HeldMessages<M> {
    fn default() -> HeldMessages<M> {
        HeldMessages(Ordered::new(Mutex::new(HeldState {
            messages: VecDeque::new(),
            durable: Seq(0),
            reported: Seq(0),
            is_quiet: false,
            in_doubt: false,
            undelivered: Vec::new(),
        })))
    }
}

/// Copy for a simulator that continues one state in two ways.
impl<M: Clone> Clone for HeldMessages<M> {
    fn clone(&self) -> HeldMessages<M> {
        HeldMessages(Ordered::new(Mutex::new(self.0.lock().clone())))
    }
}

impl<M> HeldMessages<M> {
    /// Handles a report of the store, on the disk thread. Returns false if the Raft thread need not be woken.
    pub fn report(&self, event: &Event, send: impl FnMut(M) -> Option<M>) -> bool {
        let mut state = self.0.lock();
        match event {
            Event::Persisted { seq } if !state.in_doubt => {
                state.release(*seq, send);
                !state.is_quiet || !state.undelivered.is_empty()
            }
            Event::Full { .. } => {
                state.in_doubt = true;
                true
            }
            _ => true,
        }
    }

    /// Adds a message that is sent when request `after` is durable, which may be at once.
    pub fn keep(&self, after: Seq, message: M, send: impl FnMut(M) -> Option<M>) {
        let mut state = self.0.lock();
        state.messages.push_back((after, message));
        if after <= state.durable {
            let durable = state.durable;
            state.release(durable, send);
        }
    }

    /// Sends the messages that waited for requests up to `durable`. Called on the Raft thread when it gets
    /// the report that these are durable. Returns whether it did not know that yet.
    pub fn release(&self, durable: Seq, send: impl FnMut(M) -> Option<M>) -> bool {
        let mut state = self.0.lock();
        state.release(durable, send);
        let is_new = durable > state.reported;
        state.reported = state.reported.max(durable);
        is_new
    }

    /// Removes the messages that wait for request `lost` or a later one. Called on the Raft thread when it
    /// learns that a full disk has dropped appends from `lost` on. Some of the messages acknowledge dropped
    /// entries, and would be sent when a later request is durable. Losing the others is harmless, because
    /// Raft tolerates lost messages.
    pub fn drop_from(&self, lost: Seq) {
        let mut state = self.0.lock();
        state.messages.retain(|(after, _)| *after < lost);
        state.in_doubt = false;
    }

    /// Returns the reports that the Raft thread has not handled, and marks them as handled.
    pub fn take_reports(&self) -> DiskReports<M> {
        let mut state = self.0.lock();
        let durable = (state.durable > state.reported).then_some(state.durable);
        state.reported = state.durable;
        DiskReports { durable, undelivered: std::mem::take(&mut state.undelivered) }
    }

    /// Sets whether the Raft thread is woken when requests are durable. Returns true if `wake` is set and a
    /// report is waiting already, which the caller must then handle.
    pub fn wake_when_durable(&self, wake: bool) -> bool {
        let mut state = self.0.lock();
        state.is_quiet = !wake;
        wake && state.durable > state.reported
    }
}

impl<M> HeldState<M> {
    fn release(&mut self, durable: Seq, mut send: impl FnMut(M) -> Option<M>) {
        self.durable = self.durable.max(durable);
        let due = self.messages.iter().take_while(|(after, _)| *after <= self.durable).count();
        for (_, message) in self.messages.drain(..due) {
            self.undelivered.extend(send(message));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::Index;
    use crate::store::Error;
    use std::cell::RefCell;
    use std::rc::Rc;

    /// Message that is sent by adding its number to a list. Without a list its connection was removed.
    #[derive(Debug)]
    struct Note(u64, Option<Rc<RefCell<Vec<u64>>>>);

    fn send(note: Note) -> Option<Note> {
        let Some(left) = &note.1 else { return Some(note) };
        left.borrow_mut().push(note.0);
        None
    }

    /// Returns messages that wait for the given requests, and the list of those that were sent.
    fn held(requests: &[u64]) -> (HeldMessages<Note>, Rc<RefCell<Vec<u64>>>) {
        let held = HeldMessages::default();
        let left = Rc::default();
        requests.iter().for_each(|after| held.keep(Seq(*after), Note(*after, Some(Rc::clone(&left))), send));
        (held, left)
    }

    fn persisted(seq: u64) -> Event {
        Event::Persisted { seq: Seq(seq) }
    }

    fn full(seq: u64) -> Event {
        Event::Full { seq: Seq(seq), stored: Index(0), error: Error::NoSpace(String::new()) }
    }

    #[test]
    fn messages_leave_in_order_and_not_before_their_request_is_durable() {
        let (held, left) = held(&[1, 2, 2]);
        assert!(left.take().is_empty());
        assert!(held.report(&persisted(2), send));
        assert_eq!(left.take(), [1, 2, 2]);
        held.keep(Seq(2), Note(2, Some(left.clone())), send);
        assert_eq!(left.take(), [2], "its request is durable already");
        held.keep(Seq(5), Note(5, Some(left.clone())), send);
        held.report(&persisted(4), send);
        assert!(left.take().is_empty());
        held.report(&persisted(9), send);
        assert_eq!(left.take(), [5]);
    }

    #[test]
    fn messages_that_wait_for_a_request_that_a_full_disk_dropped_are_never_sent() {
        let (held, left) = held(&[3, 4, 6]);
        held.wake_when_durable(false);
        held.report(&persisted(3), send);
        assert!(held.report(&full(4), send), "the Raft thread has to know");
        // A vote is durable, but the Raft thread does not know yet that the entries before it were dropped.
        held.keep(Seq(5), Note(5, Some(left.clone())), send);
        assert!(held.report(&persisted(7), send), "it hears of this in its order");
        assert_eq!(held.take_reports().durable, Some(Seq(3)));
        assert_eq!(left.take(), [3]);
        held.drop_from(Seq(4));
        assert!(held.release(Seq(7), send));
        held.keep(Seq(8), Note(8, Some(left.clone())), send);
        held.report(&persisted(8), send);
        assert_eq!(left.take(), [8]);
    }

    #[test]
    fn the_raft_thread_is_woken_only_if_it_wants_and_misses_nothing() {
        let (held, left) = held(&[1, 2]);
        assert!(held.report(&persisted(1), send));
        assert!(held.release(Seq(1), send), "a new report");
        assert!(!held.wake_when_durable(false));
        assert!(!held.report(&persisted(2), send));
        assert_eq!(left.take(), [1, 2], "messages are sent without the Raft thread");
        assert!(held.wake_when_durable(true), "a report is waiting");
        assert_eq!(held.take_reports().durable, Some(Seq(2)));
        assert_eq!(held.take_reports().durable, None, "once is enough");
        assert!(!held.release(Seq(2), send));
        assert!(!held.wake_when_durable(true));
        assert!(held.report(&persisted(3), send));
    }

    #[test]
    fn a_message_whose_connection_was_removed_is_returned() {
        let (held, _) = held(&[]);
        held.wake_when_durable(false);
        held.keep(Seq(1), Note(1, None), send);
        assert!(held.report(&persisted(1), send), "the Raft thread has to send it another way");
        assert_eq!(held.take_reports().undelivered.iter().map(|note| note.0).collect::<Vec<_>>(), [1]);
        assert!(held.take_reports().undelivered.is_empty());
    }
}

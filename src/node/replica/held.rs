//! Holds outgoing Raft messages back until the disk write on which they depend is durable.
//!
//! A follower must not acknowledge an entry, and a voter must not send its vote, before the entry or vote is
//! synced to disk. The simple way would be for the disk thread to wake the Raft thread after each sync, so
//! that the Raft thread sends the message. But acknowledging is most of a follower's work, and each wake-up
//! adds latency to a commit.
//!
//! So the Raft thread prepares the message in advance, and adds it to [`HeldMessages`] with the sequence
//! number of the write. The disk thread itself sends the message after the sync. The disk thread wakes the
//! Raft thread only if the Raft thread has said that it is waiting for the disk. Otherwise the Raft thread
//! sleeps on, and learns of the durable write before it handles its next event.
//!
//! For example, a follower receives entry 42 and queues it as disk request 7. Its Raft thread calls `keep`
//! with the number 7 and the acknowledgement, and goes to sleep. After the sync, the disk thread calls
//! `report`, which sends the acknowledgement. When entry 43 arrives, the Raft thread calls `take_reports` and
//! learns that request 7 is durable.

use crate::lock_order::{HELD_MESSAGES, Ordered};
use crate::raft::Seq;
use crate::store::StoreEvent;
use parking_lot::Mutex;
use std::collections::VecDeque;

/// Results of the disk thread that the Raft thread has not handled yet.
pub struct DiskReports<M> {
    /// Highest durable disk request, if that is news to the Raft thread.
    pub durable: Option<Seq>,
    /// Messages whose disk requests are durable, but which could not be sent because their connections were
    /// removed.
    pub undelivered: Vec<M>,
}

/// Queue of the messages that wait for disk requests, in the order of these requests. The Raft thread and the
/// disk thread share it.
///
/// Each method that may send messages takes a function `send`. Both threads call `send` while they hold the
/// queue's lock, which keeps the messages in order, so `send` must not block. If the message's connection has
/// been removed, `send` returns the message, and the Raft thread later sends it over a new connection.
pub struct HeldMessages<M>(Ordered<Mutex<HeldState<M>>, HELD_MESSAGES>);

#[derive(Clone)]
struct HeldState<M> {
    messages: VecDeque<(Seq, M)>,
    /// Highest durable disk request.
    durable: Seq,
    /// Highest disk request that the Raft thread knows to be durable.
    reported: Seq,
    /// Whether the disk thread refrains from waking the Raft thread when a request becomes durable.
    is_quiet: bool,
    /// Whether appends were dropped because the disk is full, and the Raft thread has not yet removed the
    /// messages that wait for these appends. While this is set, the disk thread sends no messages.
    in_doubt: bool,
    undelivered: Vec<M>,
}

impl<M> Default for HeldMessages<M> {
    fn default() -> HeldMessages<M> {
        HeldMessages(Ordered::new(Mutex::new(HeldState::new())))
    }
}

/// Lets a simulator fork a state, and continue it in two different ways.
impl<M: Clone> Clone for HeldMessages<M> {
    fn clone(&self) -> HeldMessages<M> {
        HeldMessages(Ordered::new(Mutex::new(self.0.lock().clone())))
    }
}

impl<M> HeldMessages<M> {
    /// Handles an event of the store on the disk thread, and sends the messages that the event releases.
    /// Returns whether the event must be passed to the Raft thread, which wakes that thread.
    pub fn report(&self, event: &StoreEvent, send: impl FnMut(M) -> Option<M>) -> bool {
        let mut state = self.0.lock();
        match event {
            StoreEvent::Persisted { seq } if !state.in_doubt => {
                state.release(*seq, send);
                !state.is_quiet || !state.undelivered.is_empty()
            }
            StoreEvent::Full { .. } => {
                state.in_doubt = true;
                true
            }
            _ => true,
        }
    }

    /// Adds a message that is sent when the disk request `after` is durable. If that request is durable
    /// already, the message is sent at once.
    pub fn keep(&self, after: Seq, message: M, send: impl FnMut(M) -> Option<M>) {
        let mut state = self.0.lock();
        state.messages.push_back((after, message));
        if after <= state.durable {
            let durable = state.durable;
            state.release(durable, send);
        }
    }

    /// Sends the messages that wait for disk requests up to `durable`. The Raft thread calls this when it
    /// receives the event that these requests are durable. Returns whether that was news to the Raft thread.
    pub fn release(&self, durable: Seq, send: impl FnMut(M) -> Option<M>) -> bool {
        let mut state = self.0.lock();
        state.release(durable, send);
        let is_new = durable > state.reported;
        state.reported = state.reported.max(durable);
        is_new
    }

    /// Removes the messages that wait for the disk request `lost` or a later request. The Raft thread calls
    /// this when it learns that appends from `lost` on were dropped because the disk is full.
    ///
    /// Some of these messages acknowledge dropped entries, and would wrongly be sent as soon as a later
    /// request is durable. Removing the other messages too is harmless, because Raft tolerates lost messages.
    pub fn drop_from(&self, lost: Seq) {
        let mut state = self.0.lock();
        state.messages.retain(|(after, _)| *after < lost);
        state.in_doubt = false;
    }

    /// Drops all messages and results, for a new Raft core whose disk requests are numbered from the
    /// beginning. No disk request of the old core may still be pending.
    pub fn reset(&self) {
        *self.0.lock() = HeldState::new();
    }

    /// Returns the results that the Raft thread has not handled yet, and marks them as handled.
    pub fn take_reports(&self) -> DiskReports<M> {
        let mut state = self.0.lock();
        let durable = (state.durable > state.reported).then_some(state.durable);
        state.reported = state.durable;
        DiskReports { durable, undelivered: std::mem::take(&mut state.undelivered) }
    }

    /// Sets whether the disk thread wakes the Raft thread when a request becomes durable. Returns true if
    /// `wake` is set and an unhandled result is already waiting. No wake-up will come for that result, so the
    /// caller must handle it.
    pub fn wake_when_durable(&self, wake: bool) -> bool {
        let mut state = self.0.lock();
        state.is_quiet = !wake;
        wake && state.durable > state.reported
    }
}

impl<M> HeldState<M> {
    fn new() -> HeldState<M> {
        HeldState {
            messages: VecDeque::new(),
            durable: Seq(0),
            reported: Seq(0),
            is_quiet: false,
            in_doubt: false,
            undelivered: Vec::new(),
        }
    }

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

    fn persisted(seq: u64) -> StoreEvent {
        StoreEvent::Persisted { seq: Seq(seq) }
    }

    fn full(seq: u64) -> StoreEvent {
        StoreEvent::Full { seq: Seq(seq), stored: Index(0), error: Error::NoSpace(String::new()) }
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

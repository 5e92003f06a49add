//! Tells the queries that run on this node how much of the Raft log the node has applied, and saves that
//! position for the next start.
//!
//! A query on a follower waits until the follower has applied the log up to a certain index. Only the Raft
//! thread knows the applied index. So that thread calls [`Publisher`] after each event, and the publisher
//! passes the index to the waiting queries through [`LocalCopy`].
//!
//! Raft does not persist the commit index. After a restart, a node's databases have only the state of its
//! last snapshot until a leader says which entries are committed, so a query that tolerates stale data could
//! see an older state than before the restart. Therefore the publisher also has the applied position written
//! to disk, at most every 500 ms and when the node stops. After the next start, the node applies its log up
//! to that position before it answers a query, and needs no leader to do so.

use crate::db::LocalCopy;
use crate::node::raft_thread::applier::Applier;
use crate::node::replica::Replica;
use crate::node::session::log_reader::position;
use crate::raft::{Index, Raft, RaftRole, Term, Time};
use crate::store::CommitPosition;
use std::sync::Arc;

/// Shortest interval between two writes of the applied position to disk, in milliseconds.
const STORE_PERIOD_MS: u64 = 500;

/// Passes the applied position from the Raft thread to [`LocalCopy`], and decides when to save it.
pub struct Publisher {
    copy: Arc<LocalCopy>,
    /// Applied index that was last published, and whether this server then had a copy that queries could
    /// use.
    published: (Index, bool),
    /// Index of the position that is saved on disk. It starts at 1, because the first entry is only a
    /// configuration.
    stored: Index,
    next_store: Time,
    /// Whether a recovery has left this server out, so that its databases are outdated and must not be read.
    pub is_left_out: bool,
}

impl Publisher {
    /// Creates the publisher of a node that has applied nothing.
    pub fn new(copy: Arc<LocalCopy>) -> Publisher {
        Publisher {
            copy,
            published: (Index(0), false),
            stored: Index(1),
            next_store: Time(0),
            is_left_out: false,
        }
    }

    /// Publishes the initial state. Must be called once the replica has started. `stored` is the position
    /// that an earlier run saved on disk, and is ignored unless the log has a matching entry.
    pub fn start(&mut self, replica: &Replica<Applier>, stored: Option<(Index, Term)>) {
        let core = replica.core();
        let status = core.status();
        let stored = stored.filter(|(index, term)| core.term_at(*index) == Some(*term));
        self.stored = stored.map_or(self.stored, |(index, _)| index);
        let preloaded = replica.preloaded().map(|state| (state.index, state.term));
        match stored.max(preloaded) {
            // A sole voter is about to commit its whole log, so its queries only need to wait for the last
            // index. No election gives term 0, so this position does not commit anything by itself.
            _ if is_sole_voter(core) => self.copy.set_recovered(position(status.last_index, Term(0))),
            Some((index, term)) => self.copy.set_recovered(position(index, term)),
            None => {}
        }
        self.publish(replica);
    }

    /// Forgets all positions, because the server has given up its log. Local queries fail until the next
    /// call of [`Publisher::publish`] shows that the server receives entries again.
    pub fn forget_log(&mut self) {
        *self = Publisher::new(self.copy.clone());
        let start = position(Index(0), Term(0));
        self.copy.set_applied(start, false);
        self.copy.set_recovered(start);
    }

    /// Publishes the applied position if it has changed. Must be called after each event that the replica
    /// handles.
    pub fn publish(&mut self, replica: &Replica<Applier>) {
        let core = replica.core();
        let applied = replica.applied();
        let own = core.status().configuration.get(core.id());
        let is_readable =
            own.is_some_and(|own| own.role != RaftRole::Spare) && !replica.must_rewind() && !self.is_left_out;
        let current = (applied, is_readable);
        if std::mem::replace(&mut self.published, current) != current {
            self.copy.set_applied(position(applied, core.term_at(applied).unwrap_or(Term(0))), current.1);
        }
    }

    /// Returns the position that the caller should save on disk, if the position has advanced and
    /// `STORE_PERIOD_MS` has passed since the last save. The position never exceeds the durable part of the
    /// log.
    pub fn take_to_store(&mut self, replica: &Replica<Applier>, now: Time) -> Option<CommitPosition> {
        if now < self.next_store {
            return None;
        }
        let durable = replica.core().status().persisted_index;
        let newer = self.take_newer(replica.core(), replica.applied().min(durable))?;
        self.next_store = Time(now.0 + STORE_PERIOD_MS);
        Some(newer)
    }

    /// Whether the position has advanced since the last save, so that [`Publisher::take_to_store`] must be
    /// called again later.
    pub fn has_unstored(&self, replica: &Replica<Applier>) -> bool {
        replica.applied().min(replica.core().status().persisted_index) > self.stored
    }

    /// Makes all further local queries fail. Returns the position that the caller should save before it
    /// closes the log.
    pub fn close(&mut self, replica: &Replica<Applier>) -> Option<CommitPosition> {
        self.copy.close();
        // Stay within the durable part of the log. A stop does write the entries that are still queued for
        // the disk, but a failure or a full disk may prevent that.
        self.take_newer(replica.core(), replica.applied().min(replica.core().status().persisted_index))
    }

    fn take_newer(&mut self, core: &Raft, index: Index) -> Option<CommitPosition> {
        if index <= self.stored {
            return None;
        }
        self.stored = index;
        core.term_at(index).map(|term| CommitPosition { index, term, is_sole_voter: is_sole_voter(core) })
    }
}

fn is_sole_voter(core: &Raft) -> bool {
    core.status().configuration.is_sole_voter(core.id())
}

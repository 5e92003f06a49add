//! Ends the write transaction of a [page client] against the client's will, after a timeout or at an
//! operator's request.
//!
//! A *page client* runs its own SQLite, takes the database's write lock on the leader, and later sends the
//! changed pages as a commit. If the client hangs in between, it blocks all other writers. When the client
//! has been silent for the configured transaction timeout, the leader simply takes the lock away.
//!
//! An operator who ends a transaction expects more: the transaction must never commit. Taking the lock away
//! does not ensure that, because a client can commit without holding the lock. The leader accepts the commit
//! if the database has not changed since the transaction read it. This holds even after a reconnect or a
//! change of leader.
//!
//! So in the operator's case, the leader makes a dummy change before it frees the lock: it commits page 1
//! with its current content. The data stays the same, but the Raft log now records a newer change to the
//! database. If the client's commit arrives later, this leader or any future leader refuses it as a conflict.
//!
//! [page client]: ../../../docs/internals/glossary.md#page-client

use super::upload::CommitUpload;
use super::{PageConnection, PageWriteLock};
use crate::config::PAGE_SIZE;
use crate::db::blockers::{EndRequestResult, WriteTransaction};
use crate::wire::failure;
use crate::wire::pages::{PageCommit, Version};
use bytes::Bytes;
use std::sync::Arc;

impl PageConnection {
    /// Returns the handle through which an operator can ask to end this connection's write transaction.
    pub fn transaction(&self) -> &Arc<WriteTransaction> {
        &self.transaction
    }

    /// Releases the write lock of a client that has been silent for the transaction timeout. The transaction
    /// may renew the lock only if the client is in exclusive locking mode.
    pub fn time_out(&mut self) {
        self.is_evicted |= self.holds_lane() && !self.wants.kept_lock;
        self.unlock();
    }

    /// If an operator has asked to end the open transaction, ends it and releases the write lock. Never
    /// waits.
    pub fn end_if_requested(&mut self) {
        if !self.transaction.is_end_requested() {
            return;
        }
        let Some(writing) = self.take_writing() else { return };
        let Some(operator) = self.transaction.finish() else { return };
        let ending = self.outdate_version(&writing);
        self.was_ended = ending.is_ok();
        if self.was_ended {
            self.is_evicted = true;
            self.database.reservation.release();
            drop(writing);
        } else {
            // The version could not be made obsolete, so the transaction can still commit. It keeps its lock.
            self.transaction.begin();
            self.writing = Some(writing);
        }
        // Sending fails if the operator has stopped waiting.
        let _ = operator.send(ending);
    }

    /// Proposes a commit that rewrites page 1 unchanged, so that the base version of the client's transaction
    /// becomes obsolete.
    fn outdate_version(&self, writing: &PageWriteLock) -> EndRequestResult {
        let head = self.database.vfs.head();
        let base = Version { index: head.last_change, digest: head.digest };
        let pages = self.database.vfs.pages_at(base.index, base.digest, 1, 1).unwrap_or_default();
        let mut room = [0; PAGE_SIZE];
        let image = pages.first().and_then(|page| page.read(&mut room).ok());
        let images = Bytes::copy_from_slice(image.ok_or(failure::PAGE_UNREADABLE)?);
        // Nobody asks for the outcome of this commit, so it has no id.
        let commit = PageCommit { base, id: 0, size: head.size, numbers: vec![1], images };
        self.propose(CommitUpload::default(), commit.into(), head, writing).map(Some)
    }
}

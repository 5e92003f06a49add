//! Lets a transaction survive an outage of the cluster, the loss of its write lock, and the replacement of
//! the process that serves it.
//!
//! With the [mount], the application's SQLite runs in another process, and believes that it has a local file.
//! It does not expect a file lock to vanish at a failover, or a read to fail because the mount's worker
//! process is restarted. The mount serves each SQLite connection through a [`PageSession`], which runs that
//! connection's transactions against the cluster. [`PageSession::make_resumable`] makes such a session
//! *resumable*, which adds three things:
//!
//! * **Outages.** If a read times out, or a commit times out before it could be sent, the transaction stays
//!   open and the mount can retry the call.
//! * **Lost locks.** The write lock ends with the connection to the leader. [`PageSession::renew_lock`] takes
//!   it again from the new leader, and checks that the content of the database has not changed in between.
//! * **Restarts.** A [`Bookmark`] records which version of the database a transaction reads. A new worker
//!   process passes it to [`PageSession::resume`], and continues the transaction.
//!
//! None of this weakens consistency, because the leader still accepts a commit only if the database has not
//! changed since the version that the transaction has read.
//!
//! [mount]: ../../../../docs/internals/glossary.md#mount

use std::sync::Arc;
use std::time::Duration;

use super::failure::TransactionStep;
use super::{CommitTicket, PageSession, current};
use crate::pages::core::{Cache, CacheSnapshot};
use crate::pages::error::{BUSY_SNAPSHOT, Error};
use crate::pages::leases::IMAGES_MAX;
use crate::pages::now;
use crate::pages::open_writer::OpenWriter;
use crate::wire::pages::{Operation, Version, Wants};

/// Interval at which a lock that is kept between transactions is renewed. Without a request, the session
/// would not notice that the leader has changed.
const RENEWAL_PERIOD: Duration = Duration::from_millis(500);
/// Maximum time for which the leader lets a renewal wait for the lock. `RENEWAL_TIMEOUT` limits the whole
/// renewal.
const RENEWAL_WAIT: Duration = Duration::from_millis(500);
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(2);
/// Cache generation for a state that did not come from this process's cache. It matches no real generation.
const FOREIGN_GENERATION: u64 = u64::MAX;

/// Identifies the state that a transaction reads, so that a session in another process can continue the
/// transaction.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Bookmark {
    /// Version of the database that the transaction reads.
    pub version: Version,
    /// Size of the database in pages.
    pub size: u32,
    /// Whether the database has had a commit.
    pub exists: bool,
    /// Whether the session's own commit has superseded this version, and the resulting version is unknown.
    pub is_overtaken: bool,
}

impl PageSession {
    /// Makes the session resumable, so that its transactions survive outages and lost locks. The caller must
    /// then call [`PageSession::renew_lock`] frequently.
    ///
    /// * At the timeout, a read and a commit that was never sent fail with `BUSY_RECOVERY`, and can be
    ///   retried.
    /// * A commit whose outcome is unknown keeps asking each new leader until the commit timeout, even after
    ///   one leader has said that it does not remember.
    /// * If the session loses the write lock by accident, no other session of this process takes that lock.
    pub fn make_resumable(&mut self) {
        self.failures.is_resumable = true;
    }

    /// Returns the state that the open transaction reads, for [`PageSession::resume`] in another process.
    pub fn bookmark(&self) -> Bookmark {
        let CacheSnapshot { version, size, exists, .. } = self.snapshot;
        Bookmark { version, size, exists, is_overtaken: self.is_overtaken }
    }

    /// Continues a transaction that another process has begun. This sends no request.
    ///
    /// A `ticket` names a commit that the other process may already have sent. The next commit of this
    /// session must then have the same pages, and is sent as a copy of that commit.
    pub fn resume(&mut self, bookmark: Bookmark, ticket: Option<CommitTicket>) {
        let Bookmark { version, size, exists, is_overtaken } = bookmark;
        let generation = FOREIGN_GENERATION;
        self.show(CacheSnapshot { version, size, exists, generation, ..CacheSnapshot::default() });
        self.is_overtaken = is_overtaken;
        self.inherited_commit = ticket;
    }

    /// Turns the open transaction into a write transaction without asking the leader for the lock. This is
    /// safe, because the leader checks the commit in any case.
    pub fn assume_lock(&mut self) {
        let digest = self.snapshot.version.digest;
        let writer = Arc::new(OpenWriter::new(digest, self.token.clone(), self.failures.is_resumable));
        self.database.with_entry(|entry| entry.writer = Arc::downgrade(&writer));
        self.lock.writer = Some(writer);
        self.lock.renewed_at = now();
        self.set_reservation(true);
    }

    /// Sets whether the servers should reserve the write lock for this session if the session loses it. This
    /// applies only to a resumable session that keeps its lock between transactions.
    pub(super) fn set_reservation(&mut self, claims_lock: bool) {
        self.lock.set_reserved(claims_lock && self.failures.is_resumable);
        self.open_view.reserve_lock(self.lock.is_reserved());
    }

    /// Takes the write lock again if it has been lost.
    ///
    /// Fails with `BUSY_SNAPSHOT` if the database has changed in the meantime, or if the leader has taken the
    /// lock away on purpose. That error is returned once, and renewals then stop. Any other failure is
    /// ignored, and the next call tries again.
    pub fn renew_lock(&mut self) -> Result<(), Error> {
        let Some(writer) = self.lock.writer.clone().filter(|writer| writer.is_renewed()) else {
            return Ok(());
        };
        let is_lost =
            writer.has_lost_lock() || !self.lock.held.as_mut().is_some_and(|held| held.channel.is_open());
        let is_due = is_lost || self.lock.is_kept() && now() >= self.lock.renewed_at + RENEWAL_PERIOD;
        // Do not renew while an inherited commit is pending. That commit may itself have changed the
        // database, which would look like a conflict.
        if !is_due || self.inherited_commit.is_some() {
            return Ok(());
        }
        self.lock.renewed_at = now();
        match self.lock_again() {
            Err(error) if error.code == BUSY_SNAPSHOT => {
                writer.stop_renewing();
                self.set_reservation(false);
                Err(error)
            }
            _ => Ok(()),
        }
    }

    /// Asks for the write lock again, and fails unless the database still has the content that the open
    /// transaction has read. Moves the transaction to the newest version with that content.
    pub(super) fn lock_again(&mut self) -> Result<(), Error> {
        let held = self.database.with_cache(Cache::snapshot);
        let wait_us = RENEWAL_WAIT.as_micros() as u64;
        let operation = |_| Operation::Lock { held: held.version, wait_us };
        let wants = Wants { images_max: IMAGES_MAX, kept_lock: self.lock.is_kept(), ..Wants::default() };
        let wants = Wants { is_renewal: true, ..wants };
        let answer = self.ask(TransactionStep::Lock, RENEWAL_TIMEOUT, operation, wants, current);
        self.failures.end_outage();
        let (current, _) = answer.inspect_err(|_| self.release_in_cluster())?;
        if current.version.digest != self.snapshot.version.digest {
            self.release_in_cluster();
            return Err(self.error(BUSY_SNAPSHOT, "another client has written while the write lock was lost"));
        }
        // Adopt the cache's stamp, which a resumed transaction lacks and needs for prefetching.
        let cached = self.database.change_cache(|cache| cache.apply(&held, &current));
        let cached = cached.filter(|cached| cached.version.digest == current.version.digest);
        self.snapshot.stamp = cached.map_or(self.snapshot.stamp, |cached| cached.stamp);
        self.snapshot.version = current.version;
        self.assume_lock();
        Ok(())
    }
}

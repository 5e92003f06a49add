//! Grants [read leases] to clients that cache database pages, and lets such a client keep the write lock
//! between its transactions. The purpose is to save round trips to the leader.
//!
//! A *[page client]* runs its own SQLite on cached database pages. Normally it must ask the leader before
//! each read transaction whether its cache is current, and must take the database's write lock before each
//! write transaction. A *read lease* removes the first round trip: it is the leader's promise that the
//! database will not change for a short time. `db::read_leases` keeps that promise by delaying commits until
//! the lease is returned or has expired. This module attaches leases to the replies to three requests:
//! VERSION and WATCH, which ask for the current state of the database, and COMMIT.
//!
//! # Idle locks
//!
//! For a client that is the only writer, a lease can include the write lock. The client then holds the lock
//! even between its transactions, while it is not writing. Such a lock is called an *[idle lock]*. The client
//! can use an idle lock until another writer asks for the lock or the lease ends.
//!
//! With an idle lock, the lease continues during the client's own write transactions, so the client's other
//! threads can still read without a round trip. Without an idle lock, the client has to ask for the write
//! lock. It gives up its lease with that request, because a client returns a lease simply by sending its next
//! request. The only request that does not return the lease is the LOCK of a client with an idle lock.
//!
//! Even with an idle lock, the client sends a LOCK request when it starts a write transaction. This request
//! tells the leader that the lock is in use, and must not be freed at the end of the lease. Otherwise a
//! transaction that lasts longer than the lease would lose the lock halfway, for example if the client is
//! suspended.
//!
//! But the network may delay LOCK until the lease has ended. The client chooses between two kinds of idle
//! lock, which handle that delay differently:
//!
//! * A *firm* idle lock stays reserved for the client for another 10 s ([`LATE_LOCK_WAIT`]) after the lease
//!   has ended. So the client sends LOCK and proceeds without waiting for the reply, which saves the round
//!   trip for the write lock. The price is that a client which hangs delays other writers for seconds.
//! * An *ordinary* idle lock is freed as soon as the lease ends. So the client must wait for the reply to
//!   LOCK, to learn whether it still has the lock.
//!
//! Safety does not depend on the idle lock. The lease ensures that the client's cache is current, and the
//! leader checks every commit for conflicts with other writes.
//!
//! [idle lock]: ../../../docs/internals/glossary.md#idle-lock
//! [page client]: ../../../docs/internals/glossary.md#page-client
//! [read leases]: ../../../docs/internals/glossary.md#read-lease

use super::upload::CommitUpload;
use super::{PageConnection, PageWriteLock};
use crate::config::LEASE_MS_MAX;
use crate::db::read_leases::{PendingGuarantee, ReadLease};
use crate::db::{RequestFailure, RequestStage};
use crate::vfs::DatabaseDefect;
use crate::wire::commit_parts::CommitPart;
use crate::wire::pages::{CommittedResponse, Operation, Version, VersionResponse, Wants};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep_until, timeout_at};

/// How long after the end of its lease a firm idle lock is kept for a silent client. By then TCP has
/// retransmitted a lost LOCK five times, and the waiting writers still have half of their usual timeout left.
const LATE_LOCK_WAIT: Duration = Duration::from_secs(10);

/// A read lease, and possibly an idle lock, that a session holds on behalf of its client. Dropping it
/// releases the idle lock at once. The lease still lasts until its end, because the client may still be
/// relying on it.
pub struct PageLease {
    read: ReadLease,
    idle_lock: Option<PageWriteLock>,
    /// When the idle lock ends, if it is firm.
    firm_until: Option<Instant>,
}

impl PageLease {
    /// Waits until the session must ask its client to return the lease. That is the case when a writer
    /// recalls the lease or half of it has passed. With an idle lock, it is also the case when another writer
    /// waits for the lock, or the leadership is about to be transferred.
    pub async fn due(&self) {
        let Some(lock) = &self.idle_lock else { return self.read.due().await };
        tokio::select! {
            biased;
            () = self.read.due() => {}
            () = lock.database.lane.wanted() => {}
            () = self.read.resources().leadership.page_locks.paused() => {}
        }
    }

    /// Waits until the lease has expired. With a firm idle lock, also waits until the time for a late LOCK is
    /// over.
    pub async fn over(&self) {
        sleep_until(self.read.end()).await;
        if let (Some(lock), Some(end)) = (&self.idle_lock, self.firm_until) {
            // The condition is never true, so this future completes only when the database's speculative
            // state is dropped, as at the end of the leadership.
            let leadership_ended = lock.database.wait_published(lock.void_count, |_| false);
            let _ = timeout_at(end, leadership_ended).await;
        }
    }

    /// Ends the lease early, because the client has said that it no longer uses the lease.
    pub fn give_back(self) {
        self.read.give_back();
    }

    /// Handles the arrival of the client's next request, `operation`. `connection` is the page connection
    /// that the session has open for that request.
    ///
    /// If the lease includes an idle lock, LOCK turns that into the lock of a new transaction. The lease then
    /// continues, because other threads of the client go on reading under it. Any other request returns both
    /// the lease and the lock.
    pub fn end_by(self, operation: &Operation, connection: Option<&mut PageConnection>) {
        let (Some(lock), Operation::Lock { .. }) = (self.idle_lock, operation) else {
            return self.read.give_back();
        };
        if let Some(connection) = connection.filter(|own| Arc::ptr_eq(&own.database, &lock.database)) {
            lock.lane.resume();
            connection.writing = Some(lock);
            connection.continued = Some(self.read);
        }
    }

    fn duration_us(&self) -> u64 {
        self.read.duration().as_micros() as u64
    }
}

impl PageConnection {
    /// Executes a VERSION request that asks for a lease. A lease is granted only if that needs no wait for
    /// other transactions. Its duration counts from this call or from a later time.
    pub async fn version_with_lease(
        &self,
        held: Version,
    ) -> Result<(VersionResponse, Option<PageLease>), RequestFailure> {
        let stage = self.progress.enter(RequestStage::Leadership);
        let mut read = None;
        match PendingGuarantee::for_reader(&self.resources, &self.database) {
            // The Raft core's reply also confirms the leadership, even if no lease results from it.
            Some(promise) => read = ReadLease::grant(&self.resources, &self.database, promise.given().await?),
            None => self.confirm().await?,
        }
        self.progress.enter(stage);
        if let Err(refused) = self.check_period() {
            if let Some(read) = read {
                read.give_back();
            }
            return Err(refused.into());
        }
        let lease = read.map(|read| PageLease { read, idle_lock: None, firm_until: None });
        let lease_us = lease.as_ref().map_or(0, PageLease::duration_us);
        Ok((VersionResponse { lease_us, ..self.current(held) }, lease))
    }

    /// Executes WATCH: like VERSION with a lease, but waits briefly for uncommitted transactions so that a
    /// lease can be granted, and may grant an idle lock. The duration of the lease counts from this call.
    pub async fn watch(
        &self,
        held: Version,
        wants: Wants,
    ) -> Result<(VersionResponse, Option<PageLease>), RequestFailure> {
        let stage = self.progress.enter(RequestStage::Leadership);
        let read = ReadLease::request(&self.resources, &self.database).await?;
        self.progress.enter(stage);
        let Some(read) = read else { return Ok((self.version(held).await?, None)) };
        let mut current = self.current(held);
        // If the client's version is out of date, somebody else has written. The client is then not the only
        // writer, and gets no idle lock.
        let idle_lock = wants.idle_lock && current.version.digest == held.digest;
        let lease = self.with_idle_lock(read, Wants { idle_lock, ..wants });
        current.lease_us = lease.duration_us();
        current.has_idle_lock = lease.idle_lock.is_some();
        current.has_firm_lock = lease.firm_until.is_some();
        Ok((current, Some(lease)))
    }

    /// Executes COMMIT, or the last PART of a commit. If the preceding LOCK has asked for a lease, one is
    /// granted if that does not delay the reply. Its duration counts from this call.
    pub async fn commit(
        &mut self,
        commit: impl Into<CommitPart>,
    ) -> Result<(CommittedResponse, Option<PageLease>), RequestFailure> {
        self.return_continued_lease();
        self.is_evicted = false;
        let wants = std::mem::take(&mut self.wants);
        let keeps_lock = wants.kept_lock && self.holds_lane();
        let promise = if wants.lease { PendingGuarantee::try_ask(&self.resources) } else { None };
        let mut committed = self.commit_pages(commit.into(), keeps_lock).await?;
        let Some(mut promise) = promise.and_then(PendingGuarantee::if_given) else {
            return Ok((committed, None));
        };
        if wants.idle_lock && self.database.vfs.has(DatabaseDefect::IdleLockOutlivesLeader) {
            promise.end += Duration::from_millis(LEASE_MS_MAX);
        }
        let Some(read) = ReadLease::grant(&self.resources, &self.database, promise) else {
            return Ok((committed, None));
        };
        let head = self.database.vfs.head();
        if !head.exists || head.last_change != committed.index {
            read.give_back();
            return Ok((committed, None));
        }
        let lease = self.with_idle_lock(read, wants);
        committed.lease_us = lease.duration_us();
        committed.has_idle_lock = lease.idle_lock.is_some();
        committed.has_firm_lock = lease.firm_until.is_some();
        Ok((committed, Some(lease)))
    }

    /// Executes UNLOCK: releases the write lock, and returns the lease that came with it as an idle lock.
    pub fn unlock_and_return_lease(&mut self) {
        self.return_continued_lease();
        if let Some(writing) = &mut self.writing {
            writing.granted = None;
            self.database.reservation.release();
        }
        self.is_evicted = false;
        self.unlock();
    }

    pub(super) fn return_continued_lease(&mut self) {
        if let Some(lease) = self.continued.take() {
            lease.give_back();
        }
    }

    /// Turns `read` into the lease of a page client, and adds an idle lock if the client wants one and it can
    /// be granted.
    ///
    /// With a firm idle lock, a transaction waits for only two round trips: one from the client to the leader
    /// for COMMIT, and one from the leader to a quorum. With several writers there is no idle lock, but
    /// commits follow each other just as quickly. The next writer is already waiting in the lock's queue, and
    /// receives the changed pages together with the lock.
    fn with_idle_lock(&self, read: ReadLease, wants: Wants) -> PageLease {
        let transaction_timeout = self.resources.timeouts.transaction().unwrap_or(Duration::MAX);
        let firm_until = wants.firm_lock.then(|| read.end() + LATE_LOCK_WAIT.min(transaction_timeout));
        let idle_lock = if wants.idle_lock { self.idle_lock(firm_until.unwrap_or(read.end())) } else { None };
        PageLease { read, firm_until: firm_until.filter(|_| idle_lock.is_some()), idle_lock }
    }

    /// Takes the write lane as an idle lock until `end`. Returns `None` if another writer wants the lane, or
    /// if the client's next write would fail anyway.
    fn idle_lock(&self, end: Instant) -> Option<PageWriteLock> {
        let database = &self.database;
        if database.pollers.are_active()
            || self.resources.disk_space.is_low()
            || database.reservation.keeps_out()
        {
            return None;
        }
        let locks = &self.resources.leadership.page_locks;
        let lane = database.lane.try_keep(end)?;
        let void_count = database.begin_writing().ok()?;
        let transaction = self.transaction.clone();
        let writing = PageWriteLock {
            database: database.clone(),
            void_count,
            granted: None,
            upload: CommitUpload::default(),
            transaction,
            lane,
            time: None,
            _counted: locks.count(),
        };
        // Another writer may have had the lane since the lease was granted. Its transaction would still be
        // uncommitted, because the lease holds the commit back.
        let is_usable = database.vfs.drained() && !locks.is_paused() && self.check_period().is_ok();
        is_usable.then_some(writing)
    }
}

//! Takes the write lock and commits the pages that an application's own SQLite has written to a replicated
//! database.
//!
//! SQLite allows one writer at a time, and the writers of a cluster run on different machines. So the leader
//! grants a write lock for each database (the request LOCK), which belongs to the network connection that
//! asked for it. The request COMMIT sends the changed pages and releases the lock.
//!
//! Safety does not depend on that lock, which is lost with its connection or its leader. Each COMMIT names
//! the version of the database that the transaction has read, and the leader accepts it only if nothing was
//! committed since. The lock merely keeps writers from doing work that would then be refused. The same check
//! makes it safe to resend a COMMIT whose response is lost: once one copy is committed, the leader cannot
//! accept another ([`crate::rules::page_commit`]).
//!
//! # Keeping the lock between transactions
//!
//! A write transaction normally waits for three round trips: one to learn the current version, one for LOCK
//! and one for COMMIT. A process that commits twice in a row, with no other writer in between, can ask the
//! leader for two optimisations.
//!
//! **An idle lock saves the round trip for the version.** With this optimisation, the response to a COMMIT
//! grants a *[read lease]*, the leader's promise that the database will not change for a short time. During
//! the lease, the process knows the current version without asking. The process also keeps the write lock,
//! which is called an *[idle lock]* while no transaction uses it. If another client sends LOCK, the leader
//! takes back the lease and the lock.
//!
//! The leader frees an idle lock when the lease ends. So the next transaction must still send LOCK, to tell
//! the leader that the lock is in use again. It must also wait for the response, because the lease may end
//! before the LOCK arrives.
//!
//! **A firm idle lock also saves the wait for LOCK.** The leader keeps a *firm* idle lock for several seconds
//! after the lease ends, so even a delayed LOCK arrives in time. A transaction then sends LOCK without
//! waiting for the response. A process asks for a firm lock if the leader is distant and waiting for LOCK
//! takes more than about 2% of the process's time.
//!
//! For example, a process commits many transactions in quick succession:
//!
//! 1. The first transaction waits for all three round trips, and produces version 41.
//! 2. The second transaction finds that the version is still 41, so nobody else has written. It asks for the
//!    idle lock. The response to its COMMIT grants that lock, and a lease on version 42.
//! 3. The third transaction begins on version 42 without asking. It waits only for LOCK and COMMIT.
//! 4. Once the process has a firm lock, each transaction waits only for COMMIT.
//!
//! [idle lock]: ../../../../docs/internals/glossary.md#idle-lock
//! [read lease]: ../../../../docs/internals/glossary.md#read-lease

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use super::failure::TransactionStep;
use super::upload::send_commit;
use super::{CommitTicket, HeldWriteLock, PageSession, TransactionView, current};
use crate::pages::call::PageCall;
use crate::pages::channel::{PageChannel, until};
use crate::pages::core::Cache;
use crate::pages::error::{
    AUTH, BUSY, BUSY_RECOVERY, BUSY_SNAPSHOT, Error, FULL, IOERR_WRITE, NOMEM, READONLY,
};
use crate::pages::leases::{GrantedLease, IMAGES_MAX};
use crate::pages::open_writer::MachineMark;
use crate::pages::turn::{RefusalSeries, WriteTurn};
use crate::pages::{CommitPages, PageImage, now};
use crate::rules::page_commit::{CommitAttempt, CommitDecision, CommitRetry, new_commit};
use crate::rules::silence::CHECK_AFTER;
use crate::values::{Cause, RoundTripError};
use crate::wire::failure::{CODE_FORGOTTEN, DATABASE_LOCKED, FENCED};
use crate::wire::pages::{CommittedResponse, Operation, PageCommit, Version, Wants};
use crate::wire::response::Response;
use crate::wire::token::FencingToken;

/// Maximum wait, after a commit, to take the lock again for a session that keeps it between transactions.
const RELOCK_WAIT: Duration = Duration::from_secs(1);
/// Time that each page adds to the timeout of its commit. The leader reports no progress while it
/// replicates a commit, so the timeout allows for disks and networks with 8 MB/s.
const TIME_PER_PAGE: Duration = Duration::from_micros(500);

const CHANGED: &str = "it has changed: repeat the transaction";
const CONFLICT: &str = "nothing was committed, because the write lock was lost and the database has changed: \
    repeat the transaction";

/// Response to a successful commit, and the read lease that it has granted, if any, with the channel of that
/// lease.
type CommitSuccess = (CommittedResponse, Option<(PageChannel, GrantedLease)>);

impl PageSession {
    /// Takes the write lock for the open transaction, without waiting. Fails with `BUSY` if another client
    /// holds the lock, and with `BUSY_SNAPSHOT` if the database has changed since the transaction began.
    ///
    /// SQLite's busy handler does the waiting, by calling again. Each call proceeds in three steps:
    ///
    /// 1. It fails without a request if this process knows that the leader would refuse: the cache has a
    ///    newer version, or another SQLite connection of the process is writing (`pages::turn`).
    /// 2. It uses the idle lock if the process has it, and otherwise sends an ordinary LOCK.
    /// 3. It releases the lock again if an open transaction on this machine has lost the lock in a failover
    ///    and can still commit (`pages::open_writer`).
    pub fn lock(&mut self) -> Result<(), Error> {
        let locked = self.try_lock();
        match locked {
            Ok(()) => self.lock.refusals = RefusalSeries::default(),
            Err(_) => self.lock.refusals.note(now()),
        }
        locked
    }

    fn try_lock(&mut self) -> Result<(), Error> {
        self.check_writable()?;
        if self.is_overtaken {
            return Err(self.error(BUSY_SNAPSHOT, "finish the open statements before the next write"));
        }
        if self.lock.take_refusal(now()) {
            return Err(self.error(BUSY, DATABASE_LOCKED.text));
        }
        let held = self.snapshot.version;
        self.take_turn(held)?;
        let lock = self.lock.held.as_ref().filter(|lock| !lock.channel.socket.is_inherited());
        self.snapshot.version = match lock.filter(|lock| lock.version.digest == held.digest) {
            Some(lock) => lock.version,
            None => self.get_lock(held).inspect_err(|_| self.release_lock())?,
        };
        self.lock.writer = None;
        self.lock.mark = None;
        self.yield_to_open_writer(held.digest)?;
        self.lock.mark = self.mark_name(held.digest).and_then(|name| MachineMark::set(&name));
        self.assume_lock();
        Ok(())
    }

    /// Starts this session's [turn](crate::pages::turn) at the write lock. Fails without a request if this
    /// process knows that the leader would refuse the lock.
    fn take_turn(&mut self, held: Version) -> Result<(), Error> {
        let now = now();
        let may_refuse = !self.lock.is_held() && !self.lock.refusals.is_starving(now);
        let newest = self.database.with_cache(Cache::snapshot).version;
        if may_refuse && newest.index > held.index && newest.digest != held.digest {
            return Err(self.error(BUSY_SNAPSHOT, CHANGED));
        }
        self.lock.turn = None;
        let turn = Arc::new(WriteTurn::new(self.token.clone(), now));
        let is_refused = self.database.with_entry(|entry| {
            if !entry.turn.upgrade().is_some_and(|other| other.keeps_out(&turn)) {
                entry.turn = Arc::downgrade(&turn);
                return false;
            }
            let is_contended = entry.refusals.is_polling(now);
            entry.refusals.note(now);
            may_refuse && is_contended
        });
        if is_refused {
            return Err(self.error(BUSY, DATABASE_LOCKED.text));
        }
        self.lock.turn = Some(turn);
        Ok(())
    }

    /// Makes this session's write transactions announce themselves to other processes on this machine. After
    /// a failover, the sessions that use such marks then yield the lock to a transaction that is still open.
    pub fn use_machine_marks(&mut self) {
        self.lock.uses_marks = true;
    }

    /// Returns the name of the [`MachineMark`] for a transaction on the state with this `digest`. Returns
    /// `None` if the session uses no marks or does not know the cluster id.
    fn mark_name(&self, digest: u64) -> Option<String> {
        if !self.lock.uses_marks {
            return None;
        }
        let cluster = self.cluster()?;
        let mut hasher = DefaultHasher::new();
        self.database.name().hash(&mut hasher);
        // Include the holder from the fencing token, so that a frozen former holder of a `dqlite run` lock
        // does not keep its successor out.
        self.token.as_ref().map(|token| token.holder).hash(&mut hasher);
        Some(format!("dqlite-writer/{cluster}/{:x}/{digest:x}", hasher.finish()))
    }

    /// Uses the process's idle lock, or asks the leader for the lock. Returns the newest version, which has
    /// the same content as `held`.
    fn get_lock(&mut self, held: Version) -> Result<Version, Error> {
        let wants = self.wants_for_commit(held);
        let operation = Operation::Lock { held, wait_us: 0 };
        if wants.lease
            && !self.lock.is_held()
            && let Some(version) = self.use_idle_lock(held, wants)
        {
            return Ok(version);
        }
        let (current, sent) =
            self.ask(TransactionStep::Lock, self.options.timeout, |_| operation.clone(), wants, current)?;
        let wait = sent.map_or(Duration::ZERO, |sent| now().saturating_sub(sent));
        self.database.with_entry(|entry| entry.leases.demand.note_round_trip(wait));
        match current.version {
            version if version.digest == held.digest => Ok(version),
            _ => Err(self.error(BUSY_SNAPSHOT, CHANGED)),
        }
    }

    fn wants_for_commit(&self, held: Version) -> Wants {
        match self.options.uses_leases && !self.lock.is_kept() {
            true => self.database.wants_for_commit(held.digest),
            false => Wants {
                kept_lock: self.lock.is_kept(),
                is_renewal: self.lock.is_reserved(),
                ..Wants::default()
            },
        }
    }

    /// Takes over the channel with the process's idle lock for this transaction, if there is such a lock.
    ///
    /// If the lock is firm, sends LOCK without waiting for the response, and returns the version. Otherwise
    /// returns `None`. The caller must then send LOCK and wait for the response, because that LOCK may reach
    /// the leader after the idle lock has expired.
    fn use_idle_lock(&mut self, held: Version, wants: Wants) -> Option<Version> {
        let database = &self.database;
        let (mut channel, lock) = database.with_entry(|entry| {
            let idle_lock =
                if entry.needs_list(now()) { None } else { entry.leases.take_idle_lock(held.digest) };
            // No other session needs the read lease. So make its channel available for the LOCK, which then
            // returns the lease, and the leader need not recall it.
            if idle_lock.is_none()
                && entry.has_one_session()
                && let Some(channel) = entry.leases.take_holder(database)
            {
                entry.keep(channel);
            }
            idle_lock
        })?;
        if lock.is_firm {
            let operation = Operation::Lock { held: lock.version, wait_us: 0 };
            let request = database.request_for(self.token.as_ref(), operation, wants);
            channel.send_for(self.program, &request, &mut until(Duration::ZERO)).ok()?;
            channel.skip_answer();
        }
        self.lock.held = Some(HeldWriteLock { channel, version: lock.version, has_lease: true });
        // If this thread was suspended until after the end of the lease, its LOCK may be too late. It must
        // then wait for a response after all.
        (lock.is_firm && now() < lock.end).then_some(lock.version)
    }

    /// Stops using the read lease if the lease is on the channel of the write lock, where the next COMMIT or
    /// UNLOCK returns it. Returns whether that was the case.
    pub(super) fn end_lease_of_lock(&mut self) -> bool {
        let had_lease = self.lock.held.as_mut().is_some_and(|held| std::mem::take(&mut held.has_lease));
        if had_lease {
            self.database.end_lease();
        }
        had_lease
    }

    /// Releases the lock that was just granted on the state with this `digest`, and fails, if another
    /// transaction has lost the lock and can still commit.
    fn yield_to_open_writer(&mut self, digest: u64) -> Result<(), Error> {
        let writer = self.database.with_entry(|entry| entry.writer.upgrade());
        if writer.is_some_and(|writer| writer.has_precedence(digest, self.token.as_ref())) {
            self.release_lock();
            return Err(self.error(BUSY, "database is locked: another connection of this process is writing"));
        }
        if self.lock.is_after_failover
            && self.mark_name(digest).is_some_and(|name| MachineMark::exists(&name))
        {
            self.release_lock();
            return Err(self.error(BUSY, "database is locked: another connection of this machine is writing"));
        }
        Ok(())
    }

    /// Waits for the write lock before a transaction begins. [`PageSession::begin_read`] must follow
    /// immediately. Returns `false` if the lock was not granted within `limit`.
    pub fn wait_for_lock(&mut self, limit: Duration) -> Result<bool, Error> {
        self.check_writable()?;
        let held = self.database.with_cache(Cache::snapshot);
        let end = now() + limit;
        let wait_us = || end.saturating_sub(now()).as_micros().clamp(1, u64::MAX.into()) as u64;
        let operation = |_| Operation::Lock { held: held.version, wait_us: wait_us() };
        let wants =
            Wants { images_max: IMAGES_MAX, version_if_busy: true, ..self.wants_for_commit(held.version) };
        // Do not ask for the idle lock, because another client has just been writing.
        let wants = Wants { idle_lock: false, ..wants };
        let answer = self.ask(TransactionStep::Lock, limit + self.options.timeout, operation, wants, current);
        let answer = answer.and_then(|(current, _)| {
            if !current.is_lock_refused {
                self.yield_to_open_writer(current.version.digest)?;
            }
            Ok(current)
        });
        match answer {
            Ok(current) => {
                let snapshot = self.database.change_cache(|cache| cache.apply(&held, &current));
                self.lock.note_wait(snapshot, current.is_lock_refused, now());
                Ok(!current.is_lock_refused)
            }
            Err(error) if error.code == BUSY => {
                std::thread::sleep(end.saturating_sub(now()));
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    pub(super) fn check_writable(&self) -> Result<(), Error> {
        match self.options.is_read_only() {
            true => Err(self.error(READONLY, "max_age and mode=ro only read: write with another connection")),
            false => Ok(()),
        }
    }

    /// Sets whether the session keeps the write lock between transactions, as in SQLite's exclusive locking
    /// mode.
    ///
    /// A leader that ignores this wish releases the lock at each commit, so another client that is waiting at
    /// that moment can still get it.
    pub fn keep_lock(&mut self, keeps: bool) {
        self.lock.set_kept(keeps);
        self.open_view.reserve_lock(self.lock.is_reserved());
        if !keeps && self.lock.writer.is_none() {
            self.release_lock();
        }
    }

    /// Ends the write transaction. Releases the write lock, unless the session keeps it between transactions.
    pub fn unlock(&mut self) {
        self.lock.end_transaction();
        self.inherited_commit = None;
        if !self.lock.is_kept() {
            self.release_in_cluster();
        }
    }

    pub(super) fn release_lock(&mut self) {
        self.lock.end_transaction();
        self.release_in_cluster();
    }

    /// Releases the write lock on the leader, but leaves the transaction open.
    pub(super) fn release_in_cluster(&mut self) {
        self.end_lease_of_lock();
        let Some(HeldWriteLock { mut channel, .. }) = self.lock.held.take() else { return };
        if channel.socket.is_inherited() {
            return;
        }
        // Wait for the response. Otherwise the next writer of this application could still find the lock
        // taken.
        let mut wait = until(now() + CHECK_AFTER.min(self.options.timeout));
        match channel.call(&self.database.request(Operation::Unlock), &mut wait) {
            Ok(Response::Empty) => {}
            // The leader is slow. Keep the channel anyway, because a LOCK on a new channel could overtake
            // this UNLOCK.
            Err(RoundTripError::Lost(Cause::Timeout)) => channel.skip_answer(),
            _ => return,
        }
        self.database.with_entry(|entry| entry.keep(channel));
    }

    /// Commits these pages and the new `size` of the database in pages, and releases the write lock. Returns
    /// the state after the commit.
    ///
    /// If a page number occurs several times, the last page counts. Pages beyond `size` are dropped. Every
    /// error means that nothing was committed, except for the code 10506, with which the outcome is unknown.
    pub fn commit(&mut self, size: u32, pages: &[(u32, &PageImage)]) -> Result<TransactionView, Error> {
        let (numbers, images): (Vec<_>, Vec<_>) = pages.iter().copied().unzip();
        self.commit_pages(&CommitPages::new(size, &numbers, images, None))
    }

    /// Works like [`PageSession::commit`], for pages that may be on disk.
    pub(crate) fn commit_pages(&mut self, pages: &CommitPages<'_>) -> Result<TransactionView, Error> {
        // Stop announcing the version that this transaction reads. Otherwise the servers would keep all pages
        // that a large commit replaces, only for the committing transaction.
        self.open_view.end();
        let commit = self.prepare(pages.size).inspect_err(|_| self.release_lock())?;
        let turn = self.lock.turn.clone();
        let is_paused = self.end_lease_of_lock();
        if is_paused {
            self.database.with_entry(|entry| entry.leases.begin_pause());
        }
        let answer = self.send_on_any_base(commit, pages);
        if answer.is_err() {
            // SQLite keeps reading the old version during a rollback or a retry.
            self.open_view.begin(self.snapshot.version);
        }
        if !answer.as_ref().is_err_and(|error| error.code == BUSY_RECOVERY) {
            self.unlock();
        }
        let view = answer.map(|(committed, lease)| {
            let view = self.continue_after(&committed, pages);
            if let Some((channel, grant)) = lease {
                self.database.adopt_lease(channel, &grant);
            }
            view
        });
        drop(turn);
        if is_paused {
            self.database.with_entry(|entry| entry.leases.end_pause(&self.database));
        }
        let view = view?;
        self.cache_spilled_pages(pages);
        if self.lock.is_reserved() && !self.is_overtaken {
            self.assume_lock();
            // Ignore a failure. The commit has succeeded either way, and the next renewal asks for the lock
            // again.
            let _ = self.lock_again();
        } else if self.lock.is_kept() {
            // Ignore a failure. The commit has succeeded either way, and the next write asks for the lock
            // again.
            let _ = self.wait_for_lock(RELOCK_WAIT);
            self.lock.forget_wait();
        }
        Ok(view)
    }

    /// Moves the session to the state that its commit has produced.
    fn continue_after(&mut self, committed: &CommittedResponse, pages: &CommitPages<'_>) -> TransactionView {
        let size = pages.size;
        self.database.with_entry(|entry| entry.leases.demand.note_write(committed.digest, now()));
        match committed.version() {
            Some(version) => {
                let pages = (0..pages.count()).map(|at| (pages.number(at), pages.in_memory(at)));
                let note = |cache: &mut Cache| cache.committed(&self.snapshot, version, size, pages);
                let snapshot = self.database.change_cache(note);
                self.show(snapshot)
            }
            // The resulting version is unknown, so stay on the old snapshot. Open statements read the new
            // pages from their WAL, and all other pages are the same as in that snapshot.
            None => {
                self.open_view.begin(self.snapshot.version);
                self.is_overtaken = true;
                let version = Version::default();
                self.view = TransactionView {
                    serial: self.view.serial + 1,
                    size,
                    exists: true,
                    version,
                    ..self.view
                };
                self.view
            }
        }
    }

    /// Offers the cache those of the first pages of a finished commit that are on disk. Each page is read
    /// outside the lock of the caches, which all threads of the process need.
    fn cache_spilled_pages(&self, pages: &CommitPages<'_>) {
        if self.is_overtaken {
            return;
        }
        let mut room = None;
        for position in 0..pages.count().min(self.options.cache_pages) {
            if pages.in_memory(position).is_none() {
                let Ok(page) = pages.page(position, &mut room) else { return };
                self.database
                    .change_cache(|cache| cache.insert(&self.snapshot, pages.number(position), page));
            }
        }
    }

    fn prepare(&self, size: u32) -> Result<PageCommit, Error> {
        self.check_writable()?;
        match &self.lock.writer {
            Some(writer) if !writer.is_inherited() => {}
            Some(_) => {
                let problem = "the transaction began before fork() and belongs to the parent: repeat it";
                return Err(self.error(IOERR_WRITE, problem));
            }
            None => return Err(self.error(IOERR_WRITE, "a commit needs the write lock")),
        }
        new_commit(self.snapshot.version, size, Vec::new())
            .map_err(|error| self.error(IOERR_WRITE, format_args!("the kernel gives no random id: {error}")))
    }

    /// Sends a commit, and sends it again on a newer base if the leader cannot check its original base.
    ///
    /// A leader that has loaded a snapshot refuses bases from before that snapshot, even if nobody has
    /// written since. In that case the session takes the lock again, and commits on the newest version,
    /// provided that it has the same content.
    fn send_on_any_base(
        &mut self,
        commit: PageCommit,
        pages: &CommitPages<'_>,
    ) -> Result<CommitSuccess, Error> {
        let sent = match self.inherited_commit.take() {
            Some(CommitTicket { id, base }) => {
                self.send(&PageCommit { id, base, ..commit.clone() }, pages, CommitRetry::in_doubt())
            }
            None => self.send(&commit, pages, CommitRetry::default()),
        };
        if let Some(stored) = sent? {
            return Ok(stored);
        }
        match self.lock_again() {
            Err(error) if error.code == BUSY_RECOVERY && self.failures.is_resumable => return Err(error),
            Err(_) => return Err(self.error(IOERR_WRITE, CONFLICT)),
            Ok(()) => {}
        }
        let commit = self.prepare(commit.size)?;
        self.send(&commit, pages, CommitRetry::default())?.ok_or_else(|| self.error(IOERR_WRITE, CONFLICT))
    }

    /// Sends copies of a COMMIT until its outcome is known or the time is up. Returns `None` if the commit
    /// has not succeeded and never will, because its base is older than what the leader remembers.
    fn send(
        &mut self,
        commit: &PageCommit,
        pages: &CommitPages<'_>,
        mut copies: CommitRetry,
    ) -> Result<Option<CommitSuccess>, Error> {
        let ticket = CommitTicket::of(commit);
        if let Some(hook) = &mut self.before_commit {
            hook(ticket);
        }
        // Do not use a channel that is known to be broken. A copy sent on it would needlessly put the commit
        // in doubt.
        let channel =
            self.lock.held.take().and_then(|mut held| held.channel.is_open().then_some(held.channel));
        let transfer = TIME_PER_PAGE * pages.count() as u32;
        let mut end = (now() + transfer).saturating_add(self.commit_timeout);
        let database = self.database.clone();
        let mut call =
            PageCall::new(&database, channel, self.options.timeout.min(self.commit_timeout) + transfer);
        call.is_commit = true;
        loop {
            let error = match self.send_copy(&mut call, self.token.as_ref(), commit, pages) {
                Ok(committed) => {
                    let grant = GrantedLease::of_commit(&committed, call.sent);
                    let lease = grant.and_then(|grant| Some((call.take_channel()?, grant)));
                    if self.lock.was_ever_kept() {
                        self.lock.may_be_on(call.take_channel());
                    }
                    return Ok(Some((committed, lease)));
                }
                Err(error) => error,
            };
            end = end.saturating_add(call.upload_time);
            match pages.failure() {
                Some(_) if copies.is_in_doubt() => break,
                Some(cause) => {
                    return Err(self.error(IOERR_WRITE, format_args!("nothing was committed: {cause}")));
                }
                None => {}
            }
            let is_refusal =
                CommitRetry::default().decide(CommitAttempt::from(&error)) == CommitDecision::Refused;
            match copies.decide(CommitAttempt::from(&error)) {
                // The commit is in doubt, and a refusal such as a size limit would repeat for every copy.
                // Settle the outcome with a no-op commit instead.
                CommitDecision::Retry if is_refusal && self.failures.is_resumable => break,
                CommitDecision::Retry if copies.is_in_doubt() => {
                    self.retry_in_doubt(&mut call, error, end)?
                }
                CommitDecision::Retry => call.retry_after(error).map_err(|last| self.timeout_error(&last))?,
                CommitDecision::Refused => return Err(self.refusal_error(&error)),
                CommitDecision::Conflict
                    if CommitAttempt::from(&error) == CommitAttempt::Failed(CODE_FORGOTTEN) =>
                {
                    return Ok(None);
                }
                CommitDecision::Conflict if error.says(FENCED) => {
                    let reason = self.fenced_reason();
                    return Err(self.error(IOERR_WRITE, format_args!("nothing was committed: {reason}")));
                }
                CommitDecision::Conflict => return Err(self.error(IOERR_WRITE, CONFLICT)),
                CommitDecision::Unknown => break,
            }
        }
        Ok(self.wait_for_outcome(&mut call, &ticket, end)?.then(|| (CommittedResponse::default(), None)))
    }

    /// Sends one copy of a COMMIT, and waits for its response.
    pub(super) fn send_copy(
        &self,
        call: &mut PageCall,
        token: Option<&FencingToken>,
        commit: &PageCommit,
        pages: &CommitPages<'_>,
    ) -> Result<CommittedResponse, RoundTripError> {
        let answer = call
            .attempt(|channel, wait| send_commit(channel, self.database.name(), token, commit, pages, wait));
        match answer? {
            Response::Committed(committed) => Ok(committed),
            other => Err(RoundTripError::unexpected(&other)),
        }
    }

    /// Returns the error for a commit that has timed out with no copy in doubt.
    fn timeout_error(&self, last: &RoundTripError) -> Error {
        match self.failures.is_resumable && self.commit_timeout == Duration::MAX {
            true => self.error(BUSY_RECOVERY, self.failures.unavailable(last)),
            false => self.unsent_error(last),
        }
    }

    fn unsent_error(&self, last: &RoundTripError) -> Error {
        self.error(IOERR_WRITE, format_args!("nothing was committed: {}", self.failures.unavailable(last)))
    }

    fn refusal_error(&self, error: &RoundTripError) -> Error {
        let RoundTripError::Refused(refusal) = error else { return self.unsent_error(error) };
        // Pass on only harmless codes. Refused pages do not mean that the database is corrupt, and an
        // application might discard a database that it believes to be corrupt.
        let code = match refusal.code {
            AUTH => return self.failures.missing_right(),
            code @ (FULL | NOMEM | READONLY) => code,
            _ => IOERR_WRITE,
        };
        self.error(code, format_args!("nothing was committed: {}", refusal.message))
    }
}

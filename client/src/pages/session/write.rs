//! Write lock and commit of a session.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use super::failure::Stage;
use super::upload::send_commit;
use super::{CommitTicket, Held, Session, View, current};
use crate::pages::call::Call;
use crate::pages::channel::{Channel, until};
use crate::pages::core::Cache;
use crate::pages::error::{
    AUTH, BUSY, BUSY_RECOVERY, BUSY_SNAPSHOT, Error, FULL, IOERR_WRITE, NOMEM, READONLY,
};
use crate::pages::leases::{Grant, IMAGES_MAX};
use crate::pages::turn::{Refusals, Turn};
use crate::pages::writer::MachineMark;
use crate::pages::{Page, now};
use crate::rules::page_commit::{Attempt, CommitRetry, Decision, new_commit};
use crate::rules::silence::CHECK_AFTER;
use crate::values::{CallError, Cause};
use crate::wire::failure::{CODE_FORGOTTEN, DATABASE_LOCKED, FENCED, TOO_LARGE_FOR_OLD_SERVER};
use crate::wire::pages::{Commit, Committed, Operation, Version, Wants};
use crate::wire::response::Response;
use crate::wire::token::Token;

/// Longest wait after a commit for the lock that the session keeps.
const RELOCK_WAIT: Duration = Duration::from_secs(1);
/// Time by which each page extends the time limit of its commit: that of a network with 8 MB/s.
const TIME_PER_PAGE: Duration = Duration::from_micros(500);

const CHANGED: &str = "it has changed: repeat the transaction";
const CONFLICT: &str = "nothing was committed, because the write lock was lost and the database has changed: \
    repeat the transaction";

/// Answer to a commit that is stored, and the lease that it has brought, with its channel.
type Stored = (Committed, Option<(Channel, Grant)>);

impl Session {
    /// Takes the write lock for the open transaction. Fails at once if another client has it, or if the
    /// database has changed since the transaction began.
    pub fn lock(&mut self) -> Result<(), Error> {
        let locked = self.try_lock();
        match locked {
            Ok(()) => self.lock.refusals = Refusals::default(),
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

    /// Begins a [turn](crate::pages::turn), or fails if this process knows that the leader would refuse.
    fn take_turn(&mut self, held: Version) -> Result<(), Error> {
        let now = now();
        let may_refuse = !self.lock.is_held() && !self.lock.refusals.is_starving(now);
        let newest = self.database.with_cache(Cache::snapshot).version;
        if may_refuse && newest.index > held.index && newest.digest != held.digest {
            return Err(self.error(BUSY_SNAPSHOT, CHANGED));
        }
        self.lock.turn = None;
        let turn = Arc::new(Turn::new(self.token.clone(), now));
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

    /// Lets a write transaction keep out the other such sessions of this machine when the leader changes.
    pub fn use_machine_marks(&mut self) {
        self.lock.uses_marks = true;
    }

    /// Returns the name of the mark of a transaction on the state with this digest.
    fn mark_name(&self, digest: u64) -> Option<String> {
        let cluster = self.lock.uses_marks.then(|| self.cluster())??;
        let mut hasher = DefaultHasher::new();
        self.database.name().hash(&mut hasher);
        // A frozen former holder of a lock must not keep its successor out.
        self.token.as_ref().map(|token| token.holder).hash(&mut hasher);
        Some(format!("dqlite-writer/{cluster}/{:x}/{digest:x}", hasher.finish()))
    }

    /// Takes the idle lock of the process, or asks the leader for the lock. Returns the newest version.
    fn get_lock(&mut self, held: Version) -> Result<Version, Error> {
        let wants = self.wants_for_commit(held);
        let operation = Operation::Lock { held, wait_us: 0 };
        if wants.lease && !self.lock.is_held() {
            if let Some(version) = self.use_idle_lock(held, wants) {
                return Ok(version);
            }
        }
        let (current, sent) =
            self.ask(Stage::Lock, self.options.timeout, |_| operation.clone(), wants, current)?;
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
                is_renewal: self.lock.is_claimed(),
                ..Wants::default()
            },
        }
    }

    /// Makes the channel with the idle lock that of the transaction. If the lock is firm, tells the leader
    /// and returns the version. Otherwise the caller must wait for a LOCK, which may arrive too late.
    fn use_idle_lock(&mut self, held: Version, wants: Wants) -> Option<Version> {
        let database = &self.database;
        let (mut channel, lock) = database.with_entry(|entry| {
            let idle_lock =
                if entry.needs_list(now()) { None } else { entry.leases.take_idle_lock(held.digest) };
            // Nobody else needs the lease now. On its own channel, LOCK returns it without a recall.
            if idle_lock.is_none() && entry.has_one_session() {
                entry.leases.take_holder(database).into_iter().for_each(|channel| entry.keep(channel));
            }
            idle_lock
        })?;
        if lock.is_firm {
            let operation = Operation::Lock { held: lock.version, wait_us: 0 };
            let request = database.request_for(self.token.as_ref(), operation, wants);
            channel.send_for(self.program, &request, &mut until(Duration::ZERO)).ok()?;
            channel.skip_answer();
        }
        self.lock.held = Some(Held { channel, version: lock.version, has_lease: true });
        // A thread that was stopped before it could send must wait for an answer.
        (lock.is_firm && now() < lock.end).then_some(lock.version)
    }

    /// Stops using the lease if the next COMMIT or UNLOCK returns it. Returns whether it has.
    pub(super) fn end_lease_of_lock(&mut self) -> bool {
        let had_lease = self.lock.held.as_mut().is_some_and(|held| std::mem::take(&mut held.has_lease));
        if had_lease {
            self.database.end_lease();
        }
        had_lease
    }

    /// Releases a lock that was granted on this digest, if another session has lost it and can still commit.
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

    /// Waits for the write lock at the begin of a transaction: [`Session::begin_read`] must follow at once.
    /// Returns `false` when `limit` has passed.
    pub fn wait_for_lock(&mut self, limit: Duration) -> Result<bool, Error> {
        self.check_writable()?;
        let held = self.database.with_cache(Cache::snapshot);
        let end = now() + limit;
        let wait_us = || end.saturating_sub(now()).as_micros().clamp(1, u64::MAX.into()) as u64;
        let operation = |_| Operation::Lock { held: held.version, wait_us: wait_us() };
        let wants =
            Wants { images_max: IMAGES_MAX, version_if_busy: true, ..self.wants_for_commit(held.version) };
        // Somebody else has just had the lock.
        let wants = Wants { idle_lock: false, ..wants };
        let answer = self.ask(Stage::Lock, limit + self.options.timeout, operation, wants, current);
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

    /// Says whether the write lock stays between transactions. A leader that ignores this wish releases it at
    /// each commit, so another client that is waiting just then still gets it.
    pub fn keep_lock(&mut self, keeps: bool) {
        self.lock.set_kept(keeps);
        self.open_view.claim_lock(self.lock.is_claimed());
        if !keeps && self.lock.writer.is_none() {
            self.release_lock();
        }
    }

    /// Ends the write transaction, and releases the write lock unless the session keeps it.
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

    /// Releases the lock in the cluster, and leaves the transaction open.
    pub(super) fn release_in_cluster(&mut self) {
        self.end_lease_of_lock();
        let Some(Held { mut channel, .. }) = self.lock.held.take() else { return };
        if channel.socket.is_inherited() {
            return;
        }
        // Without the answer, the next writer of this program could still find the lock taken.
        let mut wait = until(now() + CHECK_AFTER.min(self.options.timeout));
        match channel.call(&self.database.request(Operation::Unlock), &mut wait) {
            Ok(Response::Empty) => {}
            // The leader is slow. On a new channel, the next LOCK could overtake this request.
            Err(CallError::Lost(Cause::Timeout)) => channel.skip_answer(),
            _ => return,
        }
        self.database.with_entry(|entry| entry.keep(channel));
    }

    /// Commits pages, and releases the write lock. Of pages with the same number the last one counts, and
    /// those beyond `size` are dropped. Only the code 10506 leaves open whether they are committed.
    pub fn commit(&mut self, size: u32, pages: &[(u32, &Page)]) -> Result<View, Error> {
        // The servers need not keep the pages that a large commit replaces for its own sake.
        self.open_view.end();
        let mut pages: Vec<_> = pages.iter().rev().filter(|(number, _)| *number <= size).copied().collect();
        pages.sort_by_key(|(number, _)| *number);
        pages.dedup_by_key(|(number, _)| *number);
        let commit = self.prepare(size, &pages).inspect_err(|_| self.release_lock())?;
        let turn = self.lock.turn.clone();
        let is_paused = self.end_lease_of_lock();
        if is_paused {
            self.database.with_entry(|entry| entry.leases.begin_pause());
        }
        let answer = self.send_on_any_base(commit, &pages);
        if answer.is_err() {
            // A rollback reads on, and so does a retry.
            self.open_view.begin(self.snapshot.version);
        }
        if !answer.as_ref().is_err_and(|error| error.code == BUSY_RECOVERY) {
            self.unlock();
        }
        let view = answer.map(|(committed, lease)| {
            let view = self.continue_after(&committed, size, pages);
            lease.into_iter().for_each(|(channel, grant)| self.database.adopt_lease(channel, &grant));
            view
        });
        drop(turn);
        if is_paused {
            self.database.with_entry(|entry| entry.leases.end_pause(&self.database));
        }
        let view = view?;
        if self.lock.is_claimed() && !self.is_overtaken {
            self.assume_lock();
            // The commit stands either way, and the next renewal asks for the lock again.
            let _ = self.lock_again();
        } else if self.lock.is_kept() {
            // The commit stands either way, and the next write asks for the lock again.
            let _ = self.wait_for_lock(RELOCK_WAIT);
            self.lock.forget_wait();
        }
        Ok(view)
    }

    /// Moves the session to the state after its commit.
    fn continue_after(&mut self, committed: &Committed, size: u32, pages: Vec<(u32, &Page)>) -> View {
        self.database.with_entry(|entry| entry.leases.demand.note_write(committed.digest, now()));
        match committed.version() {
            Some(version) => {
                let note = |cache: &mut Cache| cache.committed(&self.snapshot, version, size, pages);
                let snapshot = self.database.change_cache(note);
                self.show(snapshot)
            }
            // Open statements read the new pages from their WAL, and the others are those of the snapshot.
            None => {
                self.open_view.begin(self.snapshot.version);
                self.is_overtaken = true;
                let version = Version::default();
                self.view = View { serial: self.view.serial + 1, size, exists: true, version, ..self.view };
                self.view
            }
        }
    }

    fn prepare(&self, size: u32, pages: &[(u32, &Page)]) -> Result<Commit, Error> {
        self.check_writable()?;
        match &self.lock.writer {
            Some(writer) if !writer.is_inherited() => {}
            Some(_) => {
                let problem = "the transaction began before fork() and belongs to the parent: repeat it";
                return Err(self.error(IOERR_WRITE, problem));
            }
            None => return Err(self.error(IOERR_WRITE, "a commit needs the write lock")),
        }
        new_commit(self.snapshot.version, size, pages.iter().map(|(number, _)| *number).collect())
            .map_err(|error| self.error(IOERR_WRITE, format_args!("the kernel gives no random id: {error}")))
    }

    /// Sends a commit. A leader that has loaded a snapshot refuses older bases, although nobody may have
    /// written. So the session then commits on the newest version with the same content.
    fn send_on_any_base(&mut self, commit: Commit, pages: &[(u32, &Page)]) -> Result<Stored, Error> {
        let sent = match self.inherited_commit.take() {
            Some(CommitTicket { id, base }) => {
                self.send(&Commit { id, base, ..commit.clone() }, pages, CommitRetry::in_doubt())
            }
            None => self.send(&commit, pages, CommitRetry::default()),
        };
        if let Some(stored) = sent? {
            return Ok(stored);
        }
        match self.lock_again() {
            Err(error) if error.code == BUSY_RECOVERY && self.failures.is_lasting => return Err(error),
            Err(_) => return Err(self.error(IOERR_WRITE, CONFLICT)),
            Ok(()) => {}
        }
        let commit = self.prepare(commit.size, pages)?;
        self.send(&commit, pages, CommitRetry::default())?.ok_or_else(|| self.error(IOERR_WRITE, CONFLICT))
    }

    /// Sends a COMMIT until its outcome is known or the time is over. Returns `None` if it is not committed
    /// and never will be, because its base is older than what the leader remembers.
    fn send(
        &mut self,
        commit: &Commit,
        pages: &[(u32, &Page)],
        mut copies: CommitRetry,
    ) -> Result<Option<Stored>, Error> {
        let ticket = CommitTicket::of(commit);
        self.before_commit.iter_mut().for_each(|hook| hook(ticket));
        // A copy on a channel that is known to be broken would raise a needless doubt.
        let channel =
            self.lock.held.take().and_then(|mut held| held.channel.is_open().then_some(held.channel));
        let transfer = TIME_PER_PAGE * pages.len() as u32;
        let end = (now() + transfer).saturating_add(self.commit_timeout);
        let database = self.database.clone();
        let mut call =
            Call::new(&database, channel, self.options.timeout.min(self.commit_timeout) + transfer);
        call.is_commit = true;
        loop {
            let error = match self.send_copy(&mut call, self.token.as_ref(), commit, pages) {
                Ok(committed) => {
                    let grant = Grant::of_commit(&committed, call.sent);
                    let lease = grant.and_then(|grant| Some((call.take_channel()?, grant)));
                    if self.lock.was_ever_kept() {
                        self.lock.may_be_on(call.take_channel());
                    }
                    return Ok(Some((committed, lease)));
                }
                Err(error) => error,
            };
            let is_refusal = CommitRetry::default().decide(Attempt::from(&error)) == Decision::Refused;
            match copies.decide(Attempt::from(&error)) {
                // A size limit would refuse each retry. A fence ends the doubt.
                Decision::Retry if is_refusal && self.failures.is_lasting => break,
                Decision::Retry if copies.is_in_doubt() => self.retry_in_doubt(&mut call, error, end)?,
                Decision::Retry => call.retry_after(error).map_err(|last| self.timeout_error(&last))?,
                Decision::Refused => {
                    if error.says(TOO_LARGE_FOR_OLD_SERVER) {
                        // A leader that knows no parts has kept the lock.
                        self.lock.may_be_on(call.take_channel());
                        self.release_lock();
                    }
                    return Err(self.refusal_error(&error));
                }
                Decision::Conflict if Attempt::from(&error) == Attempt::Failed(CODE_FORGOTTEN) => {
                    return Ok(None);
                }
                Decision::Conflict if error.says(FENCED) => return Err(self.refusal_error(&error)),
                Decision::Conflict => return Err(self.error(IOERR_WRITE, CONFLICT)),
                Decision::Unknown => break,
            }
        }
        Ok(self.wait_for_outcome(&mut call, &ticket, end)?.then(|| (Committed::default(), None)))
    }

    /// Sends one copy of a COMMIT.
    pub(super) fn send_copy(
        &self,
        call: &mut Call,
        token: Option<&Token>,
        commit: &Commit,
        pages: &[(u32, &Page)],
    ) -> Result<Committed, CallError> {
        let answer = call
            .attempt(|channel, wait| send_commit(channel, self.database.name(), token, commit, pages, wait));
        match answer? {
            Response::Committed(committed) => Ok(committed),
            other => Err(CallError::unexpected(&other)),
        }
    }

    /// Returns the error for a commit of which no copy was sent in time.
    fn timeout_error(&self, last: &CallError) -> Error {
        match self.failures.is_lasting && self.commit_timeout == Duration::MAX {
            true => self.error(BUSY_RECOVERY, self.failures.unavailable(last)),
            false => self.unsent_error(last),
        }
    }

    fn unsent_error(&self, last: &CallError) -> Error {
        self.error(IOERR_WRITE, format_args!("nothing was committed: {}", self.failures.unavailable(last)))
    }

    fn refusal_error(&self, error: &CallError) -> Error {
        let CallError::Refused(refusal) = error else { return self.unsent_error(error) };
        // Refused pages are no damage of the database, which a program might discard.
        let code = match refusal.code {
            AUTH => return self.failures.missing_right(),
            code @ (FULL | NOMEM | READONLY) => code,
            _ => IOERR_WRITE,
        };
        self.error(code, format_args!("nothing was committed: {}", refusal.message))
    }
}

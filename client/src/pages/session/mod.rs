//! Lets the SQLite library inside an application run transactions on a replicated database.
//!
//! SQLite executes the SQL itself, and needs only pages and locks from the cluster. Each SQLite connection
//! has one [`PageSession`] that provides them. Our SQLite extension or the [mount] translates SQLite's file
//! operations into calls of that session, in this order:
//!
//! ```text
//! [wait_for_lock]  begin_read  read...  [lock  read...  commit or unlock]...  end
//! ```
//!
//! Square brackets mark optional steps, and dots mark repetition.
//!
//! `begin_read` fixes the version of the database that the transaction sees. It asks the leader for the
//! current version, unless the process holds a *[read lease]*, the leader's promise that the database will
//! not change for a short time. `read` returns pages of that version. `lock` takes the database's write lock
//! on the leader, and `commit` sends the changed pages.
//!
//! If another client holds the write lock, `lock` fails, and SQLite begins the transaction again. Before that
//! new attempt, the extension calls `wait_for_lock`, which waits in the leader's queue for the lock.
//!
//! # Errors
//!
//! A BUSY code tells an application that it may retry the failed call, and SQLite keeps the transaction open
//! for that retry. With a local file, applications get such a code only when they begin a transaction or take
//! the write lock. A replicated database must behave the same way, so SQLite never gets a BUSY code from
//! `read` or `commit`.
//!
//! # Submodules
//!
//! | module | purpose |
//! |---|---|
//! | `read`, `fetched` | fetch the pages that are not cached |
//! | `write`, `write_lock` | take the write lock, and commit |
//! | `upload` | sends the pages of a commit |
//! | `outcome`, `ticket` | find out whether a commit without a response has succeeded |
//! | `failure` | maps failed requests to SQLite's result codes |
//! | `resumable` | lets a transaction survive an outage of the cluster, or a restart of the mount's process |
//!
//! [mount]: ../../../../docs/internals/glossary.md#mount
//! [read lease]: ../../../../docs/internals/glossary.md#read-lease

mod deletion;
mod failure;
mod fetched;
mod outcome;
mod read;
mod resumable;
mod ticket;
mod upload;
mod write;
mod write_lock;

use std::sync::Arc;
use std::time::Duration;

use super::call::PageCall;
use super::channel::PageChannel;
use super::core::{Cache, CacheSnapshot};
use super::database::PageDatabase;
use super::error::{BUSY_RECOVERY, BUSY_SNAPSHOT, Error};
use super::leases::GrantedLease;
use super::long_transactions::OpenView;
use super::now;
use super::options::{MaxAge, UriOptions};
use super::read_ahead::ReadAhead;
use crate::cluster_id::ClusterId;
use crate::values::RoundTripError;
use crate::wire::failure::FENCED;
use crate::wire::pages::{Operation, Version, VersionResponse, Wants};
use crate::wire::program::Program;
use crate::wire::response::Response;
use crate::wire::token::FencingToken;
use failure::{Failures, TransactionStep};
use fetched::FetchedPages;
pub use resumable::Bookmark;
pub use ticket::CommitTicket;
use write_lock::{HeldWriteLock, WriteLock};

/// Maximum number of changed pages whose content a reader without a lease wants along with a version. The
/// limit is low because the reader may need none of them.
const VERSION_IMAGES_MAX: u32 = 8;
/// With `max_age=any`: the age at which the cache asks for a newer state, and the timeout of that request.
const ANY_AGE_REFRESH: Duration = Duration::from_secs(1);
/// With `max_age=any`: the time after such a request has failed during which reads use only the cache.
const ANY_AGE_PAUSE: Duration = Duration::from_secs(5);

/// State of the database that a transaction sees.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct TransactionView {
    /// Serial number of the view, which differs from that of the session's previous view if the content may
    /// differ. Never 0.
    pub serial: u64,
    /// Changes whenever the database may have a different history, in which the same schema cookie can stand
    /// for a different schema.
    pub generation: u64,
    /// Size of the database in pages, at least 1.
    pub size: u32,
    /// Whether the database has had a commit, and has not been deleted since.
    pub exists: bool,
    /// Version at which the session first saw this content. It has the default value after a commit whose
    /// resulting version the leader did not report.
    pub version: Version,
}

/// Callback that receives the ticket of each commit before the commit is sent.
type CommitHook = Box<dyn FnMut(CommitTicket) + Send>;
/// Callback that receives the reason why the outcome of a commit is still unknown.
type UnknownHook = Box<dyn FnMut(&Error) + Send>;

/// Access of one SQLite connection to the pages of a replicated database.
///
/// After [`PageSession::make_resumable`], `read` and `commit` can return a BUSY code when the cluster is
/// unreachable. SQLite never sees that code, because `dqlite mount` retries the call itself.
pub struct PageSession {
    database: Arc<PageDatabase>,
    options: UriOptions,
    /// The application that the nodes show to operators as the client, if that is not this process.
    pub program: Option<Program>,
    token: Option<FencingToken>,
    snapshot: CacheSnapshot,
    view: TransactionView,
    open_view: OpenView,
    /// Whether the session's own commit has superseded `snapshot`, and the resulting version is unknown.
    is_overtaken: bool,
    fetched: FetchedPages,
    ahead: Option<Box<ReadAhead>>,
    /// Channel on which the last response granted a read lease. It is kept here until that response has been
    /// applied to the cache.
    leased_channel: Option<PageChannel>,
    lock: WriteLock,
    /// Time at which the last transaction began.
    begun_at: Duration,
    /// Commit that another process may already have sent. The next commit of this session is sent as a copy
    /// of it.
    inherited_commit: Option<CommitTicket>,
    /// Maximum wait for the outcome of a commit that may have been sent.
    commit_timeout: Duration,
    before_commit: Option<CommitHook>,
    while_unknown: Option<UnknownHook>,
    failures: Failures,
}

impl PageSession {
    /// Creates a session. This reads the files that the options name, but does not connect yet.
    pub fn open(options: &UriOptions) -> Result<PageSession, Error> {
        let database = PageDatabase::open(options)?;
        Ok(PageSession {
            open_view: OpenView::new(&database),
            database,
            options: options.clone(),
            program: None,
            token: None,
            snapshot: CacheSnapshot::default(),
            view: TransactionView::default(),
            is_overtaken: false,
            fetched: FetchedPages::default(),
            ahead: None,
            leased_channel: None,
            lock: WriteLock::default(),
            begun_at: Duration::ZERO,
            inherited_commit: None,
            commit_timeout: options.timeout,
            before_commit: None,
            while_unknown: None,
            failures: Failures::new(&options.identity.name, options.timeout),
        })
    }

    /// Sets the fencing token that is sent with this session's writes. The token names a holder of a
    /// `dqlite run` lock, and the leader refuses the writes once that holder has lost the lock.
    pub fn set_token(&mut self, token: Option<FencingToken>) {
        self.open_view.set_token(token.clone());
        self.token = token;
    }

    /// Explains to the user why the leader has refused this session's fencing token.
    fn fenced_reason(&self) -> String {
        let locks = self.token.iter().flat_map(FencingToken::locks);
        let names: Vec<_> =
            locks.map(|lock| format!("{:?}", String::from_utf8_lossy(&lock.database))).collect();
        format!(
            "{}. It has the fencing token of a former holder of the lock of {}. A job that is meant to run \
             without the lock must not inherit DQLITE_LOCK_TOKEN",
            FENCED.text,
            names.join(" or ")
        )
    }

    /// Returns the id of the cluster, or `None` if it is not known yet.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.database.with_entry(|entry| entry.known.cluster)
    }

    /// Connects to the cluster, checks that it supports page clients, and learns its id. With `max_age`,
    /// reaching any server is enough, although only the leader could tell that the database does not exist.
    pub fn connect(&mut self) -> Result<(), Error> {
        let needs_leader = self.options.identity.max_age.is_none();
        if !needs_leader && PageCall::new(&self.database, None, self.options.timeout).reaches_fallback() {
            return Ok(());
        }
        self.begin_read()?;
        self.open_view.end();
        Ok(())
    }

    /// Returns whether the client's certificate has the right to write pages. This takes no lock, and does
    /// not make the leader recall any read lease.
    pub fn may_write(&mut self) -> Result<bool, Error> {
        // A valid lease proves that the rights are unchanged, because a change of rights closes the
        // connection and so ends the lease.
        if self.leased(now()).is_some() && self.database.with_entry(|entry| entry.may_write) {
            return Ok(true);
        }
        let held = self.database.with_cache(Cache::snapshot).version;
        let operation = |is_stand_in| {
            let max_age_ms = if is_stand_in { MaxAge::Any.milliseconds() } else { 0 };
            Operation::Version { held, max_age_ms }
        };
        let (current, _) =
            self.ask(TransactionStep::Begin, self.options.timeout, operation, Wants::default(), current)?;
        Ok(current.may_write)
    }

    /// Begins a read transaction. Its state includes every commit that was acknowledged before this call.
    /// With `max_age`, it includes every commit that was acknowledged at least that long ago.
    pub fn begin_read(&mut self) -> Result<TransactionView, Error> {
        let begin = now();
        let previous = std::mem::replace(&mut self.begun_at, begin);
        let snapshot = match self.lock.take_granted(begin).or_else(|| self.leased(begin)) {
            Some(snapshot) => snapshot,
            None => self.snapshot_without_lease(begin.saturating_sub(previous))?,
        };
        self.failures.was_served = true;
        Ok(self.show(snapshot))
    }

    #[inline]
    fn leased(&self, now: Duration) -> Option<CacheSnapshot> {
        let has_lease = self.options.uses_leases || self.options.identity.max_age.is_some();
        if has_lease { self.database.leased(&self.snapshot, now) } else { None }
    }

    /// Gets the current state when there is no valid read lease. Waits for the next lease if that is likely
    /// to be quicker, and otherwise asks the leader. `gap` is the time since the previous transaction began.
    fn snapshot_without_lease(&mut self, gap: Duration) -> Result<CacheSnapshot, Error> {
        if self.options.uses_leases {
            self.database.wait_for_lease(gap, self.lock.refusals.is_polling(now()));
        }
        let snapshot = match self.leased(now()) {
            Some(snapshot) => snapshot,
            None if self.options.identity.max_age == Some(MaxAge::Any) => self.any_snapshot()?,
            None => self.fresh_snapshot(self.options.timeout)?,
        };
        self.begun_at = now();
        Ok(snapshot)
    }

    /// Makes `snapshot` the state that the session reads, and returns its view.
    fn show(&mut self, snapshot: CacheSnapshot) -> TransactionView {
        let CacheSnapshot { version, generation, size, exists, .. } = snapshot;
        let is_same = version.digest == self.snapshot.version.digest && generation == self.view.generation;
        if !is_same || self.is_overtaken {
            self.view = TransactionView { serial: self.view.serial + 1, generation, size, exists, version };
            self.fetched.free();
        }
        self.open_view.begin(version);
        self.snapshot = snapshot;
        self.is_overtaken = false;
        self.view
    }

    /// Asks the leader for the current state, and applies the response to the cache.
    fn fresh_snapshot(&mut self, limit: Duration) -> Result<CacheSnapshot, Error> {
        let max_age = self.options.identity.max_age;
        let deadline = now() + limit;
        // Treat the maximum staleness as a read lease that the leader never recalls.
        let lease = max_age.map(|max_age| match max_age {
            MaxAge::Limit(age) => age,
            MaxAge::Any => ANY_AGE_REFRESH,
        });
        loop {
            let held = self.database.with_cache(Cache::snapshot);
            let operation = |is_stand_in| {
                let max_age_ms = if is_stand_in { max_age.map_or(0, MaxAge::milliseconds) } else { 0 };
                Operation::Version { held: held.version, max_age_ms }
            };
            let uses_leases = self.options.uses_leases && max_age.is_none();
            let wants = Wants {
                images_max: VERSION_IMAGES_MAX,
                first_pages: self.options.cache_pages > 0,
                lease: uses_leases && !self.lock.is_held() && self.database.begin_asking_for_lease(),
                ..Wants::default()
            };
            let answer =
                self.ask(TransactionStep::Begin, deadline.saturating_sub(now()), operation, wants, current);
            self.database.with_entry(|entry| {
                entry.leases.is_asking &= !wants.lease;
                entry.may_write = answer.as_ref().is_ok_and(|(current, _)| current.may_write);
            });
            let (current, sent) = answer?;
            let applied = self.database.change_cache(|cache| {
                let snapshot = match sent {
                    Some(_) => cache.apply(&held, &current)?,
                    None => cache.apply_unless_older(&held, &current)?,
                };
                // A fallback server does not report how stale its state already is. So its response starts a
                // lease only if any staleness is accepted.
                let sent = sent.or((max_age == Some(MaxAge::Any)).then(now));
                if let Some((lease, sent)) = lease.zip(sent) {
                    cache.take_lease(snapshot.version, lease, sent, now());
                }
                Some(snapshot)
            });
            let leased_channel = self.leased_channel.take();
            if let Some(sent) = sent.filter(|_| uses_leases) {
                let lease = leased_channel
                    .map(|channel| (channel, GrantedLease::of_version(&current, applied.is_some(), sent)));
                self.database.note_read(
                    applied.is_none_or(|applied| applied.stamp != held.stamp),
                    sent,
                    lease,
                );
            }
            if let Some(snapshot) = applied {
                return Ok(snapshot);
            }
            if now() >= deadline {
                return Err(self.error(BUSY_RECOVERY, "it was replaced again and again: try again"));
            }
        }
    }

    /// For `max_age=any`: returns the current state if a server responds quickly, and otherwise the cached
    /// state.
    fn any_snapshot(&mut self) -> Result<CacheSnapshot, Error> {
        if !self.database.with_cache(Cache::has_version) {
            return self.fresh_snapshot(self.options.timeout);
        }
        self.fresh_snapshot(self.options.timeout.min(ANY_AGE_REFRESH)).or_else(|_| {
            self.failures.end_outage();
            Ok(self.database.change_cache(|cache| {
                cache.take_lease(cache.snapshot().version, ANY_AGE_PAUSE, now(), now());
                cache.snapshot()
            }))
        })
    }

    /// Ends the transaction. Releases the write lock, unless the session [keeps it](PageSession::keep_lock).
    pub fn end(&mut self) {
        self.open_view.end();
        self.unlock();
        self.fetched.free();
        if self.ahead.is_some() {
            self.take_read_ahead(None);
        }
    }

    /// Sends a request that changes no data, and retries it until it is answered or `limit` has passed.
    ///
    /// `operation` builds the request, and its argument says whether the request goes to a fallback server
    /// instead of the leader. Returns the decoded response. If the leader has answered, also returns the time
    /// at which the request was sent.
    fn ask<T>(
        &mut self,
        stage: TransactionStep,
        limit: Duration,
        operation: impl Fn(bool) -> Operation,
        wants: Wants,
        decode: impl Fn(Response) -> Result<T, RoundTripError>,
    ) -> Result<(T, Option<Duration>), Error> {
        let database = self.database.clone();
        let limit = self.failures.limit_in_outage(stage, limit)?;
        let held = self.lock.held.take();
        let has_lease = held.as_ref().is_some_and(|held| held.has_lease);
        let held = held.filter(|held| !held.channel.socket.is_inherited());
        let mut locked = held.as_ref().map(|held| held.version);
        let mut call = PageCall::new(&database, held.map(|held| held.channel), limit);
        let outcome = loop {
            let request = |channel: &PageChannel| {
                database.request_for(self.token.as_ref(), operation(channel.fallback_until.is_some()), wants)
            };
            let answer =
                call.attempt(|channel, wait| channel.send_for(self.program, &request(channel), wait));
            if let (TransactionStep::Lock, Ok(Response::Version(current))) = (stage, &answer) {
                locked = (!current.is_lock_refused).then_some(current.version);
                self.lock.is_after_failover = current.is_after_failover;
            }
            if let Ok(Response::Version(VersionResponse { lease_us: 1.., .. })) = &answer {
                self.leased_channel = call.take_channel();
            }
            let error = match answer.and_then(&decode) {
                Ok(answer) => break Ok((answer, (!call.has_fallback()).then_some(call.sent))),
                Err(error) => error,
            };
            if error.says(FENCED) {
                break Err(self.error(BUSY_SNAPSHOT, self.fenced_reason()));
            }
            if let Some(error) = self.failures.final_error(stage, &error, call.has_searched) {
                break Err(error);
            }
            if let Err(error) = call.retry_after(error) {
                break Err(self.failures.give_up(stage, &error));
            }
        };
        // If the write lock was lost together with its channel, do not ask for it again here. The commit will
        // do that.
        self.lock.held = locked
            .and_then(|version| Some(HeldWriteLock { channel: call.take_channel()?, version, has_lease }));
        if has_lease && !self.lock.is_held() {
            self.database.end_lease();
        }
        if outcome.is_ok() {
            self.failures.end_outage();
        }
        outcome
    }

    fn error(&self, code: i32, message: impl std::fmt::Display) -> Error {
        self.failures.error(code, message)
    }
}

impl Drop for PageSession {
    fn drop(&mut self) {
        self.release_lock();
        self.database.close(self.options.linger.unwrap_or_default());
    }
}

fn current(response: Response) -> Result<VersionResponse, RoundTripError> {
    match response {
        Response::Version(current) if current.size > 0 => Ok(current),
        other => Err(RoundTripError::unexpected(&other)),
    }
}

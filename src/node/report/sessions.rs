//! Tracks what each client connection of a node is doing, so that operators can see it.
//!
//! The status table `dqlite_connections` lists every connection with its database, its program and its latest
//! request. The table `dqlite_blockers` lists the transactions that keep other writers waiting. Both are
//! computed from the list in [`Sessions`], where a *session* is the task that serves one connection.
//!
//! Tracking must not slow requests down. So each session has its own [`SessionActivity`], and what changes
//! with each request is stored there in atomic variables, which costs a few nanoseconds. The shared list is
//! locked only when a connection opens or closes, and when somebody reads the list.

use super::slow::printable;
use crate::config::DATABASE_NAME_MAX;
use crate::db::{
    BlockerReport, ClientName, RequestProgress, RunningRequest, WatchedClient, WriteTransaction,
};
use crate::memory_budget::{Account, MemoryPool};
use crate::net::stream::ShownCertificate;
use crate::wire::program::Program;
use bytes::Bytes;
use dqlite_protocol::lock_database::{RENEW, is_lock_database};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

/// The open sessions of a node, by session number. The numbers increase, and are never reused.
#[derive(Default)]
pub struct Sessions {
    open: Mutex<BTreeMap<u64, Arc<SessionActivity>>>,
    count: AtomicU64,
}

/// Current state of one session. Only that session writes to it, and any thread may read it.
pub struct SessionActivity {
    /// Address of the client, or an empty string for a Unix socket.
    pub address: String,
    /// Certificate of the client, if the connection is encrypted.
    pub certificate: Option<ShownCertificate>,
    /// Account to which the session's memory is charged.
    pub account: OnceLock<Arc<Account>>,
    /// Handle with which another task can close the session's connection.
    pub socket: OnceLock<Weak<dyn WatchedClient>>,
    /// Name and process id that the client has most recently sent.
    program: Mutex<Option<Program>>,
    /// Write transactions of the session's SQL connection and of its page connection, in this order. A
    /// session may have both.
    transactions: Mutex<[Weak<WriteTransaction>; 2]>,
    since: Instant,
    /// Name of the database that was opened last.
    database: Mutex<Bytes>,
    /// Progress of the current request on that database.
    progress: Mutex<Option<Arc<RequestProgress>>>,
    /// Whether that database is still open. It is closed when this node loses the leadership.
    has_database: AtomicBool,
    /// Whether the client has opened a database as a page client.
    uses_pages: AtomicBool,
    /// Whether the client has prepared the statement that only the holder of an application lock uses.
    renews_lock: AtomicBool,
    /// The subject of the last request CHANGES, with which a continuous backup fetches transactions.
    followed: Mutex<Followed>,
    requests: AtomicU64,
    /// Time of the last request, in milliseconds after `since`.
    last_request_ms: AtomicU64,
    is_busy: AtomicBool,
    is_in_transaction: AtomicBool,
    write_lock_ns: Arc<AtomicU64>,
}

/// The databases whose committed transactions a client streams.
#[derive(Clone, PartialEq, Eq)]
pub enum Followed {
    Nothing,
    Database(Bytes),
    AllDatabases,
}

/// Copy of a session's state at one moment.
#[derive(Debug, PartialEq, Eq)]
pub struct SessionState {
    /// Name of the open database, if there is one.
    pub database: Option<Bytes>,
    /// Whether the client is a page client.
    pub uses_pages: bool,
    /// Time since the client connected.
    pub connected: Duration,
    /// Number of requests so far.
    pub requests: u64,
    /// Time since the last request arrived; `None` before the first one.
    pub last_request: Option<Duration>,
    /// Whether the last request is still being executed or answered.
    pub is_busy: bool,
    /// Whether the client had an open transaction before the current request.
    pub is_in_transaction: bool,
    /// Total time for which the session's finished transactions have held the write lock.
    pub write_lock: Duration,
}

/// A transaction that keeps other writers waiting, together with its session.
pub struct SessionBlocker {
    /// Number of the session.
    pub number: u64,
    /// State of the session.
    pub activity: Arc<SessionActivity>,
    /// Handle with which an operator's request can end the transaction.
    pub transaction: Arc<WriteTransaction>,
    /// Id, database and age of the transaction.
    pub blocker: BlockerReport,
}

impl fmt::Display for SessionBlocker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let BlockerReport { id, database, blocking, .. } = &self.blocker;
        let database = printable(database);
        let client = self.activity.client();
        let seconds = blocking.as_secs();
        write!(f, "the transaction {id:016x} of {client}, which had blocked {database} for {seconds} s")
    }
}

/// A session's entry in [`Sessions`]. Dropping this value removes the session from the list.
pub struct SessionEntry {
    sessions: Arc<Sessions>,
    number: u64,
    activity: Arc<SessionActivity>,
}

impl std::ops::Deref for SessionEntry {
    type Target = SessionActivity;

    fn deref(&self) -> &SessionActivity {
        &self.activity
    }
}

impl Drop for SessionEntry {
    fn drop(&mut self) {
        self.sessions.open.lock().remove(&self.number);
        tracing::debug!(connection = self.number, client = %self.address, "a client has left");
    }
}

impl Sessions {
    /// Adds a session for a client with this address and certificate.
    pub fn begin(
        self: &Arc<Sessions>,
        address: String,
        certificate: Option<ShownCertificate>,
    ) -> SessionEntry {
        let activity = Arc::new(SessionActivity {
            address,
            certificate,
            account: OnceLock::new(),
            socket: OnceLock::new(),
            program: Mutex::default(),
            transactions: Mutex::default(),
            since: Instant::now(),
            database: Mutex::default(),
            progress: Mutex::default(),
            has_database: AtomicBool::new(false),
            uses_pages: AtomicBool::new(false),
            renews_lock: AtomicBool::new(false),
            followed: Mutex::new(Followed::Nothing),
            requests: AtomicU64::new(0),
            last_request_ms: AtomicU64::new(0),
            is_busy: AtomicBool::new(false),
            is_in_transaction: AtomicBool::new(false),
            write_lock_ns: Arc::default(),
        });
        let number = self.count.fetch_add(1, Ordering::Relaxed) + 1;
        self.open.lock().insert(number, activity.clone());
        tracing::debug!(connection = number, client = %activity.address, "a client has connected");
        SessionEntry { sessions: self.clone(), number, activity }
    }

    /// Returns the open sessions with their numbers, oldest first.
    pub fn all(&self) -> Vec<(u64, Arc<SessionActivity>)> {
        self.open.lock().iter().map(|(number, activity)| (*number, activity.clone())).collect()
    }

    /// Returns the address of the holder of each lock of `dqlite run`. The newest session counts, because the
    /// connection of a former holder stays open while its machine is frozen.
    pub fn lock_holders(&self) -> Vec<String> {
        let mut renewing = self.all();
        renewing.retain(|(_, session)| session.renews_lock.load(Ordering::Relaxed));
        let holders: BTreeMap<Bytes, &String> = renewing
            .iter()
            .filter_map(|(_, session)| Some((session.state().database?, &session.address)))
            .filter(|(database, _)| is_lock_database(database))
            .collect();
        holders.into_values().cloned().collect()
    }

    /// Returns the transactions that have kept other writers waiting for some time. Each database has at most
    /// one.
    pub fn blockers(&self) -> Vec<SessionBlocker> {
        let mut blockers = Vec::new();
        for (number, activity) in self.all() {
            let transactions = activity.transactions.lock().each_ref().map(Weak::upgrade);
            for transaction in transactions.into_iter().flatten() {
                let Some(blocker) = transaction.blocker() else { continue };
                blockers.push(SessionBlocker { number, activity: activity.clone(), transaction, blocker });
            }
        }
        blockers
    }
}

impl SessionActivity {
    /// Records that a request has arrived.
    pub fn begin_request(&self, now: Instant) {
        let ms = now.saturating_duration_since(self.since).as_millis();
        self.last_request_ms.store(ms.try_into().unwrap_or(u64::MAX), Ordering::Relaxed);
        self.requests.fetch_add(1, Ordering::Relaxed);
        self.is_busy.store(true, Ordering::Relaxed);
    }

    /// Records that the session has finished a request and waits for the next.
    pub fn wait_for_request(&self, has_database: bool, is_in_transaction: bool) {
        self.is_busy.store(false, Ordering::Relaxed);
        self.has_database.store(has_database, Ordering::Relaxed);
        self.is_in_transaction.store(is_in_transaction, Ordering::Relaxed);
    }

    /// Records that the client has prepared the statement `sql`.
    pub fn note_prepared(&self, sql: &[u8]) {
        if sql == RENEW.as_bytes() {
            self.renews_lock.store(true, Ordering::Relaxed);
        }
    }

    /// Records the program name and process id that the client has sent.
    pub fn set_program(&self, program: Program) {
        if self.program.lock().replace(program) != Some(program)
            && let Some(progress) = &*self.progress.lock()
        {
            progress.set_client(self.client(), &self.write_lock_ns);
        }
    }

    /// Returns the program name and process id that the client has most recently sent.
    pub fn program(&self) -> Option<Program> {
        *self.program.lock()
    }

    /// Returns the client's address, certificate and program, for naming the client in an event.
    pub fn client(&self) -> ClientName {
        let certificate = self.certificate.as_ref().map(|certificate| certificate.names.join(","));
        ClientName { address: self.address.clone(), certificate, program: self.program() }
    }

    /// Records that the client streams the transactions of `database`, or of all databases if it is `None`.
    pub fn follow(&self, database: Option<&[u8]>) {
        *self.followed.lock() = match database {
            Some(name) => {
                Followed::Database(Bytes::copy_from_slice(&name[..name.len().min(DATABASE_NAME_MAX)]))
            }
            None => Followed::AllDatabases,
        };
    }

    /// Returns the databases whose transactions the client streams.
    pub fn followed(&self) -> Followed {
        self.followed.lock().clone()
    }

    /// Returns how many bytes of the memory pool `pool` the session holds.
    pub fn memory(&self, pool: MemoryPool) -> u64 {
        self.account.get().map_or(0, |account| account.size(pool))
    }

    /// Records that the client has opened the database `name` for SQL.
    pub fn open_sql(
        &self,
        name: &Bytes,
        progress: &Arc<RequestProgress>,
        transaction: &Arc<WriteTransaction>,
    ) {
        self.transactions.lock()[0] = Arc::downgrade(transaction);
        self.open_database(name, progress);
    }

    fn open_database(&self, name: &Bytes, progress: &Arc<RequestProgress>) {
        progress.set_client(self.client(), &self.write_lock_ns);
        *self.progress.lock() = Some(progress.clone());
        // Copy the name, because a slice of the request would keep the whole request in memory.
        *self.database.lock() = Bytes::copy_from_slice(name);
        self.has_database.store(true, Ordering::Relaxed);
    }

    /// Records that the client has opened the database `name` as a page client.
    pub fn open_pages(
        &self,
        name: &Bytes,
        progress: &Arc<RequestProgress>,
        transaction: &Arc<WriteTransaction>,
    ) {
        self.transactions.lock()[1] = Arc::downgrade(transaction);
        self.uses_pages.store(true, Ordering::Relaxed);
        self.open_database(name, progress);
    }

    /// Returns the request that the session is executing on its database, if any.
    pub fn running(&self) -> Option<RunningRequest> {
        self.progress.lock().clone()?.running()
    }

    /// Returns a copy of the session's current state.
    pub fn state(&self) -> SessionState {
        let connected = self.since.elapsed();
        let requests = self.requests.load(Ordering::Relaxed);
        let last_request = Duration::from_millis(self.last_request_ms.load(Ordering::Relaxed));
        SessionState {
            database: self.has_database.load(Ordering::Relaxed).then(|| self.database.lock().clone()),
            uses_pages: self.uses_pages.load(Ordering::Relaxed),
            connected,
            requests,
            last_request: (requests > 0).then(|| connected.saturating_sub(last_request)),
            is_busy: self.is_busy.load(Ordering::Relaxed),
            is_in_transaction: self.is_in_transaction.load(Ordering::Relaxed),
            write_lock: Duration::from_nanos(self.write_lock_ns.load(Ordering::Relaxed)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_session_is_listed_until_it_ends() {
        let sessions = Arc::<Sessions>::default();
        let first = sessions.begin("a".into(), None);
        let second = sessions.begin("b".into(), None);
        assert_eq!(first.state().last_request, None);
        first.begin_request(Instant::now());
        let SessionState { requests, is_busy, last_request, .. } = first.state();
        assert!(requests == 1 && is_busy && last_request < Some(Duration::from_secs(60)));
        first.wait_for_request(false, true);
        assert!(!first.state().is_busy && first.state().is_in_transaction);
        drop(first);
        let left: Vec<_> =
            sessions.all().iter().map(|(n, activity)| (*n, activity.address.clone())).collect();
        assert_eq!(left, [(2, "b".to_owned())]);
        drop(second);
        assert!(sessions.all().is_empty());
    }
}

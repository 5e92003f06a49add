//! Caches the address of the leader and the list of servers for a client, and keeps both up to date.
//!
//! A search for the leader asks many servers, which is too expensive for every new connection. So
//! [`LeaderLocator`] remembers the last leader and connects to it directly. Concurrent calls share one
//! search, which starts only in these cases:
//!
//! * The remembered leader refuses the connection, stays silent, or no longer leads.
//! * The remembered leader reports a different [cluster id] (the random number that identifies a cluster), or
//!   its list of servers lacks a server that the client knows. Another cluster may then have taken over its
//!   address.
//! * The client needs a new connection, knows several servers, and has not heard the list of servers from the
//!   leader for two seconds. In that time, an operator may have run `dqlite recover` to make some of the
//!   servers continue as a cluster without the remembered leader. Nobody tells that leader, so only the other
//!   servers can reveal the change.
//!
//! A search can only ask the servers that the client knows, and the membership of a cluster changes. So the
//! list of servers must already be current at the moment when the leader fails. The client therefore fetches
//! the list on each new connection, and before a statement if the list is older than two seconds. While the
//! client is idle, a background task fetches the list every 30 s. The C API and the blocking client run their
//! async runtime only during calls, so for them this task does not run while they are idle.
//!
//! [cluster id]: ../../../docs/internals/glossary.md#cluster-id

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::{AbortHandle, spawn_blocking};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::cluster_choice::{MemberListing, check_cluster};
use super::search::{ANSWER_TIMEOUT, RespondingServer, Search, distinct, listing_of, table_of};
use super::server_list::store::ServerStore;
use crate::cluster_id::{ClusterId, Lineage};
use crate::config::SERVER_REFRESH_PERIOD_MS;
use crate::rules::silence::CHECK_AFTER;
use crate::transport::{Dialer, ServerConnection};
use crate::values::{Cause, RoundTripError, Row, Server, SqlError};
use crate::wire::failure::{self, Failure};
use crate::wire::request::Request;
use crate::wire::response::Response;

/// Target of this module's log lines. The targets of all our crates begin with `dqlite::`.
const LOG_TARGET: &str = "dqlite::client::leader::locator";

/// Age of the list of servers at which the client refreshes it before a statement. The refresh costs one
/// round trip.
const BUSY_REFRESH_PERIOD: Duration = Duration::from_secs(2);
/// Interval at which an idle client connects to refresh the list of servers.
const IDLE_REFRESH_PERIOD: Duration = Duration::from_millis(SERVER_REFRESH_PERIOD_MS);
/// Maximum age at which a connection from [`LeaderLocator::connect_ahead`] is still used instead of a new
/// one.
const SPARE_AGE_MAX: Duration = Duration::from_millis(500);
/// Maximum time by which a call may exceed its timeout in order to find out why it timed out.
const EXPLANATION_TIMEOUT: Duration = Duration::from_millis(200);

/// A client's knowledge of the servers and the leader of its cluster, shared by all its calls.
pub(crate) struct LeaderLocator {
    dialer: Dialer,
    /// Persistent storage for the list of servers. Without a store, the client starts no thread to load or
    /// save the list.
    store: Option<Arc<dyn ServerStore>>,
    /// Addresses that the application has named.
    pub(super) named: Vec<String>,
    known: Mutex<LocatorState>,
    /// Connection to the leader that [`LeaderLocator::connect_ahead`] has opened for the next call.
    spare: Mutex<Option<ServerConnection>>,
    /// Held during a search for the leader, so that concurrent callers cause only one search.
    search: tokio::sync::Mutex<()>,
    /// Whether the last search got responses from more than one cluster.
    is_contested: AtomicBool,
    /// Task that refreshes the list of servers while the client is idle.
    refresher: OnceLock<AbortHandle>,
}

#[derive(Default)]
struct LocatorState {
    leader: Option<Arc<str>>,
    /// Time at which a search last found the leader.
    found_at: Option<Instant>,
    /// Latest list of servers, or `None` until the store has been read or a leader has sent a list.
    servers: Option<Vec<Server>>,
    /// Time at which the list was last received or requested from the leader.
    updated: Option<Instant>,
    /// Current and former ids of the client's cluster. This is the first cluster that the client reached, or
    /// a cluster that was recovered from it.
    lineage: Option<Lineage>,
    /// Whether the cluster is new and about to get its id. The client then asks for the id before each
    /// statement.
    awaits_id: bool,
}

impl LocatorState {
    fn cluster(&self) -> Option<ClusterId> {
        self.lineage.as_ref().map(|lineage| lineage.id)
    }

    /// Adopts the cluster ids that a server has reported. Fails if they belong to a different cluster.
    fn adopt_cluster_ids(&mut self, address: &str, listing: &MemberListing) -> Result<(), RoundTripError> {
        listing
            .check(self.cluster())
            .map_err(|problem| RoundTripError::not_sent(format!("{address} {problem}")))?;
        self.awaits_id = listing.is_new;
        if listing.lineage.is_some() {
            self.lineage.clone_from(&listing.lineage);
        }
        Ok(())
    }

    /// Whether the cached leader could have been left out by a recovery of the cluster since its last list.
    /// Such a server keeps responding as before, so only a search that asks the other servers can tell.
    fn may_be_left_out(&self) -> bool {
        let has_others = self.servers.as_ref().is_some_and(|servers| servers.len() > 1);
        self.lineage.is_some() && has_others && self.is_older_than(BUSY_REFRESH_PERIOD)
    }

    fn is_older_than(&self, age: Duration) -> bool {
        self.updated.is_none_or(|updated| updated.elapsed() >= age)
    }
}

impl LeaderLocator {
    pub(crate) fn new(
        dialer: Dialer,
        store: Option<Arc<dyn ServerStore>>,
        named: Vec<String>,
        cluster: Option<ClusterId>,
    ) -> LeaderLocator {
        LeaderLocator {
            dialer,
            store,
            named: distinct(named),
            known: Mutex::new(LocatorState {
                lineage: cluster.map(Lineage::from),
                ..LocatorState::default()
            }),
            spare: Mutex::default(),
            search: tokio::sync::Mutex::default(),
            is_contested: false.into(),
            refresher: OnceLock::new(),
        }
    }

    /// Returns the address of the leader, if it is known.
    pub(crate) fn leader(&self) -> Option<Arc<str>> {
        self.known.lock().leader.clone()
    }

    /// Returns the id of the cluster, if it is known.
    pub(crate) fn cluster(&self) -> Option<ClusterId> {
        self.known.lock().cluster()
    }

    /// Adopts the cluster ids that a server has reported. Fails if they belong to a different cluster.
    pub(crate) fn adopt_cluster_ids(
        &self,
        address: &str,
        listing: &MemberListing,
    ) -> Result<(), RoundTripError> {
        self.known.lock().adopt_cluster_ids(address, listing)
    }

    /// Pins the client to a cluster. Fails if the client is already pinned to a different cluster.
    pub(crate) fn keep_to(&self, cluster: ClusterId) -> Result<(), Cause> {
        let mut known = self.known.lock();
        check_cluster(Some(cluster), Some(known.lineage.get_or_insert(cluster.into())))
            .map_err(|problem| Cause::OtherCluster(format!("the leader {problem}")))
    }

    /// Asks the client's other servers whether the server at `address` belongs to the client's cluster, so
    /// that the client may read from it. See [`Search::admit`].
    pub(super) async fn admit(
        &self,
        address: &str,
        listing: &MemberListing,
        deadline: Instant,
    ) -> Result<(), String> {
        let search = Search::among(&self.named, self.servers().await, false, self.cluster());
        let admission = Box::pin(search.admit(address, listing, &self.dialer, deadline, &self.is_contested));
        timeout_at(deadline, admission).await.map_err(|_| "may belong to another cluster")?
    }

    /// Forgets the cached leader if it has this address, so that the next connection starts with a search.
    pub(crate) fn forget_leader(&self, address: &str) {
        self.known.lock().leader.take_if(|leader| **leader == *address);
    }

    /// Connects to the leader. Searches for the leader if it is unknown or unreachable.
    pub(super) async fn connect(
        self: &Arc<Self>,
        deadline: Instant,
    ) -> Result<ServerConnection, RoundTripError> {
        let spare = self.spare.lock().take();
        if let Some(spare) = spare.filter(|spare| spare.used_at.elapsed() < SPARE_AGE_MAX) {
            return Ok(spare);
        }
        let connected = timeout_at(deadline, Box::pin(self.connect_or_search(deadline))).await;
        let connection = connected.map_err(|_| RoundTripError::NotSent(Cause::Timeout))??;
        self.refresher.get_or_init(|| tokio::spawn(refresh_while_idle(Arc::downgrade(self))).abort_handle());
        Ok(connection)
    }

    /// Connects to the leader, and keeps the connection for the next call. Returns the leader's address.
    pub(crate) async fn connect_ahead(self: &Arc<Self>, deadline: Instant) -> Result<String, RoundTripError> {
        let connection = self.connect(deadline).await?;
        Ok(self.spare.lock().insert(connection).address.to_string())
    }

    /// Aborts the task that refreshes the list of servers. That task may hold a reference that keeps the
    /// locator alive.
    pub(super) fn stop_refreshing(&self) {
        if let Some(task) = self.refresher.get() {
            task.abort();
        }
    }

    /// Sends one request to the server at `address`, on a new connection.
    pub(crate) async fn ask(&self, address: &str, request: &Request) -> Result<Response, RoundTripError> {
        self.dial(address).await?.call(request).await
    }

    /// Connects to the server with this address.
    pub(crate) async fn dial(&self, address: &str) -> Result<ServerConnection, RoundTripError> {
        let dialed = ServerConnection::dial(&self.dialer, address.into()).await;
        dialed.map_err(|error| not_connected(address, &error))
    }

    /// Waits at most `limit` until the host name in `address`, if it has one, has been resolved once.
    pub(crate) async fn await_name(&self, address: &str, limit: Duration) -> Result<(), RoundTripError> {
        self.dialer.await_name(address, limit).await.map_err(|error| not_connected(address, &error))
    }

    /// Returns whether a server other than the one at `address` leads the cluster. Runs a search unless a
    /// recent one has settled the question.
    pub(crate) async fn has_other_leader(&self, address: &str) -> bool {
        let _turn = self.search.lock().await;
        {
            let known = self.known.lock();
            // Many calls may be waiting for the same server. Reuse a recent result, so that they do not each
            // run a search.
            let is_confirmed = known.found_at.is_some_and(|at| at.elapsed() < CHECK_AFTER / 2);
            match &known.leader {
                Some(leader) if **leader != *address => return true,
                Some(_) if is_confirmed => return false,
                _ => {}
            }
        }
        let found = Box::pin(self.find_leader(Instant::now() + ANSWER_TIMEOUT)).await;
        found.is_ok_and(|connection| *connection.address != *address)
    }

    /// Refreshes the list of servers if it is old, using a connection that is about to send a statement.
    pub(crate) async fn refresh_servers(
        &self,
        connection: &mut ServerConnection,
    ) -> Result<(), RoundTripError> {
        {
            let mut known = self.known.lock();
            let is_replaced = || known.leader.as_ref().is_some_and(|leader| *leader != connection.address);
            let is_due = known.awaits_id || known.is_older_than(BUSY_REFRESH_PERIOD);
            if !is_due || is_replaced() {
                return Ok(());
            }
            // Update the time now, so that other connections do not also ask for the list.
            known.updated = Some(Instant::now());
        }
        let refreshing = async {
            match listing_of(connection).await {
                Ok(listing) => {
                    if let Err(error) = self.update(&connection.address, listing).await {
                        connection.give_up();
                        return Err(error);
                    }
                }
                Err(error) if error.is_unknown_format() => {}
                // Report the error to the caller, because it may say that the server has terminated the
                // connection's transaction.
                Err(error) => return Err(error.before_execution()),
            }
            Ok(())
        };
        Box::pin(refreshing).await
    }

    /// Determines why a statement that was sent at `sent` has no response at its deadline.
    ///
    /// This asks the server, on a second connection, what the statement is waiting for. The statement's own
    /// connection must still be open, or the server would already have stopped the statement.
    pub(crate) async fn explain_timeout(&self, address: &str, database: &str, sent: Instant) -> Cause {
        let asking = async { table_of(&mut self.dial(address).await?, "dqlite_statements").await };
        let Ok(Ok(rows)) = timeout(EXPLANATION_TIMEOUT, asking).await else { return Cause::Timeout };
        // The client does not know the server's id for its connection, so it identifies its statement by how
        // long the statement has been running.
        let distance = |row: &Row| {
            let running = Duration::from_millis(row.get("running_ms").ok()?);
            (row.get::<String>("database").ok()? == database).then(|| running.abs_diff(sent.elapsed()))
        };
        let own = rows.iter().filter_map(|row| Some((distance(row)?, row))).min_by_key(|(by, _)| *by);
        match own.and_then(|(_, row)| row.get::<String>("waits_for").ok()).as_deref() {
            Some("lane") => Cause::Locked,
            _ => Cause::Timeout,
        }
    }

    async fn connect_or_search(&self, deadline: Instant) -> Result<ServerConnection, RoundTripError> {
        let connected = tokio::select! {
            biased;
            connected = self.connect_to_known() => connected,
            () = self.leader_replaced() => None,
        };
        if let Some(connection) = connected {
            return Ok(connection);
        }
        let _turn = self.search.lock().await;
        // Another caller may have found the leader while this one waited for the lock.
        if let Some(connection) = self.connect_to_known().await {
            return Ok(connection);
        }
        let leader = self.leader();
        let mut unconfirmed = Unconfirmed { locator: self, address: leader.as_deref() };
        let connection = self.find_leader(deadline).await?;
        unconfirmed.address = None;
        Ok(connection)
    }

    /// Completes when the cluster has a different leader than the cached one. Runs concurrently with an
    /// attempt to connect to the cached leader, which may never respond.
    async fn leader_replaced(&self) {
        let Some(address) = self.leader() else { return std::future::pending().await };
        loop {
            sleep(CHECK_AFTER).await;
            if self.has_other_leader(&address).await {
                return;
            }
        }
    }

    /// Connects to the cached leader, provided that it still reports the known cluster id and servers.
    /// Otherwise a different cluster may have taken over its address, and only a search can tell.
    async fn connect_to_known(&self) -> Option<ServerConnection> {
        let address = self.leader()?;
        if self.known.lock().may_be_left_out() {
            return None;
        }
        let is_old = self.known.lock().is_older_than(IDLE_REFRESH_PERIOD / 2);
        let connecting = async {
            let dialed = timeout(ANSWER_TIMEOUT, ServerConnection::dial(&self.dialer, address.clone())).await;
            let mut connection = dialed.ok()?.ok()?;
            if is_old {
                timeout(ANSWER_TIMEOUT, confirm_leader(&mut connection)).await.ok()?.ok()?;
            }
            let listing = timeout(ANSWER_TIMEOUT, listing_of(&mut connection)).await.ok()?.ok()?;
            let known = self.known.lock();
            let is_unchanged = listing.is_unchanged(known.cluster(), known.servers.as_deref().unwrap_or(&[]));
            is_unchanged.then_some((connection, listing))
        };
        // The guard forgets the leader even if this future is dropped at the call's deadline. Otherwise an
        // unresponsive server would also use up the time of the next call.
        let mut unconfirmed = Unconfirmed { locator: self, address: Some(&address) };
        let (connection, listing) = connecting.await?;
        unconfirmed.address = None;
        self.update(&address, listing).await.ok()?;
        Some(connection)
    }

    async fn find_leader(&self, deadline: Instant) -> Result<ServerConnection, RoundTripError> {
        let servers = self.servers().await;
        let is_followed = self.known.lock().updated.is_some();
        let cluster = self.known.lock().cluster();
        let search = Search::among(&self.named, servers, is_followed, cluster);
        let RespondingServer { connection, listing } =
            search.run(&self.dialer, deadline, &self.is_contested).await?;
        {
            let mut known = self.known.lock();
            known.adopt_cluster_ids(&connection.address, &listing)?;
            known.leader = Some(connection.address.clone());
            known.found_at = Some(Instant::now());
        }
        self.update(&connection.address, listing).await?;
        Ok(connection)
    }

    /// Returns the latest list of servers from a leader, or else the list in the store.
    pub(super) async fn servers(&self) -> Vec<Server> {
        let known = self.known.lock().servers.clone();
        match (known, self.store.clone()) {
            (Some(servers), _) => servers,
            (None, None) => Vec::new(),
            (None, Some(store)) => {
                let loaded = spawn_blocking(move || store.load()).await.map_err(std::io::Error::other);
                let servers = loaded.and_then(|servers| servers).unwrap_or_else(|error| {
                    let text = "cannot read the list of nodes: using the given addresses";
                    tracing::warn!(target: LOG_TARGET, %error, "{text}");
                    Vec::new()
                });
                self.known.lock().servers.get_or_insert(servers).clone()
            }
        }
    }

    /// Adopts the leader's list of servers, and saves it to the store if it has changed. A failure of the
    /// store is only logged, because the saved list merely helps later searches.
    async fn update(&self, leader: &str, listing: MemberListing) -> Result<(), RoundTripError> {
        {
            let mut known = self.known.lock();
            known.adopt_cluster_ids(leader, &listing)?;
            known.updated = Some(Instant::now());
            if known.servers.as_ref() == Some(&listing.servers) || listing.servers.is_empty() {
                return Ok(());
            }
            known.servers = Some(listing.servers.clone());
        }
        let Some(store) = self.store.clone() else { return Ok(()) };
        if let Ok(Err(error)) = spawn_blocking(move || store.save(&listing.servers)).await {
            tracing::warn!(target: LOG_TARGET, %error, "cannot save the list of nodes");
        }
        Ok(())
    }
}

fn not_connected(address: &str, error: &std::io::Error) -> RoundTripError {
    RoundTripError::NotSent(Cause::not_connected(address, error))
}

async fn refresh_while_idle(locator: Weak<LeaderLocator>) {
    loop {
        sleep(IDLE_REFRESH_PERIOD).await;
        let Some(locator) = locator.upgrade() else { return };
        if locator.known.lock().is_older_than(IDLE_REFRESH_PERIOD / 2) {
            // Connecting fetches the list of servers. After a failure, the next call or the next iteration
            // searches for the leader.
            let _ = locator.connect_or_search(Instant::now() + ANSWER_TIMEOUT).await;
        }
    }
}

/// Guard that forgets the cached leader at `address` when it is dropped. Setting `address` to `None` disarms
/// it.
struct Unconfirmed<'a> {
    locator: &'a LeaderLocator,
    address: Option<&'a str>,
}

impl Drop for Unconfirmed<'_> {
    fn drop(&mut self) {
        if let Some(address) = self.address {
            self.locator.forget_leader(address);
        }
    }
}

/// Checks that a server is still the leader. A server that has lost its leadership still answers some
/// requests, with stale data.
pub(crate) async fn confirm_leader(connection: &mut ServerConnection) -> Result<(), RoundTripError> {
    match connection.call(&Request::Leader).await? {
        Response::Server { address, .. } if address == connection.address.as_bytes() => Ok(()),
        Response::Server { .. } => {
            let Failure { code, text } = failure::NOT_LEADER;
            Err(RoundTripError::Refused(SqlError::new(code, text.as_bytes())))
        }
        other => Err(RoundTripError::unexpected(&other)),
    }
}

//! Knowledge of a client about the servers of its cluster and their leader.
//!
//! The list of servers must be current at the moment when the leader fails. So the client asks for it on each
//! new connection, between its statements, and from a task while it is idle. That task needs a runtime that
//! runs between the calls, which a C client and a blocking client do not have.

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::{AbortHandle, spawn_blocking};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::census::{Listing, check_cluster};
use super::search::{ANSWER_TIMEOUT, Found, Search, distinct, listing_of, table_of};
use super::server_list::store::ServerStore;
use crate::cluster_id::{ClusterId, Lineage};
use crate::config::SERVER_REFRESH_PERIOD_MS;
use crate::rules::silence::CHECK_AFTER;
use crate::transport::{Dialer, ServerConnection};
use crate::values::{CallError, Cause, Row, Server, SqlError};
use crate::wire::failure::{self, Failure};
use crate::wire::request::Request;
use crate::wire::response::Response;

/// Name of this part in log lines. Those of all our crates begin with `dqlite::`.
const LOG_TARGET: &str = "dqlite::client::leader::locator";

/// Age of the list at which a client asks for it before a statement. This costs one round trip.
const BUSY_REFRESH_PERIOD: Duration = Duration::from_secs(2);
/// Age of the list at which an idle client connects to ask for it.
const IDLE_REFRESH_PERIOD: Duration = Duration::from_millis(SERVER_REFRESH_PERIOD_MS);
/// Age up to which a connection that was made ahead counts as new.
const SPARE_AGE_MAX: Duration = Duration::from_millis(500);
/// Longest time by which a call exceeds its limit to find out what it has waited for.
const EXPLANATION_TIMEOUT: Duration = Duration::from_millis(200);

/// Servers of a cluster, as far as the client knows them.
pub(crate) struct Locator {
    dialer: Dialer,
    /// Storage outside of this object. Without one, the client starts no thread to keep the list.
    store: Option<Arc<dyn ServerStore>>,
    /// Addresses that the application has named.
    pub(super) named: Vec<String>,
    known: Mutex<Known>,
    /// Connection to the leader that was made ahead for the next call.
    spare: Mutex<Option<ServerConnection>>,
    /// Held during a search, so that many callers cause only one.
    search: tokio::sync::Mutex<()>,
    /// Whether the last search has met two clusters.
    is_contested: AtomicBool,
    /// Task that refreshes the list of an idle client.
    refresher: OnceLock<AbortHandle>,
}

#[derive(Default)]
struct Known {
    leader: Option<Arc<str>>,
    /// Time at which a search has last found the leader.
    found_at: Option<Instant>,
    /// Servers of the last list, or `None` before the store was read.
    servers: Option<Vec<Server>>,
    /// Time of the last list from the leader.
    updated: Option<Instant>,
    /// Ids of the cluster that the client has met first, or of what recoveries have made of it.
    lineage: Option<Lineage>,
    /// Whether the cluster is about to get its id, for which the client asks before each statement.
    awaits_id: bool,
}

impl Known {
    fn cluster(&self) -> Option<ClusterId> {
        self.lineage.as_ref().map(|lineage| lineage.id)
    }

    /// Takes the ids that a server has told, unless they are those of another cluster.
    fn meet(&mut self, address: &str, listing: &Listing) -> Result<(), CallError> {
        listing
            .check(self.cluster())
            .map_err(|problem| CallError::not_sent(format!("{address} {problem}")))?;
        self.awaits_id = listing.is_new;
        if listing.lineage.is_some() {
            self.lineage.clone_from(&listing.lineage);
        }
        Ok(())
    }

    /// Whether a recovery may have left out the known leader since its last list. It would answer as before.
    fn may_be_left_out(&self) -> bool {
        let has_others = self.servers.as_ref().is_some_and(|servers| servers.len() > 1);
        self.lineage.is_some() && has_others && self.is_older_than(BUSY_REFRESH_PERIOD)
    }

    fn is_older_than(&self, age: Duration) -> bool {
        self.updated.is_none_or(|updated| updated.elapsed() >= age)
    }
}

impl Locator {
    pub(crate) fn new(
        dialer: Dialer,
        store: Option<Arc<dyn ServerStore>>,
        named: Vec<String>,
        cluster: Option<ClusterId>,
    ) -> Locator {
        Locator {
            dialer,
            store,
            named: distinct(named),
            known: Mutex::new(Known { lineage: cluster.map(Lineage::from), ..Known::default() }),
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

    /// Takes the ids that a server has told. Fails if they are those of another cluster.
    pub(crate) fn meet(&self, address: &str, listing: &Listing) -> Result<(), CallError> {
        self.known.lock().meet(address, listing)
    }

    /// Makes the client keep to a cluster. Fails if it keeps to another one already.
    pub(crate) fn keep_to(&self, cluster: ClusterId) -> Result<(), Cause> {
        let mut known = self.known.lock();
        check_cluster(Some(cluster), Some(known.lineage.get_or_insert(cluster.into())))
            .map_err(|problem| Cause::OtherCluster(format!("the leader {problem}")))
    }

    /// Checks by a census that the client may read the copy of a server: see [`Search::admit`].
    pub(super) async fn admit(
        &self,
        address: &str,
        listing: &Listing,
        deadline: Instant,
    ) -> Result<(), String> {
        let search = Search::among(&self.named, self.servers().await, false, self.cluster());
        let census = Box::pin(search.admit(address, listing, &self.dialer, deadline, &self.is_contested));
        timeout_at(deadline, census).await.map_err(|_| "may belong to another cluster")?
    }

    /// Forgets the leader if it has this address, so that the next connection begins with a search.
    pub(crate) fn forget_leader(&self, address: &str) {
        self.known.lock().leader.take_if(|leader| **leader == *address);
    }

    /// Connects to the leader. Searches for it if it is unknown or cannot be reached.
    pub(super) async fn connect(self: &Arc<Self>, deadline: Instant) -> Result<ServerConnection, CallError> {
        let spare = self.spare.lock().take();
        if let Some(spare) = spare.filter(|spare| spare.used_at.elapsed() < SPARE_AGE_MAX) {
            return Ok(spare);
        }
        let connected = timeout_at(deadline, Box::pin(self.connect_or_search(deadline))).await;
        let connection = connected.map_err(|_| CallError::NotSent(Cause::Timeout))??;
        self.refresher.get_or_init(|| tokio::spawn(refresh_while_idle(Arc::downgrade(self))).abort_handle());
        Ok(connection)
    }

    /// Connects to the leader for the next call. Returns its address.
    pub(crate) async fn connect_ahead(self: &Arc<Self>, deadline: Instant) -> Result<String, CallError> {
        let connection = self.connect(deadline).await?;
        Ok(self.spare.lock().insert(connection).address.to_string())
    }

    /// Ends the task that refreshes the list, which may be using the locator.
    pub(super) fn stop_refreshing(&self) {
        self.refresher.get().inspect(|task| task.abort());
    }

    /// Sends a request to the server with this address.
    pub(crate) async fn ask(&self, address: &str, request: &Request) -> Result<Response, CallError> {
        self.dial(address).await?.call(request).await
    }

    /// Connects to the server with this address.
    pub(crate) async fn dial(&self, address: &str) -> Result<ServerConnection, CallError> {
        let dialed = ServerConnection::dial(&self.dialer, address.into()).await;
        dialed.map_err(|error| not_connected(address, &error))
    }

    /// Waits for at most `limit` until the name in `address`, if there is one, was looked up once.
    pub(crate) async fn await_name(&self, address: &str, limit: Duration) -> Result<(), CallError> {
        self.dialer.await_name(address, limit).await.map_err(|error| not_connected(address, &error))
    }

    /// Whether the cluster has another leader than the server with this address.
    pub(crate) async fn has_other_leader(&self, address: &str) -> bool {
        let _turn = self.search.lock().await;
        {
            let known = self.known.lock();
            // Many calls may wait for one server.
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

    /// Asks for the list of servers if it is time, on a connection that is about to send a statement.
    pub(crate) async fn refresh_servers(&self, connection: &mut ServerConnection) -> Result<(), CallError> {
        {
            let mut known = self.known.lock();
            let is_replaced = || known.leader.as_ref().is_some_and(|leader| *leader != connection.address);
            let is_due = known.awaits_id || known.is_older_than(BUSY_REFRESH_PERIOD);
            if !is_due || is_replaced() {
                return Ok(());
            }
            // Other connections need not ask meanwhile.
            known.updated = Some(Instant::now());
        }
        let refreshing = async {
            match listing_of(connection).await {
                Ok(listing) => {
                    let updated = self.update(&connection.address, listing).await;
                    updated.inspect_err(|_| _ = connection.give_up())?;
                }
                Err(error) if error.is_unknown_format() => {}
                // This may be the news that the server has ended a transaction.
                Err(error) => return Err(error.before_execution()),
            }
            Ok(())
        };
        Box::pin(refreshing).await
    }

    /// Returns the cause for a statement that has no answer at its deadline, and was sent at `sent`. Asks the
    /// server what it waits for, so its connection must still be open.
    pub(crate) async fn explain_timeout(&self, address: &str, database: &str, sent: Instant) -> Cause {
        let asking = async { table_of(&mut self.dial(address).await?, "dqlite_statements").await };
        let Ok(Ok(rows)) = timeout(EXPLANATION_TIMEOUT, asking).await else { return Cause::Timeout };
        // A client does not know the number of its connection, and recognises its statement by the age.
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

    async fn connect_or_search(&self, deadline: Instant) -> Result<ServerConnection, CallError> {
        let connected = tokio::select! {
            biased;
            connected = self.connect_to_known() => connected,
            () = self.leader_replaced() => None,
        };
        if let Some(connection) = connected {
            return Ok(connection);
        }
        let _turn = self.search.lock().await;
        // Another caller may have found it meanwhile.
        if let Some(connection) = self.connect_to_known().await {
            return Ok(connection);
        }
        let leader = self.leader();
        let mut unconfirmed = Unconfirmed { locator: self, address: leader.as_deref() };
        let connection = self.find_leader(deadline).await?;
        unconfirmed.address = None;
        Ok(connection)
    }

    /// Waits until the cluster has another leader than the known one, which is silent meanwhile.
    async fn leader_replaced(&self) {
        let Some(address) = self.leader() else { return std::future::pending().await };
        loop {
            sleep(CHECK_AFTER).await;
            if self.has_other_leader(&address).await {
                return;
            }
        }
    }

    /// Connects to the known leader if it still has the known id and servers. Otherwise another cluster may
    /// have its address by now, which only a search finds out.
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
        // This also happens if the call ends first: a silent server must not use up the time of the next one.
        let mut unconfirmed = Unconfirmed { locator: self, address: Some(&address) };
        let (connection, listing) = connecting.await?;
        unconfirmed.address = None;
        self.update(&address, listing).await.ok()?;
        Some(connection)
    }

    async fn find_leader(&self, deadline: Instant) -> Result<ServerConnection, CallError> {
        let servers = self.servers().await;
        let is_followed = self.known.lock().updated.is_some();
        let cluster = self.known.lock().cluster();
        let search = Search::among(&self.named, servers, is_followed, cluster);
        let Found { connection, listing } = search.run(&self.dialer, deadline, &self.is_contested).await?;
        {
            let mut known = self.known.lock();
            known.meet(&connection.address, &listing)?;
            known.leader = Some(connection.address.clone());
            known.found_at = Some(Instant::now());
        }
        self.update(&connection.address, listing).await?;
        Ok(connection)
    }

    /// Returns the servers of the last list from a leader, or those of the store.
    pub(super) async fn servers(&self) -> Vec<Server> {
        let known = self.known.lock().servers.clone();
        match (known, self.store.clone()) {
            (Some(servers), _) => servers,
            (None, None) => Vec::new(),
            (None, Some(store)) => {
                let loaded = spawn_blocking(move || store.load()).await.map_err(std::io::Error::other);
                let servers = loaded.and_then(|servers| servers).unwrap_or_else(|error| {
                    let text = "cannot read the list of servers: using the given addresses";
                    tracing::warn!(target: LOG_TARGET, %error, "{text}");
                    Vec::new()
                });
                self.known.lock().servers.get_or_insert(servers).clone()
            }
        }
    }

    /// Takes the list of the leader, and saves it if it has changed. A failure of the store has no
    /// consequence: the list is a help for later searches.
    async fn update(&self, leader: &str, listing: Listing) -> Result<(), CallError> {
        {
            let mut known = self.known.lock();
            known.meet(leader, &listing)?;
            known.updated = Some(Instant::now());
            if known.servers.as_ref() == Some(&listing.servers) || listing.servers.is_empty() {
                return Ok(());
            }
            known.servers = Some(listing.servers.clone());
        }
        let Some(store) = self.store.clone() else { return Ok(()) };
        if let Ok(Err(error)) = spawn_blocking(move || store.save(&listing.servers)).await {
            tracing::warn!(target: LOG_TARGET, %error, "cannot save the list of servers");
        }
        Ok(())
    }
}

fn not_connected(address: &str, error: &std::io::Error) -> CallError {
    CallError::not_sent(format!("cannot connect to {address}: {error}"))
}

async fn refresh_while_idle(locator: Weak<Locator>) {
    loop {
        sleep(IDLE_REFRESH_PERIOD).await;
        let Some(locator) = locator.upgrade() else { return };
        if locator.known.lock().is_older_than(IDLE_REFRESH_PERIOD / 2) {
            // Each connection gets the list. After a failure, the next call or the next round searches.
            let _ = locator.connect_or_search(Instant::now() + ANSWER_TIMEOUT).await;
        }
    }
}

/// Guard that forgets the leader with this address when it is dropped.
struct Unconfirmed<'a> {
    locator: &'a Locator,
    address: Option<&'a str>,
}

impl Drop for Unconfirmed<'_> {
    fn drop(&mut self) {
        self.address.inspect(|address| self.locator.forget_leader(address));
    }
}

/// Checks that a server is still the leader. It answers some requests although it is not, with old data.
pub(crate) async fn confirm_leader(connection: &mut ServerConnection) -> Result<(), CallError> {
    match connection.call(&Request::Leader).await? {
        Response::Server { address, .. } if address == connection.address.as_bytes() => Ok(()),
        Response::Server { .. } => {
            let Failure { code, text } = failure::NOT_LEADER;
            Err(CallError::Refused(SqlError::new(code, text.as_bytes())))
        }
        other => Err(CallError::unexpected(&other)),
    }
}

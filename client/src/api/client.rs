//! Defines [`Client`], the entry point of the SQL client, and the builder that configures it.
//!
//! An application creates one client for each cluster, from the addresses of one or more servers. The client
//! owns the connection pool and remembers which server is the leader. Its clones and all [`Database`] handles
//! that it returns share this state, so the search for the leader is not repeated for each of them.

use std::sync::Arc;
use std::time::Duration;

use crate::cluster_id::ClusterId;
use crate::config::{CALL_TIMEOUT_MS, POOL_SIZE};
use crate::routing::server_list::store::ServerStore;
use crate::routing::{ConnectionPool, Database, LeaderLocator};
use crate::transport::Dialer;

/// Client of a dqlite cluster. It finds the leader, pools connections, and returns handles of databases.
///
/// Clones are cheap and share their connections. Each connection belongs to the async runtime that opened it.
///
/// ```no_run
/// use dqlite::{Client, params};
///
/// # async fn example(name: &str) -> Result<(), dqlite::Error> {
/// let client = Client::new(["10.0.0.1:9001", "10.0.0.2:9001"]);
/// let db = client.database("app");
/// db.execute("INSERT INTO visits(at, who) VALUES (datetime(), ?)", params![name]).await?;
/// # Ok(())
/// # }
/// ```
///
/// # Administration
/// The methods that change the cluster can fail in three ways:
///
/// * [`Sql`](crate::Error::Sql): the leader refused the change.
/// * [`NotCommitted`](crate::Error::NotCommitted): no leader responded within the timeout.
/// * [`Unknown`](crate::Error::Unknown): the leader lost its leadership while it was making the change. Call
///   [`Client::servers`] to see whether the change was made.
#[derive(Clone)]
pub struct Client {
    pub(super) pool: Arc<ConnectionPool>,
    pub(super) timeout: Duration,
    pub(super) lookup_timeout: Duration,
}

/// Configures and creates a [`Client`]. See [`Client::builder`].
pub struct ClientBuilder {
    addresses: Vec<String>,
    dialer: Dialer,
    store: Option<Arc<dyn ServerStore>>,
    timeout: Duration,
    pool_size: usize,
    setup: Option<String>,
    cluster: Option<ClusterId>,
}

impl Client {
    /// Creates a client with default settings for the cluster that these servers belong to.
    ///
    /// One address is enough if that server is reachable, because the client learns the other addresses from
    /// the cluster. The client does not connect until the first call needs a connection.
    pub fn new<A: Into<String>>(addresses: impl IntoIterator<Item = A>) -> Client {
        Client::builder(addresses).build()
    }

    /// Returns a builder for a client of the cluster that these servers belong to. All settings start with
    /// their default values.
    ///
    /// ```
    /// use std::time::Duration;
    ///
    /// let client = dqlite::Client::builder(["10.0.0.1:9001"]);
    /// let client = client.timeout(Duration::from_secs(5)).pool_size(4).build();
    /// ```
    pub fn builder<A: Into<String>>(addresses: impl IntoIterator<Item = A>) -> ClientBuilder {
        ClientBuilder {
            addresses: addresses.into_iter().map(Into::into).collect(),
            dialer: Dialer::tcp(),
            store: None,
            timeout: Duration::from_millis(CALL_TIMEOUT_MS),
            pool_size: POOL_SIZE,
            setup: None,
            cluster: None,
        }
    }

    /// Returns a clone of the client with a different timeout for each call. The clone shares the connections
    /// of the original.
    pub fn with_timeout(&self, timeout: Duration) -> Client {
        Client { timeout, ..self.clone() }
    }

    /// Returns a handle of the database with this name. This sends no request, and the database does not need
    /// to exist yet.
    pub fn database(&self, name: &str) -> Database {
        Database {
            pool: self.pool.clone(),
            name: name.into(),
            timeout: self.timeout,
            max_staleness_ms: None,
            dumps_without_tables: false,
        }
    }
}

impl ClientBuilder {
    /// Sets how the client connects to servers, for example with TLS. The default is [`Dialer::tcp`].
    pub fn dialer(mut self, dialer: Dialer) -> ClientBuilder {
        self.dialer = dialer;
        self
    }

    /// Sets where the client saves the list of servers that it learns from the cluster.
    ///
    /// Without a store, the list is kept only in memory. After a restart of the application, the client then
    /// knows only the addresses that were passed to the builder.
    ///
    /// ```
    /// use dqlite::{Client, YamlStore};
    ///
    /// let client = Client::builder(["10.0.0.1:9001"]).store(YamlStore::new("cluster.yaml")).build();
    /// ```
    pub fn store(mut self, store: impl ServerStore) -> ClientBuilder {
        self.store = Some(Arc::new(store));
        self
    }

    /// Sets the timeout of each call, which includes the search for the leader and all retries. The default
    /// is 20 seconds, which is enough for an election in every cluster.
    pub fn timeout(mut self, timeout: Duration) -> ClientBuilder {
        self.timeout = timeout;
        self
    }

    /// Sets the maximum number of pooled connections that are in use at the same time. Further calls wait for
    /// a free connection.
    ///
    /// The default is 16, and the minimum is 1. Connections from [`Database::connection`] do not count toward
    /// this limit.
    pub fn pool_size(mut self, connections: usize) -> ClientBuilder {
        self.pool_size = connections.max(1);
        self
    }

    /// Sets SQL text that every new connection executes first, for settings such as
    /// `PRAGMA foreign_keys = OFF`. Any rows that the text returns are discarded.
    pub fn setup(mut self, sql: &str) -> ClientBuilder {
        self.setup = Some(sql.to_owned());
        self
    }

    /// Pins the client to the cluster with this id. With `None`, the client stays with the first cluster that
    /// it reaches.
    #[doc(hidden)]
    pub fn cluster(mut self, cluster: Option<ClusterId>) -> ClientBuilder {
        self.cluster = cluster;
        self
    }

    /// Creates the client. It does not connect until the first call needs a connection.
    pub fn build(self) -> Client {
        let locator = LeaderLocator::new(self.dialer, self.store, self.addresses, self.cluster);
        let pool = ConnectionPool::new(locator, self.pool_size, self.setup);
        Client { pool: Arc::new(pool), timeout: self.timeout, lookup_timeout: self.timeout }
    }
}

#[cfg(test)]
#[path = "client_test.rs"]
mod tests;

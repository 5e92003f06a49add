//! Client of a cluster, and its settings.

use std::sync::Arc;
use std::time::Duration;

use crate::cluster_id::ClusterId;
use crate::config::{CALL_TIMEOUT_MS, POOL_SIZE};
use crate::routing::server_list::store::ServerStore;
use crate::routing::{Database, Locator, Pool};
use crate::transport::Dialer;

/// Client of a cluster.
///
/// Copies are cheap and share their connections, which belong to the async runtime that opened them.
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
/// The methods that change the cluster return [`Sql`](crate::Error::Sql) if the leader refuses the change,
/// and [`NotCommitted`](crate::Error::NotCommitted) if no leader responds within the time limit. They return
/// [`Unknown`](crate::Error::Unknown) if the leadership ends meanwhile: [`Client::servers`] then shows
/// whether the change was made.
#[derive(Clone)]
pub struct Client {
    pub(super) pool: Arc<Pool>,
    pub(super) timeout: Duration,
    pub(super) lookup_timeout: Duration,
}

/// Settings of a [`Client`].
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
    /// Returns a client for the cluster of these servers. One address is enough if that server is reachable:
    /// the client learns the others. Connects when the first call needs it.
    pub fn new<A: Into<String>>(addresses: impl IntoIterator<Item = A>) -> Client {
        Client::builder(addresses).build()
    }

    /// Returns the settings of a client, with their default values.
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

    /// Returns the same client with another time limit for each call.
    pub fn with_timeout(&self, timeout: Duration) -> Client {
        Client { timeout, ..self.clone() }
    }

    /// Returns a database of the cluster.
    pub fn database(&self, name: &str) -> Database {
        Database { pool: self.pool.clone(), name: name.into(), timeout: self.timeout, max_staleness_ms: None }
    }
}

impl ClientBuilder {
    /// Sets the method of connecting to servers. The default is [`Dialer::tcp`].
    pub fn dialer(mut self, dialer: Dialer) -> ClientBuilder {
        self.dialer = dialer;
        self
    }

    /// Sets the store for the list of servers. Without one, the client keeps the list in memory, and asks the
    /// given addresses first after a restart.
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

    /// Sets the time limit of each call, which includes the search for the leader and all retries. The
    /// default is 20 seconds, enough for an election in every cluster.
    pub fn timeout(mut self, timeout: Duration) -> ClientBuilder {
        self.timeout = timeout;
        self
    }

    /// Sets the largest number of connections that are used at a time, at least 1. Further calls wait. The
    /// default is 16. Those of [`Database::connection`] do not count.
    pub fn pool_size(mut self, connections: usize) -> ClientBuilder {
        self.pool_size = connections.max(1);
        self
    }

    /// Sets SQL text that each new connection executes first, for settings such as
    /// `PRAGMA foreign_keys = OFF`. Its rows are dropped.
    pub fn setup(mut self, sql: &str) -> ClientBuilder {
        self.setup = Some(sql.to_owned());
        self
    }

    /// Sets the cluster to which the client keeps, instead of the first one that it meets.
    #[doc(hidden)]
    pub fn cluster(mut self, cluster: Option<ClusterId>) -> ClientBuilder {
        self.cluster = cluster;
        self
    }

    /// Returns the client.
    pub fn build(self) -> Client {
        let locator = Locator::new(self.dialer, self.store, self.addresses, self.cluster);
        let pool = Pool::new(locator, self.pool_size, self.setup);
        Client { pool: Arc::new(pool), timeout: self.timeout, lookup_timeout: self.timeout }
    }
}

#[cfg(test)]
#[path = "client_test.rs"]
mod tests;

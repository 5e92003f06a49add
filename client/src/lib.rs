//! Client of a cluster. Finds the leader, sends SQL to it, and finds the next one if it changes. Runs on the
//! async runtime of the caller.
//!
//! ```text
//! Database, Transaction     calls, repetitions, what is known after an error
//! dedicated::Connection     the same for a user who keeps one connection, and for batches
//!   Pool                    connections, deadlines
//!     Locator             servers and leader
//!       Search, census      which server leads, and in which cluster
//!     Nodes               the node that reads its own copy, for handles with a read mode
//!     Connection            one request at a time, prepared statements
//!       Dialer              byte streams
//! ```
//!
//! Programs use it through the crate `dqlite`, which exports the part that is a public API. The rest changes
//! without notice.

#![forbid(unsafe_code)]

pub mod blocking;
mod changes;
mod cluster;
mod config;
mod connection;
mod database;
mod decode;
mod dedicated;
mod dial;
mod dump;
mod error;
pub mod leader;
pub mod link_file;
#[cfg(target_os = "linux")]
pub mod main_file;
mod migration;
mod nodes;
mod outcome;
pub mod page_copy;
#[cfg(target_os = "linux")]
pub mod pages;
mod params;
mod pool;
mod reads;
mod row;
pub mod server_list;
pub mod session;
pub mod sql;
mod step;
mod stream;
mod tls;
mod transaction;
mod types;
mod value;
mod waiting;
mod watch;

use std::sync::Arc;
use std::time::Duration;

use dqlite_protocol::{cluster_id, codec, host, net, sql_tokens, wire};

pub use changes::Changes;
pub use cluster::{Metadata, ServerView};
pub use database::{Database, Executed};
pub use dedicated::Connection;
pub use dial::{Dialer, Transport};
pub use dump::{Dump, DumpPiece};
pub use error::{Cause, Error, SqlError};
pub use migration::MigrationError;
pub use params::{NamedParams, Params};
pub use reads::ReadMode;
pub use row::Cell;
pub use row::{ColumnIndex, Row};
pub use server_list::store::{MemoryStore, ServerStore, YamlStore};
pub use stream::RowStream;
pub use transaction::Transaction;
#[cfg(feature = "serde_json")]
pub use types::json::Json;
pub use value::{ToValue, Value};
pub use waiting::WaitingStream;
pub use watch::Watch;

use crate::cluster_id::ClusterId;
use crate::config::{CALL_TIMEOUT_MS, POOL_SIZE};
pub use crate::wire::changes::{Change, Position};
pub use crate::wire::role::Role;
use leader::locator::Locator;
use pool::Pool;

/// Server of a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Server {
    /// Id of the server.
    pub id: u64,
    /// Address at which clients and other servers reach it.
    pub address: String,
    /// Role in the cluster.
    pub role: Role,
}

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
/// The methods that change the cluster return [`Error::Sql`] if the leader refuses the change, and
/// [`Error::NotCommitted`] if no leader responds within the time limit. They return [`Error::Unknown`] if the
/// leadership ends meanwhile: [`Client::servers`] then shows whether the change was made.
#[derive(Clone)]
pub struct Client {
    pool: Arc<Pool>,
    timeout: Duration,
    lookup_timeout: Duration,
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
        Database::new(self.pool.clone(), name, self.timeout)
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

    /// Sets the time limit of each call, which includes the search for the leader and all repetitions. The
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
#[path = "lib_test.rs"]
mod tests;

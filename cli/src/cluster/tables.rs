//! Reads the status tables of servers as typed rows.
//!
//! Each server describes its own state in read-only SQL tables, such as `dqlite_status` (one row about the
//! server) and `dqlite_connections` (one row for each client). A server answers requests for these tables by
//! itself, so they are available even while the cluster has no leader. C dqlite has no such tables.
//!
//! Each struct here has the columns of one table that the `dqlite` command uses, under the names of these
//! columns. `docs/reference/status.md` describes them. A column that is newer than the last release must be
//! an `Option`, because the nodes of that release do not send it.

use dqlite::{Client, Error};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// Maximum number of servers that are queried at the same time.
pub const ASKED_AT_ONCE: usize = 16;

/// A row of a status table.
pub trait TableRow: DeserializeOwned {
    /// SQL name of the table.
    const TABLE: &str;
}

/// The only row of `dqlite_status`. A client whose rights are limited to some databases gets NULL in most
/// columns, which is why even counters are optional.
#[derive(Default, Deserialize)]
#[cfg_attr(test, derive(Serialize))]
pub struct StatusRow {
    pub id: Unsigned,
    pub address: String,
    pub state: String,
    pub term: u64,
    pub last_index: u64,
    pub applied_index: u64,
    pub snapshot_index: u64,
    pub disk_full: Option<bool>,
    pub uptime_ms: u64,
    pub version: String,
    pub belief: Option<String>,
    pub asked: Option<String>,
    pub answers: Option<String>,
    pub heard: Option<String>,
    pub waits_for: Option<String>,
    pub extensions: Option<String>,
    pub cluster_id: Option<String>,
    pub cluster_id_state: Option<String>,
    pub not_ready: Option<String>,
    pub lost_commits: Option<String>,
    pub unusable_file: Option<String>,
    pub rights_digest: Option<String>,
    pub allow_digest: Option<String>,
    pub rights_problem: Option<String>,
    pub rights_warning: Option<String>,
    pub heap_size: Option<u64>,
    pub heap_limit: Option<u64>,
    pub buffers_size: Option<u64>,
    pub buffers_limit: Option<u64>,
    pub memory_evictions: Option<u64>,
    pub memory_shortage: Option<String>,
    pub last_damage: Option<String>,
    pub unreplaced_files: Option<u64>,
    pub amnesia: Option<bool>,
    pub build: Option<String>,
    pub loading: Option<String>,
    pub loading_size: Option<u64>,
    pub loading_total: Option<u64>,
}

impl TableRow for StatusRow {
    const TABLE: &str = "dqlite_status";
}

impl StatusRow {
    /// Fetches the row of the server at `address`. Fails like [`read`].
    pub async fn read(client: &Client, address: &str) -> Result<StatusRow, Error> {
        read(client, address).await?.pop().ok_or(Error::NoRows)
    }

    /// Returns whether the server says that its disk is full.
    pub fn has_full_disk(&self) -> bool {
        self.disk_full == Some(true)
    }
}

/// A member of the cluster. Only the leader knows a member's lag and transfer.
#[derive(Default, Deserialize)]
#[cfg_attr(test, derive(Serialize))]
pub struct ServerRow {
    pub id: Unsigned,
    pub address: String,
    pub role: String,
    pub lag: Option<u64>,
    pub lag_ms: Option<u64>,
    pub library: Option<String>,
    pub failure_domain: Option<Unsigned>,
    pub transfer: Option<String>,
    pub transfer_size: Option<u64>,
    pub transfer_total: Option<u64>,
}

impl TableRow for ServerRow {
    const TABLE: &str = "dqlite_servers";
}

/// An open connection of a client.
#[derive(Default, Deserialize)]
#[cfg_attr(test, derive(Serialize))]
pub struct ConnectionRow {
    /// Empty for a Unix socket.
    pub address: String,
    pub database: Option<String>,
    pub request_ms: Option<u64>,
    pub certificate: Option<String>,
    pub heap_size: u64,
    pub buffers_size: u64,
    pub follows: Option<String>,
    pub follows_all: bool,
}

impl TableRow for ConnectionRow {
    const TABLE: &str = "dqlite_connections";
}

/// A database, which may be the internal database of a lock.
#[derive(Default, Deserialize)]
#[cfg_attr(test, derive(Serialize))]
pub struct DatabaseRow {
    pub name: String,
    pub size: u64,
    pub damaged_page: Option<u64>,
    pub backup_age_ms: Option<u64>,
    pub size_limit: Option<u64>,
}

impl TableRow for DatabaseRow {
    const TABLE: &str = "dqlite_databases";
}

/// The continuous backup of one database in one location.
#[derive(Deserialize)]
pub struct BackupRow {
    pub database: String,
    pub location: String,
    pub age_ms: u64,
}

impl TableRow for BackupRow {
    const TABLE: &str = "dqlite_backups";
}

/// The checksum that a database had during a range of log indexes, with both ends included.
#[derive(Deserialize)]
pub struct DigestRow {
    pub database: String,
    pub first_index: u64,
    pub last_index: u64,
    /// 16 hexadecimal digits.
    pub digest: String,
}

impl TableRow for DigestRow {
    const TABLE: &str = "dqlite_digests";
}

/// A recent event of a server.
#[derive(Deserialize)]
pub struct EventRow {
    /// Serial number. Event 1 is the start of the server.
    pub number: u64,
    /// Time by the server's clock, in the format of RFC 3339.
    pub time: String,
}

impl TableRow for EventRow {
    const TABLE: &str = "dqlite_events";
}

/// A number that uses all 64 bits, such as a server id. SQLite has only signed integers, so a server sends
/// the large values as negative numbers.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
#[serde(from = "i64")]
pub struct Unsigned(pub u64);

impl From<i64> for Unsigned {
    fn from(number: i64) -> Unsigned {
        Unsigned(number.cast_unsigned())
    }
}

/// Fetches a table from the server at `address`. Fails with [`Error::Sql`] if that server runs C dqlite.
pub async fn read<R: TableRow>(client: &Client, address: &str) -> Result<Vec<R>, Error> {
    client.status_of(address, R::TABLE).await?.iter().map(dqlite::Row::to).collect()
}

/// Returns whether the server at `address` responds, and has no status tables.
pub async fn runs_c_dqlite(client: &Client, address: &str) -> bool {
    matches!(StatusRow::read(client, address).await, Err(Error::Sql(_)))
}

/// Runs `ask` for several servers in parallel, and returns the results in the order of `addresses`.
pub async fn ask_each<T, F>(
    client: &Client,
    addresses: &[String],
    ask: impl Fn(Client, String) -> F,
) -> Vec<T>
where
    T: Send + 'static,
    F: Future<Output = T> + Send + 'static,
{
    let mut results = Vec::new();
    for some in addresses.chunks(ASKED_AT_ONCE) {
        let tasks: Vec<_> =
            some.iter().map(|address| tokio::spawn(ask(client.clone(), address.clone()))).collect();
        for task in tasks {
            results.push(task.await.expect("nothing cancels the task"));
        }
    }
    results
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A misspelt optional field would always be `None`. Another test compares the manual with a real node.
    fn assert_documented<R: TableRow + Default + Serialize>() {
        let page = include_str!("../../../docs/reference/status.md");
        let section = page.split("\n## ").find(|section| section.starts_with(R::TABLE)).unwrap();
        let columns: String = section.lines().filter_map(|row| row.split('|').nth(1)).collect();
        for field in serde_json::to_value(R::default()).unwrap().as_object().unwrap().keys() {
            assert!(columns.contains(&format!("`{field}`")), "{} has no column {field}", R::TABLE);
        }
    }

    #[test]
    fn each_field_is_a_documented_column() {
        assert_documented::<StatusRow>();
        assert_documented::<ServerRow>();
        assert_documented::<ConnectionRow>();
        assert_documented::<DatabaseRow>();
    }
}

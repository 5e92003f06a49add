//! Implements `dqlite database list`, and lets other commands find out which databases a cluster has.
//!
//! Each server reports its databases and their sizes in a virtual table, `dqlite_databases`. A query of that
//! table returns the server's local state immediately, even if that state is stale. A newly elected leader
//! may not have applied its whole Raft log yet, so its table could lack a database whose creation is
//! committed.
//!
//! This module therefore uses an ordinary SQL query as a barrier, because a new leader answers such a query
//! only after it has applied its log:
//!
//! 1. It asks the cluster which server is the leader.
//! 2. It sends the ordinary query, and waits for the reply. The client library routes that query to whichever
//!    server leads at that moment.
//! 3. It asks again which server is the leader. If the leader has changed, the query may have gone to the new
//!    leader, and then proves nothing about the server from step 1. In that case the module starts again.
//! 4. It reads `dqlite_databases` from the leader.

use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, bail};
use dqlite::tooling::lock_database::is_lock_database;
use dqlite::{Cause, Client, Error, params};
use serde::Serialize;

use crate::cluster::arguments::{ClusterArguments, explained_read, runtime};
use crate::cluster::tables::{self, DatabaseRow, StatusRow};
use crate::output::progress::megabytes;
use crate::output::table::aligned;
use crate::output::{print_json, printable};
use crate::restore::content_of;

/// Name of the database that is queried to make the leader apply its log. The database need not exist, and a
/// read does not create it.
const BARRIER_NAME: &str = "dqlite database list";
/// Number of retries if the leader changes, or the connection to it fails, while the list is being read.
const FAILOVER_RETRIES: usize = 3;
/// Maximum time to wait for a new leader to apply its next entry. [`APPLY_CHECK_PERIOD`] is the polling
/// interval.
const APPLY_TIMEOUT: Duration = Duration::from_secs(60);
const APPLY_CHECK_PERIOD: Duration = Duration::from_millis(20);

/// Lists the databases of a cluster with their sizes
///
/// A database is listed from its first commit until it is dropped. The size includes free pages, such as
/// those that deleted rows leave behind. The list comes from the leader, and the command fails if the leader
/// runs C dqlite.
///
/// Example: dqlite database list -s 10.0.0.1:9001
#[derive(clap::Args)]
pub struct DatabaseListArguments {
    #[command(flatten)]
    pub(super) cluster: ClusterArguments,
    /// Print the result as JSON
    #[arg(long)]
    pub(super) json: bool,
}

/// One database in the leader's list.
#[derive(Serialize)]
pub struct ListedDatabase {
    pub name: String,
    /// Current size in bytes, including free pages.
    pub(super) size: u64,
    /// Maximum size in bytes, if the database has a size limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) size_limit: Option<u64>,
}

/// The output of `database list --json`.
#[derive(Serialize)]
struct DatabaseListOutput {
    databases: Vec<ListedDatabase>,
}

impl DatabaseListArguments {
    pub(super) fn run(&self) -> Result<()> {
        let client = self.cluster.client()?;
        let databases = runtime()?.block_on(databases(&client)).map_err(|error| match error {
            Error::Sql(refusal) => {
                anyhow!(
                    "the leader does not list its databases, probably because it runs C dqlite: {}",
                    refusal.message
                )
            }
            error => explained_read(error),
        })?;
        if self.json {
            print_json(&DatabaseListOutput { databases });
            return Ok(());
        }
        let has_limits = databases.iter().any(|database| database.size_limit.is_some());
        let row = |database: &ListedDatabase| {
            [
                shown(&database.name),
                size_text(database.size),
                database.size_limit.map_or("-".into(), size_text),
            ]
        };
        let rows = [["NAME", "SIZE", "LIMIT"].map(String::from)].into_iter().chain(databases.iter().map(row));
        print!("{}", aligned(rows.map(|row| row[..2 + usize::from(has_limits)].to_vec())));
        Ok(())
    }
}

/// Returns the leader's databases, sorted by name. The internal databases that hold the locks of
/// `dqlite run --lock` are left out.
///
/// Fails with [`Error::Sql`] if the leader has no table `dqlite_databases`, as with C dqlite.
pub async fn databases(client: &Client) -> Result<Vec<ListedDatabase>, Error> {
    let mut rows = confirmed_table(client).await;
    for _ in 0..FAILOVER_RETRIES {
        if matches!(rows, Err(Error::NotCommitted(Cause::Connection(_)))) {
            rows = confirmed_table(client).await;
        }
    }
    let mut databases = Vec::new();
    for DatabaseRow { name, size, size_limit, .. } in rows? {
        databases.push(ListedDatabase { name, size, size_limit });
    }
    databases.retain(|database| !is_lock_database(&database.name));
    databases.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(databases)
}

/// Reads the table `dqlite_databases` from the leader, after making sure that the leader has applied its log.
async fn confirmed_table(client: &Client) -> Result<Vec<DatabaseRow>, Error> {
    let leader = client.leader().await?.address;
    // A new leader serves its status tables at once, but answers an ordinary query only when it has applied
    // its log. So this query acts as a barrier.
    match client.database(BARRIER_NAME).query("SELECT 1 FROM sqlite_master", params![]).await {
        Ok(_) => {}
        Err(error @ Error::NotCommitted(Cause::NoLeader(_) | Cause::Timeout)) => return Err(error),
        // The client may lack the right to run that query. Such a client still gets the list, after polling
        // the leader's status instead.
        Err(_) => wait_until_applied(client).await?,
    }
    if client.leader().await?.address != leader {
        return Err(Error::NotCommitted(Cause::Connection("the leader has changed".into())));
    }
    tables::read(client, &leader).await
}

/// Polls the leader until it has applied all entries that were in its log when it first reported itself as
/// leader. Every client may read the columns of `dqlite_status` that this needs.
async fn wait_until_applied(client: &Client) -> Result<(), Error> {
    let mut goal = u64::MAX;
    let mut highest = 0;
    let mut advanced_at = Instant::now();
    while advanced_at.elapsed() < APPLY_TIMEOUT {
        let status = StatusRow::read(client, &client.leader().await?.address).await?;
        // The status may have been computed before the server won its election. Only a leader's `last_index`
        // is sure to cover all committed entries.
        if status.state == "leader" {
            goal = goal.min(status.last_index);
        }
        if status.applied_index >= goal {
            return Ok(());
        }
        if status.applied_index > highest {
            highest = status.applied_index;
            advanced_at = Instant::now();
        }
        tokio::time::sleep(APPLY_CHECK_PERIOD).await;
    }
    Err(Error::NotCommitted(Cause::Timeout))
}

/// Fails unless the database exists. Returns a description of its content, such as "3 tables and 1 view", or
/// `None` if the database has neither tables nor views.
///
/// A query cannot tell an empty database from a missing one, so in that case the leader's list decides. If
/// the leader cannot list databases, an empty database is an error too.
pub async fn demand_existing(
    cluster: &ClusterArguments,
    client: &Client,
    name: &str,
) -> Result<Option<String>> {
    let content = content_of(&client.database(name)).await?;
    if content.is_some() {
        return Ok(content);
    }
    let databases = match databases(client).await {
        Ok(databases) => databases,
        Err(Error::Sql(_)) => bail!("{} does not exist, or has no tables", shown(name)),
        Err(error) => return Err(explained_read(error)),
    };
    if databases.iter().any(|database| database.name == name) {
        return Ok(None);
    }
    let command = cluster.command("database list", "");
    Err(anyhow!("there is no database {}. To list all: {command}", shown(name)))
}

/// Formats a database name for the terminal. The name is quoted and escaped if it is empty, or contains
/// whitespace, a double quote, a backslash or an unprintable character.
pub fn shown(name: &str) -> String {
    let is_plain = !name.is_empty() && !name.contains(|c: char| c.is_whitespace() || c == '"' || c == '\\');
    if is_plain && printable(name) == name { name.into() } else { format!("{name:?}") }
}

/// Formats a size in kB or MB.
pub fn size_text(bytes: u64) -> String {
    if bytes < 1_000_000 { format!("{} kB", bytes / 1000) } else { format!("{} MB", megabytes(bytes)) }
}

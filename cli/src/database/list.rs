//! `dqlite database list`, and the question whether a database exists.

use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use dqlite::tooling::lock_database::is_lock_database;
use dqlite::{Cause, Client, Error, Row, params};
use serde::Serialize;

use crate::cluster::arguments::{ClusterArguments, explained_read, runtime};
use crate::import::restore::content_of;
use crate::output::progress::megabytes;
use crate::output::table::aligned;
use crate::output::{print_json, printable};

/// Name of the database that is read before the list. A read creates nothing.
const BARRIER_NAME: &str = "dqlite database list";
/// Number of times that the list is asked for again if the leader is lost meanwhile.
const FAILOVER_RETRIES: usize = 3;
/// Longest wait for a leader that applies its log, and the time between two looks at it.
const APPLY_TIMEOUT: Duration = Duration::from_secs(60);
const APPLY_CHECK_PERIOD: Duration = Duration::from_millis(20);

/// Lists the databases with their sizes
///
/// A database is listed from its first commit until it is dropped. Its size includes free pages. The list is
/// that of the leader, which must not run C dqlite.
#[derive(clap::Args)]
pub struct Arguments {
    #[command(flatten)]
    cluster: ClusterArguments,
    /// Print one JSON object
    #[arg(long)]
    pub(super) json: bool,
}

/// Database in the list.
#[derive(Serialize)]
pub struct Listed {
    pub name: String,
    /// Size in bytes.
    pub(super) size: u64,
    /// Size to which it may grow, in bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) size_limit: Option<u64>,
}

#[derive(Serialize)]
struct List {
    databases: Vec<Listed>,
}

impl Arguments {
    pub(super) fn run(&self) -> Result<()> {
        let client = self.cluster.client()?;
        let databases = runtime()?.block_on(databases(&client)).map_err(|error| match error {
            Error::Sql(refusal) => {
                anyhow!("the leader gives no list of databases, as with C dqlite: {}", refusal.message)
            }
            error => explained_read(error),
        })?;
        if self.json {
            print_json(&List { databases });
            return Ok(());
        }
        let has_limits = databases.iter().any(|database| database.size_limit.is_some());
        let row = |database: &Listed| {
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

/// Returns the databases of the leader in the order of their names.
pub async fn databases(client: &Client) -> Result<Vec<Listed>, Error> {
    let mut rows = confirmed_table(client).await;
    for _ in 0..FAILOVER_RETRIES {
        if matches!(rows, Err(Error::NotCommitted(Cause::Connection(_)))) {
            rows = confirmed_table(client).await;
        }
    }
    let mut databases = Vec::new();
    for row in rows? {
        databases.push(Listed {
            name: row.get("name")?,
            size: row.get("size")?,
            size_limit: row.get("size_limit").ok(),
        });
    }
    databases.retain(|database| !is_lock_database(&database.name));
    databases.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(databases)
}

/// Reads the table of databases from a leader that has applied its log.
async fn confirmed_table(client: &Client) -> Result<Vec<Row>, Error> {
    let leader = client.leader().await?.address;
    // A new leader shows its status at once, but answers a query only when it has applied its log.
    match client.database(BARRIER_NAME).query("SELECT 1 FROM sqlite_master", params![]).await {
        Ok(_) => {}
        Err(error @ Error::NotCommitted(Cause::NoLeader(_) | Cause::Timeout)) => return Err(error),
        // A client without the right to that query still gets the list.
        Err(_) => tokio::time::timeout(APPLY_TIMEOUT, wait_until_applied(client))
            .await
            .unwrap_or(Err(Error::NotCommitted(Cause::Timeout)))?,
    }
    if client.leader().await?.address != leader {
        return Err(Error::NotCommitted(Cause::Connection("the leader has changed".into())));
    }
    client.status_of(&leader, "dqlite_databases").await
}

/// Waits until the leader has applied the log that it has now. Every client may read these columns.
async fn wait_until_applied(client: &Client) -> Result<(), Error> {
    let mut goal = u64::MAX;
    loop {
        for status in client.status_of(&client.leader().await?.address, "dqlite_status").await? {
            // The table may be older than the election.
            if status.get::<String>("state")? == "leader" {
                goal = goal.min(status.get("last_index")?);
            }
            if status.get::<u64>("applied_index")? >= goal {
                return Ok(());
            }
        }
        tokio::time::sleep(APPLY_CHECK_PERIOD).await;
    }
}

/// Fails unless a database exists. Returns words for its tables and views, if it has any.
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

/// Returns a name for a terminal. It has quotes if its beginning and end could be mistaken.
pub fn shown(name: &str) -> String {
    let is_plain = !name.is_empty() && !name.contains(|c: char| c.is_whitespace() || c == '"' || c == '\\');
    if is_plain && printable(name) == name { name.into() } else { format!("{name:?}") }
}

/// Returns a size for people.
pub fn size_text(bytes: u64) -> String {
    if bytes < 1_000_000 { format!("{} kB", bytes / 1000) } else { format!("{} MB", megabytes(bytes)) }
}

//! `dqlite database reset` and `drop`: each removes all content of a database with one commit.

use std::path::Path;

use anyhow::{Context, Result, anyhow, bail};
use dqlite::tooling::lock_database::lock_database_of;
use dqlite::tooling::page_copy::PAGE_SIZE;
use dqlite::tooling::rights::Right;
use dqlite::{Batch, Client, Database, Error, params};
use serde::Serialize;

use super::list::{databases, demand_existing, shown};
use crate::backup::partial::Partial;
use crate::cluster::arguments::{ClusterArguments, explained, needing, runtime};
use crate::cluster::locks::{IS_SILENT, rows_of};

use crate::import::restore::{Destination, Existing, content_of};
use crate::import::source::Source;
use crate::import::{Way, may_have_c_server};
use crate::output::consent::{self, Consent};
use crate::output::print_json;
use crate::quoting;

/// Arguments of both commands.
#[derive(clap::Args)]
pub struct RemovalArguments {
    #[command(flatten)]
    cluster: ClusterArguments,
    /// Name of the database
    database: String,
    /// Answer the question with yes
    #[arg(long)]
    yes: bool,
    /// Print one JSON object
    #[arg(long)]
    pub(super) json: bool,
}

/// Empties a database, which stays in the list
///
/// One commit removes all tables and views, and sets user_version and application_id to 0. The text encoding
/// stays. Programs that have the database open find it empty in their next transaction.
#[derive(clap::Args)]
pub struct ResetArguments {
    #[command(flatten)]
    pub(super) common: RemovalArguments,
}

/// Deletes a database on all servers
///
/// Stop its programs first: they find it empty in their next transaction, and a write creates it again.
#[derive(clap::Args)]
pub struct DropArguments {
    #[command(flatten)]
    pub(super) common: RemovalArguments,
    /// Go on although a server may run C dqlite. Releases before 1.18.5 fail after a deletion
    #[arg(long)]
    force: bool,
}

/// Result of both commands.
#[derive(Serialize)]
struct Removed<'a> {
    result: &'static str,
    database: &'a str,
}

impl RemovalArguments {
    /// Returns words for the tables and views of the database. Fails if it does not exist.
    async fn content(&self, client: &Client) -> Result<Option<String>> {
        let content = demand_existing(&self.cluster, client, &self.database).await;
        content.map_err(|problem| needing(Right::ReadWrite, problem))
    }

    /// Fails unless the operator agrees that the database meets this fate.
    fn ask(&self, fate: &str, content: Option<String>) -> Result<()> {
        let content = content.unwrap_or("no tables".into());
        let question = format!("{} has {content}, and will be {fate}.", shown(&self.database));
        consent::demand(&Consent { yes: self.yes, json: self.json }, &question)
    }

    fn print(&self, fate: &str) {
        if self.json {
            print_json(&Removed { result: "done", database: &self.database });
        } else {
            println!("{} was {fate}", shown(&self.database));
        }
    }
}

impl ResetArguments {
    /// Restores an empty file. Unlike dropping each table, that needs no module of the database's program,
    /// and frees the memory of the servers.
    pub(super) fn run(&self) -> Result<()> {
        let RemovalArguments { cluster, database, .. } = &self.common;
        let client = cluster.client()?;
        let runtime = runtime()?;
        let content = runtime.block_on(self.common.content(&client))?;
        self.common.ask("emptied", content)?;
        // Connections that are open could not read another encoding.
        let db = client.database(database);
        let encoding: String =
            runtime.block_on(db.query_one("PRAGMA encoding", params![])).or_else(|error| match error {
                Error::Sql(_) => Ok("UTF-8".into()),
                error => Err(explained(error)),
            })?;
        let file = Partial::temporary()?;
        let path = &file.path;
        write_empty(path, &encoding).with_context(|| format!("cannot write {}", path.display()))?;
        let source = Source::open(path, false)?;
        Destination::new(cluster, database)?.fill(
            &source,
            path,
            &Way::default(),
            Existing::Replaced,
            false,
        )?;
        self.common.print("emptied");
        Ok(())
    }
}

/// Writes a database of one page. SQLite stores the encoding with the first table.
fn write_empty(path: &Path, encoding: &str) -> rusqlite::Result<()> {
    let encoding = quoting::text(encoding);
    rusqlite::Connection::open(path)?.execute_batch(&format!(
        "PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; PRAGMA page_size = {PAGE_SIZE};
         PRAGMA auto_vacuum = NONE; PRAGMA encoding = {encoding}; CREATE TABLE t (a); DROP TABLE t; VACUUM"
    ))
}

impl DropArguments {
    pub(super) fn run(&self) -> Result<()> {
        let RemovalArguments { cluster, database, .. } = &self.common;
        let client = cluster.client()?;
        let runtime = runtime()?;
        let content = runtime.block_on(self.common.content(&client))?;
        if !self.force {
            runtime.block_on(check_servers(&client, database))?;
        }
        self.common.ask("deleted", content)?;
        let db = client.database(database);
        runtime.block_on(delete(&db))?;
        // To an old leader in C the pragma is unknown, and SQLite passes over those.
        if self.force && runtime.block_on(content_of(&db))?.is_some() {
            bail!(
                "{} still has tables: either the leader cannot delete databases, or a program has created it \
                 again",
                shown(database)
            );
        }
        runtime.block_on(drop_lock(&client, database));
        self.common.print("deleted");
        Ok(())
    }
}

/// Deletes a database without a question, unless a server may run C dqlite.
pub async fn drop_database(client: &Client, name: &str) -> Result<()> {
    check_servers(client, name).await?;
    delete(&client.database(name)).await?;
    drop_lock(client, name).await;
    Ok(())
}

/// Deletes the lock of a database that was just deleted. One that is in use is only marked, for its last
/// contender. After a failure it stays, which does no harm.
async fn drop_lock(client: &Client, name: &str) {
    let lock = client.database(&lock_database_of(name));
    if rows_of(&lock, "SELECT count(*) FROM holder").await.is_ok_and(|rows| !rows.is_empty()) {
        let _ = lock.execute("PRAGMA user_version = 1", params![]).await;
        let _ = drop_unused_lock(client, name).await;
    }
}

/// Deletes a lock that has this mark, unless its database is back, or somebody holds it or waits for it.
pub async fn drop_unused_lock(client: &Client, name: &str) -> Result<(), Error> {
    let lock = client.database(&lock_database_of(name));
    if !lock.query_one::<bool>("PRAGMA user_version", params![]).await?
        || databases(client).await?.iter().any(|database| database.name == name)
        || may_have_c_server(client).await
    {
        return Ok(());
    }
    // It is one request, because a process that froze inside a transaction would block the contenders.
    let mut batch = Batch::new();
    for table in ["holder", "waiters"] {
        batch.statement_changing(0, &format!("DELETE FROM {table} WHERE NOT {IS_SILENT}"), params![]);
    }
    lock.commit(batch.statement("PRAGMA delete_database", params![])).await?;
    Ok(())
}

async fn check_servers(client: &Client, name: &str) -> Result<()> {
    if !may_have_c_server(client).await {
        return Ok(());
    }
    Err(anyhow!(
        "{} was not deleted: a server runs C dqlite, or has not told the leader its library. C dqlite before \
         1.18.5 fails after a deletion. If no server has such a release, add --force. `database reset` is \
         safe with all",
        shown(name)
    ))
}

async fn delete(db: &Database) -> Result<()> {
    let name = shown(db.name());
    let deleted =
        db.transaction(
            |mut transaction| async move { transaction.execute_batch("PRAGMA delete_database").await },
        );
    deleted.await.map_err(|error| match error {
        Error::Unknown(cause) => {
            anyhow!(cause).context(format!("{name} may have been deleted. `database list` tells"))
        }
        error => explained(error).context(format!("{name} was not deleted")),
    })
}

//! Implements `dqlite database reset`, which empties a database, and `dqlite database drop`, which deletes
//! it.
//!
//! Both commands ask the user for confirmation, and then remove all content with a single commit:
//!
//! * `reset` creates an empty SQLite file and restores it over the database, with the code of
//!   `dqlite restore`. The database continues to exist.
//! * `drop` executes `PRAGMA delete_database`, an extension of dqlite that removes the database from all
//!   servers.
//!
//! A cluster may include servers that run [C dqlite], Canonical's original implementation. Before release
//! 1.18.5, such a server fails at its next snapshot after a database was deleted. So unless `--force` is
//! given, `drop` refuses to run while any server may be running C dqlite. `reset` is safe with every release.
//!
//! [C dqlite]: ../../../docs/internals/glossary.md#c-dqlite

use std::path::Path;

use anyhow::{Context, Result, anyhow, bail};
use dqlite::tooling::lock_database::lock_database_of;
use dqlite::tooling::page_copy::PAGE_SIZE;
use dqlite::tooling::rights::Right;
use dqlite::{Batch, Client, Database, Error, params};
use serde::Serialize;

use super::list::{databases, demand_existing, shown};
use crate::backup::partial::PartialFile;
use crate::cluster::arguments::{ClusterArguments, explained, needing, runtime};
use crate::cluster::locks::{IS_SILENT, demand_no_holder, rows_of, warn_of_holders};
use crate::import::source::SourceFile;
use crate::import::{ImportOptions, may_have_c_server};
use crate::output::consent::{self, Consent};
use crate::output::print_json;
use crate::quoting;
use crate::restore::{ExistingContent, RestoreDestination, content_of};

/// Arguments of both commands.
#[derive(clap::Args)]
pub struct RemovalArguments {
    #[command(flatten)]
    pub(super) cluster: ClusterArguments,
    /// Name of the database whose data will be deleted
    database: String,
    /// Delete the data without asking for confirmation. This option is required with --json, or if standard
    /// input is not a terminal
    #[arg(long)]
    yes: bool,
    /// Print the result as JSON
    #[arg(long)]
    pub(super) json: bool,
}

/// Deletes all tables and views of a database, and keeps the empty database
///
/// The command asks for confirmation. It then removes all tables and views in a single commit, and sets
/// SQLite's user_version and application_id to 0. The text encoding does not change. Programs that have the
/// database open see an empty database in their next transaction.
///
/// Example: dqlite database reset -s 10.0.0.1:9001 shop-test
#[derive(clap::Args)]
pub struct ResetArguments {
    #[command(flatten)]
    pub(super) common: RemovalArguments,
}

/// Deletes a database from all nodes of the cluster
///
/// The command asks for confirmation, and refuses while the database's application lock is held. Stop the
/// other programs that use the database too. Otherwise they see an empty database in their next transaction,
/// and their next write creates the database again.
///
/// Example: dqlite database drop -s 10.0.0.1:9001 shop-test
#[derive(clap::Args)]
pub struct DropArguments {
    #[command(flatten)]
    pub(super) common: RemovalArguments,
    /// Delete the database even if a node may be running C dqlite. By default, the command refuses in that
    /// case, because releases of C dqlite before 1.18.5 fail after a database is deleted. Use this option
    /// only if no node runs such a release
    #[arg(long)]
    force: bool,
}

/// The output of `database reset --json` and `database drop --json`.
#[derive(Serialize)]
struct Removed<'a> {
    result: &'static str,
    database: &'a str,
}

impl RemovalArguments {
    /// Describes the tables and views of the database, or returns `None` if it has none. Warns if an
    /// application holds the database's lock. Fails if the database does not exist.
    async fn content(&self, client: &Client) -> Result<Option<String>> {
        let content = demand_existing(&self.cluster, client, &self.database).await;
        let content = content.map_err(|problem| needing(Right::ReadWrite, problem))?;
        warn_of_holders(client, &[&self.database]).await;
        Ok(content)
    }

    /// Asks the user for confirmation, and fails without it. `outcome` is "emptied" or "deleted", and
    /// `content` describes what will be lost.
    fn ask(&self, outcome: &str, content: Option<String>) -> Result<()> {
        let content = content.unwrap_or("no tables".into());
        let question = format!("{} has {content}, and will be {outcome}.", shown(&self.database));
        consent::demand(&Consent { yes: self.yes, json: self.json }, &question)
    }

    fn print(&self, outcome: &str) {
        if self.json {
            print_json(&Removed { result: "done", database: &self.database });
        } else {
            println!("{} was {outcome}", shown(&self.database));
        }
    }
}

impl ResetArguments {
    /// Empties the database by restoring an empty file over it.
    ///
    /// Dropping each table would be worse in two ways. SQLite cannot drop a virtual table without its module,
    /// which only the application may have. And the pages would stay in the servers' memory as free pages.
    pub(super) fn run(&self) -> Result<()> {
        let RemovalArguments { cluster, database, .. } = &self.common;
        let client = cluster.client()?;
        let runtime = runtime()?;
        let content = runtime.block_on(self.common.content(&client))?;
        self.common.ask("emptied", content)?;
        // Keep the text encoding, because open SQLite connections cannot follow a change of the encoding.
        let db = client.database(database);
        let encoding: String =
            runtime.block_on(db.query_one("PRAGMA encoding", params![])).or_else(|error| match error {
                Error::Sql(_) => Ok("UTF-8".into()),
                error => Err(explained(error)),
            })?;
        let file = PartialFile::temporary()?;
        let path = &file.path;
        write_empty(path, &encoding).with_context(|| format!("cannot write {}", path.display()))?;
        let source = SourceFile::open(path, false)?;
        RestoreDestination::new(cluster, database)?.fill(
            &source,
            path,
            &ImportOptions::default(),
            ExistingContent::Replaced,
            false,
        )?;
        self.common.print("emptied");
        Ok(())
    }
}

/// Writes an empty SQLite file of one page with the given text encoding. SQLite records the encoding only
/// when the first table is created, so a table is created and dropped again.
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
        runtime.block_on(demand_no_holder(&client, database))?;
        let content = runtime.block_on(self.common.content(&client))?;
        if !self.force {
            runtime.block_on(check_servers(&client, database))?;
        }
        self.common.ask("deleted", content)?;
        // The question may have been open for long.
        runtime.block_on(demand_no_holder(&client, database))?;
        let db = client.database(database);
        runtime.block_on(delete(&db))?;
        // An old release of C dqlite does not know the pragma, and SQLite silently ignores unknown pragmas.
        // Such a leader is possible only with `--force`.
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

/// Deletes a database and its lock database without asking the user. Fails, and deletes nothing, if a server
/// may be running C dqlite. `dqlite mount` calls this when an application removes the file of a database.
///
/// `fenced` takes the place of the ordinary deletion if the application runs under `dqlite run --lock`.
pub fn drop_database(
    runtime: &tokio::runtime::Runtime,
    client: &Client,
    name: &str,
    fenced: Option<dqlite_mount::FencedDeletion<'_>>,
) -> Result<()> {
    runtime.block_on(check_servers(client, name))?;
    match fenced {
        Some(delete) => delete().map_err(anyhow::Error::msg)?,
        None => {
            runtime.block_on(demand_no_holder(client, name))?;
            runtime.block_on(delete(&client.database(name)))?
        }
    }
    runtime.block_on(drop_lock(client, name));
    Ok(())
}

/// Deletes the lock database of `name`, after the database `name` itself was deleted.
///
/// The lock database holds the lock of `dqlite run --lock`. A process may still hold that lock or wait for
/// it. So this function marks the lock database as obsolete by setting its `user_version` to 1, and then
/// calls [`drop_unused_lock`]. Each process calls that function again when it leaves the lock, so the last
/// process deletes the lock database. Errors are ignored, because a leftover lock database does no harm.
async fn drop_lock(client: &Client, name: &str) {
    let lock = client.database(&lock_database_of(name));
    if rows_of(&lock, "SELECT count(*) FROM holder").await.is_ok_and(|rows| !rows.is_empty()) {
        let _ = lock.execute("PRAGMA user_version = 1", params![]).await;
        let _ = drop_unused_lock(client, name).await;
    }
}

/// Deletes the lock database of `name` if [`drop_lock`] has marked it as obsolete.
///
/// Does nothing if the database `name` has been created again, or if a server may be running C dqlite. Fails,
/// and deletes nothing, if a live process holds the lock or waits for it.
pub async fn drop_unused_lock(client: &Client, name: &str) -> Result<(), Error> {
    let lock = client.database(&lock_database_of(name));
    if !lock.query_one::<bool>("PRAGMA user_version", params![]).await?
        || databases(client).await?.iter().any(|database| database.name == name)
        || may_have_c_server(client).await
    {
        return Ok(());
    }
    // Each DELETE must change 0 rows, so it rolls the batch back if a holder or waiter is alive. The batch is
    // a single request, because a process that froze inside an open transaction would block all processes
    // that want the lock.
    let mut batch = Batch::new();
    for table in ["holder", "waiters"] {
        batch.statement_changing(0, &format!("DELETE FROM {table} WHERE NOT {IS_SILENT}"), params![]);
    }
    lock.commit(batch.statement("PRAGMA delete_database", params![])).await?;
    Ok(())
}

/// Refuses to delete the database `name` if a server may be running C dqlite.
async fn check_servers(client: &Client, name: &str) -> Result<()> {
    if !may_have_c_server(client).await {
        return Ok(());
    }
    Err(anyhow!(
        "{} was not deleted: a node runs C dqlite, or has not told the leader which implementation it runs. \
         C dqlite before 1.18.5 fails after a database is deleted. If no node runs such a release, add \
         --force. Otherwise empty the database with `dqlite database reset`, which is safe with every \
         release",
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
        Error::Unknown(cause) => anyhow!(cause)
            .context(format!("{name} may have been deleted (check with `dqlite database list`)")),
        error => explained(error).context(format!("{name} was not deleted")),
    })
}

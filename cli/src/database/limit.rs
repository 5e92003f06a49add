//! Implements `dqlite database limit`, which sets or removes the maximum size of a database.
//!
//! All databases of a cluster share its memory and disks, so an administrator may want to keep one
//! application from filling them. The leader enforces such limits, and reads them from the table
//! `size_limits` in a special replicated database, [`LIMITS_DATABASE`]. Each row has a size, and a database
//! name or a pattern such as `shop-*`. This command inserts or deletes one row with ordinary SQL.
//!
//! [C dqlite], Canonical's original implementation, does not support size limits. As the leader, it would
//! store the row but ignore it, and the administrator would rely on a limit that has no effect. So if the
//! leader runs C dqlite, the command refuses to set the limit. If another server does, the command prints a
//! warning, because that server may become the leader later.
//!
//! [C dqlite]: ../../../docs/internals/glossary.md#c-dqlite

use anyhow::{Result, anyhow, bail};
use dqlite::tooling::result_codes::{AUTH, READONLY};
use dqlite::tooling::rights::Pattern;
use dqlite::tooling::size_limits::LIMITS_DATABASE;
use dqlite::tooling::units::size_in;
use dqlite::{Client, Error, params};
use serde::Serialize;

use super::list::{databases, shown, size_text};
use crate::cluster::arguments::{ClusterArguments, explained, explained_read, runtime};
use crate::cluster::tables::runs_c_dqlite;
use crate::output::{print_json, print_warning, printable};

const SCHEMA: &str =
    "CREATE TABLE IF NOT EXISTS size_limits (database TEXT PRIMARY KEY, size INTEGER NOT NULL)";
/// Smallest accepted limit in bytes, which is the size of a database with one empty table. A user who gives a
/// smaller number has probably forgotten the unit.
const SIZE_MIN: u64 = 8192;

/// Sets or removes the maximum size of a database
///
/// A transaction that would grow the database beyond the limit fails with "database or disk is full",
/// whichever client sends it. A database that already exceeds its limit can still be changed and can shrink,
/// but cannot grow.
///
/// The limit is stored under the name of the database. You can therefore set it before the database exists,
/// and it still applies after the database is dropped or restored. `dqlite database list` shows the limits.
/// If the cluster restricts the rights of clients, setting a limit requires the right `admin`.
///
/// Example: dqlite database limit -s 10.0.0.1:9001 shop 500MB
#[derive(clap::Args)]
pub struct DatabaseLimitArguments {
    #[command(flatten)]
    pub(super) cluster: ClusterArguments,
    /// Name of the database to limit, or a pattern such as `'shop-*'`. With a pattern, the limit applies
    /// separately to each matching database, unless that database has a limit under its exact name
    database: String,
    /// Maximum size of the database, such as 500MB or 2GiB, or `none` to remove the limit. A number without a
    /// unit means bytes. The smallest possible limit is 8KiB
    #[arg(value_name = "SIZE", value_parser = size_limit)]
    size: SizeLimit,
    /// Print the result as JSON
    #[arg(long)]
    pub(super) json: bool,
}

/// The parsed argument SIZE: a number of bytes, or `None` to remove the limit.
#[derive(Clone, Copy)]
struct SizeLimit(Option<u64>);

/// The output of `database limit --json`.
#[derive(Serialize)]
struct Limited<'a> {
    result: &'static str,
    database: &'a str,
    size: Option<u64>,
    size_limit: Option<u64>,
}

fn size_limit(text: &str) -> Result<SizeLimit> {
    if text.eq_ignore_ascii_case("none") {
        return Ok(SizeLimit(None));
    }
    let size = size_in(text, 1).map_err(anyhow::Error::msg)?;
    if size < SIZE_MIN || i64::try_from(size).is_err() {
        bail!("expected a size of at least 8KiB, as in 500MB or 2GiB, or none");
    }
    Ok(SizeLimit(Some(size)))
}

impl DatabaseLimitArguments {
    pub(super) fn run(&self) -> Result<()> {
        if self.database == LIMITS_DATABASE {
            bail!(
                "{LIMITS_DATABASE} is the internal database that stores the size limits, and cannot have \
                 a limit itself"
            );
        }
        let pattern = self.database.contains('*').then(|| Pattern::parse(&self.database));
        if let Some(Err(problem)) = &pattern {
            print_warning(&format!(
                "the argument is not a valid pattern, so it is treated as the name of one database: {problem}"
            ));
        }
        let pattern = pattern.and_then(Result::ok);
        let client = self.cluster.client()?;
        let runtime = runtime()?;
        let size_limit = self.size.0;
        if size_limit.is_some() {
            runtime.block_on(self.check_servers(&client))?;
        }
        runtime.block_on(self.store(&client)).map_err(|error| match error {
            Error::Sql(refusal) if matches!(refusal.code, AUTH | READONLY) => {
                anyhow!("nothing was changed: a size limit needs the right admin")
            }
            error => explained(error),
        })?;
        let listed = runtime.block_on(databases(&client)).ok();
        let found = listed.iter().flatten().find(|found| found.name == self.database);
        let size = found.map(|found| found.size);
        // After the limit for this name is removed, the limit of a matching pattern may still apply.
        let size_limit = size_limit.or(found.and_then(|found| found.size_limit));
        if self.json {
            print_json(&Limited { result: "done", database: &self.database, size, size_limit });
            return Ok(());
        }
        let limit = size_limit
            .map_or("has no size limit".into(), |limit| format!("may grow to {}", size_text(limit)));
        if let Some(pattern) = pattern {
            let count =
                listed.iter().flatten().filter(|found| pattern.matches(found.name.as_bytes())).count();
            let name = shown(&self.database);
            println!(
                "Each database that matches {name} {limit}, unless another limit applies. {count} match now"
            );
            return Ok(());
        }
        let state = match size {
            Some(size) => format!(". It has {}", size_text(size)),
            None if listed.is_some() => ". It does not exist yet".into(),
            None => String::new(),
        };
        println!("{} {limit}{state}", shown(&self.database));
        Ok(())
    }

    /// Fails if the leader would ignore the limit, and warns about each other server that would ignore it as
    /// leader. A server that cannot be reached is skipped.
    async fn check_servers(&self, client: &Client) -> Result<()> {
        let leader = client.leader().await.map_err(explained_read)?;
        let hasty = self.cluster.with_short_timeout(client);
        for server in client.servers().await.map_err(explained_read)? {
            if !runs_c_dqlite(&hasty, &server.address).await {
                continue;
            }
            let fact = format!("{} runs C dqlite, which ignores size limits while it leads", server.address);
            if server.id == leader.id {
                bail!("nothing was changed: the leader {fact}. Upgrade it");
            }
            eprintln!("{}", printable(&fact));
        }
        Ok(())
    }

    /// Writes or deletes the row of `size_limits`, and creates that table if it is missing.
    async fn store(&self, client: &Client) -> Result<(), Error> {
        let db = client.database(LIMITS_DATABASE);
        let name = self.database.as_str();
        db.execute(SCHEMA, params![]).await?;
        match self.size.0.map(u64::cast_signed) {
            Some(size) => db.execute("REPLACE INTO size_limits VALUES (?, ?)", params![name, size]).await?,
            None => db.execute("DELETE FROM size_limits WHERE database = ?", params![name]).await?,
        };
        Ok(())
    }
}

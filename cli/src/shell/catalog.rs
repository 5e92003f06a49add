//! Implements the SQL shell's commands for exploring a cluster's databases: `.tables`, `.indexes`, `.schema`,
//! `.databases` and `.open`.
//!
//! The first three commands work as in the `sqlite3` shell. They query SQLite's schema tables over the
//! shell's connection, so they also show that connection's temporary tables. `.databases` lists the databases
//! of the cluster, and `.open` switches to another database.
//!
//! This file also has the entry point of `.dump`. Depending on its arguments, that command prints the
//! database as SQL text (module `dump`) or saves it as an SQLite file (module `copy`).

use std::io::Write;

use anyhow::anyhow;
use dqlite::tooling::lock_database::is_lock_database;
use dqlite::{Error, params};

use super::dump::dump;
use super::statements::Shell;
use crate::failure::SqlWorkError;
use crate::output::progress::ProgressLine;
use crate::quoting::terminated;

/// A subquery for all schema objects of the database, and the temporary objects of the connection. For
/// temporary objects the column `prefix` is `temp.`, which is printed before the name as in `sqlite3`.
const OBJECTS: &str = "(SELECT '' AS prefix, rowid AS position, * FROM sqlite_master \
                       UNION ALL SELECT 'temp.', rowid, * FROM sqlite_temp_master)";
const IS_NOT_INTERNAL: &str = "name NOT LIKE 'sqlite\\_%' ESCAPE '\\'";

/// Returns an SQL condition that selects the rows of `OBJECTS` for the table `?1`. If no table has exactly
/// that name, `?1` is treated as a `LIKE` pattern. NULL selects all rows.
fn of_table() -> String {
    let is_named = "?1 COLLATE NOCASE IN (tbl_name, prefix || tbl_name)";
    let is_pattern = format!("NOT EXISTS (SELECT 1 FROM {OBJECTS} WHERE {is_named})");
    format!("(?1 IS NULL OR {is_named} OR tbl_name LIKE ?1 AND {is_pattern})")
}

impl Shell {
    /// Implements `.tables`: prints the names of the tables and views, except SQLite's internal tables.
    pub async fn tables(&mut self, pattern: Option<&str>) -> Result<(), SqlWorkError> {
        self.list(&format!("type IN ('table', 'view') AND {IS_NOT_INTERNAL}"), pattern).await
    }

    /// Implements `.indexes`: prints the names of the indexes of `table`, or of all tables.
    pub async fn indexes(&mut self, table: Option<&str>) -> Result<(), SqlWorkError> {
        self.list("type = 'index'", table).await
    }

    async fn list(&mut self, kind: &str, table: Option<&str>) -> Result<(), SqlWorkError> {
        let sql = format!("SELECT prefix || name FROM {OBJECTS} WHERE {kind} AND {} ORDER BY 1", of_table());
        let names = self.texts(&sql, &params![table]).await?;
        for name in &names {
            self.out.name(name)?;
        }
        Ok(())
    }

    /// Implements `.schema`: prints the `CREATE` statements for `table` with its indexes and triggers, or for
    /// the whole database.
    pub async fn schema(&mut self, table: Option<&str>) -> Result<(), SqlWorkError> {
        // SQLite stores the definition of a temporary object without the keyword `TEMP`, so insert the
        // keyword again.
        let sql = format!(
            "SELECT CASE WHEN prefix = '' OR type = 'index' OR sql LIKE 'CREATE VIRTUAL%' THEN sql \
             ELSE 'CREATE TEMP' || substr(sql, 7) END FROM {OBJECTS} \
             WHERE sql IS NOT NULL AND {IS_NOT_INTERNAL} AND {} ORDER BY prefix, position",
            of_table()
        );
        let statements = self.texts(&sql, &params![table]).await?;
        if let Some(table) = table
            && statements.is_empty()
        {
            return Err(anyhow!("there is no table {table}. Enter .tables for the list").into());
        }
        for statement in &statements {
            writeln!(self.out, "{}", terminated(statement))?;
        }
        Ok(())
    }

    /// Implements `.databases`: prints the names of the cluster's databases, except the internal databases
    /// that hold the locks of `dqlite run`. The open database is always listed, even before its first write
    /// has created it.
    pub async fn databases(&mut self) -> Result<(), SqlWorkError> {
        let mut names = match self.texts("SELECT name FROM dqlite_databases", &[]).await {
            Err(SqlWorkError::Client(Error::Sql(refusal))) => {
                super::screen::warn(&format!("The leader does not list its databases: {}", refusal.message));
                Vec::new()
            }
            names => names?,
        };
        names.retain(|name| !is_lock_database(name));
        names.push(self.connection.database().name().to_owned());
        names.sort();
        names.dedup();
        for name in &names {
            self.out.name(name)?;
        }
        Ok(())
    }

    /// Implements `.open`: switches to `database` on a new connection, and rolls back any open transaction.
    /// If the new database cannot be opened, the shell keeps its current connection.
    pub async fn open(&mut self, database: &str) -> Result<(), SqlWorkError> {
        let mut connection = self.client.database(database).with_read_mode(self.read_mode).connection();
        connection.query("SELECT 1", params![]).await?;
        self.close().await;
        self.connection = connection;
        Ok(())
    }

    /// Implements both forms of `.dump`. `.dump [TABLE...]` prints SQL text, as in `sqlite3`.
    /// `.dump ADDRESS [DATABASE]` saves an SQLite file, as in go-dqlite's shell.
    ///
    /// The first word is taken for an address if it contains `:` or starts with `@`, and matches no name in
    /// the schema.
    pub async fn dump(&mut self, words: &[String]) -> Result<(), SqlWorkError> {
        if let [address] | [address, _] = words
            && (address.contains(':') || address.starts_with('@'))
            && self
                .texts("SELECT name FROM sqlite_master WHERE name LIKE ?", &params![address])
                .await?
                .is_empty()
        {
            let database = words.get(1).map_or(self.connection.database().name(), String::as_str);
            return self.copy(database.to_owned()).await;
        }
        let _progress = (!self.out.is_terminal).then(|| ProgressLine::if_slow("dumping"));
        if self.connection.is_in_transaction() {
            return dump(&mut self.connection, &mut self.out, words).await;
        }
        // Read everything in one transaction, so that the dump is a consistent snapshot.
        self.connection.execute("BEGIN", params![]).await?;
        let result = dump(&mut self.connection, &mut self.out, words).await;
        self.roll_back().await;
        result
    }
}

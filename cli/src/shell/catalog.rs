//! Commands that show what the cluster and the database contain, and `.open`.

use std::io::Write;

use anyhow::anyhow;
use dqlite::tooling::lock_database::is_lock_database;
use dqlite::{Error, params};

use super::dump::dump;
use super::statements::Shell;
use crate::failure::Failure;
use crate::quoting::terminated;

/// Objects of the database and of the connection. The names of the latter have a prefix, as in sqlite3.
const OBJECTS: &str = "(SELECT '' AS prefix, rowid AS position, * FROM sqlite_master \
                       UNION ALL SELECT 'temp.', rowid, * FROM sqlite_temp_master)";
const IS_NOT_INTERNAL: &str = "name NOT LIKE 'sqlite\\_%' ESCAPE '\\'";

/// Returns the condition for the objects of a table. `?1` is its name, or else a pattern for LIKE, or NULL
/// for all.
fn of_table() -> String {
    let is_named = "?1 COLLATE NOCASE IN (tbl_name, prefix || tbl_name)";
    let is_pattern = format!("NOT EXISTS (SELECT 1 FROM {OBJECTS} WHERE {is_named})");
    format!("(?1 IS NULL OR {is_named} OR tbl_name LIKE ?1 AND {is_pattern})")
}

impl Shell {
    pub async fn tables(&mut self, pattern: Option<&str>) -> Result<(), Failure> {
        self.list(&format!("type IN ('table', 'view') AND {IS_NOT_INTERNAL}"), pattern).await
    }

    pub async fn indexes(&mut self, table: Option<&str>) -> Result<(), Failure> {
        self.list("type = 'index'", table).await
    }

    async fn list(&mut self, kind: &str, table: Option<&str>) -> Result<(), Failure> {
        let sql = format!("SELECT prefix || name FROM {OBJECTS} WHERE {kind} AND {} ORDER BY 1", of_table());
        let names = self.texts(&sql, &params![table]).await?;
        Ok(names.iter().try_for_each(|name| self.out.name(name))?)
    }

    pub async fn schema(&mut self, table: Option<&str>) -> Result<(), Failure> {
        // SQLite stores a definition without its TEMP.
        let sql = format!(
            "SELECT CASE WHEN prefix = '' OR type = 'index' OR sql LIKE 'CREATE VIRTUAL%' THEN sql \
             ELSE 'CREATE TEMP' || substr(sql, 7) END FROM {OBJECTS} \
             WHERE sql IS NOT NULL AND {IS_NOT_INTERNAL} AND {} ORDER BY prefix, position",
            of_table()
        );
        let statements = self.texts(&sql, &params![table]).await?;
        if let (Some(table), true) = (table, statements.is_empty()) {
            return Err(anyhow!("there is no table {table}. Enter .tables for the list").into());
        }
        Ok(statements.iter().try_for_each(|statement| writeln!(self.out, "{}", terminated(statement)))?)
    }

    /// Lists the databases. The open one is always among them, also before its first write.
    pub async fn databases(&mut self) -> Result<(), Failure> {
        let mut names = match self.texts("SELECT name FROM dqlite_databases", &[]).await {
            Err(Failure::Client(Error::Sql(refusal))) => {
                super::screen::warn(&format!("The leader does not list its databases: {}", refusal.message));
                Vec::new()
            }
            names => names?,
        };
        names.retain(|name| !is_lock_database(name));
        names.push(self.connection.database().name().to_owned());
        names.sort();
        names.dedup();
        Ok(names.iter().try_for_each(|name| self.out.name(name))?)
    }

    /// Continues with another database. If that cannot be opened, the connection stays as it is.
    pub async fn open(&mut self, database: &str) -> Result<(), Failure> {
        let mut connection = self.client.database(database).with_read_mode(self.read_mode).connection();
        connection.query("SELECT 1", params![]).await?;
        self.close().await;
        self.connection = connection;
        Ok(())
    }

    /// Prints tables as SQL, or, like go-dqlite, copies a database if the first word is the address of a
    /// server.
    pub async fn dump(&mut self, words: &[String]) -> Result<(), Failure> {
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
        if self.connection.is_in_transaction() {
            return dump(&mut self.connection, &mut self.out, words).await;
        }
        // All rows belong to the same moment.
        self.connection.execute("BEGIN", params![]).await?;
        let result = dump(&mut self.connection, &mut self.out, words).await;
        self.roll_back().await;
        result
    }
}

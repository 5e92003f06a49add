//! Applies numbered schema migrations to a database, each exactly once.
//!
//! Several instances of an application often start at the same time, and all of them try to upgrade the
//! schema. In addition, a failover can hide whether a migration was committed. In both cases a naive
//! implementation would apply a migration twice.
//!
//! The table `_dqlite_migrations` therefore records each applied migration with its number and its SQL text.
//! A migration runs as one transaction, which takes the write lock, reads that table again, executes the SQL
//! text, and inserts its own row. An instance that loses the race, or that retries after an unknown outcome,
//! finds the row and skips the migration.

use super::connection::Connection;
use crate::routing::Database;
use crate::sql_tokens::next_token;
use crate::values::sql::{ParsedPragma, SqlKind, statements};
use crate::values::{BEGIN, Cause, Error, MigrationError, SqlError, ToValue};
use crate::wire::result_code::int::CONSTRAINT_FOREIGNKEY;

const CREATE: &str = "CREATE TABLE IF NOT EXISTS main._dqlite_migrations \
    (version INTEGER PRIMARY KEY, sql TEXT NOT NULL, applied_at TEXT NOT NULL)";
/// Maximum number of attempts for one migration. Each attempt may wait for the write lock for the full
/// timeout of a call.
const ATTEMPTS_MAX: u32 = 5;

/// Migration that has been checked and is ready to run.
#[derive(Default)]
struct Migration<'a> {
    version: i64,
    text: &'a str,
    /// The statements of `text` without BEGIN, COMMIT and `PRAGMA foreign_keys`. The code that runs the
    /// migration takes care of those.
    body: String,
    /// Whether foreign keys are turned off during the migration and checked once at its end.
    suspends_foreign_keys: bool,
    /// Whether the text turns foreign keys on. This matters if the client's setup SQL has turned them off.
    wants_foreign_keys: bool,
}

impl<'a> Migration<'a> {
    fn new(version: i64, text: &'a str) -> Result<Migration<'a>, Error> {
        let mut migration = Migration { version, text, ..Migration::default() };
        let refuse = |what: &str| Err(Error::Misuse(format!("migration {version} {what}")));
        if text.contains('\0') {
            return refuse("contains a NUL");
        }
        for (sql, outline) in statements(text) {
            let pragma = ParsedPragma::parse(sql).filter(|pragma| pragma.is("foreign_keys"));
            if let Some(pragma) = pragma {
                migration.suspends_foreign_keys |= pragma.turns_off();
                migration.wants_foreign_keys |= pragma.turns_on();
            } else if outline.needs_autocommit || outline.kind == SqlKind::Rollback {
                let sql = sql.trim();
                return refuse(&format!("is one transaction, so this must be executed by itself: {sql}"));
            } else if !matches!(outline.kind, SqlKind::Begin | SqlKind::Commit) {
                // While foreign keys are on, DROP TABLE first deletes all rows of the table, and ON DELETE
                // CASCADE would delete rows of other tables with them.
                migration.suspends_foreign_keys |= outline.kind == SqlKind::Drop && is_about_table(sql);
                migration.body += sql;
            }
        }
        Ok(migration)
    }

    /// Executes the migration in the open transaction, records it in `_dqlite_migrations`, and commits.
    async fn apply(&self, connection: &mut Connection, checks_foreign_keys: bool) -> Result<(), Error> {
        connection.execute(CREATE, []).await?;
        connection.execute_batch(&self.body).await?;
        if checks_foreign_keys {
            let sql = "SELECT \"table\", parent FROM pragma_foreign_key_check LIMIT 1";
            if let Some((child, parent)) = connection.query_optional::<(String, String)>(sql, []).await? {
                let message = format!(
                    "FOREIGN KEY constraint failed: rows of {child} would have no row in {parent}. Actions \
                     such as ON DELETE CASCADE are off in this migration, so it must correct these rows"
                );
                return Err(Error::Sql(SqlError { code: CONSTRAINT_FOREIGNKEY, message }));
            }
        }
        let sql = "INSERT INTO main._dqlite_migrations VALUES (?, ?, datetime())";
        connection.execute(sql, [self.version.to_value(), self.text.to_value()]).await?;
        connection.execute("COMMIT", []).await.map(drop)
    }

    fn named_in(&self, error: Error) -> Error {
        match error {
            Error::Sql(SqlError { code, message }) => {
                Error::Sql(SqlError { code, message: format!("migration {}: {message}", self.version) })
            }
            Error::Misuse(text) => Error::Misuse(format!("migration {}: {text}", self.version)),
            error => error,
        }
    }
}

/// Whether the second word of a statement is TABLE.
fn is_about_table(sql: &str) -> bool {
    let mut text = sql.as_bytes();
    let mut words = std::iter::from_fn(|| next_token(&mut text)).filter(|token| token.text() != b";");
    words.nth(1).is_some_and(|word| word.text().eq_ignore_ascii_case(b"TABLE"))
}

/// Returns how many migrations the database has applied. Fails unless those are exactly the first migrations
/// of `all`.
async fn count_applied(connection: &mut Connection, all: &[Migration<'_>]) -> Result<usize, Error> {
    let sql = "SELECT count(*) FROM main.sqlite_master WHERE name = '_dqlite_migrations'";
    if connection.query_one::<i64>(sql, []).await? == 0 {
        return Ok(0);
    }
    let sql = "SELECT version, sql FROM main._dqlite_migrations ORDER BY version";
    let applied: Vec<(i64, String)> = connection.query_as(sql, []).await?;
    for (position, (version, text)) in applied.iter().enumerate() {
        let error = match all.get(position) {
            None => MigrationError::Newer(*version),
            Some(own) if own.version > *version => MigrationError::Unknown(*version),
            Some(own) if own.version < *version => MigrationError::Skipped(own.version),
            // Compare line by line, because line endings depend on the system on which the application was
            // built.
            Some(own) if !own.text.lines().eq(text.lines()) => MigrationError::Changed(*version),
            Some(_) => continue,
        };
        return Err(Error::Migration(error));
    }
    Ok(applied.len())
}

impl Database {
    /// Applies the migrations that the database does not have yet, and returns how many this call has
    /// applied.
    ///
    /// Each migration is a pair of a number and SQL text, and the numbers must be in ascending order. Several
    /// applications may call this method at the same time: each migration is applied exactly once, as one
    /// transaction.
    ///
    /// ```
    /// # async fn example(db: dqlite::Database) -> Result<(), dqlite::Error> {
    /// db.migrate(&[
    ///     (1, "CREATE TABLE people (id INTEGER PRIMARY KEY, name TEXT)"),
    ///     (2, "ALTER TABLE people ADD age INTEGER; CREATE INDEX by_age ON people (age)"),
    /// ])
    /// .await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// The table `_dqlite_migrations` records the applied migrations. BEGIN and COMMIT in the text of a
    /// migration are ignored.
    ///
    /// A migration that contains DROP TABLE or `PRAGMA foreign_keys = OFF` runs with foreign keys turned off,
    /// and the foreign keys are checked once before the commit. So you can rebuild a table without losing the
    /// rows that refer to it.
    ///
    /// The timeout applies to each statement. The call waits up to five times the timeout for a migration
    /// that another application is running. For long migrations, raise the timeout with
    /// [`Database::with_timeout`].
    ///
    /// # Errors
    /// [`Error::Migration`] if the applied migrations are not the first entries of `migrations`. A migration
    /// that fails has no effect, and the migrations before it stay applied. It is always safe to call this
    /// method again.
    pub async fn migrate<S: AsRef<str>>(&self, migrations: &[(i64, S)]) -> Result<usize, Error> {
        let all = migrations.iter().map(|(version, text)| Migration::new(*version, text.as_ref()));
        let all: Vec<Migration> = all.collect::<Result<_, _>>()?;
        if let Some([first, second]) = all.windows(2).find(|pair| pair[0].version >= pair[1].version) {
            let text =
                format!("migration {} follows {}: the numbers must ascend", second.version, first.version);
            return Err(Error::Misuse(text));
        }
        let mut count = 0;
        let mut attempts = 1;
        loop {
            match Box::pin(self.migrate_next(&all)).await {
                Ok(None) => return Ok(count),
                Ok(Some(is_applied_here)) => {
                    count += usize::from(is_applied_here);
                    attempts = 1;
                }
                Err(
                    Error::NotCommitted(Cause::Connection(_) | Cause::Refused(_) | Cause::Locked)
                    | Error::Unknown(_),
                ) if attempts < ATTEMPTS_MAX => attempts += 1,
                Err(error) => return Err(error),
            }
        }
    }

    /// Applies the first missing migration. This uses a new connection, so that the settings of the migration
    /// do not outlive it.
    ///
    /// Returns `None` if no migration is missing, `Some(true)` if this call applied the migration, and
    /// `Some(false)` if another application applied it first.
    async fn migrate_next(&self, all: &[Migration<'_>]) -> Result<Option<bool>, Error> {
        let mut connection = self.connection();
        let position = count_applied(&mut connection, all).await?;
        let Some(next) = all.get(position) else { return Ok(None) };
        if next.wants_foreign_keys {
            connection.execute("PRAGMA foreign_keys = ON", []).await?;
        }
        let checks = next.suspends_foreign_keys && connection.query_one("PRAGMA foreign_keys", []).await?;
        if checks {
            connection.execute("PRAGMA foreign_keys = OFF", []).await?;
        }
        connection.execute(BEGIN, []).await?;
        if count_applied(&mut connection, all).await? != position {
            return Ok(Some(false));
        }
        next.apply(&mut connection, checks).await.map_err(|error| next.named_in(error))?;
        Ok(Some(true))
    }
}

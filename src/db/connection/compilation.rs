//! Compiles the SQL of a client, and limits how many slow compilations run at the same time.
//!
//! A short statement can take very long to compile, because SQLite expands every view and trigger that the
//! statement uses into a copy of its definition. SQLite cannot be paused during a compilation, and it
//! constantly takes the process-wide lock of its memory allocator. Many slow compilations at once would
//! therefore delay all other statements on the node.
//!
//! So the connection first estimates the size of the expanded statement. Above [`LONG_COMPILATION_SIZE`], it
//! waits for one of a few node-wide permits ([`CompilationPermit`]). Ordinary statements compile without
//! waiting.
//!
//! Compiling must also have no side effects, because a client may prepare a statement and run it much later,
//! or never. But SQLite applies some pragmas already while it compiles them. So this module first compiles
//! every statement with those effects suppressed. When the client runs such a pragma, the module compiles the
//! pragma a second time, with its effect.

use super::DatabaseConnection;
use super::wait_pragma::WaitPragma;
use crate::config::LONG_COMPILATION_SIZE;
use crate::db::RequestFailure;
use crate::db::fairness::turns::{CompilationPermit, Stopped};
use crate::sqlite::SqliteStatement;
use crate::wire::failure;

/// The expanded size of a statement, in bytes, above which a session moves the other sessions of its thread
/// to another thread before it compiles. A request with several statements then also releases the write lane,
/// and so has to wait for the commit of its earlier statements.
const VERY_LONG_COMPILATION_SIZE: usize = 16 * LONG_COMPILATION_SIZE;

impl DatabaseConnection {
    /// Takes a prepared statement out of its slot in order to execute it. A pragma that takes effect during
    /// compilation is compiled again, so that it takes effect at this point and not when it was prepared.
    pub(super) fn take_to_run(&mut self, id: u32) -> Result<SqliteStatement, RequestFailure> {
        let slot = self.statements.get(id as usize).and_then(Option::as_ref);
        if slot.is_some_and(SqliteStatement::acts_when_compiled) {
            self.show_committed()?;
        }
        let statement = self.take_statement(id)?;
        match self.budget.end_call(|| statement.compile_with_effects()) {
            Ok(acting) => Ok(acting.unwrap_or(statement)),
            Err(error) => {
                self.statements[id as usize] = Some(statement);
                Err(error.into())
            }
        }
    }

    /// Returns the statement to execute for a statement that was compiled without side effects. That is the
    /// statement itself, unless it is a pragma that takes effect during compilation. Such a pragma is
    /// compiled again.
    pub(super) fn acting(&self, statement: SqliteStatement) -> Result<SqliteStatement, RequestFailure> {
        let acting = if statement.acts_when_compiled() {
            self.budget.call(|| statement.compile_with_effects())??
        } else {
            None
        };
        Ok(acting.unwrap_or(statement))
    }

    /// Waits for a compilation permit if SQLite may take long to compile the first statement of `sql`.
    ///
    /// A session that holds the write lane does not wait, because other writers would wait with it. If the
    /// statement exceeds [`VERY_LONG_COMPILATION_SIZE`] and no write transaction is open, the session
    /// releases the lane and then waits like any other.
    pub(super) async fn compilation_permit(
        &mut self,
        sql: &[u8],
    ) -> Result<CompilationPermit, RequestFailure> {
        if self.definitions.0 != self.database.vfs.schema_version() {
            self.show_committed()?;
            self.definitions = self.database.definitions(self.sqlite()?, self.resources.registry.vfs());
        }
        let size = self.definitions.1.size_with(sql);
        self.budget.set_takes_long(size > VERY_LONG_COMPILATION_SIZE);
        if size <= LONG_COMPILATION_SIZE && !self.sqlite()?.has_temporary_definitions() {
            return Ok(None);
        }
        if self.lane.is_some() && size > VERY_LONG_COMPILATION_SIZE {
            self.release_lane().await?;
        }
        if self.lane.is_some() {
            return Ok(None);
        }
        self.budget.begin_compilation().await.map_err(|Stopped| RequestFailure::interrupted())
    }

    /// Waits for a permit like [`DatabaseConnection::compilation_permit`] if the schema has changed since the
    /// statement `id` was prepared. SQLite then compiles the statement again in its first step. The
    /// connection's `Budget` keeps the permit until the statement starts to execute, or the request waits for
    /// something.
    pub(super) async fn wait_to_compile_again(&mut self, id: u32) -> Result<(), RequestFailure> {
        let number = id as usize;
        let version = self.database.vfs.schema_version();
        let Some(text) = self.texts.get_mut(number) else { return Ok(()) };
        if std::mem::replace(&mut text.schema_version, version) == version {
            return Ok(());
        }
        let Some(Some(statement)) = self.statements.get(number) else { return Ok(()) };
        let sql = statement.sql()?;
        if !statement.writes() && self.lane.is_none() {
            // Confirm the read first. Any later wait releases the permit, and the compilation would run
            // without one.
            self.confirm_read().await?;
        }
        let place = self.compilation_permit(&sql).await?;
        self.budget.keep_while_compiling(place);
        Ok(())
    }

    /// Waits for a compilation permit if necessary, and compiles the first statement of `sql`. Returns the
    /// statement and the offset of the remaining text.
    ///
    /// A compilation error may only mean that this node has a stale schema, because another leader has
    /// replaced it. So after an error, this confirms that the committed view is fresh and compiles again.
    /// After a success, the confirmation is left to the execution.
    pub(super) async fn compile_confirmed(
        &mut self,
        sql: &[u8],
    ) -> Result<(Option<SqliteStatement>, usize), RequestFailure> {
        let _place = self.compilation_permit(sql).await?;
        self.compile_or_confirm(sql).await
    }

    /// Like [`DatabaseConnection::compile_confirmed`], for a caller that has already waited for its permit.
    pub(super) async fn compile_or_confirm(
        &mut self,
        sql: &[u8],
    ) -> Result<(Option<SqliteStatement>, usize), RequestFailure> {
        self.show_committed()?;
        let compiled = self.compile_first(sql);
        let is_refused = |failure: &RequestFailure| *failure == failure::COPY_IS_READ_ONLY.into();
        if compiled.as_ref().err().is_none_or(is_refused) || self.request.is_confirmed || self.lane.is_some()
        {
            return compiled;
        }
        self.confirm_read().await?;
        self.compile_first(sql)
    }

    /// Compiles the first statement of `sql` without side effects, skipping blanks, comments and semicolons.
    /// Returns the statement, or `None` if the text contains none, and the offset of the remaining text.
    pub(super) fn compile_first(
        &self,
        sql: &[u8],
    ) -> Result<(Option<SqliteStatement>, usize), RequestFailure> {
        if WaitPragma::first_in(sql).is_some() {
            // The session handles `PRAGMA dqlite_wait` only if it is alone in its request. Here it is one of
            // several statements, and SQLite would silently ignore it.
            return Err(failure::WAIT_NOT_ALONE.into());
        }
        let mut offset = 0;
        loop {
            let sqlite = self.sqlite()?;
            let prepared = self.budget.call(|| sqlite.prepare_dry_run(&sql[offset..]))?;
            let prepared = prepared.map_err(|error| self.explain(error.into()))?;
            let tail = offset + prepared.tail_offset;
            match prepared.statement {
                Some(statement) if self.is_read_only && !statement.only_reads() => {
                    return Err(self.why_read_only());
                }
                Some(statement) => return Ok((Some(statement), tail)),
                None if tail == offset || tail >= sql.len() => return Ok((None, sql.len())),
                None => offset = tail,
            }
        }
    }
}

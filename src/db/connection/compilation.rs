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
use super::query::ResultColumns;
use super::statement_cache::Compiled;
use super::wait_pragma::WaitPragma;
use crate::config::LONG_COMPILATION_SIZE;
use crate::db::RequestFailure;
use crate::db::fairness::turns::{CompilationPermit, Stopped};
use crate::sqlite::{self, SqliteStatement};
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
        if statement.acts_when_compiled() {
            self.note_statement(&statement);
        }
        match self.budget.end_call(|| statement.compile_with_effects()) {
            Ok(acting) => Ok(acting.unwrap_or(statement)),
            Err(error) => {
                self.statements[id as usize] = Some(statement);
                Err(error.into())
            }
        }
    }

    /// Compiles a pragma that takes effect during compilation again, with that effect. Does nothing to other
    /// statements.
    pub(super) fn let_act(&mut self, statement: &mut SqliteStatement) -> Result<(), RequestFailure> {
        if statement.acts_when_compiled() {
            self.note_statement(statement);
            if let Some(acting) = self.budget.call(|| statement.compile_with_effects())?? {
                *statement = acting;
            }
        }
        Ok(())
    }

    /// Waits for a compilation permit if SQLite may take long to compile the first statement of `sql`.
    ///
    /// A session that holds the write lane does not wait, because other writers would wait with it. If the
    /// statement exceeds [`VERY_LONG_COMPILATION_SIZE`] and no write transaction is open, the session
    /// releases the lane and then waits like any other.
    async fn compilation_permit(&mut self, sql: &[u8]) -> Result<CompilationPermit, RequestFailure> {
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

    /// Returns the first statement of `sql` and the offset of the remaining text. Unless the statement is
    /// cached, waits for a compilation permit if necessary, and compiles it.
    ///
    /// A compilation error may only mean that this node has a stale schema, because another leader has
    /// replaced it. So after an error, this confirms that the committed view is fresh and compiles again.
    /// After a success, the confirmation is left to the execution.
    pub(super) async fn compile(&mut self, sql: &[u8]) -> Result<(Option<Compiled>, usize), RequestFailure> {
        if let Some(cached) = self.take_cached(sql) {
            return Ok(cached);
        }
        let _place = self.compilation_permit(sql).await?;
        self.show_committed()?;
        let compiled = self.compile_first(sql);
        let Err(failure) = &compiled else { return compiled };
        self.note_schema_seen();
        if *failure == failure::COPY_IS_READ_ONLY.into() || self.request.is_confirmed || self.lane.is_some() {
            return compiled;
        }
        self.confirm_read().await?;
        self.compile_first(sql)
    }

    /// Like [`DatabaseConnection::compile`], for a text that must have exactly one statement, which runs
    /// next.
    pub(super) async fn compile_only_statement(&mut self, sql: &[u8]) -> Result<Compiled, RequestFailure> {
        let (compiled, tail_offset) = self.compile(sql).await?;
        let mut compiled = compiled.ok_or(failure::EMPTY_STATEMENT)?;
        if sqlite::has_statement(&sql[tail_offset..]) {
            return Err(failure::NONEMPTY_TAIL.into());
        }
        self.let_act(&mut compiled.statement)?;
        Ok(compiled)
    }

    /// Like [`DatabaseConnection::compile`], for a connection that holds the write lane and so never waits.
    pub(super) fn compile_at_once(
        &mut self,
        sql: &[u8],
    ) -> Result<(Option<Compiled>, usize), RequestFailure> {
        self.take_cached(sql).map_or_else(|| self.compile_first(sql), Ok)
    }

    fn take_cached(&mut self, sql: &[u8]) -> Option<(Option<Compiled>, usize)> {
        self.check_cache();
        self.cache.take(sql).map(|(compiled, tail_offset)| (Some(compiled), tail_offset))
    }

    /// Empties the statement cache if it is outdated.
    pub(super) fn check_cache(&mut self) {
        let is_in_transaction = || self.sqlite.as_ref().is_some_and(|sqlite| !sqlite.autocommit());
        self.cache.check(self.database.vfs.schema_version(), is_in_transaction);
    }

    /// Compiles the first statement of `sql` without side effects, skipping blanks, comments and semicolons.
    /// Returns the statement, or `None` if the text contains none, and the offset of the remaining text.
    fn compile_first(&mut self, sql: &[u8]) -> Result<(Option<Compiled>, usize), RequestFailure> {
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
                Some(statement) => {
                    let ticket = self.cache.ticket(sql, tail);
                    return Ok((
                        Some(Compiled { statement, columns: ResultColumns::default(), ticket }),
                        tail,
                    ));
                }
                None if tail == offset || tail >= sql.len() => return Ok((None, sql.len())),
                None => offset = tail,
            }
        }
    }
}

//! Compilation of statements. Those that may take long wait for each other: SQLite cannot be interrupted
//! while it compiles, and many compilations at once would delay all other statements.

use super::DatabaseConnection;
use super::wait_pragma::WaitPragma;
use crate::config::LONG_COMPILATION_SIZE;
use crate::db::Failure;
use crate::db::fairness::turns::{CompilationPlace, Stopped};
use crate::sqlite::Statement;
use crate::wire::failure;

/// Such a size above which a session hands the others of its thread over before the compilation, in bytes. A
/// request with several statements then also releases the write lane, which costs it a wait for the commit of
/// its earlier statements.
const VERY_LONG_COMPILATION_SIZE: usize = 16 * LONG_COMPILATION_SIZE;

impl DatabaseConnection {
    /// Takes a prepared statement for its execution. A pragma takes effect now, and not when it was prepared.
    pub(super) fn take_to_run(&mut self, id: u32) -> Result<Statement, Failure> {
        let slot = self.statements.get(id as usize).and_then(Option::as_ref);
        if slot.is_some_and(Statement::acts) {
            self.show_committed()?;
        }
        let statement = self.take_statement(id)?;
        match self.budget.end_call(|| statement.acting()) {
            Ok(acting) => Ok(acting.unwrap_or(statement)),
            Err(error) => {
                self.statements[id as usize] = Some(statement);
                Err(error.into())
            }
        }
    }

    /// Prepares the execution of a statement that was compiled without side effects. If it is a pragma that
    /// takes effect during compilation, compiles it again.
    pub(super) fn acting(&self, statement: Statement) -> Result<Statement, Failure> {
        let acting = if statement.acts() { self.budget.call(|| statement.acting())?? } else { None };
        Ok(acting.unwrap_or(statement))
    }

    /// Waits for a place if SQLite may take long to compile the first statement of a text. A session with the
    /// lane does not wait. If the compilation takes very long, it releases the lane first, unless a write
    /// transaction is open.
    pub(super) async fn place_to_compile(&mut self, sql: &[u8]) -> Result<CompilationPlace, Failure> {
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
        self.budget.begin_compilation().await.map_err(|Stopped| Failure::interrupted())
    }

    /// Waits for a place like [`DatabaseConnection::place_to_compile`] if the schema has changed since a
    /// statement was prepared. SQLite then compiles it again in its first step. The budget keeps the place
    /// until the statement executes or waits.
    pub(super) async fn wait_to_compile_again(&mut self, id: u32) -> Result<(), Failure> {
        let number = id as usize;
        let version = self.database.vfs.schema_version();
        let Some(text) = self.texts.get_mut(number) else { return Ok(()) };
        if std::mem::replace(&mut text.schema_version, version) == version {
            return Ok(());
        }
        let Some(Some(statement)) = self.statements.get(number) else { return Ok(()) };
        let sql = statement.sql()?;
        if !statement.writes() && self.lane.is_none() {
            // A later wait for the confirmation would free the place before the compilation.
            self.confirm_read().await?;
        }
        let place = self.place_to_compile(&sql).await?;
        self.budget.keep_while_compiling(place);
        Ok(())
    }

    /// Compiles the first statement of a text. If this fails, confirms that the committed view may be read
    /// and tries again, because another leader may have a newer schema. Otherwise the execution confirms it.
    pub(super) async fn compile_confirmed(
        &mut self,
        sql: &[u8],
    ) -> Result<(Option<Statement>, usize), Failure> {
        let _place = self.place_to_compile(sql).await?;
        self.compile_or_confirm(sql).await
    }

    /// Does the same for a caller that has its place.
    pub(super) async fn compile_or_confirm(
        &mut self,
        sql: &[u8],
    ) -> Result<(Option<Statement>, usize), Failure> {
        self.show_committed()?;
        let compiled = self.compile_first(sql);
        let is_refused = |failure: &Failure| *failure == failure::COPY_IS_READ_ONLY.into();
        if compiled.as_ref().err().is_none_or(is_refused) || self.request.is_confirmed || self.lane.is_some()
        {
            return compiled;
        }
        self.confirm_read().await?;
        self.compile_first(sql)
    }

    /// Compiles the first statement of a text without side effects. Skips blanks, comments and semicolons.
    /// Returns `None` if the text contains no statement.
    pub(super) fn compile_first(&self, sql: &[u8]) -> Result<(Option<Statement>, usize), Failure> {
        if WaitPragma::first_in(sql).is_some() {
            // It follows another statement of its request, and SQLite would ignore it.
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

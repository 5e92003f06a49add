//! Connections that read the copy of this node, whatever its role. They never write, and outlive changes of
//! the leader. [`LocalCopy`](crate::db::LocalCopy) decides when they may read.

use super::DatabaseConnection;
use super::progress::Stage;
use crate::db::fairness::budget::ClientWatch;
use crate::db::{Failure, Resources};
use crate::sqlite::Statement;
use crate::wire::failure;
use crate::wire::reads::{Freshness, Seen};
use bytes::Bytes;
use std::sync::Arc;

/// State of a connection that reads the copy of this node.
pub(super) struct Local {
    freshness: Freshness,
    /// See [`Seen::is_lowered`].
    is_lowered: bool,
}

impl DatabaseConnection {
    /// Opens a database that this node has, for reads that are at least this fresh.
    pub fn open_local(
        resources: &Arc<Resources>,
        name: &Bytes,
        watch: ClientWatch,
        freshness: Freshness,
    ) -> Result<DatabaseConnection, Failure> {
        let database = resources.registry.get(name).filter(|database| database.vfs.exists());
        database.ok_or(failure::NO_SUCH_DATABASE)?;
        // Statements end with the leadership that they are given, and this one never ends.
        let mut connection = DatabaseConnection::open_in(resources, Arc::default(), name, watch)?;
        connection.database.vfs.let_readers_yield();
        connection.local = Some(Local { freshness, is_lowered: false });
        connection.is_read_only = true;
        Ok(connection)
    }

    /// Sets the oldest state that later reads accept.
    pub fn set_freshness(&mut self, freshness: Freshness) {
        if let Some(local) = &mut self.local {
            *local = Local { freshness, is_lowered: false };
        }
    }

    /// Returns what the client must pass to another node, so that it reads no older state there.
    pub fn seen(&self) -> Seen {
        let is_lowered = self.local.as_ref().is_some_and(|local| local.is_lowered);
        Seen { index: self.database.vfs.changed_by(), is_lowered }
    }

    /// Waits until a read transaction may begin.
    pub(super) async fn confirm_local(&mut self) -> Result<(), Failure> {
        let Some(Local { freshness, .. }) = self.local else { return Ok(()) };
        if !self.resources.copy.is_fresh(freshness) || !self.database.vfs.exists() {
            self.budget.suspend();
            let stage = self.progress.enter(Stage::Leadership);
            // The box keeps the timers out of the future of every statement.
            Box::pin(self.resources.reach_database(&self.database.name, freshness)).await?;
            self.progress.enter(stage);
            self.budget.restart();
        }
        // Only the word of a leader lets a read begin before the entry that its client has seen.
        if freshness.seen > self.resources.registry.vfs().index() {
            self.local = Some(Local { freshness: Freshness { seen: 0, ..freshness }, is_lowered: true });
        }
        Ok(())
    }

    /// Whether this is the BEGIN of a linearizable reader. It reads nothing, so it is not worth a round trip.
    pub(super) fn begins_locally(&self, statement: &Statement) -> bool {
        let is_begin = |sql: Vec<u8>| {
            sql.trim_ascii_start().get(..5).is_some_and(|word| word.eq_ignore_ascii_case(b"BEGIN"))
        };
        self.local.as_ref().is_some_and(|local| local.freshness.max_age_ms == 0)
            && statement.sql().is_ok_and(is_begin)
    }

    /// Returns the reason why this connection may not write.
    pub(super) fn why_read_only(&self) -> Failure {
        if self.local.is_some() { failure::COPY_IS_READ_ONLY } else { failure::MAY_ONLY_READ }.into()
    }
}

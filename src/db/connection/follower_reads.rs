//! Implements follower reads: read-only SQL connections that use this node's own copy of a database, even if
//! the node is not the leader.
//!
//! An ordinary connection works only on the leader, and becomes invalid when that node loses the leadership.
//! A *local* connection works on any node, so a client can spread its reads over the cluster. A local
//! connection never writes, and it survives changes of the leader.
//!
//! A follower's copy may lag behind the leader. The client therefore makes two demands: a maximum age of the
//! data, and a minimum log index. The index is the highest that the client has already seen, so that its
//! reads never go back in time. Before each read transaction, the connection waits until
//! [`LocalCopy`](crate::db::LocalCopy) reports that the copy meets these demands.

use super::DatabaseConnection;
use super::progress::RequestStage;
use crate::db::fairness::budget::ClientWatch;
use crate::db::{RequestFailure, Resources};
use crate::sqlite::SqliteStatement;
use crate::wire::failure;
use crate::wire::reads::{Freshness, SeenResponse};
use bytes::Bytes;
use std::sync::Arc;

/// The additional state of a local connection.
pub(super) struct Local {
    freshness: Freshness,
    /// Whether the client has named a log index beyond the end of the leader's log, and must be told to
    /// forget that index. See [`SeenResponse::is_lowered`].
    is_lowered: bool,
}

impl DatabaseConnection {
    /// Opens a local connection to a database that exists on this node. Its reads see a state that meets
    /// `freshness`.
    pub fn open_local(
        resources: &Arc<Resources>,
        name: &Bytes,
        watch: ClientWatch,
        freshness: Freshness,
    ) -> Result<DatabaseConnection, RequestFailure> {
        let database = resources.registry.get(name).filter(|database| database.vfs.exists());
        database.ok_or(failure::NO_SUCH_DATABASE)?;
        // A connection's statements are interrupted when its `Leadership` ends. A local connection must
        // survive that, so it gets a private `Leadership` that never ends.
        let mut connection = DatabaseConnection::open_in(resources, Arc::default(), name, watch)?;
        connection.database.vfs.let_restores_cancel_readers();
        connection.local = Some(Local { freshness, is_lowered: false });
        connection.is_read_only = true;
        Ok(connection)
    }

    /// Changes how fresh the state must be for later reads. Has no effect on a connection that is not local.
    pub fn set_freshness(&mut self, freshness: Freshness) {
        if let Some(local) = &mut self.local {
            *local = Local { freshness, is_lowered: false };
        }
    }

    /// Returns the log index up to which this connection has shown the database. The client passes the index
    /// to the next node that it reads from, so that it never sees an older state there.
    pub fn seen(&self) -> SeenResponse {
        let is_lowered = self.local.as_ref().is_some_and(|local| local.is_lowered);
        SeenResponse { index: self.database.vfs.changed_by(), is_lowered }
    }

    /// Waits until this node's copy is fresh enough for a new read transaction.
    pub(super) async fn confirm_local(&mut self) -> Result<(), RequestFailure> {
        let Some(Local { freshness, .. }) = self.local else { return Ok(()) };
        if !self.resources.copy.is_fresh(freshness) || !self.database.vfs.exists() {
            self.budget.suspend();
            let stage = self.progress.enter(RequestStage::Leadership);
            // Boxing keeps the timers of this wait from enlarging the future of every statement.
            Box::pin(self.resources.reach_database(&self.database.name, freshness)).await?;
            self.progress.enter(stage);
            self.budget.restart();
        }
        // The copy is accepted although it lacks the entry that the client has seen. That happens only if the
        // leader has confirmed the copy as current, so the client's index is beyond the end of the log.
        if freshness.seen > self.resources.registry.vfs().index() {
            self.local = Some(Local { freshness: Freshness { seen: 0, ..freshness }, is_lowered: true });
        }
        Ok(())
    }

    /// Whether `statement` is a BEGIN on a local connection with linearizable reads. BEGIN reads nothing, so
    /// it can skip the round trip to the leader.
    pub(super) fn begins_locally(&self, statement: &SqliteStatement) -> bool {
        let is_begin = |sql: Vec<u8>| {
            sql.trim_ascii_start().get(..5).is_some_and(|word| word.eq_ignore_ascii_case(b"BEGIN"))
        };
        self.local.as_ref().is_some_and(|local| local.freshness.max_age_ms == 0)
            && statement.sql().is_ok_and(is_begin)
    }

    /// Returns the error for a write on this read-only connection: either the connection is local, or its
    /// client has no right to write.
    pub(super) fn why_read_only(&self) -> RequestFailure {
        if self.local.is_some() { failure::COPY_IS_READ_ONLY } else { failure::MAY_ONLY_READ }.into()
    }
}

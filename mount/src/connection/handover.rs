//! Saves a SQLite connection's state, and restores it in the [mount]'s next worker process.
//!
//! The mount's *worker* is the process that answers the kernel's FUSE requests. For each SQLite connection of
//! an application, the worker has a [`MountConnection`], which tracks that connection's locks and
//! transaction.
//!
//! The worker can crash or be replaced for an upgrade while applications have transactions open. So whenever
//! a FUSE request changes a `MountConnection`, the worker saves the new state as a record in shared memory.
//! The next worker rebuilds the `MountConnection` from that record, without contacting the cluster.
//!
//! This file has the methods for both steps. [`super::record`] defines the record, and explains why a
//! transaction survives.
//!
//! [mount]: ../../../docs/internals/glossary.md#mount

use dqlite_client::main_file::codes::UNKNOWN;
use dqlite_client::main_file::first_page::Cookie;
use dqlite_client::main_file::wal::ConnectionWal;
use dqlite_client::main_file::{Error, MainFile, PageSource, error};
use dqlite_client::pages::{CommitTicket, FencingToken};

use super::MountConnection;
use super::creation::Creation;
use super::record::SavedConnection;
use super::state::{ConnectionHealth, SqliteFileState};

impl MountConnection {
    /// Saves the connection's record. Must be called at the end of each call, before the kernel gets the
    /// reply.
    pub fn save(&mut self) {
        self.store_record(false);
    }

    pub(super) fn store_record(&mut self, keeps_ticket: bool) {
        let write_failure = self.write_failure.as_ref().map(|failure| failure.code);
        self.saved.store(self.state, &mut self.main, &self.wal, write_failure, keeps_ticket);
    }

    /// Replaces the fencing token, which names the holder of `dqlite run --lock` for whom later writes are
    /// made.
    pub fn set_token(&mut self, token: Option<FencingToken>) {
        self.main.source().set_token(token);
    }

    /// Returns whether the record has a commit ticket, which means that an earlier worker may have sent the
    /// commit of the open transaction.
    pub(super) fn has_ticket(&self) -> bool {
        self.saved.record().ticket.is_some()
    }

    /// Returns the error for a transaction that this worker cannot send, for example because its temporary
    /// file has failed. The outcome is unknown if an earlier worker may have sent the commit.
    pub(super) fn unsent_error(&self, cause: Error) -> Error {
        if !self.has_ticket() {
            return cause;
        }
        error(
            UNKNOWN,
            format!("the mount's previous worker process may have committed the transaction: {cause}"),
        )
    }

    /// Rebuilds a connection from the record of an earlier worker, which may have died at any moment. Sends
    /// no request to the cluster.
    pub fn resume(source: Box<dyn PageSource>, saved: SavedConnection) -> MountConnection {
        let record = saved.record();
        let wal = saved.load_wal();
        let mut connection = MountConnection::inherit(source, saved, record.state, record.cookie, wal);
        let refusal = |code| error(code, "nothing was committed, for a reason that was logged before");
        connection.write_failure = record.write_failure.map(refusal);
        if record.has_view {
            let ticket = record.ticket.and_then(CommitTicket::from_bytes);
            connection.main.return_to(record.bookmark, record.state.pages, ticket);
            if connection.may_commit() {
                connection.main.source().assume_lock();
            }
        }
        connection
    }

    /// Builds a connection from the given parts, without a read transaction in the cluster. The next
    /// transaction begins with an empty WAL.
    pub(super) fn inherit(
        source: Box<dyn PageSource>,
        saved: SavedConnection,
        state: SqliteFileState,
        cookie: Cookie,
        wal: ConnectionWal,
    ) -> MountConnection {
        let main = MainFile::resume(source, cookie);
        let mut connection = MountConnection {
            main,
            wal,
            saved,
            state,
            needs_restart: true,
            write_failure: None,
            creation: Creation::Over,
            seems_empty: false,
            may_hide_errors: false,
        };
        // This worker has not seen the pages that SQLite has read, so it must assume the worst. An idle,
        // sound connection is the exception: it gets another schema cookie, and so reads its schema again.
        connection.may_hide_errors =
            !connection.is_idle() || connection.is_exclusive() || state.condition != ConnectionHealth::Sound;
        let keeps_lock = connection.is_exclusive() && connection.may_commit();
        connection.main.source().keep_lock(keeps_lock);
        connection
    }
}

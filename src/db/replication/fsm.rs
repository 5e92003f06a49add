//! Implements the replicated state machine: applies committed Raft entries to the databases, and captures and
//! restores snapshots of them.
//!
//! A log entry contains the pages that a transaction has changed. So the state machine executes no SQL and
//! only copies pages, which is fast enough to run on the thread that runs Raft.
//!
//! A committed entry takes one of two paths. If this node has executed the transaction itself as the leader,
//! the pages are already in the database but hidden from readers, and [`Fsm::publish`] makes them visible.
//! Any other entry, from another leader or from the log on disk, is decoded and applied by [`Fsm::apply`].
//!
//! A large transaction is [staged](super::staging): it arrives as several entries with pages (*pieces*), and
//! a final entry that commits them. The state machine sets the pieces aside until that final entry. The
//! snapshot format cannot store pieces, so a snapshot that ended between the first piece and the final entry
//! would lose them. While any pieces are set aside, [`Fsm::capture`] therefore returns the state at the log
//! index before the first piece. A server that starts from that snapshot finds all pieces in the log after
//! it.

use super::command::{self, CommandError, Frames, LogCommand, StagedCommit};
use super::snapshot::Snapshot;
use crate::db::registry::DatabaseRegistry;
use crate::db::{Effect, Proposal};
use crate::vfs::{self, DatabaseDefect, VfsPage};
use bytes::Bytes;
use parking_lot::Mutex;
use std::sync::Arc;

type Pages = Vec<(u32, VfsPage)>;

/// The reason why a committed entry or a snapshot cannot be applied. Except after [`FsmError::Busy`], the
/// node must stop, because skipping an entry would make its databases differ from those of other servers.
#[derive(Debug, thiserror::Error)]
pub enum FsmError {
    /// The command cannot be decoded.
    #[error(transparent)]
    Command(#[from] CommandError),
    /// The database cannot be changed at the moment. Nothing has changed, and the caller must try again.
    /// Either a session of an earlier leadership, which is about to end, still holds a lock or has
    /// speculative transactions. Or, in disk mode, there is no memory for another piece until pages have been
    /// moved to the disk.
    #[error("database {database:?} is in use")]
    Busy {
        /// The name of the database.
        database: String,
    },
    /// Pieces are missing at a staged commit, because C dqlite has taken a snapshot between them.
    #[error(
        "database {database:?} lacks a part of a large transaction: move the data directory of this node \
         aside, and let it join again"
    )]
    PiecesMissing {
        /// The name of the database.
        database: String,
    },
    /// The VFS could not apply the change.
    #[error("database {database:?}: {source}")]
    Vfs {
        /// The name of the database.
        database: String,
        /// The error that the VFS has returned.
        source: vfs::Error,
    },
}

impl FsmError {
    fn of(database: &Bytes, source: vfs::Error) -> FsmError {
        let database = String::from_utf8_lossy(database).into_owned();
        match source {
            vfs::Error::Busy => FsmError::Busy { database },
            source => FsmError::Vfs { database, source },
        }
    }
}

/// The state machine that consists of all databases of a node.
pub struct Fsm {
    pub(super) registry: Arc<DatabaseRegistry>,
    /// While any pieces are set aside: the last log index at which there were none, and the state of the
    /// databases at that index. Snapshots use this state.
    before_staging: Mutex<Option<(u64, Snapshot)>>,
}

impl Fsm {
    /// Creates the state machine for the databases of `registry`.
    pub fn new(registry: Arc<DatabaseRegistry>) -> Fsm {
        Fsm { registry, before_staging: Mutex::default() }
    }

    /// Applies a committed command that this node has not executed itself. The command comes from another
    /// leader, or from the log on disk.
    pub fn apply(&self, payload: Bytes) -> Result<(), FsmError> {
        let mark = command::mark(&payload);
        let vfs = self.registry.vfs();
        let name = match command::decode(payload)? {
            LogCommand::Inert => return Ok(()),
            LogCommand::Frames(frames) => {
                let pages = pages_of(&frames);
                self.append(&frames.database, frames.has_page_clients, |left| {
                    if vfs.has(DatabaseDefect::PiecesSurviveRollback) {
                        return [left, pages].concat();
                    }
                    vfs::free_in_background(left);
                    pages
                })?;
                frames.database
            }
            LogCommand::Piece(offset, frames) => {
                if offset > 0 && !vfs.staged().has_room(&vfs.page_store(), vfs.index()) {
                    return Err(FsmError::of(&frames.database, vfs::Error::Busy));
                }
                self.stage(&frames.database, offset, pages_of(&frames));
                frames.database
            }
            LogCommand::StagedCommit(StagedCommit { database, pages, has_page_clients, .. }) => {
                if vfs.staged().count(&database) != pages {
                    let database = String::from_utf8_lossy(&database).into_owned();
                    return Err(FsmError::PiecesMissing { database });
                }
                self.append(&database, has_page_clients, |staged| staged)?;
                database
            }
        };
        self.registry.ids().add(vfs.index(), &name, mark);
        self.registry.note_applied();
        Ok(())
    }

    /// Applies a transaction to the database `name`, and ends any staging for that database. The closure
    /// `pages` receives the pages that were set aside for the database, and returns the pages to apply.
    fn append(
        &self,
        name: &Bytes,
        has_page_clients: bool,
        pages: impl FnOnce(Pages) -> Pages,
    ) -> Result<(), FsmError> {
        self.on_database(name, |database| {
            if has_page_clients {
                database.follow_page_clients();
            }
            database.append_with(|| pages(self.take_staged(name)))
        })
    }

    /// Sets aside one piece of a staged transaction. `offset` is the number of pages in the earlier pieces. A
    /// piece with offset 0 replaces any earlier pieces of the database, so an empty piece with offset 0
    /// discards them.
    fn stage(&self, name: &[u8], offset: usize, pages: Pages) {
        let vfs = self.registry.vfs();
        if pages.is_empty() && vfs.has(DatabaseDefect::PiecesSurviveRollback) {
            return;
        }
        vfs.staged().add(name, vfs.index(), offset, pages);
        vfs.page_store().request_move();
        if vfs.staged().is_empty() {
            *self.before_staging.lock() = None;
        } else if self.staging_after().is_none() {
            let state = self.capture();
            *self.before_staging.lock() = Some((vfs.index().saturating_sub(1), state));
        }
    }

    /// Removes and returns the pages that were set aside for a database, if there are any.
    fn take_staged(&self, name: &[u8]) -> Pages {
        let staged = self.registry.vfs().staged();
        let pages = staged.take(name);
        if !pages.is_empty() && staged.is_empty() {
            *self.before_staging.lock() = None;
        }
        pages
    }

    /// Drops the staged transactions that started before `index`, the first entry of a new term. The leader
    /// that started them can no longer commit them.
    pub fn begin_term(&self, index: u64) {
        let vfs = self.registry.vfs();
        for name in vfs.staged().names().iter().filter(|name| vfs.staged().first_index(name) < Some(index)) {
            if vfs.has(DatabaseDefect::FailoverAppliesPieces) {
                let _ = self.append(name, false, |staged| staged);
            }
            self.stage(name, 0, Vec::new());
        }
    }

    /// While any pieces are set aside, returns the last log index at which there were none. A snapshot must
    /// not go beyond that index.
    pub fn staging_after(&self) -> Option<u64> {
        self.before_staging.lock().as_ref().map(|(index, _)| *index)
    }

    /// Carries out a committed entry that this node has proposed. For a transaction, that makes its changes
    /// visible to readers.
    pub fn publish(&self, proposal: &Proposal) -> Result<(), vfs::Error> {
        let name = &proposal.database.name;
        match &proposal.effect {
            Effect::Commit => return self.publish_transaction(proposal),
            Effect::Piece { offset, pages } => self.stage(name, *offset, pages.clone()),
            Effect::Discard => self.stage(name, 0, Vec::new()),
        }
        self.registry.note_applied();
        Ok(())
    }

    fn publish_transaction(&self, proposal: &Proposal) -> Result<(), vfs::Error> {
        vfs::free_in_background(self.take_staged(&proposal.database.name));
        // Record the id before publishing. A session that sees no uncommitted transactions must be able to
        // find the ids of all committed ones.
        let mark = command::mark(&proposal.command);
        self.registry.ids().add(self.registry.vfs().index(), &proposal.database.name, mark);
        proposal.database.publish(proposal.transaction)?;
        self.registry.note_applied();
        Ok(())
    }

    /// Captures the committed state of all databases, without copying pages. While any pieces are set aside,
    /// returns the state at [`Fsm::staging_after`] instead.
    ///
    /// Deleted databases are left out, because C dqlite up to 1.18.2 aborts when it reads page 1 of such a
    /// database. Databases that were only opened are also left out, because they are not in the log, and
    /// other servers do not have them.
    pub fn capture(&self) -> Snapshot {
        if let Some((_, settled)) = &*self.before_staging.lock() {
            return settled.clone();
        }
        let live = self.registry.all().into_iter().filter(|d| d.vfs.exists());
        Snapshot { databases: live.map(|d| (d.name.clone(), d.vfs.capture())).collect() }
    }

    /// Replaces all databases with those of a snapshot, in one step. Databases that are not in the snapshot
    /// are deleted. After [`FsmError::Busy`], nothing has changed, and the caller must try again.
    pub fn replace(&self, snapshot: &Snapshot) -> Result<(), FsmError> {
        let restored = self.registry.restore(&snapshot.databases);
        restored.map_err(|(name, source)| FsmError::of(&name, source))?;
        self.registry.vfs().note_restored();
        self.registry.vfs().staged().clear();
        *self.before_staging.lock() = None;
        self.registry.ids().restart(self.registry.vfs().index());
        self.registry.note_applied();
        Ok(())
    }

    /// Removes all databases of a node that has no sessions yet, including those that a failed start has
    /// left in the VFS.
    pub fn clear(&self) {
        let vfs = self.registry.vfs();
        vfs.set_index(0);
        self.replace(&Snapshot { databases: Vec::new() }).expect("only a session can block a database");
        for database in vfs.databases() {
            vfs.remove_database(database.name());
        }
    }

    fn on_database(
        &self,
        name: &Bytes,
        change: impl FnOnce(&vfs::VfsDatabase) -> Result<(), vfs::Error>,
    ) -> Result<(), FsmError> {
        self.registry
            .with_database(name, |database| change(&database.vfs))
            .and_then(|r| r)
            .map_err(|source| FsmError::of(name, source))
    }
}

/// Copies the pages out of their log entry. If they were slices, a single page could keep a large entry in
/// memory.
fn pages_of(frames: &Frames) -> Pages {
    frames.pages.iter().map(|(number, image)| (*number, VfsPage::copy_of(image))).collect()
}

#[cfg(test)]
#[path = "fsm_test.rs"]
mod tests;

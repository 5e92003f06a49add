//! State machine: applies committed commands to the databases, captures and restores all of them. Runs in the
//! Raft thread and executes no SQL.

use super::command::{self, Command, CommandError, Frames, StagedCommit};
use super::snapshot::Snapshot;
use crate::db::registry::Registry;
use crate::db::{Effect, Proposal};
use crate::vfs::{self, DatabaseDefect, Page};
use bytes::Bytes;
use parking_lot::Mutex;
use std::sync::Arc;

type Pages = Vec<(u32, Page)>;

/// Reason why committed state cannot be applied to the databases. The node must stop, except after
/// [`Error::Busy`], because skipping a command would make its databases differ from those of other servers.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Command that cannot be decoded.
    #[error(transparent)]
    Command(#[from] CommandError),
    /// A session of an earlier leadership still holds a lock or has speculative transactions. It is about to
    /// end. Nothing has changed, so the caller must try again.
    #[error("database {database:?} is in use")]
    Busy {
        /// Name of the database.
        database: String,
    },
    /// A staged commit lacks pieces, because an older release has made a snapshot between them.
    #[error(
        "database {database:?} lacks a part of a large transaction: move the data directory of this server \
         aside, and let it join again"
    )]
    PiecesMissing {
        /// Name of the database.
        database: String,
    },
    /// Error of the VFS.
    #[error("database {database:?}: {source}")]
    Vfs {
        /// Name of the database.
        database: String,
        /// Error of the VFS.
        source: vfs::Error,
    },
}

impl Error {
    fn of(database: &Bytes, source: vfs::Error) -> Error {
        let database = String::from_utf8_lossy(database).into_owned();
        match source {
            vfs::Error::Busy => Error::Busy { database },
            source => Error::Vfs { database, source },
        }
    }
}

/// All databases of a node as one state machine.
pub struct Fsm {
    registry: Arc<Registry>,
    /// Last index without staged pages, and the state there. Set while there are staged pages.
    settled: Mutex<Option<(u64, Snapshot)>>,
}

impl Fsm {
    /// Creates the state machine for the databases of `registry`.
    pub fn new(registry: Arc<Registry>) -> Fsm {
        Fsm { registry, settled: Mutex::default() }
    }

    /// Applies a committed command that this node has not executed: it comes from another leader, or from the
    /// log on disk.
    pub fn apply(&self, payload: Bytes) -> Result<(), Error> {
        let mark = command::mark(&payload);
        let vfs = self.registry.vfs();
        let name = match command::decode(payload)? {
            Command::Inert => return Ok(()),
            Command::Frames(frames) => {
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
            Command::Piece(offset, frames) => {
                if offset > 0 && !vfs.staged().has_room(&vfs.page_store()) {
                    return Err(Error::of(&frames.database, vfs::Error::Busy));
                }
                self.stage(&frames.database, offset, pages_of(&frames));
                frames.database
            }
            Command::StagedCommit(StagedCommit { database, pages, has_page_clients, .. }) => {
                if vfs.staged().count(&database) != pages {
                    let database = String::from_utf8_lossy(&database).into_owned();
                    return Err(Error::PiecesMissing { database });
                }
                self.append(&database, has_page_clients, |staged| staged)?;
                database
            }
        };
        self.registry.ids().add(vfs.index(), &name, mark);
        self.registry.note_applied();
        Ok(())
    }

    /// Applies a transaction. `pages` gets the staged pages of the database, and returns those to apply.
    fn append(
        &self,
        name: &Bytes,
        has_page_clients: bool,
        pages: impl FnOnce(Pages) -> Pages,
    ) -> Result<(), Error> {
        self.on_database(name, |database| {
            if has_page_clients {
                database.follow_page_clients();
            }
            database.append_with(|| pages(self.take_staged(name)))
        })
    }

    /// Keeps a piece aside, which follows `offset` pages of its transaction.
    fn stage(&self, name: &[u8], offset: usize, pages: Pages) {
        let vfs = self.registry.vfs();
        if pages.is_empty() && vfs.has(DatabaseDefect::PiecesSurviveRollback) {
            return;
        }
        vfs.staged().add(name, vfs.index(), offset, pages);
        vfs.page_store().request_move();
        if vfs.staged().is_empty() {
            *self.settled.lock() = None;
        } else if self.staging_after().is_none() {
            let state = self.capture();
            *self.settled.lock() = Some((vfs.index().saturating_sub(1), state));
        }
    }

    /// Ends the staging for a database, if it has one, and returns its pages.
    fn take_staged(&self, name: &[u8]) -> Pages {
        let staged = self.registry.vfs().staged();
        let pages = staged.take(name);
        if !pages.is_empty() && staged.is_empty() {
            *self.settled.lock() = None;
        }
        pages
    }

    /// Drops the pieces before the first entry of a term, whose leader cannot commit them any more.
    pub fn begin_term(&self, index: u64) {
        let vfs = self.registry.vfs();
        for name in vfs.staged().names().iter().filter(|name| vfs.staged().first_index(name) < Some(index)) {
            if vfs.has(DatabaseDefect::FailoverAppliesPieces) {
                let _ = self.append(name, false, |staged| staged);
            }
            self.stage(name, 0, Vec::new());
        }
    }

    /// Returns the last index at which there were no staged pages, if there are some now.
    pub fn staging_after(&self) -> Option<u64> {
        self.settled.lock().as_ref().map(|(index, _)| *index)
    }

    /// Publishes a committed transaction that this node has executed.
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
        // A session that finds the pipeline empty must find the ids of all its transactions.
        let mark = command::mark(&proposal.command);
        self.registry.ids().add(self.registry.vfs().index(), &proposal.database.name, mark);
        proposal.database.publish(proposal.transaction)?;
        self.registry.note_applied();
        Ok(())
    }

    /// Captures the committed state of all databases by reference. Omits deleted databases, because C
    /// releases up to 1.18.2 abort when they read page 1 of one. Also omits databases that were only opened,
    /// because they are not in the log, and other servers do not have them. While there are staged pages,
    /// returns the state at [`Fsm::staging_after`].
    pub fn capture(&self) -> Snapshot {
        if let Some((_, settled)) = &*self.settled.lock() {
            return settled.clone();
        }
        let live = self.registry.all().into_iter().filter(|d| d.vfs.exists());
        Snapshot { databases: live.map(|d| (d.name.clone(), d.vfs.capture())).collect() }
    }

    /// Replaces the databases by those of a snapshot in one step. Databases that are not in it are deleted.
    /// After [`Error::Busy`], nothing has changed, and the caller must try again.
    pub fn replace(&self, snapshot: &Snapshot) -> Result<(), Error> {
        let restored = self.registry.restore(&snapshot.databases);
        restored.map_err(|(name, source)| Error::of(&name, source))?;
        self.registry.vfs().note_restored();
        self.registry.vfs().staged().clear();
        *self.settled.lock() = None;
        self.registry.ids().restart(self.registry.vfs().index());
        self.registry.note_applied();
        Ok(())
    }

    fn on_database(
        &self,
        name: &Bytes,
        change: impl FnOnce(&vfs::VfsDatabase) -> Result<(), vfs::Error>,
    ) -> Result<(), Error> {
        self.registry
            .with_database(name, |database| change(&database.vfs))
            .and_then(|r| r)
            .map_err(|source| Error::of(name, source))
    }
}

/// Copies the pages from their log entry. Otherwise one of them would keep a large entry in memory.
fn pages_of(frames: &Frames) -> Pages {
    frames.pages.iter().map(|(number, image)| (*number, Page::copy_of(image))).collect()
}

#[cfg(test)]
#[path = "fsm_test.rs"]
mod tests;

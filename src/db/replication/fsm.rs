//! State machine: applies committed commands to the databases, captures and restores all of them. Runs in the
//! Raft thread and executes no SQL.

use super::command::{self, Command, CommandError};
use super::snapshot::Snapshot;
use crate::db::Proposal;
use crate::db::registry::Registry;
use crate::vfs::{self, PageRef, page_from};
use bytes::Bytes;
use std::sync::Arc;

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
}

impl Fsm {
    /// Creates the state machine for the databases of `registry`.
    pub fn new(registry: Arc<Registry>) -> Fsm {
        Fsm { registry }
    }

    /// Applies a committed command that this node has not executed: it comes from another leader, or from the
    /// log on disk.
    pub fn apply(&self, payload: Bytes) -> Result<(), Error> {
        let mark = command::mark(&payload);
        let Command::Frames(frames) = command::decode(payload)? else { return Ok(()) };
        let pages: Vec<(u32, PageRef)> =
            frames.pages.iter().map(|(number, image)| (*number, page(image))).collect();
        self.on_database(&frames.database, |database| {
            if frames.has_page_clients {
                database.follow_page_clients();
            }
            database.append(&pages)
        })?;
        self.registry.ids().add(self.registry.vfs().index(), &frames.database, mark);
        self.registry.note_applied();
        Ok(())
    }

    /// Publishes a committed transaction that this node has executed.
    pub fn publish(&self, proposal: &Proposal) -> Result<(), vfs::Error> {
        // A session that finds the pipeline empty must find the ids of all its transactions.
        let mark = command::mark(&proposal.command);
        self.registry.ids().add(self.registry.vfs().index(), &proposal.database.name, mark);
        proposal.database.publish(proposal.transaction)?;
        self.registry.note_applied();
        Ok(())
    }

    /// Captures the committed state of all databases by reference. Omits deleted databases, because C
    /// releases up to 1.18.2 abort when they read page 1 of one. Also omits databases that were only opened,
    /// because they are not in the log, and other servers do not have them.
    pub fn capture(&self) -> Snapshot {
        let live = self.registry.all().into_iter().filter(|d| d.vfs.exists());
        Snapshot { databases: live.map(|d| (d.name.clone(), d.vfs.capture())).collect() }
    }

    /// Replaces the databases by those of a snapshot in one step. Databases that are not in it are deleted.
    /// After [`Error::Busy`], nothing has changed, and the caller must try again.
    pub fn replace(&self, snapshot: &Snapshot) -> Result<(), Error> {
        let restored = self.registry.restore(&snapshot.databases);
        restored.map_err(|(name, source)| Error::of(&name, source))?;
        self.registry.vfs().note_restored();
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

/// Copies a page from its log entry. Otherwise the page would keep a large entry in memory.
fn page(image: &Bytes) -> PageRef {
    page_from(image).expect("a decoded command has whole pages")
}

#[cfg(test)]
#[path = "fsm_test.rs"]
mod tests;

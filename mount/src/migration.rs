//! Takes over the open connections of a [mount] whose worker process is of release 0.1.2.
//!
//! The mount's *worker* is the process that answers the kernel's requests.
//!
//! When `dqlite mount` is upgraded, a new worker continues the applications' SQLite connections from the
//! state that the old worker has saved in shared memory. Release 0.1.2 uses another format for that state,
//! which this module reads and converts.
//!
//! The old format does not include open transactions. A worker of 0.1.2 therefore waits up to 5 s for a
//! moment without transactions before it exits. A transaction that is still open then fails, and the
//! application must reopen its connection. A commit that the old worker had already sent is the exception:
//! the new worker asks the cluster for its outcome, so the application learns whether it was applied.
//!
//! [mount]: ../../docs/internals/glossary.md#mount

use std::collections::HashMap;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use dqlite_client::main_file::codes::{IOERR_WRITE, UNKNOWN};
use dqlite_client::main_file::first_page::Cookie;
use dqlite_client::main_file::wal::{ConnectionWal, FRAME_HEADER_BYTES, WalOutline};
use dqlite_client::main_file::{Error, PageSource, error};
use dqlite_client::pages::CommitTicket;
use serde::Deserialize;

use crate::connection::{
    ConnectionHealth, FileUsage, LockOwnerId, MountConnection, SavedConnection, SqliteFileState,
};
use crate::database::MountedDatabase;
use crate::records::{MountRecordKind, MountRecords, RecordCell};

/// The state of a connection as a worker of 0.1.2 saves it, inside the record of the open files. Later
/// workers save this state in a separate record.
#[derive(Deserialize)]
pub struct OldConnection {
    mode: FileUsage,
    may_write: bool,
    pages: u32,
    file_user: Option<LockOwnerId>,
    index_user: Option<LockOwnerId>,
    has_process_locks: bool,
    cookie: (u32, Option<u32>),
    pinned_digest: Option<u64>,
    /// The committed frames in the WAL of a connection in exclusive locking mode.
    frames: OldFrames,
    has_open_frames: bool,
}

#[derive(Deserialize)]
struct OldFrames {
    count: usize,
    /// Page numbers of the first frames. The list may be shorter than `count`.
    page_numbers: Vec<u32>,
}

impl OldConnection {
    /// Converts the saved state into a connection. A connection that may be in a transaction is marked as
    /// `Migrated`, or as `Broken` if it is in exclusive mode and has uncommitted frames.
    pub fn resume(self, source: Box<dyn PageSource>, saved: SavedConnection) -> MountConnection {
        let OldConnection { mode, may_write, pages, file_user, index_user, has_process_locks, .. } = self;
        let condition = match mode {
            FileUsage::Exclusive if self.has_open_frames => {
                ConnectionHealth::Broken { may_have_writes: true }
            }
            FileUsage::Wal => ConnectionHealth::Migrated,
            _ => ConnectionHealth::Sound,
        };
        let pinned_digest = self.pinned_digest.filter(|_| !self.has_open_frames);
        let state = SqliteFileState {
            mode,
            condition,
            may_write,
            pages,
            pinned_digest,
            ..SqliteFileState::default()
        };
        let state = SqliteFileState { file_user, index_user, has_process_locks, ..state };
        let mut cookie = Cookie { offset: self.cookie.0, highest_shown: self.cookie.1, gap: None };
        cookie.note_failure();
        let OldFrames { count, mut page_numbers } = self.frames;
        page_numbers.resize(count, 0);
        let outline = WalOutline { committed: count, has_committed: count > 0, ..WalOutline::default() };
        let wal = ConnectionWal::resume(outline, page_numbers, Vec::new(), saved.spilled(0..0));
        MountConnection::inherit(source, saved, state, cookie, wal)
    }
}

#[derive(Deserialize)]
struct CommitRecord {
    serial: u64,
    write: Range<u64>,
    ticket: Option<[u8; CommitTicket::SIZE]>,
}

/// A commit that the worker of 0.1.2 may have sent. It is kept until SQLite goes on to something else.
pub struct OldCommit {
    /// Byte range of the write to the WAL that completes the commit.
    write: Range<u64>,
    ticket: CommitTicket,
    _cell: RecordCell,
}

impl OldCommit {
    /// Returns all such commits, by the serial numbers of their connections.
    pub fn resume_all(records: &Arc<MountRecords>) -> io::Result<HashMap<u64, OldCommit>> {
        let sent = |(CommitRecord { serial, write, ticket }, _cell)| {
            Some((serial, OldCommit { write, ticket: CommitTicket::from_bytes(ticket?)?, _cell }))
        };
        Ok(records.take(MountRecordKind::OldCommit)?.into_iter().filter_map(sent).collect())
    }

    /// Handles a write to the WAL if it belongs to this commit. For the committing write itself, asks the
    /// cluster for the outcome. Corrected checksums and padding are accepted and ignored.
    ///
    /// In exclusive locking mode, no unlock ends a commit. There, any other write begins the next
    /// transaction, and the result is `None`.
    pub fn answer(
        &self,
        database: &MountedDatabase,
        write: Range<u64>,
        is_exclusive: bool,
    ) -> Option<Result<(), Error>> {
        if write != self.write {
            let is_checksum =
                write.end - write.start == FRAME_HEADER_BYTES as u64 && write.end < self.write.end;
            return (is_checksum || !is_exclusive).then_some(Ok(()));
        }
        Some(match database.session().and_then(|mut session| session.outcome(&self.ticket)) {
            Ok(true) => Ok(()),
            Ok(false) => {
                Err(error(IOERR_WRITE, "the worker has ended before it was stored: retry the transaction"))
            }
            Err(failure) => Err(error(UNKNOWN, failure.message)),
        })
    }
}

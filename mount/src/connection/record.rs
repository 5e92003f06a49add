//! Keeps a copy of a SQLite connection's open transaction in shared memory, so that the transaction survives
//! a crash of the [mount]'s worker process.
//!
//! The mount's *worker* is the process that answers the kernel's FUSE requests. If the worker dies, its
//! parent process starts another worker, which runs all unanswered requests again. The application notices
//! only a pause.
//!
//! To continue a transaction, the new worker needs the connection's locks, the WAL frames that are not
//! committed yet, and the *[version]* that the transaction reads: a state of the database, named by its Raft
//! log index. The *record* defined here holds the locks and the version, and the frames are saved next to it.
//! Most frames of a large transaction are in a temporary file instead, which outlives the worker too.
//!
//! # Why a crash is safe at any moment
//!
//! The worker saves the record before it replies to a request that has changed the record. So a request that
//! has a reply is always reflected in the record. A request without a reply may or may not be reflected, and
//! every request handler is written to give the same result in both cases.
//!
//! A commit needs more care, because the cluster may have applied it before the crash. Before the worker
//! sends a commit, it adds a *ticket* to the record: a random id for the commit, and the version on which the
//! commit is based. The next worker sends the commit again with the same ticket, so the leader can recognise
//! the repetition.
//!
//! # Example
//!
//! A transaction reads version 41 of a database, and changes pages 2 and 7.
//!
//! 1. SQLite writes the frame of page 2 to the WAL. Worker W1 saves the frame and the record, and replies.
//! 2. SQLite writes the frame of page 7, which is the commit frame. W1 saves that frame and the ticket (id
//!    900, version 41), and sends the commit to the leader. W1 is killed before it can reply to SQLite.
//! 3. Worker W2 loads the record and the frames, and runs SQLite's unanswered write again. W2 finds the
//!    ticket, and sends the commit with id 900 and version 41.
//!
//! There are three possible outcomes:
//!
//! * W1's commit was applied. The leader recognises id 900, and reports success without applying it again.
//! * W1's commit never arrived, and the database is still at version 41. The leader applies W2's commit.
//! * W1's commit never arrived, and another client has committed since. The leader refuses, the write fails,
//!   and SQLite rolls back.
//!
//! If W2 chose a new id, the leader would refuse in the first case too, because the database is past version
//! 41. The application would get an error for a transaction that is committed.
//!
//! [mount]: ../../../docs/internals/glossary.md#mount
//! [version]: ../../../docs/internals/glossary.md#version

use std::io;
use std::ops::Range;
use std::sync::Arc;

use dqlite_client::main_file::first_page::Cookie;
use dqlite_client::main_file::spill::SpilledFrames;
use dqlite_client::main_file::wal::{ConnectionWal, FRAME_BYTES, HEADER_BYTES, WalOutline};
use dqlite_client::main_file::{Bookmark, MainFile, TransactionPhase, Version};
use dqlite_client::pages::{CommitTicket, PageSession};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::state::{FileUsage, SqliteFileState};
use crate::log;
use crate::records::{Inherited, MappedRecord, RecordStream, SpillStream, StreamName};

/// Everything that the next worker needs to continue a connection, apart from the WAL frames. The encoding
/// (postcard) has no field names, so any change to this type needs a new [`crate::records::VERSION`].
#[derive(Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct TransactionRecord {
    pub state: SqliteFileState,
    #[serde(with = "CookieFields")]
    pub cookie: Cookie,
    /// Whether a transaction is open and reads the state that `bookmark` identifies.
    pub has_view: bool,
    #[serde(with = "BookmarkFields")]
    pub bookmark: Bookmark,
    #[serde(with = "OutlineFields")]
    wal: WalOutline,
    /// Position in the WAL of the first frame that [`SavedConnection::frames`] holds.
    first_frame: usize,
    /// Error code with which the commit of the open transaction will fail, if that is known already.
    pub write_failure: Option<i32>,
    /// Ticket of a commit that may have been sent to the leader.
    pub ticket: Option<[u8; CommitTicket::SIZE]>,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Cookie")]
struct CookieFields {
    offset: u32,
    highest_shown: Option<u32>,
    gap: Option<u32>,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Bookmark")]
struct BookmarkFields {
    #[serde(with = "VersionFields")]
    version: Version,
    size: u32,
    exists: bool,
    is_overtaken: bool,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Version")]
struct VersionFields {
    index: u64,
    digest: u64,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "WalOutline")]
struct OutlineFields {
    committed: usize,
    open: usize,
    writes_page_first: bool,
    has_committed: bool,
}

/// A connection's storage in shared memory: its [`TransactionRecord`], the frames of its latest write
/// transaction, and the page numbers of all committed frames in its WAL.
pub struct SavedConnection {
    record: Arc<Mutex<MappedRecord<TransactionRecord>>>,
    /// The frames from `first_frame` on, without those in `spill`.
    frames: RecordStream,
    spill: SpillStream,
    first_frame: usize,
    page_numbers: RecordStream,
    stored_page_numbers: usize,
}

impl SavedConnection {
    /// Takes over the storage of the connection with this serial number from an earlier worker, or allocates
    /// new storage.
    pub fn open(serial: u64, inherited: &mut Inherited) -> io::Result<SavedConnection> {
        let record: MappedRecord<TransactionRecord> = inherited.mapped_record(serial)?;
        Ok(SavedConnection {
            frames: inherited.stream(serial, StreamName::Frames),
            spill: SpillStream::open(inherited.stream(serial, StreamName::SpillTable)),
            first_frame: record.get().first_frame,
            page_numbers: inherited.stream(serial, StreamName::PageNumbers),
            stored_page_numbers: record.get().wal.committed,
            record: Arc::new(Mutex::new(record)),
        })
    }

    /// Makes `session` add the ticket of each commit to the record before the commit is sent.
    pub fn watch(&self, session: &mut PageSession) {
        let mapped = self.record.clone();
        session.before_commit(Box::new(move |ticket| {
            let mut mapped = mapped.lock();
            let record = TransactionRecord { ticket: Some(ticket.to_bytes()), ..*mapped.get() };
            mapped.set(record);
        }));
    }

    /// Saves bytes that SQLite has written at `offset` in the WAL, to a frame that is not committed yet.
    pub(super) fn add_to_frames(&mut self, wal: &ConnectionWal, offset: u64, bytes: &[u8]) {
        if !wal.has_committed() {
            self.first_frame = wal.committed_frames();
        }
        let Some(offset) = offset.checked_sub(HEADER_BYTES as u64) else { return };
        let frame = (offset / FRAME_BYTES as u64) as usize;
        if let Some(start) = self.offset_of(frame, &wal.spilled_frames()) {
            self.frames.write(start + offset % FRAME_BYTES as u64, bytes);
        }
    }

    /// Saves the open frames that the WAL has just moved from the disk back to memory, if there are any. The
    /// frames on disk are freed afterwards, so the next worker finds all frames in one of the two places.
    pub(super) fn add_moved_frames(&mut self, wal: &ConnectionWal) {
        if !wal.spilled_frames().is_empty() {
            return;
        }
        let Some(first) = self.spill.first_frame().filter(|first| *first >= wal.committed_frames()) else {
            return;
        };
        log::say_once(
            "a large transaction stays in memory, because the temporary directory has too little room: make \
             room, or restart the mount with another directory in SQLITE_TMPDIR",
        );
        for frame in first..wal.frames() {
            if let (Some(start), Some(bytes)) = (self.offset_of(frame, &(0..0)), wal.frame_in_memory(frame)) {
                self.frames.write(start, bytes);
            }
        }
        self.spill.free();
    }

    /// Returns where `self.frames` has the frame at this position of the WAL, if it has that frame.
    fn offset_of(&self, frame: usize, spilled: &Range<usize>) -> Option<u64> {
        if spilled.contains(&frame) {
            return None;
        }
        let skipped = if frame >= spilled.end { spilled.len() } else { 0 };
        Some(frame.checked_sub(self.first_frame + skipped)? as u64 * FRAME_BYTES as u64)
    }

    /// Stops leaving room for the frames of a commit that the WAL has freed. SQLite may still append copies
    /// of the commit frame as padding.
    pub(super) fn skip_committed_frames(&mut self, wal: &ConnectionWal) {
        self.first_frame = wal.committed_frames();
    }

    /// Returns the connection's storage on disk, for a WAL that has these `frames` there.
    pub fn spilled(&self, frames: Range<usize>) -> SpilledFrames {
        SpilledFrames { storage: Box::new(self.spill.clone()), frames }
    }

    pub(super) fn record(&self) -> TransactionRecord {
        *self.record.lock().get()
    }

    /// Stores the record if it has changed. `keeps_ticket` is true only when a commit is about to be sent. At
    /// any other time the ticket of an earlier commit is dropped.
    pub(super) fn store(
        &mut self,
        state: SqliteFileState,
        main: &mut MainFile,
        wal: &ConnectionWal,
        write_failure: Option<i32>,
        keeps_ticket: bool,
    ) {
        let numbers = wal.page_numbers();
        if let Some(new) = numbers.get(self.stored_page_numbers..).filter(|new| !new.is_empty()) {
            let bytes: Vec<u8> = new.iter().flat_map(|number| number.to_ne_bytes()).collect();
            self.page_numbers.write(4 * self.stored_page_numbers as u64, &bytes);
        }
        self.stored_page_numbers = numbers.len();
        if wal.has_spilled_commit() {
            self.spill.set_committed_end(wal.spilled_frames().end);
        }
        let is_open = state.phase != TransactionPhase::Idle
            || matches!(state.mode, FileUsage::Snapshot | FileUsage::Exclusive);
        let mut mapped = self.record.lock();
        let record = TransactionRecord {
            state,
            cookie: *main.cookie(),
            has_view: is_open && main.has_view(),
            bookmark: main.source().bookmark(),
            wal: wal.outline(),
            first_frame: self.first_frame,
            write_failure,
            ticket: mapped.get().ticket.filter(|_| keeps_ticket),
        };
        mapped.set(record);
        if wal.spilled_frames().is_empty() {
            self.spill.free();
        }
        if record.needed_frames(wal.frames()).is_empty() {
            self.frames.shrink();
        }
    }

    pub(super) fn load_wal(&self) -> ConnectionWal {
        let record = self.record();
        let WalOutline { committed, open, .. } = record.wal;
        let mut numbers = vec![0; 4 * committed];
        self.page_numbers.read(0, &mut numbers);
        let numbers = numbers.as_chunks().0.iter().copied().map(u32::from_ne_bytes).collect();
        let needed = record.needed_frames(committed + open);
        let mut spilled = self.spill.frames(committed..committed + open);
        // The earlier worker may have ended between saving the record and freeing the frames on disk.
        if !needed.contains(&spilled.start) {
            spilled = 0..0;
        }
        let load_frame = |offset| {
            let mut bytes = Box::new([0; FRAME_BYTES]);
            self.frames.read(offset, &mut *bytes);
            bytes
        };
        let frames = needed.filter_map(|frame| self.offset_of(frame, &spilled)).map(load_frame).collect();
        ConnectionWal::resume(record.wal, numbers, frames, self.spilled(spilled))
    }
}

impl TransactionRecord {
    /// Returns the positions of the frames before `end` that the next worker needs, because the cluster
    /// cannot supply their pages. These are the uncommitted frames, and also the frames of the last commit if
    /// the version after that commit is unknown.
    fn needed_frames(&self, end: usize) -> Range<usize> {
        let is_overtaken = self.has_view && self.bookmark.is_overtaken;
        if is_overtaken { self.first_frame..end } else { self.wal.committed..end }
    }
}

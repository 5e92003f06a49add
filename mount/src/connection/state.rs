//! Defines the plain data that describes one SQLite connection on the [mount].
//!
//! The mount's *worker* is the process that answers the kernel's requests.
//!
//! The mount sees only file operations, so it infers from them what SQLite is doing: which locks SQLite
//! holds, and whether SQLite is opening, using or closing its WAL. [`SqliteFileState`] holds these
//! conclusions. It is serialized into shared memory after each call, so that another worker process can
//! continue the connection after a crash or an upgrade.
//!
//! [mount]: ../../../docs/internals/glossary.md#mount

use std::ops::RangeInclusive;

use dqlite_client::main_file::TransactionPhase;
use serde::{Deserialize, Serialize};

/// The kernel's id for the owner of a lock. The owner of a POSIX lock is a process, and the owner of an open
/// file description lock is an open file.
pub type LockOwnerId = u64;

/// Kind of change that a lock call asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LockKind {
    Shared,
    Exclusive,
    Unlock,
}

/// An `fcntl` call that takes or releases a lock on a range of bytes.
#[derive(Debug, Clone)]
pub struct FcntlLock {
    pub owner: LockOwnerId,
    pub kind: LockKind,
    pub bytes: RangeInclusive<u64>,
}

/// Way in which the application currently uses the connection's files.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum FileUsage {
    /// The main file is open. Nothing was locked, and at most the database header was read.
    #[default]
    Opened,
    /// The application reads without locks, and gets one fixed state of the database. The first lock ends
    /// this mode.
    Snapshot,
    /// SQLite has no WAL open. The mount shows a page 1 that tells SQLite to open the WAL.
    BeforeWal,
    /// SQLite has the WAL and the WAL-index open. This is the normal mode.
    Wal,
    /// SQLite has the exclusive lock on the main file, and runs the checkpoint with which it closes the WAL.
    ClosingWal,
    /// SQLite has closed the WAL, and still has the exclusive lock. A read at this point reveals exclusive
    /// locking mode, because SQLite would otherwise downgrade the lock first.
    WalClosed,
    /// SQLite has closed the WAL, and downgraded its lock to a shared lock. The mount shows a page 1 in which
    /// the journal mode has changed already, so that SQLite writes nothing.
    AfterWal,
    /// SQLite is in exclusive locking mode, and keeps the exclusive lock; see the module `exclusive`.
    Exclusive,
}

/// Whether a connection has failed permanently.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConnectionHealth {
    /// The connection works.
    #[default]
    Sound,
    /// Never used. A saved record identifies a variant by its position, and `Broken` must stay the third.
    Reserved,
    /// A read has failed permanently, so all later transactions fail. SQLite may have hidden that error from
    /// the application, and `may_have_writes` says whether the transaction may have written by then.
    Broken { may_have_writes: bool },
}

/// The previous read or write, in the cases where it determines the meaning of the next call.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum LastCall {
    #[default]
    Other,
    /// A read of the database header, which SQLite makes when it opens a database.
    Header,
    /// A read of the page in a WAL frame. A checkpoint writes that page to the main file next.
    Frame,
    /// A checkpoint's write of such a page to the main file.
    Copy,
    /// A write to the WAL whose transaction the cluster has committed. The same write arrives again after a
    /// crash of the worker, or after `EINTR`.
    Committed { offset: u64 },
}

/// Locks and mode of a connection.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SqliteFileState {
    pub mode: FileUsage,
    pub condition: ConnectionHealth,
    pub may_write: bool,
    /// Size of the main file in pages.
    pub pages: u32,
    /// Holder of the shared lock on the main file.
    pub file_user: Option<LockOwnerId>,
    /// Holder of the shared lock with which SQLite marks the WAL-index as in use.
    pub index_user: Option<LockOwnerId>,
    /// Whether the locks are owned by processes. Only then can the owner of a lock be compared with the owner
    /// that the kernel reports for a read or write.
    pub has_process_locks: bool,
    /// Owner of `locks`, and so of the open transaction.
    pub holder: Option<LockOwnerId>,
    /// Locks held on the WAL-index. Bit `n` stands for byte `120 + n`.
    pub locks: u8,
    #[serde(with = "Phases")]
    pub phase: TransactionPhase,
    /// Digest (checksum of the content) of the only state that a snapshot or a connection in exclusive mode
    /// may read. Set only while the version of that state is unknown.
    pub pinned_digest: Option<u64>,
    pub last_call: LastCall,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "TransactionPhase")]
enum Phases {
    Idle,
    Relocking,
    Reading,
    Writing,
}

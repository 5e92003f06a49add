//! Main file, WAL and WAL-index of one connection, as the kernel calls them. Turns errors into error numbers
//! and lines of the log.
//!
//! No error is `EIO`, `ENXIO` or `ERANGE`: after these SQLite reports damage, and some programs then discard
//! their database.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::SystemTime;

use dqlite::tooling::main_file::codes::{FULL, IOERR_LOCK, UNKNOWN, is_contention};
use dqlite::tooling::main_file::{Error, error};
use fuser::{Errno, INodeNo, Notifier};
use parking_lot::Mutex;

use super::attributes::Rights;
use super::connection::{Connection, Lock, LockKind, Owner};
use super::databases::Database;
use super::file_name::Part;
use super::index::{Change, Index};
use super::inodes::Node;
use super::log;

const ONLY_SQLITE_WRITES: &str = "only transactions of SQLite can change it, so it cannot be overwritten or \
    truncated. `dqlite restore` replaces it by a file";

/// Facts about the main file that do not change while it is open.
pub struct Identity {
    /// Number of the entry in the table of inodes.
    pub serial: u64,
    /// Inode that `fstat` shows.
    pub shown_inode: u64,
    pub modified: SystemTime,
    /// Owner and mode of the WAL and the index.
    pub companion_rights: Rights,
}

/// Files of a connection. Only [`OpenDatabase::main_bytes`] and the index never wait for the cluster.
pub struct OpenDatabase {
    pub database: Arc<Database>,
    pub identity: Identity,
    /// Index, whose lock is never held while a thread waits.
    pub index: Mutex<Index>,
    main_bytes: AtomicU64,
    state: Mutex<State>,
}

struct State {
    connection: Connection,
    /// Number of times that the index is open.
    open_indexes: usize,
}

impl OpenDatabase {
    pub fn new(database: Arc<Database>, identity: Identity, connection: Connection) -> OpenDatabase {
        OpenDatabase {
            database,
            identity,
            index: Mutex::new(Index::new()),
            main_bytes: AtomicU64::new(connection.main_bytes()),
            state: Mutex::new(State { connection, open_indexes: 0 }),
        }
    }

    /// Returns the size of the main file.
    pub fn main_bytes(&self) -> u64 {
        self.main_bytes.load(Ordering::SeqCst)
    }

    /// Whether the main file shows an inode of its own. SQLite shares locks among files with the same inode.
    pub fn is_private(&self) -> bool {
        self.identity.shown_inode == Node::File(self.identity.serial, Part::Main).inode()
    }

    fn with_connection<T>(&self, call: impl FnOnce(&mut Connection) -> T) -> T {
        let connection = &mut self.state.lock().connection;
        let result = call(connection);
        self.main_bytes.store(connection.main_bytes(), Ordering::SeqCst);
        result
    }

    /// Reads from the main file or the WAL.
    pub fn read(
        &self,
        part: Part,
        process: Option<Owner>,
        offset: u64,
        length: usize,
    ) -> Result<Vec<u8>, Errno> {
        let mut buffer = vec![0; length];
        let read = self.with_connection(|connection| match part {
            Part::Wal => connection.read_wal(process, offset, &mut buffer).map(|()| length),
            _ => connection.read_main(process, offset, &mut buffer),
        });
        buffer.truncate(read.map_err(|error| unreadable(&self.database.name, &error))?);
        Ok(buffer)
    }

    /// Writes to the WAL, which may commit.
    pub fn write_wal(&self, process: Option<Owner>, offset: u64, bytes: &[u8]) -> Result<(), Errno> {
        self.with_connection(|connection| connection.write_wal(process, offset, bytes)).map_err(|error| {
            log::commit_failed(&self.database.name, &error);
            match error.code {
                FULL => Errno::ENOSPC,
                UNKNOWN => Errno::ETIMEDOUT,
                _ => Errno::ECANCELED,
            }
        })
    }

    /// Answers a write to the main file or a change of its size. Those of a checkpoint are discarded.
    pub fn change_main(&self) -> Result<(), Errno> {
        if self.with_connection(Connection::change_main) {
            return Ok(());
        }
        Err(refuse_overwriting(&self.database.name))
    }

    /// Changes a lock.
    pub fn lock(&self, part: Part, lock: &Lock, kernel: &Notifier) -> Result<(), Errno> {
        if !self.is_private() && lock.kind != LockKind::Unlock {
            let problem = "a program locks it, but has not opened it as SQLite 3.31 and later do. Open it \
                for writing";
            log::refused(&self.database.name, problem);
            return Err(Errno::ENOLCK);
        }
        let locked = self.with_connection(|connection| match part {
            Part::Main => connection.lock_main(lock),
            Part::Index => connection.lock_index(lock, &mut |change| self.store_header(change, kernel)),
            Part::Wal => Ok(()),
        });
        let Err(error) = locked else { return Ok(()) };
        if lock.kind == LockKind::Unlock {
            log::commit_failed(&self.database.name, &error);
            return Ok(());
        }
        if !is_contention(&error) {
            log::refused(&self.database.name, &error.message);
        }
        Err(Errno::EAGAIN)
    }

    /// Changes the header of the index in the memory of the program, which is waiting for its lock. The
    /// kernel may first have to finish a read or a write of that page, so the index stays unlocked.
    fn store_header(&self, change: Change, kernel: &Notifier) -> Result<(), Error> {
        let (offset, bytes) = self.index.lock().apply(change);
        let inode = INodeNo(Node::File(self.identity.serial, Part::Index).inode());
        let stored = kernel.store(inode, offset, &bytes);
        stored.map_err(|cause| error(IOERR_LOCK, format!("the kernel does not take the WAL-index: {cause}")))
    }

    /// Whether a test of these bytes of the index finds a shared lock.
    pub fn seems_locked(&self, owner: Owner, bytes: &RangeInclusive<u64>) -> bool {
        self.with_connection(|connection| connection.seems_locked(owner, bytes))
    }

    /// Whether the WAL must seem deleted.
    pub fn has_left_wal(&self) -> bool {
        self.with_connection(|connection| connection.has_left_wal())
    }

    /// Whether a write transaction is open.
    pub fn is_writing(&self) -> bool {
        self.with_connection(|connection| connection.is_writing())
    }

    /// Ends the transaction, and returns when no call of the connection is under way any more.
    pub fn abort(&self) {
        self.with_connection(Connection::drop_locks);
    }

    /// Counts an open of the index.
    pub fn open_index(&self) {
        self.state.lock().open_indexes += 1;
    }

    /// Notes that a process has closed a descriptor of the index.
    pub fn flush_index(&self, process: Owner) {
        self.with_connection(|connection| connection.close_index(process));
    }

    /// Notes that an open index has lost its last descriptor. Locks that belong to an open file end only now.
    pub fn release_index(&self) {
        let mut state = self.state.lock();
        state.open_indexes -= 1;
        if state.open_indexes == 0 {
            state.connection.drop_locks();
        }
    }
}

/// Reports that a database cannot be read, and returns the number for that.
pub fn unreadable(database: &str, error: &Error) -> Errno {
    log::read_failed(database, error);
    Errno::ETIMEDOUT
}

/// Reports a write that bypasses SQLite, and returns the number for that.
pub fn refuse_overwriting(database: &str) -> Errno {
    log::refused(database, ONLY_SQLITE_WRITES);
    Errno::EPERM
}

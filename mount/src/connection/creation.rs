//! Makes `PRAGMA auto_vacuum` work on a database that does not exist yet, without letting `PRAGMA page_size`
//! take effect.
//!
//! The *mount* is the FUSE file system of `dqlite mount`, which shows a cluster's databases as SQLite files.
//! Its *worker* is the process that answers the kernel's requests.
//!
//! The mount normally shows SQLite a new database as a file that already has a page 1, which fixes the page
//! size at the 4096 bytes that the cluster requires. But SQLite can turn `auto_vacuum` on only for a file
//! without pages, and the mount sees no statements. So the file must seem empty in the connection's first
//! transaction, in which the pragma loads the schema, and in the second transaction, in which the pragma
//! writes.
//!
//! `PRAGMA page_size` works on an empty file too. The mount can learn SQLite's page size only from the length
//! of a read, and SQLite reads no page from an empty file. The mount therefore uses a property of SQLite: if
//! page 1 states another page size than expected, SQLite adopts that size, keeps its `auto_vacuum` setting,
//! and begins the transaction again. The second transaction so takes three rounds:
//!
//! 1. The file is not empty. SQLite reads 4096 bytes, which shows that its page size is right. The mount
//!    returns a page 1 that states a page size of 1024, to force another round.
//! 2. SQLite reads 1024 bytes. The mount returns the true page 1, and SQLite goes back to 4096.
//! 3. The file seems empty, and SQLite creates the database with its own `auto_vacuum` setting.
//!
//! After any other sequence of calls, such as a read of 8192 bytes in round 1, SQLite gets the ordinary
//! page 1. The same holds if the mount's worker process is replaced in between.

use dqlite_client::main_file::{PAGE_SIZE, first_page};

/// Page size that round 1 shows, to make SQLite begin the transaction again.
const OTHER_PAGE_SIZE: usize = 1024;

/// Progress of a connection through the first two transactions on a new database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Creation {
    /// The next transaction is the first, and sees an empty file.
    First,
    /// Round 1 of the second transaction: the next read of page 1 gets `OTHER_PAGE_SIZE`.
    Second,
    /// Round 2: the next read of page 1 gets the true page size.
    Returning,
    /// Round 3: SQLite's page size is right and cannot change any more, so the file can seem empty again.
    Checked,
    /// The connection needs no special treatment.
    Over,
}

impl Creation {
    /// Advances the state when a transaction or a round begins. `exists` says whether the cluster has the
    /// database. Returns whether the file must seem empty.
    pub fn begin(&mut self, exists: bool) -> bool {
        let (next, is_empty) = match *self {
            _ if exists => (Creation::Over, false),
            Creation::First => (Creation::Second, true),
            Creation::Checked => (Creation::Over, true),
            same => (same, false),
        };
        *self = next;
        is_empty
    }

    /// Advances the state at a read of page 1 in a transaction. In round 1, also changes the page size in
    /// `page`.
    pub fn show_first_page(&mut self, page: &mut [u8]) {
        *self = match (*self, page.len()) {
            (Creation::Second, PAGE_SIZE) => {
                first_page::set_page_size(page, OTHER_PAGE_SIZE);
                Creation::Returning
            }
            (Creation::Returning, OTHER_PAGE_SIZE) => Creation::Checked,
            _ => Creation::Over,
        };
    }
}

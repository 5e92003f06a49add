//! Makes `PRAGMA auto_vacuum` work on a database that does not exist yet, without letting `PRAGMA page_size`
//! take effect.
//!
//! The cluster supports only pages of 4096 bytes. SQLite cannot change the page size of a file that has
//! pages, so the [mount] normally shows a new database as a file that already has a page 1.
//!
//! But SQLite also turns `auto_vacuum` on only for a file without pages. That pragma runs two transactions:
//! the first loads the schema, and the second writes the setting. The pragma works only if the first
//! transaction finds an empty file, and the second transaction writes to an empty file. The mount sees no SQL
//! and cannot recognize the pragma. So it assumes that every connection to a new database may begin with this
//! pragma, and handles the connection's first two transactions specially.
//!
//! The first transaction simply gets an empty file. In the second transaction that would be dangerous: if the
//! application has run `PRAGMA page_size=8192`, SQLite would create the database with that size. So the mount
//! first checks which page size SQLite intends to use. Only the length of a page read reveals that size, and
//! SQLite reads no page from an empty file. So the mount lets the second transaction start on a file with a
//! page, and notes the length of the read. It then makes SQLite restart the transaction, and shows an empty
//! file.
//!
//! To cause a restart, the mount uses a property of SQLite: if page 1 states another page size than SQLite
//! expects, SQLite adopts that size and restarts the transaction, but keeps its `auto_vacuum` setting. The
//! second transaction thus takes three rounds:
//!
//! 1. The file has a page 1. SQLite reads 4096 bytes, so it intends to use the right size. The mount returns
//!    a page 1 that states a page size of 1024, which forces a restart.
//! 2. SQLite has adopted the wrong size, and reads 1024 bytes. To undo that, the mount returns the true page
//!    1, so SQLite goes back to 4096 and restarts again.
//! 3. The mount shows an empty file. SQLite creates the database with 4096-byte pages and with the
//!    application's `auto_vacuum` setting.
//!
//! If SQLite deviates from this sequence, for example by reading 8192 bytes in round 1, the mount shows the
//! true page 1 from then on. The page size then stays 4096, and `auto_vacuum` stays off.
//!
//! [mount]: ../../../docs/internals/glossary.md#mount

use dqlite_client::main_file::{PAGE_SIZE, first_page};

/// Page size that round 1 shows, to make SQLite begin the transaction again.
const OTHER_PAGE_SIZE: usize = 1024;

/// Progress of a connection through the first two transactions on a new database.
///
/// The progress is not saved for the next worker process. If the worker is replaced in between, SQLite gets
/// the true page 1, as after any unexpected call.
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

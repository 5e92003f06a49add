//! Reads and edits the 100-byte database header at the start of page 1 (SQLite file format, section 1.3).
//!
//! The `dqlite` command can import an SQLite file by uploading its pages into a database of a cluster. Page 1
//! cannot be uploaded unchanged, for two reasons. First, the databases of a cluster are always in WAL mode,
//! and the file may not be. Second, SQLite connections to the database stay open during the import, and
//! detect changes by two counters in the header: the file change counter and the schema cookie. If the file's
//! counters happened to equal the database's counters, those connections would keep using their cached
//! schema.
//!
//! So this module builds a copy of the file's page 1 that selects WAL mode, and whose counters differ from
//! those of the database.

use dqlite::tooling::page_copy::PAGE_SIZE;

/// The bytes of one database page.
pub type RawPage = [u8; PAGE_SIZE];

// Byte offsets of the header's fields, each of which is a big-endian `u32`.
const CHANGE_COUNTER: usize = 24;
const SIZE: usize = 28;
const FIRST_TRUNK: usize = 32;
const FREE_PAGES: usize = 36;
const SCHEMA_COOKIE: usize = 40;
const LARGEST_ROOT: usize = 52;
const ENCODING: usize = 56;
const INCREMENTAL_VACUUM: usize = 64;
const VALID_FOR: usize = 92;
const SQLITE_VERSION: usize = 96;

/// The amount by which `dqlite undo` raises the change counter. SQLite raises it by at most 1, so a later
/// undo can tell from the history which commits were undos.
const UNDO_STEPS: u32 = 1000;

/// The whole of page 1: the database header, followed by the root of the schema table.
#[derive(Clone, PartialEq, Eq)]
pub struct HeaderPage(pub RawPage);

impl HeaderPage {
    fn get(&self, offset: usize) -> u32 {
        u32::from_be_bytes(*self.0[offset..].first_chunk().expect("the offset is in the header"))
    }

    fn with(mut self, fields: &[(usize, u32)]) -> HeaderPage {
        for (offset, value) in fields {
            self.0[*offset..offset + 4].copy_from_slice(&value.to_be_bytes());
        }
        self
    }

    /// Returns the size of the database in pages, as recorded in the header.
    pub fn size(&self) -> u32 {
        self.get(SIZE)
    }

    /// Returns whether `auto_vacuum` is on, in which case the database can shrink without a VACUUM.
    pub fn has_auto_vacuum(&self) -> bool {
        self.get(LARGEST_ROOT) != 0
    }

    /// Returns whether the schema is empty, which means that its b-tree is one leaf page (type 13) without
    /// cells.
    pub fn is_empty(&self) -> bool {
        self.0[100] == 13 && self.0[103..105] == [0, 0]
    }

    /// Returns whether this database may be replaced by a database with the header `other`. Open SQLite
    /// connections cannot follow a change of the text encoding, so the encoding must be the same, or not yet
    /// be set.
    pub fn allows_encoding_of(&self, other: &HeaderPage) -> bool {
        // The encoding is 0 until the first table is created. If `other` has 0, it counts as 1, which is
        // UTF-8.
        [0, other.get(ENCODING).max(1)].contains(&self.get(ENCODING))
    }

    /// Returns a copy of this page for a database in WAL mode that has `size` pages. The change counter and
    /// the schema cookie are those of `before` plus `steps`. With `steps` above 0, connections that have read
    /// `before` notice a change.
    pub fn following(&self, before: &HeaderPage, steps: u32, size: u32) -> HeaderPage {
        let [counter, cookie] = [CHANGE_COUNTER, SCHEMA_COOKIE].map(|at| before.get(at).wrapping_add(steps));
        let fields = [(CHANGE_COUNTER, counter), (VALID_FOR, counter), (SCHEMA_COOKIE, cookie), (SIZE, size)];
        let mut header = self.clone().with(&fields);
        header.0[18..20].fill(2);
        header
    }

    /// Returns a copy of this page for an undo, which a local SQLite has made on a copy of the database.
    /// `before` is the database's current page 1. The schema cookie stays as the undo has left it.
    pub fn undoing(&self, before: &HeaderPage) -> HeaderPage {
        let kept = [(SCHEMA_COOKIE, self.get(SCHEMA_COOKIE)), (SQLITE_VERSION, before.sqlite_version())];
        self.following(before, UNDO_STEPS, self.size()).with(&kept)
    }

    /// Returns whether [`HeaderPage::undoing`] has made this page from `before`.
    pub fn is_undo_after(&self, before: &HeaderPage) -> bool {
        self.get(CHANGE_COUNTER).wrapping_sub(before.get(CHANGE_COUNTER)) == UNDO_STEPS
    }

    /// Returns the number of statements that have changed the schema since `before`. A VACUUM counts as one.
    pub fn schema_changes_since(&self, before: &HeaderPage) -> u32 {
        self.get(SCHEMA_COOKIE).wrapping_sub(before.get(SCHEMA_COOKIE))
    }

    /// Returns whether any statement has ever changed the schema.
    pub fn has_had_schema(&self) -> bool {
        self.get(SCHEMA_COOKIE) != 0
    }

    /// Returns the version of the SQLite that has last written this page, such as 3040001 for 3.40.1.
    pub fn sqlite_version(&self) -> u32 {
        self.get(SQLITE_VERSION)
    }

    /// Returns the page 1 for the commit that replaces a database by this file. `before` is the database's
    /// current page 1.
    ///
    /// Normally the counters are those of `before` plus 1. But if the database has never had a schema, and
    /// both of its counters differ from the file's, the file's counters are kept. Connections still notice
    /// the change. And a database that is restored from a backup then has the same page 1, and so the same
    /// digest, as the original database.
    pub fn replacing(&self, before: &HeaderPage, size: u32) -> HeaderPage {
        let differs = |offset| self.get(offset) != before.get(offset);
        if !before.has_had_schema() && differs(SCHEMA_COOKIE) && differs(CHANGE_COUNTER) {
            return self.following(self, 0, size);
        }
        self.following(before, 1, size)
    }

    /// Returns a copy of this page, which must be that of an empty database, for a database of `size` pages.
    /// The freelist has `free` pages and starts at the page `trunk`. `auto_vacuum` is turned off.
    pub fn with_free_pages(&self, size: u32, free: u32, trunk: u32) -> HeaderPage {
        let fields = [(FIRST_TRUNK, trunk), (FREE_PAGES, free), (LARGEST_ROOT, 0), (INCREMENTAL_VACUUM, 0)];
        self.following(self, 0, size).with(&fields)
    }
}

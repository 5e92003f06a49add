//! Page 1 of a database, whose first 100 bytes are its header (SQLite file format, section 1.3).

use dqlite::tooling::page_copy::PAGE_SIZE;

/// Content of a page.
pub type Page = [u8; PAGE_SIZE];

const CHANGE_COUNTER: usize = 24;
const SIZE: usize = 28;
const FIRST_TRUNK: usize = 32;
const FREE_PAGES: usize = 36;
const SCHEMA_COOKIE: usize = 40;
const LARGEST_ROOT: usize = 52;
const ENCODING: usize = 56;
const INCREMENTAL_VACUUM: usize = 64;
const VALID_FOR: usize = 92;

/// Page 1.
#[derive(Clone, PartialEq, Eq)]
pub struct Header(pub Page);

impl Header {
    fn get(&self, offset: usize) -> u32 {
        u32::from_be_bytes(*self.0[offset..].first_chunk().expect("the offset is in the header"))
    }

    fn with(mut self, fields: &[(usize, u32)]) -> Header {
        for (offset, value) in fields {
            self.0[*offset..offset + 4].copy_from_slice(&value.to_be_bytes());
        }
        self
    }

    /// Returns the number of pages of the database.
    pub fn size(&self) -> u32 {
        self.get(SIZE)
    }

    /// Whether the database shrinks by itself.
    pub fn has_auto_vacuum(&self) -> bool {
        self.get(LARGEST_ROOT) != 0
    }

    /// Whether the schema is a leaf without rows.
    pub fn is_empty(&self) -> bool {
        self.0[100] == 13 && self.0[103..105] == [0, 0]
    }

    /// Whether connections that have read this database can read one with the text encoding of `other`.
    pub fn allows_encoding_of(&self, other: &Header) -> bool {
        // The encoding is 0 until the first table is created.
        [0, other.get(ENCODING).max(1)].contains(&self.get(ENCODING))
    }

    /// Returns this page of a file with `size` pages, for a database in WAL mode. Its counters are `steps`
    /// above those of `before`, so that connections notice the change.
    pub fn following(&self, before: &Header, steps: u32, size: u32) -> Header {
        let [counter, cookie] = [CHANGE_COUNTER, SCHEMA_COOKIE].map(|at| before.get(at).wrapping_add(steps));
        let fields = [(CHANGE_COUNTER, counter), (VALID_FOR, counter), (SCHEMA_COOKIE, cookie), (SIZE, size)];
        let mut header = self.clone().with(&fields);
        header.0[18..20].fill(2);
        header
    }

    /// Does the same for the commit that replaces the content. A database that never had a schema gets the
    /// counters of the file, if they are news to its connections. So it has the digest of the original.
    pub fn replacing(&self, before: &Header, size: u32) -> Header {
        let differs = |offset| self.get(offset) != before.get(offset);
        if before.get(SCHEMA_COOKIE) == 0 && differs(SCHEMA_COOKIE) && differs(CHANGE_COUNTER) {
            return self.following(self, 0, size);
        }
        self.following(before, 1, size)
    }

    /// Returns this page of an empty database, for one with `size` pages of which `free` are in the list that
    /// begins at the page `trunk`.
    pub fn with_free_pages(&self, size: u32, free: u32, trunk: u32) -> Header {
        let fields = [(FIRST_TRUNK, trunk), (FREE_PAGES, free), (LARGEST_ROOT, 0), (INCREMENTAL_VACUUM, 0)];
        self.following(self, 0, size).with(&fields)
    }
}

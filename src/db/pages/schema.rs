//! Checks that the pages which a client commits do not contain a schema that would overflow the server's
//! stack.
//!
//! SQLite resolves views and generated columns recursively, and has no limit for their nesting. The node
//! therefore refuses SQL that would nest them too deeply. But a *[page client]* runs its own SQLite, which
//! lacks that limit, and sends the leader finished pages. Without this check, it could store a schema that
//! crashes the node as soon as a SQL client uses the database.
//!
//! The leader cannot ask SQLite for the schema in those pages, because SQLite would parse the schema, which
//! is the dangerous step. So this module decodes the b-tree of the table `sqlite_schema` itself (SQLite file
//! format, sections 1.6 and 2.1), and passes the SQL texts to [`check_definitions`].
//!
//! How thorough the check is depends on the client's access rights. An administrator is trusted to send pages
//! that a real SQLite has written. The check then runs only when the schema cookie in the database header
//! changes, and skips malformed rows. Any other client may forge pages, for example to change the schema
//! without changing the cookie. For those clients the check is *strict*: it runs whenever a page of
//! `sqlite_schema` changes. It also refuses any unusual encoding in which SQLite might find another SQL text
//! than this module does.
//!
//! [page client]: ../../../docs/internals/glossary.md#page-client

use super::checks::malformed;
use super::upload::CommitUpload;
use crate::config::PAGE_SIZE;
use crate::db::RequestFailure;
use crate::sqlite::{check_definitions, is_loadable};
use crate::vfs::{CurrentVersion, VfsDatabase, schema_cookie};
use crate::wire::failure;
use parking_lot::Mutex;
use std::collections::HashSet;

const INTERIOR_TABLE_PAGE: u8 = 5;
const LEAF_TABLE_PAGE: u8 = 13;
/// The size of the database header at the start of page 1, in bytes.
const HEADER_SIZE: usize = 100;
/// The largest offset at which the column `sql` may start in its record. To reach a later offset, SQLite
/// could skip an overflow page. With auto_vacuum, it then takes the number of the next page from the pointer
/// map instead of the overflow chain, and so might read another text than this module.
const SQL_OFFSET_MAX: usize = 4000;

/// Checks the schema in the commits of one connection.
#[derive(Default)]
pub(super) struct SchemaCheck {
    /// Whether the client's pages may be forged, so that the strict check applies.
    pub is_strict: bool,
    passed: Mutex<Option<Passed>>,
}

/// A schema that has passed the strict check. As long as its pages do not change, commits need not decode it
/// again.
struct Passed {
    /// A state of the database that has this schema.
    head: CurrentVersion,
    first_page: Box<[u8; PAGE_SIZE]>,
    /// The numbers of the pages of `sqlite_schema`, other than page 1.
    pages: HashSet<u32>,
}

impl Passed {
    /// Whether the database still has this schema after `commit`. `first` is page 1 as it is after the
    /// commit.
    fn covers(&self, commit: &CommitUpload, first: &[u8; PAGE_SIZE], database: &VfsDatabase) -> bool {
        let old = &*self.first_page;
        let (head, changed) = database.changes_since(self.head.last_change, self.head.digest);
        // The database has changed, but has the same digest. Forged pages can cause that, and `changes_since`
        // would then report no changed page.
        if head.last_change != self.head.last_change && head.digest == self.head.digest {
            return false;
        }
        let is_spared = |numbers: &[u32]| !numbers.iter().any(|number| self.pages.contains(number));
        PageFormat::of(old) == PageFormat::of(first)
            && old[HEADER_SIZE..] == first[HEADER_SIZE..]
            && self.pages.iter().all(|number| *number <= commit.size)
            && is_spared(&commit.numbers)
            && changed.is_some_and(|changed| is_spared(&changed))
    }
}

impl SchemaCheck {
    /// Fails if `commit` would give the database a schema that is nested too deeply, or that cannot be
    /// checked.
    pub fn check(&self, commit: &CommitUpload, database: &VfsDatabase) -> Result<(), RequestFailure> {
        let head = database.head();
        let read = |number| page_after(commit, database, head, number);
        if !self.is_strict {
            let Some(first) = commit.first_page() else { return Ok(()) };
            if head.exists && schema_cookie(first) == database.schema_version() as u32 {
                return Ok(());
            }
            return check_nesting(&mut SchemaTable::new(first, read));
        }
        let first = read(1).ok_or(failure::PAGE_UNREADABLE)?;
        let mut passed = self.passed.lock();
        if let Some(known) = passed.as_mut().filter(|known| known.covers(commit, &first, database)) {
            known.head = head;
            return Ok(());
        }
        let mut table = SchemaTable::new(&first, read);
        check_nesting(&mut table)?;
        if !table.is_sound() {
            return Err(malformed("the table sqlite_schema is damaged"));
        }
        let mut pages = table.seen;
        pages.remove(&1);
        // The commit may still fail, and `Passed` describes the state before it. So remember the result only
        // if the commit changes none of the schema's pages other than page 1.
        let is_in_head = !commit.numbers.iter().any(|number| pages.contains(number));
        *passed = is_in_head.then(|| Passed { head, first_page: Box::new(first), pages });
        Ok(())
    }
}

/// Whether a connection would load the schema of a database file, or refuse it as nested too deeply. `read`
/// returns the file's page with the given number.
pub fn is_schema_loadable(mut read: impl FnMut(u32) -> Option<[u8; PAGE_SIZE]>) -> bool {
    read(1).is_none_or(|first| is_loadable(SchemaTable::new(&first, read)))
}

/// Walks the table `sqlite_schema`, and calls `read` with the number of each of its pages.
pub(super) fn read_schema(mut read: impl FnMut(u32) -> Option<[u8; PAGE_SIZE]>) {
    if let Some(first) = read(1) {
        // Only the calls of `read` matter.
        for _sql in SchemaTable::new(&first, read) {}
    }
}

fn check_nesting(statements: impl Iterator<Item = Vec<u8>>) -> Result<(), RequestFailure> {
    check_definitions(statements).map_err(|error| malformed(&error.message))
}

/// Returns the page `number` as it will be after `commit` is applied to the state `head`.
fn page_after(
    commit: &CommitUpload,
    database: &VfsDatabase,
    head: CurrentVersion,
    number: u32,
) -> Option<[u8; PAGE_SIZE]> {
    match commit.page(number) {
        Some(page) => page.read(&mut [0; PAGE_SIZE]).ok().copied(),
        None if number == 0 || number > commit.size => None,
        None => {
            let pages = database.pages_at(head.last_change, head.digest, number, 1)?;
            pages.first()?.read(&mut [0; PAGE_SIZE]).ok().copied()
        }
    }
}

/// The fields of the database header that determine how a table is decoded.
#[derive(Clone, Copy, PartialEq, Eq)]
struct PageFormat {
    /// The usable size of a page: the page size minus the reserved bytes at its end.
    usable: usize,
    /// The text encoding: 1 is UTF-8, 2 is UTF-16 little-endian, and 3 is UTF-16 big-endian.
    encoding: u8,
}

impl PageFormat {
    fn of(first_page: &[u8; PAGE_SIZE]) -> PageFormat {
        PageFormat { usable: PAGE_SIZE - usize::from(first_page[20]), encoding: first_page[59] & 3 }
    }
}

/// An iterator over the column `sql` of `sqlite_schema`, converted to UTF-8. It reads each page at most once,
/// so a forged b-tree with a cycle cannot make it loop.
struct SchemaTable<R> {
    read: R,
    format: PageFormat,
    seen: HashSet<u32>,
    /// The root pages of the tables and indexes that were found so far.
    roots: Vec<u32>,
    /// Whether something had to be skipped, or is not in the form in which SQLite writes it.
    is_damaged: bool,
    /// The pages of the b-tree that were discovered and are not read yet.
    unread: Vec<u32>,
    /// The current leaf page, and the offsets of its cells that are not read yet.
    leaf: (Vec<u8>, Vec<usize>),
}

impl<R: FnMut(u32) -> Option<[u8; PAGE_SIZE]>> SchemaTable<R> {
    fn new(header: &[u8; PAGE_SIZE], read: R) -> SchemaTable<R> {
        SchemaTable {
            read,
            format: PageFormat::of(header),
            seen: HashSet::new(),
            roots: Vec::new(),
            is_damaged: false,
            unread: vec![1],
            leaf: Default::default(),
        }
    }

    /// Whether SQLite would find exactly the texts that this iterator has returned, and no other table has
    /// its root in a page of `sqlite_schema`.
    fn is_sound(&self) -> bool {
        !self.is_damaged && !self.roots.iter().any(|root| self.seen.contains(root))
    }

    fn read_once(&mut self, number: u32) -> Option<[u8; PAGE_SIZE]> {
        if self.seen.insert(number) { (self.read)(number) } else { None }
    }

    /// Reads a page of the b-tree. The children of an interior page are queued, and a leaf becomes the
    /// current leaf. Returns `None` if the page cannot be read, was already read, or is not a table page.
    fn enter(&mut self, number: u32) -> Option<()> {
        let page = self.read_once(number)?;
        let header = &page[if number == 1 { HEADER_SIZE } else { 0 }..];
        let count = usize::from(u16::from_be_bytes([header[3], header[4]]));
        let offsets = |start: usize| {
            header[start..]
                .as_chunks::<2>()
                .0
                .iter()
                .take(count)
                .map(|at| usize::from(u16::from_be_bytes(*at)))
        };
        match header[0] {
            INTERIOR_TABLE_PAGE => {
                let before = self.unread.len();
                self.unread.extend(offsets(12).filter_map(|at| page_number(page.get(at..)?)));
                self.is_damaged |= self.unread.len() - before != count;
                self.unread.extend(page_number(&header[8..]));
            }
            LEAF_TABLE_PAGE => {
                self.leaf = (page.to_vec(), offsets(8).collect());
                self.is_damaged |= self.leaf.1.len() != count;
            }
            _ => return None,
        }
        Some(())
    }

    /// Returns the record in the cell at `offset` of the current leaf, including the part that is in overflow
    /// pages.
    fn record(&mut self, offset: usize) -> Option<Vec<u8>> {
        let mut cell = self.leaf.0.get(offset..)?;
        let size = length(&mut cell)?;
        varint(&mut cell)?;
        let usable = self.format.usable;
        let local_max = usable - 35;
        let local_min = (usable - 12) * 32 / 255 - 23;
        if size <= local_max {
            return cell.get(..size).map(<[u8]>::to_vec);
        }
        let local = local_min + (size - local_min) % (usable - 4);
        let (local, rest) = cell.split_at_checked(if local <= local_max { local } else { local_min })?;
        let mut record = local.to_vec();
        let mut next = page_number(rest)?;
        while record.len() < size {
            let page = self.read_once(next)?;
            let part = (size - record.len()).min(usable - 4);
            record.try_reserve(part).ok()?;
            record.extend_from_slice(&page[4..4 + part]);
            next = page_number(&page)?;
        }
        Some(record)
    }

    /// Returns the column `sql` of a record, and adds the column `rootpage` to `roots`.
    fn sql(&mut self, record: &[u8]) -> Option<Vec<u8>> {
        let mut types = record;
        let header_size = length(&mut types)?;
        let mut values = record.get(header_size..)?;
        let mut column = || {
            let serial_type = length(&mut types)?;
            let (value, rest) = values.split_at_checked(value_size(serial_type))?;
            values = rest;
            Some((serial_type, value))
        };
        let [_, _, _, (root_type, root), (_, text)] = [column()?, column()?, column()?, column()?, column()?];
        self.is_damaged |= record.len() - types.len() > header_size
            || record.len() - values.len() - text.len() > SQL_OFFSET_MAX
            || !matches!(root_type, 0..=6 | 8);
        self.roots.push(root.iter().fold(0, |number, byte| number << 8 | u32::from(*byte)));
        let text = self.decode(text);
        self.is_damaged |= text.contains(&0);
        Some(text)
    }

    fn decode(&mut self, text: &[u8]) -> Vec<u8> {
        let unit = match self.format.encoding {
            2 => u16::from_le_bytes,
            3 => u16::from_be_bytes,
            encoding => {
                // If the header states no encoding, SQLite uses the encoding of its connection, which is
                // unknown here.
                self.is_damaged |= encoding == 0;
                return text.to_vec();
            }
        };
        let units: Vec<u16> = text.as_chunks::<2>().0.iter().map(|pair| unit(*pair)).collect();
        // SQLite combines an unpaired surrogate with whatever follows, even with a quote, and so would see
        // another text.
        self.is_damaged |= char::decode_utf16(units.iter().copied()).any(|sign| sign.is_err());
        String::from_utf16_lossy(&units).into_bytes()
    }
}

impl<R: FnMut(u32) -> Option<[u8; PAGE_SIZE]>> Iterator for SchemaTable<R> {
    type Item = Vec<u8>;

    fn next(&mut self) -> Option<Vec<u8>> {
        loop {
            let Some(offset) = self.leaf.1.pop() else {
                let number = self.unread.pop()?;
                self.is_damaged |= self.enter(number).is_none();
                continue;
            };
            match self.record(offset).and_then(|record| self.sql(&record)) {
                Some(sql) => return Some(sql),
                None => self.is_damaged = true,
            }
        }
    }
}

fn page_number(bytes: &[u8]) -> Option<u32> {
    bytes.first_chunk().copied().map(u32::from_be_bytes)
}

/// Removes one of SQLite's variable-length integers, of one to nine bytes, from the front of `bytes`.
fn varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut next = || {
        let (first, rest) = bytes.split_first()?;
        *bytes = rest;
        Some(*first)
    };
    let mut value = 0;
    for _ in 0..8 {
        let byte = next()?;
        value = value << 7 | u64::from(byte & 0x7f);
        if byte < 0x80 {
            return Some(value);
        }
    }
    Some(value << 8 | u64::from(next()?))
}

/// Like [`varint`], for a size or a serial type. SQLite decodes these with a different function, which agrees
/// with `varint` only for numbers of up to 31 bits in up to five bytes. Returns `None` for other numbers.
fn length(bytes: &mut &[u8]) -> Option<usize> {
    let before = bytes.len();
    let value = i32::try_from(varint(bytes)?).ok()?;
    (before - bytes.len() <= 5).then_some(value as usize)
}

/// Returns the number of bytes of a value with this serial type.
fn value_size(serial_type: usize) -> usize {
    let fixed_sizes = [0, 1, 2, 3, 4, 6, 8, 8, 0, 0, 0, 0];
    fixed_sizes.get(serial_type).copied().unwrap_or_else(|| (serial_type - 12) / 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a file with a schema of several levels and with overflow pages, and its texts in their order.
    fn file(encoding: &str) -> (Vec<u8>, Vec<Vec<u8>>) {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("schema.db");
        let sqlite = rusqlite::Connection::open(&path).unwrap();
        sqlite.execute_batch(&format!("PRAGMA page_size=4096; PRAGMA encoding='{encoding}'; BEGIN")).unwrap();
        let mut texts: Vec<_> =
            (0..120).map(|n| format!("CREATE VIEW v{n} AS SELECT 'ü{}'", "x".repeat(n * n))).collect();
        texts.iter().for_each(|text| sqlite.execute_batch(text).unwrap());
        sqlite.execute_batch("COMMIT").unwrap();
        texts.sort();
        (std::fs::read(path).unwrap(), texts.into_iter().map(String::into_bytes).collect())
    }

    /// Returns the texts of a file in their order, and whether its schema is sound.
    fn texts(file: &[u8]) -> (Vec<Vec<u8>>, bool) {
        let read =
            |number: u32| file.chunks(PAGE_SIZE).nth((number as usize).checked_sub(1)?)?.try_into().ok();
        let mut table = SchemaTable::new(file.first_chunk().unwrap(), read);
        let mut texts: Vec<_> = table.by_ref().collect();
        texts.sort();
        (texts, table.is_sound())
    }

    #[test]
    fn the_texts_are_those_that_sqlite_has_stored_in_every_encoding() {
        for encoding in ["UTF-8", "UTF-16le", "UTF-16be"] {
            let (file, expected) = file(encoding);
            assert!(texts(&file) == (expected, true), "{encoding}");
        }
    }

    #[test]
    fn damaged_pages_cause_neither_a_panic_nor_an_endless_search() {
        let (mut file, expected) = file("UTF-8");
        let mut random = 1u64;
        for _ in 0..300 {
            for _ in 0..20 {
                random = random.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
                let page = (random >> 40) as usize % (file.len() / PAGE_SIZE);
                let offset = if random & 1 << 20 == 0 { 16 } else { PAGE_SIZE };
                file[page * PAGE_SIZE + (random >> 24) as usize % offset] = (random >> 12) as u8;
            }
            texts(&file);
        }
        assert!(matches!(texts(&file), (found, false) if found != expected), "the damage is noticed");
    }
}

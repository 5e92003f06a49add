//! Check of the schema in the pages of a client against the limits for nesting, which its own SQLite does not
//! have. A schema beyond them would exhaust the stack of a node as soon as a SQL client uses it.
//!
//! SQLite would parse the schema in order to read it, so this module reads the table `sqlite_schema` itself
//! (SQLite file format, sections 1.6 and 2.1). It skips what is malformed, which SQLite reports to those who
//! read it. The check protects against programs, not against forged pages: it runs when the schema cookie
//! changes.

use super::checks::{first_page, malformed};
use crate::config::PAGE_SIZE;
use crate::db::Failure;
use crate::sqlite::check_definitions;
use crate::vfs::{VfsDatabase, schema_cookie};
use crate::wire::pages::Commit;
use std::collections::HashSet;

const INTERIOR_TABLE_PAGE: u8 = 5;
const LEAF_TABLE_PAGE: u8 = 13;
/// Position of `sql` among the columns of the table.
const SQL_COLUMN: usize = 4;

/// Fails if the commit gives the database a schema that is nested too deeply.
pub(super) fn check(commit: &Commit, database: &VfsDatabase) -> Result<(), Failure> {
    let Some(header) = first_page(commit) else { return Ok(()) };
    let head = database.head();
    if head.exists && schema_cookie(header) == database.schema_version() as u32 {
        return Ok(());
    }
    let read = |number: u32| match commit.numbers.binary_search(&number) {
        Ok(position) => commit.images[position * PAGE_SIZE..].first_chunk().copied(),
        Err(_) if number == 0 || number > commit.size => None,
        Err(_) => {
            let pages = database.pages_at(head.last_change, head.digest, number, 1)?;
            pages.first()?.read(&mut [0; PAGE_SIZE]).ok().copied()
        }
    };
    check_definitions(SchemaTable::new(header, read)).map_err(|error| malformed(&error.message))
}

/// Iterator over the column `sql` of a schema, in UTF-8. Reads each page at most once.
struct SchemaTable<R> {
    read: R,
    /// Size of a page without its reserved bytes.
    usable: usize,
    /// Text encoding: 2 and 3 are UTF-16, little-endian and big-endian.
    encoding: u8,
    seen: HashSet<u32>,
    /// Pages of the b-tree that were found and not read.
    unread: Vec<u32>,
    /// Current leaf, and the offsets of its cells that were not read.
    leaf: (Vec<u8>, Vec<usize>),
}

impl<R: FnMut(u32) -> Option<[u8; PAGE_SIZE]>> SchemaTable<R> {
    fn new(header: &[u8; PAGE_SIZE], read: R) -> SchemaTable<R> {
        SchemaTable {
            read,
            usable: PAGE_SIZE - usize::from(header[20]),
            encoding: header[59],
            seen: HashSet::new(),
            unread: vec![1],
            leaf: Default::default(),
        }
    }

    fn read_once(&mut self, number: u32) -> Option<[u8; PAGE_SIZE]> {
        if self.seen.insert(number) { (self.read)(number) } else { None }
    }

    /// Notes the children of an interior page, or makes a leaf the current one.
    fn enter(&mut self, number: u32) -> Option<()> {
        let page = self.read_once(number)?;
        let header = &page[if number == 1 { 100 } else { 0 }..];
        let count = usize::from(u16::from_be_bytes([header[3], header[4]]));
        let offsets = |start: usize| {
            header[start..]
                .chunks_exact(2)
                .take(count)
                .map(|at| usize::from(u16::from_be_bytes([at[0], at[1]])))
        };
        if header[0] == INTERIOR_TABLE_PAGE {
            self.unread.extend(offsets(12).filter_map(|at| page_number(page.get(at..)?)));
            self.unread.extend(page_number(&header[8..]));
        } else if header[0] == LEAF_TABLE_PAGE {
            self.leaf = (page.to_vec(), offsets(8).collect());
        }
        Some(())
    }

    /// Returns the record in a cell of the current leaf, with its part in overflow pages.
    fn record(&mut self, offset: usize) -> Option<Vec<u8>> {
        let mut cell = self.leaf.0.get(offset..)?;
        let size = usize::try_from(varint(&mut cell)?).ok()?;
        varint(&mut cell)?;
        let local_max = self.usable - 35;
        let local_min = (self.usable - 12) * 32 / 255 - 23;
        if size <= local_max {
            return cell.get(..size).map(<[u8]>::to_vec);
        }
        let local = local_min + (size - local_min) % (self.usable - 4);
        let (local, rest) = cell.split_at_checked(if local <= local_max { local } else { local_min })?;
        let mut record = local.to_vec();
        let mut next = page_number(rest)?;
        while record.len() < size {
            let page = self.read_once(next)?;
            let part = (size - record.len()).min(self.usable - 4);
            record.try_reserve(part).ok()?;
            record.extend_from_slice(&page[4..4 + part]);
            next = page_number(&page)?;
        }
        Some(record)
    }

    fn sql(&self, record: &[u8]) -> Option<Vec<u8>> {
        let mut types = record;
        let mut start = usize::try_from(varint(&mut types)?).ok()?;
        for _ in 0..SQL_COLUMN {
            start = start.checked_add(value_size(varint(&mut types)?)?)?;
        }
        let text = record.get(start..)?.get(..value_size(varint(&mut types)?)?)?;
        let unit = match self.encoding & 3 {
            2 => u16::from_le_bytes,
            3 => u16::from_be_bytes,
            _ => return Some(text.to_vec()),
        };
        let units: Vec<u16> = text.chunks_exact(2).map(|pair| unit([pair[0], pair[1]])).collect();
        Some(String::from_utf16_lossy(&units).into_bytes())
    }
}

impl<R: FnMut(u32) -> Option<[u8; PAGE_SIZE]>> Iterator for SchemaTable<R> {
    type Item = Vec<u8>;

    fn next(&mut self) -> Option<Vec<u8>> {
        loop {
            let Some(offset) = self.leaf.1.pop() else {
                let number = self.unread.pop()?;
                self.enter(number);
                continue;
            };
            if let Some(sql) = self.record(offset).and_then(|record| self.sql(&record)) {
                return Some(sql);
            }
        }
    }
}

fn page_number(bytes: &[u8]) -> Option<u32> {
    bytes.first_chunk().copied().map(u32::from_be_bytes)
}

/// Takes an integer of one to nine bytes from the front of `bytes`.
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

/// Returns the number of bytes of a value with this serial type.
fn value_size(serial_type: u64) -> Option<usize> {
    let serial_type = usize::try_from(serial_type).ok()?;
    let fixed_sizes = [0, 1, 2, 3, 4, 6, 8, 8, 0, 0, 0, 0];
    Some(fixed_sizes.get(serial_type).copied().unwrap_or_else(|| (serial_type - 12) / 2))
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

    fn texts(file: &[u8]) -> Vec<Vec<u8>> {
        let read =
            |number: u32| file.chunks(PAGE_SIZE).nth((number as usize).checked_sub(1)?)?.try_into().ok();
        let mut texts: Vec<_> = SchemaTable::new(file.first_chunk().unwrap(), read).collect();
        texts.sort();
        texts
    }

    #[test]
    fn the_texts_are_those_that_sqlite_has_stored_in_every_encoding() {
        for encoding in ["UTF-8", "UTF-16le", "UTF-16be"] {
            let (file, expected) = file(encoding);
            assert!(texts(&file) == expected, "{encoding}");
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
        assert!(texts(&file) != expected, "the damage has reached the schema");
    }
}

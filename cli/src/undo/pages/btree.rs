//! Parses the b-tree pages of an SQLite database, far enough to find the key of each row.
//!
//! The layout is that of sections 1.6 and 2.1 of SQLite's file format. A page has *cells*. A cell of an
//! interior page points to a child page. A cell that holds a row has a *payload*, the row's encoded values,
//! whose end may continue on a chain of *overflow pages*. A table WITHOUT ROWID is stored like an index, and
//! also has rows on its interior pages.
//!
//! Malformed pages give an error, and never a panic or an endless loop.

use anyhow::{Context, Result, bail};

use super::layer::Pages;
use crate::backup::archive::{DatabasePage, PAGE_SIZE};
use crate::undo::value::StoredValue;

const MALFORMED: &str = "a page of the database is malformed. Run PRAGMA integrity_check";

/// Reads the b-trees of one state of a database.
pub struct TreeReader<'a> {
    pages: &'a dyn Pages,
    /// Number of bytes of a page that hold data.
    usable_size: usize,
    /// The header's code for the text encoding: 2 and 3 are UTF-16, little-endian and big-endian.
    encoding: u8,
}

/// A b-tree page.
pub struct TreePage<'a> {
    reader: &'a TreeReader<'a>,
    bytes: DatabasePage,
    /// Offset of the page's header, which follows the database header on page 1.
    start: usize,
}

/// A cell that holds a row.
pub struct RowCell<'a> {
    reader: &'a TreeReader<'a>,
    /// The cell without the pointer to a child page.
    pub bytes: &'a [u8],
    /// `None` in a table WITHOUT ROWID.
    pub rowid: Option<i64>,
    /// The part of the payload that is on the page itself.
    local: &'a [u8],
    payload_size: usize,
    /// The first overflow page.
    pub overflow: Option<u32>,
}

fn big_endian(bytes: &[u8], offset: usize, size: usize) -> Result<u64> {
    let field = bytes.get(offset..offset + size).context(MALFORMED)?;
    Ok(field.iter().fold(0, |number, byte| number << 8 | u64::from(*byte)))
}

/// Removes a variable-length integer from the start of `bytes`.
fn varint(bytes: &mut &[u8]) -> Result<u64> {
    let mut number = 0;
    for _ in 0..8 {
        let byte = *bytes.split_off_first().context(MALFORMED)?;
        number = number << 7 | u64::from(byte & 0x7f);
        if byte < 0x80 {
            return Ok(number);
        }
    }
    Ok(number << 8 | u64::from(*bytes.split_off_first().context(MALFORMED)?))
}

impl<'a> TreeReader<'a> {
    pub fn new(pages: &'a dyn Pages) -> Result<TreeReader<'a>> {
        let mut header = [0; PAGE_SIZE];
        pages.read(1, &mut header)?;
        Ok(TreeReader { pages, usable_size: PAGE_SIZE - usize::from(header[20]), encoding: header[59] })
    }

    pub fn size(&self) -> u32 {
        self.pages.size()
    }

    fn read(&self, number: u32) -> Result<DatabasePage> {
        if !(1..=self.size()).contains(&number) {
            bail!(MALFORMED);
        }
        let mut page = [0; PAGE_SIZE];
        self.pages.read(number, &mut page)?;
        Ok(page)
    }

    pub fn page(&self, number: u32) -> Result<TreePage<'_>> {
        let page =
            TreePage { reader: self, bytes: self.read(number)?, start: if number == 1 { 100 } else { 0 } };
        if ![2, 5, 10, 13].contains(&page.bytes[page.start]) {
            bail!(MALFORMED);
        }
        Ok(page)
    }

    fn text(&self, bytes: &[u8]) -> Vec<u8> {
        let unit = match self.encoding {
            2 => u16::from_le_bytes,
            3 => u16::from_be_bytes,
            _ => return bytes.to_vec(),
        };
        String::from_utf16_lossy(&Vec::from_iter(bytes.as_chunks().0.iter().copied().map(unit))).into_bytes()
    }
}

impl TreePage<'_> {
    fn is_leaf(&self) -> bool {
        self.bytes[self.start] & 8 != 0
    }

    fn has_rowids(&self) -> bool {
        self.bytes[self.start] & 1 != 0
    }

    /// Returns the bytes of the page from the start of each cell on.
    fn cells(&self) -> Result<impl Iterator<Item = Result<&[u8]>>> {
        let count = big_endian(&self.bytes, self.start + 3, 2)? as usize;
        let pointers = self.start + if self.is_leaf() { 8 } else { 12 };
        Ok((0..count).map(move |position| {
            let offset = big_endian(&self.bytes, pointers + 2 * position, 2)?;
            self.bytes.get(offset as usize..).context(MALFORMED)
        }))
    }

    /// Returns the page numbers of the children, from left to right.
    pub fn children(&self) -> Result<Vec<u32>> {
        let mut children = Vec::new();
        if !self.is_leaf() {
            for cell in self.cells()? {
                children.push(big_endian(cell?, 0, 4)? as u32);
            }
            children.push(big_endian(&self.bytes, self.start + 8, 4)? as u32);
        }
        Ok(children)
    }

    /// Returns the rows on this page.
    pub fn rows(&self) -> Result<Vec<RowCell<'_>>> {
        if self.has_rowids() && !self.is_leaf() {
            return Ok(Vec::new());
        }
        let skipped = if self.is_leaf() { 0 } else { 4 };
        self.cells()?.map(|cell| self.row(cell?.get(skipped..).context(MALFORMED)?)).collect()
    }

    fn row<'a>(&'a self, cell: &'a [u8]) -> Result<RowCell<'a>> {
        let mut rest = cell;
        let payload_size = varint(&mut rest)?.min(i32::MAX as u64) as usize;
        let rowid = if self.has_rowids() { Some(varint(&mut rest)? as i64) } else { None };
        let usable = self.reader.usable_size;
        let local_max = if self.has_rowids() { usable - 35 } else { (usable - 12) * 64 / 255 - 23 };
        let mut local_size = payload_size;
        let mut overflow = None;
        if payload_size > local_max {
            let local_min = (usable - 12) * 32 / 255 - 23;
            let filling = local_min + (payload_size - local_min) % (usable - 4);
            local_size = if filling <= local_max { filling } else { local_min };
            overflow = Some(big_endian(rest, local_size, 4)? as u32);
        }
        let local = rest.get(..local_size).context(MALFORMED)?;
        let size = cell.len() - rest.len() + local_size + if overflow.is_some() { 4 } else { 0 };
        Ok(RowCell { reader: self.reader, bytes: &cell[..size], rowid, local, payload_size, overflow })
    }
}

impl RowCell<'_> {
    /// Returns the numbers of all overflow pages of the row.
    pub fn overflow_pages(&self) -> Result<Vec<u32>> {
        let count = (self.payload_size - self.local.len()).div_ceil(self.reader.usable_size - 4);
        let mut numbers = Vec::from_iter(self.overflow);
        while let Some(last) = numbers.last().filter(|_| numbers.len() < count) {
            numbers.push(big_endian(&self.reader.read(*last)?, 0, 4)? as u32);
        }
        Ok(numbers)
    }

    /// Returns at least the first `size` bytes of the payload.
    fn payload(&self, size: usize) -> Result<Vec<u8>> {
        if size > self.payload_size {
            bail!(MALFORMED);
        }
        let mut payload = self.local.to_vec();
        let mut next = self.overflow.unwrap_or(0);
        while payload.len() < size {
            let page = self.reader.read(next)?;
            payload.extend_from_slice(&page[4..self.reader.usable_size]);
            next = big_endian(&page, 0, 4)? as u32;
        }
        Ok(payload)
    }

    /// Decodes the value at this position of the row's record.
    pub fn field(&self, position: usize) -> Result<StoredValue> {
        let mut start = self.local;
        let header_size = varint(&mut start)? as usize;
        let header = self.payload(header_size)?;
        let mut types = header.get(self.local.len() - start.len()..header_size).context(MALFORMED)?;
        let mut offset = header_size;
        for _ in 0..position {
            offset = offset.saturating_add(field_size(varint(&mut types)?));
        }
        let serial_type = varint(&mut types)?;
        let size = field_size(serial_type);
        let payload = self.payload(offset.saturating_add(size))?;
        let bytes = &payload[offset..offset + size];
        Ok(match serial_type {
            1..=6 => {
                let unused_bits = 64 - 8 * size;
                StoredValue::Integer(((big_endian(bytes, 0, size)? << unused_bits) as i64) >> unused_bits)
            }
            7 => StoredValue::Real(big_endian(bytes, 0, size)?),
            8 | 9 => StoredValue::Integer(serial_type as i64 - 8),
            12.. if serial_type % 2 == 0 => StoredValue::Blob(bytes.to_vec()),
            13.. => StoredValue::Text(self.reader.text(bytes)),
            _ => StoredValue::Null,
        })
    }
}

/// Returns the size in bytes of a value with this serial type.
fn field_size(serial_type: u64) -> usize {
    match serial_type {
        1..=4 => serial_type as usize,
        5 => 6,
        6 | 7 => 8,
        12.. => ((serial_type - 12) / 2).min(i32::MAX as u64) as usize,
        _ => 0,
    }
}

/// Returns the error for a b-tree that is no tree, or that points outside the database.
pub fn malformed() -> anyhow::Error {
    anyhow::anyhow!(MALFORMED)
}

//! Sums up what a full-text index holds, so that indexes with different storage can be compared.
//!
//! An index is a set of *entries*, each of which says that a word stands at a position in a document. The sum
//! of their hashes does not depend on how the entries are stored, and sums can be subtracted. So the change
//! that a mistake has made is the difference of two sums, and needs no memory.
//!
//! FTS4 lists no entries. For its indexes, the number of documents and occurrences of each word stands in.

use std::collections::HashSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::num::Wrapping;

use anyhow::Result;
use rusqlite::types::ValueRef;
use rusqlite::{OptionalExtension, Row};

use crate::import::schema::SchemaObject;
use crate::quoting::{identifier, text};
use crate::undo::rows::{OpenState, module_of};

pub type IndexSum = Wrapping<u64>;

/// A full-text index in one state.
pub struct IndexReader<'a> {
    state: &'a OpenState,
    index: &'a SchemaObject,
    is_fts5: bool,
}

/// Hashes `label` and some columns of a row.
fn hash_of(label: impl Hash, row: &Row, columns: impl IntoIterator<Item = usize>) -> IndexSum {
    let mut hasher = DefaultHasher::new();
    label.hash(&mut hasher);
    for column in columns {
        match row.get_ref_unwrap(column) {
            ValueRef::Null => 0.hash(&mut hasher),
            ValueRef::Integer(number) => (1, number).hash(&mut hasher),
            ValueRef::Real(number) => (2, number.to_bits()).hash(&mut hasher),
            ValueRef::Text(bytes) => (3, bytes).hash(&mut hasher),
            ValueRef::Blob(bytes) => (4, bytes).hash(&mut hasher),
        }
    }
    // An odd factor loses no bit of the number that it multiplies.
    Wrapping(hasher.finish() | 1)
}

impl<'a> IndexReader<'a> {
    /// Returns `None` if the state has no virtual table `name`.
    pub fn new(state: &'a OpenState, name: &str) -> Option<IndexReader<'a>> {
        let index = state.catalog.table(name).filter(|index| index.is_virtual)?;
        Some(IndexReader { state, index, is_fts5: module_of(index).as_deref() == Some("fts5") })
    }

    /// Returns the quoted name of a shadow table, if the index has it.
    fn shadow_table(&self, suffix: &str) -> Option<String> {
        let name = format!("{}_{suffix}", self.index.name);
        self.state.catalog.is_shadow_table(&name).then(|| identifier(&name))
    }

    fn sum(&self, query: &str, term: impl Fn(&Row) -> rusqlite::Result<IndexSum>) -> Result<IndexSum> {
        Ok(self.state.db.prepare(query)?.query_map([], term)?.sum::<rusqlite::Result<_>>()?)
    }

    /// Sums up the entries, the ids of the documents, and their stored texts. With `only`, leaves out all
    /// other documents. This reads the whole index.
    pub fn entries(&self, only: Option<&HashSet<i64>>) -> Result<IndexSum> {
        let if_wanted = |row: &Row, hash: &dyn Fn() -> IndexSum| {
            let id = row.get(0)?;
            Ok(if only.is_none_or(|ids| ids.contains(&id)) { hash() } else { Wrapping(0) })
        };
        let name = text(&self.index.name);
        let module = if self.is_fts5 {
            format!("fts5vocab (main, {name}, instance)")
        } else {
            format!("fts4aux (main, {name})")
        };
        self.state.db.execute_batch(&format!(
            "DROP TABLE IF EXISTS temp.dqlite_words; CREATE VIRTUAL TABLE temp.dqlite_words USING {module}"
        ))?;
        let mut sum = Wrapping(0);
        if self.is_fts5 {
            let query = "SELECT doc, term, col, offset FROM temp.dqlite_words";
            sum += self.sum(query, |row| if_wanted(row, &|| hash_of("entry", row, 0..4)))?;
        } else if only.is_none() {
            sum += self.sum("SELECT term, col, documents, occurrences FROM temp.dqlite_words", |row| {
                let count = |at| Ok(hash_of(at, row, 0..2) * Wrapping(row.get::<_, i64>(at)? as u64));
                [2, 3].into_iter().map(count).sum()
            })?;
        }
        if let Some(sizes) = self.shadow_table("docsize") {
            let query = format!("SELECT rowid FROM {sizes}");
            sum += self.sum(&query, |row| if_wanted(row, &|| hash_of("document", row, 0..1)))?;
        }
        if let Some(content) = self.shadow_table("content") {
            sum += self.sum(&format!("SELECT * FROM {content}"), |row| {
                if_wanted(row, &|| (0..row.as_ref().column_count()).map(|at| hash_of(at, row, [0, at])).sum())
            })?;
        }
        Ok(sum)
    }

    /// Sums up the numbers of documents and of words that the index has recorded. Ranks depend on them.
    pub fn totals(&self) -> Result<IndexSum> {
        let (suffix, column, id) = if self.is_fts5 { ("data", "block", 1) } else { ("stat", "value", 0) };
        let Some(table) = self.shadow_table(suffix) else { return Ok(Wrapping(0)) };
        let sum_of = |row: &Row| {
            let numbers = numbers_in(row.get_ref(0)?.as_blob_or_null()?.unwrap_or_default(), self.is_fts5);
            Ok(numbers
                .into_iter()
                .enumerate()
                .map(|(at, total)| hash_of(at, row, []) * Wrapping(total))
                .sum())
        };
        let query = format!("SELECT {column} FROM {table} WHERE id = {id}");
        Ok(self.state.db.query_row(&query, [], sum_of).optional()?.unwrap_or_default())
    }
}

/// Decodes numbers that have seven bits in each byte. The eighth bit is set if another byte follows.
fn numbers_in(bytes: &[u8], is_big_endian: bool) -> Vec<u64> {
    let append = |number: u64, byte: &u8| number << 7 | u64::from(byte & 0x7f);
    let decode = |bytes: &[u8]| {
        if is_big_endian { bytes.iter().fold(0, append) } else { bytes.iter().rfold(0, append) }
    };
    bytes.split_inclusive(|byte| *byte < 0x80).map(decode).collect()
}

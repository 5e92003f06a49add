//! Inserts the rows of an SQLite file into a table of a cluster, with many rows in each statement.
//!
//! When `dqlite restore` or `dqlite load` copies a file through SQL, one INSERT for each row would cost one
//! network round trip for each row. So [`InsertBatch`] collects rows from the file, and [`Inserter`] sends
//! them as `INSERT ... VALUES (?,?),(?,?),...`, within the leader's limit on the number of parameters.
//!
//! The copy must be exact, but dqlite's client protocol cannot carry a text that contains a NUL byte or
//! invalid UTF-8. Such a text is sent as a blob, and the statement turns the blob back into a text.

use std::borrow::Cow;
use std::ops::Range;

use anyhow::anyhow;
use dqlite::{Error, Transaction, Value};
use rusqlite::types::ValueRef;

use crate::failure::SqlWorkError;
use crate::import::exact_reads::{DatabaseEncoding, SqlReader, one};
use crate::import::source::SourceTable;
use crate::quoting::{exact_text, identifier};

/// Number of parameters in a statement that every release of dqlite accepts.
const PARAMETERS: usize = 255;
/// Number of parameters in a statement for a leader that accepts more than [`PARAMETERS`]. Statements of this
/// length are still short enough for the client's cache of prepared statements.
const MANY_PARAMETERS: usize = 4096;

/// Rows that were read from one table of the file, converted to values of the client protocol.
#[derive(Default, Clone)]
pub struct InsertBatch {
    /// The values of all rows, one row after the other.
    values: Vec<Value>,
    /// Ascending positions in `values` of the blobs that stand for texts. See [`to_value`].
    texts: Vec<usize>,
    /// Number of rows.
    pub count: usize,
    /// Approximate size of the values in bytes.
    pub size: usize,
}

impl InsertBatch {
    /// Reads rows of `columns` values until the batch has at least `size` bytes, or `rows` ends. So an empty
    /// batch means that no rows are left.
    ///
    /// `is_wanted` is called once for each row, in order. If it returns false, the row is skipped.
    pub fn read(
        rows: &mut rusqlite::Rows<'_>,
        columns: usize,
        size: usize,
        mut is_wanted: impl FnMut() -> bool,
    ) -> rusqlite::Result<InsertBatch> {
        let mut batch = InsertBatch::default();
        while batch.size < size
            && let Some(row) = rows.next()?
        {
            if is_wanted() {
                let values: Vec<_> =
                    (0..columns).map(|column| row.get_ref(column)).collect::<Result<_, _>>()?;
                batch.push(values.into_iter().map(to_value));
            }
        }
        Ok(batch)
    }

    /// Adapts the row ids of this batch to an existing `table`. The first value of each row must be its row
    /// id, and the row ids must be ascending.
    ///
    /// If all row ids of the batch are greater than those in the table, the batch is returned as it is.
    /// Otherwise a row id might be taken, so the result is a copy with NULL for every row id, and SQLite
    /// chooses new row ids.
    pub async fn fitted(
        &self,
        transaction: &mut Transaction,
        table: &SourceTable,
    ) -> Result<Cow<'_, InsertBatch>, Error> {
        let (Some(rowid), Some(first)) = (table.rowid, self.values.get(..1)) else {
            return Ok(Cow::Borrowed(self));
        };
        let sql = format!("SELECT EXISTS (SELECT 1 FROM {} WHERE {rowid} >= ?)", identifier(&table.name));
        let mut batch = Cow::Borrowed(self);
        if one(transaction, &sql, first).await? {
            let columns = self.values.len() / self.count;
            for id in batch.to_mut().values.iter_mut().step_by(columns) {
                *id = Value::Null;
            }
        }
        Ok(batch)
    }

    /// Appends one row, whose values are results of [`to_value`].
    pub fn push(&mut self, values: impl Iterator<Item = Result<Value, Value>>) {
        for value in values {
            let value = value.unwrap_or_else(|bytes| {
                self.texts.push(self.values.len());
                bytes
            });
            self.size += match &value {
                Value::Text(text) => 8 + text.len(),
                Value::Blob(bytes) => 8 + bytes.len(),
                _ => 8,
            };
            self.values.push(value);
        }
        self.count += 1;
    }
}

/// Converts a value of the file to a value of the client protocol.
///
/// The protocol cannot carry a text that contains a NUL byte or is not valid UTF-8. For such a text, the
/// result is `Err` with a blob of the text's bytes. See [`placeholders`].
pub fn to_value(value: ValueRef<'_>) -> Result<Value, Value> {
    Ok(match value {
        ValueRef::Null => Value::Null,
        ValueRef::Integer(number) => Value::Integer(number),
        ValueRef::Real(number) => Value::Float(number),
        ValueRef::Blob(bytes) => Value::Blob(bytes.to_vec().into()),
        ValueRef::Text(bytes) => match str::from_utf8(bytes) {
            Ok(text) if !bytes.contains(&0) => Value::Text(text.to_owned()),
            _ => return Err(Value::Blob(bytes.to_vec().into())),
        },
    })
}

/// Returns the list of rows that follows VALUES, such as `(?,?),(?,?)`, with one parameter per value.
///
/// `is_text` says whether the blob at a position in `values` stands for a text. The SQL turns such a blob
/// back into the text.
///
/// `can_cast` must be true only for a UTF-8 database, where a cast restores the text. In a UTF-16 database,
/// newer releases of SQLite would take the bytes of the blob for UTF-16. There the text is written into the
/// SQL itself. The expression still has an unused `?`, so that the later parameters keep their numbers.
pub fn placeholders(
    values: &[Value],
    columns: usize,
    is_text: impl Fn(usize) -> bool,
    can_cast: bool,
) -> String {
    let mut sql = String::from("(");
    for (position, value) in values.iter().enumerate() {
        if position > 0 {
            sql += if position % columns == 0 { "),(" } else { "," };
        }
        match value {
            Value::Blob(_) if is_text(position) && can_cast => sql += "CAST(? AS TEXT)",
            Value::Blob(text) if is_text(position) => sql += &format!("coalesce({},?)", exact_text(text)),
            _ => sql += "?",
        }
    }
    sql + ")"
}

/// Asks the leader how many parameters it accepts, and returns how many rows of `columns` values fit into one
/// statement. Fails if not even one row fits.
///
/// The result must not be kept beyond the transaction, because the next leader may run another release.
pub async fn rows_per_statement(
    reader: &mut impl SqlReader,
    table: &str,
    columns: usize,
) -> Result<usize, SqlWorkError> {
    // C dqlite before 1.12 reads a list of 256 parameters as an empty list, so `?256` is NULL there.
    let values: Vec<Value> = (1..=256).map(Value::Integer).collect();
    let last: Option<i64> = one(reader, "SELECT ?256", &values).await?;
    let parameters = if last == Some(256) { MANY_PARAMETERS } else { PARAMETERS };
    if columns > parameters {
        let text = "has more columns than the leader accepts: update the nodes to dqlite 1.12 or later";
        return Err(SqlWorkError::Other(anyhow!("{table} {text}")));
    }
    Ok(parameters / columns)
}

/// Builds and executes the multi-row INSERT statements for one table.
pub struct Inserter {
    /// The part of the statement before the list of rows.
    head: String,
    /// The part of the statement after the list of rows.
    tail: String,
    /// Number of values in each row, including the row id if it is sent.
    pub columns: usize,
    table: String,
}

impl Inserter {
    /// Returns an inserter for `table`. `verb` is `INSERT`, optionally with a conflict clause such as
    /// `OR IGNORE`. With `with_rowid`, each row starts with its row id, if the table has a separate row id.
    pub fn new(verb: &str, table: &SourceTable, with_rowid: bool) -> Inserter {
        let names = table.column_names(with_rowid);
        let head = format!("{verb} INTO {}({}) VALUES", identifier(&table.name), names.join(","));
        Inserter { head, tail: String::new(), columns: names.len(), table: table.name.clone() }
    }

    /// Returns an inserter that skips each row whose row id the table already has. `INSERT OR IGNORE` alone
    /// is not enough, because FTS5 in SQLite 3.40 still fails for such a row.
    pub fn of_free_row_ids(table: &SourceTable) -> Inserter {
        let names = table.column_names(true);
        let name = identifier(&table.name);
        let head = format!("INSERT OR IGNORE INTO {name}({}) SELECT * FROM (VALUES", names.join(","));
        let tail =
            format!(") AS v WHERE NOT EXISTS (SELECT 1 FROM {name} AS t WHERE t.{} = v.column1)", names[0]);
        Inserter { head, tail, columns: names.len(), table: table.name.clone() }
    }

    /// Inserts all rows of the batch, with as many statements as needed.
    pub async fn insert(
        &self,
        transaction: &mut Transaction,
        batch: &InsertBatch,
    ) -> Result<(), SqlWorkError> {
        let rows_max = rows_per_statement(transaction, &self.table, self.columns).await?;
        let can_cast =
            batch.texts.is_empty() || DatabaseEncoding::of(transaction).await? == DatabaseEncoding::Utf8;
        let mut next = 0;
        while next < batch.count {
            let rows = self.together(batch, next, rows_max);
            next = rows.end;
            let first = rows.start * self.columns;
            let values = &batch.values[first..rows.end * self.columns];
            let is_text = |position| batch.texts.binary_search(&(first + position)).is_ok();
            let list = placeholders(values, self.columns, is_text, can_cast);
            transaction.execute(&format!("{}{list}{}", self.head, self.tail), values).await?;
        }
        Ok(())
    }

    /// Returns the range of rows for the next statement, which starts at the row `first`. A row with a text
    /// that is sent as a blob gets a statement of its own.
    fn together(&self, batch: &InsertBatch, first: usize, rows_max: usize) -> Range<usize> {
        let begin = first * self.columns;
        let next = batch.texts.partition_point(|text| *text < begin);
        let text = batch.texts.get(next).copied().unwrap_or(batch.values.len());
        let plain = (text - begin) / self.columns;
        // Round the number of rows down to a power of two, so that only a few different statements must be
        // prepared.
        first..first + plain.min(rows_max).checked_ilog2().map_or(1, |log| 1 << log)
    }
}

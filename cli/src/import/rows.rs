//! Rows on their way into a cluster: many in one statement, so that they do not take a round trip each.

use std::borrow::Cow;
use std::ops::Range;

use anyhow::anyhow;
use dqlite::{Error, Transaction, Value};
use rusqlite::types::ValueRef;

use crate::failure::Failure;
use crate::import::reading::{Encoding, one};
use crate::import::source::Table;
use crate::quoting::{exact_text, identifier};

/// Number of parameters that every release of dqlite accepts in a statement.
const PARAMETERS: usize = 255;
/// Number for servers that accept more. The client keeps statements of this length prepared.
const MANY_PARAMETERS: usize = 4096;

/// Rows of a table.
#[derive(Default, Clone)]
pub struct Batch {
    values: Vec<Value>,
    /// Positions in `values` of texts that are sent as blobs.
    texts: Vec<usize>,
    /// Number of rows.
    pub count: usize,
    /// Approximate size in bytes.
    pub size: usize,
}

impl Batch {
    /// Reads rows of this number of columns, until their size in bytes is reached. Returns none at the end.
    /// `is_wanted` is called once for each row.
    pub fn read(
        rows: &mut rusqlite::Rows<'_>,
        columns: usize,
        size: usize,
        mut is_wanted: impl FnMut() -> bool,
    ) -> rusqlite::Result<Batch> {
        let mut batch = Batch::default();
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

    /// Returns these rows, which begin with ascending row ids, as `table` can take them beside its own: with
    /// NULL for the row ids, so that SQLite chooses them, unless all are above those that it has.
    pub async fn fitted(
        &self,
        transaction: &mut Transaction,
        table: &Table,
    ) -> Result<Cow<'_, Batch>, Error> {
        let (Some(rowid), Some(first)) = (table.rowid, self.values.get(..1)) else {
            return Ok(Cow::Borrowed(self));
        };
        let sql = format!("SELECT EXISTS (SELECT 1 FROM {} WHERE {rowid} >= ?)", identifier(&table.name));
        let mut batch = Cow::Borrowed(self);
        if one(transaction, &sql, first).await? {
            let columns = self.values.len() / self.count;
            batch.to_mut().values.iter_mut().step_by(columns).for_each(|id| *id = Value::Null);
        }
        Ok(batch)
    }

    /// Adds a row of values that [`to_value`] has converted.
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

/// Converts a value. Returns the bytes of a text that the protocol of dqlite cannot express as a text: one
/// with a NUL, or one that is not valid UTF-8.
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

/// Returns the placeholder of a text that is sent as a blob. Only a database in UTF-8 `can_cast` it: newer
/// releases of SQLite take the bytes for those of the database's encoding. For the others the text stands in
/// the SQL, and the unused parameter keeps the numbers of those after it.
pub fn text_placeholder(text: &[u8], can_cast: bool) -> String {
    if can_cast { "CAST(? AS TEXT)".into() } else { format!("coalesce({},?)", exact_text(text)) }
}

/// Returns the number of rows of a table that fit into a statement. `accepts_many` says whether the leader
/// accepts more than [`PARAMETERS`].
pub fn rows_per_statement(table: &str, columns: usize, accepts_many: bool) -> Result<usize, Failure> {
    let parameters = if accepts_many { MANY_PARAMETERS } else { PARAMETERS };
    if columns > parameters {
        let text = "has more columns than the leader accepts: update the servers to dqlite 1.12 or later";
        return Err(Failure::Other(anyhow!("{table} {text}")));
    }
    Ok(parameters / columns)
}

/// Writer of the rows of one table.
pub struct Inserter {
    /// Statement up to the values.
    head: String,
    /// Statement after the values.
    tail: String,
    /// Number of values in each row.
    pub columns: usize,
    table: String,
}

impl Inserter {
    /// Returns a writer. `verb` is `INSERT`, or `INSERT OR` with a way to resolve conflicts.
    pub fn new(verb: &str, table: &Table, with_rowid: bool) -> Inserter {
        let names = table.column_names(with_rowid);
        let head = format!("{verb} INTO {}({}) VALUES", identifier(&table.name), names.join(","));
        Inserter { head, tail: String::new(), columns: names.len(), table: table.name.clone() }
    }

    /// Returns a writer that leaves out the rows whose row id is taken. FTS5 of SQLite 3.40 fails for them in
    /// spite of OR IGNORE.
    pub fn of_free_row_ids(table: &Table) -> Inserter {
        let names = table.column_names(true);
        let name = identifier(&table.name);
        let head = format!("INSERT OR IGNORE INTO {name}({}) SELECT * FROM (VALUES", names.join(","));
        let tail =
            format!(") AS v WHERE NOT EXISTS (SELECT 1 FROM {name} AS t WHERE t.{} = v.column1)", names[0]);
        Inserter { head, tail, columns: names.len(), table: table.name.clone() }
    }

    /// Inserts all rows.
    pub async fn insert(&self, transaction: &mut Transaction, batch: &Batch) -> Result<(), Failure> {
        let rows_max = self.rows_max(transaction).await?;
        let can_cast = batch.texts.is_empty() || Encoding::of(transaction).await? == Encoding::Utf8;
        let mut next = 0;
        while next < batch.count {
            let rows = self.together(batch, next, rows_max);
            next = rows.end;
            self.insert_together(transaction, batch, rows, can_cast).await?;
        }
        Ok(())
    }

    /// Returns the number of rows that fit into a statement. The next leader may have another release.
    async fn rows_max(&self, transaction: &mut Transaction) -> Result<usize, Failure> {
        // Releases before 1.12 take the beginning of a longer list for an empty one.
        let values: Vec<Value> = (1..=256).map(Value::Integer).collect();
        let sql = format!("SELECT {}", ["?"; 256].join(","));
        let last: Option<i64> = transaction.query(&sql, &values).await?[0].get(255)?;
        rows_per_statement(&self.table, self.columns, last == Some(256))
    }

    /// Returns the rows of the statement that begins with this one.
    fn together(&self, batch: &Batch, first: usize, rows_max: usize) -> Range<usize> {
        let begin = first * self.columns;
        let next = batch.texts.partition_point(|text| *text < begin);
        let text = batch.texts.get(next).copied().unwrap_or(batch.values.len());
        let plain = (text - begin) / self.columns;
        // Few different numbers of rows mean few statements to prepare.
        first..first + plain.min(rows_max).checked_ilog2().map_or(1, |log| 1 << log)
    }

    async fn insert_together(
        &self,
        transaction: &mut Transaction,
        batch: &Batch,
        rows: Range<usize>,
        can_cast: bool,
    ) -> Result<(), Error> {
        let mut sql = self.head.clone();
        for row in rows.clone() {
            sql.push_str(if row == rows.start { "(" } else { ",(" });
            for position in row * self.columns..(row + 1) * self.columns {
                if position > row * self.columns {
                    sql.push(',');
                }
                let is_text = batch.texts.binary_search(&position).is_ok();
                match &batch.values[position] {
                    Value::Blob(text) if is_text => sql.push_str(&text_placeholder(text, can_cast)),
                    _ => sql.push('?'),
                }
            }
            sql.push(')');
        }
        sql.push_str(&self.tail);
        let values = &batch.values[rows.start * self.columns..rows.end * self.columns];
        transaction.execute(&sql, values).await.map(drop)
    }
}

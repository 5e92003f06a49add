//! Describes the columns of a table, and how an undo recognises a row from one state to the next.
//!
//! A row is identified by its primary key. The rowid is no substitute, because VACUUM may change it, and
//! REPLACE does. Only a *keyless* table uses the rowid: one without a primary key, or with NULL in that key.
//! The module `keyless` deals with VACUUM for such tables.

use anyhow::{Result, bail};
use rusqlite::{Connection, params_from_iter};

use super::catalog::{Catalog, TableRole};
use crate::import::schema::{SchemaObject, VirtualRows, all, key};
use crate::import::source::{SourceTable, SourceTableKind};
use crate::quoting::identifier;
use crate::undo::pages::RowCell;
use crate::undo::value::{StoredRow, StoredValue, values_of};

/// The definition of a table in one state. A row has a value for each of `columns`.
#[derive(Clone)]
pub struct Table {
    pub name: String,
    pub sql: String,
    pub role: TableRole,
    /// The names of the columns that can be written. If `has_rowid` is set, the rowid comes first.
    pub columns: Vec<String>,
    declared_types: Vec<String>,
    /// Whether the table has a rowid that is not one of its declared columns.
    pub has_rowid: bool,
    pub is_keyless: bool,
    key: Vec<KeyColumn>,
    /// The table whose b-tree has a cell with the key of each row. An R*Tree has none.
    pub row_tree: Option<String>,
    /// The query for the row with a given key.
    lookup: String,
}

#[derive(Clone)]
struct KeyColumn {
    /// Position in [`Table::columns`].
    position: usize,
    /// For a column other than the rowid: the collation of the key, and the position in the stored record.
    stored: Option<(String, usize)>,
}

impl Table {
    /// Reads the definition of `object`, which must be a table that is reverted row by row.
    pub fn read(db: &Connection, catalog: &Catalog, object: &SchemaObject) -> Result<Table> {
        let role = catalog.role(object);
        let kind = if object.is_virtual {
            SourceTableKind::Virtual(VirtualRows::Own)
        } else {
            SourceTableKind::Ordinary
        };
        let source = SourceTable::read(db, object, kind, role == TableRole::RTree)?;
        let rowid = source.rowid.map(|name| (name.to_owned(), String::new()));
        let declared = source.columns.into_iter().map(|column| (column.name, key(&column.declared_type)));
        let (columns, declared_types) = rowid.into_iter().chain(declared).unzip();
        let mut table = Table {
            name: object.name.clone(),
            sql: object.sql.clone(),
            role,
            columns,
            declared_types,
            has_rowid: source.rowid.is_some(),
            is_keyless: false,
            key: vec![KeyColumn { position: 0, stored: None }],
            row_tree: match role {
                TableRole::FullText => Some(format!("{}_content", key(&object.name))),
                TableRole::RTree => None,
                _ => Some(key(&object.name)),
            },
            lookup: String::new(),
        };
        if role == TableRole::Ordinary {
            table.key = table.primary_key(db)?;
        }
        if table.key.is_empty() || role == TableRole::FullText && !table.has_rowid {
            table.ignore_key()?;
        }
        table.prepare_lookup();
        Ok(table)
    }

    fn primary_key(&self, db: &Connection) -> Result<Vec<KeyColumn>> {
        // A table WITHOUT ROWID stores its key first. Any other table stores its columns in their declared
        // order, except for virtual generated columns.
        let indexed = "SELECT k.name, k.coll,
                CASE WHEN EXISTS (SELECT 1 FROM pragma_index_info(?1)) THEN k.seqno
                ELSE (SELECT count(*) FROM pragma_table_xinfo(?1) c WHERE c.cid < k.cid AND c.hidden <> 2) END
            FROM pragma_index_list(?1) i, pragma_index_xinfo(i.name) k
            WHERE i.origin = 'pk' AND k.key ORDER BY k.seqno";
        let mut found = all(db, indexed, [&self.name], |row| {
            Ok((row.get::<_, String>(0)?, Some((row.get(1)?, row.get::<_, u32>(2)? as usize))))
        })?;
        if found.is_empty() {
            // A primary key without an index is the rowid.
            let sql = "SELECT name FROM pragma_table_xinfo(?1) WHERE pk";
            found = all(db, sql, [&self.name], |row| Ok((row.get(0)?, None)))?;
        }
        let column =
            |(name, stored): (String, _)| Some(KeyColumn { position: self.position(&name)?, stored });
        Ok(found.into_iter().filter_map(column).collect())
    }

    fn prepare_lookup(&mut self) {
        self.lookup =
            format!("{} WHERE {}", self.select_all(), self.condition(|number| format!("?{number}")));
    }

    /// Makes this a keyless table.
    pub fn ignore_key(&mut self) -> Result<()> {
        if !self.has_rowid {
            bail!("the rows of {} cannot be told apart, because its columns hide the rowid", self.name);
        }
        self.is_keyless = true;
        self.key = vec![KeyColumn { position: 0, stored: None }];
        self.prepare_lookup();
        Ok(())
    }

    /// Returns whether a row has NULL in its primary key, which SQLite allows in most tables.
    pub fn has_null_key(&self, db: &Connection) -> Result<bool> {
        for column in self.key.iter().filter(|column| self.has_rowid && column.stored.is_some()) {
            let column = identifier(&self.columns[column.position]);
            if db.prepare(&format!("SELECT 1 FROM {} WHERE {column} IS NULL", self.quoted()))?.exists([])? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns whether rows of the `earlier` definition fit into this table: the key is the same, and columns
    /// were only added at the end.
    pub fn extends(&self, earlier: &Table) -> bool {
        let keys = |names: &[String]| Vec::from_iter(names.iter().map(|name| key(name)));
        let key_names = |table: &Table| Vec::from_iter(table.key_names().map(key));
        self.role == earlier.role
            && self.has_rowid == earlier.has_rowid
            && key_names(self) == key_names(earlier)
            && keys(&self.columns).starts_with(&keys(&earlier.columns))
            && self.declared_types.starts_with(&earlier.declared_types)
    }

    pub fn position(&self, column: &str) -> Option<usize> {
        self.columns.iter().position(|name| name.eq_ignore_ascii_case(column))
    }

    pub fn quoted(&self) -> String {
        identifier(&self.name)
    }

    pub fn key_names(&self) -> impl Iterator<Item = &str> {
        self.key.iter().map(|column| &*self.columns[column.position])
    }

    /// Returns the values of `row` without the rowid.
    pub fn content<'a>(&self, row: &'a [StoredValue]) -> &'a [StoredValue] {
        &row[usize::from(self.has_rowid)..]
    }

    /// Returns the condition that selects one row. `value` gives the SQL for each value of the key. The
    /// first value has the number 1.
    pub fn condition(&self, value: impl Fn(usize) -> String) -> String {
        let term = |(number, KeyColumn { position, stored }): (usize, &KeyColumn)| {
            let collation = stored.as_ref().map(|(name, _)| format!(" COLLATE {}", identifier(name)));
            format!(
                "{} = {}{}",
                identifier(&self.columns[*position]),
                value(number),
                collation.unwrap_or_default()
            )
        };
        Vec::from_iter((1..).zip(&self.key).map(term)).join(" AND ")
    }

    pub fn column_list(&self) -> String {
        Vec::from_iter(self.columns.iter().map(|name| identifier(name))).join(", ")
    }

    pub fn select_all(&self) -> String {
        format!("SELECT {} FROM {}", self.column_list(), self.quoted())
    }

    /// Returns the statement that inserts one row, whose `values` are SQL expressions.
    pub fn insertion(&self, values: &[String]) -> String {
        // OR ABORT overrides the table's ON CONFLICT clauses.
        format!(
            "INSERT OR ABORT INTO {} ({}) VALUES ({})",
            self.quoted(),
            self.column_list(),
            values.join(", ")
        )
    }

    /// Returns whether rows have a rowid that no statement of the application needs to name.
    pub fn has_implicit_rowid(&self) -> bool {
        self.has_rowid && self.role == TableRole::Ordinary
    }

    /// Returns the values of `row` that are neither a part of the key nor the rowid.
    pub fn without_key(&self, row: &[StoredValue]) -> StoredRow {
        let is_key = |position: &usize| self.key.iter().any(|column| column.position == *position);
        (usize::from(self.has_rowid)..row.len()).filter(|at| !is_key(at)).map(|at| row[at].clone()).collect()
    }

    pub fn key_of(&self, row: &[StoredValue]) -> StoredRow {
        self.key.iter().map(|column| row[column.position].clone().into_key()).collect()
    }

    /// Returns the key of the row in a cell of [`Table::row_tree`].
    pub fn key_in(&self, cell: &RowCell) -> Result<StoredRow> {
        let value = |column: &KeyColumn| match &column.stored {
            Some((_, field)) => Ok(cell.field(*field)?.into_key()),
            None => Ok(cell.rowid.map_or(StoredValue::Null, StoredValue::Integer)),
        };
        self.key.iter().map(value).collect()
    }

    /// Returns the row that has exactly this key. With NOCASE, the row 'A' does not count for the key 'a'.
    pub fn find(&self, db: &Connection, key: &[StoredValue]) -> Result<Option<StoredRow>> {
        let mut statement = db.prepare_cached(&self.lookup)?;
        let row = statement.query(params_from_iter(key))?.next()?.map(values_of).transpose()?;
        Ok(row.filter(|row| self.key_of(row) == key))
    }

    /// Calls `visit` with every row.
    pub fn each_row(&self, db: &Connection, mut visit: impl FnMut(StoredRow) -> Result<()>) -> Result<()> {
        let mut statement = db.prepare(&self.select_all())?;
        let mut rows = statement.query([])?;
        while let Some(row) = rows.next()? {
            visit(values_of(row)?)?;
        }
        Ok(())
    }
}

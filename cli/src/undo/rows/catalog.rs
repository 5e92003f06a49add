//! Reads the schema of one state of a database, and says how an undo must treat each table.
//!
//! Tables are identified by the [`key`] of their name, which ignores case as SQLite does.

use std::collections::{BTreeMap, HashMap};

use anyhow::Result;
use rusqlite::Connection;

use crate::import::schema::{HEADER, OBJECTS, SchemaObject, Virtual, VirtualRows, all, key, virtual_tables};
use crate::import::tokens::tokens;

/// The schema of one state.
pub struct Catalog {
    /// The objects in the order of their creation, without SQLite's own tables.
    pub objects: Vec<SchemaObject>,
    /// The root page of each table that has a b-tree, including the shadow tables of virtual tables.
    pub roots: BTreeMap<String, u32>,
    /// The values of `user_version` and `application_id`.
    pub header: [i64; 2],
    virtuals: HashMap<String, Virtual>,
    /// The virtual table to which each shadow table belongs.
    owners: HashMap<String, String>,
}

/// The way in which the content of a table is reverted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum TableRole {
    Ordinary,
    /// A full-text table that stores its texts. It is reverted row by row.
    FullText,
    /// An R*Tree. It is reverted row by row.
    RTree,
    /// A full-text index of another table's rows.
    ExternalIndex,
    /// A full-text index whose texts are unknown.
    ContentlessIndex,
    /// A virtual table that stores nothing.
    Computed,
    /// A virtual table of another module, or one that this SQLite cannot open.
    Unsupported,
}

impl TableRole {
    /// Returns whether this is a full-text index without texts of its own.
    pub fn is_index(self) -> bool {
        matches!(self, TableRole::ExternalIndex | TableRole::ContentlessIndex)
    }
}

/// Returns the name of a virtual table's module, in lower case.
pub fn module_of(table: &SchemaObject) -> Option<String> {
    tokens(&table.sql).into_iter().skip(4).skip_while(|token| token != "using").nth(1)
}

impl Catalog {
    pub fn read(db: &Connection) -> Result<Catalog> {
        let mut objects =
            all(db, OBJECTS, [], |row| <(_, _, _, _, _)>::try_from(row).map(SchemaObject::from))?;
        objects.retain(|object| !object.is_internal());
        let sql = "SELECT name, rootpage FROM main.sqlite_master WHERE type = 'table' AND rootpage > 0";
        let mut roots =
            BTreeMap::from_iter(all(db, sql, [], |row| Ok((key(&row.get::<_, String>(0)?), row.get(1)?)))?);
        roots.retain(|name, _| !name.starts_with("sqlite_"));
        let virtuals = virtual_tables(&objects)?;
        let mut owners = HashMap::new();
        for (owner, table) in &virtuals {
            owners.extend(table.shadow_tables.iter().map(|name| (name.clone(), owner.clone())));
            // Without the module, only their names reveal the shadow tables.
            if table.rows == VirtualRows::Opaque && table.shadow_tables.is_empty() {
                let prefix = format!("{owner}_");
                owners.extend(
                    roots
                        .keys()
                        .filter(|name| name.starts_with(&prefix))
                        .map(|name| (name.clone(), owner.clone())),
                );
            }
        }
        let pragma = |name| db.pragma_query_value(None, name, |row| row.get(0));
        Ok(Catalog { objects, roots, header: [pragma(HEADER[0])?, pragma(HEADER[1])?], virtuals, owners })
    }

    /// Returns the ordinary or virtual table `name`.
    pub fn table(&self, name: &str) -> Option<&SchemaObject> {
        self.objects.iter().find(|object| object.kind == "table" && object.name.eq_ignore_ascii_case(name))
    }

    /// Returns the virtual table whose shadow table is `name`. For any other table, returns `name`.
    pub fn owner<'a>(&'a self, name: &'a str) -> &'a str {
        self.owners.get(name).map_or(name, String::as_str)
    }

    /// Returns the shadow tables of the virtual table `name`, in which it stores its data.
    pub fn shadow_tables(&self, name: &str) -> impl Iterator<Item = &SchemaObject> {
        let names = self.virtuals.get(&key(name)).into_iter().flat_map(|table| &table.shadow_tables);
        names.filter_map(|name| self.table(name))
    }

    /// Returns whether the schema has an object with exactly this CREATE statement.
    pub fn has_statement(&self, sql: &str) -> bool {
        self.objects.iter().any(|object| object.sql == sql)
    }

    pub fn is_shadow_table(&self, name: &str) -> bool {
        self.owners.contains_key(&key(name))
    }

    pub fn role(&self, table: &SchemaObject) -> TableRole {
        let Some(Virtual { rows, shadow_tables }) = self.virtuals.get(&key(&table.name)) else {
            return TableRole::Ordinary;
        };
        match (module_of(table).as_deref(), rows) {
            (_, VirtualRows::Computed) => TableRole::Computed,
            _ if shadow_tables.is_empty() => TableRole::Unsupported,
            (Some("fts3" | "fts4" | "fts5"), VirtualRows::Own) => TableRole::FullText,
            (Some("fts4" | "fts5"), VirtualRows::Indexed) => TableRole::ExternalIndex,
            (Some("fts4" | "fts5"), VirtualRows::Opaque) => TableRole::ContentlessIndex,
            (Some("rtree" | "rtree_i32"), _) => TableRole::RTree,
            _ => TableRole::Unsupported,
        }
    }
}

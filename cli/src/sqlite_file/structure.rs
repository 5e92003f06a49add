//! Checks the b-tree structure of an SQLite file whose schema the local SQLite does not fully understand.
//!
//! The `dqlite` command checks files for damage when it backs up or imports a database. In an intact file,
//! every page is free or belongs to exactly one well-formed b-tree. `PRAGMA quick_check` verifies that, but
//! only for the b-trees whose CREATE statements SQLite can parse. A file from a newer SQLite may have
//! statements that the local SQLite cannot parse.
//!
//! So this module temporarily gives every table and index a definition that any SQLite can parse. It creates
//! an empty dummy table, and rewrites each row of `sqlite_master` that has a root page to a statement of this
//! form:
//!
//! ```text
//! CREATE INDEX tree1 ON dummy (a) WHERE 0
//! ```
//!
//! The root pages stay the same, so the quick check still walks all pages of every b-tree. The false
//! definitions cause no errors, because the quick check does not decode the entries of an index. And
//! `WHERE 0` makes each index partial, so SQLite does not expect it to have as many entries as the dummy
//! table has rows.
//!
//! The rewrite happens in a transaction that is rolled back, so the file does not change.

use rusqlite::backup::{Backup, StepResult};
use rusqlite::{Connection, MAIN_DB, ffi};

use super::{FileCheckError, Strictness, integrity_reports};

/// Statements that redeclare every b-tree as an index of the dummy table `dqlite check`.
///
/// The dummy table gets the lowest row id in `sqlite_master`, because SQLite must load a table before its
/// indexes. The last line rolls back a schema change, which makes SQLite reload the schema, also in releases
/// before 3.37.
const DECLARE_DUMMY_INDEXES: &str = "PRAGMA writable_schema = ON;
    CREATE TABLE [dqlite check] (a);
    DELETE FROM sqlite_master WHERE ifnull(rootpage, 0) = 0;
    UPDATE sqlite_master SET type = 'index', name = 'tree' || rowid, tbl_name = 'dqlite check',
        sql = 'CREATE INDEX [tree' || rowid || '] ON [dqlite check] (a) WHERE 0' WHERE name <> 'dqlite check';
    UPDATE sqlite_master SET rowid = (SELECT min(rowid) - 1 FROM sqlite_master) WHERE name = 'dqlite check';
    SAVEPOINT s; CREATE TABLE [dqlite reload] (a); ROLLBACK TO s; RELEASE s";

/// Checks the structure of all pages of the database. The check needs a write transaction of its own, so it
/// works on a temporary copy if `db` is read-only or has an open transaction.
pub fn check(db: &Connection) -> Result<(), FileCheckError> {
    if db.is_autocommit() && !db.is_readonly(MAIN_DB)? {
        return check_in_place(db);
    }
    // An empty name gives a temporary database, whose file disappears however the process ends.
    let mut copy = Connection::open("")?;
    back_up(db, &mut copy).map_err(|error| {
        FileCheckError::Failed(format!(
            "it needs a temporary copy, which could not be written (set TMPDIR to use another directory): \
             {error}"
        ))
    })?;
    check_in_place(&copy)
}

fn check_in_place(db: &Connection) -> Result<(), FileCheckError> {
    let transaction = db.unchecked_transaction()?;
    db.execute_batch(DECLARE_DUMMY_INDEXES)?;
    if let Some(problem) = integrity_reports::run(db, Strictness::Quick, None)?.missing {
        return Err(FileCheckError::Failed(problem));
    }
    Ok(transaction.rollback()?)
}

/// Copies the state that `source` sees into the empty database `copy`, page by page, with SQLite's backup
/// API.
pub fn back_up(source: &Connection, copy: &mut Connection) -> rusqlite::Result<()> {
    copy.execute_batch("PRAGMA synchronous = OFF")?;
    match Backup::new(source, copy)?.step(-1)? {
        StepResult::Done => Ok(()),
        _ => Err(rusqlite::Error::SqliteFailure(ffi::Error::new(ffi::SQLITE_BUSY), None)),
    }
}

//! Check of the pages of a file without its schema: every page belongs to one well-formed b-tree or is free.
//!
//! SQLite checks only the b-trees whose definitions it understands. So a transaction that is rolled back
//! declares each an index without rows, which the quick check walks and never decodes.

use rusqlite::backup::{Backup, StepResult};
use rusqlite::{Connection, MAIN_DB, ffi};

use super::{Fault, reports};

/// Statements that replace the schema. The table must come before its indexes. The rollback of a change makes
/// SQLite read the schema again, also before 3.37.
const STAND_INS: &str = "PRAGMA writable_schema = ON;
    CREATE TABLE [dqlite check] (a);
    DELETE FROM sqlite_master WHERE ifnull(rootpage, 0) = 0;
    UPDATE sqlite_master SET type = 'index', name = 'tree' || rowid, tbl_name = 'dqlite check',
        sql = 'CREATE INDEX [tree' || rowid || '] ON [dqlite check] (a) WHERE 0' WHERE name <> 'dqlite check';
    UPDATE sqlite_master SET rowid = (SELECT min(rowid) - 1 FROM sqlite_master) WHERE name = 'dqlite check';
    SAVEPOINT s; CREATE TABLE [dqlite reload] (a); ROLLBACK TO s; RELEASE s";

/// Checks the file. One that may not be written, or that has an open transaction, is copied first.
pub fn check(db: &Connection) -> Result<(), Fault> {
    if db.is_autocommit() && !db.is_readonly(MAIN_DB)? {
        return check_in_place(db);
    }
    // SQLite removes the file of a database without a name, however the process ends.
    let mut copy = Connection::open("")?;
    back_up(db, &mut copy).map_err(|error| {
        Fault::Failed(format!("it needs a temporary copy, whose place TMPDIR can change: {error}"))
    })?;
    check_in_place(&copy)
}

fn check_in_place(db: &Connection) -> Result<(), Fault> {
    let transaction = db.unchecked_transaction()?;
    db.execute_batch(STAND_INS)?;
    if let Some(problem) = reports::run(db, "quick_check", None)?.missing {
        return Err(Fault::Failed(problem));
    }
    Ok(transaction.rollback()?)
}

/// Copies all pages that a connection reads into an empty database.
pub fn back_up(source: &Connection, copy: &mut Connection) -> rusqlite::Result<()> {
    copy.execute_batch("PRAGMA synchronous = OFF")?;
    match Backup::new(source, copy)?.step(-1)? {
        StepResult::Done => Ok(()),
        _ => Err(rusqlite::Error::SqliteFailure(ffi::Error::new(ffi::SQLITE_BUSY), None)),
    }
}

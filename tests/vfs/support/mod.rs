//! Database with its pipeline for the tests of the VFS, which drive it like a node.

#![allow(dead_code)] // each test file uses its own part

#[allow(dead_code)]
#[path = "../../sim/random.rs"]
mod random;
pub mod sql;

pub use random::Random;

use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::Arc;

use dqlite::internals::sqlite::{Error, SqliteStep, SqliteValue};
use dqlite::internals::vfs::{ExecutedTransaction, Vfs, VfsConnection, VfsDatabase, View};

/// Transaction that deletes the database.
pub const DELETE: &str = "BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT";

/// Large enough that nothing checkpoints unless a test asks for it.
pub const NEVER: u32 = u32::MAX;

/// One database, its VFS, and what is executed but not published.
pub struct Bench {
    pub vfs: Vfs,
    pub database: Arc<VfsDatabase>,
    pub taken: RefCell<VecDeque<ExecutedTransaction>>,
}

impl Bench {
    pub fn new() -> Bench {
        Bench::with_threshold(NEVER)
    }

    pub fn with_threshold(threshold: u32) -> Bench {
        Bench::create(Vfs::register(threshold).unwrap())
    }

    /// In disk mode. Pages leave memory only when the test calls [`Vfs::move_all_pages`].
    pub fn on_disk(threshold: u32) -> Bench {
        let vfs = Vfs::register(threshold).unwrap();
        vfs.use_file(tempfile::tempfile().unwrap());
        Bench::create(vfs)
    }

    pub fn create(vfs: Vfs) -> Bench {
        let database = vfs.create_database("test.db").unwrap();
        Bench { vfs, database, taken: RefCell::default() }
    }

    pub fn connect(&self) -> VfsConnection {
        self.vfs.connect("test.db").unwrap()
    }

    /// Executes as the lane holder does: speculative view, then take what was closed.
    pub fn write(&self, connection: &VfsConnection, sql: &str) -> Result<(), Error> {
        if connection.autocommit() {
            connection.set_view(View::Speculative).unwrap();
        }
        let result = connection.execute(sql.as_bytes());
        self.take();
        if connection.autocommit() {
            connection.set_view(View::Committed).unwrap();
        }
        result
    }

    /// Takes whatever was closed.
    pub fn take(&self) {
        while let Some(transaction) = self.database.take_transaction() {
            self.taken.borrow_mut().push_back(transaction);
        }
    }

    pub fn publish(&self, count: usize) {
        for _ in 0..count {
            let transaction = self.taken.borrow_mut().pop_front().unwrap();
            self.database.publish_next(transaction.id).unwrap();
        }
    }

    pub fn publish_all(&self) {
        self.publish(self.depth());
    }

    /// Executes and publishes.
    pub fn commit(&self, connection: &VfsConnection, sql: &str) {
        self.write(connection, sql).unwrap();
        self.publish_all();
    }

    pub fn abort(&self) {
        self.database.abort().unwrap();
        self.taken.borrow_mut().clear();
    }

    pub fn depth(&self) -> usize {
        self.taken.borrow().len()
    }

    pub fn last_taken(&self) -> ExecutedTransaction {
        self.taken.borrow().back().unwrap().clone()
    }
}

impl Drop for Bench {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            assert_eq!(self.vfs.fault(), None);
        }
    }
}

/// Two databases hold the same bytes, and have the digest of these.
pub fn assert_same_content(one: &VfsDatabase, other: &VfsDatabase) {
    let digests = (one.digest(), other.digest());
    let one = one.capture();
    let other = other.capture();
    assert_eq!(digests, (one.digest(), other.digest()));
    let one = one.pages;
    let other = other.pages;
    assert_eq!(one.len(), other.len());
    for (i, (a, b)) in one.iter().zip(other.iter()).enumerate() {
        assert_eq!(a.load(), b.load(), "page {} differs", i + 1);
    }
}

/// The single integer that a query gives.
pub fn int(connection: &VfsConnection, sql: &str) -> i64 {
    try_int(connection, sql).unwrap()
}

pub fn try_int(connection: &VfsConnection, sql: &str) -> Result<i64, Error> {
    let mut statement = connection.prepare(sql.as_bytes())?.statement.unwrap();
    assert_eq!(statement.step()?, SqliteStep::Row);
    match statement.value(0)? {
        SqliteValue::Integer(value) => Ok(value),
        other => panic!("{sql} gave {other:?}"),
    }
}

/// The single text that a query gives.
pub fn text(connection: &VfsConnection, sql: &str) -> String {
    let mut statement = connection.prepare(sql.as_bytes()).unwrap().statement.unwrap();
    assert_eq!(statement.step().unwrap(), SqliteStep::Row);
    match statement.value(0).unwrap() {
        SqliteValue::Text(bytes) => String::from_utf8(bytes.to_vec()).unwrap(),
        other => panic!("{sql} gave {other:?}"),
    }
}

pub fn assert_intact(connection: &VfsConnection) {
    assert_eq!(text(connection, "PRAGMA integrity_check"), "ok");
}

/// A statement that writes about `pages` pages into a new table.
pub fn create_big(table: &str, pages: u32) -> String {
    format!(
        "CREATE TABLE {table} AS \
         WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {pages}) \
         SELECT i, randomblob(3500) x FROM n"
    )
}

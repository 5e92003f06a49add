//! SQL of several connections on the replicating VFS and on plain SQLite. One connection writes, and the
//! others read in transactions of their own, with a snapshot that must be the same on both.

use crate::files::directory;
use crate::vfs_support::sql::{Choose, Sql, dump, run_on_plain, run_on_vfs};
use crate::vfs_support::{Bench, assert_intact, assert_same_content};
use dqlite::internals::vfs::{VfsConnection, View};
use std::path::Path;

const READERS: usize = 2;

/// Decisions that libFuzzer makes: a byte each, or two for large numbers.
struct Bytes<'a>(&'a [u8]);

impl Choose for Bytes<'_> {
    fn below(&mut self, bound: u64) -> u64 {
        let mut next = || {
            let (first, rest) = self.0.split_first().unwrap_or((&0, &[]));
            self.0 = rest;
            u64::from(*first)
        };
        (if bound > 256 { next() << 8 | next() } else { next() }) % bound
    }
}

fn open_plain(path: &Path) -> rusqlite::Connection {
    let plain = rusqlite::Connection::open(path).unwrap();
    plain
        .execute_batch("PRAGMA journal_mode = WAL; PRAGMA synchronous = OFF; PRAGMA foreign_keys = ON")
        .unwrap();
    plain
}

/// Databases of a run. The follower gets what the leader publishes.
struct Pair {
    leader: Bench,
    follower: Bench,
    writers: (VfsConnection, rusqlite::Connection),
    readers: Vec<(VfsConnection, rusqlite::Connection)>,
}

impl Pair {
    fn new(path: &Path, threshold: u32) -> Pair {
        let leader = Bench::with_threshold(threshold);
        let follower = Bench::with_threshold(40);
        let connect = || (leader.connect(), open_plain(path));
        let writers = connect();
        let readers = (0..READERS).map(|_| connect()).collect();
        writers.0.execute(b"PRAGMA cache_size = 10").unwrap();
        Pair { leader, follower, writers, readers }
    }

    fn write(&self, statement: &str) {
        let (ours, plain) = &self.writers;
        if ours.autocommit() {
            ours.set_view(View::Speculative).unwrap();
        }
        assert_eq!(run_on_vfs(ours, statement), run_on_plain(plain, statement), "{statement}");
        assert_eq!(ours.autocommit(), plain.is_autocommit(), "{statement}");
        self.leader.take();
    }

    fn publish(&self) {
        while let Some(transaction) = self.leader.taken.borrow_mut().pop_front() {
            self.leader.database.publish_next(transaction.id).unwrap();
            self.follower.database.append(&transaction.pages).unwrap();
        }
    }

    /// Begins or ends a transaction of a reader, or reads in it.
    fn read(&self, reader: usize, choice: u64) {
        // Plain SQLite publishes at once.
        self.publish();
        let (ours, plain) = &self.readers[reader];
        let statement = match choice {
            0 if ours.autocommit() => "BEGIN",
            0 => "COMMIT",
            1 => "SELECT count(*), sum(x), max(y) FROM a",
            2 => "SELECT x, y FROM b ORDER BY y, x",
            _ => "SELECT name, sql FROM sqlite_master ORDER BY name",
        };
        assert_eq!(
            run_on_vfs(ours, statement),
            run_on_plain(plain, statement),
            "reader {reader}: {statement}"
        );
    }
}

/// Runs the statements that the bytes choose.
pub fn run(bytes: &[u8]) {
    let directory = directory();
    let mut sql = Sql { random: Bytes(bytes), in_transaction: false };
    let threshold = [1, 30, 600][sql.random.below(3) as usize];
    let pair = Pair::new(&directory.path().join("plain.db"), threshold);
    while !sql.random.0.is_empty() {
        match sql.random.below(8) {
            0 => pair.publish(),
            choice @ (1 | 2) => pair.read(choice as usize - 1, sql.random.below(4)),
            _ => pair.write(&sql.statement()),
        }
    }
    if !pair.writers.0.autocommit() {
        pair.write("ROLLBACK");
    }
    pair.publish();
    for (ours, plain) in &pair.readers {
        if !ours.autocommit() {
            ours.execute(b"COMMIT").unwrap();
            plain.execute_batch("COMMIT").unwrap();
        }
        assert_eq!(dump(|query| run_on_vfs(ours, query)), dump(|query| run_on_plain(plain, query)));
    }
    assert_same_content(&pair.leader.database, &pair.follower.database);
    assert_intact(&pair.follower.connect());
}

//! Requests of page clients. Plain SQLite executes their transactions on a copy of the pages.

mod blockers;
mod commits;
mod fencing;
mod idle_locks;
mod leader_changes;
mod locks;
mod malformed;
mod reservations;
mod rights;
mod versions;

use crate::support::*;
use bytes::Bytes;
use dqlite::internals::config::PAGE_SIZE;
use dqlite::internals::wire::failure;
use dqlite::internals::wire::pages::{CommittedResponse, Operation, PageCommit, Version, VersionResponse};
use std::sync::atomic::{AtomicU64, Ordering};

const NAME: &str = "test.db";
const LONG_WAIT_US: u64 = 60_000_000;

impl RawClient {
    fn pages(&mut self, operation: Operation) -> Result<Response, Failure> {
        self.call(request(operation))
    }

    fn current(&mut self, operation: Operation) -> Result<VersionResponse, Failure> {
        match self.pages(operation)? {
            Response::Version(current) => Ok(current),
            other => panic!("{other:?}"),
        }
    }

    fn version(&mut self, held: Version) -> VersionResponse {
        self.current(Operation::Version { held, max_age_ms: 0 }).unwrap()
    }

    fn lock(&mut self, held: Version, wait_us: u64) -> Result<VersionResponse, Failure> {
        self.current(Operation::Lock { held, wait_us })
    }

    fn commit(&mut self, commit: &PageCommit) -> Result<CommittedResponse, Failure> {
        match self.pages(Operation::Commit(commit.clone()))? {
            Response::Committed(committed) => Ok(committed),
            other => panic!("{other:?}"),
        }
    }

    /// Returns all pages of a version.
    fn file(&mut self, version: Version) -> Result<Vec<u8>, Failure> {
        let mut file = Vec::new();
        loop {
            let first = (file.len() / PAGE_SIZE) as u32 + 1;
            match self.pages(Operation::Read { version, first, count: 100 })? {
                Response::Pages(images) if images.is_empty() => return Ok(file),
                Response::Pages(images) => file.extend_from_slice(&images),
                other => panic!("{other:?}"),
            }
        }
    }

    /// Returns the commit of SQL that is executed on a version.
    fn transaction_on(&mut self, base: Version, sql: &str) -> Result<PageCommit, Failure> {
        static IDS: AtomicU64 = AtomicU64::new(1);
        let before = self.file(base)?;
        let after = execute(&before, sql);
        let mut numbers = Vec::new();
        let mut images = Vec::new();
        for (position, page) in after.chunks(PAGE_SIZE).enumerate() {
            if before.chunks(PAGE_SIZE).nth(position) != Some(page) {
                numbers.push(position as u32 + 1);
                images.extend_from_slice(page);
            }
        }
        let id = IDS.fetch_add(1, Ordering::Relaxed);
        let size = (after.len() / PAGE_SIZE) as u32;
        Ok(PageCommit { base, id, size, numbers, images: images.into() })
    }

    /// Returns the commit of SQL that is executed on the newest version.
    fn transaction(&mut self, sql: &str) -> PageCommit {
        let base = self.version(Version::NONE).version;
        self.transaction_on(base, sql).unwrap()
    }

    /// Executes and commits SQL under the lock.
    fn write(&mut self, sql: &str) -> Result<(PageCommit, CommittedResponse), Failure> {
        let base = self.lock(Version::NONE, LONG_WAIT_US)?.version;
        let commit = self.transaction_on(base, sql)?;
        self.commit(&commit).map(|committed| (commit, committed))
    }

    fn delete_database(&mut self) {
        for sql in ["BEGIN IMMEDIATE", "PRAGMA delete_database", "COMMIT"] {
            self.exec(sql).unwrap();
        }
    }
}

fn request(operation: Operation) -> Request {
    page_request(NAME, operation)
}

/// Returns a database file after plain SQLite has executed SQL on it.
fn execute(file: &[u8], sql: &str) -> Vec<u8> {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("copy.db");
    std::fs::write(&path, file).unwrap();
    let sqlite = rusqlite::Connection::open(&path).unwrap();
    sqlite.execute_batch(&format!("PRAGMA synchronous=OFF; {sql}")).unwrap();
    drop(sqlite);
    std::fs::read(path).unwrap()
}

/// Returns SQL that adds rows of about a page each to the table `t`.
fn insert_pages(count: usize) -> String {
    format!(
        "WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c WHERE n < {count}) \
         INSERT INTO t SELECT printf('%4000d', n) FROM c"
    )
}

fn refusal<T>(expected: failure::Failure) -> Result<T, Failure> {
    Err(Failure::new(expected.code, expected.text))
}

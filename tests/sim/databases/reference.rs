//! Reference for the databases: a state machine to which the committed entries are applied once and in order.
//! It gives the expected state of each database at each index. Also defines the tables of the simulation.

use crate::Defect;
use bytes::Bytes;
use dqlite::internals::db::{
    ClientState, DatabaseConnection, DatabaseRegistry, Fsm, LogCommand, ReplicatedDatabase, Resources,
    SessionRequest, decode_command,
};
use dqlite::internals::pages::PageImage;
use dqlite::internals::raft::{Entry, EntryKind, Index};
use dqlite::internals::sqlite::{self, SqliteStep, SqliteValue};
use dqlite::internals::vfs::{self, Vfs, VfsConnection};
use dqlite::internals::wire::tuple::WireParams;
use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Waker};
use tokio::sync::mpsc;

/// Names of the databases.
pub const NAMES: [&str; 2] = ["one", "two"];

pub const ACCOUNTS: u64 = 6;
const TOTAL: i64 = 600;

/// Tables and triggers. Each row of `log` moves money between two accounts and is counted, in the same
/// transaction.
const SETUP: &str = "
    BEGIN IMMEDIATE;
    CREATE TABLE log(value INTEGER NOT NULL, debtor INTEGER, creditor INTEGER, note BLOB);
    CREATE TABLE accounts(id INTEGER PRIMARY KEY, balance INTEGER NOT NULL);
    CREATE TABLE counter(n INTEGER NOT NULL);
    CREATE TABLE claims(key INTEGER PRIMARY KEY, value INTEGER);
    CREATE TABLE filler(data BLOB);
    CREATE TRIGGER moved AFTER INSERT ON log BEGIN
        UPDATE accounts SET balance = balance - 1 WHERE id = new.debtor;
        UPDATE accounts SET balance = balance + 1 WHERE id = new.creditor;
        UPDATE counter SET n = n + 1;
    END;
    INSERT INTO accounts VALUES (1, 100), (2, 100), (3, 100), (4, 100), (5, 100), (6, 100);
    INSERT INTO counter VALUES (0);
    COMMIT";

const OBSERVE: &[u8] = b"
    SELECT (SELECT count(*) FROM log), (SELECT n FROM counter), (SELECT sum(balance) FROM accounts),
        (SELECT coalesce(sum(value), 0) FROM log), (SELECT count(*) FROM claims),
        (SELECT coalesce(sum(length(data)), 0) FROM filler), (SELECT count(*) FROM sqlite_schema)";

/// State of a database that one statement reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Observation {
    pub rows: i64,
    counter: i64,
    total: i64,
    pub values: i64,
    claims: i64,
    filler: i64,
    tables: i64,
}

impl Observation {
    /// Reads the state. Returns `None` before the tables exist.
    pub fn make(connection: &VfsConnection) -> Result<Option<Observation>, String> {
        match connection.prepare(OBSERVE) {
            Ok(prepared) => Observation::step(&mut prepared.statement.expect("a statement")).map(Some),
            Err(error) if error.message.starts_with("no such table") => Ok(None),
            Err(error) => Err(format!("cannot look: {error}")),
        }
    }

    pub fn sql() -> &'static [u8] {
        OBSERVE
    }

    /// Reads the state with a prepared statement, which must return a row.
    pub fn step(statement: &mut sqlite::SqliteStatement) -> Result<Observation, String> {
        match statement.step() {
            Ok(SqliteStep::Row) => {}
            Ok(SqliteStep::Done) => return Err("a look shows nothing".into()),
            Err(error) => return Err(format!("cannot look: {error}")),
        }
        let mut columns = [0; 7];
        for (number, column) in columns.iter_mut().enumerate() {
            *column = match statement.value(number) {
                Ok(SqliteValue::Integer(value)) => value,
                other => return Err(format!("column {number} is {other:?}")),
            };
        }
        let [rows, counter, total, values, claims, filler, tables] = columns;
        let seen = Observation { rows, counter, total, values, claims, filler, tables };
        if total != TOTAL || rows != counter {
            return Err(format!("a state that no transaction left: {seen:?}"));
        }
        Ok(seen)
    }
}

/// State of a database at one index.
#[derive(Debug, PartialEq, Eq, Default)]
pub struct State {
    /// Hash of all pages; 0 if the database does not exist.
    pub hash: u64,
    /// Hash of each page.
    pub pages: Vec<u64>,
    pub seen: Option<Observation>,
}

/// Applies each committed entry once, and keeps the resulting states.
pub struct Reference {
    fsm: Fsm,
    readers: [Option<VfsConnection>; NAMES.len()],
    states: Vec<[Arc<State>; NAMES.len()]>,
    /// All states that were ever committed.
    committed: [BTreeSet<Observation>; NAMES.len()],
    registry: Arc<DatabaseRegistry>,
}

impl Reference {
    pub fn new() -> Reference {
        let registry = Arc::new(DatabaseRegistry::new(new_vfs(1000, None)));
        Reference {
            fsm: Fsm::new(registry.clone()),
            readers: [const { None }; NAMES.len()],
            states: vec![Default::default()],
            committed: Default::default(),
            registry,
        }
    }

    /// Returns the index of the newest entry.
    pub fn last(&self) -> Index {
        Index(self.states.len() as u64 - 1)
    }

    pub fn apply(&mut self, entry: &Entry) -> Result<(), String> {
        let newest = self.states.last().expect("the empty state is there");
        let mut state = newest.clone();
        if entry.kind == EntryKind::Command {
            self.fsm.apply(entry.payload.clone()).map_err(|e| format!("the reference: {e}"))?;
            for (number, state) in state.iter_mut().enumerate() {
                let Some(database) = self.registry.get(NAMES[number].as_bytes()) else { continue };
                let (hash, pages) = hashes_of(&database.vfs);
                if hash == state.hash {
                    continue;
                }
                let reader = match &mut self.readers[number] {
                    Some(reader) => reader,
                    reader => reader.insert(connect(&self.registry, NAMES[number])),
                };
                let seen = Observation::make(reader)?;
                self.committed[number].extend(seen);
                *state = Arc::new(State { hash, pages, seen });
            }
        }
        self.states.push(state);
        Ok(())
    }

    pub fn at(&self, index: Index, database: usize) -> &State {
        &self.states[index.0 as usize][database]
    }

    /// Whether no entry after `from` up to `to` has changed a database.
    pub fn is_unchanged(&self, database: usize, from: Index, to: Index) -> bool {
        let state =
            |index: Index| self.states.get(index.0 as usize).map(|state| Arc::as_ptr(&state[database]));
        from <= to && state(from) == state(to)
    }

    /// Whether this state was ever committed.
    pub fn has(&self, database: usize, seen: &Observation) -> bool {
        self.committed[database].contains(seen)
    }

    /// Returns the integers in the first column of a query on the newest state.
    pub fn column(&self, database: usize, sql: &str) -> Vec<i64> {
        self.readers[database].as_ref().map_or(Vec::new(), |reader| column(reader, sql))
    }
}

/// Registers the VFS of a node, with a planted defect if one is given.
pub fn new_vfs(checkpoint_threshold: u32, defect: Option<Defect>) -> Arc<Vfs> {
    #[allow(unused_mut)]
    let mut vfs = Vfs::register(checkpoint_threshold).expect("a VFS can be registered");
    #[cfg(feature = "planted-bugs")]
    if let Some(Defect::Databases(defect)) = defect {
        vfs.plant(defect);
    }
    #[cfg(not(feature = "planted-bugs"))]
    let _ = defect;
    Arc::new(vfs)
}

pub fn connect(registry: &DatabaseRegistry, name: &str) -> VfsConnection {
    registry.vfs().connect(name).expect("the database exists")
}

pub fn column(connection: &VfsConnection, sql: &str) -> Vec<i64> {
    let mut statement =
        connection.prepare(sql.as_bytes()).expect("it compiles").statement.expect("it is one");
    let mut values = Vec::new();
    while statement.step().expect("it runs") == SqliteStep::Row {
        match statement.value(0).expect("there is a column") {
            SqliteValue::Integer(value) => values.push(value),
            other => panic!("{other:?} is not an integer"),
        }
    }
    values
}

/// Returns a hash of all pages in their order and of the digest, and the hash of each page.
fn hashes_of(database: &vfs::VfsDatabase) -> (u64, Vec<u64>) {
    let pages: Vec<u64> = database.capture().pages.iter().map(|page| hash_of_page(&page.load())).collect();
    (pages.iter().fold(pages.len() as u64 ^ database.digest(), |hash, page| mix(hash, *page)), pages)
}

pub fn hash_of_page(page: &PageImage) -> u64 {
    let mut hash = 1;
    for word in page.as_chunks::<8>().0 {
        hash = mix(hash, u64::from_le_bytes(*word));
    }
    hash
}

#[inline(always)]
fn mix(hash: u64, word: u64) -> u64 {
    (hash ^ word).wrapping_mul(0x9E37_79B9_7F4A_7C15).rotate_left(29)
}

/// Returns the hash of a database on a server, for a comparison with [`Reference::at`]. A database that a
/// session has only opened counts as absent.
pub fn hash_of_database(database: Option<Arc<ReplicatedDatabase>>) -> u64 {
    database.filter(|database| !database.vfs.is_new()).map_or(0, |database| hashes_of(&database.vfs).0)
}

/// Returns the command that creates the tables of a database, as a leader proposes it.
pub fn setup_command(name: &str) -> Bytes {
    command_of(&new_vfs(1000, None), name, &[], SETUP)
}

/// Returns the pages that SQLite writes for a transaction on a database with these pages.
pub fn execute_on(vfs: &Arc<Vfs>, name: &str, pages: &[(u32, PageImage)], sql: &str) -> BTreeMap<u32, Bytes> {
    match decode_command(command_of(vfs, name, pages, sql)) {
        Ok(LogCommand::Frames(frames)) => frames.pages.into_iter().collect(),
        other => panic!("{other:?} is no transaction"),
    }
}

/// Returns the command of such a transaction. Earlier databases of the VFS are removed.
fn command_of(vfs: &Arc<Vfs>, name: &str, pages: &[(u32, PageImage)], sql: &str) -> Bytes {
    let (requests, mut proposed) = mpsc::unbounded_channel();
    let resources = Arc::new(Resources::new(vfs.clone(), Arc::default(), Arc::default(), requests));
    resources.leadership.begin();
    resources.leadership.publish(true, u64::MAX);
    let name = Bytes::copy_from_slice(name.as_bytes());
    if !pages.is_empty() {
        let pages: Vec<_> =
            pages.iter().map(|(number, page)| (*number, vfs::page_from(page).unwrap())).collect();
        resources.registry.with_database(&name, |database| database.vfs.append(&pages)).unwrap().unwrap();
    }
    let watch = Arc::new(|| ClientState::Waiting);
    let mut connection = DatabaseConnection::open(&resources, &name, watch).expect("it opens");
    let executed = pin!(connection.exec_sql(Bytes::copy_from_slice(sql.as_bytes()), WireParams::none()));
    let polled = executed.poll(&mut Context::from_waker(Waker::noop()));
    assert!(polled.is_pending(), "nothing was committed: {polled:?}");
    match proposed.try_recv().expect("a transaction was closed") {
        SessionRequest::Propose(proposal) => proposal.command,
        _ => panic!("it may execute without asking"),
    }
}

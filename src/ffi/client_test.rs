//! Random sessions through the C client, through the Rust client and through plain SQLite, whose rows,
//! errors, row ids and counts must be the same. A proxy cuts the sockets now and then, and hides OPTIONS from
//! the node in half of the sessions. `SESSION_SEEDS` sets the number of sessions, and `SEED` repeats one.

// Every pointer below comes from a live value of the test, which is the contract of all exports.
#![allow(clippy::undocumented_unsafe_blocks)]

use std::ffi::{CStr, CString};
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::ptr::null_mut;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use rusqlite::types::ValueRef;

use super::*;
use crate::client::{Value, blocking};
use crate::ffi::client_handles::{DONE, ROW};
use crate::ffi::statement::*;
use crate::node::RawNode;
use crate::wire::result_code::int;

const STEPS: usize = 120;

const SCHEMA: &str = "
    CREATE TABLE parent (id INTEGER PRIMARY KEY, n INTEGER UNIQUE CHECK (n < 9), name TEXT DEFAULT 'Ada');
    CREATE TABLE child (id INTEGER PRIMARY KEY, parent REFERENCES parent ON DELETE CASCADE);
    CREATE TABLE late (parent REFERENCES parent DEFERRABLE INITIALLY DEFERRED);
    CREATE TABLE log (id INTEGER PRIMARY KEY, n);
    CREATE TRIGGER logs AFTER INSERT ON child BEGIN INSERT INTO log (n) VALUES (new.parent % 4); END;
    CREATE TRIGGER counts AFTER INSERT ON log WHEN new.n > 0
        BEGIN INSERT INTO log (n) VALUES (new.n - 1); END;
    CREATE TRIGGER guards BEFORE DELETE ON parent WHEN old.n = 7 BEGIN SELECT raise(ROLLBACK, 'seven'); END";

/// Statements in which each `#` becomes a random digit.
const CHANGES: [&str; 14] = [
    "INSERT INTO parent (n) VALUES (#)",
    "INSERT INTO parent (id, n) VALUES (# + 1, #), (# + 1, #)",
    "INSERT OR IGNORE INTO parent (id, n) VALUES (# + 1, #), (# + 1, #)",
    "INSERT OR ROLLBACK INTO parent (id, n) VALUES (# + 1, #)",
    "INSERT INTO child (parent) VALUES (#)",
    "INSERT INTO child (parent) SELECT id FROM parent WHERE id > # ORDER BY id",
    "INSERT INTO late VALUES (#)",
    "DELETE FROM late",
    "DELETE FROM parent WHERE id = #",
    "UPDATE parent SET name = 'ada' WHERE id > #",
    "INSERT INTO log (n) VALUES (# % 3)",
    "DELETE FROM log WHERE id > #",
    "INSERT INTO notes VALUES (#)",
    "UPDATE log SET n = -last_insert_rowid() WHERE id = #",
];
const RETURNING: [&str; 3] = [
    "INSERT INTO log (n) VALUES (-#), (-#) RETURNING id, n",
    "UPDATE parent SET name = 'Alan' WHERE id = # RETURNING n",
    "INSERT INTO parent (n) VALUES (#) RETURNING id",
];
const READS: [&str; 7] = [
    "SELECT * FROM parent WHERE name LIKE 'a%' ORDER BY id",
    "SELECT * FROM child ORDER BY id",
    "SELECT * FROM log ORDER BY id",
    "SELECT * FROM notes ORDER BY 1",
    "SELECT last_insert_rowid()",
    "PRAGMA foreign_keys",
    "PRAGMA user_version",
];
const SETTINGS: [&str; 7] = [
    "PRAGMA foreign_keys = OFF",
    "PRAGMA foreign_keys = ON",
    "PRAGMA recursive_triggers = #",
    "PRAGMA recursive_triggers(0)",
    "PRAGMA case_sensitive_like = #",
    "PRAGMA ignore_check_constraints = #",
    "PRAGMA main.ignore_check_constraints = false",
];
const DEFINITIONS: [&str; 5] = [
    "CREATE TEMP TABLE notes (n)",
    "DROP TABLE notes",
    "DROP TABLE IF EXISTS temp.log",
    "CREATE TABLE temp.log (id INTEGER PRIMARY KEY, n)",
    "PRAGMA user_version = #",
];
const SAVEPOINTS: [&str; 5] = ["SAVEPOINT a", "SAVEPOINT b", "RELEASE a", "RELEASE b", "ROLLBACK TO a"];

/// Rows, or the code of SQLite.
type Outcome = Result<Vec<Vec<Value>>, i32>;

trait Subject {
    fn query(&mut self, sql: &str) -> Outcome;
    fn batch(&mut self, sql: &str) -> Outcome;
    /// Returns row id and changes.
    fn counters(&mut self) -> (i64, u64);
}

impl Subject for rusqlite::Connection {
    fn query(&mut self, sql: &str) -> Outcome {
        let value = |value: ValueRef<'_>| match value {
            ValueRef::Integer(n) => Value::Integer(n),
            ValueRef::Text(text) => Value::Text(String::from_utf8_lossy(text).into()),
            _ => Value::Null,
        };
        let rows = self.prepare(sql).and_then(|mut statement| {
            let columns = statement.column_count();
            let row =
                |row: &rusqlite::Row<'_>| Ok((0..columns).map(|i| value(row.get_ref_unwrap(i))).collect());
            statement.query_map([], row)?.collect()
        });
        rows.map_err(|error| error.sqlite_error().map_or(int::ERROR, |error| error.extended_code))
    }

    fn batch(&mut self, sql: &str) -> Outcome {
        sql.split(';').try_for_each(|statement| self.query(statement).map(drop)).map(|()| Vec::new())
    }

    fn counters(&mut self) -> (i64, u64) {
        (self.last_insert_rowid(), self.changes())
    }
}

fn code(error: crate::Error) -> i32 {
    error.sql().unwrap_or_else(|| panic!("{error}")).code
}

impl Subject for blocking::Connection {
    fn query(&mut self, sql: &str) -> Outcome {
        self.query_as(sql, []).map_err(code)
    }

    fn batch(&mut self, sql: &str) -> Outcome {
        self.execute_batch(sql).map(|()| Vec::new()).map_err(code)
    }

    fn counters(&mut self) -> (i64, u64) {
        (self.last_insert_id(), self.changes())
    }
}

struct Handle(*mut ClientHandle);

impl Handle {
    fn open(address: &str, database: &str) -> Handle {
        let address = CString::new(address).unwrap();
        let database = CString::new(database).unwrap();
        let mut handle = null_mut();
        assert_eq!(unsafe { dqlite_client_open(address.as_ptr(), database.as_ptr(), &mut handle) }, OK);
        Handle(handle)
    }

    fn code(&self) -> i32 {
        unsafe { dqlite_client_errcode(self.0) }
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        unsafe { dqlite_client_close(self.0) };
    }
}

impl Subject for Handle {
    fn query(&mut self, sql: &str) -> Outcome {
        let sql = CString::new(sql).unwrap();
        let mut statement = null_mut();
        let mut rows = Vec::new();
        unsafe {
            if dqlite_client_prepare(self.0, sql.as_ptr(), &mut statement) != OK {
                return Err(self.code());
            }
            let value = |i| match dqlite_client_column_type(statement, i) {
                1 => Value::Integer(dqlite_client_column_int64(statement, i)),
                3 => Value::Text(
                    CStr::from_ptr(dqlite_client_column_text(statement, i)).to_string_lossy().into(),
                ),
                _ => Value::Null,
            };
            let outcome = loop {
                match dqlite_client_step(statement) {
                    ROW => rows.push((0..dqlite_client_column_count(statement)).map(value).collect()),
                    DONE => break Ok(rows),
                    _ => break Err(self.code()),
                }
            };
            dqlite_client_finalize(statement);
            outcome
        }
    }

    fn batch(&mut self, sql: &str) -> Outcome {
        let result = unsafe { dqlite_client_exec(self.0, CString::new(sql).unwrap().as_ptr()) };
        if result == OK { Ok(Vec::new()) } else { Err(self.code()) }
    }

    fn counters(&mut self) -> (i64, u64) {
        unsafe { (dqlite_client_last_insert_rowid(self.0), dqlite_client_changes(self.0) as u64) }
    }
}

/// Proxy in front of a node.
#[derive(Default)]
struct Proxy {
    sockets: Mutex<Vec<TcpStream>>,
    hides_options: AtomicBool,
}

impl Proxy {
    fn start(listener: TcpListener, node: String) -> Arc<Proxy> {
        let proxy = Arc::new(Proxy::default());
        let shared = proxy.clone();
        std::thread::spawn(move || {
            for near in listener.incoming().flatten() {
                let Ok(far) = TcpStream::connect(&node) else { return };
                let copy = |socket: &TcpStream| socket.try_clone().unwrap();
                shared.sockets.lock().push(copy(&near));
                for (from, to) in [(copy(&near), copy(&far)), (far, near)] {
                    let hides = shared.hides_options.load(Ordering::SeqCst);
                    std::thread::spawn(move || forward(from, to, hides));
                }
            }
        });
        proxy
    }

    fn cut(&self) {
        for socket in self.sockets.lock().drain(..) {
            let _ = socket.shutdown(Shutdown::Both);
        }
        std::thread::sleep(Duration::from_millis(5));
    }
}

fn forward(mut from: TcpStream, mut to: TcpStream, hides_options: bool) {
    let mut buffer = [0; 4096];
    let _ = to.set_nodelay(true);
    while let Ok(size @ 1..) = from.read(&mut buffer) {
        // This is the format of OPTIONS, which becomes an unknown one.
        if let Some(start) = buffer[..size].windows(8).position(|word| word == b"\0snoitpo") {
            buffer[start] = u8::from(hides_options);
        }
        let _ = to.write_all(&buffer[..size]);
    }
    let _ = to.shutdown(Shutdown::Both);
}

/// Session with one client, beside plain SQLite.
struct Comparison<'a> {
    plain: rusqlite::Connection,
    client: Box<dyn Subject>,
    is_c: bool,
    proxy: &'a Proxy,
    is_exact: bool,
    /// Whether `last_insert_rowid()` must be avoided, because a node without OPTIONS has lost it.
    lacks_row_id: bool,
    rng: u64,
    history: Vec<String>,
}

impl Comparison<'_> {
    fn below(&mut self, bound: u64) -> u64 {
        self.rng = self.rng.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.rng >> 33) % bound
    }

    fn draw(&mut self, statements: &[&str]) -> String {
        let sql = statements[self.below(statements.len() as u64) as usize];
        if self.lacks_row_id && sql.contains("last_insert_rowid") {
            return self.draw(statements);
        }
        sql.chars().map(|c| if c == '#' { char::from(b'0' + self.below(10) as u8) } else { c }).collect()
    }

    fn assert_same<T: PartialEq + std::fmt::Debug>(&self, seen: T, expected: T) {
        assert!(seen == expected, "{seen:?} instead of {expected:?} after\n{}", self.history.join("\n"));
    }

    fn step(&mut self) {
        let is_open = !self.plain.is_autocommit();
        let sql = match self.below(24) {
            0..=6 => self.draw(&CHANGES),
            7 | 8 if rusqlite::version_number() >= 3_035_000 => self.draw(&RETURNING),
            9 | 10 => self.draw(&SETTINGS),
            11 | 12 => self.draw(&DEFINITIONS),
            13 => self.draw(&SAVEPOINTS),
            14 | 15 if is_open => self.draw(&["COMMIT", "ROLLBACK", "END"]),
            14 => self.draw(&["BEGIN", "BEGIN DEFERRED", "BEGIN IMMEDIATE"]),
            16..=18 => return self.batch(),
            19 if !is_open => return self.reconnect(),
            _ => self.draw(&READS),
        };
        self.history.push(sql.clone());
        let seen = self.client.query(&sql);
        let expected = self.plain.query(&sql);
        let has_failed = expected.is_err();
        self.assert_same(seen, expected);
        let changes_rows = ["INSERT", "UPDATE", "DELETE"].iter().any(|verb| sql.starts_with(verb));
        let seen = self.client.counters();
        let expected = self.plain.counters();
        if changes_rows && !has_failed {
            self.assert_same(seen, expected);
        } else if self.is_exact {
            self.assert_same(seen.0, expected.0);
        }
        if self.is_c && has_failed && ["COMMIT", "END"].contains(&&*sql) {
            self.plain.query("ROLLBACK").unwrap();
        } else if has_failed {
            self.end_aborted(is_open);
        }
    }

    /// A C program must end a transaction that SQLite has rolled back.
    fn end_aborted(&mut self, was_open: bool) {
        if self.is_c && was_open && self.plain.is_autocommit() {
            let seen = (self.client.query("DELETE FROM log"), self.client.batch("ROLLBACK"));
            self.assert_same(seen, (Err(int::ABORT_ROLLBACK), Ok(Vec::new())));
        }
    }

    fn batch(&mut self) {
        let is_open = !self.plain.is_autocommit();
        let first = self.draw(&SETTINGS);
        let last = self.draw(&SETTINGS[..2]);
        let body =
            [&CHANGES[..], &READS, &CHANGES, &SETTINGS[2..], &CHANGES].map(|some| self.draw(some)).join(";");
        let script = format!("{first};BEGIN;{body};COMMIT;{last}");
        let is_script = !is_open && self.below(2) == 0;
        let sql = if is_script { script.clone() } else { format!("{first};{body};{last}") };
        self.history.push(sql.clone());
        let seen = self.client.batch(&sql);
        let expected = self.plain.batch(if is_open { &sql } else { &script });
        let has_failed = expected.is_err();
        self.assert_same(seen, expected);
        if !is_open && !self.plain.is_autocommit() {
            self.plain.query("ROLLBACK").unwrap();
            if is_script {
                // The client has rolled back by itself, so it accepts one ROLLBACK, but no COMMIT.
                let end = self.draw(&["ROLLBACK", "COMMIT"]);
                let seen = self.client.batch(&end);
                self.assert_same(seen.is_ok(), end == "ROLLBACK");
            }
        }
        self.end_aborted(is_open);
        if !has_failed {
            let seen = self.client.counters();
            let (row_id, changes) = self.plain.counters();
            self.assert_same(seen, (row_id, if self.is_c { 0 } else { changes }));
        }
    }

    fn reconnect(&mut self) {
        // The counters of a statement that has failed reach the client with the next one.
        if !self.is_exact {
            let sql = "DELETE FROM main.late WHERE 0";
            assert_eq!(self.client.query(sql), self.plain.query(sql));
        }
        self.history.push("-- the socket is cut".into());
        self.proxy.cut();
        self.lacks_row_id = !self.is_exact;
        let temporary = self.plain.query("SELECT name FROM sqlite_temp_master").unwrap();
        if !temporary.is_empty() {
            let seen = self.client.query("SELECT 1");
            self.assert_same(seen, Err(int::ABORT));
        }
        if temporary.contains(&vec![Value::Text("log".into())]) {
            let seen = (self.client.batch("DELETE FROM log"), self.client.batch("DROP TABLE log"));
            self.assert_same(seen, (Err(int::ABORT), Ok(Vec::new())));
        }
        self.plain.batch("DROP TABLE IF EXISTS temp.log;DROP TABLE IF EXISTS temp.notes").unwrap();
    }
}

#[test]
fn random_sessions_give_the_results_of_plain_sqlite() {
    let directory = tempfile::tempdir().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    // No other test has this IP address, so none takes the port before the node has it.
    let behind = TcpListener::bind("127.0.0.3:0").unwrap().local_addr().unwrap().to_string();
    let node = RawNode::create(1, &address, directory.path()).unwrap();
    node.set_bind_address(&behind).unwrap();
    node.start().unwrap();
    let proxy = Proxy::start(listener, behind);
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let first = number("SEED");
    let count = number("SESSION_SEEDS").unwrap_or(if first.is_some() { 1 } else { 16 });
    for seed in (first.unwrap_or(0)..).take(count as usize) {
        let name = format!("session{seed}");
        let is_c = seed % 2 == 0;
        let is_exact = seed % 4 < 2;
        proxy.hides_options.store(!is_exact, Ordering::SeqCst);
        let database = blocking::Database::new(Client::new([&address]).database(&name)).unwrap();
        database.execute_batch(SCHEMA).unwrap();
        let plain = rusqlite::Connection::open_in_memory().unwrap();
        plain.execute_batch(&format!("PRAGMA foreign_keys = ON; {SCHEMA}")).unwrap();
        let client: Box<dyn Subject> =
            if is_c { Box::new(Handle::open(&address, &name)) } else { Box::new(database.connection()) };
        let rng = seed;
        let history = vec![format!("SEED={seed}")];
        let mut session =
            Comparison { plain, client, is_c, proxy: &proxy, is_exact, lacks_row_id: false, rng, history };
        (0..STEPS).for_each(|_| session.step());
        proxy.cut();
    }
    node.stop().unwrap();
}

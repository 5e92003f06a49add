//! Readers on every server, whether it leads or not. They must see exactly the applied state, or the one at
//! the beginning of their transaction.

use super::reference::{NAMES, Observation, column};
use super::{Event, World, trace};
use bytes::Bytes;
use dqlite::internals::db::{DatabaseRegistry, ReplicatedDatabase};
use dqlite::internals::sqlite::{SqliteStatement, SqliteStep, SqliteValue};
use dqlite::internals::vfs::VfsConnection;
use std::sync::Arc;

pub struct Reader {
    node: usize,
    connection: Option<Connection>,
}

/// Connection of a reader. Its fields must be dropped in this order.
struct Connection {
    /// Statement that reads the rows of `log`, and the sum of the rows so far.
    cursor: Option<(SqliteStatement, i64)>,
    /// First state that an open transaction has read, and the time of its end.
    open: Option<(Observation, u64)>,
    sqlite: Option<VfsConnection>,
    database: Arc<ReplicatedDatabase>,
    number: usize,
    registry: Arc<DatabaseRegistry>,
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.cursor = None;
        self.sqlite = None;
        self.registry.close(&self.database);
    }
}

impl Reader {
    pub fn new(node: usize) -> Reader {
        Reader { node, connection: None }
    }
}

impl Connection {
    fn open(registry: &Arc<DatabaseRegistry>, number: usize) -> Option<Connection> {
        let name = Bytes::from_static(NAMES[number].as_bytes());
        // On a follower, only log entries create databases.
        registry.get(&name)?;
        let database = registry.open(&name).ok()?;
        let sqlite = registry.vfs().connect(&name).ok();
        // Without a cache, SQLite reads every page from the database each time.
        sqlite.as_ref()?.execute(b"PRAGMA cache_size = 1").ok()?;
        let registry = registry.clone();
        Some(Connection { cursor: None, open: None, sqlite, database, number, registry })
    }

    fn sqlite(&self) -> Result<&VfsConnection, String> {
        self.sqlite.as_ref().ok_or_else(|| "a reader cannot connect".into())
    }

    fn execute(&self, sql: &str) -> Result<(), String> {
        self.sqlite()?.execute(sql.as_bytes()).map_err(|e| format!("{sql}: {e}"))
    }

    /// Reads some rows. Returns the sum of all rows after the last one.
    fn read_on(&mut self, count: u64) -> Result<Option<i64>, String> {
        let Some((statement, sum)) = &mut self.cursor else { return Ok(None) };
        for _ in 0..count {
            match statement.step().map_err(|e| format!("a reader cannot read on: {e}"))? {
                SqliteStep::Done => return Ok(self.cursor.take().map(|(_, sum)| sum)),
                SqliteStep::Row => match statement.value(0) {
                    Ok(SqliteValue::Integer(value)) => *sum += value,
                    other => return Err(format!("a row of {other:?}")),
                },
            }
        }
        Ok(None)
    }
}

impl World {
    /// Executes the next step of a reader.
    pub(super) fn look(&mut self, number: usize) {
        let node = self.readers[number].node;
        let delay = self.delay((20, self.settings.held_us / 3));
        self.schedule(delay, Event::Reader { reader: number, node });
        let Some(running) = &self.servers[node].running else { return };
        let registry = running.resources.registry.clone();
        let database = usize::from(self.random.permille(250));
        let reconnect = self.random.permille(30);
        let reader = &mut self.readers[number];
        if reader.connection.is_none() || reconnect {
            reader.connection = None;
            reader.connection = Connection::open(&registry, database);
        }
        let Some(mut connection) = reader.connection.take() else { return };
        let looked = match connection.open {
            None => self.begin_look(node, &mut connection),
            Some((seen, until)) => self.look_again(node, &mut connection, seen, until),
        };
        // A snapshot takes the view from all readers of a database that has readers of the copy.
        if looked.is_err()
            && self.followers.is_on
            && connection.sqlite().is_ok_and(VfsConnection::take_lost_view)
        {
            return self.count("view of a reader taken by a snapshot");
        }
        self.readers[number].connection = Some(connection);
        self.judge(looked.map_err(|why| format!("reader {number} on server {}: {why}", node + 1)));
    }

    fn begin_look(&mut self, node: usize, connection: &mut Connection) -> Result<(), String> {
        let applied = self.servers[node].running.as_ref().map(|running| running.replica().applied());
        let applied = applied.ok_or("it does not run")?;
        let holds = self.random.permille(300);
        if holds {
            connection.execute("BEGIN")?;
        }
        let seen = Observation::make(connection.sqlite()?)?;
        let expected = self.reference.at(applied, connection.number).seen;
        if seen != expected {
            return Err(format!("sees {seen:?} at index {applied}, not {expected:?}"));
        }
        self.summary.hash = self.summary.hash.rotate_left(1) ^ seen.map_or(0, |seen| seen.values as u64);
        self.count("look of a reader");
        if !holds {
            return Ok(());
        }
        let Some(seen) = seen else { return connection.execute("COMMIT") };
        let until = self.now + self.random.between(100, self.settings.held_us);
        connection.open = Some((seen, until));
        if self.random.permille(500) {
            let prepared =
                connection.sqlite()?.prepare(b"SELECT value FROM log").map_err(|e| e.to_string())?;
            connection.cursor = prepared.statement.map(|statement| (statement, 0));
        }
        Ok(())
    }

    fn look_again(
        &mut self,
        node: usize,
        connection: &mut Connection,
        seen: Observation,
        until: u64,
    ) -> Result<(), String> {
        self.count("look in an open read transaction");
        let again = Observation::make(connection.sqlite()?)?;
        if again != Some(seen) {
            return Err(format!("saw {seen:?}, and in the same transaction {again:?}"));
        }
        let ends = until <= self.now;
        let count = if ends { u64::MAX } else { self.random.between(1, 20) };
        if let Some(sum) = connection.read_on(count)?
            && sum != seen.values
        {
            return Err(format!("read rows with the sum {sum} of {seen:?}"));
        }
        if ends {
            trace!(self, "a reader of server {} ends its transaction", node + 1);
            connection.open = None;
            connection.execute("COMMIT")?;
        }
        Ok(())
    }

    /// Ends the readers on a server whose process has ended.
    pub(super) fn lose_readers(&mut self, node: usize) {
        for reader in self.readers.iter_mut().filter(|reader| reader.node == node) {
            reader.connection = None;
        }
    }

    /// Checks the integrity of a database and returns the rows of `log`.
    pub(super) fn inspect(&self, node: usize, number: usize) -> Result<Vec<i64>, String> {
        let running = self.servers[node].running.as_ref().ok_or("it does not run")?;
        let connection =
            Connection::open(&running.resources.registry, number).ok_or("it lacks a database")?;
        let sqlite = connection.sqlite()?;
        let mut check = sqlite.prepare(b"PRAGMA integrity_check").map_err(|e| e.to_string())?;
        let check = check.statement.as_mut().ok_or("no statement")?;
        check.step().map_err(|e| e.to_string())?;
        match check.value(0) {
            Ok(SqliteValue::Text(b"ok")) => {}
            other => return Err(format!("integrity check: {other:?}")),
        }
        Ok(column(sqlite, "SELECT value FROM log"))
    }
}

//! Follower reads: handles of a database that read on any node.

use std::time::Duration;

use crate::routing::Database;
use crate::wire::reads::ANY_AGE;

/// Place where a [`Database`] reads, and how old the result may be. See [`Database::with_read_mode`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum ReadMode {
    /// The leader executes everything. A read sees every commit that was acknowledged before it.
    #[default]
    Leader,
    /// Any node reads its own copy, with the same guarantee. Each read waits for a round trip from that node
    /// to the leader, but takes no processor time of the leader.
    Linearizable,
    /// Any node reads its own copy, which has every commit that was acknowledged at least this long ago. The
    /// node keeps its copy fresh while there are such reads, so they wait for no other node.
    MaxAge(Duration),
    /// Any node reads its own copy, however old it is. This also works without a leader or a majority.
    AnyAge,
}

impl ReadMode {
    fn max_staleness_ms(self) -> Option<u64> {
        match self {
            ReadMode::Leader => None,
            ReadMode::Linearizable => Some(0),
            ReadMode::MaxAge(age) => Some(age.as_millis().try_into().unwrap_or(ANY_AGE)),
            ReadMode::AnyAge => Some(ANY_AGE),
        }
    }
}

impl Database {
    /// Returns the same database with another place to read. The result is cheap, and shares connections.
    ///
    /// In every mode but [`ReadMode::Leader`], the first of the client's addresses answers if it can, and
    /// another server otherwise. For the database of a `Node` this is the node itself. Such a handle refuses
    /// writes, and fails if the database does not exist. It never reads an older state than any handle of the
    /// same client has read or written.
    ///
    /// ```
    /// # async fn example(db: dqlite::Database) -> Result<(), dqlite::Error> {
    /// use dqlite::{ReadMode, params};
    /// use std::time::Duration;
    ///
    /// let nearby = db.with_read_mode(ReadMode::MaxAge(Duration::from_secs(1)));
    /// db.execute("INSERT INTO people VALUES ('Ada')", params![]).await?;
    /// let names: Vec<String> = nearby.query_as("SELECT name FROM people", params![]).await?;
    /// assert!(names.contains(&"Ada".into()));
    /// # Ok(())
    /// # }
    /// ```
    pub fn with_read_mode(&self, mode: ReadMode) -> Database {
        Database { max_staleness_ms: mode.max_staleness_ms(), ..self.clone() }
    }
}

//! Lets an application send its reads to any node that replicates the database, not only to the leader.
//!
//! By default the leader executes every statement, so read traffic competes with writes and may have to cross
//! a slow network. [`Database::with_read_mode`] returns a read-only handle whose statements run on a
//! follower's copy instead. A follower can lag behind the leader, so the [`ReadMode`] states how stale a
//! result may be.

use std::time::Duration;

use crate::routing::Database;
use crate::wire::reads::ANY_AGE;

/// Selects which node serves the reads of a [`Database`], and how stale their results may be. See
/// [`Database::with_read_mode`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum ReadMode {
    /// The leader executes every statement. A read sees every commit that was acknowledged before the read
    /// started.
    #[default]
    Leader,
    /// Any node reads its own copy, and still sees every commit that was acknowledged before the read
    /// started. Each read waits for a round trip from that node to the leader, but the leader spends no CPU
    /// time on executing it.
    Linearizable,
    /// Any node reads its own copy, which includes every commit that was acknowledged at least this long ago.
    /// While it serves such reads, the node keeps its copy fresh in the background, so the reads wait for no
    /// other node.
    MaxAge(Duration),
    /// Any node reads its own copy, however stale that copy is. This works even if the cluster has no leader
    /// or no quorum.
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
    /// Returns a handle of the same database with a different read mode. The new handle is cheap to create
    /// and shares the client's connections.
    ///
    /// In every mode except [`ReadMode::Leader`], the server at the client's first address serves the reads
    /// if it can, and another server does otherwise. For a database handle from a `Node`, the first address
    /// is that node itself. Such a handle refuses writes, and fails if the database does not exist.
    ///
    /// Reads never go back in time: the handle never reads a state that is older than what any handle of the
    /// same client has already read or written.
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

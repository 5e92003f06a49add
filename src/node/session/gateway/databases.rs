//! Holds the database connections that one client has open, and closes them when this node loses the
//! leadership.
//!
//! A client may have an SQL connection and a *page connection*, through which a client that runs its own
//! SQLite reads and writes database pages. Normally both work only on the leader. When the node stops
//! leading, their open transactions can never commit, and their locks would keep the node from applying the
//! next leader's entries. So [`SessionDatabases`] watches the leadership, and closes both connections when
//! the leadership ends.
//!
//! A client can also ask for *follower reads*, which read this node's copy of the data whether the node leads
//! or not ([`SessionMode::FollowerReads`]). Such a client does not write, so its connections stay open when
//! the leader changes.

use crate::db::{
    DatabaseConnection, Leadership, LockReservation, PageConnection, ReplicatedDatabase, RequestFailure,
};
use crate::vfs::VersionClaim;
use crate::wire::failure;
use crate::wire::reads::Freshness;
use std::sync::Weak;
use tokio::sync::watch;

/// Determines on which nodes a session may execute SQL.
pub(super) enum SessionMode {
    /// The session works only while this node leads. The receiver is notified when the node loses the
    /// leadership.
    Leader(watch::Receiver<u64>),
    /// The session reads this node's copy, leader or not, provided that the copy is at least this fresh.
    FollowerReads(Freshness),
}

/// The database connections of a session. The protocol lets a client have an SQL connection and a page
/// connection at the same time.
pub(super) struct SessionDatabases {
    pub mode: SessionMode,
    /// SQL connection, which the request OPEN creates.
    pub sql: Option<DatabaseConnection>,
    /// The database of `sql`, if it is one of the internal databases that hold the locks of `dqlite run`.
    pub lock: Weak<ReplicatedDatabase>,
    /// Page connection, which the first request of a page client creates.
    pub pages: Option<PageConnection>,
    /// Old database versions that the client's last KEEP request has asked to retain. They survive a change
    /// of the leader in either mode.
    pub kept: Option<VersionClaim>,
    /// Reservation of the database's write lock, if that KEEP request has asked for one.
    pub lock_reservation: Option<LockReservation>,
}

impl SessionDatabases {
    /// Creates the state of a new session, which has no connections and works only on the leader.
    pub fn new(leadership: &Leadership) -> SessionDatabases {
        SessionDatabases {
            mode: SessionMode::Leader(leadership.period()),
            sql: None,
            lock: Weak::new(),
            pages: None,
            kept: None,
            lock_reservation: None,
        }
    }

    /// Waits until this node loses the leadership. Never completes for a session that does follower reads.
    /// Afterwards, the caller must drop its query and call [`SessionDatabases::close`].
    pub async fn leadership_ended(&mut self) {
        let SessionMode::Leader(period) = &mut self.mode else { return std::future::pending().await };
        // Waiting fails only if the sender was dropped, and the sender outlives all sessions.
        let _ = period.changed().await;
    }

    /// Closes the connections if this node has lost the leadership since the last check, unless the session
    /// does follower reads.
    pub fn close_if_leadership_ended(&mut self) {
        let SessionMode::Leader(period) = &mut self.mode else { return };
        if period.has_changed().unwrap_or(false) {
            period.mark_unchanged();
            self.close();
        }
    }

    /// Closes both connections, which rolls back their transactions and releases their locks.
    pub fn close(&mut self) {
        self.sql = None;
        self.pages = None;
    }

    /// Returns the SQL connection that a request names with the id `db`. The only valid id is 0.
    pub fn connection(&mut self, db: u64) -> Result<&mut DatabaseConnection, RequestFailure> {
        match &mut self.sql {
            Some(connection) if db == 0 => Ok(connection),
            _ => Err(failure::NO_DATABASE.into()),
        }
    }

    /// Releases the write lane if the page connection holds it.
    pub fn unlock_pages(&mut self) {
        if let Some(pages) = &mut self.pages {
            pages.unlock();
        }
    }

    /// Whether either connection holds its database's write lane.
    pub fn holds_lane(&self) -> bool {
        self.sql.as_ref().is_some_and(DatabaseConnection::holds_lane) || self.has_page_lock()
    }

    /// Whether other writers are waiting for a write lane that this session holds, and therefore for this
    /// client's next request.
    pub fn blocks_writers(&self) -> bool {
        self.sql.as_ref().is_some_and(DatabaseConnection::blocks_writers)
            || self.pages.as_ref().is_some_and(PageConnection::blocks_writers)
    }

    /// Whether the client has an open SQL transaction, or holds the write lock as a page client.
    pub fn is_in_transaction(&self) -> bool {
        self.sql.as_ref().is_some_and(DatabaseConnection::is_in_transaction) || self.has_page_lock()
    }

    fn has_page_lock(&self) -> bool {
        self.pages.as_ref().is_some_and(PageConnection::holds_lane)
    }
}

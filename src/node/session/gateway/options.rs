//! OPTIONS, and the reports of the connection's state for which it asks.

use std::time::Duration;

use bytes::BytesMut;

use super::Session;
use crate::config::ROWS_CHUNK_SIZE;
use crate::db::{DatabaseConnection, Failure};
use crate::node::session::socket::Closed;
use crate::wire::options::{ConnectionState, Options};

impl Session {
    /// Executes OPTIONS.
    pub(super) fn set_options(&mut self, options: Options, last_insert_id: i64) -> Result<(), Failure> {
        self.connection(0)?.set_last_insert_id(last_insert_id)?;
        let options = Options { tracks_commits: false, ..options };
        (self.options, self.reported) = (options, ConnectionState::initial(last_insert_id));
        options.encode(&mut self.out);
        Ok(())
    }

    /// Executes PATIENCE. Without a database, the next statement fails anyway.
    pub(super) fn set_patience(&mut self, wait_ms: u32) {
        if let Some(connection) = &mut self.connection {
            connection.set_patience(Duration::from_millis(wait_ms.into()));
        }
    }

    /// Returns the state of the database connection if the client wants it and does not know it yet.
    pub(super) fn unreported_state(&self) -> Option<ConnectionState> {
        let connection = self.connection.as_ref().filter(|_| self.options.reports_state);
        connection.and_then(DatabaseConnection::state).filter(|state| *state != self.reported)
    }

    /// Puts STATE in front of the frames in the buffer. Many rows are not moved for that: it is sent first.
    pub(super) async fn report(&mut self, state: ConnectionState) -> Result<(), Closed> {
        self.reported = state;
        let size = self.out.len();
        if size <= ROWS_CHUNK_SIZE {
            state.encode(&mut self.out);
            self.out.rotate_left(size);
            return Ok(());
        }
        let rows = std::mem::replace(&mut self.out, BytesMut::new());
        state.encode(&mut self.out);
        Box::pin(self.send()).await?;
        self.out = rows;
        Ok(())
    }
}

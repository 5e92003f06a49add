//! OPTIONS, and the reports of the connection's state for which it asks.

use std::time::Duration;

use bytes::BytesMut;

use super::Session;
use crate::config::ROWS_CHUNK_SIZE;
use crate::db::Failure;
use crate::node::session::socket::Closed;
use crate::wire::options::{ConnectionState, Options};
use crate::wire::outcome::Tracking;
use crate::wire::reads::Seen;

/// Knowledge of the client about its database connection.
#[derive(Default)]
pub(super) struct Reported {
    state: ConnectionState,
    tracking: Tracking,
    pub seen: Seen,
    /// Reports that are not in the buffer of the response yet.
    frames: BytesMut,
}

impl Session {
    /// Executes OPTIONS.
    pub(super) fn set_options(&mut self, options: Options, last_insert_id: i64) -> Result<(), Failure> {
        self.databases.connection(0)?.set_last_insert_id(last_insert_id)?;
        let tracking = options.tracks_commits.then(|| self.track_commits()).flatten();
        if let Some(tracking) = tracking {
            self.reported.tracking = tracking;
            tracking.encode(&mut self.out);
        }
        let options = Options { tracks_commits: tracking.is_some(), ..options };
        self.options = options;
        self.reported.state = ConnectionState::initial(last_insert_id);
        options.encode(&mut self.out);
        Ok(())
    }

    /// Executes PATIENCE. Without a database, the next statement fails anyway.
    pub(super) fn set_max_wait(&mut self, wait_ms: u32) {
        if let Some(connection) = &mut self.databases.sql {
            connection.set_max_wait(Duration::from_millis(wait_ms.into()));
        }
    }

    /// Puts STATE, after a statement, and TRACKING in front of the frames in the buffer, if the client wants
    /// them and does not know them yet. Many rows are not moved for that: it returns false then, and the
    /// caller must call [`Session::send_reports`].
    pub(super) fn report(&mut self, executes_sql: bool) -> bool {
        let Some(connection) = &self.databases.sql else { return true };
        let reported = &mut self.reported;
        let state = if executes_sql && self.options.reports_state { connection.state() } else { None };
        if let Some(state) = state.filter(|state| *state != reported.state) {
            reported.state = state;
            state.encode(&mut reported.frames);
        }
        let tracking = if self.options.tracks_commits { connection.tracking() } else { None };
        if let Some(tracking) = tracking.filter(|tracking| *tracking != reported.tracking) {
            reported.tracking = tracking;
            tracking.encode(&mut reported.frames);
        }
        let size = self.out.len();
        if !reported.frames.is_empty() && size <= ROWS_CHUNK_SIZE {
            self.out.extend_from_slice(&reported.frames);
            self.out.rotate_left(size);
            reported.frames.clear();
        }
        reported.frames.is_empty()
    }

    /// Sends the reports ahead of the frames in the buffer.
    pub(super) async fn send_reports(&mut self) -> Result<(), Closed> {
        let rows = std::mem::replace(&mut self.out, self.reported.frames.split());
        self.send().await?;
        self.out = rows;
        Ok(())
    }
}

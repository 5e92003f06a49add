//! Handles OPTIONS, the request with which a client turns on protocol extensions for its connection, and
//! sends the extra messages that two of these extensions add.
//!
//! Existing dqlite clients would not understand additional messages, so the node sends the messages STATE and
//! TRACKING only after OPTIONS has asked for them:
//!
//! * STATE reports the connection's last insert id, its number of changed rows, and whether a transaction is
//!   open.
//! * TRACKING lets a client that has lost the response to a write ask the leader whether the write was
//!   committed. The leader then searches its Raft log for the write's id. TRACKING gives the client two
//!   numbers for that question. The first is a base for the ids: the connection's nth SQL request has the id
//!   base + n. The second is a log index that is already committed, so the leader needs to search only later
//!   entries.
//!
//! Each message is sent only when its content has changed, and is placed before the normal response. This
//! file also handles PATIENCE, the request that limits how long a statement waits for other writers.

use std::time::Duration;

use bytes::BytesMut;

use super::GatewaySession;
use crate::config::ROWS_CHUNK_SIZE;
use crate::db::RequestFailure;
use crate::node::session::socket::Closed;
use crate::wire::options::{ConnectionState, ProtocolOptions};
use crate::wire::outcome::Tracking;
use crate::wire::reads::SeenResponse;

/// The values that the client has last been sent about its database connection.
#[derive(Default)]
pub(super) struct Reported {
    state: ConnectionState,
    tracking: Tracking,
    pub seen: SeenResponse,
    /// Encoded STATE and TRACKING messages that have not been put into `out` yet.
    frames: BytesMut,
}

impl GatewaySession {
    /// Executes OPTIONS, and responds with the options that are in force.
    pub(super) fn set_options(
        &mut self,
        options: ProtocolOptions,
        last_insert_id: i64,
    ) -> Result<(), RequestFailure> {
        self.databases.connection(0)?.set_last_insert_id(last_insert_id)?;
        let tracking = options.tracks_commits.then(|| self.track_commits()).flatten();
        if let Some(tracking) = tracking {
            self.reported.tracking = tracking;
            tracking.encode(&mut self.out);
        }
        let options = ProtocolOptions { tracks_commits: tracking.is_some(), ..options };
        self.options = options;
        self.reported.state = ConnectionState::initial(last_insert_id);
        options.encode(&mut self.out);
        Ok(())
    }

    /// Executes PATIENCE, which limits how long later requests wait for other writers. Does nothing if no
    /// database is open, because the next statement then fails anyway.
    pub(super) fn set_max_wait(&mut self, wait_ms: u32) {
        if let Some(connection) = &mut self.databases.sql {
            connection.set_max_wait(Duration::from_millis(wait_ms.into()));
        }
    }

    /// Inserts STATE and TRACKING before the response in `out`, if the client has asked for them and their
    /// content has changed. STATE is considered only if the request has executed SQL.
    ///
    /// Returns false if the response is too large to be moved within the buffer. The caller must then call
    /// [`GatewaySession::send_reports`].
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

    /// Sends the pending STATE and TRACKING messages on their own, and leaves the response in `out`.
    pub(super) async fn send_reports(&mut self) -> Result<(), Closed> {
        let rows = std::mem::replace(&mut self.out, self.reported.frames.split());
        self.send().await?;
        self.out = rows;
        Ok(())
    }
}

//! Handles the requests for *follower reads*, which let a client query any node's copy of a database instead
//! of only the leader's.
//!
//! A follower's copy may lag behind the leader's, so the client states how stale the data may be, and the
//! node delays each read until its copy is fresh enough. Three requests are involved:
//!
//! * LOCAL switches the client's connection to follower reads, and sets the maximum staleness.
//! * AGE changes the maximum staleness for later reads.
//! * INDEX is sent by a follower to the leader, to ask how far the follower must apply the log. This is
//!   Raft's ReadIndex.
//!
//! The node can also report the log index that a query's result reflects, in a SEEN message. The client
//! passes that index to the next node that it reads from, so that it never sees an older state than before.
//! [`crate::wire::reads`] has the formats.

use super::GatewaySession;
use super::databases::SessionMode;
use crate::config::ROWS_CHUNK_SIZE;
use crate::db::{DatabaseConnection, RequestFailure};
use crate::raft::{RaftRole, ServerId};
use crate::wire::pages::{Version, VersionResponse};
use crate::wire::reads::{Freshness, ReadRequest};
use crate::wire::{failure, response};
use bytes::{Bytes, BytesMut};

impl GatewaySession {
    /// Executes LOCAL, AGE or INDEX.
    pub(super) async fn answer_reads(&mut self, request: ReadRequest) -> Result<(), RequestFailure> {
        match request {
            ReadRequest::Local { .. } if self.databases.sql.is_some() => {
                return Err(failure::ALREADY_OPEN.into());
            }
            ReadRequest::Local { freshness, name } => {
                self.databases.mode = SessionMode::FollowerReads(freshness);
                self.reach_local(&name).await?;
                response::empty(&mut self.out);
            }
            ReadRequest::Age(freshness) => {
                if let SessionMode::FollowerReads(current) = &mut self.databases.mode {
                    *current = freshness;
                }
                self.reported.seen.is_lowered = false;
                if let Some(connection) = &mut self.databases.sql {
                    connection.set_freshness(freshness);
                }
            }
            ReadRequest::Index { asker, leader } => {
                // The follower may have reached the wrong server, because another server may have taken over
                // the leader's address.
                if ServerId(leader) != self.gateway.membership.own_id() {
                    return Err(failure::NOT_LEADER.into());
                }
                self.require_leadership()?;
                let answer = self.gateway.resources.read_index().await?;
                if self.gateway.membership.role_of(ServerId(asker)).is_none_or(|role| role == RaftRole::Spare)
                {
                    return Err(failure::NO_COPY.into());
                }
                answer.encode(&mut self.out);
            }
        }
        Ok(())
    }

    /// If the client has sent LOCAL, waits until this node's copy of the database `name` is as fresh as the
    /// client has asked.
    pub(super) async fn reach_local(&mut self, name: &[u8]) -> Result<(), RequestFailure> {
        let SessionMode::FollowerReads(freshness) = self.databases.mode else { return Ok(()) };
        self.gateway.membership.grace_period_ended().await;
        self.require_arrival()?;
        self.gateway.resources.reach_database(name, freshness).await
    }

    /// Executes a page client's VERSION request, which asks for the database's current version, if the
    /// request tolerates a staleness of `max_age_ms`. Any node can answer it. `held` is the version that the
    /// client has.
    pub(super) async fn version_of_copy(
        &mut self,
        held: Version,
        max_age_ms: u64,
    ) -> Result<VersionResponse, RequestFailure> {
        self.require_arrival()?;
        let name = self.databases.pages.as_ref().ok_or(failure::NOT_LEADER)?.database().name.clone();
        match self.gateway.resources.reach_database(&name, Freshness { max_age_ms, seen: held.index }).await {
            // Use the code for "not the leader", because that code makes a page client try another server.
            Err(RequestFailure { text, .. }) if text != failure::NO_SUCH_DATABASE.text => {
                Err(RequestFailure { code: failure::CODE_NOT_LEADER, text })
            }
            _ => Ok(self.databases.pages.as_ref().ok_or(failure::NOT_LEADER)?.current(held)),
        }
    }

    /// Fails while this node has a new address and the leader has not reached it there yet, because its copy
    /// is then not being updated.
    fn require_arrival(&self) -> Result<(), RequestFailure> {
        if self.gateway.membership.is_arriving() { Err(failure::COPY_BEHIND.into()) } else { Ok(()) }
    }

    /// Checks that this node may execute the session's SQL: either the node leads, or the session does
    /// follower reads.
    pub(super) fn require_sql(&self) -> Result<(), RequestFailure> {
        match self.databases.mode {
            SessionMode::Leader(_) => self.require_leadership(),
            SessionMode::FollowerReads(_) => Ok(()),
        }
    }

    /// Opens an SQL connection to the database `name`, for follower reads or for the leader, as the session's
    /// mode says.
    pub(super) fn open_connection(&self, name: &Bytes) -> Result<DatabaseConnection, RequestFailure> {
        let resources = &self.gateway.resources;
        let client = self.client.clone();
        match self.databases.mode {
            SessionMode::FollowerReads(freshness) => {
                DatabaseConnection::open_local(resources, name, client, freshness)
            }
            SessionMode::Leader(_) => DatabaseConnection::open(resources, name, client),
        }
    }

    /// Inserts a SEEN message before the response in `out`, if the client has asked for such messages and the
    /// index has changed since the last one.
    pub(super) fn report_seen(&mut self) {
        let seen = match &self.databases.sql {
            Some(connection) if self.options.reports_seen => connection.seen(),
            _ => return,
        };
        if seen == self.reported.seen {
            return;
        }
        self.reported.seen = seen;
        let size = self.out.len();
        if size <= ROWS_CHUNK_SIZE {
            seen.encode(&mut self.out);
            return self.out.rotate_left(size);
        }
        // Avoid moving a large response within the buffer: send SEEN directly, and fall back to moving only
        // if the socket is full.
        let mut frame = BytesMut::new();
        seen.encode(&mut frame);
        if !self.client.try_send(&mut frame) {
            self.out.extend_from_slice(&frame);
            self.out.rotate_left(size);
        }
    }
}

//! Handles the request OUTCOME, which asks the leader whether an earlier write was committed.
//!
//! If the response to a write is lost, the client cannot simply retry, because the write might then be
//! executed twice. So a client can ask the node to number its SQL requests. The node picks a random starting
//! number, and sends it to the client once. From then on, both sides count the requests, so both know the
//! number of each request, its *id*. The node stores the id of a write in the write's log entry, and the
//! client names that id in OUTCOME.
//!
//! [`crate::db::Resources::outcome`] answers the question in two steps. First, it makes sure that the write
//! cannot still be committed later, for example by closing the client's old connection. Then it looks for the
//! write's id among the ids of recent log entries, which the node keeps in memory.
//!
//! The ids in memory may not reach back to the time of the write, for example after a restart. This file then
//! searches the Raft log for the id. If the log does not reach back far enough either, the client is told
//! that the outcome is unknown.

use bytes::Bytes;
use rustix::rand::{GetRandomFlags, getrandom};

use super::GatewaySession;
use crate::db::{LogCommand, RequestFailure, command_mark, decode_command};
use crate::node::session::log_reader::EntriesReply;
use crate::raft::EntryKind;
use crate::wire::failure;
use crate::wire::frame::FrameHeader;
use crate::wire::outcome::{OutcomeRequest, OutcomeResponse, Tracking};
use crate::wire::rights::Right;

impl GatewaySession {
    /// Starts to give ids to the requests of the SQL connection, and returns the first id for the client.
    /// Returns `None` if that is not possible.
    pub(super) fn track_commits(&mut self) -> Option<Tracking> {
        let mut random = [0; 8];
        // `getrandom` fills such a small buffer either completely or not at all.
        getrandom(&mut random, GetRandomFlags::empty()).ok()?;
        // Keep all ids of the connection away from 0, which means "no id". Clearing the top bit keeps the
        // counter from wrapping around.
        let first_id = (u64::from_le_bytes(random) >> 1).max(1);
        self.databases.sql.as_mut()?.track_commits(first_id, &self.client.grant.rights)
    }

    /// Counts a request if its type executes SQL. The client counts by the type alone, so even a request that
    /// cannot be decoded must be counted.
    pub(super) fn count_request(&mut self, header: FrameHeader) {
        if header.executes_sql()
            && let Some(connection) = &mut self.databases.sql
        {
            connection.count_request();
        }
    }

    /// Executes OUTCOME for the request that `ticket` identifies.
    pub(super) async fn outcome(&mut self, ticket: OutcomeRequest) -> Result<(), RequestFailure> {
        self.gateway.membership.grace_period_ended().await;
        self.require_leadership()?;
        let outcome = match self.gateway.resources.outcome(ticket, &self.client.grant.rights).await? {
            OutcomeResponse::Forgotten => self.search_log(ticket).await?,
            outcome => outcome,
        };
        outcome.encode(&mut self.out);
        Ok(())
    }

    /// Searches the log for the ticket's request id, from the ticket's index up to the point where the ids in
    /// memory take over. Returns [`OutcomeResponse::Forgotten`] if the log does not reach back to that index.
    async fn search_log(&mut self, ticket: OutcomeRequest) -> Result<OutcomeResponse, RequestFailure> {
        let log = &self.gateway.log;
        let mut after = ticket.index;
        let mut outcome = OutcomeResponse::NotCommitted;
        loop {
            let Some(_permit) = log.permit().await else { return Ok(OutcomeResponse::Forgotten) };
            let Some(EntriesReply::Entries(found)) = log.entries_after(after).await else {
                return Ok(OutcomeResponse::Forgotten);
            };
            for (position, _, entry) in found.iter() {
                after = position.index;
                let mark = (entry.kind == EntryKind::Command).then(|| command_mark(&entry.payload));
                if let Some(mark) = mark.flatten().filter(|mark| mark.id == ticket.id) {
                    self.require_writer(entry.payload.clone())?;
                    outcome = OutcomeResponse::Committed(mark.receipt);
                }
            }
            match self.gateway.resources.search(ticket.id, after, &self.client.grant.rights)? {
                OutcomeResponse::Forgotten => {}
                OutcomeResponse::NotCommitted => return Ok(outcome),
                newer @ OutcomeResponse::Committed(_) => return Ok(newer),
            }
        }
    }

    /// Checks that the client may write to the database that `command` changes, and so may learn the
    /// command's outcome.
    fn require_writer(&self, command: Bytes) -> Result<(), RequestFailure> {
        let right = match decode_command(command) {
            Ok(LogCommand::Frames(frames)) => self.client.grant.rights.on(&frames.database),
            Ok(LogCommand::StagedCommit(commit)) => self.client.grant.rights.on(&commit.database),
            _ => None,
        };
        if right >= Some(Right::ReadWrite) { Ok(()) } else { Err(failure::NOT_PERMITTED.into()) }
    }
}

//! OUTCOME, and the ids of requests for which it asks. [`crate::db::Resources::outcome`] decides; a session
//! adds the search in the log, which reaches further back than the ids in memory after a restart.

use bytes::Bytes;
use rustix::rand::{GetRandomFlags, getrandom};

use super::Session;
use crate::db::{Command, DatabaseConnection, Failure, command_mark, decode_command};
use crate::node::session::log_reader::Found;
use crate::raft::EntryKind;
use crate::wire::failure;
use crate::wire::frame::Header;
use crate::wire::outcome::{Outcome, Ticket, Tracking};
use crate::wire::rights::Right;

impl Session {
    /// Gives the requests of the database connection ids. Returns `None` if that is not possible.
    pub(super) fn track_commits(&mut self) -> Option<Tracking> {
        let mut random = [0; 8];
        // The kernel delivers a few bytes completely or not at all.
        getrandom(&mut random, GetRandomFlags::empty()).ok()?;
        // No id of the connection is 0, which means none.
        let first_id = (u64::from_le_bytes(random) >> 1).max(1);
        self.databases.sql.as_mut()?.track_commits(first_id, &self.client.rights)
    }

    /// Counts a request as the client does: by its type alone.
    pub(super) fn count_request(&mut self, header: Header) {
        if header.executes_sql() {
            self.databases.sql.iter_mut().for_each(DatabaseConnection::count_request);
        }
    }

    /// Executes OUTCOME.
    pub(super) async fn outcome(&mut self, ticket: Ticket) -> Result<(), Failure> {
        self.gateway.membership.probation_ended().await;
        self.require_leadership()?;
        let outcome = match self.gateway.resources.outcome(ticket, &self.client.rights).await? {
            Outcome::Forgotten => self.search_log(ticket).await?,
            outcome => outcome,
        };
        outcome.encode(&mut self.out);
        Ok(())
    }

    /// Searches the log from the index of the ticket on, until the ids in memory cover the rest. The
    /// outcome is forgotten if the log does not reach back, either.
    async fn search_log(&mut self, ticket: Ticket) -> Result<Outcome, Failure> {
        let log = &self.gateway.log;
        let mut after = ticket.index;
        let mut outcome = Outcome::NotCommitted;
        loop {
            let Some(_permit) = log.permit().await else { return Ok(Outcome::Forgotten) };
            let Some(Found::Entries(found)) = log.entries_after(after).await else {
                return Ok(Outcome::Forgotten);
            };
            for (position, _, entry) in found.iter() {
                after = position.index;
                let mark = (entry.kind == EntryKind::Command).then(|| command_mark(&entry.payload));
                if let Some(mark) = mark.flatten().filter(|mark| mark.id == ticket.id) {
                    self.require_writer(entry.payload.clone())?;
                    outcome = Outcome::Committed(mark.receipt);
                }
            }
            match self.gateway.resources.search(ticket.id, after, &self.client.rights)? {
                Outcome::Forgotten => {}
                Outcome::NotCommitted => return Ok(outcome),
                newer @ Outcome::Committed(_) => return Ok(newer),
            }
        }
    }

    /// Checks that the client may write to the database of a command.
    fn require_writer(&self, command: Bytes) -> Result<(), Failure> {
        let right = match decode_command(command) {
            Ok(Command::Frames(frames)) => self.client.rights.on(&frames.database),
            Ok(Command::StagedCommit(commit)) => self.client.rights.on(&commit.database),
            _ => None,
        };
        if right >= Some(Right::ReadWrite) { Ok(()) } else { Err(failure::NOT_PERMITTED.into()) }
    }
}

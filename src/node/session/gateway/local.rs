//! Requests of clients that read the copy of this node, and of followers that ask for their readers. See
//! [`crate::wire::reads`].

use super::Session;
use super::databases::Mode;
use crate::config::ROWS_CHUNK_SIZE;
use crate::db::{DatabaseConnection, Failure};
use crate::raft::{Role, ServerId};
use crate::wire::pages::{Current, Version};
use crate::wire::reads::{Freshness, ReadRequest};
use crate::wire::{failure, response};
use bytes::{Bytes, BytesMut};

impl Session {
    /// Executes LOCAL, AGE or INDEX.
    pub(super) async fn answer_reads(&mut self, request: ReadRequest) -> Result<(), Failure> {
        match request {
            ReadRequest::Local { .. } if self.databases.sql.is_some() => {
                return Err(failure::ALREADY_OPEN.into());
            }
            ReadRequest::Local { freshness, name } => {
                self.databases.mode = Mode::FollowerReads(freshness);
                self.reach_local(&name).await?;
                response::empty(&mut self.out);
            }
            ReadRequest::Age(freshness) => {
                if let Mode::FollowerReads(current) = &mut self.databases.mode {
                    *current = freshness;
                }
                self.reported.seen.is_lowered = false;
                self.databases.sql.iter_mut().for_each(|connection| connection.set_freshness(freshness));
            }
            ReadRequest::Index { asker, leader } => {
                // Another server may have taken the address of the leader.
                if ServerId(leader) != self.gateway.membership.own_id() {
                    return Err(failure::NOT_LEADER.into());
                }
                self.require_leadership()?;
                let answer = self.gateway.resources.read_index().await?;
                if self.gateway.membership.role_of(ServerId(asker)).is_none_or(|role| role == Role::Spare) {
                    return Err(failure::NO_COPY.into());
                }
                answer.encode(&mut self.out);
            }
        }
        Ok(())
    }

    /// Waits until the copy of a database is as fresh as the client has asked with LOCAL, if it has.
    pub(super) async fn reach_local(&mut self, name: &[u8]) -> Result<(), Failure> {
        let Mode::FollowerReads(freshness) = self.databases.mode else { return Ok(()) };
        self.gateway.membership.probation_ended().await;
        self.require_arrival()?;
        self.gateway.resources.reach_database(name, freshness).await
    }

    /// Executes VERSION with a maximum staleness, which any node answers.
    pub(super) async fn version_of_copy(
        &mut self,
        held: Version,
        max_age_ms: u64,
    ) -> Result<Current, Failure> {
        self.require_arrival()?;
        let name = self.databases.pages.as_ref().ok_or(failure::NOT_LEADER)?.database().name.clone();
        match self.gateway.resources.reach_database(&name, Freshness { max_age_ms, seen: held.index }).await {
            // Page clients try another server after this code.
            Err(Failure { text, .. }) if text != failure::NO_SUCH_DATABASE.text => {
                Err(Failure { code: failure::CODE_NOT_LEADER, text })
            }
            _ => Ok(self.databases.pages.as_ref().ok_or(failure::NOT_LEADER)?.current(held)),
        }
    }

    /// Refuses readers while this node is on its way to a new address.
    fn require_arrival(&self) -> Result<(), Failure> {
        if self.gateway.membership.is_arriving() { Err(failure::COPY_BEHIND.into()) } else { Ok(()) }
    }

    /// Checks that this node executes the SQL of this session.
    pub(super) fn require_sql(&self) -> Result<(), Failure> {
        match self.databases.mode {
            Mode::Leader(_) => self.require_leadership(),
            Mode::FollowerReads(_) => Ok(()),
        }
    }

    /// Opens the database of this session.
    pub(super) fn open_connection(&self, name: &Bytes) -> Result<DatabaseConnection, Failure> {
        let resources = &self.gateway.resources;
        let client = self.client.clone();
        match self.databases.mode {
            Mode::FollowerReads(freshness) => {
                DatabaseConnection::open_local(resources, name, client, freshness)
            }
            Mode::Leader(_) => DatabaseConnection::open(resources, name, client),
        }
    }

    /// Puts SEEN in front of the frames in the buffer, if the client wants it and does not know it yet.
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
        // Many rows are moved only if the socket is full.
        let mut frame = BytesMut::new();
        seen.encode(&mut frame);
        if !self.client.try_send(&mut frame) {
            self.out.extend_from_slice(&frame);
            self.out.rotate_left(size);
        }
    }
}

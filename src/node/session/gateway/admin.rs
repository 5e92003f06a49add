//! Requests that change the configuration or the leader, which a session passes on to the Raft thread.

use std::time::Duration;

use super::Session;
use crate::config::{CHANGE_RETRY_MS, CHANGE_WAIT_MS};
use crate::db::Failure;
use crate::node::raft_thread::orders::OrderError;
use crate::node::replica::OrderKind;
use crate::raft::{MembershipChange, Refusal, ServerId};
use crate::wire::failure;

impl Session {
    /// Changes the configuration. While another change is in progress, waits for its end, at most for
    /// [`CHANGE_WAIT_MS`]. C refuses the request at once. But go-dqlite takes this for the failure of its
    /// handover, and would stop a voter that the others need for a majority.
    pub(super) async fn change(&mut self, change: MembershipChange) -> Result<(), Failure> {
        let deadline = tokio::time::Instant::now() + Duration::from_millis(CHANGE_WAIT_MS);
        let result = loop {
            match self.order(OrderKind::Change(change.clone())).await? {
                Err(Refusal::CantChange) if tokio::time::Instant::now() < deadline => {
                    tokio::time::sleep(Duration::from_millis(CHANGE_RETRY_MS)).await;
                }
                result => break result,
            }
        };
        let MembershipChange::Assign { id, role } = change else { return result.or_else(refused) };
        let known = self.known_roles.iter_mut().find(|(server, _)| *server == id);
        match result {
            // Another client has made the same change after this one had asked for the roles.
            Err(Refusal::AlreadyInRole(_)) if known.as_ref().is_some_and(|(_, known)| *known != role) => {}
            result => result.or_else(refused)?,
        }
        known.into_iter().for_each(|(_, known)| *known = role);
        Ok(())
    }

    /// Transfers the leadership.
    pub(super) async fn transfer(&mut self, to: Option<ServerId>) -> Result<(), Failure> {
        match self.order(OrderKind::Transfer(to)).await? {
            // Leadership went to another server than requested. C reports success in this case.
            Err(Refusal::NotTransferred) if !self.gateway.resources.leadership.is_leading() => Ok(()),
            result => result.or_else(refused),
        }
    }

    /// Sends an order to the Raft thread and waits for its result.
    async fn order(&mut self, kind: OrderKind) -> Result<Result<(), Refusal>, Failure> {
        self.gateway.membership.probation_ended().await;
        self.require_leadership()?;
        match self.gateway.orders.execute(kind).await {
            Ok(()) => Ok(Ok(())),
            Err(OrderError::Refused(refusal)) => Ok(Err(refusal)),
            Err(OrderError::Stopping) => Err(failure::SHUTTING_DOWN.into()),
        }
    }
}

/// Returns the failure that C sends for the same refusal.
fn refused(refusal: Refusal) -> Result<(), Failure> {
    let failure = match refusal {
        Refusal::NotLeader => failure::SERVER_NOT_LEADER,
        Refusal::LeadershipLost => failure::SERVER_LOST_LEADERSHIP,
        Refusal::BadId => failure::BAD_SERVER_ID,
        Refusal::DuplicateId => failure::DUPLICATE_SERVER_ID,
        Refusal::DuplicateAddress => failure::DUPLICATE_SERVER_ADDRESS,
        Refusal::AlreadyInRole(_) => failure::BAD_SERVER_ROLE,
        Refusal::UnknownServer(_) | Refusal::NoOtherVoter => failure::RESOURCE_NOT_FOUND,
        Refusal::CantChange => failure::CHANGE_IN_PROGRESS,
        Refusal::TooBig => failure::TOO_BIG,
        Refusal::NoConnection => failure::NO_CONNECTION,
        Refusal::DiskFull => failure::DISK_FULL,
        Refusal::NotTransferred => failure::TRANSFER_FAILED,
    };
    Err(failure.into())
}

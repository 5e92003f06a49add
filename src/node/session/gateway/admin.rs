//! Handles the client requests that administer the cluster: adding and removing servers, assigning roles,
//! changing a server's address, and transferring the leadership.
//!
//! Only the thread that runs Raft can make these changes, and only on the leader. So the task that serves the
//! client passes each request to that thread and waits for the result. It then translates a refusal into the
//! error code and text of C dqlite, Canonical's original implementation, because existing clients rely on
//! them.
//!
//! This file also handles two requests that any node answers by itself. IDENTIFY asks the node who it is.
//! ADMIT lets an operator force the node to accept a server at a new address.

use std::time::Duration;

use super::{SERVER_ADDRESS_MAX, Session};
use crate::config::{CHANGE_RETRY_MS, CHANGE_WAIT_MS};
use crate::db::Failure;
use crate::node::membership::admissions::Ground;
use crate::node::membership::identity::Identity;
use crate::node::raft_thread::orders::OrderError;
use crate::node::replica::OrderKind;
use crate::raft::{MembershipChange, Peer, Refusal, Role, ServerId};
use crate::wire::moves::MoveAction;
use crate::wire::request::Server;
use crate::wire::{failure, response};

impl Session {
    /// Changes the configuration. If another change is in progress, retries for at most [`CHANGE_WAIT_MS`].
    ///
    /// C dqlite refuses such a request at once. But go-dqlite treats that refusal as the failure of its
    /// handover, and would then stop a voter that the other servers need for a majority.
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
        let known = match change {
            MembershipChange::Assign { id, role } => {
                self.known_roles.iter_mut().find(|(server, _)| *server == id).map(|(_, known)| (known, role))
            }
            _ => None,
        };
        match result {
            // The server already has the role, but had another role when this client last looked. So another
            // client has just made the same change, which counts as success.
            Err(Refusal::AlreadyInRole(_)) if known.as_ref().is_some_and(|(known, role)| *known != role) => {}
            result => result.map_err(refused)?,
        }
        if let Some((known, role)) = known {
            *known = role;
        }
        response::empty(&mut self.out);
        Ok(())
    }

    /// Executes one of the requests about address changes. IDENTIFY returns this node's identity. MOVE
    /// changes a server's address in the configuration. ADMIT accepts a server at a new address without any
    /// check, or ends this node's own hold.
    pub(super) async fn answer_moves(&mut self, action: MoveAction, server: Server) -> Result<(), Failure> {
        let address = String::from_utf8(server.address.to_vec()).ok();
        let is_valid =
            |address: &String| address.len() <= SERVER_ADDRESS_MAX && (server.id == 0 || !address.is_empty());
        let address = address.filter(is_valid).ok_or(failure::INVALID_PARAMETER)?;
        let server = Peer { id: ServerId(server.id), address };
        let membership = &self.gateway.membership;
        match action {
            MoveAction::Identify => {
                if server.id != ServerId(0) {
                    membership.note_id_news();
                }
                membership.note_sighting(server);
                let vfs = self.gateway.resources.registry.vfs();
                let room_pages = vfs.transaction_limits().room_pages(vfs.page_store().is_on_disk());
                Identity::of(membership, &self.gateway.records).encode(&mut self.out, room_pages);
                return Ok(());
            }
            MoveAction::Move => return self.change(MembershipChange::Move { servers: vec![server] }).await,
            MoveAction::Admit if server == *membership.own() => membership.admissions.clear(),
            MoveAction::Admit => {
                let configuration = membership.configuration();
                if server.id == membership.own_id() || !configuration.contains(server.id) {
                    return Err(failure::BAD_SERVER_ID.into());
                }
                membership.admissions.decide(|all| all.accept(server, Ground::Moved, &configuration));
            }
        }
        response::empty(&mut self.out);
        Ok(())
    }

    /// Transfers the leadership to the server `to`. With `None`, the Raft core chooses a voter.
    pub(super) async fn transfer(&mut self, to: Option<ServerId>) -> Result<(), Failure> {
        match self.order(OrderKind::Transfer(to)).await? {
            // The leadership has gone to a different server than requested. C dqlite reports success in this
            // case.
            Err(Refusal::NotTransferred) if !self.gateway.resources.leadership.is_leading() => {}
            result => result.map_err(refused)?,
        }
        response::empty(&mut self.out);
        Ok(())
    }

    /// Sends a request to the Raft thread, and waits for its result. If the request will end this node's
    /// leadership, first lets page clients finish their write transactions.
    async fn order(&mut self, kind: OrderKind) -> Result<Result<(), Refusal>, Failure> {
        self.gateway.membership.probation_ended().await;
        self.require_leadership()?;
        let ends_leadership = match &kind {
            OrderKind::Transfer(to) => *to != Some(self.gateway.membership.own_id()),
            OrderKind::Change(MembershipChange::Assign { role: Role::Voter, .. }) => false,
            OrderKind::Change(MembershipChange::Assign { id, .. } | MembershipChange::Remove { id }) => {
                *id == self.gateway.membership.own_id()
            }
            OrderKind::Change(_) => false,
        };
        let locks = &self.gateway.resources.leadership.page_locks;
        let _pause = if ends_leadership { Some(Box::pin(locks.drain()).await) } else { None };
        match self.gateway.orders.execute(kind).await {
            Ok(()) => Ok(Ok(())),
            Err(OrderError::Refused(refusal)) => Ok(Err(refusal)),
            Err(OrderError::Stopping) => Err(failure::SHUTTING_DOWN.into()),
        }
    }
}

/// Returns the failure that C dqlite sends for the same refusal.
fn refused(refusal: Refusal) -> failure::Failure {
    match refusal {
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
    }
}

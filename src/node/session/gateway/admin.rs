//! Handles the client requests that administer the cluster: adding and removing servers, assigning roles,
//! changing a server's address, and transferring the leadership.
//!
//! Only the thread that runs Raft can make these changes, and only on the leader. So the task that serves the
//! client passes each request to that thread and waits for the result. It then translates a refusal into the
//! error code and text of [C dqlite], Canonical's original implementation, because existing clients rely on
//! them.
//!
//! This file also handles four requests that any node answers by itself. IDENTIFY asks the node who it is.
//! ADMIT lets an operator force the node to accept a server at a new address. WEIGHT and ROLES serve
//! automatic role management.
//!
//! [C dqlite]: ../../../../docs/internals/glossary.md#c-dqlite

use std::time::Duration;

use bytes::Bytes;

use super::{GatewaySession, SERVER_ADDRESS_MAX};
use crate::config::{CHANGE_RETRY_MS, CHANGE_WAIT_MS};
use crate::db::RequestFailure;
use crate::node::membership::admissions::AdmissionReason;
use crate::node::membership::identity::NodeIdentity;
use crate::node::raft_thread::admin_requests::AdminRequestError;
use crate::node::replica::AdminAction;
use crate::node::roles::exchange::DRAIN_WEIGHT;
use crate::raft::{MembershipChange, PeerIdentity, RaftRefusal, RaftRole, ServerId};
use crate::wire::address_change::MoveAction;
use crate::wire::request::ServerIdAndAddress;
use crate::wire::{failure, response};

impl GatewaySession {
    /// Changes the configuration. If another change is in progress, retries for at most [`CHANGE_WAIT_MS`].
    ///
    /// C dqlite refuses such a request at once. But go-dqlite treats that refusal as the failure of its
    /// handover, and would then stop a voter that the other servers need for a majority.
    pub(super) async fn change(&mut self, change: MembershipChange) -> Result<(), RequestFailure> {
        let deadline = tokio::time::Instant::now() + Duration::from_millis(CHANGE_WAIT_MS);
        let result = loop {
            match self.order(AdminAction::Change(change.clone())).await? {
                Err(RaftRefusal::CantChange) if tokio::time::Instant::now() < deadline => {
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
            Err(RaftRefusal::AlreadyInRole(_))
                if known.as_ref().is_some_and(|(known, role)| *known != role) => {}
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
    pub(super) async fn answer_moves(
        &mut self,
        action: MoveAction,
        server: ServerIdAndAddress,
    ) -> Result<(), RequestFailure> {
        let address = String::from_utf8(server.address.to_vec()).ok();
        let is_valid =
            |address: &String| address.len() <= SERVER_ADDRESS_MAX && (server.id == 0 || !address.is_empty());
        let address = address.filter(is_valid).ok_or(failure::INVALID_PARAMETER)?;
        let server = PeerIdentity { id: ServerId(server.id), address };
        let membership = &self.gateway.membership;
        match action {
            MoveAction::Identify => {
                if server.id != ServerId(0) {
                    membership.note_id_news();
                }
                membership.note_reported_address(server);
                let vfs = self.gateway.resources.registry.vfs();
                let room_pages = vfs.transaction_limits().room_pages(vfs.page_store().is_on_disk());
                // The pages that a node is loading would seem to be the memory of another program.
                let records = &self.gateway.records;
                let pages_max = vfs.growth_limit().own_max().filter(|_| records.loading().is_none());
                NodeIdentity::of(membership, records).encode(&mut self.out, room_pages, pages_max);
                return Ok(());
            }
            MoveAction::Move => {
                return self.change(MembershipChange::ChangeAddresses { servers: vec![server] }).await;
            }
            MoveAction::Admit if server == *membership.own() => membership.admissions.clear(),
            MoveAction::Admit => {
                let configuration = membership.configuration();
                if server.id == membership.own_id() || !configuration.contains(server.id) {
                    return Err(failure::BAD_SERVER_ID.into());
                }
                membership
                    .admissions
                    .decide(|all| all.accept(server, AdmissionReason::AddressChanged, &configuration));
            }
        }
        response::empty(&mut self.out);
        Ok(())
    }

    /// Transfers the leadership to the server `to`. With `None`, the Raft core chooses a voter. Records
    /// the transfer, so that role management does not undo it.
    pub(super) async fn transfer(&mut self, to: Option<ServerId>) -> Result<(), RequestFailure> {
        match self.order(AdminAction::Transfer(to)).await? {
            // The leadership has gone to a different server than requested. C dqlite reports success in this
            // case.
            Err(RaftRefusal::NotTransferred) if !self.gateway.resources.leadership.is_leading() => {}
            result => result.map_err(refused)?,
        }
        let own = self.gateway.membership.own_id();
        // The target of a drain's transfer is not the operator's choice, and need not keep the leadership.
        let chosen = to.filter(|_| self.gateway.metadata.lock().weight != DRAIN_WEIGHT);
        self.gateway.roles.exchange.record(|history, now_ms| history.note_transfer(own, chosen, now_ms));
        response::empty(&mut self.out);
        Ok(())
    }

    /// Executes WEIGHT, which sets this server's weight until the node stops.
    pub(super) fn set_weight(&mut self, weight: u64) {
        self.gateway.metadata.lock().weight = weight;
        if weight == DRAIN_WEIGHT {
            self.gateway.roles.exchange.note_drain(self.gateway.membership.own_id());
        }
        response::empty(&mut self.out);
    }

    /// Executes ROLES: merges the sender's `history`, and replies with this node's history and readiness.
    pub(super) fn exchange_roles(&mut self, history: Bytes) {
        let exchange = &self.gateway.roles.exchange;
        let resources = &self.gateway.resources;
        let has_full_disk =
            self.gateway.records.is_disk_full(&resources.disk_space, resources.registry.vfs());
        let weight = self.gateway.metadata.lock().weight;
        let report = exchange.report(&self.gateway.records, has_full_disk, weight);
        exchange.answer(history, report, &mut self.out);
    }

    /// Sends a request to the Raft thread, and waits for its result. If the request will end this node's
    /// leadership, first lets page clients finish their write transactions.
    async fn order(&mut self, kind: AdminAction) -> Result<Result<(), RaftRefusal>, RequestFailure> {
        self.gateway.membership.grace_period_ended().await;
        self.require_leadership()?;
        let ends_leadership = match &kind {
            AdminAction::Transfer(to) => *to != Some(self.gateway.membership.own_id()),
            AdminAction::Change(MembershipChange::Assign { role: RaftRole::Voter, .. }) => false,
            AdminAction::Change(MembershipChange::Assign { id, .. } | MembershipChange::Remove { id }) => {
                *id == self.gateway.membership.own_id()
            }
            AdminAction::Change(_) => false,
        };
        let locks = &self.gateway.resources.leadership.page_locks;
        let _pause = if ends_leadership { Some(Box::pin(locks.drain()).await) } else { None };
        match self.gateway.orders.execute(kind).await {
            Ok(()) => Ok(Ok(())),
            Err(AdminRequestError::Refused(refusal)) => Ok(Err(refusal)),
            Err(AdminRequestError::Stopping) => Err(failure::SHUTTING_DOWN.into()),
        }
    }
}

/// Returns the failure that C dqlite sends for the same refusal.
fn refused(refusal: RaftRefusal) -> failure::Failure {
    match refusal {
        RaftRefusal::NotLeader => failure::SERVER_NOT_LEADER,
        RaftRefusal::LeadershipLost => failure::SERVER_LOST_LEADERSHIP,
        RaftRefusal::BadId => failure::BAD_SERVER_ID,
        RaftRefusal::DuplicateId => failure::DUPLICATE_SERVER_ID,
        RaftRefusal::DuplicateAddress => failure::DUPLICATE_SERVER_ADDRESS,
        RaftRefusal::AlreadyInRole(_) => failure::BAD_SERVER_ROLE,
        RaftRefusal::UnknownServer(_) | RaftRefusal::NoOtherVoter => failure::RESOURCE_NOT_FOUND,
        RaftRefusal::CantChange => failure::CHANGE_IN_PROGRESS,
        RaftRefusal::TooBig => failure::TOO_BIG,
        RaftRefusal::NoConnection => failure::NO_CONNECTION,
        RaftRefusal::DiskFull => failure::DISK_FULL,
        RaftRefusal::NotTransferred => failure::TRANSFER_FAILED,
    }
}

//! Carries out requests to add or remove a server, to change its role (for example, to make it a voter), and
//! to transfer the leadership to another voter.
//!
//! # Configuration changes
//!
//! If a configuration changed arbitrarily, the old and the new voters could form two disjoint majorities and
//! elect two leaders. So each change adds or removes at most one voter, and at most one change may be
//! uncommitted at a time (section 4.1 of the Raft dissertation). A new configuration takes effect as soon as
//! its entry is appended.
//!
//! A new server joins as a *spare*, which neither replicates the log nor votes. Before a server becomes a
//! voter, it must catch up with the log: see [`promotion`](super::promotion).
//!
//! # Leadership transfer
//!
//! A transfer (section 3.10) moves the leadership without leaving any write with an unknown outcome. The old
//! leader stops appending new entries, commits its whole log, and waits until the target has all entries. It
//! then sends TimeoutNow, which makes the target start an election at once.
//!
//! Client requests that arrive during the transfer wait at the old leader. When the old leader first hears
//! from the new leader, it refuses those requests with `NOT_LEADER`. The clients then ask who leads, and get
//! the new leader's address. A client therefore needs one more attempt, and its user sees no error. Only a
//! client with an open transaction sees an error, because that transaction cannot move to the new leader. If
//! the target is not elected within an election timeout, the old leader continues, and clients notice only a
//! delay.
//!
//! A target that has all entries may still be [loading](Raft::is_loading) them into its databases, and as the
//! leader it would keep all clients waiting. The transfer fails as soon as a reply of the target says so.
//!
//! # Waiting for read leases
//!
//! A [read lease](super::read_leases) is the leader's promise to a client that a database will not change for
//! a short time. A transfer or a configuration change could let another leader commit a write during that
//! time. So both start only after all [read leases] have ended.
//!
//! [read leases]: ../../docs/internals/glossary.md#read-lease

use super::configuration::{Configuration, ConfiguredServer};
use super::input::{MembershipChange, PeerIdentity};
use super::leader::LeaderState;
use super::message::{Message, TimeoutNow};
use super::output::{Output, Outputs, RaftRefusal};
use super::planted::RaftDefect;
use super::progress::ReplicationMode;
use super::types::{Entry, EntryKind, Index, RaftRole, ServerId, Time, Token};
use super::{Raft, StateData, StepError};
use crate::config::CONFIGURATION_SIZE_MAX;
use std::collections::BTreeSet;

/// Leadership transfer in progress. The record outlives the leadership of this server, because the result is
/// known only when a new leader appears.
#[derive(Debug, Clone)]
pub struct LeadershipTransfer {
    /// Voter that is to become leader.
    pub to: ServerId,
    /// Token of the request, which is completed when the result is known.
    pub token: Token,
    started: Time,
    sent: bool,
}

/// How a valid configuration change is carried out: by appending the new configuration at once, or by first
/// letting a server catch up.
enum ChangePlan {
    Append(Configuration),
    Promote(ServerId),
}

/// Replaces the addresses of servers. Fails if a server is unknown, or if two servers would have the same
/// address afterwards.
fn change_addresses(configuration: &mut Configuration, moved: Vec<PeerIdentity>) -> Result<(), RaftRefusal> {
    for PeerIdentity { id, address } in moved {
        let server = configuration.servers.iter_mut().find(|server| server.id == id);
        server.ok_or(RaftRefusal::UnknownServer(id))?.address = address;
    }
    let addresses: BTreeSet<&String> = configuration.servers.iter().map(|server| &server.address).collect();
    if addresses.len() == configuration.servers.len() { Ok(()) } else { Err(RaftRefusal::DuplicateAddress) }
}

impl Raft {
    pub(super) fn change(
        &mut self,
        token: Token,
        change: MembershipChange,
        out: &mut Outputs,
    ) -> Result<(), StepError> {
        let has_nul = |address: &&String| address.contains('\0');
        let invalid = match &change {
            MembershipChange::Add { address, .. } => Some(address).filter(has_nul),
            MembershipChange::ChangeAddresses { servers } => {
                servers.iter().map(|server| &server.address).find(has_nul)
            }
            MembershipChange::Assign { .. } | MembershipChange::Remove { .. } => None,
        };
        if let Some(address) = invalid {
            return Err(StepError::AddressWithNul { address: address.clone() });
        }
        self.start_change(token, change, out);
        Ok(())
    }

    /// Validates a configuration change, and then refuses it, defers it until the read leases have ended,
    /// appends it, or starts a promotion.
    pub(super) fn start_change(&mut self, token: Token, change: MembershipChange, out: &mut Outputs) {
        match self.plan(change.clone()) {
            Err(refusal) => out.push(Output::Complete { token, result: Err(refusal) }),
            Ok(ChangePlan::Append(_)) if self.must_await_read_leases(RaftDefect::ChangeIgnoresReadLeases) => {
                self.read_leases.defer_change(token, change);
            }
            Ok(ChangePlan::Append(configuration)) => {
                if let MembershipChange::Remove { id } = change {
                    self.cancel_promotion(id, out);
                }
                self.append_configuration(&[token], configuration, out);
            }
            Ok(ChangePlan::Promote(id)) => self.start_promotion(token, id, out),
        }
    }

    fn plan(&self, change: MembershipChange) -> Result<ChangePlan, RaftRefusal> {
        let leader = self.accepting_leader().ok_or(RaftRefusal::NotLeader)?;
        // Only one change at a time is allowed, and none before an entry of this term is committed. Otherwise
        // a new leader could start from a configuration that shares no majority with the configuration in
        // effect on other servers (dissertation 4.1, as corrected on the raft-dev list on 10 July 2015).
        let uncommitted = self.configurations.current_index() > self.commit_index;
        let uncommitted = uncommitted && !self.has(RaftDefect::TwoChangesAtOnce);
        let unknown = self.commit_index < leader.term_start && !self.has(RaftDefect::ChangeBeforeTermCommit);
        if uncommitted || unknown || self.read_leases.has_deferred_request() {
            return Err(RaftRefusal::CantChange);
        }
        let current = self.configurations.current();
        let mut configuration = current.clone();
        let matched = |id| leader.progress.get(&id).map(|progress| progress.match_index);
        let has_amnesia = |id| leader.progress.get(&id).is_some_and(|progress| progress.has_amnesia);
        match change {
            MembershipChange::Add { id, address } => {
                if configuration.contains(id) {
                    return Err(RaftRefusal::DuplicateId);
                }
                if configuration.by_address(&address).is_some() {
                    return Err(RaftRefusal::DuplicateAddress);
                }
                configuration.servers.push(ConfiguredServer { id, address, role: RaftRole::Spare });
            }
            MembershipChange::Assign { id, role } => {
                let server = configuration.servers.iter_mut().find(|server| server.id == id);
                let server = server.ok_or(RaftRefusal::UnknownServer(id))?;
                if server.role == role {
                    return Err(RaftRefusal::AlreadyInRole(role));
                }
                let is_promoted = leader.promotions.contains_key(&id);
                let is_behind = matched(id) != Some(self.log.last_index()) || has_amnesia(id);
                if role == RaftRole::Voter && (is_behind || is_promoted) {
                    return Ok(ChangePlan::Promote(id));
                }
                if role == RaftRole::Spare && is_promoted {
                    // The promotion would undo this demotion.
                    return Err(RaftRefusal::CantChange);
                }
                server.role = role;
            }
            MembershipChange::Remove { id } => {
                if !configuration.contains(id) {
                    return Err(RaftRefusal::BadId);
                }
                configuration.servers.retain(|server| server.id != id);
            }
            MembershipChange::ChangeAddresses { servers } => change_addresses(&mut configuration, servers)?,
        }
        let loses_voters = configuration.voters().count() < current.voters().count();
        if loses_voters && configuration.voters().any(|voter| has_amnesia(voter.id)) {
            // With fewer voters, a quorum may need the voter with amnesia, which cannot acknowledge new
            // entries.
            return Err(RaftRefusal::CantChange);
        }
        if configuration.voters().next().is_none() {
            // Without voters no entry could ever be committed.
            return Err(RaftRefusal::NoOtherVoter);
        }
        if configuration.encoded_len() as u64 > CONFIGURATION_SIZE_MAX {
            return Err(RaftRefusal::TooBig);
        }
        Ok(ChangePlan::Append(configuration))
    }

    /// Appends a configuration, whose commit completes the requests `tokens`.
    pub(super) fn append_configuration(
        &mut self,
        tokens: &[Token],
        configuration: Configuration,
        out: &mut Outputs,
    ) {
        let payload = configuration.encode();
        let appended =
            self.append_as_leader(vec![Entry { term: self.term, kind: EntryKind::Change, payload }]);
        let index = appended.first_index;
        for &token in tokens {
            self.wait(token, index);
        }
        out.push(appended.into_output());
        self.adopt_configuration(index, configuration, out);
        self.replicate(out);
    }

    /// Makes a new leader append its configuration again, if the log ends with an entry that a recovery has
    /// forced onto it. Returns whether an entry was appended, which then also serves as the leader's barrier.
    ///
    /// A repeated recovery replaces the forced entry, so two servers can have different configurations at the
    /// same index and term. Raft would never notice the difference, and the two servers would disagree about
    /// the voters for ever. The new entry gives every server the leader's configuration.
    pub(super) fn repeat_forced_configuration(&mut self, out: &mut Outputs) -> bool {
        if !self.ends_with_forced_entry() || self.configurations.current().servers.len() == 1 {
            return false;
        }
        let configuration = self.configurations.current().clone();
        let payload = configuration.encode();
        let appended =
            self.append_as_leader(vec![Entry { term: self.term, kind: EntryKind::Change, payload }]);
        let index = appended.first_index;
        out.push(appended.into_output());
        self.adopt_configuration(index, configuration, out);
        self.replicate(out);
        true
    }

    /// Puts a configuration into effect. Called when the entry is appended, not when it is committed
    /// (dissertation 4.1).
    pub(super) fn adopt_configuration(
        &mut self,
        index: Index,
        configuration: Configuration,
        out: &mut Outputs,
    ) {
        if self.has(RaftDefect::ConfigurationAtCommit) && index > self.commit_index {
            return;
        }
        out.push(Output::ConfigurationChanged { configuration: configuration.clone() });
        self.past_members.add(&configuration);
        self.configurations.push(index, configuration);
        let last_index = self.log.last_index();
        if let StateData::Leader(leader) = &mut self.state {
            leader.follow_configuration(self.configurations.current(), self.options.id, last_index);
        }
    }

    // ---- transfer ----

    /// Validates a leadership transfer, and then refuses it, defers it until the read leases have ended, or
    /// starts it.
    pub(super) fn start_transfer(&mut self, token: Token, to: Option<ServerId>, out: &mut Outputs) {
        match self.transfer_target(to) {
            Ok(_) if self.must_await_read_leases(RaftDefect::TransferIgnoresReadLeases) => {
                self.read_leases.defer_transfer(token, to);
            }
            Ok(to) => {
                self.transfer = Some(LeadershipTransfer { to, token, started: self.now, sent: false });
                if self.is_follower_loading(to) {
                    // The target may have finished since its last reply, so ask again.
                    self.replicate_to(to, true, out);
                }
                self.send_timeout_now(out);
            }
            Err(refusal) => out.push(Output::Complete { token, result: Err(refusal) }),
        }
    }

    /// Validates the requested target of a transfer. Without a requested target, chooses the voter with the
    /// most complete log, preferring voters that are replicating normally, have disk space, have no amnesia
    /// and are not loading.
    fn transfer_target(&self, to: Option<ServerId>) -> Result<ServerId, RaftRefusal> {
        let leader = if self.read_leases.has_transfer() { None } else { self.accepting_leader() };
        let leader = leader.ok_or(RaftRefusal::NotLeader)?;
        let others = || self.configurations.current().voters().filter(|voter| voter.id != self.options.id);
        match to {
            Some(to) if others().any(|voter| voter.id == to) => Ok(to),
            Some(_) => Err(RaftRefusal::BadId),
            None => {
                // Among equally complete logs, the highest stamp selects the voter that has replied most
                // recently.
                let rank = |id| {
                    let progress = leader.progress.get(&id)?;
                    let is_fit = progress.mode == ReplicationMode::Pipeline
                        && !progress.has_amnesia
                        && !progress.is_space_low
                        && !progress.is_loading;
                    Some((is_fit, progress.match_index, progress.answered_stamp))
                };
                let best = others().max_by_key(|voter| rank(voter.id));
                best.map(|voter| voter.id).ok_or(RaftRefusal::NoOtherVoter)
            }
        }
    }

    fn is_follower_loading(&self, id: ServerId) -> bool {
        let StateData::Leader(leader) = &self.state else { return false };
        leader.progress.get(&id).is_some_and(|progress| progress.is_loading)
    }

    /// Continues the transfer in progress, if any, after a reply of the server `from`.
    pub(super) fn continue_transfer(&mut self, from: ServerId, out: &mut Outputs) {
        let is_target = self.transfer.as_ref().is_some_and(|transfer| transfer.to == from && !transfer.sent);
        if is_target && self.is_follower_loading(from) {
            self.abort_transfer(out);
        }
        self.send_timeout_now(out);
    }

    /// Sends TimeoutNow to the target of a transfer, once the target has the whole log and all entries are
    /// committed. Waiting for the commit ensures that no client request is left with an unknown outcome
    /// (dissertation 3.10).
    pub(super) fn send_timeout_now(&mut self, out: &mut Outputs) {
        let keeps_lease =
            self.has(RaftDefect::LeaseAfterTransfer) || self.has(RaftDefect::LeaseBackAfterTransfer);
        let Some(transfer) = &mut self.transfer else { return };
        let StateData::Leader(leader) = &mut self.state else { return };
        let last_index = self.log.last_index();
        let loaded = leader.progress.get(&transfer.to).filter(|progress| !progress.is_loading);
        let matched = loaded.map(|progress| progress.match_index);
        if transfer.sent || matched != Some(last_index) || self.commit_index < last_index {
            return;
        }
        let Some(target) = self.configurations.current().get(transfer.to) else { return };
        transfer.sent = true;
        // The voters will elect the target regardless of their promises, so the lease must end first; see
        // `lease`.
        if !keeps_lease {
            leader.leases.end();
        }
        let message = TimeoutNow { term: self.term, last_index, last_term: self.log.last_term() };
        self.send(target.id, &target.address, Message::TimeoutNow(message), None, out);
    }

    pub(super) fn transfer_tick(&mut self, out: &mut Outputs) {
        if self.transfer_deadline().is_some_and(|deadline| self.now >= deadline) {
            self.abort_transfer(out);
        }
    }

    /// Fails the transfer in progress, if any. If this server is still the leader, it accepts requests again
    /// (dissertation 3.10).
    pub(super) fn abort_transfer(&mut self, out: &mut Outputs) {
        if let Some(LeadershipTransfer { token, .. }) = self.transfer.take() {
            out.push(Output::Complete { token, result: Err(RaftRefusal::NotTransferred) });
        }
    }

    /// Whether a leadership transfer is in progress. A transfer may continue after this server has stepped
    /// down: until the new leader is known, or for at most an election timeout.
    pub fn is_transferring(&self) -> bool {
        self.transfer.is_some()
    }

    /// Returns the time at which the transfer in progress fails: one election timeout after its start.
    pub(super) fn transfer_deadline(&self) -> Option<Time> {
        let started = self.transfer.as_ref()?.started;
        Some(Time(started.0 + self.options.election_timeout_ms))
    }

    /// Returns the leader state if this server is the leader and accepts requests. A leader accepts no
    /// requests during a transfer (dissertation 3.10).
    pub(super) fn accepting_leader(&self) -> Option<&LeaderState> {
        match &self.state {
            StateData::Leader(leader)
                if self.transfer.is_none() || self.has(RaftDefect::LeaseAfterTransfer) =>
            {
                Some(leader)
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::tests::{answer, change, force_leader, options, start_of, started, step, voters};
    use crate::raft::{Input, Seq};

    fn add(address: String) -> Input {
        Input::Change { token: Token(1), change: MembershipChange::Add { id: ServerId(2), address } }
    }

    #[test]
    fn a_server_is_added_only_if_the_configuration_still_fits_in_a_snapshot() {
        let mut raft = started(start_of(1, vec![change(1, &voters(&[1]))]));
        // The header has 9 bytes, and each server 10 and its address.
        let len_max = CONFIGURATION_SIZE_MAX as usize - 9 - (10 + "s1".len()) - 10;
        let refusal = Output::Complete { token: Token(1), result: Err(RaftRefusal::TooBig) };
        assert!(step(&mut raft, add("a".repeat(len_max + 1))).contains(&refusal));
        step(&mut raft, add("a".repeat(len_max)));
        assert_eq!(raft.status().configuration.encoded_len() as u64, CONFIGURATION_SIZE_MAX);
    }

    #[test]
    fn servers_can_swap_their_addresses_but_not_share_one() {
        let mut raft = started(start_of(1, vec![change(1, &voters(&[1]))]));
        step(&mut raft, add("s2".into()));
        step(&mut raft, Input::Persisted { seq: Seq(1) });
        let mut moved = |servers: &[(u64, &str)]| {
            let peer =
                |(id, address): &(u64, &str)| PeerIdentity { id: ServerId(*id), address: (*address).into() };
            let change = MembershipChange::ChangeAddresses { servers: servers.iter().map(peer).collect() };
            step(&mut raft, Input::Change { token: Token(2), change })
        };
        let refusal = |refusal| Output::Complete { token: Token(2), result: Err(refusal) };
        assert!(moved(&[(1, "s2")]).contains(&refusal(RaftRefusal::DuplicateAddress)));
        assert!(moved(&[(3, "s3")]).contains(&refusal(RaftRefusal::UnknownServer(ServerId(3)))));
        moved(&[(1, "s2"), (2, "s1")]);
        let servers = raft.status().configuration.servers.iter().map(|s| (s.id.0, &*s.address, s.role));
        assert!(servers.eq([(1, "s2", RaftRole::Voter), (2, "s1", RaftRole::Spare)]));
    }

    /// Returns the reply of a server that has the whole log of one entry, but is loading.
    fn loading_answer(id: u64) -> Input {
        let mut input = answer(id, 0, 1);
        if let Input::Receive { message: Message::AppendEntriesResult(result), .. } = &mut input {
            result.features = result.features.with_loading();
        }
        input
    }

    #[test]
    fn the_leadership_goes_to_a_loading_voter_only_after_it_has_finished() {
        let mut raft = started(start_of(1, vec![change(1, &voters(&[1, 2, 3]))]));
        force_leader(&mut raft);
        step(&mut raft, answer(2, 0, 1));
        step(&mut raft, loading_answer(3));
        assert_eq!(raft.transfer_target(None), Ok(ServerId(2)));
        let transfer = || Input::Transfer { token: Token(1), to: Some(ServerId(3)) };
        let is_sent =
            |output: &Output| matches!(output, Output::Send { message: Message::TimeoutNow(_), .. });
        assert!(!step(&mut raft, transfer()).iter().any(is_sent));
        let refusal = Output::Complete { token: Token(1), result: Err(RaftRefusal::NotTransferred) };
        assert!(step(&mut raft, loading_answer(3)).contains(&refusal));
        step(&mut raft, transfer());
        assert!(step(&mut raft, answer(3, 0, 1)).iter().any(is_sent));
    }

    #[test]
    fn a_transfer_is_reported_until_it_ends() {
        let mut raft = started(start_of(1, vec![change(1, &voters(&[1, 2]))]));
        force_leader(&mut raft);
        step(&mut raft, Input::Transfer { token: Token(1), to: None });
        assert!(raft.is_transferring());
        raft.now.0 += options().election_timeout_ms;
        step(&mut raft, Input::Tick);
        assert!(!raft.is_transferring());
    }
}

//! Lets a server catch up with the log before it becomes a voter (section 4.2.1 of the Raft dissertation).
//!
//! Making an empty server a voter could stall commits, because the quorum would then include a server that
//! lacks the log. So the leader first replicates to the server in *rounds*. Each round covers the entries
//! that the log had when the round started. The leader appends the new configuration after a round that took
//! less than an election timeout, or as soon as the server has the whole log.
//!
//! The first round transfers all data, which can take hours. So a promotion fails only when it has made no
//! progress for [`STALL_MS_MAX`], and it does not block other changes of the configuration. For example, the
//! voter S3 has died, and the spare S4 is receiving 10 GB in order to replace S3. Meanwhile an operator can
//! remove S3, and the leader can promote S5 too.
//!
//! This is safe because catching up changes no configuration. The new configuration is derived from the
//! current one only at the end, and like any other change it waits until the previous change is committed.

use super::leader::LeaderState;
use super::output::{Output, Outputs, RaftRefusal};
use super::planted::RaftDefect;
use super::progress::FollowerProgress;
use super::types::{Index, RaftRole, ServerId, Time, Token};
use super::{Raft, StateData};

/// Largest number of rounds in which a server may catch up before its promotion fails.
const CATCH_UP_ROUNDS_MAX: u32 = 100;
/// Time without progress after which a promotion fails, in milliseconds.
const STALL_MS_MAX: u64 = 50_000;
/// Time after the transfer of a snapshot for which the server's replies count as progress, in milliseconds.
/// Replies do not show how far the installation is, and a server whose disk hangs would reply for ever.
const INSTALLATION_MS_MAX: u64 = 3_600_000;
/// Number of failed snapshots after which further attempts do not count as progress.
const SNAPSHOT_FAILURES_MAX: u32 = 3;
/// Largest number of requests that wait for the promotion of one server.
const REQUESTS_MAX: usize = 16;

/// Promotion of a server to voter, while that server is catching up.
#[derive(Debug, Clone)]
pub struct Promotion {
    /// Tokens of the requests, which are completed when the promotion is committed or has failed.
    pub tokens: Vec<Token>,
    /// Whether the server has caught up, and the promotion waits only for [read leases](super::read_leases)
    /// to end.
    pub awaits_read_leases: bool,
    round: u32,
    round_index: Index,
    round_start: Time,
    /// Highest index that the server has acknowledged.
    matched: Index,
    /// Time of the latest progress.
    progress_at: Time,
    /// Number of snapshots for this server that had failed before the promotion started.
    earlier_failures: u32,
}

impl Promotion {
    /// Counts as progress that the server is receiving a long message, or is installing a snapshot.
    fn note_transfer(&mut self, follower: &FollowerProgress) {
        let failures = follower.failed_snapshots.saturating_sub(self.earlier_failures);
        if failures >= SNAPSHOT_FAILURES_MAX || follower.is_space_low || self.matched >= self.round_index {
            return;
        }
        self.progress_at = self.progress_at.max(follower.last_flow);
        if let Some(since) = follower.unconfirmed_snapshot_since() {
            let limit = Time(since.max(follower.last_flow).0 + INSTALLATION_MS_MAX);
            self.progress_at = self.progress_at.max(follower.last_contact.min(limit));
        }
    }

    /// Returns the time at which the promotion fails, unless it makes progress before.
    fn deadline(&self, election_timeout_ms: u64) -> Time {
        if self.round >= CATCH_UP_ROUNDS_MAX {
            Time(self.round_start.0 + election_timeout_ms)
        } else {
            Time(self.progress_at.0 + STALL_MS_MAX)
        }
    }

    fn fail(&self, refusal: RaftRefusal, out: &mut Outputs) {
        for &token in &self.tokens {
            out.push(Output::Complete { token, result: Err(refusal) });
        }
    }
}

impl Raft {
    /// Starts the promotion of the server `id`. If that promotion is already in progress, the request waits
    /// for the same result.
    pub(super) fn start_promotion(&mut self, token: Token, id: ServerId, out: &mut Outputs) {
        let StateData::Leader(leader) = &mut self.state else { return };
        let promotion = leader.promotions.entry(id).or_insert(Promotion {
            tokens: Vec::new(),
            awaits_read_leases: false,
            round: 1,
            round_index: self.log.last_index(),
            round_start: self.now,
            matched: Index(0),
            progress_at: self.now,
            earlier_failures: leader.progress.get(&id).map_or(0, |follower| follower.failed_snapshots),
        });
        if promotion.tokens.len() == REQUESTS_MAX {
            out.push(Output::Complete { token, result: Err(RaftRefusal::CantChange) });
            return;
        }
        promotion.tokens.push(token);
        self.replicate(out);
    }

    /// Fails the promotion of the server `id`, if there is one, because that server is about to be removed.
    pub(super) fn cancel_promotion(&mut self, id: ServerId, out: &mut Outputs) {
        let StateData::Leader(leader) = &mut self.state else { return };
        if let Some(promotion) = leader.promotions.remove(&id) {
            promotion.fail(RaftRefusal::UnknownServer(id), out);
        }
    }

    /// Advances the promotion of the server `id`, if that server has reached the end of the current round:
    /// starts another round, or appends the configuration that makes the server a voter. If something
    /// prevents that, the server's next reply leads here again.
    pub(super) fn promote_if_caught_up(&mut self, id: ServerId, out: &mut Outputs) {
        let must_wait = self.must_await_read_leases(RaftDefect::ChangeIgnoresReadLeases);
        let last_index = self.log.last_index();
        let StateData::Leader(leader) = &mut self.state else { return };
        let Some(promotion) = leader.promotions.get_mut(&id) else { return };
        promotion.awaits_read_leases &= must_wait;
        let Some(follower) = leader.progress.get(&id) else { return };
        let matched = follower.match_index;
        if promotion.matched < matched.min(promotion.round_index) {
            promotion.matched = matched;
            promotion.progress_at = self.now;
        }
        // During a leadership transfer, an additional entry would make this server refuse its vote to the
        // target of the transfer.
        if self.transfer.is_some() || self.configurations.current_index() > self.commit_index {
            return;
        }
        // A server with amnesia or a full disk would enlarge the quorum as soon as it is a voter, but could
        // not acknowledge new entries.
        if follower.has_amnesia || follower.is_space_low || matched < promotion.round_index {
            return;
        }
        let duration_ms = self.now.0 - promotion.round_start.0;
        if matched < last_index && duration_ms >= self.options.election_timeout_ms {
            promotion.round += 1;
            promotion.round_index = last_index;
            promotion.round_start = self.now;
            promotion.progress_at = self.now;
            return;
        }
        if must_wait {
            promotion.awaits_read_leases = true;
            return;
        }
        let tokens = std::mem::take(&mut promotion.tokens);
        leader.promotions.remove(&id);
        let mut configuration = self.configurations.current().clone();
        for server in configuration.servers.iter_mut().filter(|server| server.id == id) {
            server.role = RaftRole::Voter;
        }
        self.append_configuration(&tokens, configuration, out);
    }

    /// Fails the promotions that have stalled.
    pub(super) fn promotion_tick(&mut self, out: &mut Outputs) {
        let StateData::Leader(leader) = &mut self.state else { return };
        let LeaderState { promotions, progress, .. } = &mut **leader;
        promotions.retain(|id, promotion| {
            if let Some(follower) = progress.get(id) {
                promotion.note_transfer(follower);
            }
            let has_stalled = self.now >= promotion.deadline(self.options.election_timeout_ms);
            if has_stalled {
                promotion.fail(RaftRefusal::NoConnection, out);
            }
            !has_stalled
        });
    }

    /// Returns the earliest time at which a promotion may fail.
    pub(super) fn promotion_deadline(&self, leader: &LeaderState) -> Option<Time> {
        leader.promotions.values().map(|promotion| promotion.deadline(self.options.election_timeout_ms)).min()
    }
}

#[cfg(test)]
#[path = "promotion_test.rs"]
mod tests;

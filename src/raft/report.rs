//! Describes the state of a Raft server for operators: how far each follower lags, and why a server does not
//! vote or campaign.
//!
//! When a cluster is slow or cannot elect a leader, the term and the log indexes rarely show the cause. The
//! read-only methods here give the node's status tables and log lines the missing details.
//! [`Raft::replication`] returns, on the leader, the lag of each follower and how that follower is catching
//! up. [`Raft::vote_obstacle`] and [`Raft::campaign_obstacle`] name the rule that currently blocks a vote or
//! a campaign. No decision of the Raft algorithm depends on these results.

use super::message::RequestVote;
use super::progress::ReplicationMode;
use super::types::{Index, RaftRole, ServerId, Term};
use super::{Raft, StateData};

/// Largest number of entries whose sizes are added up to compute a follower's lag. The limit bounds the cost,
/// because the Raft thread computes the lag ten times a second. With the default settings the log has fewer
/// entries.
const LAG_ENTRIES_MAX: u64 = 65_536;
/// Time without contact after which a follower does not count as receiving the log, in milliseconds.
const RECEIVING_SILENCE_MS_MAX: u64 = 30_000;

/// How a follower that is far behind is getting the missing entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CatchUp {
    /// A snapshot is being sent or installed.
    Snapshot,
    /// Old log entries are being read from the disk of the leader.
    ReadBack,
}

/// State of the replication to one other server, as the leader sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Replication {
    /// Id of the other server.
    pub id: ServerId,
    /// Highest index up to which the server is known to store the leader's log; 0 if nothing is known.
    pub match_index: Index,
    /// Size of the entries that the server lacks, in bytes. `None` if the leader's log no longer has all of
    /// these entries, or if there are more than [`LAG_ENTRIES_MAX`].
    pub lag_size: Option<u64>,
    /// Whether the server's replies look like those of C dqlite; `None` until the server has acknowledged an
    /// entry.
    pub is_c: Option<bool>,
    /// How the server is catching up, if it is far behind.
    pub transfer: Option<CatchUp>,
}

impl Raft {
    /// Returns the id of this server.
    pub fn id(&self) -> ServerId {
        self.options.id
    }

    /// Returns the address with which this server was started.
    pub fn address(&self) -> &str {
        &self.options.address
    }

    /// Returns the configured election timeout in milliseconds.
    pub fn election_timeout_ms(&self) -> u64 {
        self.options.election_timeout_ms
    }

    /// Returns the size in bytes of the entries after `after` and up to `last`, as far as the log has them.
    pub fn log_size(&self, after: Index, last: Index) -> u64 {
        self.log.size_between(after.max(Index(self.log.first_index().0 - 1)), last.min(self.log.last_index()))
    }

    /// Returns the size in bytes of the leader's snapshot that this server is installing, if any.
    pub fn installation_size(&self) -> Option<u64> {
        self.installation.as_ref().map(|installation| installation.size_bytes)
    }

    /// Returns the index up to which the follower `id` has the log, if this leader is in contact with that
    /// follower and sends it entries.
    pub fn receives_log_after(&self, id: ServerId) -> Option<Index> {
        let StateData::Leader(leader) = &self.state else { return None };
        let progress = leader.progress.get(&id)?;
        let gets_log = self.configurations.current().get(id)?.role != RaftRole::Spare
            || leader.promotions.contains_key(&id);
        let is_silent = self.now.0 > progress.last_contact.0 + RECEIVING_SILENCE_MS_MAX;
        if !gets_log || is_silent || !progress.is_connected {
            return None;
        }
        match progress.mode {
            ReplicationMode::Pipeline => Some(progress.match_index),
            ReplicationMode::Probe { .. } => progress.prev_in(&self.log).map(|(index, _)| index),
            ReplicationMode::Snapshot { .. } => None,
        }
    }

    /// Returns the state of the replication to every other server. Empty unless this server is the leader.
    pub fn replication(&self) -> Vec<Replication> {
        let StateData::Leader(leader) = &self.state else { return Vec::new() };
        let replication = leader.progress.iter().map(|(id, progress)| {
            let transfer = match progress.mode {
                ReplicationMode::Snapshot { .. } => Some(CatchUp::Snapshot),
                _ if self.reading.contains_key(id) => Some(CatchUp::ReadBack),
                ReplicationMode::Probe { .. } | ReplicationMode::Pipeline => None,
            };
            let match_index = progress.match_index;
            let last = self.log.last_index();
            let is_counted =
                match_index.next() >= self.log.first_index() && last.0 <= match_index.0 + LAG_ENTRIES_MAX;
            let lag_size = is_counted.then(|| self.log.size_between(match_index, last));
            let is_c = (match_index > Index(0)).then_some(progress.lacks_stamps);
            Replication { id: *id, match_index, lag_size, is_c, transfer }
        });
        replication.collect()
    }
}

/// Reason why a server refuses its vote to a candidate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VoteObstacle {
    /// The server still follows a leader, or is the leader itself.
    HasLeader,
    /// The server knows no leader, but a leader may still hold a lease: the server has heard from a leader
    /// very recently, or has just started.
    MayHaveLeader,
    /// The server is in this term, which is later than the candidate's term.
    NewerTerm(Term),
    /// The server's log is more up-to-date than the candidate's, so the candidate may lack committed entries.
    NewerLog,
    /// The server has already voted for this other candidate in the same term.
    HasVoted(ServerId),
    /// The server may have forgotten earlier votes, because its data directory is new or was replaced.
    Amnesia,
    /// The server is installing a snapshot.
    Installing,
}

/// Reason why a server does not campaign.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CampaignObstacle {
    /// The server is not a voter.
    NoVoter,
    /// The server may have forgotten votes or entries, because its data directory is new or was replaced.
    Amnesia,
    /// The disk of the server has failed.
    DiskFailed,
    /// The server is installing a snapshot.
    Installing,
    /// Some entries of the server's log are not durable yet.
    Writing,
}

impl Raft {
    /// Returns why this server would refuse `request` now, or `None` if it would grant the vote.
    pub fn vote_obstacle(&self, request: &RequestVote) -> Option<VoteObstacle> {
        if !request.disrupt_leader && self.protects_leader() {
            let has_leader = self.role().1.is_some();
            return Some(if has_leader { VoteObstacle::HasLeader } else { VoteObstacle::MayHaveLeader });
        }
        if request.term < self.term {
            return Some(VoteObstacle::NewerTerm(self.term));
        }
        if !self.log_is_up_to_date(request) {
            return Some(VoteObstacle::NewerLog);
        }
        let other = self.voted_for.filter(|voted_for| *voted_for != request.candidate);
        if other.is_some() && request.term == self.term && !request.pre_vote {
            return other.map(VoteObstacle::HasVoted);
        }
        if !self.may_vote(request) {
            return Some(VoteObstacle::Amnesia);
        }
        self.installation.is_some().then_some(VoteObstacle::Installing)
    }

    /// Returns why this server does not campaign, or `None` if it will campaign when its election timer
    /// fires.
    pub fn campaign_obstacle(&self) -> Option<CampaignObstacle> {
        if self.persistence.has_failed() {
            Some(CampaignObstacle::DiskFailed)
        } else if self.amnesia.is_some() && !self.has_required_position() {
            Some(CampaignObstacle::Amnesia)
        } else if self.election_deadline().is_none() {
            Some(CampaignObstacle::NoVoter)
        } else if self.installation.is_some() {
            Some(CampaignObstacle::Installing)
        } else if self.persistence.persisted_index() < self.log.last_index() {
            Some(CampaignObstacle::Writing)
        } else {
            None
        }
    }
}

#[cfg(test)]
#[path = "report_test.rs"]
mod tests;

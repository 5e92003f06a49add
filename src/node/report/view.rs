//! Defines the copy of a node's Raft state that other threads can read.
//!
//! The Raft state belongs to one thread and has no locks, so other threads cannot look at it, and asking that
//! thread could mean waiting. The Raft thread therefore publishes a copy, the [`RaftView`], from time to
//! time. Other threads use the view to answer readiness checks and queries about the node's status. A view
//! may be up to half a second old.
//!
//! A *spare*, a member that neither votes nor replicates the log, gets no Raft messages, so its view says
//! little. A spare polls the other servers instead, and stores the result as a [`PolledCluster`].

use super::elections::Elections;
use super::progress::LoadProgress;
use crate::raft::{
    CampaignObstacle, Configuration, ConfiguredServer, FollowerLag, Index, PeerIdentity, Replication,
    RollCallObstacle, ServerId, ServerState, Term, Time,
};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Copy of the Raft thread's state at one moment.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RaftView {
    /// Id of this server.
    pub own: ServerId,
    /// Whether this server is a follower, a candidate or the leader.
    pub state: ServerState,
    /// Current term.
    pub term: Term,
    /// Leader, if this server knows one.
    pub leader: Option<ServerId>,
    /// Current configuration.
    pub configuration: Arc<Configuration>,
    /// Index of the newest entry in the log.
    pub last_index: Index,
    /// Highest index that is durable on this server.
    pub stored_index: Index,
    /// Highest index known to be committed.
    pub commit_index: Index,
    /// Highest commit index that the leader has sent. This server's log may not have that entry yet.
    pub leader_commit: Index,
    /// Highest index that is applied to the databases.
    pub applied_index: Index,
    /// Whether this server has committed entries that it can apply without hearing from a leader. Databases
    /// that a start has preloaded are ahead of both indexes, so their server has nothing to apply.
    pub is_applying: bool,
    /// Last index of the newest snapshot.
    pub snapshot_index: Index,
    /// Whether this server is transferring its leadership.
    pub is_transferring: bool,
    /// Progress of the replication to each other server. Empty unless this server is the leader.
    pub replication: Vec<Replication>,
    /// For each lagging server, the time at which this leader applied the oldest entry that the server lacks.
    pub behind_since: BTreeMap<ServerId, Time>,
    /// The address that a server states as its own, for each server whose address in the configuration is
    /// different.
    pub moved: BTreeMap<ServerId, String>,
    /// Time at which the last message from each server arrived.
    pub heard: BTreeMap<ServerId, Time>,
    /// Time since which no leader has been known. Meaningless while there is a leader.
    pub leaderless_since: Time,
    /// The latest pause of the whole process: the time at which the Raft thread resumed, and the length of
    /// the pause in milliseconds.
    pub paused: Option<(Time, u64)>,
    /// Reason why this server is not yet a fully usable member, for example because it is still catching up.
    pub lag: Option<FollowerLag>,
    /// Progress of this server's loading, as far as the Raft thread measures it.
    pub loading: Option<LoadProgress>,
    /// Progress of each follower that is catching up. Empty unless this server is the leader.
    pub transfers: BTreeMap<ServerId, LoadProgress>,
    /// Reason why this server does not campaign.
    pub campaign_obstacle: Option<CampaignObstacle>,
    /// Reason why the roll call of this server has no result.
    pub roll_call_obstacle: Option<RollCallObstacle>,
    /// A voter whose vote does not count, because it may have entries that this server's recovery lacks.
    pub uncounted_voter: Option<ServerId>,
    /// Time of this server's next campaign, while there is no leader.
    pub next_campaign: Option<Time>,
    /// Election timeout in milliseconds.
    pub election_timeout_ms: u64,
    /// The latest vote requests and replies.
    pub elections: Elections,
    /// For each server to which this server has no connection, the reason. Updated only while there is no
    /// leader.
    pub unreachable: BTreeMap<ServerId, String>,
    /// Whether writes are refused for lack of disk space.
    pub is_disk_full: bool,
    /// Explanation for the operator, while this server serves nobody because a recovery has left it out.
    pub left_out: Option<String>,
}

/// The leader and the servers of the cluster, as a spare has found them by polling.
#[derive(Debug, Clone)]
pub struct PolledCluster {
    /// The leader, or `None` if the latest poll has found none.
    pub leader: Option<PeerIdentity>,
    /// Servers of the cluster, as listed by the last leader that was found.
    pub servers: Vec<ConfiguredServer>,
    /// Time at which that list was received.
    pub at: Time,
}

impl RaftView {
    /// Whether this server has amnesia: it does not vote, because its data directory is new, damaged or
    /// replaced.
    pub fn has_amnesia(&self) -> bool {
        match self.leader {
            Some(_) => self.lag == Some(FollowerLag::Amnesia),
            None => self.campaign_obstacle == Some(CampaignObstacle::Amnesia),
        }
    }

    /// Whether this server is the leader, or has received a message from its leader within the last
    /// `silence_ms`. Checking `leader` alone is not enough, because a stand-by never campaigns, and so keeps
    /// a leader that is long gone.
    pub fn hears_leader(&self, now: Time, silence_ms: u64) -> bool {
        let heard = |leader| self.heard.get(&leader).map_or(0, |heard| heard.0);
        self.leader
            .is_some_and(|leader| leader == self.own || now.0.saturating_sub(heard(leader)) <= silence_ms)
    }
}

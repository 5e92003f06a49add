//! Decides whether the replies to a [roll call](super::roll_call) prove which log is the most complete
//! one.
//!
//! Raft compares two logs by their last entries, and trusts the newest configuration in a log. Both rules
//! rely on disks that forget nothing. After a majority has lost the ends of its logs, they can elect a second
//! leader, or discard commits that a server still has. So the cluster waits whenever the replies leave a
//! doubt:
//!
//! * **Every voter and stand-by must reply** ([`RollCallObstacle::Silent`]). The silent server could have the
//!   only copy of a commit. If the caller's configuration may be uncommitted, this applies to the previous
//!   configuration too: a later leader may have overwritten the demotion of a voter, who then stayed a voter.
//!   A spare is polled as well, but need not reply, because machines that are gone remain listed as spares.
//!   Nor need a stand-by reply to a caller that has led the latest term without any loss, because such a
//!   caller has every commit.
//! * **A voter must have the log that ends latest** ([`RollCallObstacle::NonVoterAhead`]). A stand-by cannot
//!   be elected, so its log needs an operator.
//! * **No server may know a configuration that the caller's log lacks**
//!   ([`RollCallObstacle::LaterConfiguration`]). For example, the votes have passed from S2 and S3 to S4 and
//!   S5, and then S1, S2 and S3 lose the entries with those changes. S4 and S5 are a quorum of the real
//!   voters and elect a leader. If S1, S2 and S3 also elected a leader, both leaders would commit writes.
//! * **The most complete log must have every recorded commit** ([`RollCallObstacle::CommitMissing`]). For
//!   example, the file `committed` of S2 named entry 100 when S2 found that its log ends at 97. If the best
//!   log ends at 99, an acknowledged write is gone, and only an operator may accept that. Hosts of the C API
//!   are exempt ([`RaftOptions::gives_up_commits`](super::RaftOptions)), because they restore all members
//!   from backups and expect the cluster to continue.
//! * **Logs must not differ if a later term has left no entries** ([`RollCallObstacle::LogsDiffer`]). For
//!   example, S1 has entries of term 2 up to index 90, and S2 has other entries of term 3 up to index 60.
//!   S1 was elected in term 4 and committed its entries with entry 91, which all servers have lost. The log
//!   of S2 now looks newer, but the commits are in the log of S1 (compare dissertation figure 3.7).
//!
//! The caller need not have the most complete log itself, which helps if the voter with that log cannot reach
//! all servers. But a caller that is behind must be sure that it has polled the right servers. So its own
//! configuration must be committed, which puts that configuration into the most complete log too, and no
//! reply may show a later configuration. Otherwise the caller leaves both the decision and the report of an
//! obstacle to the voter with the most complete log.
//!
//! A roll call also has no effect while the voters without amnesia are a quorum, or while only one voter has
//! amnesia. So a single server that has lost data never gets to vote through a roll call. The exception is
//! one of two voters whose amnesia is a mere precaution, for example after a move to a new disk. The other
//! voter has every commit, and cannot be elected without that vote.

use super::message::{Nonce, RollCallReply};
use super::planted::RaftDefect;
use super::types::{Index, RaftRole, ServerId, Term};
use super::{Configuration, Raft};
use std::collections::{BTreeMap, BTreeSet};

/// Everything that one server has stated in its reply to a roll call.
#[derive(Debug, Clone)]
pub struct PolledServer {
    pub term: Term,
    /// Term and index of the last entry in the server's log.
    pub end: (Term, Index),
    pub reply: RollCallReply,
}

/// Reason why a cluster that needs a roll call keeps waiting. Each variant names one server that gives the
/// reason.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RollCallObstacle {
    /// This voter or stand-by has not replied.
    Silent(ServerId),
    /// This server has the most complete log, but cannot be elected, because it is not a voter.
    NonVoterAhead(ServerId),
    /// This server knows of a configuration that the most complete log lacks.
    LaterConfiguration(ServerId),
    /// This server has lost the committed entry with this index, and the most complete log lacks it too.
    CommitMissing(ServerId, Index),
    /// This server has other entries than the caller, and either log could be the one with the commits.
    LogsDiffer(ServerId),
}

/// Result of one round of a roll call.
pub enum RollCallOutcome {
    /// The cluster needs no roll call, or a voter with a more complete log must hold it.
    NothingToDo,
    Blocked(RollCallObstacle),
    /// A voter has every committed entry that has survived.
    Proven {
        /// Highest term of all replies.
        term: Term,
        /// Term and index at which the log of that voter ends.
        end: (Term, Index),
        /// Receivers of the verdict, each with the nonce of its amnesia.
        voters_with_amnesia: Vec<(ServerId, Nonce)>,
        /// Whether one of them may have lost commits that were too recent to be recorded.
        has_losses: bool,
    },
}

/// Replies of one round by sender, including the caller's own state.
type Replies = BTreeMap<ServerId, PolledServer>;

impl Raft {
    /// Returns the current configuration, followed by the previous one unless the current one `is_committed`.
    pub(super) fn possible_configurations(&self, is_committed: bool) -> Vec<&Configuration> {
        let mut configurations = vec![self.configurations.current()];
        let previous = self.configurations.previous();
        if !is_committed && !previous.servers.is_empty() && !self.has(RaftDefect::RollCallSkipsFormerVoters) {
            configurations.push(previous);
        }
        configurations
    }

    /// Applies the rules of this module to the replies of one round.
    pub(super) fn judge_round(&self, replies: &Replies) -> RollCallOutcome {
        let is_committed =
            replies.values().any(|server| self.is_proof_of_commit(&server.reply.configuration));
        let configurations = self.possible_configurations(is_committed);
        let amnesia_of = |id: ServerId| replies.get(&id).and_then(|server| server.reply.amnesia);
        let lacks_quorum = |configuration: &Configuration| {
            let intact = configuration.voters().filter(|voter| amnesia_of(voter.id).is_none());
            intact.count() < configuration.quorum()
        };
        let voters: BTreeSet<ServerId> =
            configurations.iter().flat_map(|configuration| configuration.voters()).map(|it| it.id).collect();
        let voters_with_amnesia: Vec<_> =
            voters.iter().filter_map(|id| Some((*id, amnesia_of(*id)?))).collect();
        let has_losses = voters_with_amnesia.iter().any(|(id, _)| !replies[id].reply.is_precaution);
        let amnesia_count_min = if has_losses || voters.len() < 2 { 2 } else { 1 };
        // The intact voters may be stuck with a configuration that the caller lacks. The caller then names
        // that obstacle, even if its own configuration has an intact quorum.
        let reported = replies.values().map(|server| &server.reply.configuration);
        let unknown = reported.filter(|other| !self.log_covers(other)).map(|other| &other.configuration);
        let is_stuck = configurations.iter().copied().chain(unknown).any(lacks_quorum);
        if voters_with_amnesia.len() < amnesia_count_min || !is_stuck {
            return RollCallOutcome::NothingToDo;
        }
        let own_end = (self.log.last_term(), self.log.last_index());
        let electable = replies.values().filter(|server| server.reply.is_electable);
        let mut end = electable.map(|server| server.end).fold(own_end, Ord::max);
        if self.has(RaftDefect::RollCallIgnoresLongerLog) {
            end = own_end;
        }
        let term = replies.values().map(|server| server.term).fold(self.term, Term::max);
        let obstacle = self.find_obstacle(replies, &configurations, term, end);
        // A caller that is behind knows of the most complete log only where it ends.
        let is_certain =
            matches!(obstacle, Some(RollCallObstacle::CommitMissing(_, index)) if index >= end.1);
        if end > own_end && (obstacle.is_some() || !is_committed) && !is_certain {
            return RollCallOutcome::NothingToDo;
        }
        match obstacle {
            Some(obstacle) => RollCallOutcome::Blocked(obstacle),
            None => RollCallOutcome::Proven { term, end, voters_with_amnesia, has_losses },
        }
    }

    /// Returns a reason against electing a voter whose log ends at `end`.
    fn find_obstacle(
        &self,
        replies: &Replies,
        configurations: &[&Configuration],
        highest_term: Term,
        end: (Term, Index),
    ) -> Option<RollCallObstacle> {
        let needs_standbys =
            !self.has_led_without_loss(highest_term) && !self.has(RaftDefect::RollCallSkipsStandbys);
        for server in configurations.iter().flat_map(|configuration| &configuration.servers) {
            let must_reply = match server.role {
                RaftRole::Voter => true,
                RaftRole::Standby => needs_standbys,
                RaftRole::Spare => false,
            };
            if must_reply && !replies.contains_key(&server.id) {
                return Some(RollCallObstacle::Silent(server.id));
            }
        }
        let find = |is_obstacle: &dyn Fn(&PolledServer) -> bool| {
            replies.iter().find(|(_, server)| is_obstacle(server)).map(|(id, _)| *id)
        };
        if let Some(id) = find(&|server| server.end > end && !self.has(RaftDefect::RollCallIgnoresLongerLog))
        {
            return Some(RollCallObstacle::NonVoterAhead(id));
        }
        if let Some(id) = find(&|server| self.knows_later_configuration(server, replies)) {
            return Some(RollCallObstacle::LaterConfiguration(id));
        }
        for (id, server) in replies {
            if let Some(lost) = server.reply.lost_commit.filter(|lost| !self.may_continue_with(end, *lost)) {
                return Some(RollCallObstacle::CommitMissing(*id, lost.0));
            }
        }
        let (last_term, _) = end;
        if highest_term > last_term && !self.has(RaftDefect::RollCallIgnoresForks) {
            return find(&|server| !self.is_part_of(server.end, last_term)).map(RollCallObstacle::LogsDiffer);
        }
        None
    }

    /// Whether the most complete log, which ends at `end`, is known to contain the commit at `index` and
    /// `term`, or need not contain it.
    fn may_continue_with(&self, end: (Term, Index), (index, term): (Index, Term)) -> bool {
        let has_term =
            self.is_part_of((term, index), end.0) || self.has(RaftDefect::RollCallIgnoresTermOfLostCommit);
        index <= end.1 && has_term || self.gives_up_commits()
    }

    /// Whether a roll call may continue without a commit that a server has recorded.
    pub(super) fn gives_up_commits(&self) -> bool {
        self.options.gives_up_commits || self.has(RaftDefect::RollCallIgnoresLostCommits)
    }

    /// Whether `server` has evidence of a configuration that the log of this server lacks. The evidence is
    /// either that configuration itself, or a leader of a later term that has not replied. All known
    /// voters have replied, so such a leader has got its vote from a lost configuration.
    fn knows_later_configuration(&self, server: &PolledServer, replies: &Replies) -> bool {
        let follows_stranger = server.term > self.log.last_term()
            && server.reply.leader.is_some_and(|id| !replies.contains_key(&id));
        (follows_stranger || !self.log_covers(&server.reply.configuration))
            && !self.has(RaftDefect::RollCallIgnoresLaterConfiguration)
    }

    /// Whether a log that ends at `(term, index)` is known to hold no commit that the most complete log
    /// lacks. The most complete log ends with an entry of `last_term`.
    ///
    /// Logs that end in the same term are prefixes of one leader's log. A snapshot holds only committed
    /// entries, so a different entry at one of its indexes was never committed.
    fn is_part_of(&self, (term, index): (Term, Index), last_term: Term) -> bool {
        let is_in_own_log = index <= self.log.snapshot_index() || self.log.term_at(index) == Some(term);
        term == last_term || is_in_own_log && self.log.last_term() == last_term
    }
}

//! Explains in plain sentences why a node has no leader.
//!
//! "No leader" has many possible causes, such as stopped servers, a network that is cut in one direction, a
//! full disk or a paused process. Finding the cause in the logs of several machines is slow. So each node
//! describes what it sees itself, in five parts:
//!
//! 1. which leader it knows, or since when it has known none;
//! 2. which servers it has asked for votes, or why it has asked none;
//! 3. how each of these servers replied, and which other candidate's request for a vote it has refused;
//! 4. when it last heard from each server;
//! 5. what it is waiting for.
//!
//! The text is computed from a copy of the node's Raft state ([`RaftView`]). It appears in the table
//! `dqlite_status`, and is logged once the node has had no leader for 10 s.

use super::RaftView;
use super::elections::{Campaign, VoteReply};
use crate::config::SERVERS_NAMED_MAX;
use crate::raft::{
    CampaignObstacle, ConfiguredServer, RaftRole, RollCallObstacle, ServerId, ServerState, Time, VoteObstacle,
};

/// Time after a server's last message for which the network from that server counts as working, in
/// milliseconds.
const HEARD_LATELY_MS: u64 = 5000;

/// The inputs from which a node's state is explained.
pub struct Facts<'a> {
    /// Published state of the Raft thread.
    pub view: &'a RaftView,
    /// Reason why the node has halted, if it has.
    pub fault: Option<String>,
    /// Current time.
    pub now: Time,
}

/// The five parts of an explanation. While there is a leader, only `belief` is set.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LeaderExplanation {
    /// Says which server is believed to lead, or since when there has been no leader.
    pub belief: String,
    /// Says which servers this server has asked for votes, or why it has asked none.
    pub asked: Option<String>,
    /// Describes the replies of these servers, and the latest vote that this server has refused.
    pub answers: Option<String>,
    /// Says when the last message from each server arrived.
    pub heard: Option<String>,
    /// Says what must happen for this server to get a leader.
    pub waits_for: Option<String>,
}

const SPARE: &str = "This node is a spare, which leaders do not contact.";

impl LeaderExplanation {
    /// Returns the explanation for a spare, which takes no part in elections.
    pub fn of_spare() -> LeaderExplanation {
        LeaderExplanation { belief: SPARE.into(), ..LeaderExplanation::default() }
    }

    /// Returns the whole explanation as one text.
    pub fn text(&self) -> String {
        let parts = [&self.asked, &self.answers, &self.heard, &self.waits_for];
        let rest = parts.into_iter().flatten().map(String::as_str);
        [self.belief.as_str()].into_iter().chain(rest).collect::<Vec<_>>().join(" ")
    }
}

impl Facts<'_> {
    /// Explains the state of the node.
    pub fn explain(&self) -> LeaderExplanation {
        let (belief, has_leader) = self.belief();
        if has_leader {
            return LeaderExplanation { belief, ..LeaderExplanation::default() };
        }
        let moved = self.view.moved.get(&self.view.own).map(|address| {
            format!(" This node runs with the address {address}, which the cluster does not know.")
        });
        LeaderExplanation {
            belief: belief + &moved.unwrap_or_default(),
            asked: Some(self.asked()),
            answers: self.answers(),
            heard: self.heard(),
            waits_for: Some(self.waits_for()),
        }
    }

    fn seconds_since(&self, time: Time) -> String {
        let ms = self.now.0.saturating_sub(time.0);
        format!("{}.{} s", ms / 1000, ms % 1000 / 100)
    }

    fn servers(&self) -> &[ConfiguredServer] {
        &self.view.configuration.servers
    }

    fn own_role(&self) -> Option<RaftRole> {
        self.view.configuration.get(self.view.own).map(|server| server.role)
    }

    /// Returns the id and the address of a server as text.
    fn name(&self, id: ServerId) -> String {
        let address = self.view.configuration.get(id).map(|server| format!(" at {}", server.address));
        format!("node {id}{}", address.unwrap_or_default())
    }

    /// Names the servers for which `is_named` is true, but at most [`SERVERS_NAMED_MAX`], so that the list
    /// fits into a log line.
    fn list(&self, is_named: impl Fn(&ConfiguredServer) -> bool) -> String {
        let all: Vec<_> = self.servers().iter().filter(|server| is_named(server)).collect();
        let named: Vec<_> = all.iter().take(SERVERS_NAMED_MAX).map(|server| self.name(server.id)).collect();
        format!("{}{}", named.join(", "), if all.len() > named.len() { ", ..." } else { "" })
    }

    /// Returns the first part of the explanation, and whether that part is all there is to say. That is so if
    /// this server has a leader, is a spare, or was left out of a recovery.
    fn belief(&self) -> (String, bool) {
        let view = self.view;
        let term = self.view.term;
        if let Some(fault) = &self.fault {
            return (format!("This node has stopped working: {fault}."), false);
        }
        if let Some(explanation) = &view.left_out {
            return (format!("There is no leader, because {explanation}."), true);
        }
        match (view.state, view.leader) {
            (ServerState::Leader, _) if view.is_transferring => {
                return (format!("This node leads in term {term} and hands the leadership over."), true);
            }
            (ServerState::Leader, _) => return (format!("This node leads in term {term}."), true),
            // A leader that has restarted with lost data is not silent, because it takes part in roll calls.
            (_, Some(leader)) if view.roll_call_obstacle.is_some() => {
                return (format!("{} led in term {term}.", sentence(self.name(leader))), false);
            }
            (_, Some(leader)) if !self.is_silent(leader) => {
                return (format!("{} leads in term {term}.", sentence(self.name(leader))), true);
            }
            _ => {}
        }
        if self.servers().is_empty() {
            return ("This node is in no cluster: no leader has contacted it yet.".into(), false);
        }
        if self.own_role() == Some(RaftRole::Spare) {
            return (SPARE.into(), true);
        }
        if self.own_role().is_none() {
            let text = "It was removed, was not added yet, or runs with another id";
            return (
                format!("The cluster of this node does not have it: {}. {text}.", self.list(|_| true)),
                false,
            );
        }
        if let Some(leader) = view.leader {
            // A stand-by has no election timer, so it keeps a silent leader until another leader contacts it.
            let name = sentence(self.name(leader));
            let heard = view.heard.get(&leader);
            let silence = heard.map(|heard| format!(" for {}", self.seconds_since(*heard)));
            let silence = silence.unwrap_or_default();
            return (format!("{name} led in term {term}, but has sent nothing{silence}."), false);
        }
        let since = self.seconds_since(view.leaderless_since);
        // A pause of this process is the likely cause even if the leadership was lost somewhat later, because
        // a leader first waits for replies before it steps down.
        let is_cause = |until: Time| until.0 + 3 * view.election_timeout_ms >= view.leaderless_since.0;
        let pause = view.paused.filter(|(until, _)| is_cause(*until));
        let pause = pause.map(|(until, ms)| {
            let ago = self.seconds_since(until);
            format!(
                " This process did not run for {} s until {ago} ago: it was stopped, or the machine slept.",
                ms / 1000
            )
        });
        (format!("There has been no leader for {since}, in term {term}.{}", pause.unwrap_or_default()), false)
    }

    /// Whether `leader` has sent nothing for so long that it cannot still be leading.
    fn is_silent(&self, leader: ServerId) -> bool {
        let limit_ms = self.view.election_timeout_ms.max(HEARD_LATELY_MS);
        self.view.heard.get(&leader).is_none_or(|heard| self.now.0 >= heard.0 + limit_ms)
    }

    fn asked(&self) -> String {
        let reason = match self.view.campaign_obstacle {
            _ if self.fault.is_some() => "it has stopped working",
            Some(CampaignObstacle::NoVoter) => {
                let voters = self.list(|server| server.role == RaftRole::Voter);
                return format!("It asked nobody for votes, because it is no voter. Voters: {voters}.");
            }
            Some(CampaignObstacle::Amnesia) => {
                "its directory is new, damaged or replaced: first a leader must bring it up to date"
            }
            Some(CampaignObstacle::DiskFailed) => "its disk has failed",
            Some(CampaignObstacle::Installing) => "it is installing a snapshot",
            Some(CampaignObstacle::Writing) => "its log is not on the disk yet",
            None => return self.asked_servers(),
        };
        format!("It asked nobody for votes, because {reason}.")
    }

    fn asked_servers(&self) -> String {
        let Some(campaign) = &self.view.elections.campaign else {
            return "It asked nobody for votes yet.".into();
        };
        let asked = self.list(|server| campaign.asked.contains_key(&server.id));
        format!("It asked for votes {} ago: {asked}.", self.seconds_since(campaign.at))
    }

    fn answers(&self) -> Option<String> {
        let elections = &self.view.elections;
        let mut texts = Vec::new();
        if let (Some(campaign), None) = (&elections.campaign, self.view.campaign_obstacle) {
            let asked = campaign.asked.iter().take(SERVERS_NAMED_MAX);
            texts.extend(asked.map(|(id, answer)| self.answer(campaign, *id, *answer)));
        }
        if let Some(refused) = elections.refused.as_ref().filter(|it| it.at >= self.view.leaderless_since) {
            let why = refused.why.map(own_reason).unwrap_or_else(|| "the reason has passed".into());
            let ago = self.seconds_since(refused.at);
            texts.push(format!("It refused its own vote to node {} {ago} ago: {why}.", refused.candidate));
        }
        (!texts.is_empty()).then(|| texts.join(" "))
    }

    fn answer(&self, campaign: &Campaign, id: ServerId, answer: Option<VoteReply>) -> String {
        let name = format!("Node {id}");
        let heard = self.view.heard.get(&id);
        let is_heard = heard.is_some_and(|Time(ms)| self.now.0.saturating_sub(*ms) < HEARD_LATELY_MS);
        // Prefer the reason why this node refuses the server. A refused server also closes its connections,
        // but "unreachable" would be less informative.
        let problem = self.view.elections.problems.get(&id).or_else(|| self.view.unreachable.get(&id));
        match (answer, problem) {
            (Some(VoteReply { is_granted: true, .. }), _) => format!("{name} agreed."),
            (Some(VoteReply { term, .. }), _) if term > campaign.term => {
                format!("{name} refused: it knows of the newer term {term}.")
            }
            (Some(_), _) => format!(
                "{name} refused: its log is newer, it has voted for another node, or it still has a \
                 leader, which may have removed this one. Its own status says which."
            ),
            (None, _) if self.view.moved.contains_key(&id) => format!(
                "{name} did not answer: it runs with the address {}, which the cluster does not know.",
                self.view.moved[&id]
            ),
            (None, Some(problem)) => format!("{name} did not answer: {problem}."),
            (None, None) if is_heard => format!(
                "{name} did not answer, although its messages arrive: the network may be cut in one \
                 direction."
            ),
            (None, None) => {
                format!("{name} did not answer: its process may be paused, or the network loses messages.")
            }
        }
    }

    fn heard(&self) -> Option<String> {
        let others =
            self.servers().iter().filter(|server| server.id != self.view.own).take(SERVERS_NAMED_MAX);
        let times = others.map(|server| match self.view.heard.get(&server.id) {
            Some(time) => format!("node {} {} ago", server.id, self.seconds_since(*time)),
            None => format!("node {} never", server.id),
        });
        let times = times.collect::<Vec<_>>().join(", ");
        (!times.is_empty()).then(|| format!("Last messages: {times}."))
    }

    fn waits_for(&self) -> String {
        if self.fault.is_some() {
            return "It waits for a restart.".into();
        }
        if self.view.is_disk_full {
            return "It waits for space on its disk.".into();
        }
        if let Some(obstacle) = self.view.roll_call_obstacle {
            return self.roll_call_advice(obstacle);
        }
        if let Some(id) = self.view.uncounted_voter {
            return format!(
                "It does not count the vote of {}, which may have writes that this node's forced recovery \
                 lacks. Start all voters. If there is no leader a minute later, stop all nodes and run \
                 `dqlite recover` with the directories of all nodes.",
                self.name(id)
            );
        }
        let campaign = self.view.elections.campaign.as_ref();
        match (self.own_role(), self.view.next_campaign) {
            (None, _) => "It waits for a leader that adds it.".into(),
            (Some(RaftRole::Voter), Some(next)) => {
                let granted = campaign.map_or(0, |campaign| {
                    campaign.asked.values().flatten().filter(|answer| answer.is_granted).count()
                });
                let configuration = &self.view.configuration;
                let needed = configuration.quorum();
                let voters = configuration.voters().count();
                let wait_ms = next.0.saturating_sub(self.now.0);
                format!(
                    "It needs {needed} of {voters} votes, has {} with its own, and asks again in {}.{} s.",
                    granted + 1,
                    wait_ms / 1000,
                    wait_ms % 1000 / 100
                )
            }
            _ => "It waits for a leader.".into(),
        }
    }

    /// Explains why the voters that have lost data elect no leader, and what the operator can do.
    fn roll_call_advice(&self, obstacle: RollCallObstacle) -> String {
        let (reason, condition) = match obstacle {
            RollCallObstacle::Silent(id) => (
                format!("{} may have the newest entries and does not answer", self.name(id)),
                "Start that node. If it is gone, has a new directory, or runs C dqlite",
            ),
            RollCallObstacle::NonVoterAhead(id) => {
                (format!("{} has the newest entries but is no voter", self.name(id)), "To keep those entries")
            }
            RollCallObstacle::LaterConfiguration(id) => (
                format!("{} knows of a change of the members that the logs have lost", self.name(id)),
                "Start all nodes, because the real voters may have a leader. If none appears",
            ),
            // `dqlite status` recognises this reason by the words "which no log has any more".
            RollCallObstacle::CommitMissing(id, index) => (
                format!("{} has lost the committed entry {index}, which no log has any more", self.name(id)),
                "To continue without the lost writes",
            ),
            RollCallObstacle::LogsDiffer(id) => (
                format!("{} has other entries than this node, which may be committed", self.name(id)),
                "To continue with one of the logs",
            ),
        };
        format!(
            "Too many voters may have lost data, and they elect no leader, because {reason}. {condition}, \
             stop all nodes and run `dqlite recover` with the directories of all nodes."
        )
    }
}

/// Capitalises the word "node" at the beginning of a sentence.
fn sentence(text: String) -> String {
    text.replacen("node", "Node", 1)
}

/// Describes why this server has refused a vote.
fn own_reason(obstacle: VoteObstacle) -> String {
    match obstacle {
        VoteObstacle::HasLeader => "it still had a leader".into(),
        VoteObstacle::MayHaveLeader => "a leader may still have been active".into(),
        VoteObstacle::NewerTerm(term) => format!("it knows of the newer term {term}"),
        VoteObstacle::NewerLog => "its own log is newer".into(),
        VoteObstacle::HasVoted(other) => format!("it has voted for node {other} in that term"),
        VoteObstacle::Amnesia => {
            "it may have forgotten votes, because its directory is new, damaged or replaced".into()
        }
        VoteObstacle::Installing => "it was installing a snapshot".into(),
    }
}

#[cfg(test)]
#[path = "explanation_test.rs"]
mod tests;

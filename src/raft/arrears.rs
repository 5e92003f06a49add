//! Reasons why the cluster cannot count on a follower yet, for the readiness of a node. Part of the core,
//! which does not use them.

use super::message::AppendEntries;
use super::types::{Index, Time};
use super::{Raft, StateData};

/// Time for which a follower that had all committed entries may be behind, in milliseconds. While clients
/// write, the slowest follower often is.
const BEHIND_MS_MAX: u64 = 2000;

/// Reason why a follower could not take the place of another voter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Arrears {
    /// The leader lacks entries that this server has applied; see [`lost_commits`](super::lost_commits).
    Diverged,
    /// The server lacks committed entries.
    Behind,
    /// The server gives no votes; see [`amnesia`](super::amnesia).
    Amnesia,
}

/// Progress of a follower, as the messages of its leaders show it.
#[derive(Debug, Clone, Default)]
pub struct Completeness {
    /// Whether this server had all that was committed after the last message.
    is_complete: bool,
    /// Last time at which it had.
    complete_at: Option<Time>,
}

impl Completeness {
    /// Notes whether this server has all committed entries now.
    pub fn note(&mut self, is_complete: bool, now: Time) {
        self.is_complete = is_complete;
        if is_complete {
            self.complete_at = Some(now);
        }
    }
}

/// Whether the leader may have committed entries after those of a message. C tells its commit index. Servers
/// of 0.1.0 lower it to the end of the message, so only their heartbeats count.
pub fn is_partial(message: &AppendEntries) -> bool {
    let end = Index(message.prev_index.0 + message.entries.len() as u64);
    if message.stamp.is_marked() {
        return message.stamp.is_partial();
    }
    message.leader_commit > end || message.leader_commit == end && !message.entries.is_empty()
}

impl Raft {
    /// Returns why the cluster cannot count on this server, if there is a reason. A leader has none.
    pub fn arrears(&self) -> Option<Arrears> {
        let Completeness { is_complete, complete_at } = self.completeness;
        let was_complete = complete_at.is_some_and(|time| self.now.0 <= time.0 + BEHIND_MS_MAX);
        if matches!(self.state, StateData::Leader(_)) {
            None
        } else if self.lost_commits.has_diverged {
            Some(Arrears::Diverged)
        } else if self.installation.is_some() || !(is_complete || was_complete) {
            Some(Arrears::Behind)
        } else {
            self.has_amnesia().then_some(Arrears::Amnesia)
        }
    }
}

//! Keeps a quorum available for a moment when all members of a cluster are stopped together.
//!
//! A host application such as Incus runs one last transaction before it stops its node. If three such daemons
//! are stopped at once, the second stop ends the quorum. The third daemon may have been told "not leader"
//! while the leadership moved, and repeats its transaction a second later. It would then find no leader, and
//! wait for timeouts of up to half a minute.
//!
//! So `dqlite_node_stop` lets a voter go on serving if another voter has left within the last 2 s, and the
//! voters that are still connected need this one for their quorum. For example, S1 stops at 0 ms, and S2 is
//! told to stop at 300 ms. S2 serves until 2000 ms, and the daemon of S3 finishes its transaction at 1200 ms.
//!
//! No other stop is delayed: neither that of the first or the last running member, nor one during a rolling
//! restart, in which the voter that had left is connected again. If two voters stop within milliseconds of
//! each other, neither sees the other leave, and the third daemon still has to wait.

use super::membership::Membership;
use crate::raft::{Configuration, ServerId};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// Time after the departure of a voter during which a stop may be delayed.
const DELAY_MAX: Duration = Duration::from_secs(2);
/// Interval at which a delayed stop checks whether it is still needed.
const CHECK_PERIOD: Duration = Duration::from_millis(10);

/// The servers that have a connection to this node. The Raft thread updates this value, and the thread that
/// stops the node reads it.
#[derive(Default)]
pub struct ConnectedServers(Mutex<ServerPresence>);

#[derive(Default)]
struct ServerPresence {
    connected: BTreeSet<ServerId>,
    /// Time at which the last connection from a voter most recently closed.
    voter_left_at: Option<Instant>,
}

impl ServerPresence {
    fn set(&mut self, connected: BTreeSet<ServerId>, configuration: &Configuration, now: Instant) {
        if self.connected.difference(&connected).any(|id| configuration.is_voter(*id)) {
            self.voter_left_at = Some(now);
        }
        self.connected = connected;
    }

    fn delays_stop(&self, own: ServerId, configuration: &Configuration, now: Instant) -> bool {
        let others = configuration.voters().filter(|voter| voter.id != own);
        let (present, absent): (Vec<_>, Vec<_>) =
            others.partition(|voter| self.connected.contains(&voter.id));
        let is_needed = configuration.is_voter(own) && present.len() + 1 == configuration.quorum();
        is_needed && !absent.is_empty() && self.voter_left_at.is_some_and(|left| now < left + DELAY_MAX)
    }
}

impl ConnectedServers {
    /// Replaces the set of connected servers.
    pub fn set(&self, connected: BTreeSet<ServerId>, membership: &Membership) {
        let configuration = membership.configuration();
        self.0.lock().set(connected, &configuration, Instant::now());
    }

    /// Forgets all connections, because this node has halted or is stopping.
    pub fn clear(&self) {
        *self.0.lock() = ServerPresence::default();
    }

    /// Blocks for as long as the other members of a joint stop need this node, and at most for 2 s.
    pub fn await_other_members(&self, membership: &Membership) {
        let end = Instant::now() + DELAY_MAX;
        loop {
            let configuration = membership.configuration();
            let now = Instant::now();
            if now >= end || !self.0.lock().delays_stop(membership.own_id(), &configuration, now) {
                return;
            }
            std::thread::sleep(CHECK_PERIOD);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::testing::configuration;
    use crate::raft::RaftRole::{self, Standby, Voter};

    /// Whether server 1 delays its stop `after_ms` after the last of these sets of connected servers.
    fn is_delayed(roles: &[RaftRole], history: &[&[u64]], after_ms: u64) -> bool {
        let configuration = configuration(roles);
        let now = Instant::now();
        let mut presence = ServerPresence::default();
        for connected in history {
            presence.set(connected.iter().copied().map(ServerId).collect(), &configuration, now);
        }
        presence.delays_stop(ServerId(1), &configuration, now + Duration::from_millis(after_ms))
    }

    #[test]
    fn a_stop_is_delayed_only_while_it_would_end_the_quorum_just_after_another_voter_has_left() {
        assert!(is_delayed(&[Voter; 3], &[&[2, 3], &[3]], 1999));
        assert!(is_delayed(&[Voter; 5], &[&[2, 3, 4, 5], &[4, 5]], 0));
        assert!(!is_delayed(&[Voter; 3], &[&[2, 3], &[3]], 2000), "the voter left long ago");
        assert!(!is_delayed(&[Voter; 3], &[&[3]], 0), "the first to stop");
        assert!(!is_delayed(&[Voter; 3], &[&[2, 3], &[3], &[]], 0), "the last to stop");
        assert!(!is_delayed(&[Voter; 3], &[&[2, 3], &[3], &[2, 3]], 0), "a rolling restart");
        assert!(!is_delayed(&[Voter; 2], &[&[2], &[], &[2]], 0), "a rolling restart of two");
        assert!(!is_delayed(&[Voter; 5], &[&[2, 3, 4, 5], &[3, 4, 5]], 0), "the others are a quorum");
        assert!(!is_delayed(&[Voter, Voter, Voter, Standby], &[&[2, 4], &[2]], 0), "a stand-by has left");
        assert!(!is_delayed(&[Standby, Voter, Voter, Voter], &[&[2, 3], &[3]], 0), "this is a stand-by");
    }
}

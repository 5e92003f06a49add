//! Records the ids of all past members of a new cluster, so that the server that created the cluster can
//! recognise servers of another cluster.
//!
//! The *bootstrap node* is the server that creates a cluster. If its data directory is lost, it creates a
//! second, empty cluster at its next start, while the original cluster may still be running. The node must
//! then not exchange Raft messages with the original cluster, because two unrelated logs would be mixed. As
//! long as the node is the only member of its new cluster, the mistake is easy to notice: any server that
//! connects must belong to another cluster. But a second server that has also lost its directory may join the
//! new cluster first. From then on, the bootstrap node needs another way to tell members from strangers.
//!
//! So the bootstrap node records the id of every server that appears in any configuration (list of members)
//! in its log. While the node is the leader, [`Raft::is_outsider`] reports each server that is not in this
//! record as a stranger.
//!
//! This is correct only if no server can have joined without the bootstrap node's knowledge. That holds as
//! long as the cluster has never had more than two voters, because every quorum then consists of all voters.
//! While the bootstrap node is a voter, no other server can be elected or commit an entry without it. So if
//! the bootstrap node is the leader, its log contains every configuration that the cluster has ever had.
//!
//! For example, S1 bootstrapped a cluster with S2 and S3. S1 and S2 lose their disks, S1 bootstraps again,
//! and S2 joins S1. When S3 connects, S1 finds that its new cluster only ever had S1 and S2. So S1 does not
//! read the Raft messages of S3 yet. It first asks S3 for its list of members, to find out whether the
//! original cluster still counts S1 as a member. Connections from recorded members are not delayed in this
//! way.
//!
//! The argument fails once the cluster has had three voters, or if a snapshot has replaced the log entries
//! that held the earlier configurations. The record is then dropped, and `is_outsider` always returns
//! `false`.

use super::configuration::Configuration;
use super::input::Start;
use super::types::ServerId;
use super::{Raft, StateData};
use std::collections::BTreeSet;

/// Largest number of past members that are recorded. With more members, the record is dropped.
const PAST_MEMBERS_MAX: usize = 64;

/// Ids of all servers that any configuration of this cluster has listed. `None` if the set may be incomplete:
/// this server did not bootstrap the cluster, the cluster has had more than two voters or too many members,
/// or a snapshot hides some configurations.
#[derive(Debug, Clone, Default)]
pub struct PastMembers(Option<BTreeSet<ServerId>>);

impl PastMembers {
    /// Collects the past members from the log with which the server `id` starts.
    pub fn of(start: &Start, id: ServerId) -> PastMembers {
        let decoded = start.log.changes().map(|(_, payload)| Configuration::decode(payload.clone()));
        let mut configurations = decoded.flatten().peekable();
        let is_bootstrap_node = configurations.peek().is_some_and(|first| first.is_sole_voter(id));
        let mut past_members =
            PastMembers((is_bootstrap_node && start.snapshot.is_none()).then(BTreeSet::new));
        for configuration in configurations {
            past_members.add(&configuration);
        }
        past_members
    }

    /// Adds the servers of a configuration, or drops the record if the configuration has more than two
    /// voters.
    pub fn add(&mut self, configuration: &Configuration) {
        let Some(ids) = &mut self.0 else { return };
        ids.extend(configuration.servers.iter().map(|server| server.id));
        if configuration.voters().count() > 2 || ids.len() > PAST_MEMBERS_MAX {
            self.0 = None;
        }
    }
}

impl Raft {
    /// Whether this server is the leader and is certain that the server `id` was never a member of its
    /// cluster.
    pub fn is_outsider(&self, id: ServerId) -> bool {
        let is_unknown = self.past_members.0.as_ref().is_some_and(|ids| !ids.contains(&id));
        is_unknown && matches!(self.state, StateData::Leader(_))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::tests::{change, force_leader, start_of, started, voters};

    /// Returns the outsiders among the ids 2 to 4, if server 1 leads after these configurations.
    fn outsiders(configurations: &[&[u64]]) -> Vec<u64> {
        let mut raft =
            started(start_of(1, configurations.iter().map(|ids| change(1, &voters(ids))).collect()));
        assert!(!raft.is_outsider(ServerId(4)), "it does not lead yet");
        force_leader(&mut raft);
        (2..=4).filter(|id| raft.is_outsider(ServerId(*id))).collect()
    }

    #[test]
    fn only_a_bootstrap_node_that_no_majority_could_ever_leave_behind_knows_outsiders() {
        assert_eq!(outsiders(&[&[1], &[1, 2]]), [3, 4]);
        assert_eq!(outsiders(&[&[1], &[1, 2], &[1], &[1, 3]]), [4], "a removed server may still connect");
        assert_eq!(outsiders(&[&[1], &[1, 2], &[1, 2, 3], &[1, 2]]), [0; 0]);
        assert_eq!(outsiders(&[&[2], &[1, 2]]), [0; 0]);
    }
}

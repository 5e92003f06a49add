//! Companions of a founder: all servers that its cluster has ever had. Part of the core.
//!
//! A founder that has lost its directory may be joined by another server that has lost its own. It is then
//! not alone, but can still recognise the servers of the first cluster. As long as its cluster never had more
//! than two voters, no other server is elected without its vote. So while it leads, its log has every
//! configuration, and a server that is in none of them belongs to another cluster.

use super::configuration::Configuration;
use super::input::Start;
use super::types::ServerId;
use super::{Raft, StateData};
use std::collections::BTreeSet;

/// Number of companions beyond which they are not recorded.
const COMPANIONS_MAX: usize = 64;

/// Ids in all configurations. `None` if the argument of this module does not apply, or if a snapshot hides
/// some configurations.
#[derive(Debug, Clone, Default)]
pub struct Companions(Option<BTreeSet<ServerId>>);

impl Companions {
    /// Returns the companions of the server `id` in the log with which it starts.
    pub fn of(start: &Start, id: ServerId) -> Companions {
        let decoded = start.log.changes().map(|(_, payload)| Configuration::decode(payload.clone()));
        let mut configurations = decoded.flatten().peekable();
        let is_founder = configurations.peek().is_some_and(|first| first.is_sole_voter(id));
        let mut companions = Companions((is_founder && start.snapshot.is_none()).then(BTreeSet::new));
        configurations.for_each(|configuration| companions.add(&configuration));
        companions
    }

    /// Records a configuration.
    pub fn add(&mut self, configuration: &Configuration) {
        let Some(ids) = &mut self.0 else { return };
        ids.extend(configuration.servers.iter().map(|server| server.id));
        if configuration.voters().count() > 2 || ids.len() > COMPANIONS_MAX {
            self.0 = None;
        }
    }
}

impl Raft {
    /// Whether this server leads a cluster that certainly never had the server `id`.
    pub fn is_outsider(&self, id: ServerId) -> bool {
        let is_unknown = self.companions.0.as_ref().is_some_and(|ids| !ids.contains(&id));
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
    fn only_a_founder_that_no_majority_could_ever_leave_behind_knows_outsiders() {
        assert_eq!(outsiders(&[&[1], &[1, 2]]), [3, 4]);
        assert_eq!(outsiders(&[&[1], &[1, 2], &[1], &[1, 3]]), [4], "a removed server may still connect");
        assert_eq!(outsiders(&[&[1], &[1, 2], &[1, 2, 3], &[1, 2]]), [0; 0]);
        assert_eq!(outsiders(&[&[2], &[1, 2]]), [0; 0]);
    }
}

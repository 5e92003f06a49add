//! Keeps the recent configurations (membership lists) of a Raft log in decoded form, each with the index of
//! its entry.
//!
//! The newest configuration alone is not enough. A configuration takes effect as soon as its entry is
//! appended, before the entry is committed (section 4.1 of the Raft dissertation). If a new leader truncates
//! that entry, the previous configuration must take effect again. Also, a snapshot must record the
//! configuration at the snapshot's own index, which may be an older one.
//!
//! For example, the log has configurations at indexes 10 and 25, and is applied up to 20. Elections and
//! commits use the configuration at 25, while a snapshot at 20 records the configuration at 10. Once all
//! transactions up to index 25 are applied, every future snapshot will be at 25 or later, so the
//! configuration at 10 is forgotten. If the log has no configuration entry, the history starts with the
//! configuration of the last snapshot.

use super::configuration::Configuration;
use super::types::Index;
use std::collections::VecDeque;

static NO_SERVERS: Configuration = Configuration { servers: Vec::new() };

/// The configurations that may still be needed, each with the index of its entry, in ascending order of
/// index.
#[derive(Debug, Clone, Default)]
pub struct ConfigurationHistory {
    entries: VecDeque<(Index, Configuration)>,
}

impl ConfigurationHistory {
    /// Returns the configuration in effect, which is the newest one, committed or not. Returns an empty
    /// configuration if there is none.
    pub fn current(&self) -> &Configuration {
        self.entries.back().map_or(&NO_SERVERS, |(_, configuration)| configuration)
    }

    /// Returns the configuration before the one in effect, or an empty configuration if that is unknown.
    pub fn previous(&self) -> &Configuration {
        self.entries.iter().rev().nth(1).map_or(&NO_SERVERS, |(_, configuration)| configuration)
    }

    /// Returns the index of the entry that holds the configuration in effect; 0 if there is none.
    pub fn current_index(&self) -> Index {
        self.entries.back().map_or(Index(0), |(position, _)| *position)
    }

    /// Returns the configuration that was in effect at `index`, together with the index of its entry.
    pub fn at(&self, index: Index) -> Option<(Index, &Configuration)> {
        let older = self.entries.iter().rev().find(|(position, _)| *position <= index);
        older.map(|(position, configuration)| (*position, configuration))
    }

    /// Puts a configuration into effect. Panics unless `index` is higher than that of the current
    /// configuration.
    pub fn push(&mut self, index: Index, configuration: Configuration) {
        if let Some((newest, _)) = self.entries.back() {
            assert!(*newest < index, "configuration at {index} is not newer than the one at {newest}");
        }
        self.entries.push_back((index, configuration));
    }

    /// Removes the configurations from `index` on, because the log was truncated. Returns whether any
    /// configuration was removed.
    pub fn truncate_from(&mut self, index: Index) -> bool {
        let before = self.entries.len();
        while self.entries.back().is_some_and(|(position, _)| *position >= index) {
            self.entries.pop_back();
        }
        self.entries.len() < before
    }

    /// Removes the configurations that are older than the one in effect at `index`. That index must be
    /// applied, so that no truncation can bring them back.
    pub fn forget_before(&mut self, index: Index) {
        while self.entries.get(1).is_some_and(|(position, _)| *position <= index) {
            self.entries.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::{ConfiguredServer, RaftRole, ServerId};

    fn of(id: u64) -> Configuration {
        Configuration {
            servers: vec![ConfiguredServer {
                id: ServerId(id),
                address: format!("s{id}"),
                role: RaftRole::Voter,
            }],
        }
    }

    fn history(indexes: &[u64]) -> ConfigurationHistory {
        let mut history = ConfigurationHistory::default();
        for index in indexes {
            history.push(Index(*index), of(*index));
        }
        history
    }

    #[test]
    fn the_newest_configuration_is_in_force() {
        assert_eq!(history(&[]).current().servers, []);
        assert_eq!(history(&[1, 7]).current(), &of(7));
    }

    #[test]
    fn truncation_restores_the_configuration_before_the_truncated_entries() {
        let mut history = history(&[1, 7, 9]);
        assert!(!history.truncate_from(Index(10)));
        assert_eq!(history.current(), &of(9));
        assert!(history.truncate_from(Index(5)));
        assert_eq!(history.current(), &of(1));
    }

    #[test]
    fn a_snapshot_gets_the_configuration_of_its_own_index() {
        let history = history(&[1, 7]);
        assert_eq!(history.at(Index(0)), None);
        assert_eq!(history.at(Index(6)), Some((Index(1), &of(1))));
        assert_eq!(history.at(Index(7)), Some((Index(7), &of(7))));
    }

    #[test]
    fn forgetting_keeps_the_applied_configuration_and_everything_newer() {
        let mut history = history(&[1, 3, 7, 9]);
        history.forget_before(Index(8));
        assert_eq!(history.at(Index(6)), None);
        assert_eq!(history.at(Index(8)), Some((Index(7), &of(7))));
        assert!(history.truncate_from(Index(9)));
        assert_eq!(history.current(), &of(7));
    }
}

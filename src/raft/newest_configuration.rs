//! Remembers the newest configuration that a server has had, even if its log loses that entry.
//!
//! A log that has lost its end may name voters that were replaced long ago, and nothing in the log shows
//! that. If all those former voters have lost the replacement too, their [roll call](super::roll_call) would
//! elect a leader beside the leader of the real voters.
//!
//! A node therefore saves a copy of its newest configuration outside the log, whenever the result of
//! [`Raft::newest_configuration`] changes. The copy is only evidence: no server ever takes its voters from
//! the copy. A server states the copy in its reply to a roll call, and the roll call fails unless the
//! polling server has that configuration in its log.
//!
//! For example, entry 50 makes S4 a voter, and S1 saves "index 50, voters S1 to S4". S1 then loses its log
//! after entry 40, and starts with amnesia. S1 keeps the copy until its amnesia ends, so a server whose log
//! ends at entry 45 cannot be elected through a roll call.
//!
//! The copy is written in the background, so it can be missing if a server crashes at the very moment of a
//! change. The copy of any one polled server is sufficient, however, and the next change cannot begin before
//! a quorum has stored this change.

use super::types::Index;
use super::{Configuration, Raft};
use std::borrow::Borrow;

/// A configuration together with its place in the log. `C` is `Configuration` or a reference to one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LoggedConfiguration<C = Configuration> {
    /// Index of the entry that holds the configuration; 0 if the server has never had a configuration.
    pub index: Index,
    /// The servers and their roles.
    pub configuration: C,
    /// Whether the entry is known to be committed.
    pub is_committed: bool,
}

impl<C: Borrow<Configuration>> LoggedConfiguration<C> {
    /// Returns the same value with a reference to the configuration.
    pub fn as_ref(&self) -> LoggedConfiguration<&Configuration> {
        let LoggedConfiguration { index, is_committed, .. } = *self;
        LoggedConfiguration { index, configuration: self.configuration.borrow(), is_committed }
    }

    /// Returns the same value with a copy of the configuration.
    pub fn to_owned(&self) -> LoggedConfiguration {
        let LoggedConfiguration { index, is_committed, .. } = *self;
        LoggedConfiguration { index, configuration: self.configuration.borrow().clone(), is_committed }
    }
}

impl Raft {
    /// Returns the newest configuration that this server has had. The node saves the result whenever it
    /// changes, and passes it to the next start in [`RecordedCommits`](super::RecordedCommits).
    ///
    /// The result is the configuration in effect, unless the server has amnesia and its log lacks the saved
    /// configuration. Without amnesia, such a saved configuration was either never durable in the log, or
    /// belongs to a log that an operator has replaced.
    pub fn newest_configuration(&self) -> LoggedConfiguration<&Configuration> {
        let saved = &self.saved_configuration;
        if self.amnesia.is_some() && !self.log_covers(saved) {
            return saved.as_ref();
        }
        LoggedConfiguration {
            index: self.configurations.current_index(),
            configuration: self.configurations.current(),
            is_committed: self.is_configuration_committed(),
        }
    }

    /// Whether this process or an earlier process knew that the configuration in effect is committed.
    pub(super) fn is_configuration_committed(&self) -> bool {
        self.configurations.current_index() <= self.known_commit()
            || self.is_proof_of_commit(&self.saved_configuration)
    }

    /// Whether `other` is the configuration in effect, and is known to be committed.
    pub(super) fn is_proof_of_commit(&self, other: &LoggedConfiguration) -> bool {
        other.is_committed
            && other.index == self.configurations.current_index()
            && other.configuration == *self.configurations.current()
    }

    /// Whether the log contains `other`, or has a committed configuration that is newer.
    pub(super) fn log_covers(&self, other: &LoggedConfiguration) -> bool {
        // `ConfigurationHistory` forgets a configuration only when a later one is committed.
        let in_effect = self.configurations.at(other.index);
        other.index <= self.log.last_index()
            && in_effect.is_none_or(|(_, configuration)| *configuration == other.configuration)
    }
}

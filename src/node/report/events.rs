//! Translates Raft and disk events into sentences for operators.
//!
//! The Raft state machine and the storage layer report what they do as Rust values. This module picks the
//! values that matter to an operator, such as a new leader, a configuration change, a snapshot or a full
//! disk, and describes each in one sentence. The sentences go into the node's [`Journal`] of recent events,
//! which clients can read as the table `dqlite_events`. Routine events, such as appending an entry, are
//! ignored.

use super::Journal;
use crate::config::SERVERS_NAMED_MAX;
use crate::raft::{Configuration, Output, PeerIdentity, ServerState};
use crate::store;

/// Logs an output of the Raft core and adds it to the journal, if the output matters to operators.
#[inline]
pub fn note_output(journal: &Journal, output: &Output) {
    match output {
        Output::RoleChanged { state, term, leader } => journal.info(match (state, leader) {
            (ServerState::Leader, _) => format!("this node leads in term {term}"),
            (_, Some(PeerIdentity { id, address })) => {
                format!("node {id} at {address} leads in term {term}")
            }
            (ServerState::Candidate, None) => format!("this node asks for votes after term {term}"),
            (ServerState::Follower, None) => format!("no leader is known in term {term}"),
        }),
        Output::HistoriesDiffer { leader, index } => journal.error(format!(
            "node {leader} leads a cluster that lists this node as a member, but this node has founded \
             its own cluster and written to it up to entry {index}. If this node had lost its data \
             directory, stop the node, save what was written since, rename the directory and start it with \
             a new one"
        )),
        Output::LogLost { id, acknowledged, stored } => journal.warn(format!(
            "node {id} has lost entries that it had acknowledged: it had {acknowledged} and has {stored}. \
             Its data directory may have been replaced. The leader sends the missing data again"
        )),
        Output::ConfigurationChanged { configuration } => journal.info(members(configuration)),
        Output::SendSnapshot { to, index, is_difference, .. } => {
            let what = if *is_difference { "difference to" } else { "snapshot of" };
            journal.info(format!("node {to} is far behind and gets the {what} entry {index}"));
        }
        Output::InstallSnapshot { snapshot, .. } => journal.info(format!(
            "this node was far behind and installs the leader's snapshot of entry {}",
            snapshot.index
        )),
        _ => {}
    }
}

fn members(configuration: &Configuration) -> String {
    let servers = &configuration.servers;
    let named = servers.iter().take(SERVERS_NAMED_MAX);
    let named: Vec<_> = named.map(|s| format!("{} at {} ({})", s.id, s.address, s.role.name())).collect();
    let more = if servers.len() > named.len() { ", ..." } else { "" };
    format!("nodes of the cluster: {}{more}", named.join(", "))
}

/// Adds an event of the store to the journal, if the event matters to operators. Problems are not logged
/// here, because the replica has already logged them.
pub fn note_store(journal: &Journal, event: &store::StoreEvent) {
    use store::StoreEvent;
    match event {
        StoreEvent::Persisted { .. } | StoreEvent::SnapshotUrgent | StoreEvent::SnapshotSpaceBack => {}
        StoreEvent::Damaged { .. }
        | StoreEvent::SnapshotNeeded { .. }
        | StoreEvent::Replaced { .. }
        | StoreEvent::Scrubbed => {}
        StoreEvent::SnapshotStored { index, size_bytes, .. } => {
            journal.info(format!("snapshot of entry {index} stored, with {size_bytes} bytes of databases"));
        }
        StoreEvent::SnapshotInstalled { index } => {
            journal.info(format!("the leader's snapshot of entry {index} is stored"));
        }
        StoreEvent::Full { error, .. } => journal.keep("warning", format!("no space for the log: {error}")),
        StoreEvent::SpaceLow { error } => {
            journal.keep("warning", format!("the disk is full, and writes are refused: {error}"));
        }
        StoreEvent::SpaceBack => journal.keep("info", "there is space again, and writes go on".into()),
        StoreEvent::SnapshotFailed { index, error } => {
            journal.keep("warning", format!("snapshot of entry {index} failed: {error}"));
        }
        StoreEvent::SnapshotInstallFailed { index, error } => {
            journal
                .keep("warning", format!("the leader's snapshot of entry {index} cannot be stored: {error}"));
        }
        StoreEvent::Failed { error, .. } => journal.keep("error", format!("the disk has failed: {error}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::testing::configuration;
    use crate::raft::{RaftRole, Term};

    #[test]
    fn roles_and_members_are_told_in_sentences() {
        let journal = Journal::default();
        let leader = PeerIdentity { id: crate::raft::ServerId(2), address: "b:1".into() };
        for (state, leader) in [(ServerState::Follower, Some(leader)), (ServerState::Leader, None)] {
            note_output(&journal, &Output::RoleChanged { state, term: Term(7), leader });
        }
        let configuration = configuration(&[RaftRole::Voter; SERVERS_NAMED_MAX + 1]);
        note_output(&journal, &Output::ConfigurationChanged { configuration });
        let texts: Vec<_> = journal.events().iter().map(|event| event.text.clone()).collect();
        assert_eq!(texts[..2], ["node 2 at b:1 leads in term 7", "this node leads in term 7"]);
        assert!(texts[2].contains("(voter), ") && texts[2].ends_with(", ..."), "{texts:?}");
    }
}

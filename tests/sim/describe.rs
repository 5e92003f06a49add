//! Descriptions of messages and outputs for the trace, and conversion of messages to those of a C server.

use dqlite::internals::raft::message::{
    AppendEntries, AppendEntriesResult, Features, RequestVote, RequestVoteResult,
};
use dqlite::internals::raft::{Index, Message, Output};

/// Converts a message to the one that a C server would send. C leaders send their commit index even if it is
/// beyond the last entry of the message.
pub fn as_plain(message: Message, commit_index: Index, entries_max: usize) -> Message {
    match message {
        Message::AppendEntries(mut append) => {
            append.entries.truncate(entries_max);
            Message::AppendEntries(AppendEntries { leader_commit: commit_index, ..append })
        }
        Message::RequestVote(vote) => Message::RequestVote(RequestVote {
            supports_lease: false,
            is_forced: false,
            asks_log_end: None,
            roll_call: None,
            ..vote
        }),
        Message::RequestVoteResult(result) => Message::RequestVoteResult(RequestVoteResult {
            supports_lease: false,
            log_lost: false,
            log_end: None,
            ..result
        }),
        Message::AppendEntriesResult(result) => {
            Message::AppendEntriesResult(AppendEntriesResult { features: Features(0), ..result })
        }
        other => other,
    }
}

pub fn describe_message(message: &Message) -> String {
    match message {
        Message::AppendEntries(m) => format!(
            "append t{} {}/t{} commit={} stamp={} entries={:?}",
            m.term,
            m.prev_index,
            m.prev_term,
            m.leader_commit,
            m.stamp.unmarked(),
            m.entries.iter().map(|entry| (entry.term.0, entry.kind)).collect::<Vec<_>>()
        ),
        Message::AppendEntriesResult(m) => format!(
            "append-result t{} rejected={} last={} stamp={:?}",
            m.term,
            m.rejected,
            m.last_index,
            m.features.stamp()
        ),
        Message::InstallSnapshot(m) => format!("install t{} {}/t{}", m.term, m.last_index, m.last_term),
        other => format!("{other:?}"),
    }
}

pub fn describe(output: &Output) -> Option<String> {
    Some(match output {
        Output::Send { to, message, after, .. } => {
            format!("to {to} after {after:?}: {}", describe_message(message))
        }
        Output::Append { first_index, entries, seq } => {
            format!("disk {seq}: append {} entries from {first_index}", entries.len())
        }
        Output::InstallSnapshot { snapshot, .. } => format!("install snapshot {}", snapshot.index),
        Output::ConfigurationChanged { configuration } => {
            let servers =
                configuration.servers.iter().map(|server| format!("{}/{}", server.id, server.role.name()));
            format!("configuration {}", servers.collect::<Vec<_>>().join(" "))
        }
        Output::Accepted { .. } => return None,
        other => format!("{other:?}"),
    })
}

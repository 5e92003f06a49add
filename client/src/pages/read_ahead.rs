//! READ that is under way while SQLite scans the pages of the last one. It is never retried: after any
//! failure, the next miss asks the leader.

use std::ops::Range;
use std::time::Duration;

use super::channel::{Channel, until};
use super::core::Snapshot;
use super::database::Database;
use super::now;
use crate::values::CallError;
use crate::wire::pages::Operation;
use crate::wire::response::Response;

/// Longest silence of the server. It adds to a failover.
const SILENCE_MAX: Duration = Duration::from_millis(250);

/// Request whose answer has not been read.
pub(super) struct ReadAhead {
    pub(super) snapshot: Snapshot,
    pub(super) numbers: Range<u32>,
    channel: Channel,
    is_nearby: bool,
}

impl ReadAhead {
    /// Asks for pages, if the channel to a near follower or one to the leader is idle.
    pub(super) fn send(database: &Database, snapshot: Snapshot, numbers: Range<u32>) -> Option<ReadAhead> {
        let (mut channel, is_nearby) = database.with_entry(|entry| match entry.nearby.take_channel() {
            Some(channel) => Some((channel, true)),
            None => Some((entry.idle.pop()?, false)),
        })?;
        let request = database.request(Operation::read(snapshot.version, &numbers));
        channel.send(&request, &mut until(Duration::ZERO)).ok()?;
        Some(ReadAhead { snapshot, numbers, channel, is_nearby })
    }

    /// Waits for the answer, and gives the channel back.
    pub(super) fn receive(self, database: &Database) -> Option<Response> {
        let mut channel = Some(self.channel).filter(|channel| channel.socket.is_ours())?;
        let answer = channel.receive(&mut |socket, events| until(now() + SILENCE_MAX)(socket, events));
        let is_lag = self.is_nearby && matches!(answer, Err(CallError::Refused(_)));
        if answer.is_ok() || is_lag {
            database.with_entry(|entry| match self.is_nearby {
                true => entry.nearby.channel = Some(channel),
                false => entry.keep(channel),
            });
        }
        answer.ok()
    }
}

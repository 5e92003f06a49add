//! Requests the next pages of a table scan from the cluster while SQLite is still processing the previous
//! pages.
//!
//! The client fetches the database pages that an application's own SQLite reads. Without read-ahead, a long
//! scan would alternate between waiting for the network and computing. [`ReadAhead`] overlaps the two: it
//! sends the next request on an idle connection, and reads the response only when SQLite needs more pages.
//!
//! This is only an optimisation, so the request is never retried. After any failure, the next cache miss
//! fetches its pages in the normal way.

use std::ops::Range;
use std::time::Duration;

use super::channel::{PageChannel, until};
use super::core::CacheSnapshot;
use super::database::PageDatabase;
use super::now;
use crate::values::RoundTripError;
use crate::wire::pages::Operation;
use crate::wire::response::Response;

/// Maximum time for which the server may stay silent. If the server has failed, this wait adds to the time of
/// the failover.
const SILENCE_MAX: Duration = Duration::from_millis(250);

/// READ request that has been sent, and whose response has not been read yet.
pub(super) struct ReadAhead {
    pub(super) snapshot: CacheSnapshot,
    pub(super) numbers: Range<u32>,
    channel: PageChannel,
    is_nearby: bool,
}

impl ReadAhead {
    /// Requests the pages `numbers` of a snapshot. Returns `None` unless a channel to a nearby follower or to
    /// the leader is idle.
    pub(super) fn send(
        database: &PageDatabase,
        snapshot: CacheSnapshot,
        numbers: Range<u32>,
    ) -> Option<ReadAhead> {
        let (mut channel, is_nearby) = database.with_entry(|entry| match entry.nearby.take_channel() {
            Some(channel) => Some((channel, true)),
            None => Some((entry.idle.pop()?, false)),
        })?;
        let request = database.request(Operation::read(snapshot.version, &numbers));
        channel.send(&request, &mut until(Duration::ZERO)).ok()?;
        Some(ReadAhead { snapshot, numbers, channel, is_nearby })
    }

    /// Waits for the response, and makes the channel available for other requests again. Returns `None` after
    /// any failure.
    pub(super) fn receive(self, database: &PageDatabase) -> Option<Response> {
        let mut channel = Some(self.channel).filter(|channel| channel.socket.is_ours())?;
        let answer = channel.receive(&mut |socket, events| until(now() + SILENCE_MAX)(socket, events));
        let is_lag = self.is_nearby && matches!(answer, Err(RoundTripError::Refused(_)));
        if answer.is_ok() || is_lag {
            database.with_entry(|entry| match self.is_nearby {
                true => entry.nearby.channel = Some(channel),
                false => entry.keep(channel),
            });
        }
        answer.ok()
    }
}

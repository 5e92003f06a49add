//! Fetches database pages from a follower that is much closer than the leader, such as a node on the
//! application's own machine.
//!
//! An application can run SQLite in its own process, on a database that is stored in the cluster. The client
//! then fetches and caches the pages that SQLite reads. Each cache miss costs a round trip, normally to the
//! leader. So when misses are frequent and the round trip to the leader takes at least 0.4 ms, the client
//! looks for a closer server. If a follower accepts a connection within half of that round trip, the client
//! sends its page requests (READ) to that follower.
//!
//! **Reads stay linearizable.** Only the leader decides which version of the database a transaction reads.
//! READ names that version by its [digest], a checksum of the whole content, and a server responds only with
//! pages of a state that has this digest. A follower that lags behind refuses the request. After any failure,
//! the caller asks the leader instead.
//!
//! [digest]: ../../../docs/internals/glossary.md#digest

use std::time::Duration;

use super::channel::{PageChannel, until};
use super::database::PageDatabase;
use super::now;
use crate::values::RoundTripError;
use crate::wire::program::Program;
use crate::wire::request::Request;
use crate::wire::response::Response;

/// Number of recent cache misses from which a connection to a follower is worth opening.
const MISSES_MIN: u32 = 8;
/// Maximum wait for a follower, both for connecting and for each response.
const TIMEOUT: Duration = Duration::from_millis(250);
/// Time after a connection attempt or a failure during which the process does not try to connect to a
/// follower again.
const RETRY_BACKOFF: Duration = Duration::from_secs(30);
/// Time that a follower gets to catch up after it has refused a request.
const LAG_BACKOFF: Duration = Duration::from_millis(10);

impl PageDatabase {
    /// Sends a READ to a nearby follower. Returns `None` if there is no such follower or the request fails.
    pub(super) fn read_nearby(
        &self,
        program: Option<Program>,
        request: &Request,
        recent_misses: u32,
    ) -> Option<Response> {
        let open = self.with_entry(|entry| entry.nearby.take_channel());
        let mut channel = open.or_else(|| self.connect_nearby(recent_misses))?;
        let wait = &mut until(now() + TIMEOUT);
        let answer = channel.send_for(program, request, wait).and_then(|()| channel.receive(wait));
        self.with_entry(|entry| {
            let nearby = &mut entry.nearby;
            nearby.next_connect_at = now() + RETRY_BACKOFF;
            if answer.is_err() {
                nearby.next_read_at = now() + LAG_BACKOFF;
            }
            if matches!(answer, Ok(_) | Err(RoundTripError::Refused(_))) {
                nearby.channel = Some(channel);
            }
        });
        answer.ok()
    }

    fn connect_nearby(&self, recent_misses: u32) -> Option<PageChannel> {
        let (known, round_trip) = self.with_entry(|entry| {
            let round_trip = entry.leases.demand.far_round_trip()?;
            if recent_misses < MISSES_MIN || now() < entry.nearby.next_connect_at {
                return None;
            }
            entry.nearby.next_connect_at = now() + RETRY_BACKOFF;
            Some((entry.known.clone(), round_trip))
        })?;
        self.route.follower_within(round_trip / 2, &known, now() + TIMEOUT)
    }
}

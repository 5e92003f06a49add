//! Pages from a follower that is much nearer than the leader, as on the machine of the program.
//!
//! **Reads stay linearizable.** Only the leader says which version a transaction reads. READ names the digest
//! of that version, and a server answers only with the pages of a state that has this digest. One that lags
//! refuses. After any failure the caller asks the leader.

use std::time::Duration;

use super::channel::{Channel, until};
use super::database::Database;
use super::now;
use crate::values::CallError;
use crate::wire::program::Program;
use crate::wire::request::Request;
use crate::wire::response::Response;

/// Number of recent misses from which another connection pays.
const MISSES_MIN: u32 = 8;
/// Longest wait for a follower, for its connection and for each answer.
const TIMEOUT: Duration = Duration::from_millis(250);
/// Time after an attempt to connect or a failure in which the process uses only the leader.
const RETRY_BACKOFF: Duration = Duration::from_secs(30);
/// Time that a follower gets to catch up after a refusal.
const LAG_BACKOFF: Duration = Duration::from_millis(10);

impl Database {
    /// Sends a READ to a near follower, if there is one. Returns its answer unless that is a failure.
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
            if matches!(answer, Ok(_) | Err(CallError::Refused(_))) {
                nearby.channel = Some(channel);
            }
        });
        answer.ok()
    }

    fn connect_nearby(&self, recent_misses: u32) -> Option<Channel> {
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

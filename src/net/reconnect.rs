//! Decides how soon a server is dialled again after it has closed its connection.
//!
//! # The problem
//!
//! A closed connection has two common causes, which call for opposite reactions.
//!
//! * **A proxy between the servers was reloaded.** The leader must reconnect within about 170 ms, or its
//!   followers elect another leader, and open transactions are lost.
//! * **The other server is stopping.** Its host application may accept connections in an HTTP server of its
//!   own, and pass them on to the node. go-dqlite, Canonical's Go library, panics if such a connection
//!   arrives after the node has stopped. It closes the node's connections before it stops the node, so the
//!   node cannot announce its stop either.
//!
//! # The solution
//!
//! A node waits until it hears from the other server, for at most 1 s. Somebody must dial first, and that is
//! the leader. Such an HTTP server can only be reached through a connect function of the host application, so
//! a leader without a connect function tries once to reconnect at once. A leader with a connect function does
//! so only if its connections to several servers close at the same moment, which a single stopping server
//! cannot cause.
//!
//! For example, S1 has a connect function, and leads S2 and S3. If only the connection to S2 closes, S1
//! waits, and keeps its quorum with S3. If the connection to S3 closes 10 ms later, S1 dials each server
//! 80 ms after its connection has closed.
//!
//! The tests of an application often run all nodes in one process, and stop them within milliseconds of each
//! other. So a leader with a connect function also waits if a node of its process has just stopped.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::raft::types::ServerId;

/// Longest time between two closed connections that count as closed at the same moment.
const SAME_MOMENT: Duration = Duration::from_millis(50);
/// Time after a closed connection at which [`ClosedConnections::is_proxy_reload`] is asked. The time exceeds
/// [`SAME_MOMENT`], so that the other connections have closed by then.
pub const DECISION_DELAY: Duration = Duration::from_millis(80);
/// Time for which a closed connection, and the stop of a node, are remembered.
const MEMORY: Duration = Duration::from_secs(1);

/// Time at which a node of this process last stopped.
pub static LAST_STOP_IN_PROCESS: Mutex<Option<Instant>> = Mutex::new(None);

/// The outgoing connections of a node that the other side has closed recently.
#[derive(Default)]
pub struct ClosedConnections {
    /// Whether this node is the leader.
    pub is_leading: bool,
    closed_at: BTreeMap<ServerId, Instant>,
}

impl ClosedConnections {
    /// Records that the connection to `server` was closed at `now`.
    pub fn note(&mut self, server: ServerId, now: Instant) {
        self.closed_at.retain(|_, closed_at| now < *closed_at + MEMORY);
        self.closed_at.insert(server, now);
    }

    /// Whether a proxy has probably closed the connection to `server`, so that this node should reconnect
    /// without waiting for a sign of life. `last_stop` is the value of [`LAST_STOP_IN_PROCESS`].
    pub fn is_proxy_reload(&self, server: ServerId, last_stop: Option<Instant>) -> bool {
        let Some(&own) = self.closed_at.get(&server) else { return false };
        if !self.is_leading || last_stop.is_some_and(|stop| own < stop + MEMORY) {
            return false;
        }
        let is_simultaneous = |other: Instant| other.max(own) - other.min(own) <= SAME_MOMENT;
        self.closed_at.iter().any(|(id, other)| *id != server && is_simultaneous(*other))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_leader_that_loses_several_connections_at_once_suspects_a_proxy() {
        let begin = Instant::now();
        let at = |ms| begin + Duration::from_millis(ms);
        // The connection to server 2 closes at 5000 ms.
        for (is_leading, other_closes_ms, stop_ms, expected) in [
            (true, Some(5050), None, true),
            (true, Some(4950), Some(4000), true),
            (true, None, None, false),
            (true, Some(5051), None, false),
            (true, Some(4949), None, false),
            (false, Some(5000), None, false),
            (true, Some(5010), Some(5005), false),
            (true, Some(4990), Some(4995), false),
        ] {
            let mut closed = ClosedConnections { is_leading, ..ClosedConnections::default() };
            closed.note(ServerId(2), at(5000));
            if let Some(ms) = other_closes_ms {
                closed.note(ServerId(3), at(ms));
            }
            let seen = closed.is_proxy_reload(ServerId(2), stop_ms.map(at));
            assert_eq!(seen, expected, "{is_leading} {other_closes_ms:?} {stop_ms:?}");
        }
    }
}

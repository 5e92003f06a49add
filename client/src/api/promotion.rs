//! Waits for the promotion of a server to voter for as long as that server makes progress.
//!
//! The leader responds to such a request only when the server has all data, which can take much longer than
//! the client's timeout. So the client polls the status tables meanwhile, and the timeout starts again
//! whenever they show that more bytes are loaded. The client asks both the leader and the promoted server.
//! Only the promoted server knows how far it is in installing a snapshot, and either of the two may run C
//! dqlite, which has no status tables.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout_at};

use super::client::Client;
use crate::rules::retry::Retry;
use crate::transport::deadline_after;
use crate::values::{Cause, Error, RoundTripError};
use crate::wire::request::Request;
use crate::wire::response::Response;

/// Longest pause between two polls.
const POLL_PERIOD_MAX: Duration = Duration::from_secs(1);
/// Number of times that a counter may start again. Each phase of loading starts at zero, but so does each
/// attempt of a transfer that keeps failing.
const RESTARTS_MAX: u32 = 10;

/// The latest value of one server's counter of loaded bytes.
#[derive(Default)]
struct LoadedBytes {
    bytes: i64,
    restarts: u32,
}

impl LoadedBytes {
    /// Records the result of a poll, and returns whether it shows progress.
    fn advance(&mut self, polled: Option<i64>) -> bool {
        let Some(bytes) = polled else { return false };
        let before = std::mem::replace(&mut self.bytes, bytes);
        self.restarts += u32::from(bytes < before);
        bytes != before && self.restarts <= RESTARTS_MAX
    }
}

impl Client {
    /// Sends `request`, which promotes the server `id`, to the leader.
    pub(super) async fn promote(&self, id: u64, request: Request) -> Result<Response, Error> {
        let mut retry = Retry::new(self.timeout);
        loop {
            let deadline = retry.deadline;
            let stalled = async {
                self.until_stalled(id, deadline).await;
                RoundTripError::Lost(Cause::Timeout)
            };
            match self.pool.router.ask_leader_until(&request, deadline, Box::pin(stalled)).await {
                Ok(response) => return Ok(response),
                Err(error) => retry.after(error.for_write()).await?,
            }
        }
    }

    /// Returns at `deadline`, which moves to one timeout after each sign that the server `id` has loaded more
    /// data. Also used by the `dqlite` command.
    #[doc(hidden)]
    pub async fn until_stalled(&self, id: u64, mut deadline: Instant) {
        // A server that does not respond must leave time to hear of progress from the other server.
        let client = self.with_timeout(self.timeout / 4);
        let mut sent = LoadedBytes::default();
        let mut loaded = LoadedBytes::default();
        loop {
            let poll = async {
                sleep(client.timeout.min(POLL_PERIOD_MAX)).await;
                sent.advance(client.sent_bytes(id).await) || loaded.advance(client.loaded_bytes(id).await)
            };
            match timeout_at(deadline, poll).await {
                Ok(true) => deadline = deadline_after(self.timeout),
                Ok(false) if Instant::now() < deadline => {}
                _ => return,
            }
        }
    }

    /// Returns how many bytes the leader has sent to the server `id` in the current catch-up.
    async fn sent_bytes(&self, id: u64) -> Option<i64> {
        let leader = self.leader().await.ok()?;
        let rows = self.status_of(&leader.address, "dqlite_servers").await.ok()?;
        let row = rows.iter().find(|row| row.get::<i64>("id").ok() == Some(id as i64))?;
        row.get("transfer_size").ok()
    }

    /// Returns how many bytes the server `id` has processed in its current phase of loading.
    async fn loaded_bytes(&self, id: u64) -> Option<i64> {
        let server = self.servers().await.ok()?.into_iter().find(|server| server.id == id)?;
        self.status_of(&server.address, "dqlite_status").await.ok()?.first()?.get("loading_size").ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transfer_that_stands_still_or_keeps_starting_again_is_no_progress() {
        let mut counter = LoadedBytes::default();
        let polls = [Some(0), Some(5), Some(5), None, Some(5), Some(9)];
        assert_eq!(polls.map(|bytes| counter.advance(bytes)), [false, true, false, false, false, true]);
        let attempts = (0..100).take_while(|_| counter.advance(Some(1)) && counter.advance(Some(9)));
        assert_eq!(attempts.count(), RESTARTS_MAX as usize);
    }
}

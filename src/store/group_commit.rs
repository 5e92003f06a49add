//! Decides whether the disk thread waits for more entries before its next write.
//!
//! Clients that write again as soon as they have their answer form two groups: one waits for the current
//! write, and the other one for the next. So each client waits for two writes. If the disk thread waits until
//! the first group has returned, all clients share one write, and wait for one write only.
//!
//! ```text
//! without waiting   | write A      | write B      | write A      | write B      |
//! with waiting      | write A+B     | .. | write A+B     | .. | write A+B     |
//! ```
//!
//! This pays only if the clients return in a small part of the time of a write. So the wait is short, and is
//! tried less often after each failure. There is no wait after a single entry if no other one is queued. A
//! follower behaves in the same way, because its entries arrive in the same rhythm.

use std::time::Duration;

/// Longest wait of the disk thread for the clients of its last write, in microseconds.
const RETURN_WAIT_US_MAX: u64 = 2000;
/// Largest number of writes between two such waits if they fail. Fewer than one write in a hundred is then
/// delayed in vain.
const RETURN_PAUSE_WRITES_MAX: u32 = 256;

/// Wait for the clients whose entries were written last.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ReturnWait {
    /// Number of queued entries that ends the wait.
    pub(super) entries: usize,
    /// Longest duration of the wait.
    pub(super) limit: Duration,
}

/// Results of the recent waits.
#[derive(Debug, Default)]
pub(super) struct GroupCommit {
    /// Number of writes without a wait after the last failure. 0 after a success.
    pause_writes: u32,
    /// Number of these writes that are still to come.
    writes_left: u32,
}

impl GroupCommit {
    /// Returns the wait after a write of `written` entries, during which `queued` further ones have arrived.
    pub(super) fn wait_after(&mut self, written: usize, queued: usize, took: Duration) -> Option<ReturnWait> {
        if written + queued < 2 {
            return None;
        }
        if self.writes_left > 0 {
            self.writes_left -= 1;
            return None;
        }
        let limit = (took / 2).min(Duration::from_micros(RETURN_WAIT_US_MAX));
        Some(ReturnWait { entries: written + queued, limit })
    }

    /// Records whether all entries have arrived within the limit of a wait.
    pub(super) fn note_result(&mut self, have_arrived: bool) {
        let longer = (self.pause_writes * 2).clamp(1, RETURN_PAUSE_WRITES_MAX);
        self.pause_writes = if have_arrived { 0 } else { longer };
        self.writes_left = self.pause_writes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WRITE: Duration = Duration::from_micros(600);

    /// Returns after how many of the writes the disk thread waits.
    fn waits(group_commit: &mut GroupCommit, writes: u32, clients_return: bool) -> u32 {
        let mut waits = 0;
        for _ in 0..writes {
            if group_commit.wait_after(8, 8, WRITE).is_some() {
                group_commit.note_result(clients_return);
                waits += 1;
            }
        }
        waits
    }

    #[test]
    fn a_single_entry_is_followed_by_no_wait() {
        assert_eq!(GroupCommit::default().wait_after(1, 0, WRITE), None);
    }

    #[test]
    fn the_wait_for_both_groups_takes_at_most_half_a_write_and_stays_short_on_a_stalled_disk() {
        let wait = |took| GroupCommit::default().wait_after(5, 3, took).unwrap();
        assert_eq!(wait(WRITE), ReturnWait { entries: 8, limit: WRITE / 2 });
        assert_eq!(wait(Duration::from_secs(5)).limit, Duration::from_micros(RETURN_WAIT_US_MAX));
    }

    #[test]
    fn waits_become_rare_while_they_fail_and_resume_when_clients_return_in_time() {
        let mut group_commit = GroupCommit::default();
        let writes = 100 * RETURN_PAUSE_WRITES_MAX;
        assert!((90..=110).contains(&waits(&mut group_commit, writes, false)));
        assert!(waits(&mut group_commit, writes, true) >= writes - RETURN_PAUSE_WRITES_MAX);
    }

    #[test]
    fn two_clients_are_enough_for_a_wait() {
        for (written, queued) in [(1, 1), (2, 0)] {
            let wait = GroupCommit::default().wait_after(written, queued, WRITE);
            assert_eq!(wait.map(|wait| wait.entries), Some(2));
        }
    }
}

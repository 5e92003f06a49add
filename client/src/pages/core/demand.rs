//! Rule for when a process asks for a lease. A lease delays the next write, and a refusal costs a request.

use std::time::Duration;

/// Number of reads in a row that must have found nothing new.
const QUIET_READS: u32 = 4;
/// Shortest pause after a refusal.
const PAUSE_MIN: Duration = Duration::from_micros(200);
/// Longest pause after a refusal, which a process reaches if the leader has turned leases off.
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// Recent reads and refusals of one database.
#[derive(Debug, Default)]
pub struct Demand {
    quiet_reads: u32,
    /// Time of the first refusal since the last lease.
    refused_since: Option<Duration>,
    pause_end: Duration,
}

impl Demand {
    /// Notes a read that had to ask the leader. Returns whether the process should ask for a lease.
    pub fn note_read(&mut self, found_change: bool, now: Duration) -> bool {
        self.quiet_reads = if found_change { 0 } else { self.quiet_reads.saturating_add(1) };
        self.quiet_reads >= QUIET_READS && now >= self.pause_end
    }

    /// Notes the answer to WATCH. The pause after a refusal is a quarter of the time for which they last.
    pub fn note_answer(&mut self, is_granted: bool, now: Duration) {
        self.quiet_reads = 0;
        if is_granted {
            self.refused_since = None;
        } else {
            let since = *self.refused_since.get_or_insert(now);
            self.pause_end = now + (now.saturating_sub(since) / 4).clamp(PAUSE_MIN, PAUSE_MAX);
        }
    }

    /// Notes a commit of this process.
    pub fn note_write(&mut self) {
        self.quiet_reads = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fourth_quiet_read_in_a_row_asks() {
        let mut demand = Demand::default();
        let changes = [false, false, false, true, false, false, false, false];
        let asks = changes.map(|found_change| demand.note_read(found_change, Duration::ZERO));
        assert_eq!(asks, [false, false, false, false, false, false, false, true]);
    }

    #[test]
    fn a_leader_without_leases_gets_ten_requests_a_second() {
        let mut demand = Demand::default();
        let mut requests = 0;
        for now in (0..2_000_000).step_by(50).map(Duration::from_micros) {
            if demand.note_read(false, now) {
                demand.note_answer(false, now);
                requests += u32::from(now.as_secs() == 1);
            }
        }
        assert_eq!(requests, 10);
    }
}

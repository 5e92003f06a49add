//! Pace of the writes to the log, which decides whether [segments](super::segment_pool) are filled with
//! zeros. The disk thread owns it.
//!
//! Zeros save about 0.1 ms of each write, and double the bytes that wear the disk. That is worth it only if
//! the next write follows at once: many clients keep the disk busy, or one waits for each commit. The pauses
//! between the writes show this on a disk of any speed.

use std::time::{Duration, Instant};

/// Average size of the writes from which zeros cost more time than they save, in bytes. A disk with 250 MB/s
/// writes that many zeros in the time that they save an append.
const LARGE_BATCH_BYTES: usize = 32 << 10;
/// Average pause between two writes below which a load is heavy. With longer ones, zeros would make a client
/// less than 4 % faster.
const SHORT_PAUSE: Duration = Duration::from_micros(2500);
/// Lead from which a load is heavy. It takes 200 writes without a pause, so a short burst gets no zeros.
const HEAVY_LEAD: Duration = Duration::from_millis(500);

/// Sizes of the recent writes, and the pauses between them.
#[derive(Default)]
pub(super) struct Pace {
    /// Moving average of the sizes, in bytes.
    batch_bytes: usize,
    /// Time by which the writes are ahead of a load with [`SHORT_PAUSE`], at most twice [`HEAVY_LEAD`].
    lead: Duration,
    /// End of the last write.
    ended_at: Option<Instant>,
}

impl Pace {
    /// Notes the beginning of a write.
    pub(super) fn write_begins(&mut self, now: Instant, size_bytes: usize) {
        self.batch_bytes = self.batch_bytes - self.batch_bytes / 16 + size_bytes / 16;
        let pause = self.ended_at.map_or(SHORT_PAUSE, |ended_at| now.saturating_duration_since(ended_at));
        self.lead = (self.lead + SHORT_PAUSE).saturating_sub(pause).min(2 * HEAVY_LEAD);
    }

    /// Notes the end of that write.
    pub(super) fn write_ended(&mut self, now: Instant) {
        self.ended_at = Some(now);
    }

    /// Whether small writes follow each other closely.
    pub(super) fn gains_from_zeros(&self) -> bool {
        self.lead >= HEAVY_LEAD && self.batch_bytes < LARGE_BATCH_BYTES
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_load_of_small_writes_with_short_pauses_gains_from_zeros() {
        let mut pace = Pace::default();
        let mut now = Instant::now();
        for (load, writes, size_bytes, write_us, pause_us, gains) in [
            ("40 a second", 1000, 8192, 300, 24_700, false),
            ("40 a second on a slow disk", 1000, 8192, 20_000, 5000, false),
            ("300 a second", 1000, 8192, 300, 3000, false),
            ("a burst", 150, 8192, 300, 0, false),
            ("one client", 1000, 8192, 300, 200, true),
            ("a stall", 1, 8192, 300, 300_000, true),
            ("large writes", 20, 2 * LARGE_BATCH_BYTES, 300, 0, false),
            ("one client on a slow disk", 1000, 8192, 20_000, 200, true),
            ("a light second", 40, 8192, 300, 24_700, false),
        ] {
            for _ in 0..writes {
                now += Duration::from_micros(pause_us);
                pace.write_begins(now, size_bytes);
                now += Duration::from_micros(write_us);
                pace.write_ended(now);
            }
            assert_eq!(pace.gains_from_zeros(), gains, "{load}");
        }
    }
}

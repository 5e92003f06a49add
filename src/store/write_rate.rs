//! Measures the rate of writes to the Raft log, to decide whether log files should be filled with zeros in
//! advance.
//!
//! A synced write into blocks that already contain zeros is about 0.1 ms faster than a write into blocks that
//! are only reserved with `fallocate`, because the file system need not update its own metadata. But writing
//! the zeros first doubles the bytes that wear the disk. The zeros are worthwhile only if the writes are
//! small and each write follows the previous write at once, as when many clients keep the disk busy or one
//! client commits in a tight loop.
//!
//! [`WriteRate`] recognises such a load from the sizes of the writes and the pauses between them. A pause is
//! the time from the end of one write to the start of the next.
//!
//! `WriteRate` keeps a score in milliseconds, the *credit*. Each write changes the credit by 2.5 ms minus the
//! preceding pause, so short pauses raise the credit and long pauses lower it. Zeros are recommended while
//! the credit is at least 500 ms and the average write is smaller than 32 KiB. For example, with pauses of
//! 0.5 ms, each write adds 2 ms, so zeros start after 250 writes. With pauses of 5 ms, they never start.
//!
//! The thread that writes the log owns the `WriteRate`, and [`segment_pool`](super::segment_pool) writes the
//! zeros.

use std::time::{Duration, Instant};

/// If the average write has at least this many bytes, zeros cost more time than they save. A disk with 250
/// MB/s needs as long to write this many zeros as the zeros save on one append.
const LARGE_BATCH_BYTES: usize = 32 << 10;
/// A load counts as heavy if the average pause between two writes is shorter than this. With longer pauses,
/// zeros would make a client less than 4 % faster.
const SHORT_PAUSE: Duration = Duration::from_micros(2500);
/// The value of `WriteRate::lead` from which a load counts as heavy. Reaching it takes at least 200 writes,
/// so a short burst gets no zeros.
const HEAVY_LEAD: Duration = Duration::from_millis(500);

/// A summary of the sizes of the recent writes and of the pauses between them. The duration of the writes
/// themselves is not measured, so the same thresholds work for a disk of any speed.
#[derive(Default)]
pub(super) struct WriteRate {
    /// Exponential moving average of the sizes of the writes, in bytes.
    batch_bytes: usize,
    /// The credit: how far the writes are ahead of a load that pauses for [`SHORT_PAUSE`] before each write.
    /// Limited to twice [`HEAVY_LEAD`].
    lead: Duration,
    /// The time at which the last write ended.
    ended_at: Option<Instant>,
}

impl WriteRate {
    /// Records that a write of `size_bytes` starts at `now`.
    pub(super) fn write_begins(&mut self, now: Instant, size_bytes: usize) {
        self.batch_bytes = self.batch_bytes - self.batch_bytes / 16 + size_bytes / 16;
        let pause = self.ended_at.map_or(SHORT_PAUSE, |ended_at| now.saturating_duration_since(ended_at));
        self.lead = (self.lead + SHORT_PAUSE).saturating_sub(pause).min(2 * HEAVY_LEAD);
    }

    /// Records that the current write has ended at `now`.
    pub(super) fn write_ended(&mut self, now: Instant) {
        self.ended_at = Some(now);
    }

    /// Returns whether the recent writes were small and frequent enough to make zeros worthwhile.
    pub(super) fn gains_from_zeros(&self) -> bool {
        self.lead >= HEAVY_LEAD && self.batch_bytes < LARGE_BATCH_BYTES
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_sustained_load_of_small_writes_with_short_pauses_gains_from_zeros() {
        let mut pace = WriteRate::default();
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

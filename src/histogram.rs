//! Records the distribution of durations, such as the latency of requests or disk writes, for a node's status
//! and metrics.
//!
//! Durations are recorded on hot paths and from many threads, so recording must not take a lock. A
//! [`Histogram`] is therefore a fixed array of atomic counters, and adding a duration takes a few
//! nanoseconds. Each counter is a bucket whose upper limit is twice that of the previous bucket, from 4
//! microseconds to 16.8 seconds. The price is precision: a reported percentile can be up to twice the true
//! value.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// Number of buckets with an upper limit. Each limit is twice the previous limit, from 4 microseconds to 16.8
/// s.
const LIMITS: usize = 23;
const FIRST_LIMIT_US: u64 = 4;

/// Lock-free histogram of durations, to which any number of threads may add.
#[derive(Debug, Default)]
pub struct Histogram {
    // The first fields share a cache line, so that adding a short duration touches only one cache line.
    total_ns: AtomicU64,
    longest_ns: AtomicU64,
    /// Number of durations in each bucket. Bucket n counts the durations above `limit(n - 1)` and up to
    /// `limit(n)`. The last bucket counts the durations above all limits.
    counts: [AtomicU64; LIMITS + 1],
}

/// Copy of the counters of a [`Histogram`] at one moment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Distribution {
    /// Number of recorded durations.
    pub count: u64,
    /// Sum of all recorded durations.
    pub total: Duration,
    /// Longest recorded duration.
    pub longest: Duration,
    counts: [u64; LIMITS + 1],
}

fn limit(number: usize) -> Duration {
    Duration::from_micros(FIRST_LIMIT_US << number)
}

impl Histogram {
    /// Records one duration.
    pub fn add(&self, duration: Duration) {
        let ns = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        let quotient = ns.saturating_sub(1) / (FIRST_LIMIT_US * 1000);
        let number = (u64::BITS - quotient.leading_zeros()) as usize;
        self.counts[number.min(LIMITS)].fetch_add(1, Relaxed);
        self.total_ns.fetch_add(ns, Relaxed);
        // A load is cheaper than an atomic update, and a new maximum is rare.
        if ns > self.longest_ns.load(Relaxed) {
            self.longest_ns.fetch_max(ns, Relaxed);
        }
    }

    /// Returns a copy of the current counters.
    pub fn distribution(&self) -> Distribution {
        let counts = self.counts.each_ref().map(|count| count.load(Relaxed));
        Distribution {
            count: counts.iter().sum(),
            total: Duration::from_nanos(self.total_ns.load(Relaxed)),
            longest: Duration::from_nanos(self.longest_ns.load(Relaxed)),
            counts,
        }
    }
}

impl Distribution {
    /// Returns the cumulative buckets: each upper limit, with the number of durations that do not exceed that
    /// limit.
    pub fn up_to(&self) -> impl Iterator<Item = (Duration, u64)> {
        let mut sum = 0;
        self.counts[..LIMITS].iter().enumerate().map(move |(number, count)| {
            sum += count;
            (limit(number), sum)
        })
    }

    /// Returns a duration that `percent` percent of the recorded durations do not exceed, or `None` if
    /// nothing was recorded. Only the limits of the buckets are known, so the result may be up to twice the
    /// exact percentile.
    pub fn percentile(&self, percent: u64) -> Option<Duration> {
        let rank = (u128::from(self.count) * u128::from(percent)).div_ceil(100);
        let found = self.up_to().find(|(_, count)| u128::from(*count) >= rank);
        (self.count > 0).then(|| found.map_or(self.longest, |(limit, _)| limit.min(self.longest)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_counts_up_to_the_first_limit_that_it_does_not_exceed() {
        for number in 0..LIMITS {
            let histogram = Histogram::default();
            histogram.add(limit(number));
            histogram.add(limit(number) + Duration::from_nanos(1));
            let counts: Vec<_> = histogram.distribution().up_to().map(|(_, count)| count).collect();
            let expected: Vec<_> =
                (0..LIMITS).map(|n| u64::from(n >= number) + u64::from(n > number)).collect();
            assert_eq!(counts, expected, "{number}");
        }
        let histogram = Histogram::default();
        [Duration::ZERO, Duration::MAX].into_iter().for_each(|duration| histogram.add(duration));
        assert_eq!((histogram.distribution().count, histogram.distribution().counts[LIMITS]), (2, 1));
    }

    #[test]
    fn percentiles_are_at_most_twice_too_long() {
        let histogram = Histogram::default();
        assert_eq!(histogram.distribution().percentile(50), None);
        (1..=1000).for_each(|ms| histogram.add(Duration::from_millis(ms)));
        let found = histogram.distribution();
        assert_eq!(found.total, Duration::from_millis(500_500));
        for percent in [1, 50, 90, 99, 100] {
            let ms = found.percentile(percent).unwrap().as_millis();
            let exact = u128::from(percent) * 10;
            assert!((exact..=2 * exact).contains(&ms), "{percent}: {ms} ms");
        }
        assert_eq!(found.percentile(100), Some(Duration::from_secs(1)));
    }
}

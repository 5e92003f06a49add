//! Histogram of durations. Any number of threads may add to it, each in a few nanoseconds and without a lock.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// Number of limits. Each is twice the previous one: from 4 us to 16.8 s.
const LIMITS: usize = 23;
const FIRST_LIMIT_US: u64 = 4;

/// Histogram of durations.
#[derive(Debug, Default)]
pub struct Histogram {
    // The first fields share a cache line, so that adding a short duration touches only one.
    total_ns: AtomicU64,
    longest_ns: AtomicU64,
    /// Durations above the previous limit and up to that with the same number. The last count is that of
    /// durations above all limits.
    counts: [AtomicU64; LIMITS + 1],
}

/// Content of a histogram at one moment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Distribution {
    /// Number of durations.
    pub count: u64,
    /// Sum of the durations.
    pub total: Duration,
    /// Longest duration.
    pub longest: Duration,
    counts: [u64; LIMITS + 1],
}

fn limit(number: usize) -> Duration {
    Duration::from_micros(FIRST_LIMIT_US << number)
}

impl Histogram {
    /// Adds a duration.
    pub fn add(&self, duration: Duration) {
        let ns = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        let quotient = ns.saturating_sub(1) / (FIRST_LIMIT_US * 1000);
        let number = (u64::BITS - quotient.leading_zeros()) as usize;
        self.counts[number.min(LIMITS)].fetch_add(1, Relaxed);
        self.total_ns.fetch_add(ns, Relaxed);
        // Reading is cheaper than writing, and nearly always enough.
        if ns > self.longest_ns.load(Relaxed) {
            self.longest_ns.fetch_max(ns, Relaxed);
        }
    }

    /// Returns the content.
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
    /// Returns the limits, each with the number of durations up to it.
    pub fn up_to(&self) -> impl Iterator<Item = (Duration, u64)> {
        let mut sum = 0;
        self.counts[..LIMITS].iter().enumerate().map(move |(number, count)| {
            sum += count;
            (limit(number), sum)
        })
    }

    /// Returns a duration that so many percent of all durations do not exceed. It is at most twice as long as
    /// the shortest such duration, because only the limits are known. `None` if there are no durations.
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

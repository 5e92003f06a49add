//! Rules for the pages that a miss fetches. A round trip costs as much as dozens of pages, so one lookup
//! fetches only its own, and many lookups cost about one scan.
//!
//! | misses | pages | bound |
//! |---|---|---|
//! | follow each other | twice as many as the last time, from the missing one on | one READ |
//! | scattered | half as many as there were recent misses, around the missing one | also the free cache |

use std::ops::Range;
use std::time::Duration;

use crate::wire::pages::READ_PAGES_MAX;

/// Time without a miss that halves their count.
const HALF_LIFE: Duration = Duration::from_secs(1);
/// Number of pages that a READ may fetch however small the cache is.
const SMALL_READ_PAGES: usize = 64;
/// Size of the cache as a multiple of a larger READ, whose buffer adds to it.
const CACHE_READS_MIN: usize = 16;

/// Recent misses of one database.
#[derive(Debug, Default)]
pub struct Misses {
    count: u32,
    last_at: Duration,
}

impl Misses {
    /// Notes a miss, and returns the count.
    pub fn note(&mut self, now: Duration) -> u32 {
        let halvings = now.saturating_sub(self.last_at).div_duration_f32(HALF_LIFE) as u32;
        self.last_at = now;
        self.count = (self.count.checked_shr(halvings).unwrap_or(0) + 1).min(2 * READ_PAGES_MAX);
        self.count
    }
}

/// Page that a transaction needs, and the cache does not have.
#[derive(Debug, Clone)]
pub struct Miss {
    /// Number of the page.
    pub number: u32,
    /// Size of the database in pages.
    pub size: u32,
    /// Pages that the connection has fetched last.
    pub previous: Range<u32>,
    /// Result of [`Misses::note`].
    pub recent_misses: u32,
    /// Size of the cache in pages.
    pub cache_pages: usize,
}

impl Miss {
    /// Returns the pages to fetch, if the cache has room for `spare_pages` that nobody has asked for.
    pub fn pages_to_fetch(&self, spare_pages: usize, is_cached: impl Fn(u32) -> bool) -> Range<u32> {
        let most =
            (self.cache_pages / CACHE_READS_MIN).clamp(SMALL_READ_PAGES, READ_PAGES_MAX as usize) as u32;
        let mut pages =
            self.number..self.number + self.scan_pages().clamp(1, most).min(self.size - self.number + 1);
        while pages.len() > 1 && is_cached(pages.end - 1) {
            pages.end -= 1;
        }
        let wanted = spare_pages.min(most.min(self.recent_misses / 2) as usize);
        while pages.len() < wanted && pages.end <= self.size && !is_cached(pages.end) {
            pages.end += 1;
        }
        while pages.len() < wanted && pages.start > 1 && !is_cached(pages.start - 1) {
            pages.start -= 1;
        }
        pages
    }

    /// Returns the miss that will follow the fetch of these pages, if this one belongs to a long scan.
    pub fn next_of_scan(&self, fetched: &Range<u32>) -> Option<Miss> {
        let is_long = self.scan_pages() as usize > SMALL_READ_PAGES && fetched.len() >= SMALL_READ_PAGES;
        let next = Miss { number: fetched.end, previous: fetched.clone(), recent_misses: 0, ..*self };
        (is_long && next.number <= self.size).then_some(next)
    }

    /// Returns the number of pages for a scan. That skips the pages of other trees and those in the cache, so
    /// a miss continues the last one if it is not far beyond its end.
    fn scan_pages(&self) -> u32 {
        let previous = self.previous.len() as u32;
        match self.number.checked_sub(self.previous.end) {
            Some(gap) if gap <= previous => 2 * previous,
            _ => 1,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    const SIZE: u32 = 10_000;

    /// Returns the numbers of requests and of fetched pages.
    fn cost(reads: impl IntoIterator<Item = u32>, capacity: usize, pause: Duration) -> (usize, usize) {
        let mut cached = HashSet::new();
        let mut misses = Misses::default();
        let mut requests: Vec<Range<u32>> = Vec::new();
        for (step, number) in (0..).zip(reads) {
            if !cached.contains(&number) {
                let previous = requests.last().cloned().unwrap_or_default();
                let miss = Miss {
                    number,
                    size: SIZE,
                    previous,
                    recent_misses: misses.note(pause * step),
                    cache_pages: capacity,
                };
                let spare_pages = capacity.saturating_sub(cached.len());
                let pages = miss.pages_to_fetch(spare_pages, |number| cached.contains(&number));
                assert!(pages.contains(&number) && pages.start >= 1 && pages.end <= SIZE + 1);
                assert!(pages.len() <= READ_PAGES_MAX as usize);
                cached.extend(pages.clone());
                requests.push(pages);
            }
        }
        (requests.len(), requests.iter().map(Range::len).sum())
    }

    fn scattered(count: u32) -> impl Iterator<Item = u32> {
        (1..=count).map(|step| step * 6181 % SIZE + 1)
    }

    #[test]
    fn many_lookups_and_a_scan_in_either_direction_fetch_each_page_about_once_in_few_requests() {
        let habits: [(Vec<u32>, _); 3] =
            [(scattered(5000).collect(), 350), ((1..=SIZE).collect(), 50), ((1..=SIZE).rev().collect(), 210)];
        for (reads, requests_max) in habits {
            let (requests, pages) = cost(reads, usize::MAX, Duration::ZERO);
            assert!(requests <= requests_max && pages <= SIZE as usize * 11 / 10, "{requests} {pages}");
        }
    }

    #[test]
    fn one_lookup_rare_lookups_and_a_full_cache_fetch_nothing_else() {
        assert_eq!(cost(scattered(3), usize::MAX, Duration::ZERO), (3, 3));
        assert_eq!(cost(scattered(500), usize::MAX, HALF_LIFE), (500, 500));
        assert_eq!(cost(scattered(500), 0, Duration::ZERO), (500, 500));
    }
}

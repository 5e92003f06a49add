//! Decides how many database pages to fetch from the cluster when a page is missing from the client's cache.
//!
//! An application can run SQLite in its own process, while the database is stored in the cluster. This client
//! library then fetches the pages that SQLite reads, and caches them. A network round trip costs as much as
//! transferring dozens of pages, so fetching one page at a time would make a table scan very slow. But always
//! fetching many pages would slow down a single lookup. So the number of pages in a request adapts to the
//! pattern of the cache misses:
//!
//! * If a miss continues where the previous request ended, SQLite is probably scanning. The client then
//!   fetches twice as many pages as last time, up to 256. For example, a scan that starts at page 10 fetches
//!   page 10, then 11 to 12, then 13 to 16, and so on.
//! * If the misses are scattered, the client counts them, and halves the count for each full second without a
//!   miss. The number of pages that it fetches is half of that count. For example, the 20th miss in quick
//!   succession fetches the missing page and 9 neighbouring pages. The extra pages are only a guess, so they
//!   are fetched only while the cache has free room for them.
//!
//! As a result, a single lookup fetches only the pages that it needs. Many lookups in quick succession fill
//! the cache with a few large requests, as a scan does.

use std::ops::Range;
use std::time::Duration;

use crate::wire::pages::READ_PAGES_MAX;

/// Time without a miss after which the count of recent misses is halved.
const HALF_LIFE: Duration = Duration::from_secs(1);
/// Number of pages that a READ may always fetch, however small the cache is.
const SMALL_READ_PAGES: usize = 64;
/// A READ above [`SMALL_READ_PAGES`] is limited to the size of the cache divided by this number, because its
/// buffer takes memory in addition to the cache.
const CACHE_READS_MIN: usize = 16;

/// Decaying count of the recent cache misses of one database.
#[derive(Debug, Default)]
pub struct Misses {
    count: u32,
    last_at: Duration,
}

impl Misses {
    /// Records a miss, and returns the number of recent misses including this one.
    pub fn note(&mut self, now: Duration) -> u32 {
        let halvings = now.saturating_sub(self.last_at).div_duration_f32(HALF_LIFE) as u32;
        self.last_at = now;
        self.count = (self.count.checked_shr(halvings).unwrap_or(0) + 1).min(2 * READ_PAGES_MAX);
        self.count
    }
}

/// Cache miss: a page that a transaction needs and the cache does not have, with the context for prefetching.
#[derive(Debug, Clone)]
pub struct Miss {
    /// Number of the missing page.
    pub number: u32,
    /// Size of the database in pages.
    pub size: u32,
    /// Pages that this connection fetched with its previous READ.
    pub previous: Range<u32>,
    /// Number of recent misses, from [`Misses::note`].
    pub recent_misses: u32,
    /// Capacity of the cache in pages.
    pub cache_pages: usize,
}

impl Miss {
    /// Returns the range of pages to fetch, which includes the missing page. `spare_pages` is the free room
    /// in the cache for pages that are fetched on speculation.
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

    /// If this miss belongs to a long scan, predicts the miss that will follow once the pages `fetched` have
    /// been read.
    pub fn next_of_scan(&self, fetched: &Range<u32>) -> Option<Miss> {
        let is_long = self.scan_pages() as usize > SMALL_READ_PAGES && fetched.len() >= SMALL_READ_PAGES;
        let next = Miss { number: fetched.end, previous: fetched.clone(), recent_misses: 0, ..*self };
        (is_long && next.number <= self.size).then_some(next)
    }

    /// Returns how many pages to fetch if this miss continues a scan, and 1 otherwise. A scan skips pages of
    /// other b-trees and pages that are cached, so a miss also counts as sequential if it is a little beyond
    /// the previous READ.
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
        let access_patterns: [(Vec<u32>, _); 3] =
            [(scattered(5000).collect(), 350), ((1..=SIZE).collect(), 50), ((1..=SIZE).rev().collect(), 210)];
        for (reads, requests_max) in access_patterns {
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

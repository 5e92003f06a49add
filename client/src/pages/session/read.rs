//! Serves the page reads of an application's own SQLite during a transaction on a replicated database.
//!
//! Every page must come from the version of the database at which the transaction began, and a network round
//! trip for each page would be slow. So a read looks first in the process's page cache, and then among the
//! pages that this connection fetched last. On a miss, it fetches the page from a follower if one is much
//! closer than the leader, and otherwise from the leader. Each request names the transaction's version, so
//! any server returns the same content.
//!
//! A fetch also brings neighbouring pages that are likely to be needed soon. During a long scan, the next
//! range is requested while SQLite is still reading the current one.

use std::cell::{Cell, RefCell};
use std::ops::Range;

use super::PageSession;
use super::failure::TransactionStep;
use super::fetched::FetchedPages;
use crate::pages::core::{Cache, CacheSnapshot, Miss};
use crate::pages::error::{Error, IOERR_READ};
use crate::pages::now;
use crate::pages::read_ahead::ReadAhead;
use crate::wire::pages::{Operation, Wants};

impl PageSession {
    /// Fills `buffer` with the part of page `number` that starts at `offset`, as of the open transaction.
    ///
    /// # Panics
    /// Panics if the requested part extends beyond the end of the page.
    pub fn read(&mut self, number: u32, offset: usize, buffer: &mut [u8]) -> Result<(), Error> {
        let part = offset..offset + buffer.len();
        let copy_if_cached = |cache: &Cache| {
            let Some(page) = cache.get(&self.snapshot, number) else { return false };
            buffer.copy_from_slice(&page[part.clone()]);
            true
        };
        if self.database.with_cache(copy_if_cached) {
            return Ok(());
        }
        if self.fetched.page(number).is_none() {
            self.fetch(number)?;
        }
        buffer.copy_from_slice(&self.fetched.page(number).expect("the page was fetched")[part]);
        Ok(())
    }

    /// Fetches a page into `self.fetched`, together with pages that are likely to be needed soon.
    fn fetch(&mut self, number: u32) -> Result<(), Error> {
        let size = self.snapshot.size;
        if number == 0 || number > size {
            let problem = format!("there is no page {number} among its {size}: run PRAGMA integrity_check");
            return Err(self.error(IOERR_READ, problem));
        }
        self.fetched.free();
        let recent_misses = self.database.with_entry(|entry| entry.misses.note(now()));
        let miss = Miss {
            number,
            size,
            previous: self.fetched.numbers.clone(),
            recent_misses,
            cache_pages: self.options.cache_pages,
        };
        self.fetched = match self.take_read_ahead(Some(number)) {
            Some(fetched) => fetched,
            None => self.fetch_now(&miss)?,
        };
        if let Some(next) = miss.next_of_scan(&self.fetched.numbers).filter(|_| self.may_use_any_channel()) {
            let numbers = self.database.pages_to_fetch(&self.snapshot, &next);
            self.ahead = ReadAhead::send(&self.database, self.snapshot, numbers).map(Box::new);
        }
        self.add_to_cache(&self.snapshot, &self.fetched);
        Ok(())
    }

    /// Whether requests may use channels other than the session's own, which is the case while it holds no
    /// write lock. The leader takes the lock away from a channel that stays silent for too long, so a writer
    /// sends its reads on that channel.
    fn may_use_any_channel(&self) -> bool {
        !self.lock.is_held()
    }

    fn add_to_cache(&self, snapshot: &CacheSnapshot, fetched: &FetchedPages) {
        self.database.change_cache(|cache| {
            for (number, page) in fetched.pages() {
                cache.insert(snapshot, number, page);
            }
        });
    }

    /// Waits for the pages of the pending read-ahead, if there is one. Returns them if they include the page
    /// `needed`. Otherwise offers them to the cache.
    pub(super) fn take_read_ahead(&mut self, needed: Option<u32>) -> Option<FetchedPages> {
        let ahead = self.ahead.take()?;
        let snapshot = ahead.snapshot;
        let numbers = ahead.numbers.clone();
        let fetched = FetchedPages::decode(ahead.receive(&self.database)?, &numbers, numbers.start).ok()?;
        let is_current = snapshot.version.digest == self.snapshot.version.digest;
        if is_current && needed.is_some_and(|needed| fetched.numbers.contains(&needed)) {
            return Some(fetched);
        }
        self.add_to_cache(&snapshot, &fetched);
        None
    }

    fn fetch_now(&mut self, miss: &Miss) -> Result<FetchedPages, Error> {
        let numbers = self.database.pages_to_fetch(&self.snapshot, miss);
        if self.may_use_any_channel() {
            let request = self.database.request(Operation::read(self.snapshot.version, &numbers));
            let answer = self.database.read_nearby(self.program, &request, miss.recent_misses);
            if let Some(Ok(fetched)) =
                answer.map(|answer| FetchedPages::decode(answer, &numbers, miss.number))
            {
                return Ok(fetched);
            }
        }
        self.fetch_from_leader(miss.number, numbers)
    }

    /// Fetches the pages `numbers` from the leader. A retry asks only for the page `needed`, because the
    /// leader may have refused for lack of memory.
    fn fetch_from_leader(&mut self, needed: u32, numbers: Range<u32>) -> Result<FetchedPages, Error> {
        let version = self.snapshot.version;
        let numbers = RefCell::new(numbers);
        let is_retry = Cell::new(false);
        let operation = |_| {
            if is_retry.replace(true) {
                numbers.replace(needed..needed + 1);
            }
            Operation::read(version, &numbers.borrow())
        };
        let decode = |answer| FetchedPages::decode(answer, &numbers.borrow(), needed);
        let answer =
            self.ask(TransactionStep::Read, self.options.timeout, operation, Wants::default(), decode);
        // Drop the cached version. Otherwise the next transaction would begin on the same version, which the
        // servers may no longer have.
        if answer.is_err() && self.options.identity.max_age.is_some() {
            self.database.end_lease();
        }
        let (fetched, sent) = answer?;
        if let Some(sent) = sent {
            self.database.with_entry(|entry| entry.leases.demand.note_round_trip(now().saturating_sub(sent)));
        }
        Ok(fetched)
    }
}

//! Pages of a transaction: from the cache, from a near follower, or from the leader.

use std::cell::{Cell, RefCell};
use std::ops::Range;

use super::Session;
use super::failure::Stage;
use super::fetched::Fetched;
use crate::pages::core::{Cache, Miss, Snapshot};
use crate::pages::error::{Error, IOERR_READ};
use crate::pages::now;
use crate::wire::pages::{Operation, Version, Wants};

impl Session {
    /// Copies the part of a page that begins at `offset`.
    ///
    /// # Panics
    /// If the part ends beyond the page.
    pub fn read(&mut self, number: u32, offset: usize, buffer: &mut [u8]) -> Result<(), Error> {
        let part = offset..offset + buffer.len();
        let copy = |cache: &Cache| {
            cache.get(&self.snapshot, number).map(|page| buffer.copy_from_slice(&page[part.clone()]))
        };
        if self.database.with_cache(copy).is_some() {
            return Ok(());
        }
        if self.fetched.page(number).is_none() {
            self.fetch(number)?;
        }
        buffer.copy_from_slice(&self.fetched.page(number).expect("the page was fetched")[part]);
        Ok(())
    }

    /// Fetches a page, with those that are likely to be needed soon.
    fn fetch(&mut self, number: u32) -> Result<(), Error> {
        let Snapshot { version, size, .. } = self.snapshot;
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
        let numbers = self.database.pages_to_fetch(&self.snapshot, &miss);
        // A leader ends a write transaction whose client is silent for too long.
        let request = self.lane.is_none().then(|| self.database.request(read(version, &numbers)));
        let nearby = request.and_then(|read| self.database.read_nearby(self.program, &read, recent_misses));
        self.fetched = match nearby.map(|answer| Fetched::decode(answer, &numbers, number)) {
            Some(Ok(fetched)) => fetched,
            _ => self.fetch_from_leader(number, numbers)?,
        };
        self.database.change_cache(|cache| {
            self.fetched.pages().for_each(|(number, page)| cache.insert(&self.snapshot, number, page));
        });
        Ok(())
    }

    /// Asks for these pages. A retry asks only for the needed one, because the leader may lack memory.
    fn fetch_from_leader(&mut self, needed: u32, numbers: Range<u32>) -> Result<Fetched, Error> {
        let version = self.snapshot.version;
        let numbers = RefCell::new(numbers);
        let is_retry = Cell::new(false);
        let operation = |_| {
            if is_retry.replace(true) {
                numbers.replace(needed..needed + 1);
            }
            read(version, &numbers.borrow())
        };
        let decode = |answer| Fetched::decode(answer, &numbers.borrow(), needed);
        let answer = self.ask(Stage::Read, self.options.timeout, operation, Wants::default(), decode);
        // Otherwise the next transaction would begin on the same version, which may be lost.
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

fn read(version: Version, numbers: &Range<u32>) -> Operation {
    Operation::Read { version, first: numbers.start, count: numbers.len() as u32 }
}

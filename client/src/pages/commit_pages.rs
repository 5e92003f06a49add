//! Lists the pages of a commit in the order in which the leader wants them, without holding their content.
//!
//! SQLite writes the pages of a transaction in any order, and may write a page several times. The leader
//! wants each page once, by ascending page number. A transaction can be larger than memory, so
//! [`CommitPages`] sorts only the positions of the writes, and reads a page from the disk when it is needed.
//!
//! For example, SQLite writes the pages 7, 2, 9 and 7, and commits a database of 8 pages. The commit consists
//! of write 1 (page 2) and write 3 (the newer page 7). Page 9 is beyond the end of the database.

use std::cell::OnceCell;
use std::cmp::Reverse;

use super::{Error, PAGE_SIZE, PageImage};

/// The written pages of a transaction that are on disk.
pub(crate) trait SpilledPages {
    /// Reads the page of the write with this position among the writes on disk.
    fn read_page(&self, slot: usize, page: &mut PageImage) -> Result<(), Error>;
}

/// Buffer for a page that is read from the disk. It is allocated at its first use.
pub type PageRoom = Option<Box<PageImage>>;

/// The pages that a transaction has changed, by ascending page number.
pub struct CommitPages<'a> {
    /// Size of the database in pages after the commit.
    pub size: u32,
    /// Page number of each write.
    numbers: &'a [u32],
    /// The writes that are part of the commit, as positions in `numbers`.
    order: Vec<u32>,
    /// Content of the first writes. The other writes are in `spilled`.
    in_memory: Vec<&'a PageImage>,
    spilled: Option<&'a dyn SpilledPages>,
    /// Content that is committed in place of the page 1 that SQLite has written.
    pub(crate) first_page: Option<&'a PageImage>,
    failure: OnceCell<Error>,
}

impl<'a> CommitPages<'a> {
    /// Selects the last write of each page up to `size`.
    pub(crate) fn new(
        size: u32,
        numbers: &'a [u32],
        in_memory: Vec<&'a PageImage>,
        spilled: Option<&'a dyn SpilledPages>,
    ) -> CommitPages<'a> {
        let mut order: Vec<u32> = (0..numbers.len() as u32).collect();
        order.retain(|write| numbers[*write as usize] <= size);
        order.sort_unstable_by_key(|write| (numbers[*write as usize], Reverse(*write)));
        order.dedup_by_key(|write| numbers[*write as usize]);
        CommitPages { size, numbers, order, in_memory, spilled, first_page: None, failure: OnceCell::new() }
    }

    /// Returns the number of pages.
    pub fn count(&self) -> usize {
        self.order.len()
    }

    /// Returns the page number at a position below [`CommitPages::count`].
    pub fn number(&self, position: usize) -> u32 {
        self.numbers[self.order[position] as usize]
    }

    /// Returns the position of the page with this number, if the commit has that page.
    pub fn position_of(&self, number: u32) -> Option<usize> {
        self.order.binary_search_by_key(&number, |write| self.numbers[*write as usize]).ok()
    }

    /// Returns the page at a position, unless the page is on disk.
    pub(super) fn in_memory(&self, position: usize) -> Option<&'a PageImage> {
        match self.first_page {
            Some(page) if self.number(position) == 1 => Some(page),
            _ => self.in_memory.get(self.order[position] as usize).copied(),
        }
    }

    /// Returns the page at a position. A page that is on disk is read into `room`.
    pub fn page<'b>(&'b self, position: usize, room: &'b mut PageRoom) -> Result<&'b PageImage, Error> {
        if let Some(page) = self.in_memory(position) {
            return Ok(page);
        }
        let spilled = self.spilled.expect("each write is in memory or on disk");
        let page = room.get_or_insert_with(|| Box::new([0; PAGE_SIZE]));
        match spilled.read_page(self.order[position] as usize - self.in_memory.len(), page) {
            Ok(()) => Ok(page),
            Err(error) => Err(self.failure.get_or_init(|| error).clone()),
        }
    }

    /// Returns the first error of [`CommitPages::page`], after which the commit cannot be sent.
    pub(super) fn failure(&self) -> Option<&Error> {
        self.failure.get()
    }
}

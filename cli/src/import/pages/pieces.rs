//! Division of a file into pieces that are committed one after the other into an empty database.
//!
//! Each piece is appended as free pages, so the database stays empty and sound for every SQLite. The first
//! page of a piece is a trunk of the list of free pages, which names the others (SQLite file format, section
//! 1.5). The last commit brings the true content of these trunks and page 1.

use std::io;

use dqlite::tooling::page_copy::LOCK_BYTE_PAGE;

use super::header::{Header, Page};
use super::image::Image;

/// Number of pages in a piece. A trunk can name that many, however many bytes of a page are reserved.
pub const PIECE_PAGES: u32 = 900;

/// Pieces of the pages after page 1.
pub struct Pieces<'a> {
    image: &'a Image,
    /// Number of pages in a piece.
    length: u32,
}

/// Returns the numbers of the pages from `first` to `last` that SQLite uses.
pub fn used(first: u32, last: u32) -> impl Iterator<Item = u32> {
    (first..=last).filter(|number| *number != LOCK_BYTE_PAGE)
}

/// Returns the number of the page that has this many used ones between page 1 and itself.
fn number_at(position: u32) -> u32 {
    position + 2 + u32::from(position + 2 >= LOCK_BYTE_PAGE)
}

/// Returns the number of used pages after page 1, up to the page `last`.
fn used_up_to(last: u32) -> u32 {
    last - 1 - u32::from(last >= LOCK_BYTE_PAGE)
}

impl<'a> Pieces<'a> {
    /// Divides a file into pieces of `length` pages.
    pub fn new(image: &'a Image, length: u32) -> Pieces<'a> {
        Pieces { image, length }
    }

    /// Returns the number of pieces before the last commit, which has the remaining pages.
    pub fn count(&self) -> u32 {
        used_up_to(self.image.size).saturating_sub(1) / self.length
    }

    /// Returns the size of the database with this number of pieces.
    pub fn size_with(&self, count: u32) -> u32 {
        (count * self.length).checked_sub(1).map_or(1, number_at)
    }

    /// Returns the number of pieces that a database of this size may have.
    pub fn count_in(&self, size: u32) -> Option<u32> {
        let count = used_up_to(size.max(1)) / self.length;
        (count <= self.count() && self.size_with(count) == size).then_some(count)
    }

    /// Returns the numbers of the pages in the commit that follows `count` pieces.
    pub fn numbers_after(&self, count: u32) -> Vec<u32> {
        let is_last = count == self.count();
        let trunks = (0..if is_last { count } else { 0 }).map(|piece| self.trunk(piece));
        let last = if is_last { self.image.size } else { self.size_with(count + 1) };
        [1].into_iter().chain(trunks).chain(used(self.size_with(count) + 1, last)).collect()
    }

    /// Returns page 1 of the `empty` database with this number of pieces, which must not be 0.
    pub fn header_with(&self, count: u32, empty: &Header) -> Header {
        empty.with_free_pages(self.size_with(count), count * self.length, self.trunk(count - 1))
    }

    /// Reads a page after page 1 as it is in the database before the last commit.
    pub fn page(&self, number: u32, page: &mut Page) -> io::Result<()> {
        let piece = used_up_to(number - 1) / self.length;
        if number != self.trunk(piece) {
            return self.image.page(number, page);
        }
        let next = piece.checked_sub(1).map_or(0, |earlier| self.trunk(earlier));
        let words = [next, self.length - 1].into_iter().chain(used(number + 1, self.size_with(piece + 1)));
        page.fill(0);
        page.chunks_mut(4).zip(words).for_each(|(place, word)| place.copy_from_slice(&word.to_be_bytes()));
        Ok(())
    }

    fn trunk(&self, piece: u32) -> u32 {
        number_at(piece * self.length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pieces_have_every_page_once_wherever_the_lock_byte_page_is_in_one() {
        // It follows the last page of a piece of 63 pages, and is inside one of 900.
        for (length, beyond) in [(63, 1), (63, 200), (PIECE_PAGES, 1), (PIECE_PAGES, 5000)] {
            let image = Image::of_size(LOCK_BYTE_PAGE + beyond);
            let pieces = Pieces::new(&image, length);
            let mut sent = vec![1];
            for count in 0..pieces.count() {
                sent.extend(&pieces.numbers_after(count)[1..]);
                let size = pieces.size_with(count + 1);
                assert_eq!((sent.last(), pieces.count_in(size)), (Some(&size), Some(count + 1)));
                assert_eq!(pieces.count_in(size + 1), None);
            }
            let last = pieces.numbers_after(pieces.count());
            assert!(last.is_sorted());
            sent.extend(&last[1 + pieces.count() as usize..]);
            assert!(sent.into_iter().eq(used(1, image.size)), "{length} {beyond}");
        }
    }
}

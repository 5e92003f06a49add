//! Divides the upload of a large SQLite file into several commits, without showing clients a partial
//! database.
//!
//! The `dqlite` command imports a file into an empty database of a cluster by uploading the file's pages.
//! With a single commit, an interrupted upload would have to start again from the beginning. But an arbitrary
//! prefix of a file is a corrupt database, and clients may open the database at any time.
//!
//! So each commit except the last appends a range of consecutive pages, called a *piece*, and puts these
//! pages on SQLite's freelist. SQLite ignores the content of free pages, so the database stays valid and
//! empty.
//!
//! The freelist itself needs space, however. It is a linked list of *trunk pages*, each of which has the
//! number of the next trunk page and the numbers of other free pages (SQLite file format, section 1.5). The
//! first page of each piece is therefore uploaded as a trunk page that lists the rest of the piece, and not
//! with its content from the file.
//!
//! The last commit writes everything that is still missing from the file: page 1, the pages that have served
//! as trunk pages, and the pages after the last piece. The file's page 1 brings the file's schema and
//! replaces the temporary freelist, so the whole content becomes visible at once.
//!
//! # Example
//!
//! A piece has 900 pages, so a file of 2000 pages takes three commits:
//!
//! | commit | pages copied from the file | temporary trunk page | temporary page 1 |
//! |---|---|---|---|
//! | 1 | 3 to 901 | 2, which lists 3 to 901 | no tables; the freelist starts at 2 |
//! | 2 | 903 to 1801 | 902, which lists 903 to 1801 and points to 2 | no tables; the freelist starts at 902 |
//! | 3 | 1, 2, 902, and 1802 to 2000 | none | none |

use std::io;

use dqlite::tooling::page_copy::LOCK_BYTE_PAGE;

use super::header::{HeaderPage, RawPage};
use super::image::FilePages;

/// Number of pages in a piece. One trunk page can list that many pages, even if the file reserves the maximum
/// number of bytes in each page.
pub const PIECE_PAGES: u32 = 900;

/// The division of a file into pieces, which start at page 2. The lock-byte page belongs to no piece.
pub struct FilePieces<'a> {
    image: &'a FilePages,
    /// Number of pages in each piece, including its trunk page.
    length: u32,
}

/// Returns the page numbers from `first` to `last`, without the lock-byte page, which SQLite never uses.
pub fn used(first: u32, last: u32) -> impl Iterator<Item = u32> {
    (first..=last).filter(|number| *number != LOCK_BYTE_PAGE)
}

/// Returns the page number at `position` in the sequence of used pages after page 1. Position 0 is page 2.
fn number_at(position: u32) -> u32 {
    position + 2 + u32::from(position + 2 >= LOCK_BYTE_PAGE)
}

/// Returns how many used pages there are from page 2 to page `last`, inclusive.
fn used_up_to(last: u32) -> u32 {
    last - 1 - u32::from(last >= LOCK_BYTE_PAGE)
}

impl<'a> FilePieces<'a> {
    /// Divides `image` into pieces of `length` pages.
    pub fn new(image: &'a FilePages, length: u32) -> FilePieces<'a> {
        FilePieces { image, length }
    }

    /// Returns the number of pieces. The remaining pages, up to `length` of them, go into the last commit and
    /// do not count as a piece.
    pub fn count(&self) -> u32 {
        used_up_to(self.image.size).saturating_sub(1) / self.length
    }

    /// Returns the size in pages that the database has after `count` pieces.
    pub fn size_with(&self, count: u32) -> u32 {
        (count * self.length).checked_sub(1).map_or(1, number_at)
    }

    /// The inverse of [`FilePieces::size_with`]: returns the number of pieces after which the database has
    /// `size` pages, or `None` if no number of pieces gives that size.
    pub fn count_in(&self, size: u32) -> Option<u32> {
        let count = used_up_to(size.max(1)) / self.length;
        (count <= self.count() && self.size_with(count) == size).then_some(count)
    }

    /// Returns the page numbers, in ascending order, of the commit that follows `count` pieces. That commit
    /// is the next piece, or the last commit if all pieces are done.
    pub fn numbers_after(&self, count: u32) -> Vec<u32> {
        let is_last = count == self.count();
        let trunks = (0..if is_last { count } else { 0 }).map(|piece| self.trunk(piece));
        let last = if is_last { self.image.size } else { self.size_with(count + 1) };
        [1].into_iter().chain(trunks).chain(used(self.size_with(count) + 1, last)).collect()
    }

    /// Returns page 1 for the database after `count` pieces, based on the page 1 of the `empty` database.
    /// `count` must not be 0.
    pub fn header_with(&self, count: u32, empty: &HeaderPage) -> HeaderPage {
        empty.with_free_pages(self.size_with(count), count * self.length, self.trunk(count - 1))
    }

    /// Returns in `page` the content that a page of a piece has before the last commit. That is a freelist
    /// trunk for the first page of a piece, and the file's content for the other pages.
    pub fn page(&self, number: u32, page: &mut RawPage) -> io::Result<()> {
        let piece = used_up_to(number - 1) / self.length;
        if number != self.trunk(piece) {
            return self.image.page(number, page);
        }
        let next = piece.checked_sub(1).map_or(0, |earlier| self.trunk(earlier));
        let words = [next, self.length - 1].into_iter().chain(used(number + 1, self.size_with(piece + 1)));
        page.fill(0);
        for (bytes, word) in page.chunks_mut(4).zip(words) {
            bytes.copy_from_slice(&word.to_be_bytes());
        }
        Ok(())
    }

    /// Returns the number of the first page of a piece. Pieces count from 0.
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
            let image = FilePages::of_size(LOCK_BYTE_PAGE + beyond);
            let pieces = FilePieces::new(&image, length);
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

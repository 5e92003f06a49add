//! Reads many pages of a [`DatabaseImage`] with few system calls.
//!
//! In disk mode, reading all pages one by one for a snapshot would cost a system call for every 4096 bytes.
//! But neighbouring pages of a database are mostly in neighbouring slots of the file too, because they were
//! loaded together. So each run of consecutive slots is read with a single `pread`. Every page is still
//! checked against its hash.

use std::io;
use std::os::unix::fs::FileExt;

use super::capture::DatabaseImage;
use super::digest::hash;
use super::scratch::{PageStorage, VfsPage, offset};
use crate::config::PAGE_SIZE;

impl DatabaseImage {
    /// Fills `out`, which must hold a whole number of pages, with the pages from the position `first` on. The
    /// first page of the image has the position 0. On failure, returns the position of the offending page and
    /// the error of [`VfsPage::read`].
    pub fn read_pages(&self, first: usize, out: &mut [u8]) -> Result<(), (usize, io::Error)> {
        let pages: Vec<&VfsPage> = (first..first + out.len() / PAGE_SIZE).map(|at| &self.pages[at]).collect();
        let mut room = [0; PAGE_SIZE];
        let mut position = first;
        for run in pages.chunk_by(|page, next| is_followed_by(page, next)) {
            let out = &mut out[(position - first) * PAGE_SIZE..][..run.len() * PAGE_SIZE];
            let is_read = match &run[0].content {
                PageStorage::File(page) => page.file.file.read_exact_at(out, offset(page.slot)).is_ok(),
                PageStorage::Memory(_) => false,
            };
            for (page, content) in run.iter().zip(out.as_chunks_mut::<PAGE_SIZE>().0) {
                // `VfsPage::read` handles pages in memory, and also reports damage to the node.
                if !is_read || hash(content) != page.hash {
                    content.copy_from_slice(page.read(&mut room).map_err(|error| (position, error))?);
                }
                position += 1;
            }
        }
        Ok(())
    }
}

/// Whether `next` is in the slot directly after the slot of `page`.
fn is_followed_by(page: &VfsPage, next: &VfsPage) -> bool {
    match (&page.content, &next.content) {
        (PageStorage::File(page), PageStorage::File(next)) => page.slot.checked_add(1) == Some(next.slot),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::vfs::Vfs;

    #[test]
    fn pages_in_any_places_are_read_in_order_and_damage_within_a_run_is_found() {
        let vfs = Vfs::register(u32::MAX).unwrap();
        let file = tempfile::tempfile().unwrap();
        vfs.use_file(file.try_clone().unwrap());
        let expected: Vec<u8> = (1..=9).flat_map(|fill| [fill; PAGE_SIZE]).collect();
        let mut pages: Vec<VfsPage> = expected.chunks(PAGE_SIZE).map(VfsPage::copy_of).collect();
        for run in [6..9, 4..6, 1..3] {
            vfs.page_store().take(&mut pages[run]).unwrap();
        }
        let image = DatabaseImage::new(pages);
        let mut out = vec![0; 7 * PAGE_SIZE];
        image.read_pages(2, &mut out).unwrap();
        assert!(out == expected[2 * PAGE_SIZE..]);
        file.write_all_at(&[0], offset(1)).unwrap();
        assert_eq!(image.read_pages(2, &mut out).unwrap_err().0, 7);
        assert!(vfs.fault().is_some());
    }
}

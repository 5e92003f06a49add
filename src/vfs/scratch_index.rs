//! Records which slots of the [scratch file](super::scratch) hold the pages of each database, so that the
//! next process can use the same file.
//!
//! The scratch file has the pages in any order, and only the memory of the running node says which page is
//! where. When the node stops, [`ScratchIndexWriter`] writes the remaining pages to the file and encodes that
//! knowledge. At the next start, [`ScratchIndexReader`] turns it back into images of the databases, and reads
//! only the first page of each database. `node/page_cache.rs` decides when this is allowed.
//!
//! ```text
//! image:   u32 number of pages | for each page: u32 slot, u64 hash        (little-endian)
//! ```

use std::io;
use std::sync::Arc;

use bytes::BufMut;

use crate::codec::Reader;
use crate::config::{MOVED_PAGES_MAX, PAGE_SIZE};

use super::Vfs;
use super::capture::DatabaseImage;
use super::scratch::{FREE_SLOT, FilePage, PageStorage, ScratchFile, VfsPage};

/// Encodes the locations of the pages of a stopping node.
pub struct ScratchIndexWriter {
    file: Arc<ScratchFile>,
    /// For each slot, whether an encoded page refers to it.
    is_listed: Vec<bool>,
    /// The encoded pages. Holding them keeps their slots from being reused before the file is sealed.
    pages: Vec<Arc<FilePage>>,
}

impl ScratchIndexWriter {
    /// Creates a writer for the scratch file of `vfs`. Fails outside disk mode.
    pub fn new(vfs: &Vfs) -> io::Result<ScratchIndexWriter> {
        let file = vfs.page_store().0.ok_or(io::ErrorKind::NotFound)?;
        Ok(ScratchIndexWriter { file, is_listed: Vec::new(), pages: Vec::new() })
    }

    /// Gives each page of `image` a slot of its own, and appends the encoded image to `out`.
    pub fn add(&mut self, image: &DatabaseImage, out: &mut Vec<u8>) -> io::Result<()> {
        out.put_u32_le(image.pages.len() as u32);
        let mut pages = image.pages.iter().peekable();
        let mut room = [0; PAGE_SIZE];
        while pages.peek().is_some() {
            let mut batch = Vec::with_capacity(MOVED_PAGES_MAX);
            for page in pages.by_ref().take(MOVED_PAGES_MAX) {
                batch.push(match &page.content {
                    PageStorage::File(stored) if self.list(stored.slot) => page.clone(),
                    // Reading checks the hash, so a page that was damaged in memory does not survive.
                    _ => VfsPage::copy_of(page.read(&mut room)?),
                });
            }
            self.file.take(&mut batch)?;
            for page in batch {
                let PageStorage::File(stored) = page.content else { unreachable!("all pages were moved") };
                out.put_u32_le(stored.slot);
                out.put_u64_le(page.hash);
                self.pages.push(stored);
            }
        }
        Ok(())
    }

    /// Marks `slot` as listed. Returns false if another page with the same content already has that slot.
    fn list(&mut self, slot: u32) -> bool {
        let slot = slot as usize;
        if slot >= self.is_listed.len() {
            self.is_listed.resize(slot + 1, false);
        }
        !std::mem::replace(&mut self.is_listed[slot], true)
    }

    /// Forbids all further changes of the scratch file by this node, and makes the file durable.
    pub fn seal(self) -> io::Result<()> {
        *self.file.is_sealed.write() = true;
        self.file.file.sync_all()
    }
}

/// Decodes what [`ScratchIndexWriter`] has encoded.
pub struct ScratchIndexReader(Arc<ScratchFile>);

impl ScratchIndexReader {
    /// Creates a reader for the file that was just passed to [`Vfs::use_file`].
    pub fn new(vfs: &Vfs) -> io::Result<ScratchIndexReader> {
        let file = vfs.page_store().0.ok_or(io::ErrorKind::NotFound)?;
        let slots =
            u32::try_from(file.file.metadata()?.len() / PAGE_SIZE as u64).map_err(io::Error::other)?;
        file.slots.lock().hashes = vec![FREE_SLOT; slots as usize];
        Ok(ScratchIndexReader(file))
    }

    /// Decodes the next image. After an error, the scratch file must not be used.
    pub fn image(&self, encoded: &mut Reader) -> io::Result<DatabaseImage> {
        let mut pages = Vec::new();
        for position in 0..encoded.u32().map_err(io::Error::other)? {
            let slot = encoded.u32().map_err(io::Error::other)?;
            let hash = encoded.u64().map_err(io::Error::other)?;
            if position == 0 {
                // The first page of a database is always in memory, so its slot becomes free.
                let mut first = [0; PAGE_SIZE];
                self.0.read_slot(slot, hash, &mut first)?;
                pages.push(VfsPage::copy_of(&first));
                continue;
            }
            match self.0.slots.lock().hashes.get_mut(slot as usize) {
                Some(place @ &mut FREE_SLOT) if hash != FREE_SLOT => *place = hash,
                _ => return Err(io::Error::other(format!("slot {slot} is missing, or is listed twice"))),
            }
            let stored = FilePage { file: Arc::clone(&self.0), slot, hash };
            pages.push(VfsPage { hash, content: PageStorage::File(Arc::new(stored)) });
        }
        Ok(DatabaseImage::new(pages))
    }

    /// Makes the slots that no image uses available for new pages.
    pub fn finish(self) {
        let slots = &mut *self.0.slots.lock();
        let unused = (0..).zip(&slots.hashes).filter(|(_, hash)| **hash == FREE_SLOT);
        slots.free = unused.map(|(slot, _)| slot).collect();
        self.0.work.notify_one();
    }
}

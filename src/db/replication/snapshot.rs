//! Encodes and decodes the content of a Raft snapshot: all databases of a node at one log index.
//!
//! A snapshot replaces the older part of the log, and brings a lagging follower up to date. The format is
//! that of [C dqlite], Canonical's original implementation, so that each implementation can load the other's
//! snapshots, from disk or from a leader. The `store` module handles the files and their compression.
//!
//! ```text
//! u64               format, always 1
//! u64               number of databases
//! then for each database, in order of creation:
//!   text            name
//!   u64             main_size
//!   u64             wal_size
//!   main_size bytes the main file
//!   wal_size bytes  the write-ahead log (WAL), if any
//! ```
//!
//! Numbers are little-endian. A name ends with a NUL and is padded to a multiple of 8 bytes.
//!
//! A WAL has a 32-byte header, followed by frames. Each frame has a 24-byte header and one page of 4096
//! bytes. This implementation puts all pages into the main file, so its `wal_size` is always 0.
//!
//! Page 1 of an SQLite database states how many pages the database has. The main file must have exactly that
//! many pages, because C dqlite up to 1.18.2 uses that number to find the end of the main file.
//!
//! C dqlite up to 1.16 does write a WAL. When such a snapshot is read, this module applies the WAL to the
//! main file, like a checkpoint: each page gets the content of its last frame, and the last frame of the WAL
//! states the size of the database.
//!
//! [C dqlite]: ../../../docs/internals/glossary.md#c-dqlite

use crate::codec::{Truncated, Writer};
use crate::config::{DATABASE_NAME_MAX, PAGE_SIZE};
use crate::vfs::{DamagedPage, DatabaseImage, PageRef, PageStore, VfsPage};
use bytes::{BufMut, Bytes};
use std::collections::{HashMap, HashSet};
use std::io::{self, Read, Write};
use std::sync::Arc;

const FORMAT: u64 = 1;
/// The size of the fields before the first database, in bytes.
pub(super) const HEAD_SIZE: u64 = 16;
const WAL_HEADER_SIZE: usize = 32;
const FRAME_HEADER_SIZE: usize = 24;
/// The largest number of pages for which memory is reserved before the pages are read. The size field of a
/// damaged snapshot may be far too large.
const PAGES_EXPECTED_MAX: u64 = 1 << 16;
/// The number of a snapshot's pages that move to the disk together in disk mode. If more memory were freed at
/// once, the allocator would return it to the system, and the next pages would cause page faults.
pub(super) const STORED_PAGES: usize = 32;

/// The advice for the operator of a server whose memory is damaged. The server's last snapshot and its log
/// are still good.
const RESTART: &str = "Restart this node: it then loads its databases from its disk";

/// All databases of a node at one log index. The pages are shared with the databases, so creating or cloning
/// a snapshot copies no page.
#[derive(Clone)]
pub struct Snapshot {
    /// The name and the pages of each database, in the order of creation.
    pub databases: Vec<(Bytes, DatabaseImage)>,
}

/// The reason why a snapshot cannot be restored.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotError {
    /// The content ends within a field, a page or a frame.
    #[error("snapshot is cut off: {0}")]
    Truncated(#[from] Truncated),
    /// Reading the content has failed with this I/O error.
    #[error("{0}")]
    Unreadable(String),
    /// In disk mode, the pages cannot be written to the scratch file.
    #[error("cannot write the databases to the disk, where disk mode keeps them: {1}")]
    NoPlace(io::ErrorKind, String),
    /// The name of a database is too long.
    #[error("snapshot has a name of more than {DATABASE_NAME_MAX} bytes at byte {offset}")]
    Name {
        /// The offset of the name in the content.
        offset: usize,
    },
    /// The format in the first word is unknown.
    #[error("snapshot has format {0}, expected 1")]
    Format(u64),
    /// The size of a main part or a WAL is not a whole number of pages or frames.
    #[error("database {database:?} in the snapshot has {part} of {size} bytes, not a whole number of {unit}")]
    Size {
        /// The name of the database.
        database: String,
        /// "a main part" or "a WAL".
        part: &'static str,
        /// The size that the snapshot states, in bytes.
        size: u64,
        /// "pages" or "frames".
        unit: &'static str,
    },
    /// A page is neither in the main part nor in the WAL.
    #[error("database {database:?} in the snapshot lacks page {page}")]
    MissingPage {
        /// The name of the database.
        database: String,
        /// The number of the first missing page.
        page: u32,
    },
    /// Page 1 is not that of a database in WAL mode with pages of [`PAGE_SIZE`].
    #[error("database {database:?} in the snapshot is no WAL-mode SQLite database with pages of 4096 bytes")]
    NotADatabase {
        /// The name of the database.
        database: String,
    },
    /// Two databases have the same name.
    #[error("snapshot contains database {database:?} twice")]
    Duplicate {
        /// The name that occurs twice.
        database: String,
    },
    /// More bytes follow after the last database.
    #[error("snapshot goes on after its last database")]
    TrailingBytes,
}

/// Encodes the fields before the first of `count` databases.
pub(super) fn head(count: usize) -> Vec<u8> {
    [FORMAT, count as u64].map(u64::to_le_bytes).concat()
}

/// Encodes the fields that precede the pages of one database.
pub(super) fn database_head(name: &[u8], pages: usize) -> Vec<u8> {
    let mut head = Vec::with_capacity(64);
    head.put_text(name);
    head.put_u64_le(pages as u64 * PAGE_SIZE as u64);
    head.put_u64_le(0);
    head
}

impl Snapshot {
    /// Returns the size of the encoded content in bytes.
    pub fn size(&self) -> u64 {
        let head = |name: &Bytes| (crate::codec::pad8(name.len() + 1) + 16) as u64;
        let pages = |image: &DatabaseImage| image.pages.len() as u64 * PAGE_SIZE as u64;
        HEAD_SIZE + self.databases.iter().map(|(name, image)| head(name) + pages(image)).sum::<u64>()
    }

    /// Writes the encoded content to `out`, page by page. Fails if a page no longer matches its checksum,
    /// which means that the server's memory is damaged.
    pub fn write_to(&self, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(&head(self.databases.len()))?;
        for (name, image) in &self.databases {
            out.write_all(&database_head(name, image.pages.len()))?;
            image.write_to(out).map_err(|error| {
                if !error.get_ref().is_some_and(|inner| inner.is::<DamagedPage>()) {
                    return error;
                }
                let database = String::from_utf8_lossy(name);
                tracing::error!(%database, %error, "the memory of this node is damaged");
                io::Error::other(format!("in database {database:?}, {error}. {RESTART}"))
            })?;
        }
        Ok(())
    }

    /// Like [`Snapshot::read_into`], but keeps all pages in memory. For tests.
    #[cfg(feature = "internals")]
    pub fn read_from(content: &mut dyn Read) -> Result<Snapshot, SnapshotError> {
        Snapshot::read_into(&PageStore::default(), content)
    }

    /// Decodes a snapshot that this implementation or any release of C dqlite has written, and puts its pages
    /// into `store`. Reads `content` to its end. In disk mode, only a few pages at a time are in memory
    /// before they move to the scratch file.
    pub fn read_into(store: &PageStore, content: &mut dyn Read) -> Result<Snapshot, SnapshotError> {
        Snapshot::read(SnapshotDecoder { inner: content, offset: 0, store, visitor: None })
    }

    /// Reads `content` to its end, and fails if the snapshot could not be restored. Keeps only the first page
    /// of each database in memory.
    pub fn verify(content: &mut dyn Read) -> Result<(), String> {
        Snapshot::visit_pages(content, &mut |_| true)
    }

    /// Like [`Snapshot::verify`], and passes each page to `visit`. Fails as soon as `visit` returns false.
    pub fn visit_pages(content: &mut dyn Read, visit: VisitPage<'_>) -> Result<(), String> {
        let store = &PageStore::default();
        let placeholder = Arc::new([0; PAGE_SIZE]);
        let decoder =
            SnapshotDecoder { inner: content, offset: 0, store, visitor: Some((visit, placeholder)) };
        Snapshot::read(decoder).and_then(|snapshot| snapshot.check()).map_err(|error| error.to_string())
    }

    fn read(mut content: SnapshotDecoder<'_>) -> Result<Snapshot, SnapshotError> {
        let format = content.u64()?;
        if format != FORMAT {
            return Err(SnapshotError::Format(format));
        }
        let count = content.u64()?;
        let mut databases = Vec::new();
        let mut names = HashSet::new();
        for _ in 0..count {
            let (name, image) = content.database()?;
            if !names.insert(name.clone()) {
                let database = String::from_utf8_lossy(&name).into_owned();
                return Err(SnapshotError::Duplicate { database });
            }
            databases.push((name, image));
        }
        if content.is_at_end()? { Ok(Snapshot { databases }) } else { Err(SnapshotError::TrailingBytes) }
    }

    /// Checks that each database starts with a supported first page. A snapshot must pass this check before
    /// it is stored, because it could otherwise not be restored.
    pub fn check(&self) -> Result<(), SnapshotError> {
        if let Some((name, _)) = self.databases.iter().find(|(_, image)| !image.is_database()) {
            return Err(SnapshotError::NotADatabase { database: String::from_utf8_lossy(name).into_owned() });
        }
        Ok(())
    }
}

type VisitPage<'a> = &'a mut dyn FnMut(&[u8; PAGE_SIZE]) -> bool;

/// Decodes the fields of a snapshot from a stream.
struct SnapshotDecoder<'a> {
    inner: &'a mut dyn Read,
    offset: usize,
    store: &'a PageStore,
    /// If the pages are only visited: the function that gets them, and a shared page that replaces all pages
    /// except the first page of each database.
    visitor: Option<(VisitPage<'a>, PageRef)>,
}

impl SnapshotDecoder<'_> {
    fn fill(&mut self, out: &mut [u8]) -> Result<(), SnapshotError> {
        self.inner.read_exact(out).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => Truncated { offset: self.offset }.into(),
            _ => SnapshotError::Unreadable(error.to_string()),
        })?;
        // The offset serves only error messages, and a snapshot can exceed a 32-bit `usize`.
        self.offset = self.offset.saturating_add(out.len());
        Ok(())
    }

    fn is_at_end(&mut self) -> Result<bool, SnapshotError> {
        match self.fill(&mut [0]) {
            Ok(()) => Ok(false),
            Err(SnapshotError::Truncated(_)) => Ok(true),
            Err(error) => Err(error),
        }
    }

    fn u64(&mut self) -> Result<u64, SnapshotError> {
        let mut word = [0; 8];
        self.fill(&mut word)?;
        Ok(u64::from_le_bytes(word))
    }

    /// Reads a name, which ends with the first 8-byte word that contains a NUL.
    fn name(&mut self) -> Result<Bytes, SnapshotError> {
        let start = self.offset;
        let mut name = Vec::new();
        while name.len() <= DATABASE_NAME_MAX {
            let mut word = [0; 8];
            self.fill(&mut word)?;
            name.extend(word.iter().take_while(|byte| **byte != 0));
            if word.contains(&0) {
                return Ok(name.into());
            }
        }
        Err(SnapshotError::Name { offset: start })
    }

    fn page(&mut self, is_first: bool) -> Result<PageRef, SnapshotError> {
        let mut page: PageRef = Arc::new([0; PAGE_SIZE]);
        self.fill(Arc::get_mut(&mut page).expect("the page was allocated on the line above"))?;
        let Some((visit, placeholder)) = &mut self.visitor else { return Ok(page) };
        if !visit(&page) {
            return Err(SnapshotError::Unreadable("the rest of the snapshot was not read".into()));
        }
        Ok(if is_first { page } else { placeholder.clone() })
    }

    /// In disk mode, moves `pages` to the scratch file. The caller must not pass the first page of a
    /// database, which has to stay in memory.
    fn store(&self, pages: &mut [VfsPage]) -> Result<(), SnapshotError> {
        self.store.take(pages).map_err(|error| SnapshotError::NoPlace(error.kind(), error.to_string()))
    }

    fn database(&mut self) -> Result<(Bytes, DatabaseImage), SnapshotError> {
        let name = self.name()?;
        let main_size = self.u64()?;
        let wal_size = self.u64()?;
        let database = || String::from_utf8_lossy(&name).into_owned();
        let wrong_size = |part, size, unit| SnapshotError::Size { database: database(), part, size, unit };
        if main_size % PAGE_SIZE as u64 != 0 {
            return Err(wrong_size("a main part", main_size, "pages"));
        }
        let frame_size = (FRAME_HEADER_SIZE + PAGE_SIZE) as u64;
        let frames = wal_size.saturating_sub(WAL_HEADER_SIZE as u64);
        if wal_size != 0 && (wal_size < WAL_HEADER_SIZE as u64 || frames % frame_size != 0) {
            return Err(wrong_size("a WAL", wal_size, "frames"));
        }
        let count = main_size / PAGE_SIZE as u64;
        let mut pages = Vec::with_capacity(count.min(PAGES_EXPECTED_MAX) as usize);
        for _ in 0..count {
            pages.push(VfsPage::new(self.page(pages.is_empty())?));
            if pages.len() % STORED_PAGES == 0 {
                let begin = pages.len() - STORED_PAGES;
                self.store(&mut pages[begin.max(1)..])?;
            }
        }
        if wal_size > 0 {
            self.fill(&mut [0; WAL_HEADER_SIZE])?;
            pages = self.merge_wal(pages, frames / frame_size, &name)?;
        }
        self.store(pages.get_mut(1..).unwrap_or_default())?;
        if pages.is_empty() {
            return Err(SnapshotError::MissingPage { database: database(), page: 1 });
        }
        Ok((name, DatabaseImage::new(pages)))
    }

    /// Reads `frames` frames of a WAL, and merges them into the pages of the main part. A frame header starts
    /// with two big-endian numbers: the page number, and then the size of the database in pages for a commit
    /// frame, or 0 for other frames (SQLite file format, section 4.1).
    fn merge_wal(
        &mut self,
        main: Vec<VfsPage>,
        frames: u64,
        name: &[u8],
    ) -> Result<Vec<VfsPage>, SnapshotError> {
        let mut size = main.len() as u32;
        let mut newer = HashMap::new();
        for _ in 0..frames {
            let mut header = [0; FRAME_HEADER_SIZE];
            self.fill(&mut header)?;
            let [n0, n1, n2, n3, s0, s1, s2, s3, ..] = header;
            size = u32::from_be_bytes([s0, s1, s2, s3]);
            let number = u32::from_be_bytes([n0, n1, n2, n3]);
            newer.insert(number, VfsPage::new(self.page(number == 1)?));
        }
        let mut main = main.into_iter();
        let page = |page: u32| {
            let older = main.next();
            let missing =
                || SnapshotError::MissingPage { database: String::from_utf8_lossy(name).into_owned(), page };
            newer.remove(&page).or(older).ok_or_else(missing)
        };
        (1..=size).map(page).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(fill: u8) -> PageRef {
        Arc::new([fill; PAGE_SIZE])
    }

    fn encoded(databases: &[(&str, &[u8])]) -> Vec<u8> {
        let image = |fills: &[u8]| DatabaseImage::new(fills.iter().map(|f| VfsPage::new(page(*f))).collect());
        let databases = databases.iter().map(|(n, p)| (Bytes::from(n.to_string()), image(p))).collect();
        let snapshot = Snapshot { databases };
        let mut out = Vec::new();
        snapshot.write_to(&mut out).unwrap();
        assert_eq!(out.len() as u64, snapshot.size());
        out
    }

    /// Returns a snapshot in the form of C dqlite up to 1.16.
    fn with_wal(main: &[u8], frames: &[(u32, u32, u8)]) -> Vec<u8> {
        let mut out = Vec::new();
        out.put_u64_le(1);
        out.put_u64_le(1);
        out.put_text(b"test.db");
        out.put_u64_le((main.len() * PAGE_SIZE) as u64);
        out.put_u64_le((WAL_HEADER_SIZE + frames.len() * (FRAME_HEADER_SIZE + PAGE_SIZE)) as u64);
        main.iter().for_each(|fill| out.put_slice(&[*fill; PAGE_SIZE]));
        out.put_bytes(0xee, WAL_HEADER_SIZE);
        for (number, size, fill) in frames {
            out.put_u32(*number);
            out.put_u32(*size);
            out.put_bytes(0xee, 16);
            out.put_bytes(*fill, PAGE_SIZE);
        }
        out
    }

    fn decode(mut content: &[u8]) -> Result<Snapshot, SnapshotError> {
        Snapshot::read_from(&mut content)
    }

    fn fills(content: Vec<u8>) -> Result<Vec<u8>, SnapshotError> {
        let snapshot = decode(&content)?;
        Ok(snapshot.databases.iter().flat_map(|(_, image)| image.pages.iter().map(|p| p.load()[0])).collect())
    }

    #[test]
    fn what_is_written_is_read_back() {
        let snapshot = decode(&encoded(&[("a.db", &[1, 2]), ("bb", &[3])])).unwrap();
        let names: Vec<_> = snapshot.databases.iter().map(|(n, _)| n.clone()).collect();
        assert_eq!(names, ["a.db", "bb"]);
        assert_eq!(fills(encoded(&[("a.db", &[1, 2]), ("bb", &[3])])).unwrap(), [1, 2, 3]);
        assert!(decode(&encoded(&[])).unwrap().databases.is_empty());
    }

    #[test]
    fn head_bytes_are_those_of_a_real_snapshot() {
        let bytes = encoded(&[("test.db", &[1, 2])]);
        let head = [1u64, 1, u64::from_le_bytes(*b"test.db\0"), 0x2000, 0].map(u64::to_le_bytes).concat();
        assert_eq!(&bytes[..40], &head[..]);
        assert_eq!(bytes.len(), 8232);
    }

    #[test]
    fn a_wal_is_merged_and_its_last_size_counts() {
        assert_eq!(fills(with_wal(&[1], &[(2, 0, 7), (1, 2, 8), (2, 2, 9)])).unwrap(), [8, 9]);
        assert_eq!(fills(with_wal(&[1, 2, 3], &[(1, 3, 7), (3, 1, 8)])).unwrap(), [7]);
        assert_eq!(fills(with_wal(&[1, 2], &[])).unwrap(), [1, 2]);
        assert_eq!(fills(with_wal(&[], &[(1, 1, 5)])).unwrap(), [5]);
    }

    #[test]
    fn a_name_that_comes_twice_is_refused() {
        let twice = decode(&encoded(&[("a.db", &[1]), ("b.db", &[2]), ("a.db", &[3])]));
        assert_eq!(twice.err(), Some(SnapshotError::Duplicate { database: "a.db".into() }));
    }

    #[test]
    fn a_page_without_content_is_refused() {
        let missing = |page| Err(SnapshotError::MissingPage { database: "test.db".into(), page });
        assert_eq!(fills(with_wal(&[1], &[(3, 3, 7)])), missing(2));
        assert_eq!(fills(with_wal(&[], &[])), missing(1));
        // The size in a damaged snapshot must not allocate memory.
        assert_eq!(fills(with_wal(&[1], &[(1, u32::MAX, 7)])), missing(2));
    }

    #[test]
    fn sizes_that_nothing_follows_take_no_memory() {
        let mut content = with_wal(&[], &[]);
        content.truncate(24);
        content.put_u64_le(u64::MAX / PAGE_SIZE as u64 * PAGE_SIZE as u64);
        content.put_u64_le(0);
        assert!(matches!(fills(content), Err(SnapshotError::Truncated(_))));
    }

    #[test]
    fn an_error_of_the_source_is_told_as_it_is() {
        struct Broken;
        impl Read for Broken {
            fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
                Err(io::Error::new(io::ErrorKind::InvalidData, "LZ4 frame: bad"))
            }
        }
        let content = encoded(&[("a.db", &[1])]);
        for len in [0, 20, 100, content.len()] {
            let error = Snapshot::read_from(&mut (&content[..len]).chain(Broken)).err();
            assert_eq!(error, Some(SnapshotError::Unreadable("LZ4 frame: bad".into())), "{len} bytes");
        }
    }

    #[test]
    fn every_prefix_is_an_error_never_a_panic() {
        let bytes = with_wal(&[1], &[(1, 1, 2)]);
        for len in (0..80).chain((80..bytes.len()).step_by(61)) {
            assert!(decode(&bytes[..len]).is_err(), "prefix of {len} bytes was accepted");
        }
    }
}

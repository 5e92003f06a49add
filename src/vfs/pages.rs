//! Defines the type of an in-memory database page, builds and reads SQLite's page 1, and returns the memory
//! of freed pages to the system.
//!
//! Pages are immutable and reference-counted ([`PageRef`]), so that a database, its write-ahead log and its
//! snapshots can share them without copies.
//!
//! Normally SQLite produces all pages. The VFS creates page 1 itself in two cases: for a new, empty database,
//! and for a deleted database, which all servers recognise by a page 1 that declares the size 0. The relevant
//! fields follow; see the sections 1.3 (database header) and 1.6 (b-tree pages) of the SQLite file format.
//!
//! ```text
//! offset  size  field (integers are big-endian)
//!      0    16  magic string
//!     16     2  page size
//!     18     2  write version and read version: both 2, which means WAL mode
//!     21     3  payload fractions: always 64, 32, 32
//!     24     4  change counter
//!     28     4  size of the database in pages
//!     32     8  first page and length of the freelist
//!     40     4  schema cookie
//!     48     4  default cache size
//!     52     4  largest root page, for auto-vacuum
//!     60     4  user version
//!     64     4  incremental vacuum flag
//!     68     4  application id
//!     92     4  value of the change counter when the size and the SQLite version were written
//!     96     4  SQLite version number
//!
//! The root page of the schema table follows. For an empty schema:
//!    100     1  page type: 0x0d, a leaf of a table
//!    101     2  offset of the first free block: 0
//!    103     2  number of cells: 0
//!    105     2  start of the cell area: the page size
//!    107     1  number of fragmented bytes: 0
//! ```
//!
//! Each page is a separate small allocation, and glibc rarely returns such memory to the system by itself.
//! After a large table is dropped, the process would stay large. So code that frees many pages sets a flag,
//! which the node polls with [`take_many_freed`] before it calls [`return_memory`]. Very long lists of pages
//! are freed on a background thread, so that they do not block the caller.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};

use crate::config::{PAGE_SIZE, RETURNED_BYTES_MIN};

use super::scratch::VfsPage;

/// The free memory, in bytes, that glibc may keep at the end of each of its heaps (`M_TRIM_THRESHOLD`).
#[cfg(target_env = "gnu")]
const HEAP_END_BYTES_MAX: i32 = 256 << 10;
/// The size in bytes from which glibc gives an allocation a mapping of its own (`M_MMAP_THRESHOLD`). On
/// 32-bit processors, glibc accepts no value above 512 KiB.
#[cfg(target_env = "gnu")]
const OWN_MAPPING_BYTES_MIN: i32 = if crate::config::SHORT_ADDRESSES { 512 << 10 } else { 4 << 20 };

/// The bytes of one page, shared by reference between main files, WAL frames, transactions and snapshots. A
/// shared page is never modified; a change creates a new page.
pub type PageRef = Arc<[u8; PAGE_SIZE]>;

/// The number of a page in its database. As in SQLite, the first page has the number 1.
pub type PageNumber = u32;

/// A list of at least this many pages (64 MiB) is freed on a background thread.
const BACKGROUND_PAGES_MIN: usize = 16_384;

const MAGIC: &[u8; 16] = b"SQLite format 3\0";
const HEADER_SIZE: usize = 100;
const SIZE_OFFSET: usize = 28;
const SCHEMA_COOKIE_OFFSET: usize = 40;
const VALID_FOR_OFFSET: usize = 92;

pub(super) static ZEROS: LazyLock<VfsPage> = LazyLock::new(|| VfsPage::new(Arc::new([0; PAGE_SIZE])));

/// Returns the shared page of zeros. It stands for pages that no transaction has written, such as SQLite's
/// lock-byte page.
pub(super) fn zeros() -> VfsPage {
    ZEROS.clone()
}

/// Whether so much memory has been freed that it should be returned to the system.
static MANY_FREED: AtomicBool = AtomicBool::new(false);

/// Records that `pages` pages are being freed at once. If these are many, [`take_many_freed`] returns true
/// next.
pub(super) fn note_freed_pages(pages: usize) {
    if pages >= RETURNED_BYTES_MIN / PAGE_SIZE {
        MANY_FREED.store(true, Ordering::Relaxed);
    }
}

/// Drops `pages`. A long list is dropped on a new thread, because freeing a gigabyte takes about 100 ms and
/// the caller may be the Raft thread.
///
/// If no thread can be spawned, the pages are dropped on the calling thread.
pub fn free_in_background<T: Send + 'static>(pages: Vec<T>) {
    if pages.len() >= BACKGROUND_PAGES_MIN {
        let free = move || {
            drop(pages);
            note_much_freed();
        };
        let _ = std::thread::Builder::new().name("dqlite/free".into()).spawn(free);
    }
}

/// Records that a lot of memory has been freed, so that [`take_many_freed`] returns true next. Also for small
/// allocations other than pages.
pub fn note_much_freed() {
    MANY_FREED.store(true, Ordering::Relaxed);
}

/// Returns whether a lot of memory has been freed since the last call, so that [`return_memory`] should be
/// called.
pub fn take_many_freed() -> bool {
    MANY_FREED.swap(false, Ordering::Relaxed)
}

/// Returns the free memory of this process to the system. This takes about 10 ms for 100 MB.
///
/// glibc's `free` returns memory only from the end of a heap, so a single page that is still in use can pin
/// all free memory before it.
pub fn return_memory() {
    #[cfg(feature = "mimalloc")]
    mimalloc::collect(true);
    #[cfg(target_env = "gnu")]
    // SAFETY: `malloc_trim` does not change allocated memory, and may be called at any time from any thread.
    unsafe {
        libc::malloc_trim(0);
    }
}

/// Limits the free memory that glibc keeps. This affects the whole process, so nothing is changed if the
/// environment already tunes glibc's allocator.
///
/// glibc has up to eight heaps for each processor. After a single large allocation, it keeps up to 64 MiB at
/// the end of each heap, and [`return_memory`] trims the end of only the first heap.
pub fn limit_free_memory() {
    #[cfg(target_env = "gnu")]
    {
        static ONCE: std::sync::Once = std::sync::Once::new();
        let is_tuned = std::env::var("GLIBC_TUNABLES").is_ok_and(|all| all.contains("glibc.malloc."))
            || std::env::var_os("MALLOC_TRIM_THRESHOLD_").is_some()
            || std::env::var_os("MALLOC_MMAP_THRESHOLD_").is_some();
        if is_tuned {
            return;
        }
        // SAFETY: `mallopt` takes only numbers, and locks the allocator. It does not change allocated memory.
        ONCE.call_once(|| unsafe {
            libc::mallopt(libc::M_TRIM_THRESHOLD, HEAP_END_BYTES_MAX);
            // The call above also disables the dynamic growth of this threshold, which would leave it at its
            // initial 128 KiB.
            libc::mallopt(libc::M_MMAP_THRESHOLD, OWN_MAPPING_BYTES_MIN);
        });
    }
}

/// Copies `bytes` into a new page. Returns `None` unless their length is exactly one page.
pub fn page_from(bytes: &[u8]) -> Option<PageRef> {
    Arc::<[u8]>::from(bytes).try_into().ok()
}

/// Returns page 1 of an empty database, as SQLite writes it when it switches a new file to WAL mode.
pub(super) fn empty_database(sqlite_version: u32) -> PageRef {
    let mut page = [0; PAGE_SIZE];
    page[..16].copy_from_slice(MAGIC);
    put_u16(&mut page, 16, PAGE_SIZE as u16);
    page[18..24].copy_from_slice(&[2, 2, 0, 64, 32, 32]);
    put_u32(&mut page, 24, 1);
    put_u32(&mut page, SIZE_OFFSET, 1);
    put_u32(&mut page, VALID_FOR_OFFSET, 1);
    put_u32(&mut page, 96, sqlite_version);
    put_empty_root(&mut page);
    Arc::new(page)
}

/// Returns page 1 of a deleted database, given the `last` page 1 before the deletion.
///
/// The page has an empty schema and declares the size 0, by which all servers, including C dqlite, recognise
/// a deleted database. The schema cookie is increased, so that other connections reload the schema.
pub(super) fn deleted_database(last: &[u8; PAGE_SIZE]) -> PageRef {
    let mut page = [0; PAGE_SIZE];
    page[..HEADER_SIZE].copy_from_slice(&last[..HEADER_SIZE]);
    for offset in [SIZE_OFFSET, 32, 36, 48, 52, 60, 64, 68] {
        put_u32(&mut page, offset, 0);
    }
    let cookie = get_u32(last, SCHEMA_COOKIE_OFFSET).wrapping_add(1);
    put_u32(&mut page, SCHEMA_COOKIE_OFFSET, cookie);
    page[VALID_FOR_OFFSET..VALID_FOR_OFFSET + 4].copy_from_slice(&[1, 0, 0, 0]);
    put_empty_root(&mut page);
    Arc::new(page)
}

/// Returns the size of the database in pages, as declared in its page 1. A deleted database declares the
/// size 0.
pub fn declared_size(page1: &[u8; PAGE_SIZE]) -> u32 {
    get_u32(page1, SIZE_OFFSET)
}

/// Returns the schema cookie from page 1. SQLite increases this number with every change of the schema.
pub fn schema_cookie(page1: &[u8; PAGE_SIZE]) -> u32 {
    get_u32(page1, SCHEMA_COOKIE_OFFSET)
}

/// Returns whether `page1` is the first page of a database in WAL mode with pages of [`PAGE_SIZE`] bytes. The
/// VFS supports no other databases.
pub fn is_wal_page1(page1: &[u8; PAGE_SIZE]) -> bool {
    page1.starts_with(MAGIC)
        && page1[16..18] == (PAGE_SIZE as u16).to_be_bytes()
        && page1[18] == 2
        && page1[19] == 2
}

fn put_empty_root(page: &mut [u8; PAGE_SIZE]) {
    page[HEADER_SIZE] = 0x0d;
    put_u16(page, HEADER_SIZE + 5, PAGE_SIZE as u16);
}

fn put_u16(page: &mut [u8; PAGE_SIZE], offset: usize, value: u16) {
    page[offset..offset + 2].copy_from_slice(&value.to_be_bytes());
}

fn put_u32(page: &mut [u8; PAGE_SIZE], offset: usize, value: u32) {
    page[offset..offset + 4].copy_from_slice(&value.to_be_bytes());
}

fn get_u32(page: &[u8; PAGE_SIZE], offset: usize) -> u32 {
    u32::from_be_bytes([page[offset], page[offset + 1], page[offset + 2], page[offset + 3]])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_database_has_the_page_that_sqlite_itself_would_write() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("new.db");
        let sqlite = rusqlite::Connection::open(&path).unwrap();
        sqlite.pragma_update(None, "page_size", PAGE_SIZE as i64).unwrap();
        sqlite.pragma_update(None, "journal_mode", "WAL").unwrap();
        sqlite.execute_batch("BEGIN IMMEDIATE; ROLLBACK").unwrap();
        let written = std::fs::read(&path).unwrap();
        let version = rusqlite::version_number() as u32;
        assert_eq!(written, empty_database(version).to_vec());
    }

    #[test]
    fn a_deleted_database_declares_no_pages_and_a_moved_schema_cookie() {
        let mut last = *empty_database(3_040_001);
        put_u32(&mut last, SCHEMA_COOKIE_OFFSET, 41);
        put_u32(&mut last, 60, 7);
        put_u32(&mut last, SIZE_OFFSET, 12);
        last[200] = 9;
        let page = deleted_database(&last);
        assert_eq!(declared_size(&page), 0);
        assert_eq!(get_u32(&page[..].try_into().unwrap(), SCHEMA_COOKIE_OFFSET), 42);
        assert_eq!(page[60..64], [0; 4]);
        assert_eq!(page[92..96], [1, 0, 0, 0]);
        assert_eq!(page[200], 0);
        assert!(is_wal_page1(&page));
    }

    #[test]
    fn only_whole_pages_become_pages() {
        assert!(page_from(&[7; PAGE_SIZE]).is_some());
        assert!(page_from(&[7; PAGE_SIZE - 1]).is_none());
        assert!(page_from(&[7; PAGE_SIZE + 1]).is_none());
    }

    #[test]
    fn size_and_schema_cookie_are_four_bytes_with_the_highest_first() {
        let mut page = [0; PAGE_SIZE];
        page[28..32].copy_from_slice(&[1, 2, 3, 4]);
        page[40..44].copy_from_slice(&[5, 6, 7, 8]);
        assert_eq!((declared_size(&page), schema_cookie(&page)), (0x0102_0304, 0x0506_0708));
    }
}

//! Builds and adjusts page 1, which has the database header, before an application's own SQLite reads it from
//! a replicated database.
//!
//! SQLite caches the schema, and reloads it only when the schema cookie (a counter in page 1) changes. With a
//! local file, that counter only grows. In a cluster, the same value can come back with a different schema,
//! after the database was deleted and created again, or after the cluster was recovered from an older state.
//! SQLite would then keep its stale schema and write into the wrong b-trees.
//!
//! So whenever the client cannot rule out such a replacement, [`Cookie`] picks an offset that makes the
//! cookie higher than any value that this connection has seen. It adds the offset when SQLite reads page 1,
//! and subtracts it when SQLite commits page 1.
//!
//! For example, SQLite has seen the cookie 7. Then the database is replaced by a different one whose cookie
//! is also 7. The offset becomes 1, so SQLite reads 8 and reloads its schema. If SQLite then creates a table
//! and writes the cookie 9, the cluster stores 8.
//!
//! The module also makes up a page 1 where the cluster supplies none: [`empty`] for a database that has had
//! no commit yet, and [`placeholder`] for when SQLite reads the header outside a transaction.

use super::codes::{IOERR_WRITE, error};
use crate::pages::{Error, PAGE_SIZE, PageImage};

const MAGIC: &[u8] = b"SQLite format 3\0";
const COOKIE_OFFSET: usize = 40;
/// Offset of the last byte of the header field "largest root page", which is 0 unless `auto_vacuum` is on.
const LARGEST_ROOT_END: usize = 55;
/// Number of cookie values that are skipped after a failure. SQLite may have used these values for schema
/// changes that it never wrote to page 1 where this module could see them.
const UNSEEN_COOKIES: u32 = 10_000;

/// Returns page 1 of an empty database in WAL mode.
pub fn empty() -> PageImage {
    let mut page = [0; PAGE_SIZE];
    let page_size = (PAGE_SIZE as u16).to_be_bytes();
    page[..16].copy_from_slice(MAGIC);
    page[16..24].copy_from_slice(&[page_size[0], page_size[1], 2, 2, 0, 64, 32, 32]);
    // Set three fields to 1: the file change counter, the size in pages, and the change counter for which
    // that size is valid.
    for last_byte in [27, 31, 95] {
        page[last_byte] = 1;
    }
    // The schema table is a leaf page without cells.
    page[100..107].copy_from_slice(&[0x0d, 0, 0, 0, 0, page_size[0], page_size[1]]);
    page
}

/// Sets the page size in a database header. SQLite takes 0 to mean that the page size is not decided yet.
pub fn set_page_size(header: &mut [u8], bytes: usize) {
    header[16..18].copy_from_slice(&(bytes as u16).to_be_bytes());
}

/// Enables `auto_vacuum` in page 1 of an [`empty`] database.
pub(super) fn set_auto_vacuum(page: &mut PageImage) {
    page[LARGEST_ROOT_END] = 1;
}

/// Size of the database in pages, as stated in a [`placeholder`].
pub const PLACEHOLDER_PAGES: u32 = 2;

/// Returns a substitute for page 1, for an SQLite connection that reads the header outside a transaction to
/// learn the page size and the journal mode.
///
/// The schema of this placeholder continues in page 2, which cannot be read. So if SQLite carries on without
/// locks, it gets an error rather than an empty database. The file change counter has a value that no real
/// page has, so SQLite keeps nothing from the placeholder in its cache.
pub fn placeholder(is_in_wal_mode: bool) -> PageImage {
    let mut page = empty();
    let format_version = if is_in_wal_mode { 2 } else { 1 };
    page[18..20].fill(format_version);
    for counter in [24, 92] {
        page[counter..counter + 4].copy_from_slice(&[0xff, 0xff, 0xff, format_version]);
    }
    page[28..32].copy_from_slice(&PLACEHOLDER_PAGES.to_be_bytes());
    set_cookie(&mut page, u32::MAX);
    // The root of the schema table is an interior page without cells, whose only child is page 2.
    let content_start = (PAGE_SIZE as u16).to_be_bytes();
    page[100..108].copy_from_slice(&[0x05, 0, 0, 0, 0, content_start[0], content_start[1], 0]);
    page[108..112].copy_from_slice(&PLACEHOLDER_PAGES.to_be_bytes());
    page
}

/// Marks the database as being in WAL mode, whichever journal mode the application has asked for.
pub fn set_wal_mode(page: &mut PageImage) {
    page[18..20].fill(2);
}

/// Explanation of why an encrypted database is refused.
pub const ENCRYPTED: &str = "the program encrypts its database, but the nodes must be able to read the \
    pages: remove its key, and encrypt the disks of the nodes instead";

/// Returns the error for an application that writes pages of a different size than the cluster uses.
pub(super) fn wrong_page_size(bytes: u32) -> Error {
    let problem = format!(
        "the program writes pages of {bytes} bytes, but those of a cluster have {PAGE_SIZE}: remove \
         page_size from its settings"
    );
    error(IOERR_WRITE, problem)
}

/// Checks that page 1 of a commit starts with SQLite's magic string. Otherwise the application encrypts its
/// database.
pub(super) fn check(page: &PageImage) -> Result<(), Error> {
    if !page.starts_with(MAGIC) {
        return Err(error(IOERR_WRITE, format!("nothing was committed: {ENCRYPTED}")));
    }
    Ok(())
}

/// Translates between the schema cookie that the cluster stores and the cookie that one SQLite connection
/// sees.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Cookie {
    /// Number that is added to the stored cookie before SQLite sees it.
    pub offset: u32,
    /// Highest cookie that SQLite has read or written.
    pub highest_shown: Option<u32>,
    /// If set, the next call of [`Cookie::show`] picks a new offset, and skips this many cookie values above
    /// `highest_shown`.
    pub gap: Option<u32>,
}

impl Cookie {
    /// Records that the database may have been replaced, so that SQLite must reload its schema.
    pub fn note_gap(&mut self) {
        self.gap.get_or_insert(0);
    }

    /// Records that SQLite may have cached a schema that was never committed.
    pub fn note_failure(&mut self) {
        self.gap = Some(UNSEEN_COOKIES);
    }

    /// Records that the database is still the one that SQLite knows, so that no new offset is needed.
    pub fn close_gap(&mut self) {
        self.gap = None;
    }

    /// Converts page 1 as the cluster stores it into the page that SQLite reads.
    pub fn show(&mut self, page: &mut PageImage) {
        let stored = cookie(page);
        if let Some(skipped) = self.gap.take() {
            let lowest = self.highest_shown.take().map_or(0, |highest| highest.wrapping_add(skipped + 1));
            self.offset = lowest.saturating_sub(stored);
        }
        set_cookie(page, stored.wrapping_add(self.offset));
        self.highest_shown = self.highest_shown.max(Some(cookie(page)));
    }

    /// Converts page 1 as SQLite has written it into the page that the cluster stores.
    pub fn store(&mut self, page: &mut PageImage) {
        self.highest_shown = self.highest_shown.max(Some(cookie(page)));
        set_cookie(page, cookie(page).wrapping_sub(self.offset));
    }
}

fn cookie(page: &PageImage) -> u32 {
    u32::from_be_bytes([0, 1, 2, 3].map(|position| page[COOKIE_OFFSET + position]))
}

fn set_cookie(page: &mut PageImage, cookie: u32) {
    page[COOKIE_OFFSET..COOKIE_OFFSET + 4].copy_from_slice(&cookie.to_be_bytes());
}

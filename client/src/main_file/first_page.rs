//! Page 1 as a connection shows it to SQLite.
//!
//! SQLite reloads its schema only if the schema cookie in page 1 has changed. But a cookie can return with
//! another schema, after the database was deleted and created again or the cluster was recovered. SQLite
//! would then write into the wrong b-trees. So whenever the history has a gap, the connection chooses an
//! offset that makes the cookie higher than any that it has shown, and subtracts it again in commits.

use crate::pages::{PAGE_SIZE, Page};

const COOKIE_OFFSET: usize = 40;

/// Returns page 1 of an empty database in WAL mode.
pub fn empty() -> Page {
    let mut page = [0; PAGE_SIZE];
    let page_size = (PAGE_SIZE as u16).to_be_bytes();
    page[..16].copy_from_slice(b"SQLite format 3\0");
    page[16..24].copy_from_slice(&[page_size[0], page_size[1], 2, 2, 0, 64, 32, 32]);
    // The counter of changes, the size, and the counter for which the size is valid.
    for last_byte in [27, 31, 95] {
        page[last_byte] = 1;
    }
    // The schema: a leaf without cells.
    page[100..107].copy_from_slice(&[0x0d, 0, 0, 0, 0, page_size[0], page_size[1]]);
    page
}

/// Size in pages that a [`placeholder`] states.
pub const PLACEHOLDER_PAGES: u32 = 2;

/// Returns page 1 for a SQLite that has no transaction, and wants to learn page size and journal mode.
///
/// The schema is in page 2, which cannot be read. So a SQLite that goes on without locks gets an error, and
/// never an empty database. The counter of changes is that of no real page, so that none stays in its cache.
pub fn placeholder(is_in_wal_mode: bool) -> Page {
    let mut page = empty();
    let format_version = if is_in_wal_mode { 2 } else { 1 };
    page[18..20].fill(format_version);
    for counter in [24, 92] {
        page[counter..counter + 4].copy_from_slice(&[0xff, 0xff, 0xff, format_version]);
    }
    page[28..32].copy_from_slice(&PLACEHOLDER_PAGES.to_be_bytes());
    set_cookie(&mut page, u32::MAX);
    // An interior page without cells, and its rightmost child.
    page[100] = 0x05;
    page[108..112].copy_from_slice(&PLACEHOLDER_PAGES.to_be_bytes());
    page
}

/// Difference between the schema cookie of the database and the one that SQLite sees.
#[derive(Default)]
pub struct Cookie {
    offset: u32,
    highest_shown: Option<u32>,
    /// Whether the next page that is shown determines the offset.
    is_after_gap: bool,
}

impl Cookie {
    /// Records that the database may have been replaced.
    pub fn note_gap(&mut self) {
        self.is_after_gap = true;
    }

    /// Turns page 1 of the database into the one for SQLite.
    pub fn show(&mut self, page: &mut Page) {
        let stored = cookie(page);
        if std::mem::take(&mut self.is_after_gap) {
            let lag = self.highest_shown.and_then(|highest| highest.checked_sub(stored));
            self.offset = lag.map_or(0, |lag| lag.wrapping_add(1));
        }
        set_cookie(page, stored.wrapping_add(self.offset));
        self.highest_shown = self.highest_shown.max(Some(cookie(page)));
    }

    /// Turns page 1 of SQLite into the one for the database.
    pub fn store(&mut self, page: &mut Page) {
        self.highest_shown = self.highest_shown.max(Some(cookie(page)));
        set_cookie(page, cookie(page).wrapping_sub(self.offset));
    }
}

fn cookie(page: &Page) -> u32 {
    u32::from_be_bytes([0, 1, 2, 3].map(|position| page[COOKIE_OFFSET + position]))
}

fn set_cookie(page: &mut Page, cookie: u32) {
    page[COOKIE_OFFSET..COOKIE_OFFSET + 4].copy_from_slice(&cookie.to_be_bytes());
}

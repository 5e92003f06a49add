//! Validates the database pages that a client submits as a commit, before they enter the Raft log.
//!
//! A *[page client]* runs its own SQLite and sends the leader changed pages instead of SQL. A buggy or
//! hostile client can send anything. Every server must be able to apply a committed entry, and to restore a
//! snapshot that contains its pages. That includes servers that run [C dqlite], the original C
//! implementation. An entry that cannot be applied would stop them all.
//!
//! So this module checks everything that replication depends on: the page numbers, the header in page 1, and
//! that a commit which enlarges the database leaves no gaps among the new pages. It does not check the
//! b-trees in the pages; a [separate check](super::schema) covers only the schema. A page client can
//! therefore corrupt the database that it writes to. And because it sends no SQL, the node's restrictions on
//! SQL do not apply to it. For these reasons, a client may commit pages only if it has the access right
//! `write-pages`, which is separate from the right to write with SQL.
//!
//! [page client]: ../../../docs/internals/glossary.md#page-client
//! [C dqlite]: ../../../docs/internals/glossary.md#c-dqlite

use super::upload::CommitUpload;
use crate::config::{PAGE_SIZE, TRANSACTION_PAGES_MAX};
use crate::db::RequestFailure;
use crate::vfs::{CurrentVersion, declared_size, is_wal_page1};
use crate::wire::failure;
use crate::wire::pages::{LOCK_BYTE_PAGE, PageCommit};
use crate::wire::result_code::CORRUPT;

/// The highest schema format number that SQLite defines. The number is in bytes 44 to 47 of page 1.
const SCHEMA_FORMAT_MAX: u32 = 4;

/// Returns the `SQLITE_CORRUPT` error with which a commit is refused because of its pages.
pub(super) fn malformed(reason: &str) -> RequestFailure {
    RequestFailure {
        code: CORRUPT,
        text: format!("the pages of the transaction are refused: {reason}").into(),
    }
}

fn require(condition: bool, reason: &str) -> Result<(), RequestFailure> {
    if condition { Ok(()) } else { Err(malformed(reason)) }
}

/// Returns page 1 if the commit has it.
fn first_page(commit: &PageCommit) -> Option<&[u8; PAGE_SIZE]> {
    if commit.numbers.first() == Some(&1) { commit.images.first_chunk() } else { None }
}

/// Checks those properties of a commit, or of one part of it, that do not depend on the current state of the
/// database.
pub(super) fn check_form(commit: &PageCommit) -> Result<(), RequestFailure> {
    let PageCommit { id, size, numbers, images, .. } = commit;
    if numbers.len() > TRANSACTION_PAGES_MAX as usize {
        return Err(failure::TOO_MANY_PAGES.into());
    }
    require(*id != 0, "its id is 0")?;
    require(!numbers.is_empty() && images.len() == numbers.len() * PAGE_SIZE, "it has no pages")?;
    require(numbers[0] > 0 && numbers.is_sorted_by(|a, b| a < b), "their numbers do not ascend from 1")?;
    require(numbers[numbers.len() - 1] <= *size, "one is behind the end of the database")?;
    let avoids_lock_bytes = *size != LOCK_BYTE_PAGE && numbers.binary_search(&LOCK_BYTE_PAGE).is_err();
    require(avoids_lock_bytes, "the lock-byte page is written, or is the last one")?;
    let Some(page) = first_page(commit) else { return Ok(()) };
    let format = u32::from_be_bytes([page[44], page[45], page[46], page[47]]);
    require(
        is_wal_page1(page) && page[21..24] == [64, 32, 32] && format <= SCHEMA_FORMAT_MAX,
        "page 1 is not that of an unencrypted SQLite database in WAL mode with pages of 4096 bytes",
    )?;
    // If the change counter and the version-valid-for number differ, SQLite ignores the size in page 1.
    require(page[24..28] == page[92..96], "the change counters in page 1 differ")?;
    require(declared_size(page) == *size, "page 1 states another size than the request")
}

/// Checks that a commit's pages fit the state `before` the commit. A change of the size must come with page
/// 1, because servers take the size from that page. All new pages must be present, because C dqlite cannot
/// store a database with a gap.
pub(super) fn check_growth(commit: &CommitUpload, before: CurrentVersion) -> Result<(), RequestFailure> {
    let keeps_size = before.exists && commit.size == before.size;
    require(keeps_size || commit.first_page().is_some(), "the size changes without page 1")?;
    let added = commit.numbers.len() - commit.numbers.partition_point(|number| *number <= before.size);
    let passes_lock_bytes = before.size < LOCK_BYTE_PAGE && LOCK_BYTE_PAGE <= commit.size;
    let needed = commit.size.saturating_sub(before.size) - u32::from(passes_lock_bytes);
    require(added == needed as usize, "a new page is missing")
}

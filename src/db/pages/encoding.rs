//! Conversion of a COMMIT into a speculative transaction and its FRAMES command.
//!
//! The pages are in memory twice at most: first in the request and in the transaction, then in the
//! transaction and in the command. So nothing else may keep a slice of the request, such as the name in it.

use super::SMALL_COMMIT_PAGES_MAX;
use crate::db::replication::command::{self, Additions};
use crate::db::{Failure, Refused, ReplicatedDatabase, Resources};
use crate::vfs::{Page, Transaction, page_from};
use crate::wire::failure;
use crate::wire::pages::Commit;
use bytes::Bytes;

/// Adds the pages of a checked commit to the pipeline. Returns the transaction and its command, which the
/// caller must propose.
pub(super) fn add_and_encode(
    commit: Commit,
    database: &ReplicatedDatabase,
    resources: &Resources,
) -> Result<(Transaction, Bytes), Failure> {
    let count = commit.numbers.len();
    let size = command::frames_size(&database.name, count);
    let mut charge = None;
    let budget = resources.registry.vfs().memory_budget();
    if count > SMALL_COMMIT_PAGES_MAX && !budget.charge(&mut charge, 2 * size) {
        return Err(failure::OVER_BUDGET.into());
    }
    // The allocation of a page cannot fail, so the memory for all of them is tried first.
    let mut room = Vec::new();
    let mut trial = Vec::<u8>::new();
    let reserved = room.try_reserve_exact(size).and_then(|()| trial.try_reserve_exact(size));
    reserved.map_err(|_| failure::NO_MEMORY)?;
    drop(std::hint::black_box(trial));
    let copy = |(number, image)| (number, Page::new(page_from(image).expect("a commit has whole pages")));
    let pages = commit.pages().map(copy).collect();
    let additions = Additions { id: commit.id, receipt: None, has_page_clients: true };
    let new_size = commit.size;
    // The room takes no memory until it is written, and the request is freed before that.
    drop(commit);
    let transaction =
        database.vfs.add_transaction(pages, new_size, charge).map_err(|_| Refused::NotLeader)?;
    let command = command::encode(&database.name, additions, &transaction.pages, room);
    Ok((transaction, command))
}

//! Commits an undo to the cluster, as one transaction of pages.
//!
//! The application keeps writing while the command reads the history and waits for the operator. So the
//! command takes the write lock, replays the last few commits, and only then reverts the mistake. The leader
//! accepts the pages only if the database still has the locked version. So a lost lock or a failover can make
//! an attempt fail, but cannot let the undo overwrite a commit that it has not checked.

use std::io;

use anyhow::{Context, Result, bail};
use dqlite::tooling::page_copy::{CommitError, PageCopy};
use dqlite::{Database, Error};

use super::draft::{Draft, DraftPurpose};
use super::history::HistoryReplay;
use super::pages::Pages;
use super::review::Review;
use crate::backup::archive::{DatabasePage, PAGE_SIZE};
use crate::cluster::arguments::{explained, runtime};
use crate::error::Reword;
use crate::import::HeaderPage;
use crate::output::progress::ProgressLine;

/// Maximum number of attempts. An attempt fails if another client commits after the lock was lost.
const ATTEMPTS_MAX: u32 = 5;

/// The result of [`commit`].
pub enum CommitOutcome {
    /// This draft was committed with this log index.
    Committed(Draft, u64),
    /// Nothing was changed, because of the obstacles in this draft and in the mistake's ledger.
    Obstructed(Draft),
}

/// Reverts the mistake of `review` in `db`. `trial` is the draft that the plan was made from.
pub fn commit(
    db: &Database,
    replay: &mut HistoryReplay,
    review: &mut Review,
    trial: &Draft,
) -> Result<CommitOutcome> {
    let runtime = runtime()?;
    let unchanged = |problem: &str| format!("{}. Nothing was changed", problem.trim_end_matches('.'));
    for _ in 0..ATTEMPTS_MAX {
        replay.catch_up(review).reword(unchanged)?;
        // Dropping the uploader releases the lock.
        let mut uploader = PageCopy::new(db);
        let (locked, first_page) = runtime.block_on(uploader.lock()).map_err(explained)?.context(
            "an undo needs the right write-pages for the database, and a leader that does not run C dqlite. \
             Nothing was changed",
        )?;
        replay.catch_up_locked(locked.version, review).reword(unchanged)?;
        let mistake = review.mistake();
        let draft = Draft::new(mistake, &replay.mirror, DraftPurpose::Commit(trial)).reword(unchanged)?;
        if !draft.conflicts.is_empty() || mistake.has_conflict()? || mistake.is_undone()? {
            return Ok(CommitOutcome::Obstructed(draft));
        }
        if replay.mirror.digest() != Some(locked.version.digest) {
            continue;
        }
        let mut header = HeaderPage([0; PAGE_SIZE]);
        draft.pages.read(1, &mut header.0)?;
        let header = header.undoing(&HeaderPage(first_page));
        let mut numbers = draft.pages.own_pages();
        numbers.retain(|number| (2..=header.size()).contains(number));
        numbers.insert(0, 1);
        let read = |number, page: &mut DatabasePage| -> io::Result<()> {
            *page = header.0;
            if number == 1 { Ok(()) } else { draft.pages.read(number, page) }
        };
        let _progress = ProgressLine::if_slow("committing");
        match runtime.block_on(uploader.commit(locked.version, header.size(), numbers, read)) {
            Ok(committed) => return Ok(CommitOutcome::Committed(draft, committed.index)),
            Err(CommitError::Conflict) => {}
            Err(CommitError::Unreadable(error)) => return Err(error).reword(unchanged),
            Err(CommitError::Client(Error::Unknown(cause))) => bail!(
                "it is unknown whether the undo was committed: {cause}. Run the same command again, which \
                 never reverts a mistake twice"
            ),
            Err(CommitError::Client(error)) => return Err(explained(error)),
        }
    }
    bail!(
        "the undo has lost the write lock {ATTEMPTS_MAX} times, so nothing was changed. Stop the \
         application, and run the command again"
    )
}

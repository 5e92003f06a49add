//! Staged transactions in the response to CHANGES. Clients of all releases get one as an ordinary change, at
//! the position of its last entry. The session reads the pieces from the log twice, for their page numbers
//! and for their images, so it has only one in memory.

use super::{Session, Unanswered};
use crate::config::{CHANGES_WAIT_MAX_MS, PAGE_SIZE, ROW_SIZE_MAX};
use crate::db::{Command, StagedCommit, decode_command};
use crate::node::session::log_reader::{Found, LogReader};
use crate::raft::EntryKind;
use crate::wire::changes::{Extras, Position, change_start, changes_head};
use crate::wire::failure;
use bytes::{BufMut, Bytes};
use std::time::{Duration, SystemTime};

/// Largest number of pages in a change. Clients refuse a larger response.
const CHANGE_PAGES_MAX: usize = ROW_SIZE_MAX / PAGE_SIZE;
/// Largest number for a client that takes any size. A frame has less than 32 GiB.
const FRAME_PAGES_MAX: usize = 8_000_000;

/// Staged transaction that has changed the database.
pub(super) struct StagedChange {
    pub position: Position,
    pub time: SystemTime,
    pub commit: StagedCommit,
}

/// Reader of the pieces of a committed transaction.
struct Pieces<'a> {
    log: &'a LogReader,
    change: &'a StagedChange,
    /// Index of the last entry that was read.
    after: u64,
}

impl<'a> Pieces<'a> {
    fn new(log: &'a LogReader, change: &'a StagedChange) -> Pieces<'a> {
        Pieces { log, change, after: change.commit.first_index.saturating_sub(1) }
    }

    /// Returns the pages in the next entries, which may have none; `None` after the last one.
    async fn next(&mut self) -> Result<Option<Vec<(u32, Bytes)>>, Unanswered> {
        let end = self.change.position.index;
        if self.after + 1 >= end {
            return Ok(None);
        }
        let found = match self.log.entries_after(self.after).await.ok_or(failure::SHUTTING_DOWN)? {
            Found::Entries(found) => found,
            Found::PositionUnknown => return Err(failure::POSITION_UNKNOWN.into()),
            Found::NothingNew | Found::Unreadable => return Err(Unanswered::Closed),
        };
        let mut pages = Vec::new();
        for (position, _, entry) in found.iter().take_while(|(position, ..)| position.index < end) {
            self.after = position.index;
            match (entry.kind == EntryKind::Command).then(|| decode_command(entry.payload.clone())) {
                Some(Ok(Command::Piece(_, piece))) if piece.database == self.change.commit.database => {
                    pages.extend(piece.pages);
                }
                _ => {}
            }
        }
        Ok(Some(pages))
    }
}

impl Session {
    /// Answers with a staged transaction. If it is too large for a response, the client needs a new copy.
    pub(super) async fn send_staged_change(
        &mut self,
        change: &StagedChange,
        extras: Extras,
    ) -> Result<(), Unanswered> {
        let log = self.gateway.log.clone();
        let StagedChange { position, time, commit } = change;
        let pages_max = if extras.any_size { FRAME_PAGES_MAX } else { CHANGE_PAGES_MAX };
        if commit.pages > pages_max {
            // Backups take an unknown position after the last snapshot for one of another history.
            let limit = Duration::from_millis(CHANGES_WAIT_MAX_MS);
            return match tokio::time::timeout(limit, log.snapshot_with(position.index)).await {
                Ok(Some(())) => Err(failure::POSITION_UNKNOWN.into()),
                Ok(None) | Err(_) => Err(Unanswered::Closed),
            };
        }
        let mut pieces = Pieces::new(&log, change);
        let mut next = pieces.next().await?;
        changes_head(&mut self.out, *position, [commit.pages].into_iter(), &[])
            .map_err(|_| failure::TOO_BIG)?;
        change_start(&mut self.out, *position, *time, commit.pages);
        let mut count = 0;
        while let Some(pages) = next {
            count += pages.len();
            if count > commit.pages {
                break;
            }
            pages.iter().for_each(|(number, _)| self.out.put_u64_le((*number).into()));
            // The client would not wait in silence until gigabytes are read.
            self.send_promptly().await?;
            // No failure can follow the beginning of a response.
            next = pieces.next().await.map_err(|_| Unanswered::Closed)?;
        }
        if count != commit.pages {
            tracing::error!(index = position.index, "the log has other pieces than a staged commit names");
            return Err(Unanswered::Closed);
        }
        let mut pieces = Pieces::new(&log, change);
        while let Some(pages) = pieces.next().await.map_err(|_| Unanswered::Closed)? {
            self.send_images(pages).await?;
        }
        Ok(())
    }
}

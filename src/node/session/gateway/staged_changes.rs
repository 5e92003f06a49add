//! Sends a very large transaction to a client that streams the changes of a database, such as a continuous
//! backup.
//!
//! A large transaction is *[staged]*: the Raft log has its pages in several entries, called *pieces*,
//! followed by a final entry that applies them. Clients know nothing about staging, and expect each
//! transaction to have a single log position. So this file presents the pieces as one ordinary transaction,
//! at the log position of the final entry.
//!
//! The transaction may have gigabytes, so it must not be collected in memory. But the response format lists
//! all page numbers before the first page. Therefore the pieces are read from the log twice, first for the
//! page numbers and then for the page contents, and only a small part of the transaction is in memory at a
//! time.
//!
//! [staged]: ../../../../docs/internals/glossary.md#staging

use super::{GatewaySession, Unanswered};
use crate::config::{CHANGES_WAIT_MAX_MS, PAGE_SIZE, ROW_SIZE_MAX};
use crate::db::{LogCommand, StagedCommit, decode_command};
use crate::node::session::log_reader::{EntriesReply, LogReader};
use crate::raft::EntryKind;
use crate::wire::changes::{ChangesFlags, Position, change_start, changes_head};
use crate::wire::failure;
use bytes::{BufMut, Bytes};
use std::time::{Duration, SystemTime};

/// Largest transaction that is sent to an ordinary client, in pages. Such a client refuses a larger response.
const CHANGE_PAGES_MAX: usize = ROW_SIZE_MAX / PAGE_SIZE;
/// Largest transaction that is sent to a client that accepts any size, in pages. A protocol frame must be
/// smaller than 32 GiB.
const FRAME_PAGES_MAX: usize = 8_000_000;

/// Committed staged transaction, with the position and the time of its final entry.
pub(super) struct StagedChange {
    pub position: Position,
    pub time: SystemTime,
    pub commit: StagedCommit,
}

/// Reads the pieces of a committed staged transaction from the log.
struct StagedPieceReader<'a> {
    log: &'a LogReader,
    change: &'a StagedChange,
    /// Index of the last entry that was read.
    after: u64,
}

impl<'a> StagedPieceReader<'a> {
    fn new(log: &'a LogReader, change: &'a StagedChange) -> StagedPieceReader<'a> {
        StagedPieceReader { log, change, after: change.commit.first_index.saturating_sub(1) }
    }

    /// Reads the next run of log entries, and returns the transaction's pages in them. The list is empty if
    /// these entries belong to other transactions. Returns `None` after the last piece.
    async fn next(&mut self) -> Result<Option<Vec<(u32, Bytes)>>, Unanswered> {
        let end = self.change.position.index;
        if self.after + 1 >= end {
            return Ok(None);
        }
        let found = match self.log.entries_after(self.after).await.ok_or(failure::SHUTTING_DOWN)? {
            EntriesReply::Entries(found) => found,
            EntriesReply::PositionUnknown => return Err(failure::POSITION_UNKNOWN.into()),
            EntriesReply::NothingNew | EntriesReply::Unreadable => return Err(Unanswered::Closed),
        };
        let mut pages = Vec::new();
        for (position, _, entry) in found.iter().take_while(|(position, ..)| position.index < end) {
            self.after = position.index;
            match (entry.kind == EntryKind::Command).then(|| decode_command(entry.payload.clone())) {
                Some(Ok(LogCommand::Piece(_, piece))) if piece.database == self.change.commit.database => {
                    pages.extend(piece.pages);
                }
                _ => {}
            }
        }
        Ok(Some(pages))
    }
}

impl GatewaySession {
    /// Responds to CHANGES with a staged transaction. If the transaction is too large for a response, fails
    /// with "position unknown", so that the client fetches a new copy of the database.
    pub(super) async fn send_staged_change(
        &mut self,
        change: &StagedChange,
        extras: ChangesFlags,
    ) -> Result<(), Unanswered> {
        let log = self.gateway.log.clone();
        let StagedChange { position, time, commit } = change;
        let pages_max = if extras.any_size { FRAME_PAGES_MAX } else { CHANGE_PAGES_MAX };
        if commit.pages > pages_max {
            // First wait for a snapshot that includes the transaction. If a position after the latest
            // snapshot is unknown, a backup client concludes that the cluster has another history.
            let limit = Duration::from_millis(CHANGES_WAIT_MAX_MS);
            return match tokio::time::timeout(limit, log.snapshot_with(position.index)).await {
                Ok(Some(())) => Err(failure::POSITION_UNKNOWN.into()),
                Ok(None) | Err(_) => Err(Unanswered::Closed),
            };
        }
        let mut pieces = StagedPieceReader::new(&log, change);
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
            for (number, _) in &pages {
                self.out.put_u64_le((*number).into());
            }
            // Send the page numbers as they are found. The client would time out if it got nothing until
            // gigabytes of log have been read.
            self.send_promptly().await?;
            // A failure cannot be sent in the middle of a response, so the connection is closed instead.
            next = pieces.next().await.map_err(|_| Unanswered::Closed)?;
        }
        if count != commit.pages {
            tracing::error!(
                index = position.index,
                "a large transaction that is split over several log entries has a different number of pages \
                 than its commit entry records"
            );
            return Err(Unanswered::Closed);
        }
        let mut pieces = StagedPieceReader::new(&log, change);
        while let Some(pages) = pieces.next().await.map_err(|_| Unanswered::Closed)? {
            self.send_images(pages).await?;
        }
        Ok(())
    }
}

//! Handles CHANGES, the request with which a client, such as a continuous backup, streams the committed
//! transactions of a database.
//!
//! The client first fetches a copy of the database together with its position in the Raft log. Each further
//! request names the position that the client has reached. The response contains the pages that later
//! transactions have changed, which are read from the log, and a new position. If nothing is new, the request
//! waits for the next commit (long polling). Followers answer these requests too.
//!
//! The client sends its position each time, so the node keeps no state between requests, and a client that
//! reads slowly delays only itself. If the log does not have the position, for example because a snapshot has
//! replaced that part of the log, the request fails, and the client must fetch a new copy.
//!
//! This file also handles [DIGEST], which returns the checksum that a database had at an earlier log index.
//! With that checksum, a client verifies its copy.
//!
//! [DIGEST]: ../../../../docs/internals/glossary.md#digest

use super::databases::SessionMode;
use super::staged_changes::StagedChange;
use super::{Closed, GatewaySession, Unanswered};
use crate::config::{
    APPEND_BYTES_MAX, CHANGES_WAIT_MAX_MS, LARGE_REQUEST_GRACE_MS, LARGE_REQUEST_RATE_MIN, PAGE_SIZE,
};
use crate::db::{LogCommand, clock_ms, decode_command};
use crate::node::session::log_reader::{CommittedEntries, EntriesReply, LogReader};
use crate::raft::{EntryKind, Time};
use crate::wire::changes::{ChangesFlags, Position, backlog, change_head, changes_head, changes_trailer};
use crate::wire::failure;
use crate::wire::response::{self, ExecResult};
use crate::wire::rights::Right;
use bytes::{Bytes, BytesMut};
use std::time::{Duration, SystemTime};
use tokio::time::{Instant, sleep_until};

/// Pause before a session searches the log again, in milliseconds. Without the pause, every transaction of a
/// busy database would wake the session and get a response of its own.
const CHANGES_PAUSE_MS: u64 = 5;
/// Largest transaction, in pages, that is sent with its pages when a client streams all databases. A larger
/// transaction would delay the other databases, so it is listed without pages, and the client fetches it
/// separately.
const SHARED_CHANGE_PAGES_MAX: usize = 2048;

/// Committed transaction that will be sent to the client.
struct LoggedTransaction {
    position: Position,
    time: SystemTime,
    database: Bytes,
    pages: Vec<(u32, Bytes)>,
}

/// The wanted transactions from a run of consecutive log entries.
#[derive(Default)]
struct ExtractedChanges {
    changes: Vec<LoggedTransaction>,
    /// Staged transaction that follows `changes`, and needs a response of its own.
    staged: Option<StagedChange>,
    /// Whether the entries include pieces of a staged transaction, for any database. The log then grows as
    /// fast as the disk allows, so the session must not pause.
    has_pieces: bool,
}

impl GatewaySession {
    /// Responds with a copy of a database, preceded by its log position.
    ///
    /// With `is_newest`, the node first confirms that it leads, so that the copy includes every commit. A
    /// client without the right to run SQL queries has no other way to make sure of that. `any_size` says
    /// that the client accepts a copy of more than 32 GiB.
    pub(super) async fn copy(
        &mut self,
        name: &Bytes,
        is_newest: bool,
        any_size: bool,
    ) -> Result<(), Unanswered> {
        if is_newest && matches!(self.databases.mode, SessionMode::Leader(_)) {
            let resources = &self.gateway.resources;
            if !resources.leadership.has_lease() {
                resources.confirm_read().await?;
            }
            if resources.registry.get(name).is_some_and(|found| !found.vfs.exists()) {
                return Err(failure::NO_SUCH_DATABASE.into());
            }
        }
        self.dump(name, true, any_size).await
    }

    /// Executes DIGEST: responds with the digest that `database` had after the entry `index`. The response is
    /// a RESULT whose row id is the digest, and whose row count is 1 if the digest is known.
    pub(super) fn past_digest(&mut self, index: u64, database: &Bytes) {
        let database = self.gateway.resources.registry.get(database);
        let digest = database.and_then(|database| database.vfs.past_digest(index));
        let (last_insert_id, rows_affected) = digest.map_or((0, 0), |digest| (digest as i64, 1));
        response::result(&mut self.out, ExecResult { last_insert_id, rows_affected });
    }

    /// Responds with the transactions of `database` that follow the position `after`. If there are none,
    /// waits up to `wait_ms` for the first.
    pub(super) async fn changes(
        &mut self,
        after: Position,
        wait_ms: u64,
        database: &Bytes,
        extras: ChangesFlags,
    ) -> Result<(), Unanswered> {
        self.activity.follow(if extras.all_databases { None } else { Some(database) });
        let deadline = Instant::now() + Duration::from_millis(wait_ms.min(CHANGES_WAIT_MAX_MS));
        let log = self.gateway.log.clone();
        let applied = self.gateway.resources.registry.applied();
        let mut position = after;
        let mut news = log.subscribe();
        loop {
            let permit = log.permit().await.ok_or(failure::SHUTTING_DOWN)?;
            let mut is_waiting = false;
            let mut is_behind = false;
            match log.entries(position).await.ok_or(failure::SHUTTING_DOWN)? {
                EntriesReply::Entries(found) => {
                    let is_wanted = |name: &Bytes| match extras.all_databases {
                        true => self.client.grant.rights.on(name) >= Some(Right::Dump),
                        false => name == database,
                    };
                    let ExtractedChanges { changes, staged, has_pieces } =
                        transactions(&found, is_wanted, extras, &mut position)?;
                    is_behind = has_pieces;
                    drop(found);
                    if !changes.is_empty() {
                        let pages: usize = changes.iter().map(|change| change.pages.len()).sum();
                        return tokio::select! {
                            sent = self.send_changes(position, changes, extras) => sent,
                            () = overdue(&log, pages * PAGE_SIZE) => Err(Unanswered::Closed),
                        };
                    }
                    if let Some(staged) = staged {
                        return tokio::select! {
                            sent = Box::pin(self.send_staged_change(&staged, extras)) => sent,
                            () = overdue(&log, staged.commit.pages.saturating_mul(PAGE_SIZE)) => {
                                Err(Unanswered::Closed)
                            }
                        };
                    }
                }
                EntriesReply::NothingNew => is_waiting = true,
                EntriesReply::PositionUnknown => return Err(failure::POSITION_UNKNOWN.into()),
                // Closing the connection makes the client continue with another server.
                EntriesReply::Unreadable => return Err(Unanswered::Closed),
            }
            drop(permit);
            while is_waiting && Instant::now() < deadline {
                tokio::select! {
                    Ok(()) = news.changed() => is_waiting = false,
                    () = self.databases.leadership_ended() => self.databases.close(),
                    () = sleep_until(deadline) => {}
                }
            }
            if Instant::now() >= deadline {
                if extras.backlog && position.index < applied {
                    return backlog(&mut self.out, position).map_err(|_| failure::TOO_BIG.into());
                }
                return self.send_changes(position, Vec::new(), extras).await;
            }
            if !is_behind {
                tokio::time::sleep(Duration::from_millis(CHANGES_PAUSE_MS)).await;
            }
        }
    }

    /// Appends the response with `changes` to `out`. A large response is sent in chunks, which the client
    /// must accept promptly, because the pages stay in memory until then.
    async fn send_changes(
        &mut self,
        position: Position,
        changes: Vec<LoggedTransaction>,
        extras: ChangesFlags,
    ) -> Result<(), Unanswered> {
        let counts = changes.iter().map(|change| change.pages.len());
        let databases = changes.iter().map(|change| &change.database);
        let trailer = if extras.all_databases { changes_trailer(databases) } else { BytesMut::new() };
        changes_head(&mut self.out, position, counts, &trailer).map_err(|_| failure::TOO_BIG)?;
        for LoggedTransaction { position, time, pages, .. } in changes {
            change_head(&mut self.out, position, time, pages.iter().map(|(number, _)| *number));
            self.send_images(pages).await?;
        }
        self.out.extend_from_slice(&trailer);
        Ok(())
    }

    /// Appends the contents of `pages` to `out`, and sends `out` whenever it has grown large.
    pub(super) async fn send_images(&mut self, pages: Vec<(u32, Bytes)>) -> Result<(), Unanswered> {
        for (_, content) in pages {
            self.out.extend_from_slice(&content);
            if self.out.len() > APPEND_BYTES_MAX {
                self.send_promptly().await?;
            }
        }
        Ok(())
    }
}

/// Completes when a client has taken too long to read a response of `size` bytes, and all permits for reading
/// the log are in use, so that other sessions may be waiting. The minimum rate is the same as for large
/// requests.
async fn overdue(log: &LogReader, size: usize) {
    tokio::time::sleep(Duration::from_millis(size as u64 * 1000 / LARGE_REQUEST_RATE_MIN)).await;
    loop {
        tokio::time::sleep(Duration::from_millis(LARGE_REQUEST_GRACE_MS)).await;
        if log.is_crowded() {
            return;
        }
    }
}

/// Extracts the wanted transactions from `entries`, and stops at the first staged transaction that must be
/// sent with its pages. Sets `end` to the position of the entry before that transaction, or else of the last
/// entry.
fn transactions(
    entries: &CommittedEntries,
    is_wanted: impl Fn(&Bytes) -> bool,
    extras: ChangesFlags,
    end: &mut Position,
) -> Result<ExtractedChanges, Closed> {
    let now = SystemTime::now();
    let now_ms = clock_ms();
    let mut batch = ExtractedChanges::default();
    for (position, Time(applied_ms), entry) in entries.iter() {
        let command = (entry.kind == EntryKind::Command).then(|| decode_command(entry.payload.clone()));
        let command = command.transpose().map_err(|error| {
            tracing::error!(index = position.index, %error, "the log has a command that cannot be read");
            Closed
        })?;
        let age = Duration::from_millis(now_ms.saturating_sub(applied_ms));
        let time = now.checked_sub(age).unwrap_or(now);
        match command {
            Some(LogCommand::Frames(frames)) if is_wanted(&frames.database) => {
                let is_left_out = extras.all_databases && frames.pages.len() > SHARED_CHANGE_PAGES_MAX;
                let pages = if is_left_out { Vec::new() } else { frames.pages };
                batch.changes.push(LoggedTransaction { position, time, database: frames.database, pages });
            }
            Some(LogCommand::StagedCommit(commit)) if extras.all_databases && is_wanted(&commit.database) => {
                batch.changes.push(LoggedTransaction {
                    position,
                    time,
                    database: commit.database,
                    pages: Vec::new(),
                });
            }
            Some(LogCommand::StagedCommit(commit)) if is_wanted(&commit.database) => {
                batch.staged = Some(StagedChange { position, time, commit });
                break;
            }
            Some(LogCommand::Piece(..)) => batch.has_pieces = true,
            _ => {}
        }
        *end = position;
    }
    Ok(batch)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::LOG_READERS_MAX;
    use tokio::time::timeout;

    #[tokio::test(start_paused = true)]
    async fn a_slow_client_keeps_its_permit_only_while_others_can_get_one() {
        let (log, _source) = LogReader::new();
        let minute = Duration::from_secs(60);
        let mut permits = Vec::new();
        for _ in 0..LOG_READERS_MAX {
            assert!(timeout(minute, overdue(&log, 1 << 20)).await.is_err());
            permits.push(log.permit().await);
        }
        assert!(timeout(minute, overdue(&log, 1 << 20)).await.is_ok());
    }
}

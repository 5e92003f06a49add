//! Uploads the pages of an SQLite file into a database of the cluster, as one transaction.
//!
//! The `dqlite` command uses this to import or restore a file without replaying it as SQL. The caller takes
//! the write lock of the database with [`PageCopy::lock`], and then commits the pages with
//! [`PageCopy::commit`].
//!
//! The module `pages` also commits pages, but holds all pages of a transaction in memory. A file can be
//! larger than memory, so this module streams the pages from the file to the socket, and reads them again if
//! it has to retry.
//!
//! A retry cannot commit the pages twice. `lock` returns the *[version]* of the database, which identifies
//! the database's state before the upload. Every attempt carries that version, and the leader accepts an
//! attempt only if the database still has that version. Once one attempt is committed, the version has
//! changed, so no other attempt can be committed.
//!
//! All attempts also carry the same random id. If an attempt was committed but its reply was lost, the leader
//! recognises the id in the next attempt and reports success (see `rules::page_commit`).
//!
//! [version]: ../../../docs/internals/glossary.md#version

use std::io;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::time::Instant;

use crate::config::PAGE_SIZE;
use crate::routing::{ChosenServer, Database};
use crate::rules::page_commit::{
    AfterPart, CommitAttempt, CommitDecision, CommitRetry, after_part, new_commit,
};
use crate::rules::retry::Retry;
use crate::transport::{ServerConnection, deadline_after};
use crate::values::{Cause, Error, RoundTripError};
use crate::wire::failure::NOT_PERMITTED;
use crate::wire::pages::{
    Checksum, CommittedResponse, Operation, PageCommit, PageRequest, Version, VersionResponse,
};
use crate::wire::request::Request;
use crate::wire::response::Response;

/// Number of pages that are written to the socket together. The timeout applies to each such group.
const SENT_PAGES: usize = 256;
/// The timeout of a commit grows by one second for each this many pages (4 MiB).
const PAGES_PER_SECOND_MIN: usize = 1024;

/// Connection to the leader for uploading pages into one database.
pub struct PageCopy {
    database: Database,
    connection: Option<ServerConnection>,
}

/// Reason why [`PageCopy::commit`] failed.
#[derive(Debug)]
pub enum CommitError {
    /// The database has changed since the base version, or may have. Nothing was committed.
    Conflict,
    /// The pages could not be read from their source. Nothing was committed.
    Unreadable(io::Error),
    /// Any other failure. The error is [`Error::Unknown`] if the commit may have succeeded.
    Client(Error),
}

impl PageCopy {
    /// Prepares an upload into `database`. The first request opens the connection.
    pub fn new(database: &Database) -> PageCopy {
        PageCopy { database: database.clone(), connection: None }
    }

    /// Takes the write lock of the database. The lock is released by the next commit, or when this object is
    /// dropped.
    ///
    /// Returns the newest version of the database and its page 1. Returns `None` if the leader does not
    /// support page requests, or does not allow this client to write pages.
    ///
    /// # Errors
    /// [`Error::NotCommitted`] if the client finds no leader or does not get the lock within the timeout.
    pub async fn lock(&mut self) -> Result<Option<(VersionResponse, [u8; PAGE_SIZE])>, Error> {
        let mut retry = Retry::new(self.database.timeout);
        loop {
            match self.try_lock(retry.deadline).await {
                Err(error) if error.is_unknown_format() || error.says(NOT_PERMITTED) => return Ok(None),
                Err(error) => retry.after(error.for_read()).await?,
                Ok(locked) => return Ok(locked),
            }
        }
    }

    async fn try_lock(
        &mut self,
        deadline: Instant,
    ) -> Result<Option<(VersionResponse, [u8; PAGE_SIZE])>, RoundTripError> {
        let mut connection = self.connection(deadline).await?;
        let Database { pool, name, timeout, .. } = &self.database;
        let name = Bytes::copy_from_slice(name.as_bytes());
        let request = |operation| Request::Pages(PageRequest::new(name.clone(), operation));
        let peer = ChosenServer::of(&connection);
        let wait_us = (timeout.as_micros() / 4).try_into();
        let locking = async {
            let lock = Operation::Lock { held: Version::NONE, wait_us: wait_us.unwrap_or(u64::MAX).max(1) };
            let current = match connection.call(&request(lock)).await? {
                Response::Version(current) => current,
                Response::Servers(_) => return Ok(None),
                other => return Err(RoundTripError::unexpected(&other)),
            };
            let read = Operation::Read { version: current.version, first: 1, count: 1 };
            match connection.call(&request(read)).await? {
                Response::Pages(images) if images.len() == PAGE_SIZE => {
                    Ok(images.first_chunk().map(|page| (current, *page)))
                }
                other => Err(RoundTripError::unexpected(&other)),
            }
        };
        let locked = pool.router.supervise(&peer, deadline, locking).await?;
        self.connection = Some(connection);
        Ok(locked)
    }

    /// Commits pages on top of the version `base`. `numbers` lists the pages in ascending order, and `size`
    /// is the size of the database in pages after the commit.
    ///
    /// `read` must fill in the content of the page with the given number. If the commit is retried, `read` is
    /// called again for the same pages.
    ///
    /// # Errors
    /// See [`CommitError`].
    pub async fn commit(
        &mut self,
        base: Version,
        size: u32,
        numbers: Vec<u32>,
        mut read: impl FnMut(u32, &mut [u8; PAGE_SIZE]) -> io::Result<()>,
    ) -> Result<CommittedResponse, CommitError> {
        let extra = Duration::from_secs((numbers.len() / PAGES_PER_SECOND_MIN) as u64);
        let commit = new_commit(base, size, numbers).map_err(CommitError::Unreadable)?;
        let limit = self.database.timeout.saturating_add(extra);
        let mut copies = CommitRetry::default();
        let mut retry = None;
        let unknown = |text| CommitError::Client(Error::Unknown(Cause::Connection(text)));
        loop {
            let error = match self.try_commit(&commit, &mut read, limit).await {
                Ok(Ok(committed)) => return Ok(committed),
                Ok(Err(error)) => error,
                Err(error) if copies.is_in_doubt() => return Err(unknown(error.to_string())),
                Err(error) => return Err(CommitError::Unreadable(error)),
            };
            let serves_no_pages = error.is_unknown_format() || matches!(error, RoundTripError::Misuse(_));
            // The time for retries starts at the first failure, because the first attempt alone may have
            // taken the whole timeout.
            let retry = retry.get_or_insert_with(|| Retry::new(self.database.timeout));
            match copies.decide(CommitAttempt::from(&error)) {
                CommitDecision::Conflict => return Err(CommitError::Conflict),
                _ if serves_no_pages && !copies.is_in_doubt() => return Err(CommitError::Conflict),
                CommitDecision::Retry if retry.pause().await => {}
                _ if copies.is_in_doubt() => return Err(unknown(error.to_string())),
                _ => return Err(CommitError::Client(error.for_read())),
            }
        }
    }

    /// Makes one attempt to send a commit, and waits at most `limit` for the response. The outer error is
    /// that of `read`.
    async fn try_commit(
        &mut self,
        commit: &PageCommit,
        read: &mut impl FnMut(u32, &mut [u8; PAGE_SIZE]) -> io::Result<()>,
        limit: Duration,
    ) -> io::Result<Result<CommittedResponse, RoundTripError>> {
        let mut connection = match self.connection(deadline_after(self.database.timeout)).await {
            Ok(connection) => connection,
            Err(error) => return Ok(Err(error.before_execution())),
        };
        let name = self.database.name.as_bytes();
        let parts = commit.parts();
        let mut next = 0;
        let answer = loop {
            let mut head = BytesMut::new();
            let Some(part) = parts.get(next) else {
                let checksum = commit.encode_head(name, None, &mut head).map_err(io::Error::other)?;
                break self.call(&mut connection, (head, checksum), commit, read, limit).await?;
            };
            let checksum = part.encode_head(name, None, &mut head).map_err(io::Error::other)?;
            let answer = self.call(&mut connection, (head, checksum), &part.commit, read, limit).await?;
            if part.is_last() {
                break answer;
            }
            next = match after_part(answer) {
                Ok(AfterPart::Next) => next + 1,
                Ok(AfterPart::Last) => parts.len() - 1,
                Err(error) => break Err(error),
            };
        };
        Ok(answer.and_then(|response| match response {
            Response::Committed(committed) => {
                self.connection = Some(connection);
                Ok(committed)
            }
            Response::Servers(_) => Err(RoundTripError::Misuse("the leader serves no pages".into())),
            other => Err(RoundTripError::unexpected(&other)),
        }))
    }

    /// Sends an encoded request head followed by the pages of `commit`, and returns the response.
    async fn call(
        &self,
        connection: &mut ServerConnection,
        (mut part, mut checksum): (BytesMut, Checksum),
        commit: &PageCommit,
        read: &mut impl FnMut(u32, &mut [u8; PAGE_SIZE]) -> io::Result<()>,
        limit: Duration,
    ) -> io::Result<Result<Response, RoundTripError>> {
        let router = &self.database.pool.router;
        let peer = ChosenServer::of(connection);
        let mut page = [0; PAGE_SIZE];
        for numbers in commit.numbers.chunks(SENT_PAGES) {
            for number in numbers {
                read(*number, &mut page)?;
                checksum.add(&page);
                part.extend_from_slice(&page);
            }
            let is_last = numbers.last() == commit.numbers.last();
            if is_last {
                part.extend_from_slice(&checksum.finish());
            }
            let deadline = deadline_after(self.database.timeout);
            let part = std::mem::take(&mut part);
            if let Err(error) = router.supervise(&peer, deadline, connection.send_part(part)).await {
                return Ok(Err(if is_last { error } else { error.before_execution() }));
            }
        }
        Ok(router.supervise(&peer, deadline_after(limit), connection.response()).await)
    }

    async fn connection(&mut self, deadline: Instant) -> Result<ServerConnection, RoundTripError> {
        match self.connection.take() {
            Some(connection) => Ok(connection),
            None => self.database.pool.router.connect_to_leader(deadline).await,
        }
    }
}

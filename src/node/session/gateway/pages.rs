//! Handles the requests of *[page clients]*, which run their own SQLite and exchange database pages with the
//! cluster instead of SQL.
//!
//! Each transaction of such a client reads one *[version]* of a database, that is, the database's state after
//! one particular Raft log entry. The client uses these requests:
//!
//! * VERSION returns the current version. WATCH does the same, and also asks to be notified before the
//!   database changes.
//! * READ fetches pages of a version.
//! * LOCK and UNLOCK take and release the database's write lock.
//! * COMMIT sends the pages that a transaction has changed. A large transaction is sent as several PART
//!   requests.
//!
//! [`PageConnection`] implements these operations. This file dispatches the requests to it, checks that this
//! node leads where that is required, and charges large responses to the node's memory budget.
//!
//! Page clients send no request to open a database. Each request names its database, and the first request
//! opens it. The database is closed when a request names another database, or when this node loses the
//! leadership.
//!
//! [page clients]: ../../../../docs/internals/glossary.md#page-client
//! [version]: ../../../../docs/internals/glossary.md#version

use std::time::{Duration, Instant};

use bytes::Bytes;

use super::{Closed, GatewaySession};
use crate::config::ANSWER_MEMORY_MAX;
use crate::db::{PageConnection, RequestFailure, RequestText};
use crate::wire::commit_parts::CommitPart;
use crate::wire::failure;
use crate::wire::pages::{CommittedResponse, Operation, PageRequest, VersionResponse, Wants};
use crate::wire::request::Request;
use crate::wire::response;
use crate::wire::rights::Right;
use crate::wire::token::FencingToken;

impl GatewaySession {
    /// Executes a request of a page client, and appends its response to `out`.
    pub(super) async fn answer_pages(&mut self, request: PageRequest) -> Result<(), RequestFailure> {
        let PageRequest { name, operation, wants, token } = request;
        match operation {
            Operation::Unlock => {
                if let Some(pages) = &mut self.databases.pages {
                    pages.unlock_and_return_lease();
                }
                response::empty(&mut self.out);
                return Ok(());
            }
            Operation::Version { max_age_ms: 1.., .. } | Operation::Read { .. } => {
                self.open_pages(&name, false).await?
            }
            _ => self.open_pages(&name, true).await?,
        }
        // The name is a slice of the request's buffer, and would keep all pages of a commit in memory until
        // the commit has finished.
        drop(name);
        let start = self.out.len();
        let is_lock = matches!(operation, Operation::Lock { .. });
        let answered = self.execute_pages(operation, wants, token).await;
        if let Some(pages) = &self.databases.pages {
            pages.progress().end();
        }
        let budget = self.gateway.resources.registry.vfs().memory_budget();
        if self.out.len() > ANSWER_MEMORY_MAX && !budget.charge(&mut self.rows_charge, self.out.len()) {
            self.out = self.out[..start].into();
            // A client whose LOCK fails assumes that it does not hold the lock. Any other request is retried
            // within the same transaction, so the lock must be kept.
            if is_lock {
                self.databases.unlock_pages();
            }
            self.cancel_lease();
            return Err(failure::OVER_BUDGET.into());
        }
        answered
    }

    async fn execute_pages(
        &mut self,
        operation: Operation,
        mut wants: Wants,
        token: Option<FencingToken>,
    ) -> Result<(), RequestFailure> {
        wants.lease = wants.lease && self.may_lease();
        wants.idle_lock &= self.may_write_pages();
        let pages = self.databases.pages.as_mut().ok_or(failure::NOT_LEADER)?;
        pages.progress().begin(RequestText::Label(shown_text(&operation)), Instant::now());
        if operation.writes() && !pages.admit(token.as_ref(), self.client.clone()).await? {
            let last = match operation {
                Operation::Commit(commit) => commit.into(),
                Operation::Part(part) if part.is_last() => part,
                _ => return Err(failure::FENCED.into()),
            };
            pages.fenced_outcome(&last).await?.encode(&mut self.out);
            return Ok(());
        }
        let mut current = match operation {
            Operation::Version { held, max_age_ms: 0 } if wants.lease && !pages.holds_lane() => {
                let (current, lease) = pages.version_with_lease(held).await?;
                self.lease = lease;
                current
            }
            Operation::Version { held, max_age_ms: 0 } => pages.version(held).await?,
            Operation::Version { held, max_age_ms } => self.version_of_copy(held, max_age_ms).await?,
            Operation::Watch { held } => self.watch(held, wants).await?,
            Operation::Lock { held, wait_us } => {
                pages.lock(held, Duration::from_micros(wait_us), wants).await?
            }
            Operation::Read { version, first, count } => {
                return pages.read(version, first, count, &mut self.out).await;
            }
            Operation::Commit(commit) => return self.commit_part(commit.into()).await,
            Operation::Part(part) => return self.commit_part(part).await,
            Operation::Unlock => unreachable!("answered by the caller"),
        };
        if let Some(pages) = &self.databases.pages {
            pages.add_images(&mut current, wants);
            pages.add_first_pages(&mut current, wants);
        }
        self.put_current(current);
        Ok(())
    }

    async fn commit_part(&mut self, part: CommitPart) -> Result<(), RequestFailure> {
        let pages = self.databases.pages.as_mut().ok_or(failure::NOT_LEADER)?;
        if part.is_last() {
            let (committed, lease) = pages.commit(part).await?;
            self.lease = lease;
            committed.encode(&mut self.out);
        } else {
            pages.add_part(part).await?;
            response::empty(&mut self.out);
        }
        Ok(())
    }

    /// Returns the response to a COMMIT that the client has no right to send, if that COMMIT is a retry of
    /// one that has already been committed.
    ///
    /// A change of rights closes the connection, even in the middle of a commit, and the client then retries.
    /// Refusing the retry would leave the client in doubt about the outcome.
    pub(super) fn stored_commit(&self, request: &Request) -> Option<CommittedResponse> {
        let Request::Pages(PageRequest { name, operation, .. }) = request else { return None };
        let commit = match operation {
            Operation::Commit(commit) => commit,
            Operation::Part(part) if part.is_last() => &part.commit,
            _ => return None,
        };
        let index = self.gateway.resources.registry.ids().find(name, commit.id, commit.base.index).index()?;
        Some(CommittedResponse { index, ..CommittedResponse::default() })
    }

    /// Refuses a COMMIT with a wrong checksum, and closes the session. The rest of the commit's pages may
    /// still follow, and must not be parsed as requests.
    pub(super) async fn refuse_damaged_commit(&mut self) -> Result<(), Closed> {
        tracing::warn!(client = %self.client.address, "a commit with a wrong checksum was refused");
        self.databases.pages = None;
        self.refuse_further_requests(failure::COMMIT_DAMAGED).await?;
        Err(Closed)
    }

    /// Appends a VERSION response, which also tells the client whether it may write to the database.
    pub(super) fn put_current(&mut self, current: VersionResponse) {
        VersionResponse { may_write: self.may_write_pages(), ..current }.encode(&mut self.out);
    }

    fn may_write_pages(&self) -> bool {
        let open = self.databases.pages.as_ref();
        open.and_then(|open| self.client.grant.rights.on(&open.database().name)) >= Some(Right::WritePages)
    }

    /// Opens the database `name` for page requests, unless it is open already. Closes any other database that
    /// is open for them. With `needs_leader`, fails unless this node leads.
    async fn open_pages(&mut self, name: &Bytes, needs_leader: bool) -> Result<(), RequestFailure> {
        if self.databases.pages.as_ref().is_some_and(|pages| pages.is_open(name)) {
            return if needs_leader { self.require_leadership() } else { Ok(()) };
        }
        self.databases.pages = None;
        if self.is_brief {
            return Err(failure::TOO_MANY_CLIENTS.into());
        }
        self.gateway.membership.grace_period_ended().await;
        if needs_leader {
            self.require_leadership()?;
        }
        let mut pages = PageConnection::open(&self.gateway.resources, name)?;
        if self.client.grant.rights.everywhere() != Some(Right::Admin) {
            pages.distrust();
        }
        self.note_tenant(name);
        self.activity.open_pages(name, pages.progress(), pages.transaction());
        self.databases.pages = Some(pages);
        Ok(())
    }
}

/// Returns the text that the status tables show for a page request, in place of SQL.
fn shown_text(operation: &Operation) -> &'static str {
    match operation {
        Operation::Version { .. } => "-- pages: VERSION",
        Operation::Watch { .. } => "-- pages: WATCH",
        Operation::Read { .. } => "-- pages: READ",
        Operation::Lock { .. } => "-- pages: LOCK",
        Operation::Unlock => "-- pages: UNLOCK",
        Operation::Commit(_) | Operation::Part(_) => "-- pages: COMMIT",
    }
}

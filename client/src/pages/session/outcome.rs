//! Finds out whether a commit of database pages has succeeded when its response never arrived.
//!
//! The client commits the pages that an application's own SQLite has written. It sends them with a random
//! commit id and a *base*, the version of the database that the transaction has read. The leader accepts a
//! commit only if nothing has been written to the database since its base.
//!
//! If the response is lost, the client normally sends the commit again, and the leader recognises the id if
//! it has already committed it. But that does not always work. The leader keeps only recent ids in memory,
//! and may have dropped this one. Or it may refuse each resent commit for an unrelated reason, such as a size
//! limit. Or the client may be a restarted process that knows the id and the base, but no longer has the
//! pages. This module handles those cases.
//!
//! # Method
//!
//! The request OUTCOME makes the leader search its Raft log for a commit id. But a "not found" is not final
//! by itself: the original commit may still be delayed in the network, and could be accepted later. So the
//! client first makes sure that the database has been written since the base, after which no leader accepts
//! that commit. If nobody else has changed the database, the client does so itself with a *no-op commit*,
//! which writes page 1 with its existing content.
//!
//! # Example
//!
//! The commit with the id 77 and the base index 40 has no response. The client asks the leader for the
//! current version of the database, and finds one of two situations:
//!
//! * The database still has the content of index 40. The client sends a no-op commit on base 40, and the
//!   leader accepts it. That proves that nothing was written since index 40, so commit 77 has not succeeded.
//!   It never will, because the no-op commit has made its base outdated. OUTCOME is not needed.
//! * The database has different content, at index 45. Commit 77 can no longer be accepted, so the response to
//!   OUTCOME is final. It says whether one of the entries 41 to 45 has the id 77.

use std::time::Duration;

use super::{CommitHook, CommitTicket, PageSession, UnknownHook, current};
use crate::pages::call::PageCall;
use crate::pages::error::{AUTH, Error, UNKNOWN};
use crate::pages::{CommitPages, now};
use crate::rules::page_commit::{CommitAttempt, CommitDecision, CommitRetry, new_commit};
use crate::values::{Cause, RoundTripError};
use crate::wire::outcome::{OutcomeRequest, OutcomeResponse};
use crate::wire::pages::{Operation, Version, VersionResponse};
use crate::wire::request::Request;
use crate::wire::response::Response;

const LOOK: &str = "the transaction may or may not be committed, look at the data before you repeat it";
const FORGOTTEN: &str = "the answer was lost, and the leader does not remember that far";
const ASKS_LATER_LEADERS: &str = "Transfer the leadership to a node that has run for longer. If none knows, \
    kill the program, and check its data";
/// Time after which a resumable session asks again for an outcome that the leader does not remember.
const FORGOTTEN_BACKOFF: Duration = Duration::from_secs(1);

impl PageSession {
    /// Sets how long a commit that may have been sent waits for its outcome. `None` means no limit. The
    /// default is the `timeout` of the options.
    ///
    /// A commit that could not be sent at all fails at that `timeout` in any case.
    pub fn set_commit_timeout(&mut self, timeout: Option<Duration>) {
        self.commit_timeout = timeout.unwrap_or(Duration::MAX);
    }

    /// Sets a callback that receives the ticket of each commit, once, before the first byte of the commit is
    /// sent.
    pub fn before_commit(&mut self, hook: CommitHook) {
        self.before_commit = Some(hook);
    }

    /// Sets a callback that is called with the cause when the wait for the outcome of a commit exceeds the
    /// `timeout` of the options. It is called again from time to time while the wait goes on.
    pub fn while_unknown(&mut self, hook: UnknownHook) {
        self.while_unknown = Some(hook);
    }

    /// Returns whether the commit that `ticket` identifies has succeeded. After `false`, it never will.
    /// Releases the session's write lock.
    ///
    /// Fails with the code 10506 (outcome unknown) at the commit timeout, or if neither the leader's commit
    /// ids nor its log reach back far enough.
    pub fn outcome(&mut self, ticket: &CommitTicket) -> Result<bool, Error> {
        self.check_writable()?;
        self.release_lock();
        let database = self.database.clone();
        let end = now().saturating_add(self.commit_timeout);
        let mut call = PageCall::new(&database, None, self.options.timeout.min(self.commit_timeout));
        self.wait_for_outcome(&mut call, ticket, end)
    }

    pub(super) fn wait_for_outcome(
        &mut self,
        call: &mut PageCall,
        ticket: &CommitTicket,
        end: Duration,
    ) -> Result<bool, Error> {
        let mut needs_fence = true;
        loop {
            match self.ask_for_outcome(call, ticket, needs_fence) {
                Ok(Some(is_stored)) => return Ok(is_stored),
                // Keep asking, because the next leader may have a longer log.
                Ok(None) if self.failures.is_resumable && now() < end => {
                    needs_fence = false;
                    let cause = self.error(UNKNOWN, format_args!("{FORGOTTEN}. {ASKS_LATER_LEADERS}"));
                    if let Some(hook) = &mut self.while_unknown {
                        hook(&cause);
                    }
                    std::thread::sleep(FORGOTTEN_BACKOFF);
                    call.prolong(&RoundTripError::NotSent(Cause::Timeout), end);
                }
                Ok(None) => return Err(self.error(UNKNOWN, format_args!("{LOOK}: {FORGOTTEN}"))),
                Err(error) => self.retry_in_doubt(call, error, end)?,
            }
        }
    }

    /// Sleeps before the next attempt to learn the outcome of a commit. Extends the call's timeout as often
    /// as necessary, and fails with an unknown outcome at the time `end`.
    pub(super) fn retry_in_doubt(
        &mut self,
        call: &mut PageCall,
        error: RoundTripError,
        end: Duration,
    ) -> Result<(), Error> {
        let Err(last) = call.retry_after(error) else { return Ok(()) };
        let cause = self.failures.unavailable(&last);
        if now() >= end {
            return Err(self.error(UNKNOWN, format_args!("{LOOK}: {cause}")));
        }
        if let Some(hook) = &mut self.while_unknown {
            hook(&self.failures.error(UNKNOWN, format_args!("a commit waits for its outcome: {cause}")));
        }
        call.prolong(&last, end);
        Ok(())
    }

    /// Makes one attempt to learn whether a commit has succeeded. Returns `None` if the leader does not
    /// remember.
    ///
    /// If the content is unchanged but the leader refuses the no-op commit on the original base, the client
    /// makes a no-op commit on the newest version instead. That proves nothing about the past, so OUTCOME
    /// follows.
    fn ask_for_outcome(
        &self,
        call: &mut PageCall,
        ticket: &CommitTicket,
        needs_fence: bool,
    ) -> Result<Option<bool>, RoundTripError> {
        let CommitTicket { id, base } = *ticket;
        let newest = current(self.attempt(call, Operation::Version { held: base, max_age_ms: 0 })?)?;
        if needs_fence && newest.version.digest == base.digest {
            match self.commit_no_op(call, base, &newest) {
                // At most one commit can follow a base, and the no-op commit is that one.
                Ok(()) => return Ok(Some(false)),
                // A leader that has loaded a snapshot refuses an older base, but the next leader might accept
                // that base. So make the base outdated for every leader, with a no-op commit on the newest
                // version.
                Err(error) if is_conflict(&error) => self.commit_no_op(call, newest.version, &newest)?,
                Err(error) => return Err(error),
            }
        }
        // OUTCOME normally closes the connection that `first_id` names. No connection has the id 0, so the
        // leader closes none.
        let request = Request::Outcome(OutcomeRequest { first_id: 0, id, index: base.index });
        match call.attempt(|channel, wait| channel.send(&request, wait)) {
            Ok(Response::Outcome(OutcomeResponse::Committed(_))) => Ok(Some(true)),
            Ok(Response::Outcome(OutcomeResponse::NotCommitted)) => Ok(Some(false)),
            Ok(Response::Outcome(OutcomeResponse::Forgotten)) => Ok(None),
            Ok(other) => Err(RoundTripError::unexpected(&other)),
            // The leader refuses a client with the right to write only after it has found the id, in a
            // database that has since been dropped. So the commit has succeeded.
            Err(RoundTripError::Refused(error)) if error.code == AUTH && newest.may_write => Ok(Some(true)),
            Err(error) => Err(error),
        }
    }

    /// Makes a no-op commit, which writes page 1 unchanged. `base` must have the same content as the `newest`
    /// version.
    fn commit_no_op(
        &self,
        call: &mut PageCall,
        base: Version,
        newest: &VersionResponse,
    ) -> Result<(), RoundTripError> {
        let read = self.attempt(call, Operation::Read { version: newest.version, first: 1, count: 1 })?;
        let page = if let Response::Pages(images) = &read { images.first_chunk() } else { None };
        let page = page.ok_or_else(|| RoundTripError::unexpected(&read))?;
        let fence = new_commit(base, newest.size, Vec::new()).map_err(|error| {
            RoundTripError::NotSent(Cause::Connection(format!("the kernel gives no random id: {error}")))
        })?;
        // Send no fencing token. The commit changes no data, so even a client that has been fenced may use it
        // to learn an outcome.
        self.send_copy(call, None, &fence, &CommitPages::new(newest.size, &[1], vec![page], None)).map(drop)
    }

    fn attempt(&self, call: &mut PageCall, operation: Operation) -> Result<Response, RoundTripError> {
        call.attempt(|channel, wait| channel.send_for(self.program, &self.database.request(operation), wait))
    }
}

fn is_conflict(error: &RoundTripError) -> bool {
    CommitRetry::default().decide(CommitAttempt::from(error)) == CommitDecision::Conflict
}

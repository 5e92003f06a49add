//! Decides whether the client retries a failed request to the cluster, and which SQLite result code it
//! reports.
//!
//! In this part of the client, the application runs SQLite in its own process, and the database pages come
//! from the cluster's leader. This module covers the requests that change no data: beginning a transaction,
//! reading pages and taking the write lock. The application reacts to the result code, so the code must match
//! the situation:
//!
//! * A temporary failure is retried until the client's request timeout. Beginning a transaction or locking
//!   then returns `BUSY_RECOVERY`, which the application may retry. A read returns `IOERR_READ`, which fails
//!   the transaction.
//! * A failure that no retry can fix, such as a missing permission, is reported at once with a code such as
//!   `CANTOPEN` or `READONLY`.
//!
//! After `BUSY_RECOVERY`, SQLite's busy handler repeats the call dozens of times. The busy timeout does not
//! bound the total time, because SQLite counts only the sleeps between the calls. If each call waited for the
//! whole request timeout, an outage would block the application for many minutes.
//!
//! So only the first call waits that long. Most of the repeated calls fail at once, without contacting the
//! cluster. Once a second, a repeated call does send its request, with a short timeout, to find out whether
//! the outage is over.

use std::time::Duration;

use crate::pages::error::{
    AUTH, BUSY, BUSY_RECOVERY, BUSY_SNAPSHOT, CANTOPEN, Denial, Error, FULL, IOERR_READ, LEADER_REFUSES,
    NO_LEADER, NOMEM, READONLY,
};
use crate::pages::now;
use crate::rules::certificate;
use crate::values::{Cause, RoundTripError, SqlError};

/// Maximum gap between two calls that are taken for repetitions by one busy handler. SQLite's own handler
/// sleeps for at most 100 ms.
const RETRY_GAP: Duration = Duration::from_millis(250);
/// Interval between a session's attempts during an outage, and also the timeout of each attempt.
const PROBE_PERIOD: Duration = Duration::from_secs(1);
/// Time for which a session that has worked before keeps retrying when all servers refuse its certificate.
/// The certificate files may be in the middle of being replaced.
const CERTIFICATE_GRACE: Duration = Duration::from_secs(3);

const VERSION_LOST: &str = "the transaction has failed, because the leader does not have the state that it \
    reads any more: repeat it from its beginning";

/// The step of a transaction that a request belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TransactionStep {
    Begin,
    Read,
    Lock,
}

/// Records that a session has just reached its timeout, so that the repetitions by a busy handler do not each
/// wait for as long again.
struct Outage {
    message: String,
    /// Time at which the last real attempt ended.
    tried_at: Duration,
    /// Time at which the last call returned, with or without an attempt.
    failed_at: Duration,
}

/// Whether the process has run out of file descriptors. A `Cause` keeps only the text of that error, so the
/// text is compared.
fn lacks_descriptors(cause: &Cause) -> bool {
    cause.to_string().contains(&std::io::Error::from(rustix::io::Errno::MFILE).to_string())
}

/// Turns the failed requests of one session into errors. The result depends on how the session's earlier
/// requests have ended.
pub(super) struct Failures {
    database: String,
    timeout: Duration,
    /// Whether the session has successfully begun a transaction before.
    pub(super) was_served: bool,
    /// Whether the session is resumable, so that a read that has timed out can be retried. See
    /// `PageSession::make_resumable`.
    pub(super) is_resumable: bool,
    outage: Option<Outage>,
    /// Time since which all servers have been refusing the certificate.
    refused_since: Option<Duration>,
}

impl Failures {
    pub(super) fn new(database: &str, timeout: Duration) -> Failures {
        Failures {
            database: database.into(),
            timeout,
            was_served: false,
            is_resumable: false,
            outage: None,
            refused_since: None,
        }
    }

    pub(super) fn error(&self, code: i32, message: impl std::fmt::Display) -> Error {
        Error::new(code, &self.database, message)
    }

    pub(super) fn end_outage(&mut self) {
        self.outage = None;
        self.refused_since = None;
    }

    /// Returns the timeout for the next request. During an outage, returns a shorter timeout, or the outage's
    /// error if it is too early for another attempt.
    pub(super) fn limit_in_outage(
        &mut self,
        stage: TransactionStep,
        limit: Duration,
    ) -> Result<Duration, Error> {
        let Some(outage) = &mut self.outage else { return Ok(limit) };
        let now = now();
        if stage == TransactionStep::Read || now > outage.failed_at + RETRY_GAP {
            return Ok(limit);
        }
        if now > outage.tried_at + PROBE_PERIOD {
            return Ok(limit.min(PROBE_PERIOD));
        }
        outage.failed_at = now;
        Err(Error { code: BUSY_RECOVERY, message: outage.message.clone() })
    }

    /// Returns the error for a request that has reached its timeout, and records the outage.
    pub(super) fn give_up(&mut self, stage: TransactionStep, last: &RoundTripError) -> Error {
        let code =
            if stage == TransactionStep::Read && !self.is_resumable { IOERR_READ } else { BUSY_RECOVERY };
        let error = self.error(code, self.unavailable(last));
        if stage != TransactionStep::Read {
            self.outage = Some(Outage { message: error.message.clone(), tried_at: now(), failed_at: now() });
        }
        error
    }

    /// Builds the message for a timeout from the `last` failure before it.
    pub(super) fn unavailable(&self, last: &RoundTripError) -> String {
        let limit = self.timeout;
        match last {
            RoundTripError::Misuse(problem) => problem.clone(),
            RoundTripError::NotSent(cause) if cause.is_certificate() => cause.to_string(),
            RoundTripError::Refused(error) if !error.ends_connection() => {
                format!("{LEADER_REFUSES} for {limit:?}: {}", error.message)
            }
            _ => format!(
                "{NO_LEADER} within {limit:?}: {last}. Check the parameter servers= and that most voters \
                 run, then try again"
            ),
        }
    }

    /// Returns the error for a failure that a retry would not fix, or `None` if the request should be
    /// retried.
    pub(super) fn final_error(
        &mut self,
        stage: TransactionStep,
        error: &RoundTripError,
        has_searched: bool,
    ) -> Option<Error> {
        let later = if stage == TransactionStep::Read { IOERR_READ } else { BUSY_RECOVERY };
        let code = if self.was_served { later } else { CANTOPEN };
        match error {
            // Fail at once, as opening a local file would.
            RoundTripError::NotSent(cause) if !self.was_served && lacks_descriptors(cause) => {
                Some(self.error(code, format_args!("{cause}. Close files, or raise the limit (ulimit -n)")))
            }
            // The leader does not support page clients. That is final only for a new session. Later on, such
            // a leader is usually a passing step of a rolling upgrade.
            RoundTripError::Misuse(problem) if has_searched && !self.was_served => {
                Some(self.error(code, problem))
            }
            RoundTripError::NotSent(cause) if cause.is_wrong_cluster() => Some(self.error(code, cause)),
            RoundTripError::NotSent(cause) if cause.is_certificate() => {
                self.certificate_error(stage, &cause.to_string())
            }
            RoundTripError::Refused(error) if !error.ends_connection() => self.refusal(stage, error),
            _ => None,
        }
    }

    /// Returns the error for a search in which all servers have refused the certificate, or `None` to retry.
    /// The code is not BUSY, because a retry by the application would not help.
    fn certificate_error(&mut self, stage: TransactionStep, problems: &str) -> Option<Error> {
        if !certificate::is_sole_cause(problems) {
            return None;
        }
        if self.was_served && now() < *self.refused_since.get_or_insert_with(now) + CERTIFICATE_GRACE {
            return None;
        }
        let code = if self.was_served && stage == TransactionStep::Read { IOERR_READ } else { CANTOPEN };
        if certificate::lacks_rights(problems) {
            return Some(self.error(code, problems));
        }
        Some(self.error(code, format_args!("{problems}. {}", Denial::Certificate.remedy())))
    }

    fn refusal(&self, stage: TransactionStep, refusal: &SqlError) -> Option<Error> {
        let message = &refusal.message;
        Some(match (stage, refusal.code) {
            (TransactionStep::Lock, AUTH) => self.missing_right(),
            (TransactionStep::Lock, code @ (BUSY | BUSY_SNAPSHOT | FULL | READONLY)) => {
                self.error(code, message)
            }
            (_, BUSY | NOMEM) | (TransactionStep::Begin, BUSY_SNAPSHOT) => return None,
            // Replace the node's text, which begins with "database is locked". Some applications look for
            // those words and would retry the read.
            (TransactionStep::Read, BUSY_SNAPSHOT) => self.error(IOERR_READ, VERSION_LOST),
            (TransactionStep::Read, _) => self.error(IOERR_READ, message),
            _ => self.error(CANTOPEN, message),
        })
    }

    pub(super) fn missing_right(&self) -> Error {
        let problem = "the certificate of this client may not write pages, which bypass the checks of SQL";
        self.error(READONLY, format_args!("{problem}: {}", Denial::Write.remedy()))
    }
}

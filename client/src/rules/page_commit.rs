//! Decides whether a [page client] sends its commit again after a failure, and whether that commit may have
//! succeeded.
//!
//! A page client runs its own SQLite, and commits a transaction by sending the changed pages to the leader in
//! a COMMIT request. If the response is lost, the client does not know whether the transaction is committed.
//! Reporting a failure would be wrong if it is committed, and the application might then repeat the
//! transaction.
//!
//! So the client sends the identical request again, to whichever server leads by then. Every copy of the
//! request has the same random id and the same *base*, which is the version of the database that the
//! transaction has read. A version is numbered by its Raft log index. A leader accepts a commit only if the
//! database has not changed since its base. Once one copy is committed, the database has changed, so at most
//! one copy is ever committed. The leader remembers the ids of recent commits, and responds "committed" to a
//! later copy.
//!
//! # When a refusal is final
//!
//! As long as every copy has received a response, a refusal means that the transaction is not committed. Once
//! a copy has gone unanswered, the commit is *in doubt*: that copy may be committed already, or may still be
//! delayed in the network. The refusal of a later copy, for example because the disk is full, says nothing
//! about the unanswered copy.
//!
//! From then on, only two responses settle the outcome. One is "committed". The other is `BUSY_SNAPSHOT`,
//! which means that the database has changed since the base and that none of the changes has this commit's
//! id. No copy has been committed then, and no delayed copy can be accepted any more.
//!
//! If the leader no longer remembers all ids since the base, it can give neither response. The client then
//! stops sending copies, and the commit stays in doubt.
//!
//! # Example
//!
//! A client sends a commit with the id 77 and the base index 40 to the leader S1, which crashes before it
//! responds. The commit is now in doubt. The client sends a second copy to the new leader S2:
//!
//! | state of S2 | response | decision |
//! |---|---|---|
//! | has the first copy, at index 41 | committed | success |
//! | has no write after index 40 | commits this copy | success |
//! | has another client's write at index 41 | `BUSY_SNAPSHOT` | [`CommitDecision::Conflict`]: not committed |
//! | refuses for another reason | for example `FULL` | [`CommitDecision::Retry`]: still in doubt |
//! | has forgotten the ids since index 40 | `CODE_FORGOTTEN` | [`CommitDecision::Unknown`]: stop, in doubt |
//!
//! [page client]: ../../../docs/internals/glossary.md#page-client

use std::io;

use bytes::Bytes;
use rustix::rand::{GetRandomFlags, getrandom};

use crate::values::RoundTripError;
use crate::wire::failure::{CODE_FORGOTTEN, CODE_LEADERSHIP_LOST, CODE_NOT_LEADER};
use crate::wire::pages::{PageCommit, Version};
use crate::wire::response::Response;
use crate::wire::result_code::{AUTH, BUSY, BUSY_SNAPSHOT, IOERR};

/// Returns a commit with a new random id and without its page contents. The id comes from the kernel, so a
/// parent and its forked child get different ids.
pub(crate) fn new_commit(base: Version, size: u32, numbers: Vec<u32>) -> io::Result<PageCommit> {
    let mut id = [0; 8];
    rustix::io::retry_on_intr(|| getrandom(&mut id, GetRandomFlags::empty()))?;
    Ok(PageCommit { base, id: u64::from_le_bytes(id).max(1), size, numbers, images: Bytes::new() })
}

/// The request to send after a PART that was not the last part of its commit.
pub(crate) enum AfterPart {
    /// Send the next part.
    Next,
    /// Skip to the last part. This copy of the commit will be refused, but only the response to the last part
    /// says what has become of earlier copies.
    Last,
}

/// Decides how to continue after the response to a part other than the last. An error means that this copy of
/// the commit is not committed.
///
/// A commit has parts if it is too large for one COMMIT request. It is then uploaded in several PART
/// requests.
pub(crate) fn after_part(answer: Result<Response, RoundTripError>) -> Result<AfterPart, RoundTripError> {
    match answer {
        Ok(Response::Empty) => Ok(AfterPart::Next),
        Ok(Response::Servers(_)) => Err(RoundTripError::unknown_format()),
        Err(RoundTripError::Refused(refusal)) if matches!(refusal.code as u64, AUTH | BUSY_SNAPSHOT) => {
            Ok(AfterPart::Last)
        }
        Err(error) => Err(error.before_execution()),
        Ok(other) => Err(RoundTripError::unexpected(&other).before_execution()),
    }
}

/// Result of sending one copy of a COMMIT, if the response was anything but "committed".
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CommitAttempt {
    /// The server has not received the complete request.
    NotSent,
    /// The copy was sent, and there is no response that says whether it is committed.
    Lost,
    /// The server has responded with a failure that has this code.
    Failed(u64),
}

impl From<&RoundTripError> for CommitAttempt {
    fn from(error: &RoundTripError) -> CommitAttempt {
        match error {
            error if error.is_in_doubt() => CommitAttempt::Lost,
            RoundTripError::Refused(refusal) => CommitAttempt::Failed(refusal.code as u64),
            _ => CommitAttempt::NotSent,
        }
    }
}

/// Next step after a copy of a COMMIT has failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CommitDecision {
    /// Send another copy, to the current leader. If the time is up, [`CommitRetry::is_in_doubt`] says whether
    /// the transaction may be committed.
    Retry,
    /// The transaction is not committed and never will be, because the database has changed since the base,
    /// or may have.
    Conflict,
    /// The transaction is not committed and never will be, for the reason that the failure states.
    Refused,
    /// The commit is in doubt, and the commit ids that the leader remembers do not reach back far enough to
    /// decide it.
    Unknown,
}

/// Tracks whether any copy of one COMMIT may have been committed.
#[derive(Debug, Default)]
pub struct CommitRetry {
    is_in_doubt: bool,
}

impl CommitRetry {
    /// Returns the state for a COMMIT that another process may already have sent.
    pub(crate) fn in_doubt() -> CommitRetry {
        CommitRetry { is_in_doubt: true }
    }

    /// Records the result of one copy, and decides the next step.
    pub fn decide(&mut self, attempt: CommitAttempt) -> CommitDecision {
        match attempt {
            CommitAttempt::NotSent | CommitAttempt::Failed(CODE_NOT_LEADER | BUSY) => CommitDecision::Retry,
            // A node that is stopping returns IOERR whether or not it has proposed the transaction.
            CommitAttempt::Lost | CommitAttempt::Failed(CODE_LEADERSHIP_LOST | IOERR) => {
                self.is_in_doubt = true;
                CommitDecision::Retry
            }
            CommitAttempt::Failed(BUSY_SNAPSHOT) => CommitDecision::Conflict,
            CommitAttempt::Failed(CODE_FORGOTTEN) if self.is_in_doubt => CommitDecision::Unknown,
            CommitAttempt::Failed(CODE_FORGOTTEN) => CommitDecision::Conflict,
            CommitAttempt::Failed(_) if self.is_in_doubt => CommitDecision::Retry,
            CommitAttempt::Failed(_) => CommitDecision::Refused,
        }
    }

    /// Returns whether a copy may have been committed. If not, a client that gives up knows that nothing is
    /// committed.
    pub fn is_in_doubt(&self) -> bool {
        self.is_in_doubt
    }
}

#[cfg(test)]
mod tests {
    use super::CommitAttempt::{Failed, Lost, NotSent};
    use super::*;
    use crate::wire::result_code::FULL;

    fn last_decision(attempts: &[CommitAttempt]) -> CommitDecision {
        let mut retry = CommitRetry::default();
        let decisions: Vec<_> = attempts.iter().map(|attempt| retry.decide(*attempt)).collect();
        decisions[decisions.len() - 1]
    }

    #[test]
    fn a_refusal_is_final_only_if_every_copy_has_an_answer() {
        for harmless in [NotSent, Failed(CODE_NOT_LEADER), Failed(BUSY)] {
            assert_eq!(last_decision(&[harmless]), CommitDecision::Retry);
            assert_eq!(last_decision(&[harmless, Failed(FULL)]), CommitDecision::Refused);
            assert_eq!(last_decision(&[harmless, Failed(CODE_FORGOTTEN)]), CommitDecision::Conflict);
        }
        for open in [Lost, Failed(CODE_LEADERSHIP_LOST)] {
            assert_eq!(last_decision(&[open, NotSent, Failed(FULL)]), CommitDecision::Retry);
            assert_eq!(last_decision(&[open, Failed(CODE_FORGOTTEN)]), CommitDecision::Unknown);
            assert_eq!(last_decision(&[open, Failed(BUSY_SNAPSHOT)]), CommitDecision::Conflict);
        }
    }
}

//! Rule for sending a COMMIT again. All copies have the same id and base, so at most one is committed.
//!
//! As long as every copy has an answer, a refusal means "not committed". Once a copy has none, it may still
//! be on its way, and only "committed" and "the version is old" are final.

use crate::wire::failure::{CODE_FORGOTTEN, CODE_LEADERSHIP_LOST, CODE_NOT_LEADER};

const BUSY: u64 = 5;
const BUSY_SNAPSHOT: u64 = 517;
const IOERR: u64 = 10;

/// Fate of a copy of a COMMIT that was not answered with "committed".
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Attempt {
    /// The server has not received it completely.
    NotSent,
    /// The copy was sent and has no answer.
    Lost,
    /// The server has returned a failure with this code.
    Failed(u64),
}

/// Next step of a COMMIT.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Decision {
    /// Send it again, to the current leader. At the time limit, ask [`Repetition::is_in_doubt`].
    Repeat,
    /// Not committed, now or later, because the database has changed or may have.
    Conflict,
    /// Not committed, now or later, for the reason in the failure.
    Refused,
    /// Nobody can tell whether it is committed.
    Unknown,
}

/// Knowledge about the copies of one COMMIT.
#[derive(Debug, Default)]
pub struct Repetition {
    is_in_doubt: bool,
}

impl Repetition {
    /// Notes the fate of a copy, and returns the next step.
    pub fn decide(&mut self, attempt: Attempt) -> Decision {
        match attempt {
            Attempt::NotSent | Attempt::Failed(CODE_NOT_LEADER | BUSY) => Decision::Repeat,
            // A node that stops returns IOERR, whether or not it has proposed the transaction.
            Attempt::Lost | Attempt::Failed(CODE_LEADERSHIP_LOST | IOERR) => {
                self.is_in_doubt = true;
                Decision::Repeat
            }
            Attempt::Failed(BUSY_SNAPSHOT) => Decision::Conflict,
            Attempt::Failed(CODE_FORGOTTEN) if self.is_in_doubt => Decision::Unknown,
            Attempt::Failed(CODE_FORGOTTEN) => Decision::Conflict,
            Attempt::Failed(_) if self.is_in_doubt => Decision::Repeat,
            Attempt::Failed(_) => Decision::Refused,
        }
    }

    /// Whether a copy may be committed. Otherwise a client that gives up knows that nothing is.
    pub fn is_in_doubt(&self) -> bool {
        self.is_in_doubt
    }
}

#[cfg(test)]
mod tests {
    use super::Attempt::{Failed, Lost, NotSent};
    use super::*;

    fn last_decision(attempts: &[Attempt]) -> Decision {
        let mut repetition = Repetition::default();
        let decisions: Vec<_> = attempts.iter().map(|attempt| repetition.decide(*attempt)).collect();
        decisions[decisions.len() - 1]
    }

    #[test]
    fn a_refusal_is_final_only_if_every_copy_has_an_answer() {
        for harmless in [NotSent, Failed(CODE_NOT_LEADER), Failed(BUSY)] {
            assert_eq!(last_decision(&[harmless]), Decision::Repeat);
            assert_eq!(last_decision(&[harmless, Failed(13)]), Decision::Refused);
            assert_eq!(last_decision(&[harmless, Failed(CODE_FORGOTTEN)]), Decision::Conflict);
        }
        for open in [Lost, Failed(CODE_LEADERSHIP_LOST)] {
            assert_eq!(last_decision(&[open, NotSent, Failed(13)]), Decision::Repeat);
            assert_eq!(last_decision(&[open, Failed(CODE_FORGOTTEN)]), Decision::Unknown);
            assert_eq!(last_decision(&[open, Failed(BUSY_SNAPSHOT)]), Decision::Conflict);
        }
    }
}

//! Turns errors into the messages that users of the `dqlite` command read.
//!
//! Most functions of this crate return [`anyhow::Error`], which is a chain of messages. The chain starts with
//! the contexts that callers have added, such as "cannot read a.db". Next comes the original error, the
//! *cause*, and then any errors that the cause returns from `Error::source`.
//!
//! Neither of anyhow's own formats gives the right message. `{}` and `to_string` print only the outermost
//! context, and so lose the cause. `{:#}` prints the whole chain. That repeats text, because some causes,
//! such as the errors of rusqlite, already include their source in their own message. [`render`] prints the
//! chain, but stops after such a cause.
//!
//! Therefore **never format an `anyhow::Error` directly**. Use one of these instead:
//!
//! | goal | use |
//! |---|---|
//! | a message of the form "context: cause" | `.context()` or `.with_context()` |
//! | any other message that contains the cause, for example with advice after it | [`Reword::reword`] |
//! | print, log or store the message | [`render`] |
//! | pass the error on as an `io::Error` | [`into_io`] |

use std::error::Error;
use std::io;

/// Returns the message of an error: all contexts from the outermost one, and then the cause, with ": "
/// between them. For example: "cannot write copy.db: No space left on device (os error 28)".
pub fn render(error: &anyhow::Error) -> String {
    let mut parts = Vec::new();
    for link in error.chain() {
        parts.push(link.to_string());
        if has_complete_message(link) {
            break;
        }
    }
    parts.join(": ")
}

/// Returns whether the message of `error` already includes its sources, so that [`render`] must not print
/// them again. When the command starts to use another such error type, add the type here.
fn has_complete_message(error: &(dyn Error + 'static)) -> bool {
    error.is::<Reworded>()
        || error.is::<io::Error>()
        || error.is::<rusqlite::Error>()
        || error.is::<age::DecryptError>()
        || error.is::<rustyline::error::ReadlineError>()
        || error.is::<tempfile::PersistError>()
}

/// An error whose message already contains the message of its cause. The cause stays in the chain, so that a
/// caller can still recognise it, for example as a full disk.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
struct Reworded {
    message: String,
    #[source]
    cause: anyhow::Error,
}

/// Returns an error with a new message, which `compose` builds from the whole message of `cause`.
pub fn reworded(cause: impl Into<anyhow::Error>, compose: impl FnOnce(&str) -> String) -> anyhow::Error {
    let cause = cause.into();
    Reworded { message: compose(&render(&cause)), cause }.into()
}

/// Returns an error whose message is that of `cause` followed by `sentences`, such as advice or a description
/// of what the failure has left behind.
pub fn followed_by(cause: impl Into<anyhow::Error>, sentences: &str) -> anyhow::Error {
    reworded(cause, |problem| format!("{}. {sentences}", problem.trim_end_matches('.')))
}

/// Counterpart of [`anyhow::Context`] for messages that do not have the form "context: cause".
///
/// A clap value parser must always use `reword` in place of `context` on a `Result`. clap prints the parser's
/// error with `{}`, which would show only the context and lose the cause. `context` on an `Option` is safe,
/// because there is no cause to lose.
pub trait Reword<T> {
    /// Applies [`reworded`] to the error, as in `.reword(|problem| format!("{problem}. Run it again"))`.
    fn reword(self, compose: impl FnOnce(&str) -> String) -> anyhow::Result<T>;
}

impl<T, E: Into<anyhow::Error>> Reword<T> for Result<T, E> {
    fn reword(self, compose: impl FnOnce(&str) -> String) -> anyhow::Result<T> {
        self.map_err(|cause| reworded(cause, compose))
    }
}

/// Wraps an error in an [`io::Error`] that has the whole message. `io::Error::other` alone would show only
/// the outermost context.
pub fn into_io(cause: anyhow::Error) -> io::Error {
    io::Error::other(Reworded { message: render(&cause), cause })
}

#[cfg(test)]
mod tests {
    use anyhow::{Context, anyhow};

    use super::*;

    fn nested() -> anyhow::Error {
        anyhow!("it is empty").context("cannot read a.db").context("nothing was loaded")
    }

    #[test]
    fn a_message_has_all_contexts_and_the_cause() {
        assert_eq!(render(&nested()), "nothing was loaded: cannot read a.db: it is empty");
    }

    #[test]
    fn a_source_that_the_cause_describes_itself_is_not_repeated() {
        let db = rusqlite::Connection::open_in_memory().unwrap();
        let cause = db.execute_batch("DROP TABLE t").unwrap_err();
        assert!(cause.source().is_some());
        assert_eq!(render(&Err::<(), _>(cause).context("a.db").unwrap_err()), "a.db: no such table: t");
    }

    #[test]
    fn a_reworded_error_has_its_cause_once_and_keeps_it_in_the_chain() {
        let cause = anyhow::Error::from(io::Error::other("it is full.")).context("a.db");
        let error = followed_by(cause, "Make room").context("the copy has failed");
        assert_eq!(render(&error), "the copy has failed: a.db: it is full. Make room");
        assert!(error.chain().any(|link| link.is::<io::Error>()));
    }

    #[test]
    fn an_io_error_shows_the_whole_message() {
        let error = into_io(nested());
        assert_eq!(error.to_string(), render(&nested()));
        assert_eq!(render(&error.into()), render(&nested()));
    }
}

//! Passes the fencing token of `dqlite run --lock` to the application.
//!
//! The leader refuses the writes of a former lock holder only if they carry that holder's token. The
//! application gets the token in its environment, and a [mount] finds it in `/proc`.
//!
//! [mount]: ../../../../docs/internals/glossary.md#mount

use std::io;

use dqlite::tooling::token::{FencingToken, NESTED_LOCKS_MAX};
use dqlite::tooling::token_search::{self, OUTER_LOCKS_VARIABLE, TOKEN_VARIABLE};

use crate::database::list::shown;
use crate::run::inherited;

/// Returns the token for the application of `holder`, which also names the locks that this process itself
/// runs under. Puts that token into the environment, from where the guard process and then the application
/// inherit it. Fails if an outer lock would not fence the application. The process must have no other thread.
pub fn export_token(holder: i64, database: &str) -> io::Result<FencingToken> {
    // Only ancestors count as outer locks. A token in the environment may have been saved under a holder that
    // has long ended, and would lock the application out for ever.
    let outer = token_search::of_own_guards().unwrap_or_default();
    let token = FencingToken { holder, database: database.to_owned().into(), outer: outer.map(Into::into) };
    if token.locks().count() > NESTED_LOCKS_MAX {
        return Err(io::Error::other(format!("at most {NESTED_LOCKS_MAX} locks can be nested")));
    }
    for saved in token_search::in_own_environment().iter().flat_map(FencingToken::locks) {
        if token.locks().all(|lock| lock.database != saved.database) {
            return Err(io::Error::other(format!(
                "the lock of {}, which the environment names, would not fence it: /proc shows no such \
                 `dqlite run` above this one. Run nested locks as one user in one container. If the program \
                 does not belong under that lock, remove {TOKEN_VARIABLE} and {OUTER_LOCKS_VARIABLE} from \
                 its environment",
                shown(&String::from_utf8_lossy(&saved.database))
            )));
        }
    }
    inherited::set_variables(&[(TOKEN_VARIABLE, token.to_string())]);
    match token.outer {
        Some(_) => inherited::set_variables(&[(OUTER_LOCKS_VARIABLE, token.outer_text())]),
        None => inherited::remove_variable(OUTER_LOCKS_VARIABLE),
    }
    Ok(token)
}

//! Finds the fencing token of a process that may run below `dqlite run --lock`.
//!
//! The leader can refuse the writes of a former lock holder only if the writes carry that holder's
//! [`FencingToken`]. `dqlite run` passes the token in the environment, but applications do not keep their
//! environment. For example, each worker of php-fpm clears its environment and becomes the user `www-data`.
//! The worker then lacks the permission to read the environment of its ancestors in `/proc`.
//!
//! So the token is also the first argument of `lock-guard`, the process of `dqlite run` that starts the
//! application. `/proc` shows the arguments of a process to all users. `lock-guard` is a subreaper, so it
//! remains an ancestor even of a daemon. The search visits all ancestors, and finds one `lock-guard` for each
//! of several nested locks.
//!
//! The environment of the process supplies the locks that no visible `lock-guard` names, for example in a
//! chroot. If both sources name a lock, `lock-guard` counts, because a process manager may have saved the
//! environment under an earlier holder.

use std::{env, fs};

use crate::wire::token::FencingToken;

/// Environment variable that holds the token of the innermost lock as `NUMBER:DATABASE`. It is set for the
/// application and for `lock-guard`.
pub const TOKEN_VARIABLE: &str = "DQLITE_LOCK_TOKEN";
/// Environment variable with [`FencingToken::outer_text`]. It is set only under nested locks.
pub const OUTER_LOCKS_VARIABLE: &str = "DQLITE_OUTER_LOCKS";
/// Maximum number of ancestors that are searched for `lock-guard`.
const ANCESTORS_MAX: usize = 1024;

/// A search has found no token, although the process may be below a lock. `/proc` is missing, has the option
/// `hidepid`, or belongs to another PID namespace, or the arguments of a `lock-guard` cannot be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("/proc hides the process or its ancestors")]
pub struct TokenSearchError;

/// Result of a search. `Ok(None)` means that no lock is above the process in its PID namespace.
pub type TokenSearch = Result<Option<FencingToken>, TokenSearchError>;

/// Returns the token of the calling process.
pub fn of_this_process() -> TokenSearch {
    search("self", in_own_environment(), &read_proc)
}

/// Returns the token of the process `pid`.
pub fn of_process(pid: u32) -> TokenSearch {
    let pid = pid.to_string();
    let inherited = read_proc(&pid, "environ").and_then(|entries| in_entries(&entries));
    search(&pid, inherited, &read_proc)
}

/// Returns the token for the locks whose `lock-guard` is an ancestor of the calling process.
pub fn of_own_guards() -> TokenSearch {
    search("self", None, &read_proc)
}

/// Returns the token in the environment of the calling process.
pub fn in_own_environment() -> Option<FencingToken> {
    let innermost = FencingToken::parse(env::var(TOKEN_VARIABLE).ok()?)?;
    Some(innermost.with_outer_text(&env::var(OUTER_LOCKS_VARIABLE).unwrap_or_default()))
}

fn read_proc(pid: &str, file: &str) -> Option<Vec<u8>> {
    fs::read(format!("/proc/{pid}/{file}")).ok()
}

/// Combines the tokens of all `lock-guard` ancestors of `pid` with the token `inherited` from the
/// environment. `read` returns a file of a process in `/proc`.
fn search(
    pid: &str,
    inherited: Option<FencingToken>,
    read: &dyn Fn(&str, &str) -> Option<Vec<u8>>,
) -> TokenSearch {
    let mut tokens = Vec::new();
    let mut has_unreadable_guard = false;
    let mut has_reached_root = false;
    let mut current = pid.to_owned();
    let mut has_restarted = false;
    for _ in 0..ANCESTORS_MAX {
        let Some((is_guard, parent)) = read(&current, "stat").and_then(|stat| parse_stat(&stat)) else {
            // The ancestor may just have exited, as when a daemon starts. Its child has a new parent then.
            if std::mem::replace(&mut has_restarted, true) {
                break;
            }
            current = pid.to_owned();
            continue;
        };
        if is_guard {
            let arguments = read(&current, "cmdline").unwrap_or_default();
            match arguments.split(|byte| *byte == 0).nth(1).and_then(in_entries) {
                Some(token) => tokens.push(token),
                None => has_unreadable_guard = true,
            }
        }
        if parent == "0" {
            has_reached_root = true;
            break;
        }
        current = parent;
    }
    let is_unguarded = |lock: &&FencingToken| tokens.iter().all(|token| token.database != lock.database);
    let unguarded = inherited.iter().flat_map(FencingToken::locks).filter(is_unguarded);
    match FencingToken::nested(tokens.iter().chain(unguarded)) {
        None if has_unreadable_guard || !has_reached_root => Err(TokenSearchError),
        found => Ok(found),
    }
}

/// Parses `PID (NAME) STATE PARENT ...`. Returns whether the name is `lock-guard`, and the parent.
fn parse_stat(stat: &[u8]) -> Option<(bool, String)> {
    let stat = String::from_utf8_lossy(stat);
    let (start, fields) = stat.rsplit_once(") ")?;
    Some((start.ends_with("(lock-guard"), fields.split(' ').nth(1)?.to_owned()))
}

/// Finds a token among entries of the form `NAME=VALUE`, which are separated by NUL bytes.
fn in_entries(entries: &[u8]) -> Option<FencingToken> {
    let value_of = |name: &str| {
        let mut entries = entries.split(|byte| *byte == 0);
        entries.find_map(|entry| entry.strip_prefix(name.as_bytes())?.strip_prefix(b"="))
    };
    let innermost = FencingToken::parse(value_of(TOKEN_VARIABLE)?)?;
    let outer = value_of(OUTER_LOCKS_VARIABLE).unwrap_or_default();
    Some(innermost.with_outer_text(&String::from_utf8_lossy(outer)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const WORKER: (&str, &str) = ("4/stat", "4 (a) b) S 3 0");
    const GUARD: (&str, &str) = ("3/stat", "3 (lock-guard) S 1 0");
    const ARGUMENTS: (&str, &str) = ("3/cmdline", "lock-guard\0DQLITE_LOCK_TOKEN=7:a\0");
    const INIT: (&str, &str) = ("1/stat", "1 (init) S 0 0");

    /// Searches from process 4 in a `/proc` that has only these files.
    fn found(inherited: &str, files: &[(&str, &str)]) -> Result<String, TokenSearchError> {
        let read = |pid: &str, file: &str| {
            let (_, content) = files.iter().find(|(path, _)| *path == format!("{pid}/{file}"))?;
            Some(content.as_bytes().to_vec())
        };
        let token = search("4", FencingToken::parse(inherited), &read)?;
        Ok(token.iter().flat_map(FencingToken::locks).map(ToString::to_string).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn every_guard_counts_and_overrides_a_saved_token_of_its_lock() {
        let outer =
            [("1/stat", "1 (lock-guard) S 0 0"), ("1/cmdline", "lock-guard\0DQLITE_LOCK_TOKEN=8:b\0")];
        assert_eq!(found("", &[WORKER, GUARD, ARGUMENTS, outer[0], outer[1]]).unwrap(), "7:a 8:b");
        assert_eq!(found("6:a", &[WORKER, GUARD, ARGUMENTS, INIT]).unwrap(), "7:a");
        assert_eq!(found("8:b", &[WORKER, GUARD, ARGUMENTS]).unwrap(), "7:a 8:b");
        assert_eq!(found("7:a", &[]).unwrap(), "7:a");
    }

    #[test]
    fn only_a_complete_search_shows_that_there_is_no_lock() {
        assert_eq!(found("", &[WORKER, ("3/stat", "3 (sh) S 1 0"), INIT]).unwrap(), "");
        assert_eq!(found("", &[WORKER]), Err(TokenSearchError));
        assert_eq!(found("", &[WORKER, GUARD, INIT]), Err(TokenSearchError));
    }
}

//! Finds the fencing token that the SQL connections of this process send.
//!
//! An application under `dqlite run --lock` must not write after its lock has passed to another machine. So
//! each connection passes the lock's token to the leader, which then refuses the writes of a former holder.
//! The connection also tells `dqlite run` that the application has opened the locked database.

use crate::wire::token::FencingToken;

/// Returns the token for a new connection to `database`, if this process runs under a lock.
#[cfg(target_os = "linux")]
pub(super) fn token_for(database: &str) -> Option<FencingToken> {
    use std::sync::OnceLock;
    use std::sync::atomic::{AtomicBool, Ordering};

    use dqlite_protocol::lock_database::is_lock_database;
    use dqlite_protocol::token_search;

    use crate::link_report::LinkReport;

    static TOKEN: OnceLock<Option<FencingToken>> = OnceLock::new();
    static HAS_REPORTED: AtomicBool = AtomicBool::new(false);

    // `dqlite run` has a token in its own environment, and must write to its lock without holding it.
    if is_lock_database(database) {
        return None;
    }
    // Search outside `get_or_init`. If another thread forked during the initialization, the child would wait
    // forever. A failed search is repeated, because its cause may pass.
    if TOKEN.get().is_none() {
        let _ = TOKEN.set(token_search::of_this_process().ok()?);
    }
    let token = TOKEN.get()?.as_ref()?;
    if token.database == database && !HAS_REPORTED.swap(true, Ordering::Relaxed) {
        // If the report is lost, `dqlite run` can still find the connection among the open files.
        let _ = LinkReport::Opened(database.into()).send(token.holder);
    }
    Some(token.clone())
}

/// `dqlite run` exists only on Linux.
#[cfg(not(target_os = "linux"))]
pub(super) fn token_for(_: &str) -> Option<FencingToken> {
    None
}

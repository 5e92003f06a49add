//! Finds the fencing token of the application that has loaded this SQLite extension, or warns that the
//! application is not fenced.
//!
//! `dqlite run --lock` runs an application on one machine at a time. The extension sends the lock's fencing
//! token with each write, so that the leader can refuse the write once another machine holds the lock.
//!
//! A daemon may cut itself off from the token before it opens a database. For example, a worker of php-fpm
//! clears its environment, and may enter a chroot without `/proc`. So the extension looks for the token as
//! soon as the library is loaded, and forked children inherit the result.
//!
//! A process that starts without the token, and from which `/proc` hides its ancestors, cannot know whether
//! it is below a lock. Most such processes are hardened services without any lock. They get a warning only if
//! the cluster has a lock for the database that they write.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use dqlite_client::local_files::LocalFileRules;
use dqlite_client::pages::{FencingToken, PageSession, UriOptions};
use dqlite_protocol::lock_database::lock_database_of;
use dqlite_protocol::token_search::{self, TokenSearch, TokenSearchError};

use crate::link_file::Uri;

/// The result of the first search for the token that has not failed.
static FOUND: OnceLock<TokenSearch> = OnceLock::new();

/// The rules for local files that `dqlite run --lock` had put into the initial environment.
static LOCAL_FILE_RULES: OnceLock<LocalFileRules> = OnceLock::new();

#[used]
#[unsafe(link_section = ".init_array")]
static AT_LOAD: extern "C" fn() = remember_token;

extern "C" fn remember_token() {
    let _ = std::panic::catch_unwind(|| {
        if token_search::in_own_environment().is_some() {
            let _ = own_token();
        }
        if let Some(rules) = LocalFileRules::inherited() {
            let _ = LOCAL_FILE_RULES.set(rules);
        }
    });
}

/// Returns which local files the application may write, if it runs under a lock.
pub fn local_file_rules() -> Option<&'static LocalFileRules> {
    LOCAL_FILE_RULES.get()
}

/// Returns the fencing token of this process. A failed search is repeated by the next call, because its cause
/// may pass, as a lack of file descriptors does.
pub fn own_token() -> TokenSearch {
    if let Some(found) = FOUND.get() {
        return found.clone();
    }
    // Search outside `get_or_init`. If another thread forked during the initialization, the child would wait
    // for the `OnceLock` forever.
    let token = token_search::of_this_process()?;
    FOUND.get_or_init(|| Ok(token)).clone()
}

/// Returns the fencing token if it has been found before. This costs a program without a lock nothing.
pub fn known_token() -> Option<&'static FencingToken> {
    FOUND.get()?.as_ref().ok()?.as_ref()
}

/// Records that a database was opened without a token, although the process may be below a lock.
pub struct MissingToken {
    pub uri: Uri,
}

impl MissingToken {
    /// Returns the warning for the connection's first write, if one is due. May ask the cluster.
    pub fn warning(mut self) -> Option<String> {
        if !self.discovers_lock() {
            return None;
        }
        Some(format!(
            "database {:?} has a lock of `dqlite run --lock`, but this process is not fenced: it has no \
             DQLITE_LOCK_TOKEN, and {TokenSearchError}. If the process was started under that lock, pass the \
             variable on to it, or use a mount",
            self.uri.name
        ))
    }

    /// Asks whether the cluster has a lock for the database. Returns false if this process has got an answer
    /// before, so that an application with a connection for each request does not ask each time.
    fn discovers_lock(&mut self) -> bool {
        /// Hashes of the names with an answer. A mutex could stay locked in the child of a `fork`.
        static ANSWERED: [AtomicU64; 64] = [const { AtomicU64::new(0) }; 64];

        let mut hasher = DefaultHasher::new();
        self.uri.name.hash(&mut hasher);
        let hash = hasher.finish();
        let slot = &ANSWERED[hash as usize % ANSWERED.len()];
        if slot.load(Ordering::Relaxed) == hash {
            return false;
        }
        // A read lease would delay the renewals of the lock.
        self.uri.set("lease", "0");
        let options = UriOptions::parse(&lock_database_of(&self.uri.name), self.uri.pairs());
        let Ok(view) = options.and_then(|options| PageSession::open(&options)?.begin_read()) else {
            return false;
        };
        slot.store(hash, Ordering::Relaxed);
        view.exists
    }
}

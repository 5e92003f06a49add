//! Keeps a deeply nested schema from overflowing the stack while the `dqlite` command checks an SQLite file.
//!
//! SQLite resolves views and generated columns recursively, without a limit on their nesting. A backup has
//! whatever schema the cluster's clients have written, so a malicious client could crash the command that
//! checks the backup.
//!
//! [`with_safe_schema`] therefore uses the same two protections as a server. First it reads the CREATE
//! statements directly from the file's pages, without SQLite, and rejects the file if they exceed the
//! server's limit on nesting. Then it runs the check on a thread whose stack is large enough for any schema
//! within that limit. Commands that copy a database into a cluster open the file with SQLite too, and so run
//! on such a thread as a whole ([`with_large_stack`]).

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::thread;

use anyhow::{Context, Result, bail};
use dqlite::tooling::page_copy::{PAGE_SIZE, STATEMENT_STACK_SIZE, is_schema_loadable};

/// Calls `check`, which opens the file at `path` with SQLite, on a thread with the stack size that a server
/// uses for statements. Fails without calling `check` if the file's schema is nested too deeply.
///
/// The text of an error continues a sentence about the file: "is damaged: ..." or "cannot be checked: ...".
pub fn with_safe_schema<T: Send>(path: &Path, check: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    let failed = "cannot be checked";
    let file = File::open(path).context(failed)?;
    let read = |number: u32| {
        let mut page = [0; PAGE_SIZE];
        file.read_exact_at(&mut page, u64::from(number.checked_sub(1)?) * PAGE_SIZE as u64).ok()?;
        Some(page)
    };
    if !is_schema_loadable(read) {
        bail!("is damaged: its schema is nested too deeply for SQLite");
    }
    drop(file);
    with_large_stack(check).context(failed)?
}

/// Calls `work` on a thread whose stack is large enough for every schema that a server accepts. Fails only if
/// the thread cannot be started.
pub fn with_large_stack<T: Send>(work: impl FnOnce() -> T + Send) -> io::Result<T> {
    thread::scope(|scope| {
        let thread = large_stack_thread().spawn_scoped(scope, work)?;
        Ok(thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}

/// Returns a builder for a thread with the stack of [`with_large_stack`].
pub fn large_stack_thread() -> thread::Builder {
    thread::Builder::new().stack_size(STATEMENT_STACK_SIZE)
}

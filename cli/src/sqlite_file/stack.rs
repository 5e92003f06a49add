//! Keeps a deeply nested schema from overflowing the stack while the `dqlite` command checks an SQLite file.
//!
//! A view can select from another view, and a generated column can depend on another generated column. SQLite
//! resolves such chains recursively, without a limit on their length. A backup has whatever schema the
//! cluster's clients have written, so a malicious client could crash the command that checks the backup.
//!
//! The servers of a cluster face the same danger, and [`with_safe_schema`] reuses their two protections.
//! First it reads the CREATE statements directly from the file's pages, without SQLite, and rejects the file
//! if they are nested more deeply than a server allows. Then it runs the check on a thread whose stack is
//! large enough for any schema within that limit.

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
///
/// Commands that copy a database into a cluster open the file with SQLite outside of a check too, so they run
/// entirely on such a thread.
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

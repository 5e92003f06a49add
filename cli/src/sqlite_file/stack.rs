//! Protection of the stack against the schema of a file, which a client of the cluster may have forged.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::thread;

use anyhow::{Context, Result, bail};
use dqlite::tooling::page_copy::{PAGE_SIZE, STATEMENT_STACK_SIZE, is_schema_loadable};

/// Calls `check`, which lets SQLite read the file at `path`, with the stack and the limit for nesting that a
/// node has. An error continues a sentence about the file.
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
    thread::scope(|scope| {
        let thread = thread::Builder::new().stack_size(STATEMENT_STACK_SIZE).spawn_scoped(scope, check);
        thread.context(failed)?.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

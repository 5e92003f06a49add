//! Runs the integrity check of a large file in parallel with the upload of its pages.
//!
//! The check and the upload each take minutes for a large file. The upload into an empty database consists of
//! many commits, of which only the last makes anything visible. So the earlier commits need not wait for the
//! check. The upload gets a [`PendingCheck`], on which it waits before any commit that clients could see.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, TryRecvError, channel};
use std::thread;

use anyhow::{Context, Result};
use tokio::runtime::Handle;

use crate::import::source::SourceFile;
use crate::output::progress::ProgressLine;

/// The upload's view of the integrity check.
pub enum PendingCheck {
    /// The check sends a message if the file passes, and otherwise closes the channel.
    Running(Receiver<()>),
    Passed,
    Failed,
}

impl PendingCheck {
    /// Returns whether the file has passed, or `None` while the check is running.
    pub fn poll(&mut self) -> Option<bool> {
        if let PendingCheck::Running(passed) = self {
            *self = match passed.try_recv() {
                Ok(()) => PendingCheck::Passed,
                Err(TryRecvError::Disconnected) => PendingCheck::Failed,
                Err(TryRecvError::Empty) => return None,
            };
        }
        Some(matches!(self, PendingCheck::Passed))
    }

    /// Waits for the end of the check, and returns whether the file has passed. The caller must not hold the
    /// write lock of the database.
    pub fn wait(&mut self) -> bool {
        if let PendingCheck::Running(passed) = self {
            let _progress = ProgressLine::if_slow("checking the indexes");
            *self = if passed.recv().is_ok() { PendingCheck::Passed } else { PendingCheck::Failed };
        }
        matches!(self, PendingCheck::Passed)
    }
}

/// Runs `upload`, and meanwhile completes the check of `source` if necessary. Returns the error that occurs
/// first.
///
/// The check stays on the calling thread, which owns the connection to the file, and blocks that thread.
pub async fn upload_while_checking<T: Send>(
    source: &SourceFile,
    upload: impl AsyncFnOnce(PendingCheck) -> Result<T> + Send,
) -> Result<T> {
    if source.is_checked() {
        return upload(PendingCheck::Passed).await;
    }
    let runtime = Handle::current();
    let interrupter = source.db.get_interrupt_handle();
    let has_upload_failed = AtomicBool::new(false);
    thread::scope(|scope| {
        let (approval, passed) = channel();
        let work = || {
            runtime.block_on(upload(PendingCheck::Running(passed))).inspect_err(|_| {
                has_upload_failed.store(true, Ordering::SeqCst);
                interrupter.interrupt();
            })
        };
        let uploading = thread::Builder::new().spawn_scoped(scope, work).context("cannot start a thread")?;
        let checked = source.verdict();
        let is_interrupted = has_upload_failed.load(Ordering::SeqCst);
        if checked.is_ok() {
            let _ = approval.send(());
        }
        drop(approval);
        let uploaded = uploading.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        if !is_interrupted {
            checked?;
        }
        uploaded
    })
}

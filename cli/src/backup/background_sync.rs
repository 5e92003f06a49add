//! Syncs a large file in small steps while it is being written, without making the writer wait for each sync.
//!
//! One sync of several gigabytes would delay the Raft log of a node that uses the same disk. But a writer
//! that syncs every few megabytes leaves the disk idle while it computes, and the processor idle while it
//! syncs. So [`BackgroundSync`] syncs on a second thread. The writer waits only if it is [`QUEUED_MAX`] steps
//! ahead of the disk, which keeps each sync small.

use std::fs::File;
use std::io;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::{self, JoinHandle};

/// Number of written bytes after which a sync is requested.
const STEP_SIZE: u64 = 4 << 20;
/// Maximum number of requests that wait for the running sync.
const QUEUED_MAX: usize = 2;

/// The syncs of one file. A file that is smaller than one step needs no thread.
#[derive(Default)]
pub struct BackgroundSync {
    /// Number of bytes written since the last request.
    unsynced: u64,
    thread: Option<(SyncSender<()>, JoinHandle<io::Result<()>>)>,
}

impl BackgroundSync {
    /// Records that `size` more bytes were written to `file`. Fails if an earlier sync has failed.
    pub fn note_written(&mut self, file: &File, size: u64) -> io::Result<()> {
        self.unsynced += size;
        if self.unsynced < STEP_SIZE {
            return Ok(());
        }
        self.unsynced = 0;
        let (requests, _) = match &mut self.thread {
            Some(thread) => thread,
            none => none.insert(start(file.try_clone()?)?),
        };
        if requests.send(()).is_ok() { Ok(()) } else { self.finish() }
    }

    /// Waits for the requested syncs, which may not cover the last bytes.
    ///
    /// The caller must call this method before it trusts the file. The kernel reports a write error to only
    /// one sync, so the caller's own final sync would succeed after a failure on the thread.
    pub fn finish(&mut self) -> io::Result<()> {
        let Some((requests, thread)) = self.thread.take() else { return Ok(()) };
        drop(requests);
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

fn start(file: File) -> io::Result<(SyncSender<()>, JoinHandle<io::Result<()>>)> {
    let (requests, requested) = sync_channel(QUEUED_MAX);
    let thread = thread::Builder::new().spawn(move || {
        while requested.recv().is_ok() {
            // One sync serves all waiting requests.
            for () in requested.try_iter().take(QUEUED_MAX) {}
            file.sync_data()?;
        }
        Ok(())
    })?;
    Ok((requests, thread))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_sync_reaches_the_writer() {
        // A pipe cannot be synced.
        let pipe = File::from(std::os::fd::OwnedFd::from(io::pipe().unwrap().1));
        for steps in [1, 100] {
            let mut sync = BackgroundSync::default();
            let written = (0..steps).try_for_each(|_| sync.note_written(&pipe, STEP_SIZE));
            assert_eq!(written.and_then(|()| sync.finish()).unwrap_err().kind(), io::ErrorKind::InvalidInput);
        }
    }
}

//! Empties the log of a running server that rejoins a recovered cluster, and gives the server the id of that
//! cluster.
//!
//! `src/node/membership/rejoin.rs` explains when and why a server gives up its log. This module changes the
//! files. A crash at any point must not leave the old log together with the new [cluster id], because the old
//! log could then be mixed with the recovered log. And a server that has lost a part of its old log must not
//! vote in its old cluster. So each of these steps is durable before the next:
//!
//! 1. The server gets [amnesia](crate::raft::amnesia), and so stops voting.
//! 2. The term becomes that of the recovered cluster's leader. A higher term would depose that leader.
//! 3. The snapshot and the log are linked into a subdirectory (see [`super::dropped_log`]).
//! 4. The segments are removed from the last to the first, and then the snapshots.
//! 5. The new cluster id is written.
//!
//! After a crash before the last step, the server starts with its old id and with what is left of its old
//! log. The recovered cluster still refuses the server, and the steps are repeated.
//!
//! Steps 3 to 5 run on the thread that writes snapshots, which borrows the log from the disk thread in the
//! same way as for the [installation of a snapshot](super::install).
//!
//! [cluster id]: ../../docs/internals/glossary.md#cluster-id

use super::dropped_log::{dropped_path, link_log};
use super::error::Error;
use super::fs::remove_if_present;
use super::position_files::{self, CommitPosition};
use super::queue::{DiskRequest, ReturnedLog};
use super::read_back::ReadThreadRequest;
use super::set_aside::{AsideReason, set_aside};
use super::snapshot_writer::{SnapshotJob, SnapshotWriter};
use super::{IdFile, Store, metadata};
use crate::cluster_id::record::IdRecord;
use crate::raft::{Index, Seq, Term};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};

/// The argument of [`Store::give_up_log`].
pub struct GiveUpRequest {
    /// The server's term in its old cluster, which is kept together with the old log.
    pub old_term: Term,
    /// Position of the last entry, if the old log may have writes that the recovered cluster lacks. The log
    /// is then kept in `dropped-INDEX-TERM`, which raises an alarm, and otherwise in `removed-N`.
    pub lost_writes: Option<(Index, Term)>,
    /// Current term of the recovered cluster.
    pub term: Term,
    /// Id of the recovered cluster.
    pub record: IdRecord,
    /// Callback for the result, which is the subdirectory with the old log unless the log was empty. The
    /// callback is dropped without a call if the store has failed or stopped before.
    pub reply: Box<dyn FnOnce(Result<Option<PathBuf>, Error>) + Send>,
}

/// A job for the snapshot thread, with the channels through which that thread borrows the log.
pub(super) struct GiveUpJob {
    request: GiveUpRequest,
    id_file: IdFile,
    granted: Receiver<()>,
    returned: Sender<Result<ReturnedLog, Error>>,
}

impl Store {
    /// Queues the steps of the module documentation, after all earlier requests. All events about earlier
    /// requests precede the reply. After a success, the next entry to append has the index 1. After a
    /// failure, the store writes nothing more.
    pub fn give_up_log(&self, request: GiveUpRequest) {
        self.persist_amnesia(true, Seq(0));
        // Write both files, because an older file with a higher term would look like damage.
        for _ in metadata::NAMES {
            self.persist_vote(request.term, None, Seq(0));
        }
        self.resume();
        self.keep_log_after(None);
        // The read thread may still have to write positions of the old log. Let empty values follow them.
        self.note_committed(CommitPosition { index: Index(0), term: Term(0), is_sole_voter: false });
        self.read(ReadThreadRequest::TermStarts(Vec::new()));
        self.read(ReadThreadRequest::Forget);
        let (grant, granted) = channel();
        let (give_back, returned) = channel();
        let job = GiveUpJob { request, id_file: self.directory.id_file(), granted, returned: give_back };
        self.snapshot_job(
            Some(DiskRequest::Lend { granted: grant, returned }),
            SnapshotJob::GiveUp(job.into()),
        );
    }
}

impl SnapshotWriter {
    /// Carries out the steps 3 to 5, hands the log back to the disk thread, and replies.
    pub(super) fn give_up_log(&mut self, GiveUpJob { request, id_file, granted, returned }: GiveUpJob) {
        if granted.recv().is_err() {
            return;
        }
        self.replacement = None;
        self.scrub.rest();
        let result = self.keep_old_log(&request).and_then(|folder| {
            self.remove_old_log().map_err(|e| Error::disk("remove the old log in", &self.dir, &e))?;
            id_file.write(&request.record).map_err(Error::Disk)?;
            if let Some(folder) = folder.as_ref().filter(|_| request.lost_writes.is_none()) {
                // Record the new cluster id, which `dqlite check` compares with that of the data directory.
                // Without this record, `dqlite check` merely advises to keep the folder.
                let _ = set_aside(&*self.fs, &self.dir, Some(folder), AsideReason::Rejoined, "");
            }
            Ok(folder)
        });
        // Report every error as fatal, even a lack of space, because the log may be partly removed.
        let log = match &result {
            Ok(_) => Ok(ReturnedLog::Emptied { next_index: Index(1) }),
            Err(error) => Err(Error::Disk(error.to_string())),
        };
        // Sending fails only if the disk thread has exited.
        let _ = returned.send(log);
        (request.reply)(result);
    }

    fn keep_old_log(&self, request: &GiveUpRequest) -> Result<Option<PathBuf>, Error> {
        let names = Arc::clone(&self.names);
        let _names = names.lock();
        let failed = |e: io::Error| Error::disk("keep the old log in", &self.dir, &e);
        if !self.scan_with_retry().map_err(failed)?.has_history() {
            return Ok(None);
        }
        let path = request.lost_writes.map(|(index, term)| dropped_path(&self.dir, index, term));
        let reason = if path.is_some() { AsideReason::LostCommits } else { AsideReason::Rejoined };
        let folder = set_aside(&*self.fs, &self.dir, path.as_deref(), reason, "").map_err(failed)?;
        link_log(&*self.fs, &self.dir, &folder, request.old_term).map_err(failed)?;
        Ok(Some(folder.path))
    }

    fn remove_old_log(&mut self) -> io::Result<()> {
        position_files::forget(&*self.fs, &self.dir)?;
        self.fs.sync_dir(&self.dir)?;
        for segment in self.scan_with_retry()?.closed.iter().rev() {
            remove_if_present(&*self.fs, &self.dir.join(segment.to_string()))?;
            self.fs.sync_dir(&self.dir)?;
        }
        self.remove_old_snapshots(0)?;
        self.first_index.reset();
        Ok(())
    }
}

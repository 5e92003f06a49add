//! Takes a base backup (a full copy of a database) in a background thread, for a continuous backup.
//!
//! A continuous backup stores a base backup from time to time, and fetches every later transaction from the
//! leader's Raft log. Copying a large database can take minutes, and the cluster keeps only its most recent
//! log entries. If the backup stopped fetching transactions during the copy, the entries that it needs next
//! could be gone afterwards. So a background thread downloads the database, checks and compresses the copy in
//! parallel, stores it, and then removes expired files. Meanwhile the calling thread goes on fetching
//! transactions, and learns of each step through a channel of [`BaseBackupReport`]s.
//!
//! A restarted backup continues from the highest log index in its files, so the copy must not be stored ahead
//! of the transactions before it. For example, the copy has index 500, but the stored transactions end
//! at 480. If the copy were stored now and the process then crashed, the next run would continue from 500,
//! and the states from 481 to 499 would be missing for good. So the background thread waits for the caller's
//! approval, which the caller gives after it has stored the transactions up to 500.
//!
//! No such wait is needed if the copy starts a new backup, or restarts a backup whose next log entries are
//! already gone. There are then no earlier transactions to store.

use std::sync::mpsc::{Receiver, Sender, channel};

use anyhow::{Context as _, Result, anyhow};
use dqlite::Dump;

use super::context::Context;
use super::{clock, pruning};
use crate::backup::archive::{
    Archive, BaseBackupSource, LARGE_SIZE, LARGE_TURN, Point, PreparedBaseBackup, RunningDigest,
};
use crate::backup::copy::copy_on;
use crate::backup::partial::{JournalMode, PartialFile};
use crate::backup::time::now_ms;
use crate::error::Reword;
use crate::output::progress::ProgressLine;
use crate::sqlite_file::{CheckedFile, Strictness};

/// A progress report from the thread that takes a base backup. Every report except `Begun` and `Received` is
/// the last.
pub enum BaseBackupReport {
    /// The download has started, and the base backup will have this point. Sent again, with a new point, if
    /// the download starts over.
    Begun(Point),
    /// The base backup is downloaded and checked. Send on the channel to have it stored, or drop the sender
    /// to discard it.
    Received(Point, Sender<()>),
    /// The base backup is stored.
    Stored(StoredBaseBackup),
    /// The database is large, and another database holds [`LARGE_TURN`]. Try again later.
    Postponed,
    /// The download or the check has failed, or the caller has discarded the base backup.
    NotReceived(anyhow::Error),
    /// The base backup was downloaded, but could not be stored.
    NotStored(anyhow::Error),
}

/// A base backup that is downloaded and checked, but not stored yet.
struct ReceivedBaseBackup {
    /// The compressed file, or the reason why it could not be written.
    prepared: Result<PreparedBaseBackup>,
    point: Point,
    unchecked: Option<String>,
}

/// Describes a base backup that has been stored.
pub struct StoredBaseBackup {
    pub point: Point,
    pub digest: RunningDigest,
    /// The tables and indexes whose content SQLite could not check, each with the reason.
    pub unchecked: Option<String>,
    /// The result of the pruning that followed: the number of removed files, or the error.
    pub removed: Result<usize>,
}

/// Starts the thread that takes a base backup and then prunes old files. Returns the channel of its reports.
///
/// If `is_approved` accepts the point of the base backup, the thread stores it without sending
/// [`BaseBackupReport::Received`]. The caller may take seconds to reply to that report, and the thread may
/// hold [`LARGE_TURN`] meanwhile, which would delay the base backups of other databases.
pub fn begin(
    context: &Context,
    is_approved: impl Fn(Point) -> bool + Send + 'static,
) -> Result<Receiver<BaseBackupReport>> {
    let (sender, reports) = channel();
    let context = context.clone();
    let work = move || {
        let _copying = context.copying.lock();
        let report = make(&context, &sender, is_approved);
        let _ = sender.send(report);
    };
    std::thread::Builder::new().spawn(work).context("cannot start a thread")?;
    Ok(reports)
}

/// Waits until a running base backup of this database has ended, and so has removed its temporary files.
pub fn await_running(context: &Context) {
    drop(context.copying.lock());
}

/// Returns whether a database holds [`LARGE_TURN`], so that a large base backup would be postponed.
pub fn is_large_one_running() -> bool {
    LARGE_TURN.is_locked()
}

/// Takes a base backup, and returns the final report.
fn make(
    context: &Context,
    reports: &Sender<BaseBackupReport>,
    is_approved: impl Fn(Point) -> bool,
) -> BaseBackupReport {
    let mut turn = None;
    let mut is_postponed = false;
    let may_begin = |size| {
        if size > LARGE_SIZE && turn.is_none() {
            turn = LARGE_TURN.try_lock();
            is_postponed = turn.is_none();
        }
        !is_postponed
    };
    match receive(context, reports, may_begin, is_approved) {
        Ok(received) => {
            store(context, received).map_or_else(BaseBackupReport::NotStored, BaseBackupReport::Stored)
        }
        Err(_) if is_postponed => BaseBackupReport::Postponed,
        Err(problem) => BaseBackupReport::NotReceived(problem),
    }
}

fn receive(
    context: &Context,
    reports: &Sender<BaseBackupReport>,
    mut may_begin: impl FnMut(u64) -> bool,
    is_approved: impl Fn(Point) -> bool,
) -> Result<ReceivedBaseBackup> {
    let partial = context.archive.begin_base_backup()?;
    let mut latest = None;
    let leader_ms = clock::leader_ahead_ms(context);
    let begun = |dump: &Dump| {
        latest = dump.position().map(|position| Point { position, time_ms: now_ms().max(leader_ms) });
        may_begin(dump.size())
            && latest.is_none_or(|point| reports.send(BaseBackupReport::Begun(point)).is_ok())
    };
    copy_on(&context.runtime, &context.db, &partial, false, begun)?;
    let point = latest.context("a continuous backup is not possible while the leader runs C dqlite")?;
    let (verdict, prepared) = check_and_compress(&context.archive, &partial, point)?;
    drop(partial);
    if let Some(note) = verdict.fault_note("The database") {
        context.print_event(0, "inconsistent", &note);
    }
    if !is_approved(point) {
        let (approval, approved) = channel();
        let _ = reports.send(BaseBackupReport::Received(point, approval));
        approved.recv().map_err(|_| anyhow!("the base backup was cancelled"))?;
    }
    Ok(ReceivedBaseBackup { prepared, point, unchecked: verdict.unchecked })
}

/// Lets SQLite check the downloaded copy while a second thread compresses the copy. If the check fails, the
/// compressed file is removed without ever having been a part of the backup.
fn check_and_compress(
    archive: &Archive,
    partial: &PartialFile,
    point: Point,
) -> Result<(CheckedFile, Result<PreparedBaseBackup>)> {
    let _progress = ProgressLine::if_slow(&format!("checking the base backup of {}", archive.database()));
    let source = BaseBackupSource::new(&partial.file).context("cannot read the base backup")?;
    std::thread::scope(|scope| {
        let compress = || archive.prepare_base_backup(&source, point);
        let compressing =
            std::thread::Builder::new().spawn_scoped(scope, compress).context("cannot start a thread")?;
        let verdict = partial
            .check(JournalMode::Wal, Strictness::Lenient)
            .reword(|problem| format!("the base backup {problem}"));
        let prepared = compressing.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        Ok((verdict?, prepared))
    })
}

fn store(context: &Context, received: ReceivedBaseBackup) -> Result<StoredBaseBackup> {
    let archive = &context.archive;
    let ReceivedBaseBackup { prepared, point, unchecked } = received;
    let digest = archive.add_base_backup(prepared?)?;
    let removed = pruning::kept_since_ms(context, point.index())
        .and_then(|since_ms| archive.prune_after(point, since_ms));
    Ok(StoredBaseBackup { point, digest, unchecked, removed })
}

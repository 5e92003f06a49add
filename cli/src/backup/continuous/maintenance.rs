//! Runs the routine work on the stored files of one database's backup, in a background thread.
//!
//! One run of the thread is called a *pass*. A pass does whatever is due of the following:
//!
//! * It merges small change files, and later removes the merged ones (see `archive::merge`).
//! * In a bucket, it uploads old files again before a lifecycle rule can take them (see `archive::renewal`).
//! * An unchanged database gets no periodic base backup. The *idle check* takes over the side effects of that
//!   base backup: it prunes, rewrites the metadata files, and makes sure that the newest state is intact.
//!
//! Merging and renewing need only the stored files, so they go on while the cluster is down, when the backup
//! matters most. Pruning waits until the cluster has proved to have the backup's history.
//!
//! The backup keeps storing new transactions during a pass. But a pass never overlaps with a base backup or
//! with other pruning, which could remove the files that the pass reads. Those two have priority, and ask the
//! pass to pause. A pass also pauses by itself after about a minute. So a backlog of a million files neither
//! occupies a thread that other databases need, nor keeps a cron job running for hours.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, Result, anyhow};

use super::context::Context;
use super::{clock, pruning, replacement};
use crate::backup::archive::{
    BackupContents, MergeMemory, MergeOutcome, MergePass, MergeTimes, RenewalTimes, RestoreTarget, Unreadable,
};
use crate::backup::signals;
use crate::backup::time::{milliseconds, now_ms};
use crate::error::render;
use crate::output::progress::counted;

/// Time after which a pass pauses.
const PASS_TIME: Duration = Duration::from_secs(60);
/// Each pass starts with a listing. If that is slow, the pass may work this many times as long.
const WORK_PER_LISTING: u32 = 10;
/// Minimum time between two passes, in milliseconds.
const PAUSE_MS: u64 = 200;

/// Starts and tracks the thread that maintains the backup of one database.
pub struct Maintenance {
    thread: Option<JoinHandle<(MergeMemory, PassResult)>>,
    must_pause: Arc<AtomicBool>,
    memory: MergeMemory,
    times: MergeTimes,
    /// The times at which the next pass and the next idle check are due, in milliseconds since 1970.
    due_ms: u64,
    check_due_ms: Option<u64>,
    /// The time between two idle checks, in milliseconds.
    check_every_ms: u64,
    /// When the backup was opened, which includes reading the files of its newest state.
    opened_ms: u64,
    /// The number of change files that the stream had stored at the last look, and the end of the merge
    /// window in which that number last changed.
    stored_files: u64,
    window_end_ms: u64,
}

/// The instructions for one pass.
#[derive(Clone, Copy)]
struct PassInstructions {
    stored_index: u64,
    /// Whether the pass must keep the newest state alive, because no base backup is going to replace it.
    is_idle_check: bool,
    /// Whether the database has had no transaction since its newest base backup.
    is_unchanged: bool,
    may_prune: bool,
    /// Whether the idle check must examine the files of the newest state.
    checks_newest_state: bool,
}

/// The result of one pass.
pub struct PassResult {
    /// The time at which more work is due, in milliseconds since 1970.
    pub due_ms: Option<u64>,
    /// An error if the pass has found that the newest state cannot be restored.
    pub newest_state: Result<(), Unreadable>,
}

impl Maintenance {
    /// Creates the state for a backup that has just been opened. No pass is due yet.
    pub fn new(context: &Context) -> Maintenance {
        Maintenance {
            thread: None,
            must_pause: Arc::default(),
            memory: MergeMemory::default(),
            times: MergeTimes::new(context.settings.copy_every),
            due_ms: u64::MAX,
            check_due_ms: None,
            check_every_ms: context.settings.copy_every_ms().max(PAUSE_MS),
            opened_ms: now_ms(),
            stored_files: 0,
            window_end_ms: 0,
        }
    }

    /// Schedules the idle check for the time at which the next base backup is due. If the backup has files
    /// from before, also makes a pass due at once.
    pub fn schedule(&mut self, next_copy_at: SystemTime, has_older_files: bool) {
        self.check_due_ms = Some(milliseconds(next_copy_at));
        if has_older_files {
            self.due_ms = 0;
        }
    }

    /// Takes note of the number of change files that the stream has stored. The second file in a merge window
    /// schedules a pass for the end of that window.
    pub fn note_stored_files(&mut self, count: u64) {
        if std::mem::replace(&mut self.stored_files, count) != count {
            let end_ms = self.times.merge_time_ms(now_ms());
            if std::mem::replace(&mut self.window_end_ms, end_ms) == end_ms {
                self.due_ms = self.due_ms.min(end_ms);
            }
        }
    }

    /// Returns whether a pass should start at `now`.
    pub fn is_due(&self, now: SystemTime) -> bool {
        !self.is_running() && (self.due_ms <= milliseconds(now) || self.is_check_due(milliseconds(now)))
    }

    fn is_check_due(&self, now_ms: u64) -> bool {
        self.check_due_ms.is_some_and(|due_ms| clock::is_due(due_ms, self.check_every_ms, now_ms))
    }

    /// Returns whether a pass has been started and not yet collected.
    pub fn is_running(&self) -> bool {
        self.thread.is_some()
    }

    /// Asks a running pass to end after its current step.
    pub fn pause(&self) {
        self.must_pause.store(true, Ordering::Relaxed);
    }

    /// Starts a pass. `is_unchanged` says that the database has had no transaction since its newest base
    /// backup. `is_offline` says that the cluster does not respond.
    pub fn start(
        &mut self,
        context: &Context,
        stored_index: u64,
        is_unchanged: bool,
        is_offline: bool,
    ) -> Result<()> {
        let is_check_due = self.is_check_due(now_ms());
        let is_idle_check = is_check_due && (is_unchanged || is_offline);
        let checks_newest_state = is_idle_check && Some(self.opened_ms) < self.check_due_ms;
        let instructions = PassInstructions {
            stored_index,
            is_idle_check,
            is_unchanged,
            may_prune: !is_offline,
            checks_newest_state,
        };
        if is_check_due {
            self.check_due_ms = Some(now_ms().saturating_add(self.check_every_ms));
        }
        self.due_ms = u64::MAX;
        self.must_pause = Arc::default();
        let must_pause = Arc::clone(&self.must_pause);
        let mut memory = std::mem::take(&mut self.memory);
        let context = context.clone();
        let thread = std::thread::Builder::new().spawn(move || {
            let result = run_and_report(&context, instructions, &must_pause, &mut memory);
            (memory, result)
        });
        self.thread = Some(thread.context("cannot start a thread")?);
        Ok(())
    }

    /// Takes the result of a finished pass. Returns true if the pass has found that the newest state is
    /// damaged, so that a base backup is needed. Fails if a base backup would not help.
    pub fn collect(&mut self) -> Result<bool> {
        let Some(thread) = self.thread.take_if(|thread| thread.is_finished()) else { return Ok(false) };
        let (memory, result) =
            thread.join().map_err(|_| anyhow!("the thread that merges files has ended"))?;
        self.memory = memory;
        self.due_ms = self.due_ms.min(result.due_ms.unwrap_or(u64::MAX)).max(now_ms() + PAUSE_MS);
        match result.newest_state {
            Ok(()) => Ok(false),
            Err(Unreadable::Damaged(_)) => Ok(true),
            Err(Unreadable::Failed(problem)) => Err(problem),
        }
    }
}

impl Drop for Maintenance {
    /// Waits for the current step, so that the thread writes nothing after the lock has been released.
    fn drop(&mut self) {
        self.pause();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// Runs a pass in the calling thread while the cluster does not respond, for a backup of all databases.
pub fn run_offline(context: &Context, stored_index: u64) -> PassResult {
    let instructions = PassInstructions {
        stored_index,
        // A directory has no lifecycle rules, and its check is left to the next run that reaches the cluster.
        is_idle_check: context.archive.is_in_bucket(),
        is_unchanged: false,
        may_prune: false,
        checks_newest_state: false,
    };
    run_and_report(context, instructions, &AtomicBool::new(false), &mut MergeMemory::default())
}

/// Runs a pass, and prints its events.
fn run_and_report(
    context: &Context,
    instructions: PassInstructions,
    must_pause: &AtomicBool,
    memory: &mut MergeMemory,
) -> PassResult {
    let mut outcome = MergeOutcome::default();
    let result = run_pass(context, instructions, must_pause, memory, &mut outcome);
    context.archive.forget_listing();
    print_outcome(context, instructions.stored_index, &outcome);
    if let Err(problem) = result {
        pruning::note_if_disk_is_full(&problem);
        let text = format!("Old files cannot be merged or renewed: {}", render(&problem));
        context.print_event(instructions.stored_index, "prune_failed", &text);
        outcome.due_ms = Some(now_ms() + MergeTimes::new(context.settings.copy_every).window_ms);
    }
    let newest_state = match outcome.newest_damage {
        Some(problem) => {
            let contents = context.archive.contents().unwrap_or_default();
            Err(replacement::unless_futile(context, &contents, Unreadable::Damaged(problem)))
        }
        None => Ok(()),
    };
    PassResult { due_ms: outcome.due_ms, newest_state }
}

fn run_pass(
    context: &Context,
    instructions: PassInstructions,
    is_pause_requested: &AtomicBool,
    memory: &mut MergeMemory,
    outcome: &mut MergeOutcome,
) -> Result<()> {
    let archive = &*context.archive;
    if instructions.checks_newest_state {
        archive.forget_listing();
    }
    if instructions.is_idle_check && instructions.may_prune {
        pruning::prune(context, instructions.stored_index, false);
    }
    let begun = Instant::now();
    let contents = &archive.contents()?;
    let time_max = PASS_TIME.max(begun.elapsed() * WORK_PER_LISTING);
    let is_interrupted = || is_pause_requested.load(Ordering::Relaxed) || signals::is_stopping();
    if instructions.checks_newest_state {
        note_damage(check_newest_state(context, contents), true, outcome)?;
    }
    // With an unknown retention, the age at which a lifecycle rule takes files is unknown too.
    let settings = &context.settings;
    let age_ms =
        if settings.keep == super::KEEP_ALL { settings.copy_every_ms() } else { settings.keep_ms() / 2 };
    let written_by_ms = now_ms().saturating_sub(age_ms);
    let last_state_ms = match contents.deletion() {
        Some(deletion) => deletion.time_ms,
        None if instructions.is_idle_check => u64::MAX,
        None => now_ms(),
    };
    // Renewing and merging each get `time_max`, so that a backlog of one does not hold up the other.
    let begun = Instant::now();
    let must_pause = || is_interrupted() || begun.elapsed() >= time_max;
    // A file that cannot be renewed is no reason to stop merging.
    let renewed = renew_files(context, contents, written_by_ms, last_state_ms, &must_pause, outcome);
    if is_interrupted() {
        outcome.due_ms = Some(0);
        return renewed;
    }
    if must_pause() {
        outcome.due_ms = Some(0);
    } else if instructions.is_idle_check && renewed.is_ok() && outcome.newest_damage.is_none() {
        // The modification time of these files also tells the next run that this check is complete.
        archive.renew()?;
    }
    let times = MergeTimes::new(context.settings.copy_every);
    let begun = Instant::now();
    let must_pause = &|| is_interrupted() || begun.elapsed() >= time_max;
    let mut pass = MergePass { archive, contents, times, now_ms: now_ms(), memory, outcome, must_pause };
    pass.run(instructions.is_idle_check && instructions.is_unchanged).and(renewed)
}

/// Checks that the files of the newest state exist. In a directory, also reads them. The files of a bucket
/// are read when they are renewed, because downloads cost money.
fn check_newest_state(context: &Context, contents: &BackupContents) -> Result<(), Unreadable> {
    let plan = contents.plan(RestoreTarget::Time(u64::MAX)).map_err(Unreadable::Damaged)?;
    if !context.archive.is_in_bucket() {
        context.archive.read_state(contents, &plan)?;
    }
    Ok(())
}

/// Renews the aging files of a backup in a bucket. See [`RenewalTimes`] for the two times.
fn renew_files(
    context: &Context,
    contents: &BackupContents,
    written_by_ms: u64,
    last_state_ms: u64,
    must_pause: &dyn Fn() -> bool,
    outcome: &mut MergeOutcome,
) -> Result<()> {
    if !context.archive.is_in_bucket() {
        return Ok(());
    }
    let kept_since_ms = context.settings.kept_since_ms();
    let copy_every_ms = context.settings.copy_every_ms();
    let times = RenewalTimes { kept_since_ms, copy_every_ms, written_by_ms, last_state_ms };
    // The files of the newest state come first, because the first failure ends the loop.
    for file in contents.aging_files(times).iter().rev() {
        note_damage(context.archive.renew_file(file), file.is_current, outcome)?;
        if must_pause() {
            break;
        }
    }
    Ok(())
}

/// Renews the aging files of a deleted database at once, because such a database gets no further passes.
pub fn renew_deleted(context: &Context, contents: &BackupContents, stored_index: u64) -> Result<()> {
    let Some(end) = contents.deletion().or(contents.newest()) else { return Ok(()) };
    let mut outcome = MergeOutcome::default();
    let renewed = renew_files(context, contents, u64::MAX, end.time_ms, &signals::is_stopping, &mut outcome);
    print_outcome(context, stored_index, &outcome);
    renewed
}

/// Enters a corrupt file into `outcome`, and passes on any other error. `is_current` says that the newest
/// state depends on the file.
fn note_damage(result: Result<(), Unreadable>, is_current: bool, outcome: &mut MergeOutcome) -> Result<()> {
    match result {
        Ok(()) => {}
        Err(Unreadable::Failed(problem)) => return Err(problem),
        Err(Unreadable::Damaged(problem)) => outcome.note_damage(problem, is_current),
    }
    Ok(())
}

fn print_outcome(context: &Context, stored_index: u64, outcome: &MergeOutcome) {
    for problem in outcome.newest_damage.iter().chain(&outcome.damage) {
        context.print_event(stored_index, "damaged", &render(problem));
    }
    pruning::print_result(context, stored_index, Ok(outcome.removed));
    if outcome.merged > 0 {
        let text =
            format!("{} merged into {}", counted(outcome.sources as u64, "change file"), outcome.merged);
        context.print_event(stored_index, "merged", &text);
    }
}

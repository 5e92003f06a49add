//! Keeps the continuous backup of one database running when the database is deleted or the disk fills up.
//!
//! While the database exists and the disk has space, a [`DatabaseFollower`] does the work. This object is a
//! client of the cluster that receives the database's transactions and stores them. [`Backup`] is the loop
//! around the `DatabaseFollower`, and handles the two events that end a `DatabaseFollower` but not the
//! backup:
//!
//! * **The database is deleted.** Its old states must stay restorable for the retention period, and a
//!   database of the same name may be created later. So the loop removes files as they expire, polls the
//!   cluster for the name, and starts a new `DatabaseFollower` when the database exists again.
//! * **The disk is full.** The loop removes the files that the retention period allows it to remove, and
//!   starts a new `DatabaseFollower`. The new `DatabaseFollower` continues from the stored files, and so
//!   fetches again whatever could not be written. If the disk is full again within a minute and nothing can
//!   be removed, the backup fails.
//!
//! When the command backs up a single database, [`Backup::run`] stays in this loop until SIGTERM or SIGINT
//! arrives. With `--all`, many databases share a few threads. `Backup::run` then returns whenever its
//! database has nothing to do, and a scheduler calls it again when there is new work.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Result, anyhow};

use super::context::Context;
use super::follower::{COPY_RETRY, DatabaseFollower, FollowerExit, TurnInstructions, stopped};
use super::mailboxes::VerifiedIdle;
use super::stream::{BackupFault, classify_error, exists};
use super::{base_backup, clock, maintenance, pruning};
use crate::backup::archive::{BackupContents, Point, run_period_ms};
use crate::backup::signals;
use crate::backup::time::{DAY_MS, milliseconds, now_ms, utc};
use crate::error::{render, reworded};

/// Interval at which the cluster is asked whether a deleted database exists again.
const LOOK_PERIOD: Duration = Duration::from_secs(2);
/// Interval at which a waiting backup checks for a signal.
const PAUSE: Duration = Duration::from_millis(100);
/// Time after which pruning is retried if the storage has refused to remove files.
const PRUNE_RETRY_MS: u64 = 3_600_000;
/// Longest time for which a deleted database waits until it is pruned again. With this limit, a timer that
/// was set by a clock far ahead can be recognised.
pub const PRUNE_WAIT_MAX_MS: u64 = 30 * DAY_MS;

/// The reason why [`Backup::run`] has returned without an error. A backup of a single database returns only
/// `Stopped`.
pub enum BackupExit {
    Stopped,
    /// The database has nothing more to do for now. The backup is still open, and can be run again.
    Resting(Box<Backup>),
    /// The database is deleted. The value is the time at which more of its files expire, if any will, in
    /// milliseconds since 1970.
    Deleted(Option<u64>),
    /// The database is deleted and all its states have expired, so its subdirectory has been removed.
    Removed,
}

/// The findings of [`Backup::maintain_offline`].
#[derive(Default)]
pub struct OfflineOutcome {
    /// The time at which more work is due, in milliseconds since 1970.
    pub due_ms: Option<u64>,
    /// Whether the newest state cannot be restored.
    pub is_damaged: bool,
}

/// The open backup of one database.
pub struct Backup {
    context: Context,
    /// In a backup of all databases, the follower that is kept from one turn to the next.
    pub follower: Option<DatabaseFollower>,
    /// When the disk was last found to be full.
    full_at: Option<Instant>,
}

impl Backup {
    pub fn new(context: Context) -> Box<Backup> {
        Box::new(Backup { context, follower: None, full_at: None })
    }

    /// Backs up the database. With `turn`, does the work of that one turn of a backup of all databases.
    /// Otherwise runs until a signal arrives.
    pub fn run(mut self: Box<Self>, turn: Option<TurnInstructions>) -> Result<BackupExit> {
        let archive = Arc::clone(&self.context.archive);
        if self.follower.is_some() {
            archive.resume()?;
        }
        let mut ended = match self.back_up(turn) {
            Ok(Some(ended)) => Ok(ended),
            Ok(None) => {
                archive.rest();
                return Ok(BackupExit::Resting(self));
            }
            Err(fault) => Err(self.explain(fault)),
        };
        // Wait for a base backup that is still running, so that it cannot collide with the next turn.
        if turn.is_some() && !self.context.is_ending() {
            base_backup::await_running(&self.context);
        }
        if let Ok(BackupExit::Removed) = ended {
            let Err(problem) = archive.remove_destination() else { return ended };
            pruning::print_result(&self.context, 0, Err(problem));
            ended = Ok(BackupExit::Deleted(Some(milliseconds(SystemTime::now()) + PRUNE_RETRY_MS)));
        }
        archive.release();
        ended
    }

    /// Closes a backup between two turns. Stores its idle time as a file, so that the subdirectory looks as
    /// if a backup of this database alone had stopped there.
    pub fn close(mut self: Box<Self>, idle: Option<VerifiedIdle>, is_complete: bool) -> Result<()> {
        self.context.archive.resume()?;
        let closed = match &mut self.follower {
            Some(follower) => follower.close(idle, is_complete),
            None => Ok(()),
        };
        let closed = closed.map_err(|fault| self.explain(fault));
        self.context.archive.release();
        self.context.archive.rest();
        closed
    }

    /// Returns whether the newest state is known to be unrestorable.
    pub fn is_damaged(&self) -> bool {
        self.follower.as_ref().is_some_and(|follower| follower.is_damaged)
    }

    /// Merges and renews the files of the backup while the cluster does not respond. Returns the backup if it
    /// was open before, and so stays open.
    pub fn maintain_offline(mut self: Box<Self>) -> Result<(Option<Box<Backup>>, OfflineOutcome)> {
        let archive = Arc::clone(&self.context.archive);
        let Some(follower) = &mut self.follower else {
            let result = maintenance::run_offline(&self.context, 0);
            archive.release();
            archive.rest();
            return Ok((
                None,
                OfflineOutcome { due_ms: result.due_ms, is_damaged: result.newest_state.is_err() },
            ));
        };
        archive.resume()?;
        let outcome = OfflineOutcome { due_ms: follower.maintain_offline(), is_damaged: follower.is_damaged };
        archive.rest();
        Ok((Some(self), outcome))
    }

    /// Converts a fault into the error for the user. If the cluster has a different history, also records
    /// that in the backup.
    fn explain(&self, fault: BackupFault) -> anyhow::Error {
        let sign = match fault {
            BackupFault::Failed(problem) => return problem,
            BackupFault::OtherHistory(sign) => sign,
        };
        let archive = &self.context.archive;
        let text = format!(
            "the cluster has another history than {}: {sign}. It is a different cluster, or was recovered \
             from an older state. Check that -s names the right cluster. If it does, start a backup in a \
             new directory or S3 prefix, and keep the old backup as long as you need its data",
            archive.location()
        );
        // Record the contradiction. By the next run, the cluster may have discarded the log entries that
        // reveal it, and that would look like an ordinary gap.
        match archive.set_diverged(Some(&text)) {
            Ok(()) => anyhow!(text),
            Err(error) => reworded(error, |problem| format!("{text} ({problem})")),
        }
    }

    /// Runs the loop that the module header describes. Returns `None` if a turn has ended and the backup
    /// stays open.
    fn back_up(&mut self, turn: Option<TurnInstructions>) -> Result<Option<BackupExit>, BackupFault> {
        let mut is_deleted = false;
        if self.follower.is_none() {
            let contents = self.context.archive.contents()?;
            // Decide whether to start by waiting for the database to be created. If the change files lead
            // right up to the deletion, follow the log from there instead, because a database of this name
            // may have been created and deleted again since. That is unnecessary if the feed knows of no
            // later transaction, and would make the leader read its log again for each deleted database.
            let absent_since = turn.and_then(|turn| turn.absent_since);
            let is_last = |deletion: Point| absent_since.is_some_and(|index| index <= deletion.index());
            let deletion = contents.deletion();
            is_deleted = deletion.is_some_and(is_last) || deletion.is_some() && deletion != contents.newest();
        }
        loop {
            if is_deleted && let Some(ended) = await_creation(&self.context)? {
                return Ok(Some(ended));
            }
            is_deleted = match self.follow(turn) {
                Ok(FollowerExit::Turn) => return Ok(None),
                Ok(FollowerExit::Signal) => return Ok(Some(BackupExit::Stopped)),
                Ok(FollowerExit::Deletion) => true,
                Err(BackupFault::Failed(problem)) if pruning::note_if_disk_is_full(&problem) => {
                    make_room(&self.context, problem, self.is_short_of_space())?;
                    self.full_at = Some(Instant::now());
                    false
                }
                Err(fault) => return Err(fault),
            };
        }
    }

    fn is_short_of_space(&self) -> bool {
        self.full_at.is_some_and(|full_at| full_at.elapsed() < COPY_RETRY)
    }

    fn follow(&mut self, turn: Option<TurnInstructions>) -> Result<FollowerExit, BackupFault> {
        let mut follower = match self.follower.take() {
            Some(follower) => follower,
            // A base backup may be what filled the disk, so let the change files have the space first.
            None => DatabaseFollower::open(self.context.clone(), self.is_short_of_space())?,
        };
        let Some(turn) = turn else { return follower.run() };
        let end = follower.take_turn(turn)?;
        self.follower = matches!(end, FollowerExit::Turn).then_some(follower);
        Ok(end)
    }
}

/// Prunes the backup after the error `problem` has reported a full disk. Fails if nothing could be removed
/// and `is_repeated` is set, which means that the disk was also full a short time ago.
fn make_room(context: &Context, problem: anyhow::Error, is_repeated: bool) -> Result<()> {
    base_backup::await_running(context);
    context.archive.forget_listing();
    let index = context.archive.contents()?.newest().map_or(0, Point::index);
    if pruning::prune(context, index, true) == 0 && is_repeated {
        let advice = "Nothing can be pruned, because the retention requires all files of the backup. Free \
            some disk space. A shorter --keep helps only if the backup has more than one base backup";
        return Err(reworded(problem, |problem| format!("{problem}. {advice}")));
    }
    let problem = render(&problem);
    context.print_event(
        index,
        "disk_full",
        &format!("The backup resumes from its last stored state after this error: {problem}"),
    );
    // Give the backups of other databases time to prune too.
    std::thread::sleep(LOOK_PERIOD);
    Ok(())
}

/// Waits until a deleted database exists again, and then returns `None`. Meanwhile removes its files as they
/// expire. Returns `Some` if the command is ending.
///
/// In a backup of all databases, prunes once and returns `Some` without waiting, because the scheduler
/// watches for all databases at once.
fn await_creation(context: &Context) -> Result<Option<BackupExit>, BackupFault> {
    let contents = context.archive.contents()?;
    let index = contents.newest().map_or(0, Point::index);
    if let Some(cluster) = context.archive.cluster()?
        && !contents.files.is_empty()
        && let Err(error) = context.client.keep_to(cluster)
    {
        classify_error(&error)?;
    }
    let mut prune_at_ms = Some(0);
    let mut is_told = false;
    loop {
        let is_last_look = context.is_ending();
        match exists(context)? {
            Some(true) => return Ok(None),
            Some(false) if !signals::is_stopping() => {
                if !std::mem::replace(&mut is_told, true) {
                    context.print_event(index, "deleted", &describe(context, &contents));
                    if contents.deletion().is_none() && !contents.files.is_empty() {
                        let text = "The database is missing. Check that this is the right cluster";
                        context.print_event(index, "failed", text);
                    }
                }
                if prune_at_ms.is_some_and(|due_ms| clock::is_due(due_ms, PRUNE_WAIT_MAX_MS, now_ms())) {
                    prune_at_ms = prune_deleted(context, index)?;
                    context.archive.retention().flush()?;
                }
                if context.settings.is_all {
                    let is_empty = context.archive.contents()?.files.is_empty();
                    return Ok(Some(if is_empty {
                        BackupExit::Removed
                    } else {
                        BackupExit::Deleted(prune_at_ms)
                    }));
                }
            }
            _ => {}
        }
        if is_last_look {
            context.print_event(index, "stopped", &stopped(index, true));
            return Ok(Some(BackupExit::Stopped));
        }
        context.archive.check_writer()?;
        let next_look_at = Instant::now() + LOOK_PERIOD;
        while Instant::now() < next_look_at && !signals::is_stopping() {
            std::thread::sleep(PAUSE);
        }
    }
}

fn describe(context: &Context, contents: &BackupContents) -> String {
    if contents.files.is_empty() {
        return "The cluster does not have the database, and its backup has no states".into();
    }
    let Some(deletion) = contents.deletion() else {
        return "The cluster does not have the database. Nothing proves that it was deleted, so its backup \
                ends and keeps its last states"
            .into();
    };
    if context.settings.keep == super::KEEP_ALL {
        return "The database is deleted, and its backup ends".into();
    }
    let end = utc(deletion.time_ms.saturating_add(context.settings.keep_ms()));
    format!("The database is deleted, and its backup ends. It is kept until {end} UTC")
}

/// Removes the expired files of a deleted database. Once the deletion itself has expired, removes all states.
/// Returns the time at which to prune again, in milliseconds since 1970.
fn prune_deleted(context: &Context, stored_index: u64) -> Result<Option<u64>> {
    let archive = &context.archive;
    let own_since_ms = context.settings.kept_since_ms();
    let since_ms = pruning::kept_since_ms(context, stored_index)?;
    let contents = archive.contents()?;
    let removed = match contents.deletion() {
        Some(deletion) if contents.has_expired(deletion, since_ms) => archive.remove_states(&contents),
        _ => {
            let renewed = maintenance::renew_deleted(context, &contents, stored_index);
            archive.prune_checked(since_ms).and_then(|count| renewed.map(|()| count))
        }
    };
    let retry_ms = milliseconds(SystemTime::now()) + PRUNE_RETRY_MS;
    let next_ms = match removed {
        Ok(_) => contents.next_outdating_ms(since_ms).map(|time_ms| match time_ms <= own_since_ms {
            // Only the leader's clock, or a pause of the backup, has kept these files.
            true => retry_ms,
            false => time_ms.saturating_add(context.settings.keep_ms()),
        }),
        Err(_) => Some(retry_ms),
    };
    pruning::print_result(context, stored_index, removed);
    let wait_max_ms = PRUNE_WAIT_MAX_MS.min(run_period_ms(context.settings.keep_ms()));
    Ok(next_ms.map(|time_ms| time_ms.min(now_ms() + wait_max_ms)))
}

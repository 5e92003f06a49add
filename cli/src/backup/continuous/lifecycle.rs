//! Backup of one database from the opening of its place to the release: it is followed while it exists, and
//! pruned while it is deleted. After a full disk it begins again from what is stored.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Result, anyhow};

use super::context::Context;
use super::follower::{COPY_RETRY, End, Follower, Turn, stopped};
use super::mailboxes::Idle;
use super::stream::{Fault, exists, silence};
use super::{copier, pruning};
use crate::backup::archive::{Contents, Point};
use crate::backup::signals;
use crate::backup::time::{milliseconds, utc};
use crate::error::{render, reworded};

/// Time between two looks for a deleted database.
const LOOK_PERIOD: Duration = Duration::from_secs(2);
/// Pause between two looks for a signal.
const PAUSE: Duration = Duration::from_millis(100);
/// Time after which files are removed again if the storage has refused that.
const PRUNE_RETRY_MS: u64 = 3_600_000;

/// Reason why a backup has ended without an error. A backup of a single database ends only by a signal.
pub enum Ended {
    Stopped,
    /// The turn is over.
    Resting(Box<Backup>),
    /// The database is deleted. Further files can be removed at this time, in milliseconds since 1970.
    Deleted(Option<u64>),
    /// The database is deleted, and its folder is removed, because no state is kept any more.
    Removed,
}

/// Open backup of one database.
pub struct Backup {
    context: Context,
    /// State between two turns.
    pub follower: Option<Follower>,
    /// Time at which the disk was last found full.
    full_at: Option<Instant>,
}

impl Backup {
    pub fn new(context: Context) -> Box<Backup> {
        Box::new(Backup { context, follower: None, full_at: None })
    }

    /// Backs the database up: for a turn if it is one of all, and otherwise until a signal.
    pub fn run(mut self: Box<Self>, turn: Option<Turn>) -> Result<Ended> {
        let archive = Arc::clone(&self.context.archive);
        if self.follower.is_some() {
            archive.resume()?;
        }
        let Some(mut ended) = self.back_up(turn).map_err(|fault| self.explain(fault)).transpose() else {
            archive.rest();
            return Ok(Ended::Resting(self));
        };
        // The next turn must not meet the copy of this one.
        if turn.is_some() && !self.context.is_ending() {
            copier::await_running(&self.context);
        }
        if let Ok(Ended::Removed) = ended {
            let Err(problem) = archive.remove_place() else { return ended };
            pruning::tell(&self.context, 0, Err(problem));
            ended = Ok(Ended::Deleted(Some(milliseconds(SystemTime::now()) + PRUNE_RETRY_MS)));
        }
        archive.release();
        ended
    }

    /// Ends a backup that rests, and leaves its folder as a backup of one database would.
    pub fn close(mut self: Box<Self>, idle: Option<Idle>, is_complete: bool) -> Result<()> {
        self.context.archive.resume()?;
        let closed = self.follower.iter_mut().try_for_each(|follower| follower.close(idle, is_complete));
        let closed = closed.map_err(|fault| self.explain(fault));
        self.context.archive.release();
        self.context.archive.rest();
        closed
    }

    /// Returns the text of a fault, and records another history.
    fn explain(&self, fault: Fault) -> anyhow::Error {
        let sign = match fault {
            Fault::Failed(problem) => return problem,
            Fault::OtherHistory(sign) => sign,
        };
        let archive = &self.context.archive;
        let text = format!(
            "the cluster has another history than {}: {sign}. It is another cluster, or was recovered from \
             an older state. Check the addresses; or use a new directory, and keep this one as long as you \
             need it",
            archive.location()
        );
        // Later its log may not reach back here any more, which would look like a mere gap.
        match archive.set_diverged(Some(&text)) {
            Ok(()) => anyhow!(text),
            Err(error) => reworded(error, |problem| format!("{text} ({problem})")),
        }
    }

    /// Returns `None` at the end of a turn.
    fn back_up(&mut self, turn: Option<Turn>) -> Result<Option<Ended>, Fault> {
        let mut is_deleted = false;
        if self.follower.is_none() {
            let contents = self.context.archive.contents()?;
            // If the changes lead up to a deletion, the log may tell of a database that has come and gone.
            // The feed has seen that log, which the leader would read again for each deleted database.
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
                Ok(End::Turn) => return Ok(None),
                Ok(End::Signal) => return Ok(Some(Ended::Stopped)),
                Ok(End::Deletion) => true,
                Err(Fault::Failed(problem)) if pruning::note_if_disk_is_full(&problem) => {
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

    fn follow(&mut self, turn: Option<Turn>) -> Result<End, Fault> {
        let mut follower = match self.follower.take() {
            Some(follower) => follower,
            // A copy may have filled the disk, so the changes get the space first.
            None => Follower::open(self.context.clone(), self.is_short_of_space())?,
        };
        let Some(turn) = turn else { return follower.run() };
        let end = follower.take_turn(turn)?;
        self.follower = matches!(end, End::Turn).then_some(follower);
        Ok(end)
    }
}

/// Prunes after a full disk. Fails if that frees nothing and the last attempt has not helped either.
fn make_room(context: &Context, problem: anyhow::Error, is_repeated: bool) -> Result<()> {
    copier::await_running(context);
    let index = context.archive.contents()?.newest().map_or(0, Point::index);
    if pruning::prune(context, index, true) == 0 && is_repeated {
        let advice =
            "The kept states need all files of the backup: make room, or start it with a shorter --keep";
        return Err(reworded(problem, |problem| format!("{problem}. {advice}")));
    }
    let problem = render(&problem);
    context.tell(index, "disk_full", &format!("The backup continues with what is stored, after {problem}"));
    // The backups of other databases prune meanwhile.
    std::thread::sleep(LOOK_PERIOD);
    Ok(())
}

/// Prunes the backup of a deleted database as its states become too old. Returns `None` when the database
/// exists again. A backup of all databases does not wait here: it looks for all of them at once.
fn await_creation(context: &Context) -> Result<Option<Ended>, Fault> {
    let contents = context.archive.contents()?;
    let index = contents.newest().map_or(0, Point::index);
    if let Some(cluster) = context.archive.cluster()?
        && !contents.files.is_empty()
        && let Err(error) = context.client.keep_to(cluster)
    {
        silence(&error)?;
    }
    let mut prune_at_ms = Some(0);
    let mut is_told = false;
    loop {
        let is_last_look = context.is_ending();
        match exists(context)? {
            Some(true) => return Ok(None),
            Some(false) if !signals::is_stopping() => {
                if !std::mem::replace(&mut is_told, true) {
                    context.tell(index, "deleted", &describe(context, &contents));
                    if contents.deletion().is_none() && !contents.files.is_empty() {
                        let text = "The database is missing. Check that this is the right cluster";
                        context.tell(index, "failed", text);
                    }
                }
                if prune_at_ms.is_some_and(|due_ms| due_ms <= milliseconds(SystemTime::now())) {
                    prune_at_ms = prune_deleted(context, index)?;
                }
                if context.settings.is_all {
                    let is_empty = context.archive.contents()?.files.is_empty();
                    return Ok(Some(if is_empty { Ended::Removed } else { Ended::Deleted(prune_at_ms) }));
                }
            }
            _ => {}
        }
        if is_last_look {
            context.tell(index, "stopped", &stopped(index, true));
            return Ok(Some(Ended::Stopped));
        }
        context.archive.check_writer()?;
        let next_look_at = Instant::now() + LOOK_PERIOD;
        while Instant::now() < next_look_at && !signals::is_stopping() {
            std::thread::sleep(PAUSE);
        }
    }
}

fn describe(context: &Context, contents: &Contents) -> String {
    if contents.files.is_empty() {
        return "The cluster does not have the database, and its backup has no states".into();
    }
    let Some(deletion) = contents.deletion() else {
        return "The cluster does not have the database. Nothing proves that it was deleted, so its backup \
                ends and keeps its last states"
            .into();
    };
    let end = utc(deletion.time_ms.saturating_add(context.settings.keep_ms()));
    format!("The database is deleted, and its backup ends. It is kept until {end} UTC")
}

/// Removes what is too old, in the end everything. Returns the time at which more can be removed.
fn prune_deleted(context: &Context, stored_index: u64) -> Result<Option<u64>> {
    let archive = &context.archive;
    let since_ms = context.settings.kept_since_ms();
    let contents = archive.contents()?;
    let removed = match contents.deletion() {
        Some(deletion) if deletion.time_ms <= since_ms => archive.remove_states(&contents),
        _ => archive.prune_checked(since_ms),
    };
    let next_ms = match removed {
        Ok(_) => contents.next_outdating_ms(since_ms).map(|ms| ms.saturating_add(context.settings.keep_ms())),
        Err(_) => Some(milliseconds(SystemTime::now()) + PRUNE_RETRY_MS),
    };
    pruning::tell(context, stored_index, removed);
    Ok(next_ms)
}

//! One database in a backup of all: its state between two turns, and when it needs the next one.

use std::time::{Duration, Instant, SystemTime};

use super::context::Settings;
use super::lifecycle::Backup;
use super::mailboxes::Idle;
use super::pruning;
use super::stream::PIECE_ENTRIES;
use crate::backup::archive::{Folder, Point, Progress};
use crate::backup::time::milliseconds;

/// Time after which the backup of a database that has failed is begun again.
const RETRY: Duration = Duration::from_secs(60);

/// State of the backup of one database.
pub enum State {
    /// The database has no tables, as far as is known. Its backup is pruned at this time, in milliseconds.
    Absent(Option<u64>),
    /// The database has tables, and must be added to the list.
    Unlisted,
    /// Its folder is gone, and it must be removed from the list.
    Removed,
    /// Its folder is not open.
    Closed,
    /// The database is idle, and its folder need not be opened before this time, in milliseconds.
    Dormant(u64),
    Running,
    Resting(Box<Backup>),
    /// Failure with this text, at this time.
    Failed(String, Instant),
}

/// Reason for a turn, the most urgent first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Need {
    /// Changes must be stored.
    Store,
    /// The database may have got a table.
    Probe,
    /// Its backup cannot go on without a copy, or is not open.
    Begin,
    /// A large copy has waited for another one.
    LargeCopy,
    /// A copy, pruning or the check at the start is due.
    Upkeep,
    /// The command ends.
    Close,
}

/// Circumstances under which turns are planned.
pub struct Outlook {
    pub now: SystemTime,
    /// Index up to which the feed has read.
    pub index: u64,
    /// Time for which changes wait.
    pub delay: Duration,
}

/// Backup of one database.
pub struct Task {
    pub state: State,
    /// Time without changes after its last file.
    pub idle: Option<Idle>,
    /// Index after which the feed knows no change.
    pub last_change: u64,
    /// Value of `last_change` when the last turn began.
    pub seen: u64,
    /// Time since which it is known not to be idle.
    pub changed_at: Option<Instant>,
    /// Time at which it got its state.
    pub rested_at: Instant,
    /// Whether its changes must not wait.
    pub is_urgent: bool,
    /// Whether it has had its last turn before the end of the command.
    pub is_finished: bool,
    /// Point up to which it had no tables, until its first folder has recorded that.
    pub absent_until: Option<Point>,
}

impl State {
    /// Returns [`State::Dormant`] if the names in the folder of an idle database show that nothing is due.
    /// The leader has the digest of `progress`, so no file need be read.
    pub fn dormant(folder: &Folder, progress: Progress, settings: Settings) -> Option<State> {
        let (contents, copy) = folder.glance(progress)?;
        let now_ms = milliseconds(SystemTime::now());
        let since_ms = settings.kept_since_ms();
        let copy_every_ms = settings.copy_every.as_millis().try_into().unwrap_or(u64::MAX);
        let due_ms = copy.time_ms.min(now_ms).saturating_add(copy_every_ms);
        let outdated = contents.oldest_needed(since_ms).map(|oldest| contents.outdated(oldest, since_ms));
        (now_ms < due_ms && outdated.is_none_or(|names| names.is_empty())).then_some(State::Dormant(due_ms))
    }
}

impl Need {
    /// Whether such a turn may take long, and can wait.
    pub fn is_slow(self) -> bool {
        matches!(self, Need::Begin | Need::LargeCopy | Need::Upkeep)
    }
}

impl Task {
    pub fn new(state: State, idle: Option<Idle>) -> Task {
        Task {
            state,
            idle,
            last_change: 0,
            seen: 0,
            changed_at: None,
            rested_at: Instant::now(),
            is_urgent: false,
            is_finished: false,
            absent_until: None,
        }
    }

    /// Returns the reason for a turn now.
    pub fn need(&self, outlook: &Outlook) -> Option<Need> {
        match &self.state {
            State::Unlisted | State::Removed | State::Running => None,
            State::Absent(_) if self.last_change != self.seen => Some(Need::Probe),
            State::Absent(prune_at_ms) => {
                ((*prune_at_ms)? <= milliseconds(outlook.now)).then_some(Need::Upkeep)
            }
            State::Failed(_, failed_at) => (failed_at.elapsed() >= RETRY).then_some(Need::Upkeep),
            State::Closed if self.idle.is_none() => Some(Need::Begin),
            State::Closed => Some(if self.changed_at.is_some() { Need::Store } else { Need::Upkeep }),
            State::Dormant(_) if self.changed_at.is_some() => Some(Need::Store),
            State::Dormant(due_ms) => {
                (*due_ms <= milliseconds(outlook.now) || pruning::has_met_full_disk()).then_some(Need::Upkeep)
            }
            State::Resting(_) if self.must_store(outlook) => Some(Need::Store),
            State::Resting(_) => self.slow_need(outlook),
        }
    }

    /// Returns the reason for a slow turn of a backup that rests.
    pub fn slow_need(&self, outlook: &Outlook) -> Option<Need> {
        let State::Resting(backup) = &self.state else { return None };
        let follower = backup.follower.as_ref()?;
        match follower.is_copy_due(outlook.now) {
            true if follower.is_postponed => Some(Need::LargeCopy),
            true if self.idle.is_none() => Some(Need::Begin),
            true => Some(Need::Upkeep),
            false => follower.pruner.has_missed_full_disk().then_some(Need::Upkeep),
        }
    }

    fn must_store(&self, outlook: &Outlook) -> bool {
        let Some((changed_at, idle)) = self.changed_at.zip(self.idle) else { return false };
        let is_long = outlook.index >= idle.progress.piece.end.index() + PIECE_ENTRIES;
        self.is_urgent || is_long || changed_at.elapsed() >= outlook.delay
    }
}

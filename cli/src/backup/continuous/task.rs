//! Decides when a database needs attention, in a continuous backup of all databases.
//!
//! Such a backup cannot afford a thread for each of thousands of databases. So one thread receives the
//! transactions of all databases, and buffers them in memory. A scheduler (the module `scheduler`) gives a
//! database a thread only while there is work, such as writing those transactions to a file. Each such period
//! is called a *turn*. Between turns, a [`BackupTask`] remembers the state of the database's backup
//! ([`BackupTaskState`]).
//!
//! About once a second, the scheduler calls [`BackupTask::need`] for every database. The result is the reason
//! for a turn ([`TurnReason`]), if there is one. For example, a database needs a turn in these cases:
//!
//! * Its transactions have been buffered for the longest time allowed.
//! * Its next periodic full copy is due.
//! * Its backup failed a minute ago, and should be retried.

use std::time::{Duration, Instant, SystemTime};

use super::clock;
use super::context::BackupSettings;
use super::lifecycle::{Backup, PRUNE_WAIT_MAX_MS};
use super::mailboxes::VerifiedIdle;
use super::pruning;
use super::stream::CHANGE_FILE_ENTRIES;
use crate::backup::archive::{DatabaseSubdirectory, IdleProgress, MergeTimes, Point};
use crate::backup::time::{milliseconds, now_ms};

/// Time after which the failed backup of a database is retried.
const RETRY: Duration = Duration::from_secs(60);
/// Number of change files to merge or remove for which the backup of an idle database is opened. Fewer files
/// wait until its base backup is due.
const MERGEABLE_FILES_MIN: usize = 16;

/// The state of one database's backup, as the scheduler sees it.
pub enum BackupTaskState {
    /// The database is deleted or has no tables, as far as is known. The value is the time at which its old
    /// files must next be pruned, in milliseconds since 1970.
    Absent(Option<u64>),
    /// The database has tables, but must be added to the stored list of databases before its backup can
    /// start.
    Unlisted,
    /// The database's subdirectory has been removed, and its name must be removed from the stored list.
    Removed,
    /// The database is in the list, but its backup is not open.
    Closed,
    /// The database is idle, and its backup is not open. Unless the database changes, the backup need not be
    /// opened before this time, in milliseconds since 1970.
    Dormant(u64),
    /// A turn is in progress, and its thread owns the backup.
    Running,
    /// The backup is open, and is waiting for its next turn.
    Resting(Box<Backup>),
    /// The backup failed with this error, at this time.
    Failed(String, Instant),
}

/// The reason for a turn. The variants are ordered by priority, with the most urgent first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TurnReason {
    /// Received transactions must be stored.
    Store,
    /// A database without tables has changed, and may now have a table.
    Probe,
    /// The backup must be opened, or cannot continue without a base backup.
    Begin,
    /// A large base backup was postponed because another was running, and should be tried again.
    LargeCopy,
    /// Routine work is due: a periodic base backup, merging, pruning, a retry after a failure, or the first
    /// check after the command started.
    Upkeep,
    /// The cluster does not respond, and the stored files are due to be merged and renewed without it.
    Offline,
    /// The command is ending, and the backup must be closed.
    Close,
}

/// The inputs that all databases share when the scheduler plans their turns.
pub struct PlanningInputs {
    pub now: SystemTime,
    /// The log index up to which the feed has read.
    pub index: u64,
    /// How long received transactions may wait before a turn stores them.
    pub delay: Duration,
    /// The interval between two base backups, in milliseconds.
    pub copy_every_ms: u64,
}

/// The scheduler's record of one database.
pub struct BackupTask {
    pub state: BackupTaskState,
    /// How far the database is known to be unchanged after its last file. `None` if the backup has no state
    /// to continue from.
    pub idle: Option<VerifiedIdle>,
    /// An index after which the feed has seen no transaction of the database.
    pub last_change: u64,
    /// The value of `last_change` when the last turn started.
    pub seen: u64,
    /// When the scheduler first noticed that the database is not idle. `None` while it is idle.
    pub changed_at: Option<Instant>,
    /// When `state` was last set, other than to [`BackupTaskState::Running`].
    pub rested_at: Instant,
    /// Whether the database's transactions must be stored without the usual delay.
    pub is_urgent: bool,
    /// Whether the command is ending and the database has had its last turn.
    pub is_finished: bool,
    /// For a new database, a point up to which it had no tables. The turn that creates its subdirectory takes
    /// this value, and records it there.
    pub absent_until: Option<Point>,
    pub health: BackupHealth,
    /// While the cluster does not respond, the time of the next [`TurnReason::Offline`] in milliseconds since
    /// 1970. `None` if the command is ending and the database has had that turn.
    pub offline_due_ms: Option<u64>,
}

/// The result of the last look at the files that the newest state of a database needs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum BackupHealth {
    /// This run has not looked yet, or the last turn has failed.
    Unknown,
    /// Nothing was found wrong. Only such a backup has its age reported to the cluster.
    Sound,
    Damaged,
}

impl BackupTaskState {
    /// Returns [`BackupTaskState::Dormant`] if the file names in the subdirectory of an idle database show
    /// that no base backup, merge or pruning is due. The caller has checked that the digest in `progress`
    /// equals the leader's digest, so no file needs to be read.
    pub fn dormant(
        folder: &DatabaseSubdirectory,
        progress: IdleProgress,
        settings: BackupSettings,
    ) -> Option<BackupTaskState> {
        let (contents, checked_ms) = folder.check_listing(progress)?;
        let now_ms = milliseconds(SystemTime::now());
        let since_ms = settings.kept_since_ms();
        let copy_due_ms = checked_ms.min(now_ms).saturating_add(settings.copy_every_ms());
        let merge_due_ms = contents.merge_due_ms(MergeTimes::new(settings.copy_every), MERGEABLE_FILES_MIN);
        let due_ms = copy_due_ms.min(merge_due_ms.unwrap_or(u64::MAX));
        let outdated = contents.oldest_needed(since_ms).map(|oldest| contents.outdated(oldest, since_ms));
        (now_ms < due_ms && outdated.is_none_or(|names| names.is_empty()))
            .then_some(BackupTaskState::Dormant(due_ms))
    }
}

impl TurnReason {
    /// Returns whether a turn for this reason may take long. Such turns are less urgent, and get only some of
    /// the threads.
    pub fn is_slow(self) -> bool {
        matches!(self, TurnReason::Begin | TurnReason::LargeCopy | TurnReason::Upkeep | TurnReason::Offline)
    }
}

impl BackupTask {
    pub fn new(state: BackupTaskState, idle: Option<VerifiedIdle>) -> BackupTask {
        BackupTask {
            state,
            idle,
            last_change: 0,
            seen: 0,
            changed_at: None,
            rested_at: Instant::now(),
            is_urgent: false,
            is_finished: false,
            absent_until: None,
            health: BackupHealth::Unknown,
            offline_due_ms: Some(0),
        }
    }

    /// Returns the reason why the database needs a turn now, if it does.
    pub fn need(&self, outlook: &PlanningInputs) -> Option<TurnReason> {
        match &self.state {
            BackupTaskState::Unlisted | BackupTaskState::Removed | BackupTaskState::Running => None,
            BackupTaskState::Absent(_) if self.last_change != self.seen => Some(TurnReason::Probe),
            BackupTaskState::Absent(prune_at_ms) => {
                clock::is_due((*prune_at_ms)?, PRUNE_WAIT_MAX_MS, milliseconds(outlook.now))
                    .then_some(TurnReason::Upkeep)
            }
            BackupTaskState::Failed(_, failed_at) => {
                (failed_at.elapsed() >= RETRY).then_some(TurnReason::Upkeep)
            }
            BackupTaskState::Closed if self.idle.is_none() => Some(TurnReason::Begin),
            BackupTaskState::Closed => {
                Some(if self.changed_at.is_some() { TurnReason::Store } else { TurnReason::Upkeep })
            }
            BackupTaskState::Dormant(_) if self.changed_at.is_some() => Some(TurnReason::Store),
            BackupTaskState::Dormant(due_ms) => {
                let is_due = clock::is_due(*due_ms, outlook.copy_every_ms, milliseconds(outlook.now));
                (is_due || pruning::has_met_full_disk()).then_some(TurnReason::Upkeep)
            }
            BackupTaskState::Resting(_) if self.must_store(outlook) => Some(TurnReason::Store),
            BackupTaskState::Resting(_) => self.slow_need(outlook),
        }
    }

    /// Returns whether the database needs a [`TurnReason::Offline`], given that the cluster does not respond.
    pub fn needs_offline_turn(&self, settings: &BackupSettings) -> bool {
        let has_files = matches!(
            self.state,
            BackupTaskState::Closed
                | BackupTaskState::Dormant(_)
                | BackupTaskState::Resting(_)
                | BackupTaskState::Failed(..)
        );
        has_files
            && self
                .offline_due_ms
                .is_some_and(|due_ms| clock::is_due(due_ms, settings.copy_every_ms(), now_ms()))
    }

    /// Returns the reason why an open backup needs a slow turn, regardless of whether it also has
    /// transactions to store.
    pub fn slow_need(&self, outlook: &PlanningInputs) -> Option<TurnReason> {
        let BackupTaskState::Resting(backup) = &self.state else { return None };
        let follower = backup.follower.as_ref()?;
        match follower.is_copy_due(outlook.now) {
            true if follower.is_postponed => Some(TurnReason::LargeCopy),
            true if self.idle.is_none() => Some(TurnReason::Begin),
            true => Some(TurnReason::Upkeep),
            false if follower.is_maintenance_due(outlook.now) => Some(TurnReason::Upkeep),
            false => follower.pruner.has_missed_full_disk().then_some(TurnReason::Upkeep),
        }
    }

    fn must_store(&self, outlook: &PlanningInputs) -> bool {
        let Some((changed_at, idle)) = self.changed_at.zip(self.idle) else { return false };
        let is_long = outlook.index >= idle.progress.change_file.end.index() + CHANGE_FILE_ENTRIES;
        self.is_urgent || is_long || changed_at.elapsed() >= outlook.delay
    }
}

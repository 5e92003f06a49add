//! Interprets the times in a continuous backup, some of which may come from a wrong clock.
//!
//! Log indexes always grow, but times need not: a machine may boot with its clock hours ahead, or a year
//! behind. A restore that trusted every time would return the wrong rows, and pruning would remove recent
//! states. The files are immutable, so a wrong time stays in the backup, and its readers must cope with it.
//!
//! A backup has the times of two clocks. The time of a transaction comes from the leader. The time in the
//! name of a file is normally one that the machine of the backup has seen or accepted. With correct clocks,
//! all these times grow with the index, and none is in the future. This module draws three conclusions where
//! that is not so:
//!
//! * A time in the future says nothing, and an earlier time takes its place.
//! * A point is no older than the points before it. So a base backup that was dated a year back does not make
//!   the states before it look expired.
//! * A restore by time ends between two transactions. If other times contradict the time of either
//!   transaction, the restore fails.
//!
//! For example, transaction 20 is committed at 10:00 while the leader's clock shows 18:00, and a later file
//! ends at index 30 and 10:05. A restore of 10:03 stops before transaction 20. It fails, because index 20
//! cannot have been committed after index 30.

use super::contents::{BackupContents, Point, RestoreTarget};
use crate::backup::time::is_clearly_after;

/// A log index, and the time that the backup has recorded for it in milliseconds since 1970.
#[derive(Debug, Clone, Copy, Default)]
pub struct DatedIndex {
    pub index: u64,
    pub time_ms: u64,
}

impl DatedIndex {
    /// Returns whichever of `self` and `other` has the later time, and `other` if the times are equal.
    pub fn or_later(self, other: DatedIndex) -> DatedIndex {
        std::cmp::max_by_key(self, other, |dated| dated.time_ms)
    }
}

impl BackupContents {
    /// Returns whether `time_ms` was in the future when the files were listed.
    pub(super) fn is_future(&self, time_ms: u64) -> bool {
        is_clearly_after(time_ms, self.listed_ms)
    }

    /// Returns the later of two times, unless only that one is in the future.
    pub(super) fn later_ms(&self, time_ms: u64, other_ms: u64) -> u64 {
        std::cmp::max_by_key(time_ms, other_ms, |time_ms| (!self.is_future(*time_ms), *time_ms))
    }

    /// Returns the latest time of the points that `is_counted` accepts, or 0. Ignores times in the future.
    fn latest_ms(&self, is_counted: impl Fn(&Point) -> bool) -> u64 {
        let times = self.points().filter(is_counted).map(|point| point.time_ms);
        times.filter(|time_ms| !self.is_future(*time_ms)).max().unwrap_or(0)
    }

    /// Returns the time from which the age of `point` counts: its own time, or that of an earlier point if
    /// that time is later.
    pub fn age_origin_ms(&self, point: Point) -> u64 {
        point.time_ms.max(self.latest_ms(|earlier| earlier.order() < point.order()))
    }

    /// Returns whether no state up to `point` is more recent than `since_ms`.
    pub fn has_expired(&self, point: Point, since_ms: u64) -> bool {
        point.time_ms <= since_ms && self.age_origin_ms(point) <= since_ms
    }

    /// Returns the first point from `start` on whose time is in the future, or is clearly before that of an
    /// earlier point.
    pub fn contradiction_from(&self, start: u64) -> Option<Point> {
        let mut points = Vec::from_iter(self.points().filter(|point| point.index() >= start));
        points.sort_by_key(Point::order);
        let mut latest_ms = self.latest_ms(|earlier| earlier.index() < start);
        points.into_iter().find(|point| {
            latest_ms = latest_ms.max(point.time_ms);
            self.is_future(point.time_ms) || is_clearly_after(latest_ms, point.time_ms)
        })
    }

    /// Returns the newest base backup at or before `target`. Passes over a base backup that claims to be that
    /// old although an earlier base backup is not.
    pub fn base_backup_for(&self, target: RestoreTarget) -> Option<Point> {
        let is_early = |copy: &Point| target.includes(copy.index(), copy.time_ms);
        let is_backdated = |copy: &Point| {
            let mut earlier = self.base_backups.iter().filter(|earlier| earlier.index() < copy.index());
            earlier.any(|earlier| {
                !is_early(earlier)
                    && !self.is_future(earlier.time_ms)
                    && is_clearly_after(earlier.time_ms, copy.time_ms)
            })
        };
        let mut early = self.base_backups.iter().rev().copied().filter(is_early);
        early.clone().find(|copy| !is_backdated(copy)).or_else(|| early.next())
    }

    /// Returns whether the time of `next` is contradicted, so that a state which ends with `last` may lack
    /// commits. `next` is the first transaction that the state leaves out, or the end of the last file read.
    pub(super) fn may_be_postdated(&self, last: DatedIndex, next: DatedIndex) -> bool {
        // A point that is even older than `last` is itself the one with the wrong time.
        let contradicts = |later: Point| {
            later.index() >= next.index
                && is_clearly_after(next.time_ms, later.time_ms)
                && !is_clearly_after(last.time_ms, later.time_ms)
        };
        self.is_future(next.time_ms) || self.points().any(contradicts)
    }

    /// Returns whether the time of `last` is contradicted, so that a state which ends with `last` may have
    /// commits from after `wanted_ms`. `applied_ms` is the latest time of any transaction in the state.
    pub(super) fn may_be_backdated(&self, last: DatedIndex, applied_ms: u64, wanted_ms: u64) -> bool {
        let earlier_ms = self.latest_ms(|earlier| earlier.index() < last.index).max(applied_ms);
        // The file that contains `last` proves nothing, because its time may stem from before `last`.
        let ranges = self.change_files.iter().copied().chain(self.progress.map(|idle| idle.change_file));
        let ends = ranges.filter(|range| range.after >= last.index).map(|range| range.end);
        let copies = self.base_backups.iter().copied().filter(|copy| copy.index() >= last.index);
        let is_confirmed = ends
            .chain(copies)
            .any(|later| is_clearly_after(later.time_ms, earlier_ms) && later.time_ms <= wanted_ms);
        is_clearly_after(earlier_ms, last.time_ms) && !is_confirmed
    }
}

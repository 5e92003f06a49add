//! Buffers received transactions for each database, in a continuous backup of all databases.
//!
//! One thread, the *feed*, receives the transactions of all databases from the leader, in the order of the
//! Raft log. Each database has a *backup task*, which writes the database's transactions to files. Thousands
//! of these tasks share a few threads, so each runs only from time to time. The feed therefore puts each
//! transaction into a queue for its database, a *mailbox*. The task later takes the transaction out by
//! calling [`Mailboxes::next`].
//!
//! A task must never skip a transaction, but a mailbox lacks old transactions: those from before the feed
//! started, and those that were already taken out. So each mailbox records a log index, its *low watermark*.
//! The mailbox has every transaction of its database between the low watermark and the feed's current
//! position. An empty mailbox therefore proves that the database has not changed in that range. If a task
//! needs transactions from before the low watermark, `next` tells the task to fetch them from the leader over
//! a connection of its own.
//!
//! A mailbox normally holds a transaction together with the pages that it wrote. But it may hold only a
//! *placeholder* without pages, and the task must then fetch that transaction from the leader. A transaction
//! becomes a placeholder if the feed did not receive its pages, as for a very large transaction, or if the
//! pages are dropped because the mailboxes use too much memory.
//!
//! For example, the mailbox of the database `shop` has the low watermark 100, the transaction 120, and a
//! placeholder for 150. The feed is at 200. A task that has stored everything up to 100 gets transaction 120
//! from memory, fetches 150 from the leader, and then learns that `shop` is unchanged up to 200.
//!
//! # Reconnects
//!
//! After a reconnect, the same address might lead to a different cluster, whose pages would corrupt the
//! backup. So the feed numbers its connections, and marks each transaction with the number of the connection
//! on which it arrived. This number is called the *epoch*. On each new connection, the feed first fetches the
//! leader's checksum of each database, and puts it into the database's mailbox. The backup task computes the
//! same checksum from the data that it has, and stores transactions of the new epoch only after the two
//! checksums have matched.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use dqlite::Change;
use parking_lot::Mutex;

use super::history::{DigestRange, LeaderStatus};
use crate::backup::archive::{IdleProgress, Point};
use crate::backup::time::{is_future, milliseconds};

/// Maximum number of pages in all mailboxes together, which is 128 MiB. Above half of this number, all
/// backups store their transactions without the usual delay.
const PAGES_MAX: usize = if cfg!(test) { 8 } else { 32_768 };

/// The handle through which the feed, the scheduler and the backups share the mailboxes.
pub type Feed = Arc<Mutex<Mailboxes>>;

/// How far a database is known to be unchanged after its last file, and the epoch in which its digest was
/// verified. Epoch 0 means that the digest has not been verified in this run.
#[derive(Clone, Copy)]
pub struct VerifiedIdle {
    pub progress: IdleProgress,
    pub epoch: u64,
}

/// An element of a mailbox: the transaction at `index`. If `change` is `None`, this is a placeholder for all
/// of the database's transactions after the point `after` and up to `index`.
struct Mail {
    /// The database did not change between the previous element and this point.
    after: Point,
    index: u64,
    change: Option<Change>,
    epoch: u64,
}

#[derive(Default)]
struct Mailbox {
    /// The mailbox accounts for all transactions after this index. Earlier transactions may be missing.
    low_watermark: u64,
    mails: VecDeque<Mail>,
    /// The leader's digest of the database at the start of the epoch. `None` if the database did not exist
    /// then.
    period: Option<DigestRange>,
}

/// The next step for the backup of one database. Where a variant has a [`Point`], the database is unchanged
/// from the backup's position up to that point.
pub enum MailboxStep {
    Change(Point, Change),
    Nothing(Point),
    /// The mailbox lacks the next transaction, so the backup must fetch it from the leader.
    Fetch(Point),
    /// The backup must match this digest before it can use the current epoch.
    Prove(DigestRange),
}

/// The mailboxes of all databases, and the status of the feed that fills them.
#[derive(Default)]
pub struct Mailboxes {
    all: BTreeMap<String, Mailbox>,
    /// Total number of pages in the mailboxes.
    pages: usize,
    /// The feed has seen every transaction after this index. This is the low watermark of a database that has
    /// no mailbox yet.
    low_watermark: u64,
    /// The point up to which the feed has read the log.
    pub point: Option<Point>,
    /// Number of the current epoch, or 0 before the first connection.
    pub epoch: u64,
    pub leader: LeaderStatus,
    /// Number of times that the feed has caught up, so that the leader had nothing more to send.
    pub pauses: u64,
    /// While the cluster does not respond, the reason.
    pub silence: Option<String>,
    /// Databases with a new transaction that was too large for the feed. Their backups must fetch it soon,
    /// because the leader does not keep such a transaction in its log for long.
    pub urgent: Vec<String>,
    /// Whether the command is about to end.
    pub is_ending: bool,
}

impl Mail {
    fn pages(&self) -> usize {
        self.change.as_ref().map_or(0, |change| change.pages.len())
    }
}

impl Mailbox {
    fn last_change(&self) -> u64 {
        self.mails.back().map_or(self.low_watermark, |mail| mail.index)
    }

    /// Appends `mail`, unless the mailbox already covers its index. Consecutive placeholders are merged.
    /// Returns the number of pages added.
    fn push(&mut self, mail: Mail) -> usize {
        if mail.index <= self.last_change() {
            return 0;
        }
        let pages = mail.pages();
        match self.mails.back_mut() {
            Some(last) if last.change.is_none() && mail.change.is_none() => last.index = mail.index,
            _ => self.mails.push_back(mail),
        }
        pages
    }

    fn pop(&mut self, pages: &mut usize) -> Option<Mail> {
        let mail = self.mails.pop_front()?;
        self.low_watermark = mail.index;
        *pages -= mail.pages();
        if self.mails.is_empty() {
            self.mails.shrink_to_fit();
        }
        Some(mail)
    }
}

impl Mailboxes {
    /// Returns the log index up to which the feed has read.
    pub fn index(&self) -> u64 {
        self.point.map_or(0, Point::index)
    }

    /// Returns each database that has a mailbox, sorted by name, with an index after which the database has
    /// not changed.
    pub fn last_changes(&self) -> impl Iterator<Item = (&str, u64)> {
        self.all.iter().map(|(name, mailbox)| (name.as_str(), mailbox.last_change()))
    }

    /// Returns whether the mailboxes are more than half full, so that the backups should store their
    /// transactions early.
    pub fn is_crowded(&self) -> bool {
        self.pages > PAGES_MAX / 2
    }

    /// Starts a new epoch, in which the feed reads the log after `start`. `periods` has the leader's current
    /// digests, which must have been fetched after the leader reached `start`.
    ///
    /// If `start` is beyond the feed's old position, the databases that may have changed in between get a
    /// placeholder. If `start` is before the old position, all mailboxes are discarded.
    pub fn begin_epoch(
        &mut self,
        leader: LeaderStatus,
        start: Point,
        periods: BTreeMap<String, DigestRange>,
    ) {
        let before = self.point.filter(|point| self.epoch > 0 && point.index() <= start.index());
        let skipped_from = before.filter(|before| before.position != start.position);
        if before.is_none() {
            self.all.clear();
            self.pages = 0;
        }
        if before.is_none() || skipped_from.is_some() {
            self.low_watermark = start.index();
            self.all.retain(|name, mailbox| periods.contains_key(name) || !mailbox.mails.is_empty());
        }
        self.epoch += 1;
        self.leader = leader;
        self.silence = None;
        self.point = Some(start);
        for (name, mailbox) in &mut self.all {
            mailbox.period = periods.get(name).copied();
            let index = mailbox.period.map_or(start.index(), |period| period.first);
            if let Some(after) = skipped_from.filter(|after| after.index() < index) {
                mailbox.push(Mail { after, index, change: None, epoch: self.epoch });
            }
        }
        for (name, period) in periods {
            let low_watermark = period.first.min(self.low_watermark);
            self.all.entry(name).or_insert(Mailbox {
                low_watermark,
                mails: VecDeque::new(),
                period: Some(period),
            });
        }
    }

    /// Adds the next transaction of the log to the mailbox of `database`. `after` is the feed's point before
    /// that transaction. A transaction that came without its pages becomes a placeholder.
    pub fn deliver(&mut self, database: String, after: Point, mut change: Change) {
        // Copy the pages. Each is a slice of the response buffer, and would keep that whole buffer alive.
        for (_, page) in &mut change.pages {
            *page = Bytes::copy_from_slice(page);
        }
        let index = change.position.index;
        let change = Some(change).filter(|change| !change.pages.is_empty());
        if change.is_none() && !self.urgent.contains(&database) {
            self.urgent.push(database.clone());
        }
        let mailbox = self
            .all
            .entry(database)
            .or_insert(Mailbox { low_watermark: self.low_watermark, ..Mailbox::default() });
        self.pages += mailbox.push(Mail { after, index, change, epoch: self.epoch });
        if self.pages > PAGES_MAX {
            self.make_room();
        }
    }

    /// Replaces the content of the fullest mailboxes with placeholders, until a quarter of the memory is
    /// free. So a database whose backup lags does not take memory from the other databases.
    fn make_room(&mut self) {
        let mut all: Vec<&mut Mailbox> = self.all.values_mut().collect();
        all.sort_by_cached_key(|mailbox| Reverse(mailbox.mails.iter().map(Mail::pages).sum::<usize>()));
        for mailbox in all {
            if self.pages <= PAGES_MAX / 4 * 3 {
                return;
            }
            for mail in std::mem::take(&mut mailbox.mails) {
                self.pages -= mail.pages();
                mailbox.push(Mail { change: None, ..mail });
            }
        }
    }

    /// Drops the transactions of `database` up to and including `index`.
    pub fn discard(&mut self, database: &str, index: u64) {
        let Some(mailbox) = self.all.get_mut(database) else { return };
        while mailbox.mails.front().is_some_and(|mail| mail.index <= index) {
            mailbox.pop(&mut self.pages);
        }
    }

    /// Removes the mailbox of a database that needs no backup, and returns true. Keeps the mailbox and
    /// returns false if the database has changed after `index`, or existed at the start of the epoch.
    pub fn forget(&mut self, database: &str, index: u64) -> bool {
        self.discard(database, index);
        let is_known = |mailbox: &Mailbox| mailbox.last_change() > index || mailbox.period.is_some();
        let is_kept = self.all.get(database).is_some_and(is_known);
        if !is_kept {
            self.all.remove(database);
        }
        !is_kept
    }

    /// Returns the next step for the backup of `database`, which has reached `end` and was last verified in
    /// `epoch`. A returned transaction is removed from the mailbox.
    pub fn next(&mut self, database: &str, end: Point, epoch: u64) -> MailboxStep {
        self.discard(database, end.index());
        let mut absent = Mailbox { low_watermark: self.low_watermark, ..Mailbox::default() };
        let mailbox = self.all.get_mut(database).unwrap_or(&mut absent);
        let first = mailbox.mails.front();
        let reached = later(end, first.map(|mail| mail.after).or(self.point).unwrap_or(end));
        if end.index() < mailbox.low_watermark {
            return MailboxStep::Fetch(end);
        }
        if first.is_some_and(|mail| mail.change.is_none()) {
            return MailboxStep::Fetch(reached);
        }
        if epoch != self.epoch && first.is_none_or(|mail| mail.epoch != epoch) {
            let period = mailbox.period.filter(|period| end.index() <= period.last);
            return period.map_or(MailboxStep::Fetch(end), MailboxStep::Prove);
        }
        match mailbox.pop(&mut self.pages).and_then(|mail| mail.change) {
            Some(change) => MailboxStep::Change(reached, change),
            None => MailboxStep::Nothing(reached),
        }
    }

    /// Returns whether `database` did not exist at the start of this epoch, and has had no transaction after
    /// `index`.
    pub fn is_absent_since(&self, database: &str, index: u64) -> bool {
        self.all
            .get(database)
            .is_some_and(|mailbox| mailbox.period.is_none() && mailbox.last_change() <= index)
    }

    /// Returns the point just before the first transaction of `database` after `since`. Returns `since`
    /// itself if the mailbox does not have that information.
    pub fn unchanged_until(&self, database: &str, since: Point) -> Point {
        let mailbox = self.all.get(database).filter(|mailbox| mailbox.low_watermark <= since.index());
        let next = mailbox.and_then(|mailbox| mailbox.mails.iter().find(|mail| mail.index > since.index()));
        let Some(Mail { after, change, .. }) = next else { return since };
        let commit =
            |change: &Change| Point { position: change.position, time_ms: milliseconds(change.time) };
        let is_timed =
            |commit: &Point| self.leader.knows_time(*commit, after.time_ms) && !is_future(commit.time_ms);
        let timed = change.as_ref().map(commit).filter(is_timed);
        let time_ms = timed.map_or(after.time_ms, |commit| commit.time_ms.saturating_sub(1));
        later(since, Point { time_ms, ..*after })
    }

    /// Extends the idle time in `idle` to the feed's position, and returns true. Returns false if the
    /// database has changed, or if its digest differs from the digest of the current epoch.
    pub fn advance(&mut self, database: &str, idle: &mut VerifiedIdle) -> bool {
        let IdleProgress { change_file, digest } = &mut idle.progress;
        let Some((mailbox, point)) = self.all.get(database).zip(self.point) else { return false };
        let is_same =
            |period: DigestRange| period.digest == *digest && change_file.end.index() <= period.last;
        let is_proven = idle.epoch == self.epoch || mailbox.period.is_some_and(is_same);
        if !is_proven || mailbox.last_change() > change_file.end.index() {
            return false;
        }
        if !mailbox.mails.is_empty() {
            self.discard(database, change_file.end.index());
        }
        change_file.end = later(change_file.end, point);
        idle.epoch = self.epoch;
        true
    }
}

/// Returns `next`, unless its index is before that of `point`. The returned time is not before the time of
/// `point`: the clocks of two leaders may differ, but the times in a backup should not go backwards. The
/// exception is a time in the future, which would otherwise stick to all later points.
pub fn later(point: Point, next: Point) -> Point {
    if next.index() < point.index() {
        point
    } else if is_future(point.time_ms) {
        next
    } else {
        Point { time_ms: point.time_ms.max(next.time_ms), ..next }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::archive::ChangeFileRange;

    fn point(index: u64) -> Point {
        Point::new(index, 1, index)
    }

    /// Begins an epoch. The digest of each database is the index of its last change.
    fn begin(feed: &mut Mailboxes, last: u64, databases: &[(&str, u64)]) {
        let period = |&(name, first): &(&str, u64)| (name.into(), DigestRange { first, last, digest: first });
        feed.begin_epoch(LeaderStatus::default(), point(last), databases.iter().map(period).collect());
    }

    fn commit(feed: &mut Mailboxes, database: &str) {
        let end = point(feed.index() + 1);
        let change =
            Change { position: end.position, time: std::time::UNIX_EPOCH, pages: vec![(2, "".into())] };
        feed.deliver(database.into(), point(feed.index()), change);
        feed.point = Some(end);
    }

    fn next(feed: &mut Mailboxes, database: &str, end: u64, epoch: u64) -> (&'static str, u64) {
        match feed.next(database, point(end), epoch) {
            MailboxStep::Change(_, change) => ("change", change.position.index),
            MailboxStep::Nothing(point) => ("nothing", point.index()),
            MailboxStep::Fetch(point) => ("fetch", point.index()),
            MailboxStep::Prove(period) => ("prove", period.digest),
        }
    }

    #[test]
    fn what_a_mailbox_has_missed_dropped_or_handed_out_is_fetched() {
        let feed = &mut Mailboxes::default();
        begin(feed, 10, &[("calm", 5), ("busy", 6)]);
        assert_eq!(next(feed, "calm", 4, 0), ("fetch", 4));
        assert_eq!(next(feed, "calm", 5, 0), ("prove", 5));
        commit(feed, "calm");
        for _ in 0..100 {
            commit(feed, "busy");
        }
        assert!(feed.pages <= PAGES_MAX);
        assert_eq!(next(feed, "busy", 6, 1), ("fetch", 11));
        assert_eq!(next(feed, "calm", 5, 1), ("change", 11));
        assert_eq!(next(feed, "calm", 5, 1), ("fetch", 5));
        assert_eq!(next(feed, "calm", 11, 1), ("nothing", 111));
        assert_eq!(next(feed, "busy", 111, 1), ("nothing", 111));
        assert_eq!(feed.pages, 0);
    }

    #[test]
    fn only_a_database_with_the_same_digest_and_no_change_stays_idle_in_the_next_epoch() {
        let feed = &mut Mailboxes::default();
        let names = ["idle", "changed", "diverged", "deleted"];
        begin(feed, 10, &names.map(|name| (name, 5)));
        begin(feed, 20, &[("idle", 5), ("changed", 15), ("diverged", 6)]);
        let ends = names.map(|name| {
            let progress =
                IdleProgress { change_file: ChangeFileRange { after: 5, end: point(10) }, digest: 5 };
            let mut idle = VerifiedIdle { progress, epoch: 1 };
            (feed.advance(name, &mut idle), idle.progress.change_file.end.index())
        });
        assert_eq!(ends, [(true, 20), (false, 10), (false, 10), (false, 10)]);
        let steps = names.map(|name| next(feed, name, 10, 1));
        assert_eq!(steps, [("prove", 5), ("fetch", 10), ("prove", 6), ("fetch", 10)]);
    }

    #[test]
    fn a_database_is_absent_since_its_deletion_unless_it_may_have_come_back() {
        let feed = &mut Mailboxes::default();
        let names = ["gone", "back", "present"];
        begin(feed, 10, &names.map(|name| (name, 5)));
        for name in &names {
            commit(feed, name);
        }
        begin(feed, 13, &[("present", 13)]);
        commit(feed, "back");
        assert_eq!(names.map(|name| feed.is_absent_since(name, 13)), [true, false, false]);
        assert!(!feed.is_absent_since("gone", 10), "the deletion is not received");
        begin(feed, 20, &[]);
        assert!(!feed.is_absent_since("gone", 13), "the feed has missed entries");
    }
}

//! Changes of all databases, from their arrival until the backup of each has its turn.
//!
//! The mailbox of a database knows every change after its low watermark, up to the position of the feed.
//! Where it lacks the pages, it says from where to fetch them: for a large transaction, after memory was
//! short, and with a leader that cannot send all changes at once.
//!
//! Each connection of the feed may lead to another history, and so has a new *epoch*. A database moves on to
//! it only if it has the digest that this leader has told.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use dqlite::Change;
use parking_lot::Mutex;

use super::history::{Leader, Period};
use crate::backup::archive::{Point, Progress};
use crate::backup::time::milliseconds;

/// Number of pages that all mailboxes keep, which is 128 MiB. From half of it, all are stored at once.
const PAGES_MAX: usize = if cfg!(test) { 8 } else { 32_768 };

/// Mailboxes, as the threads share them.
pub type Feed = Arc<Mutex<Mailboxes>>;

/// Progress of a database without changes, and the epoch in which it is proven; 0 is none.
#[derive(Clone, Copy)]
pub struct Idle {
    pub progress: Progress,
    pub epoch: u64,
}

/// One transaction, or without a change all those up to an index.
struct Mail {
    /// Point up to which nothing has followed the mail before it.
    after: Point,
    index: u64,
    change: Option<Change>,
    epoch: u64,
}

#[derive(Default)]
struct Mailbox {
    /// Index up to which changes may be missing here.
    low_watermark: u64,
    mails: VecDeque<Mail>,
    /// Digest at the beginning of the epoch, if the database existed.
    period: Option<Period>,
}

/// Next step of the stream of one database. Nothing has changed it from its end up to the point.
pub enum Next {
    Change(Point, Change),
    Nothing(Point),
    /// The stream must ask the leader itself.
    Fetch(Point),
    /// The stream must meet this digest, to move on to the current epoch.
    Prove(Period),
}

/// Knowledge of the feed.
#[derive(Default)]
pub struct Mailboxes {
    all: BTreeMap<String, Mailbox>,
    /// Number of pages in them.
    pages: usize,
    /// Index after which the feed has missed nothing.
    low_watermark: u64,
    /// Point up to which it has read.
    pub point: Option<Point>,
    /// Number of the epoch, or 0 before the first.
    pub epoch: u64,
    pub leader: Leader,
    /// Number of times that the leader had nothing more.
    pub pauses: u64,
    /// Reason why the cluster does not answer.
    pub silence: Option<String>,
    /// Databases with a large transaction, which the log does not keep for long.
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

    /// Adds a mail unless it is known. Returns the number of added pages.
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
    /// Returns the index up to which the feed has read.
    pub fn index(&self) -> u64 {
        self.point.map_or(0, Point::index)
    }

    /// Returns the databases in the order of their names, each with an index after which it has not changed.
    pub fn last_changes(&self) -> impl Iterator<Item = (&str, u64)> {
        self.all.iter().map(|(name, mailbox)| (name.as_str(), mailbox.last_change()))
    }

    /// Whether changes should be stored before their time.
    pub fn is_crowded(&self) -> bool {
        self.pages > PAGES_MAX / 2
    }

    /// Begins an epoch that reads on from `start`. `periods` are the current digests, asked after that point.
    pub fn begin_epoch(&mut self, leader: Leader, start: Point, periods: BTreeMap<String, Period>) {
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

    /// Adds the next change after the position of the feed. One without pages must be fetched.
    pub fn deliver(&mut self, database: String, after: Point, mut change: Change) {
        // A page would keep the memory of its whole response.
        change.pages.iter_mut().for_each(|(_, page)| *page = Bytes::copy_from_slice(page));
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

    /// Drops the pages of the fullest mailboxes, so that a database that lags harms no other.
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

    /// Drops the changes of a database up to an index.
    pub fn discard(&mut self, database: &str, index: u64) {
        let Some(mailbox) = self.all.get_mut(database) else { return };
        while mailbox.mails.front().is_some_and(|mail| mail.index <= index) {
            mailbox.pop(&mut self.pages);
        }
    }

    /// Forgets a database without a backup, unless it has changed after this index. Returns whether it has.
    pub fn forget(&mut self, database: &str, index: u64) -> bool {
        self.discard(database, index);
        let is_known = |mailbox: &Mailbox| mailbox.last_change() > index || mailbox.period.is_some();
        let is_kept = self.all.get(database).is_some_and(is_known);
        if !is_kept {
            self.all.remove(database);
        }
        !is_kept
    }

    /// Returns the next step of a stream that has reached `end`, and is proven in `epoch`.
    pub fn next(&mut self, database: &str, end: Point, epoch: u64) -> Next {
        self.discard(database, end.index());
        let mut absent = Mailbox { low_watermark: self.low_watermark, ..Mailbox::default() };
        let mailbox = self.all.get_mut(database).unwrap_or(&mut absent);
        let first = mailbox.mails.front();
        let reached = later(end, first.map(|mail| mail.after).or(self.point).unwrap_or(end));
        if end.index() < mailbox.low_watermark {
            return Next::Fetch(end);
        }
        if first.is_some_and(|mail| mail.change.is_none()) {
            return Next::Fetch(reached);
        }
        if epoch != self.epoch && first.is_none_or(|mail| mail.epoch != epoch) {
            let period = mailbox.period.filter(|period| end.index() <= period.last);
            return period.map_or(Next::Fetch(end), Next::Prove);
        }
        match mailbox.pop(&mut self.pages).and_then(|mail| mail.change) {
            Some(change) => Next::Change(reached, change),
            None => Next::Nothing(reached),
        }
    }

    /// Whether a database was absent when this epoch began, and nothing has changed it after this index.
    pub fn is_absent_since(&self, database: &str, index: u64) -> bool {
        self.all
            .get(database)
            .is_some_and(|mailbox| mailbox.period.is_none() && mailbox.last_change() <= index)
    }

    /// Returns the last point up to which a database is known to be as it was at `since`.
    pub fn unchanged_until(&self, database: &str, since: Point) -> Point {
        let mailbox = self.all.get(database).filter(|mailbox| mailbox.low_watermark <= since.index());
        let next = mailbox.and_then(|mailbox| mailbox.mails.iter().find(|mail| mail.index > since.index()));
        let Some(Mail { after, change, .. }) = next else { return since };
        let commit =
            |change: &Change| Point { position: change.position, time_ms: milliseconds(change.time) };
        let timed =
            change.as_ref().map(commit).filter(|commit| self.leader.knows_time(*commit, after.time_ms));
        let time_ms = timed.map_or(after.time_ms, |commit| commit.time_ms.saturating_sub(1));
        later(since, Point { time_ms, ..*after })
    }

    /// Moves a database on to the position of the feed if it is still idle. Returns whether it is.
    pub fn advance(&mut self, database: &str, idle: &mut Idle) -> bool {
        let Progress { piece, digest } = &mut idle.progress;
        let Some((mailbox, point)) = self.all.get(database).zip(self.point) else { return false };
        let is_same = |period: Period| period.digest == *digest && piece.end.index() <= period.last;
        let is_proven = idle.epoch == self.epoch || mailbox.period.is_some_and(is_same);
        if !is_proven || mailbox.last_change() > piece.end.index() {
            return false;
        }
        if !mailbox.mails.is_empty() {
            self.discard(database, piece.end.index());
        }
        piece.end = later(piece.end, point);
        idle.epoch = self.epoch;
        true
    }
}

/// Returns `next` unless it is before `point`. The clocks of two leaders may differ, but the times of a
/// backup must have an order.
pub fn later(point: Point, next: Point) -> Point {
    if next.index() < point.index() {
        point
    } else {
        Point { time_ms: point.time_ms.max(next.time_ms), ..next }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::archive::Piece;

    fn point(index: u64) -> Point {
        Point::new(index, 1, index)
    }

    /// Begins an epoch. The digest of each database is the index of its last change.
    fn begin(feed: &mut Mailboxes, last: u64, databases: &[(&str, u64)]) {
        let period = |&(name, first): &(&str, u64)| (name.into(), Period { first, last, digest: first });
        feed.begin_epoch(Leader::default(), point(last), databases.iter().map(period).collect());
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
            Next::Change(_, change) => ("change", change.position.index),
            Next::Nothing(point) => ("nothing", point.index()),
            Next::Fetch(point) => ("fetch", point.index()),
            Next::Prove(period) => ("prove", period.digest),
        }
    }

    #[test]
    fn what_a_mailbox_has_missed_dropped_or_handed_out_is_fetched() {
        let feed = &mut Mailboxes::default();
        begin(feed, 10, &[("calm", 5), ("busy", 6)]);
        assert_eq!(next(feed, "calm", 4, 0), ("fetch", 4));
        assert_eq!(next(feed, "calm", 5, 0), ("prove", 5));
        commit(feed, "calm");
        (0..100).for_each(|_| commit(feed, "busy"));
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
            let progress = Progress { piece: Piece { after: 5, end: point(10) }, digest: 5 };
            let mut idle = Idle { progress, epoch: 1 };
            (feed.advance(name, &mut idle), idle.progress.piece.end.index())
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
        names.iter().for_each(|name| commit(feed, name));
        begin(feed, 13, &[("present", 13)]);
        commit(feed, "back");
        assert_eq!(names.map(|name| feed.is_absent_since(name, 13)), [true, false, false]);
        assert!(!feed.is_absent_since("gone", 10), "the deletion is not received");
        begin(feed, 20, &[]);
        assert!(!feed.is_absent_since("gone", 13), "the feed has missed entries");
    }
}

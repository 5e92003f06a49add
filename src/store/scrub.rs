//! Rereads a running node's log and snapshot files in the background, to find damage while the data is still
//! in memory.
//!
//! A node serves its databases from memory and normally reads its files only at startup. Bit rot or a deleted
//! file would stay unnoticed until the next restart, when it is too late to repair the file from memory. This
//! periodic check is called the *scrub*. It runs on the background thread that also writes snapshots, one
//! small step at a time between that thread's other jobs.
//!
//! One *pass* over the files has two phases:
//!
//! 1. The thread that writes the log closes its current log file, so that all entries are in files that do
//!    not change any more. That thread also rewrites the term and the vote if their files are damaged. It
//!    then replies with a list of the log files (a [`LogSurvey`]). A gap in the listed files shows that a
//!    file is missing.
//! 2. Every snapshot and every closed log file is dropped from the page cache, so that the disk itself is
//!    tested, and is then read and checked against its checksums.
//!
//! If a file is damaged or missing, the node writes a new snapshot from memory. The snapshot makes the older
//! snapshots and the log up to that point unnecessary, so the node no longer needs the damaged file (see
//! [`replacement`](super::replacement)).
//!
//! By default, the scrub alternates between six hours of rest and a pass that is spread over six hours. If
//! any other code fails to read a log file or a snapshot, a *hurried* pass runs at once and without pauses.
//! A start from the [page cache](super::page_cache) has not read the files, so an *early* pass follows it.

use super::StoreEvent;
use super::error::is_shortage;
use super::file_names::{ClosedName, DataDirectoryListing, SnapshotName};
use super::load_closed::parse_closed;
use super::queue::DiskRequest;
use super::segment_buffers::SegmentBuffers;
use super::snapshot;
use super::snapshot_writer::{SnapshotJob, SnapshotWriter};
use crate::config::{FIRST_SCRUB_DELAY, FIRST_SCRUB_PAUSE, SEGMENT_SIZE};
use crate::raft::{Index, SnapshotSource};
use std::collections::VecDeque;
use std::io::{self, Read};
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

/// The number of bytes of a snapshot's content that one step reads.
const STEP_BYTES: u64 = SEGMENT_SIZE as u64;
/// The first bytes of every snapshot's uncompressed content, which are the number of its format.
const CONTENT_START: [u8; 8] = 1u64.to_le_bytes();
/// The minimum rest between two regular passes.
const REST_MIN: Duration = Duration::from_millis(100);
/// The minimum time between two hurried passes.
const HURRY_BACKOFF_MIN: Duration = Duration::from_secs(2);
/// The time between two hurried passes is also at least this many times the duration of the first pass.
const HURRY_BACKOFF_FACTOR: u32 = 10;

/// The state of the log at a moment when all its entries were in closed segments.
pub(super) struct LogSurvey {
    /// The closed segments, or `None` if the directory could not be listed.
    pub(super) closed: Option<Vec<ClosedName>>,
    /// The index after the last entry.
    pub(super) next_index: Index,
}

/// A file that the current pass still has to read. A snapshot comes with a reader at its current position.
enum Unread {
    Segment(ClosedName),
    Snapshot(SnapshotName, Box<dyn Read + Send>),
}

#[derive(Default)]
enum ScrubPhase {
    #[default]
    Resting,
    Surveying,
    Reading {
        files: VecDeque<Unread>,
        pause: Duration,
    },
}

/// The schedule and the progress of the scrub.
#[derive(Default)]
pub(super) struct Scrub {
    /// The time within which damage should be found. Zero means that only failed reads start a pass.
    period: Duration,
    phase: ScrubPhase,
    /// The time of the next step, if one is scheduled.
    pub(super) due_at: Option<Instant>,
    /// The start of the current or scheduled pass, if that pass is hurried.
    hurried_since: Option<Instant>,
    /// Whether another read has failed during a hurried pass. That pass may already have checked the affected
    /// file, so a further pass must follow.
    must_hurry_again: bool,
    /// The earliest time at which the next hurried pass may start.
    next_hurry_at: Option<Instant>,
    /// Whether the current or scheduled pass is the early pass.
    is_early: bool,
}

impl Scrub {
    /// Sets the time within which damage should be found. Abandons a pass in progress, and starts with a
    /// rest.
    ///
    /// The default period is one day. A rest and a pass each take a quarter of the period, so each file is
    /// read about twice in a period.
    pub(super) fn set_period(&mut self, period: Duration) {
        self.period = period;
        self.rest();
    }

    /// Schedules the early pass. That pass replaces the checks of a start, so it runs even if regular passes
    /// are turned off.
    pub(super) fn begin_early(&mut self) {
        let begin = Instant::now() + FIRST_SCRUB_DELAY;
        if matches!(self.phase, ScrubPhase::Resting) && self.due_at.is_none_or(|due_at| due_at > begin) {
            self.due_at = Some(begin);
            self.is_early = true;
        }
    }

    /// Schedules a hurried pass, which makes no pauses, for as soon as the backoff allows. A regular pass in
    /// progress is abandoned.
    pub(super) fn hurry(&mut self) {
        if self.hurried_since.is_some() {
            self.must_hurry_again |= !matches!(self.phase, ScrubPhase::Resting);
            return;
        }
        let now = Instant::now();
        let begin = self.next_hurry_at.map_or(now, |at| at.max(now));
        self.hurried_since = Some(begin);
        if !matches!(self.phase, ScrubPhase::Surveying) {
            self.phase = ScrubPhase::Resting;
            self.due_at = Some(begin);
        }
    }

    /// Ends or abandons the current pass, and schedules the next one.
    pub(super) fn rest(&mut self) {
        let now = Instant::now();
        if let Some(begin) = self.hurried_since.take() {
            let backoff = now.saturating_duration_since(begin) * HURRY_BACKOFF_FACTOR;
            self.next_hurry_at = Some(now + backoff.max(HURRY_BACKOFF_MIN));
        }
        self.phase = ScrubPhase::Resting;
        self.is_early = false;
        self.due_at = now.checked_add((self.period / 4).max(REST_MIN)).filter(|_| !self.period.is_zero());
        if std::mem::take(&mut self.must_hurry_again) {
            self.hurry();
        }
    }
}

impl SnapshotWriter {
    /// Performs the next step of the scrub. Called when `Scrub::due_at` is reached.
    pub(super) fn scrub_step(&mut self) {
        match std::mem::take(&mut self.scrub.phase) {
            // Skip this pass if the disk is full, because closing a segment could then stall the disk thread.
            // Also skip it if the directory was replaced, because the files may belong to another node.
            ScrubPhase::Resting if self.is_full.load(Relaxed) || self.lock.is_replaced(&self.dir) => {
                self.scrub.rest()
            }
            ScrubPhase::Resting | ScrubPhase::Surveying => {
                self.scrub.phase = ScrubPhase::Surveying;
                self.scrub.due_at = None;
                // The reply comes back as a job. Waiting for the reply here could deadlock, because the disk
                // thread may be waiting for this thread to install a snapshot.
                let jobs = self.jobs.clone();
                let reply = Box::new(move |survey| jobs.send(SnapshotJob::Surveyed(survey)));
                let _ = self.queue.push(DiskRequest::Survey { reply });
            }
            ScrubPhase::Reading { mut files, pause } => {
                let Some(file) = files.pop_front() else {
                    self.scrub.rest();
                    return (self.on_event)(StoreEvent::Scrubbed);
                };
                if let Some(rest) = self.read_some(file) {
                    files.push_front(rest);
                }
                self.scrub.phase = ScrubPhase::Reading { files, pause };
                self.scrub.due_at = Some(Instant::now() + pause);
            }
        }
    }

    /// Reports the files that `survey` shows to be missing, and plans the reading of all other files.
    pub(super) fn begin_reading(&mut self, survey: LogSurvey) {
        if !matches!(self.scrub.phase, ScrubPhase::Surveying) {
            // The pass was abandoned, and the survey may describe a log that is gone.
            return;
        }
        let (Some(mut closed), Ok(listing)) =
            (survey.closed, DataDirectoryListing::scan(&*self.fs, &self.dir))
        else {
            return self.scrub.rest();
        };
        let first_index = self.first_index.get();
        closed.retain(|name| name.last >= first_index);
        let mut next = first_index;
        let places = closed.iter().map(|name| (name.first, name.last.next()));
        for (first, end) in places.chain([(survey.next_index, survey.next_index)]) {
            if first > next {
                let last = Index(first.0 - 1);
                self.note_damage(format!("the segments with the entries {next} to {last} are missing"), last);
            }
            next = next.max(end);
        }
        let mut steps = closed.len() as u64 + 1;
        let mut files = VecDeque::new();
        for (name, size) in self.snapshots.clone() {
            match self.open_to_scrub(name, size, &listing) {
                Ok((content_size, content)) => {
                    steps += content_size / STEP_BYTES + 1;
                    files.push_back(Unread::Snapshot(name, content));
                }
                Err(error) => self.note_unreadable_snapshot(&error),
            }
        }
        files.extend(closed.into_iter().map(Unread::Segment));
        let pause = match self.scrub.hurried_since {
            Some(_) => Duration::ZERO,
            None if self.scrub.is_early => FIRST_SCRUB_PAUSE,
            None => self.scrub.period / 4 / u32::try_from(steps).unwrap_or(u32::MAX),
        };
        self.scrub.phase = ScrubPhase::Reading { files, pause };
        self.scrub.due_at = Some(Instant::now());
    }

    /// Closes the current pass's handles to snapshots that have been removed, so that their disk space is
    /// freed.
    pub(super) fn close_removed_snapshots(&mut self) {
        let ScrubPhase::Reading { files, .. } = &mut self.scrub.phase else { return };
        files.retain(|file| match file {
            Unread::Snapshot(name, _) => self.snapshots.contains_key(name),
            Unread::Segment(_) => true,
        });
    }

    /// Reads the whole snapshot `name` from the disk without pauses, and reports any damage. Returns whether
    /// the snapshot is intact.
    pub(super) fn is_intact(&mut self, name: SnapshotName, listing: &DataDirectoryListing) -> bool {
        let Some(size) = self.snapshots.get(&name) else { return false };
        let read = self.open_to_scrub(name, *size, listing).and_then(|(_, mut content)| {
            while !self.cancelled.load(Relaxed) {
                if io::copy(&mut content.by_ref().take(STEP_BYTES), &mut io::sink())? < STEP_BYTES {
                    return Ok(true);
                }
            }
            Ok(false)
        });
        read.inspect_err(|error| self.note_unreadable_snapshot(error)).unwrap_or(false)
    }

    /// Opens a snapshot for checking, bypassing the page cache. Fails unless its file has `size` bytes.
    /// Returns the uncompressed size of the content and a reader.
    fn open_to_scrub(
        &self,
        name: SnapshotName,
        size: u64,
        listing: &DataDirectoryListing,
    ) -> io::Result<(u64, Box<dyn Read + Send>)> {
        if !listing.snapshots.contains(&name) {
            return Err(io::Error::other(format!("{name} or its .meta file is missing or empty")));
        }
        self.evict(&name.meta());
        self.evict(&name.to_string());
        let content = snapshot::open(&*self.fs, &self.dir, name)?.content;
        if content.stored_size != size {
            return Err(io::Error::other(format!(
                "{name} has {} bytes instead of {size}",
                content.stored_size
            )));
        }
        // Damage to the header of an LZ4 frame can make the file look like uncompressed content from C
        // dqlite. Such content has no checksum, so reading it would report no error.
        if !content.has_checksum() {
            let mut start = Vec::new();
            content.open()?.take(CONTENT_START.len() as u64).read_to_end(&mut start)?;
            if start != CONTENT_START {
                return Err(io::Error::other(format!("{name} has a damaged header")));
            }
        }
        Ok((content.size(), content.open()?))
    }

    /// Checks a whole segment, or the next `STEP_BYTES` of a snapshot. Returns the file if a part of it is
    /// still unread.
    fn read_some(&mut self, file: Unread) -> Option<Unread> {
        match file {
            Unread::Segment(name) => {
                self.evict(&name.to_string());
                match SegmentBuffers::default().read(&*self.fs, &self.dir.join(name.to_string())) {
                    // A snapshot or a truncation may have removed the file legitimately. If not, the next
                    // pass finds the gap in its survey.
                    Err(error) if error.kind() == io::ErrorKind::NotFound || is_shortage(&error) => {}
                    Err(error) => self.note_damage(format!("read {name}: {error}"), name.last),
                    Ok(bytes) => match parse_closed(name, bytes) {
                        Ok(_) => self.evict(&name.to_string()),
                        Err(damage) => self.note_damage(damage.text, name.last),
                    },
                }
            }
            Unread::Snapshot(name, mut content) => {
                match io::copy(&mut content.by_ref().take(STEP_BYTES), &mut io::sink()) {
                    Ok(STEP_BYTES) => return Some(Unread::Snapshot(name, content)),
                    Ok(_) => self.evict(&name.to_string()),
                    Err(error) => self.note_unreadable_snapshot(&error),
                }
            }
        }
        None
    }

    fn note_unreadable_snapshot(&mut self, error: &io::Error) {
        if !is_shortage(error) {
            self.note_damage(error.to_string(), Index(0));
        }
    }

    /// Drops the file `name` from the page cache.
    fn evict(&self, name: &str) {
        let path = self.dir.join(name);
        if let (Ok(file), Ok(size)) = (self.fs.open(&path), self.fs.size(&path)) {
            file.evict(0, size);
        }
    }
}

#[cfg(test)]
#[path = "scrub_test.rs"]
mod tests;

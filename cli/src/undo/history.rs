//! Replays the history of a database into a [`Mirror`], from a base backup up to the present.
//!
//! The commits come from the continuous backup, and after its end from the leader's Raft log. So a mistake
//! can be undone before the backup has stored it, and the mirror ends as an exact copy of the live database.
//! The digests of the mirror and of the live database must then be equal, which proves that the backup
//! belongs to this database.
//!
//! Where commits are missing, the replay reads the next base backup or downloads the live database, and
//! passes the whole difference on as one step of the kind [`StepKind::Gap`]. The backup's part is a
//! [`CommitSequence`], so it has the same commits and gaps as for a restore.

use std::ops::ControlFlow;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, anyhow, bail};
use dqlite::tooling::page_copy::Version;
use dqlite::{Cause, Change, Changes, Client, Database, DumpPiece, Error, Position};
use tokio::runtime::Runtime;

use super::pages::{Mirror, Step, StepKind};
use crate::backup::archive::{
    Archive, BackupContents, ChangeHeader, CommitReader, CommitSequence, DatabasePage, DatedIndex, PAGE_SIZE,
    Point, RestoreTarget, RunningDigest, SequenceReader, Unreadable,
};
use crate::backup::time::{is_clearly_after, is_future, milliseconds};
use crate::cluster::arguments::{explained_read, runtime};
use crate::cluster::tables::{self, DigestRow};
use crate::error::render;
use crate::foreign_messages::is_missing_table;
use crate::output::progress::ProgressLine;
use crate::output::{print_warning, program_name, shell_quote};

/// Maximum number of attempts to download the live database.
const ATTEMPTS_MAX: u32 = 5;
/// Pause before a leader is asked again that has not applied all committed entries yet.
const PAUSE: Duration = Duration::from_millis(100);

/// A reader of the history.
pub trait Observer {
    /// Is called before the pages of the commit `index` are written.
    fn before_commit(&mut self, _mirror: &mut Mirror, _index: u64) -> Result<()> {
        Ok(())
    }

    /// Is called after each step, when `mirror` has the new state. `Break` ends the replay.
    fn after_step(&mut self, mirror: &mut Mirror, step: &Step) -> Result<ControlFlow<()>>;
}

/// The two sources of a database's history.
pub struct History<'a> {
    archive: &'a Archive,
    contents: BackupContents,
    client: &'a Client,
    pub db: Database,
    runtime: &'static Runtime,
    timeout: Duration,
}

/// The advice for a mistake that cannot be reverted.
pub struct RestoreAdvice {
    /// The start of the command that restores from the backup.
    command: String,
}

impl RestoreAdvice {
    /// Tells how to get the last state before the commit `index`.
    pub fn before(&self, index: u64) -> String {
        let command = format!("{} --index {} --to-file before.db", self.command, index - 1);
        format!("Restore the earlier state, and copy what you need from there: {command}")
    }
}

/// A replay in progress.
pub struct HistoryReplay<'a> {
    history: &'a History<'a>,
    pub mirror: Mirror,
    sequence: CommitSequence<'a>,
    /// The point up to which the mirror has all commits.
    reached: Point,
    /// Whether commits are missing, so that only a full copy can continue the replay.
    is_interrupted: bool,
}

impl<'a> History<'a> {
    /// Lists the backup, and checks that it belongs to the cluster of `client`.
    pub fn open(archive: &'a Archive, client: &'a Client, timeout: Duration) -> Result<History<'a>> {
        let db = client.database(archive.database());
        let history =
            History { archive, contents: archive.contents()?, client, db, runtime: runtime()?, timeout };
        if let Some(cluster) = archive.cluster()? {
            client.keep_to(cluster).map_err(|error| history.explain(error))?;
        }
        // Fail now, and not after a long search, if the cluster cannot be reached.
        history.last_index()?;
        Ok(history)
    }

    pub fn restore_advice(&self) -> RestoreAdvice {
        let place = shell_quote(self.archive.location());
        RestoreAdvice { command: format!("{} restore --from-backup {place}", program_name()) }
    }

    /// Returns the last log index that the leader has applied.
    pub fn last_index(&self) -> Result<u64> {
        Ok(self.live_version(0)?.1)
    }

    fn explain(&self, error: Error) -> anyhow::Error {
        match error {
            Error::NotCommitted(Cause::OtherCluster(sign)) => self.other_history(&sign),
            error => explained_read(error),
        }
    }

    fn other_history(&self, sign: &str) -> anyhow::Error {
        anyhow!(
            "{} is the backup of another database than {} in this cluster: {sign}. Check that -s and \
             --from-backup name the right cluster and its backup",
            self.archive.location(),
            self.db.name()
        )
    }

    /// Returns the digest of the live database with the index since which it has that digest, and the last
    /// index that the leader has applied. Waits until that is at least `known`, which may take a moment after
    /// an election.
    fn live_version(&self, known: u64) -> Result<(Version, u64)> {
        let begun = Instant::now();
        loop {
            let reading = async {
                let mut rows: Vec<DigestRow> =
                    tables::read(self.client, &self.client.leader().await?.address).await?;
                rows.retain(|row| row.database == self.db.name());
                Ok(rows.into_iter().map(|row| (row.last_index, row.first_index, row.digest)).max())
            };
            let is_late = begun.elapsed() >= self.timeout;
            match self.runtime.block_on(reading) {
                Ok(Some((last, index, digest))) if last >= known => {
                    return Ok((Version { index, digest: u64::from_str_radix(&digest, 16)? }, last));
                }
                Ok(Some(_)) if is_late => {
                    return Err(self.other_history("the cluster's log ends before the backup"));
                }
                Ok(None) => bail!(
                    "the cluster has no database {}. To bring a dropped database back, use `{} restore`",
                    self.db.name(),
                    program_name()
                ),
                Err(Error::Sql(refusal)) if is_missing_table(&refusal.message) => {
                    bail!(
                        "an undo is not possible while the leader runs C dqlite. Move the leadership with \
                         `transfer`"
                    )
                }
                Ok(Some(_)) => {}
                Err(Error::NotCommitted(Cause::Connection(_))) if !is_late => {}
                Err(error) => return Err(self.explain(error)),
            }
            std::thread::sleep(PAUSE);
        }
    }

    /// Starts a replay at the newest readable base backup that is not after `start`. If there is none, starts
    /// as early as possible.
    pub fn begin(&'a self, start: RestoreTarget) -> Result<HistoryReplay<'a>> {
        let mut mirror = Mirror::new()?;
        let mut sequence = CommitSequence::new(self.archive, &self.contents);
        let mut writer = MirrorWriter { mirror: &mut mirror, observer: None, on_file: &mut |_| () };
        let has_begun = match self.contents.base_backup_for(start) {
            Some(copy) => sequence.begin(copy, &mut writer)?,
            None => false,
        };
        if has_begun || sequence.skip_gap(&mut writer)? {
            let reached = sequence.end;
            mirror.end_replacement(sequence.digest().clone(), reached.index(), reached.time_ms)?;
            return Ok(HistoryReplay { history: self, mirror, sequence, reached, is_interrupted: false });
        }
        let location = self.archive.location();
        bail!(
            "{location} has no base backup that can be read. See: {} backup verify {location}",
            program_name()
        )
    }
}

/// Writes the history of the backup into a mirror, and shows each commit to the observer.
struct MirrorWriter<'a> {
    mirror: &'a mut Mirror,
    observer: Option<&'a mut dyn Observer>,
    /// Gets the name of each change file that has been replayed.
    on_file: &'a mut dyn FnMut(&str),
}

impl CommitReader for MirrorWriter<'_> {
    fn begin_commit(&mut self, head: &ChangeHeader, is_new: bool) -> Result<bool> {
        if is_new && let Some(observer) = &mut self.observer {
            observer.before_commit(self.mirror, head.index)?;
        }
        Ok(is_new)
    }

    fn page(&mut self, number: u32, page: &DatabasePage) -> Result<()> {
        Ok(self.mirror.write(number, page)?)
    }

    fn end_commit(&mut self, commit: DatedIndex, _digest: &RunningDigest) -> Result<ControlFlow<()>> {
        let step = self.mirror.end_commit(commit.index, commit.time_ms)?;
        match &mut self.observer {
            Some(observer) => observer.after_step(self.mirror, &step),
            None => Ok(ControlFlow::Continue(())),
        }
    }
}

impl SequenceReader for MirrorWriter<'_> {
    const IS_IRREVOCABLE: bool = true;

    fn base_backup(
        &mut self,
        next: &mut dyn FnMut() -> Result<Vec<u8>, Unreadable>,
    ) -> Result<(), Unreadable> {
        let mut count = 0;
        loop {
            let chunk = next()?;
            if chunk.is_empty() {
                return Ok(());
            }
            self.mirror.replace(count, &chunk).map_err(|error| Unreadable::Failed(error.into()))?;
            count += (chunk.len() / PAGE_SIZE) as u32;
        }
    }

    fn end_file(&mut self, name: &str) {
        (self.on_file)(name);
    }

    fn note_damage(&mut self, _name: &str, _end: Point, problem: anyhow::Error) -> Result<()> {
        print_warning(&format!("{}. Commits that no other file has count as a gap", render(&problem)));
        Ok(())
    }
}

/// Passes the steps on to another observer, and fails at a commit whose time contradicts an earlier one.
struct TimeCheck<'a> {
    observer: &'a mut dyn Observer,
    latest_ms: u64,
}

fn contradictory_times(index: u64) -> anyhow::Error {
    anyhow!(
        "the history has contradictory times near index {index}, because a clock is or was wrong. Search \
         without --since and --until, or select the commit with --index"
    )
}

impl Observer for TimeCheck<'_> {
    fn before_commit(&mut self, mirror: &mut Mirror, index: u64) -> Result<()> {
        self.observer.before_commit(mirror, index)
    }

    fn after_step(&mut self, mirror: &mut Mirror, step: &Step) -> Result<ControlFlow<()>> {
        self.latest_ms = self.latest_ms.max(step.previous_time_ms);
        if is_clearly_after(self.latest_ms, step.time_ms) || is_future(step.time_ms) {
            return Err(contradictory_times(step.index));
        }
        self.observer.after_step(mirror, step)
    }
}

impl HistoryReplay<'_> {
    /// Replays everything up to the present, unless `observer` ends the replay earlier. `activity` names the
    /// work in the progress line.
    pub fn run(&mut self, observer: &mut dyn Observer, activity: &str) -> Result<()> {
        let History { contents, .. } = self.history;
        let mut progress = ProgressLine::if_slow(activity);
        let everything = RestoreTarget::Index(u64::MAX);
        loop {
            let files = contents.follow(self.reached, everything).change_files;
            let total = files.iter().map(|file| contents.file_size(&file.name())).sum();
            let mut done = 0;
            let on_file = &mut |name: &str| {
                done += contents.file_size(name);
                progress.update(done.min(total), total);
            };
            let mut writer =
                MirrorWriter { mirror: &mut self.mirror, observer: Some(&mut *observer), on_file };
            if self.sequence.advance(everything, &mut writer)?.is_break() {
                return Ok(());
            }
            self.reached = self.sequence.end;
            if !self.sequence.skip_gap(&mut writer)? {
                break;
            }
            let end = self.sequence.end;
            let step =
                self.mirror.end_replacement(self.sequence.digest().clone(), end.index(), end.time_ms)?;
            let step = self.end_gap(step, end);
            if observer.after_step(&mut self.mirror, &step)?.is_break() {
                return Ok(());
            }
        }
        self.is_interrupted = self.sequence.is_broken;
        drop(progress);
        self.catch_up(observer)
    }

    /// Works like [`HistoryReplay::run`] for an observer that selects commits by their times. Fails if the
    /// times contradict each other.
    pub fn run_by_time(&mut self, observer: &mut dyn Observer, activity: &str) -> Result<()> {
        if let Some(point) = self.history.contents.contradiction_from(self.reached.index()) {
            return Err(contradictory_times(point.index()));
        }
        self.run(&mut TimeCheck { observer, latest_ms: 0 }, activity)
    }

    fn end_gap(&mut self, mut step: Step, end: Point) -> Step {
        if self.reached.index() >= step.previous_index {
            step.previous_index = self.reached.index();
            step.previous_time_ms = self.reached.time_ms;
        }
        if self.history.contents.has_deletion_between(step.previous_index, step.index) {
            step.kind = StepKind::Deletion;
        }
        self.reached = end;
        self.is_interrupted = false;
        step
    }

    /// Replays the commits that the cluster has made since the last call.
    pub fn catch_up(&mut self, observer: &mut dyn Observer) -> Result<()> {
        let (version, _) = self.history.live_version(self.reached.index())?;
        self.follow_log(version, false, observer)
    }

    /// Replays the commits up to `version`, which the caller has got together with the write lock.
    pub fn catch_up_locked(&mut self, version: Version, observer: &mut dyn Observer) -> Result<()> {
        self.follow_log(version, true, observer)
    }

    /// With `is_locked`, stops as soon as the digests are equal. The index of such a version may belong to
    /// another database, and the leader would make the request for it wait.
    fn follow_log(&mut self, version: Version, is_locked: bool, observer: &mut dyn Observer) -> Result<()> {
        let History { db, runtime, .. } = self.history;
        let has_digest = |mirror: &Mirror| mirror.digest() == Some(version.digest);
        let mut changes = db.changes(self.reached.position).spooling(tempfile::tempfile);
        while !self.is_interrupted
            && self.reached.index() < version.index
            && !(is_locked && has_digest(&self.mirror))
        {
            match runtime.block_on(changes.next()) {
                Ok(Some(change)) if change.position.index > version.index => break,
                Ok(Some(change)) => {
                    observer.before_commit(&mut self.mirror, change.position.index)?;
                    let step = self.apply_change(&change, &mut changes)?;
                    self.reached = Point { position: change.position, time_ms: step.time_ms };
                    if observer.after_step(&mut self.mirror, &step)?.is_break() {
                        return Ok(());
                    }
                }
                Ok(None) => self.reached.position = changes.position(),
                Err(error) if error.is_position_unknown() && has_digest(&self.mirror) => break,
                Err(error) if error.is_position_unknown() => self.is_interrupted = true,
                Err(error) => return Err(self.history.explain(error)),
            }
        }
        if self.is_interrupted {
            let step = self.jump_to_live_database()?;
            return observer.after_step(&mut self.mirror, &step).map(drop);
        }
        if !has_digest(&self.mirror) {
            let sign = format!("their contents differ at index {}", version.index.max(self.reached.index()));
            return Err(self.history.other_history(&sign));
        }
        Ok(())
    }

    fn apply_change(&mut self, change: &Change, changes: &mut Changes) -> Result<Step> {
        let mut spooled = [0; PAGE_SIZE];
        for (number, content) in &change.pages {
            if content.is_empty() {
                changes.read_spooled(&mut spooled)?;
            }
            self.mirror.write(*number, content.first_chunk().unwrap_or(&spooled))?;
        }
        Ok(self.mirror.end_commit(change.position.index, milliseconds(change.time))?)
    }

    /// Downloads the live database. No digest can prove that it continues the backup, so the cluster must
    /// have the id that the backup has recorded.
    fn jump_to_live_database(&mut self) -> Result<Step> {
        let History { archive, client, runtime, .. } = self.history;
        if archive.has_diverged()
            || archive.cluster()?.is_none_or(|cluster| client.cluster() != Some(cluster))
        {
            return Err(self
                .history
                .other_history("nothing shows that the cluster continues the backup's history"));
        }
        let mut attempt = 1;
        let (position, digest) = loop {
            match runtime.block_on(self.download())? {
                Ok(downloaded) => break downloaded,
                Err(Error::NotCommitted(_)) if attempt < ATTEMPTS_MAX => attempt += 1,
                Err(error) => return Err(self.history.explain(error)),
            }
        };
        let end = Point { position, time_ms: milliseconds(SystemTime::now()) };
        let step = self.mirror.end_replacement(digest, end.index(), end.time_ms)?;
        Ok(self.end_gap(step, end))
    }

    /// Makes one attempt to download the live database. The inner error is that of the cluster.
    async fn download(&mut self) -> Result<Result<(Position, RunningDigest), Error>> {
        let db = &self.history.db;
        let mut progress = ProgressLine::if_slow(&format!("copying {}", db.name()));
        let mut dump = match db.dump().await {
            Ok(dump) => dump,
            Err(error) => return Ok(Err(error)),
        };
        let position = dump.position().context("the leader runs C dqlite")?;
        let mut digest = RunningDigest::default();
        let mut received = Vec::new();
        loop {
            match dump.next().await {
                Ok(Some(DumpPiece::Database(bytes))) => received.extend_from_slice(&bytes),
                Ok(Some(DumpPiece::Wal(_))) => {}
                Ok(None) => return Ok(Ok((position, digest))),
                Err(error) => return Ok(Err(error)),
            }
            let (pages, rest) = received.as_chunks::<PAGE_SIZE>();
            self.mirror.replace((digest.size() / PAGE_SIZE as u64) as u32, pages.as_flattened())?;
            for page in pages {
                digest.push(page);
            }
            received = rest.to_vec();
            progress.update(digest.size(), dump.size());
        }
    }
}

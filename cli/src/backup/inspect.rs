//! Implements `dqlite backup list` and `dqlite backup verify`, which examine a continuous backup without a
//! cluster.
//!
//! `list` shows which ranges of time and of Raft log indexes can be restored, and where the backup has gaps.
//! It gets these ranges from the names of the backup's files, and so is fast. `verify` also reads every file
//! and checks its checksums. It then restores the newest state into a temporary file, and lets SQLite check
//! that file.
//!
//! Both commands take no lock and change nothing in the backup, so they can run while the backup is being
//! written.

use std::thread;

use anyhow::{Context, Result, anyhow};
use serde::Serialize;

use crate::backup::archive::{
    self, Archive, BackupContents, BackupGap, EmptyLocation, Opener, Point, RestorableRange, RestoreTarget,
    Retention, RetentionOrigin, Untimed,
};
use crate::backup::encryption::{EncryptionKey, describe};
use crate::backup::partial::{JournalMode, PartialFile, in_tmpdir};
use crate::backup::time::{in_words, utc};
use crate::error::{Reword, render};
use crate::output::progress::{ProgressLine, counted, megabytes};
use crate::output::table::aligned;
use crate::output::{CommandOutcome, print_json, print_warning, printable};
use crate::sqlite_file::{CheckedFile, Strictness, unchecked_note};

/// Number of databases in a bucket that `list` examines concurrently.
const LISTED_AT_ONCE: usize = 16;

/// How thoroughly a backup is examined.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Depth {
    /// Look only at the file names and the metadata files, as `dqlite backup list` does.
    List,
    /// Read all files, and let SQLite check the newest state. `is_quick` selects `PRAGMA quick_check` instead
    /// of `PRAGMA integrity_check`.
    Verify { is_quick: bool },
}

/// The JSON output of both commands.
#[derive(Serialize)]
struct InspectionOutput<'a> {
    location: &'a str,
    encrypted: bool,
    /// `sound` or `problems`. Only `verify` has this field.
    #[serde(skip_serializing_if = "Option::is_none")]
    result: Option<&'static str>,
    databases: Vec<DatabaseReport>,
}

/// The findings about the backup of one database.
#[derive(Serialize, Default)]
struct DatabaseReport {
    database: String,
    location: Option<String>,
    format: Option<u32>,
    encrypted: Option<bool>,
    /// Id of the cluster that the data comes from, if the backup has recorded an id.
    cluster_id: Option<String>,
    /// `None` if the backup cannot be opened.
    retention: Option<RetentionInfo>,
    /// Total size of the base backups and change files, in bytes.
    size: u64,
    /// Whether the last cluster that a writer contacted had a history that contradicts the backup.
    diverged: bool,
    /// The point by which the database was deleted, if the backup ends with a deletion.
    deleted: Option<PointInfo>,
    /// Ranges in which every state can be restored.
    ranges: Vec<Range>,
    gaps: Vec<GapInfo>,
    /// Spans with unknown commit times, whose states can be restored only by index.
    untimed: Vec<Span>,
    copies: Vec<BaseBackupInfo>,
    /// Number of change files.
    pieces: usize,
    problems: Vec<String>,
    /// The tables and indexes of the newest state whose content SQLite could not check, each with the reason.
    unchecked: Option<String>,
}

/// The stored retention period of a backup.
#[derive(Serialize)]
struct RetentionInfo {
    keep_ms: Option<u64>,
    /// The name of a [`RetentionOrigin`], or `missing` or `unreadable` if there is no period.
    origin: &'static str,
    text: String,
}

impl RetentionInfo {
    fn of(stored: &Result<Option<Retention>>) -> RetentionInfo {
        match stored {
            Ok(Some(Retention { period, origin })) => {
                let source = match origin {
                    RetentionOrigin::Given => "set with --keep",
                    RetentionOrigin::Default => "the default",
                    RetentionOrigin::Inferred => "inferred from the oldest state",
                };
                RetentionInfo {
                    keep_ms: Some(period.as_millis() as u64),
                    origin: origin.name(),
                    text: format!("The retention is {}, {source}", in_words(*period)),
                }
            }
            Ok(None) => RetentionInfo {
                keep_ms: None,
                origin: "missing",
                text: "No retention is stored. A run without --keep infers one from the oldest state".into(),
            },
            Err(problem) => RetentionInfo {
                keep_ms: None,
                origin: "unreadable",
                text: format!(
                    "The retention is unknown, so only a run with --keep prunes: {}",
                    render(problem)
                ),
            },
        }
    }
}

#[derive(Serialize)]
struct PointInfo {
    index: u64,
    time: String,
}

#[derive(Serialize)]
struct Range {
    first: PointInfo,
    last: PointInfo,
    /// Total size of the files of this range, in bytes.
    size: u64,
}

#[derive(Serialize)]
struct GapInfo {
    after: PointInfo,
    /// The first state after the gap that can be restored, if there is one.
    before: Option<PointInfo>,
    text: String,
}

#[derive(Serialize)]
struct Span {
    after: PointInfo,
    last: PointInfo,
    text: String,
}

#[derive(Serialize)]
struct BaseBackupInfo {
    #[serde(flatten)]
    moment: PointInfo,
    size: u64,
    file: String,
}

impl From<Point> for PointInfo {
    fn from(point: Point) -> PointInfo {
        PointInfo { index: point.index(), time: utc(point.time_ms) }
    }
}

impl From<Untimed> for Span {
    fn from(span: Untimed) -> Span {
        Span { after: span.after.into(), last: span.last.into(), text: format!("The backup has {span}") }
    }
}

/// Runs `list` or `verify` on the backup at `location`. The outcome is bad if the backup of a database cannot
/// be read. For `verify`, it is also bad if a backup is corrupt, has a gap, or has no state at all.
pub fn run(
    location: &str,
    key: Option<&'static EncryptionKey>,
    depth: Depth,
    json: bool,
) -> Result<CommandOutcome> {
    // Listing a bucket mostly waits for the network, so do that concurrently. `verify` takes one database at
    // a time, because each needs space in `TMPDIR`.
    let at_once = if depth == Depth::List && location.starts_with("s3://") { LISTED_AT_ONCE } else { 1 };
    let mut archives = match archive::archives(location, key, depth != Depth::List) {
        Err(error) if json && error.is::<EmptyLocation>() => {
            print_json(&serde_json::json!({"result": "failed", "error": render(&error), "code": "empty"}));
            return Ok(CommandOutcome::Bad);
        }
        archives => archives?.into_iter(),
    };
    let mut databases = Vec::new();
    while archives.len() > 0 {
        for report in examine_together(archives.by_ref().take(at_once), depth, !json) {
            if !report.problems.is_empty() && has_left(location, key, &report.database) {
                continue;
            }
            if !json {
                report.print();
            }
            databases.push(report);
        }
    }
    let is_verified = depth != Depth::List;
    let is_sound =
        |report: &DatabaseReport| report.problems.is_empty() && (report.gaps.is_empty() || !is_verified);
    let is_sound = databases.iter().all(is_sound) && !(is_verified && databases.is_empty());
    if json {
        let result = is_verified.then_some(if is_sound { "sound" } else { "problems" });
        print_json(&InspectionOutput { location, encrypted: key.is_some(), result, databases });
    } else if databases.is_empty() {
        println!("{location} has no database yet, and is {}", describe(key.is_some()));
        println!("{}", RetentionInfo::of(&archive::retention_at(location, key)).text);
    } else if is_verified {
        let files = databases.iter().map(|report| (report.copies.len() + report.pieces) as u64).sum();
        let verdict =
            if is_sound { "Sound: every listed state can be restored" } else { "Not sound: see above" };
        println!("{verdict} ({} read)", counted(files, "file"));
    }
    Ok(if is_sound { CommandOutcome::Good } else { CommandOutcome::Bad })
}

/// Returns whether a running backup of all databases has meanwhile removed `database`, whose last states have
/// expired.
fn has_left(location: &str, key: Option<&'static EncryptionKey>, database: &str) -> bool {
    archive::archives(location, key, false).is_ok_and(|all| all.iter().all(|(name, _)| name != database))
}

fn examine_together(
    archives: impl Iterator<Item = (String, Opener)>,
    depth: Depth,
    shows_progress: bool,
) -> Vec<DatabaseReport> {
    let begin =
        |open: Opener| thread::Builder::new().spawn(move || examine(&*open()?, depth, shows_progress));
    let threads: Vec<_> = archives.map(|(database, open)| (database, begin(open))).collect();
    let reports = threads.into_iter().map(|(database, thread)| {
        let thread = thread.context("cannot start a thread");
        let report = thread.and_then(|thread| thread.join().map_err(|_| anyhow!("its thread has ended"))?);
        report.unwrap_or_else(|problem| DatabaseReport {
            database,
            problems: vec![render(&problem)],
            ..DatabaseReport::default()
        })
    });
    reports.collect()
}

fn examine(archive: &Archive, depth: Depth, shows_progress: bool) -> Result<DatabaseReport> {
    let mut contents = archive.contents()?;
    let mut problems = Vec::new();
    let mut unchecked = None;
    if let Depth::Verify { is_quick } = depth {
        problems = read_all(archive, &contents, shows_progress)?;
        // Leave out the states that a running backup has pruned meanwhile.
        archive.forget_listing();
        let current = archive.contents()?;
        if current.base_backups.first() != contents.base_backups.first() {
            contents = current;
        }
        if problems.is_empty() {
            match check_newest(archive, &contents, is_quick) {
                Ok(verdict) => {
                    if let Some(note) =
                        verdict.fault_note(&format!("The newest state of {}", archive.database()))
                    {
                        print_warning(&note);
                    }
                    unchecked = verdict.unchecked;
                }
                Err(problem) => problems.push(render(&problem)),
            }
        }
    }
    let size_of = |name: &str| contents.file_size(name);
    let range = |RestorableRange { first, last }| {
        let is_inside = |point: Point| (first.index()..=last.index()).contains(&point.index());
        let copies =
            contents.base_backups.iter().filter(|copy| is_inside(**copy)).map(|copy| copy.base_backup_name());
        let pieces = contents
            .change_files
            .iter()
            .filter(|change_file| is_inside(change_file.end))
            .map(|change_file| change_file.name());
        Range {
            first: first.into(),
            last: last.into(),
            size: copies.chain(pieces).map(|name| size_of(&name)).sum(),
        }
    };
    let missing = |gap: BackupGap| GapInfo {
        after: gap.after.into(),
        before: (!gap.is_open).then(|| gap.before.into()),
        text: format!("The backup has {gap}"),
    };
    let copy = |copy: &Point| BaseBackupInfo {
        moment: (*copy).into(),
        size: size_of(&copy.base_backup_name()),
        file: archive.stored_name(&copy.base_backup_name()),
    };
    let retention = archive.retention().read();
    if let Err(problem) = &retention
        && depth != Depth::List
    {
        problems.push(render(problem));
    }
    Ok(DatabaseReport {
        database: archive.database().into(),
        location: Some(archive.location().into()),
        format: Some(archive.version()),
        encrypted: Some(archive.is_encrypted()),
        cluster_id: archive.cluster().ok().flatten().map(|cluster| cluster.to_string()),
        retention: Some(RetentionInfo::of(&retention)),
        size: contents.files.iter().map(|file| file.size).sum(),
        diverged: archive.has_diverged(),
        deleted: contents.deletion().map(PointInfo::from),
        ranges: contents.restorable_ranges().into_iter().map(range).collect(),
        gaps: contents.gaps().into_iter().map(missing).collect(),
        untimed: contents.untimed().into_iter().map(Span::from).collect(),
        copies: contents.base_backups.iter().map(copy).collect(),
        pieces: contents.change_files.len(),
        problems,
        unchecked,
    })
}

/// Reads every file of `contents`, and returns a message for each problem.
fn read_all(archive: &Archive, contents: &BackupContents, shows_progress: bool) -> Result<Vec<String>> {
    let mut progress = ProgressLine::new(&format!("reading {}", archive.location()), shows_progress);
    let total = contents.files.iter().map(|file| file.size).sum();
    let mut done = 0;
    archive.verify(contents, |name| {
        done += contents.file_size(name);
        progress.update(done, total);
    })
}

/// Restores the newest state into a temporary file, and lets SQLite check that file.
fn check_newest(archive: &Archive, contents: &BackupContents, is_quick: bool) -> Result<CheckedFile> {
    let index = contents.restorable_ranges().last().map_or(u64::MAX, |range| range.last.index());
    let partial = PartialFile::temporary()?.unlink()?;
    archive.restore(contents, RestoreTarget::Index(index), &partial.file).map_err(in_tmpdir)?;
    let _progress = ProgressLine::if_slow(&format!("checking the state of index {index}"));
    let checked = partial.check(JournalMode::Delete, Strictness::of_option(is_quick));
    checked.reword(|problem| format!("the state of index {index} {problem}"))
}

impl DatabaseReport {
    fn print(&self) {
        let database = printable(&self.database);
        match self.location.as_ref().zip(self.format) {
            Some((location, format)) => {
                let size = megabytes(self.size);
                let pieces = counted(self.pieces as u64, "change file");
                let cluster =
                    self.cluster_id.as_ref().map(|id| format!(", cluster {id}")).unwrap_or_default();
                let encryption = describe(self.encrypted == Some(true));
                println!(
                    "{database} in {location}: format {format}, {encryption}, {size} MB, {pieces}{cluster}"
                );
            }
            None => println!("{database}"),
        }
        let time = |moment: &PointInfo| format!("{} UTC", moment.time);
        let mut rows = vec![["", "FROM", "TO", "INDEX", "MB"].map(str::to_owned).to_vec()];
        for Range { first, last, size } in &self.ranges {
            let indices = format!("{}-{}", first.index, last.index);
            rows.push(vec!["states".into(), time(first), time(last), indices, megabytes(*size)]);
            for BaseBackupInfo { moment, size, .. } in &self.copies {
                if (first.index..=last.index).contains(&moment.index) {
                    rows.push(vec![
                        "  base".into(),
                        time(moment),
                        String::new(),
                        moment.index.to_string(),
                        megabytes(*size),
                    ]);
                }
            }
        }
        match self.ranges.is_empty() {
            true if self.location.is_some() => {
                println!("No state can be restored: there is no complete base backup")
            }
            true => {}
            false => print!("{}", aligned(rows)),
        }
        if let Some(retention) = &self.retention {
            println!("{}", retention.text);
        }
        for gap in &self.gaps {
            println!("{}", gap.text);
        }
        for span in &self.untimed {
            println!("{}", span.text);
        }
        if let Some(deleted) = &self.deleted {
            println!("The database was deleted by {}", time(deleted));
        }
        if self.diverged {
            println!(
                "The last attempt to continue this backup was refused, because the cluster had another \
                 history: it was a different cluster, or was recovered from an older state"
            );
        }
        if let Some(unchecked) = &self.unchecked {
            println!("{}", unchecked_note("The newest state", unchecked));
        }
        for problem in &self.problems {
            println!("Problem: {problem}");
        }
        println!();
    }
}

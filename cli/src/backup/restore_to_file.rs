//! Restores a past state of a continuous backup into a plain SQLite file, for `dqlite restore --to-file`.
//!
//! The user selects the state by time (`--at`) or by Raft log index (`--index`). This module defines those
//! two options, asks before it replaces an existing file, and prints which state was restored. The module
//! `archive` reconstructs the state. The result gets its final name only after SQLite has checked it, so a
//! failed restore leaves an existing file as it was.

use std::io::{IsTerminal, stdin};
use std::path::Path;

use anyhow::{Result, bail};
use serde::Serialize;

use crate::backup::archive::{self, Archive, RestoreTarget, RestoredState};
use crate::backup::encryption::{EncryptionKey, refuse_age_name};
use crate::backup::partial::{self, PartialFile};
use crate::backup::signals;
use crate::backup::time::{self, utc};
use crate::cluster::status::rough_duration;
use crate::error::reworded;
use crate::output::consent::{self, Consent};
use crate::output::{CommandOutcome, print_json, print_warning};
use crate::sqlite_file::{Strictness, unchecked_note};

/// Options that name a state of a continuous backup.
#[derive(clap::Args)]
pub struct Moment {
    /// Restore the database from a continuous backup as it was at this time. TIME is "now" for the newest
    /// data in the backup, a relative time such as "10 minutes ago", a time in UTC such as "2027-01-31
    /// 14:05:00", or an ISO 8601 time with an offset. A time that the backup does not reach is an error.
    /// `dqlite backup list` shows which times can be restored.
    #[arg(long, value_name = "TIME", conflicts_with = "index", value_parser = wanted_time)]
    at: Option<WantedTime>,
    /// Restore the database from a continuous backup as it was after the transaction with this log index. Use
    /// either this option or --at. `dqlite backup list` shows which indexes can be restored.
    #[arg(long, value_name = "INDEX")]
    index: Option<u64>,
}

#[derive(Clone, Copy)]
struct WantedTime {
    time_ms: u64,
    is_relative: bool,
}

fn wanted_time(text: &str) -> Result<WantedTime> {
    Ok(WantedTime { time_ms: time::parse(text)?, is_relative: time::is_relative(text) })
}

impl Moment {
    /// If `--at` was a relative time such as "10 minutes ago", prints the absolute time. An interrupted
    /// restore must be continued with that absolute time, because the relative time would then mean a
    /// different state.
    pub fn print_absolute_time(&self) {
        if let Some(WantedTime { time_ms, is_relative: true }) = self.at {
            eprintln!("To repeat or continue this restore, use --at \"{} UTC\"", utc(time_ms));
        }
    }

    /// Returns the state that `--at` or `--index` selects, or `None` if neither option was given.
    pub fn target(&self) -> Option<RestoreTarget> {
        self.at.map(|at| RestoreTarget::Time(at.time_ms)).or(self.index.map(RestoreTarget::Index))
    }
}

/// The output of `dqlite restore --to-file --json`.
#[derive(Serialize)]
struct RestoreOutput {
    file: String,
    size: u64,
    index: u64,
    time: String,
    known: String,
    digest: String,
    /// The tables and indexes whose content SQLite could not check, each with the reason.
    unchecked: Option<String>,
}

/// Opens the backup of one database for `dqlite restore`. If `location` is neither a directory nor a URL, the
/// error also explains the options for a source.
pub fn open(location: &str, key: Option<&'static EncryptionKey>) -> Result<Archive> {
    archive::open_one(location, key).map_err(|error| {
        if location.contains("://") || Path::new(location).is_dir() {
            return error;
        }
        let advice = "Name a continuous backup with --from-backup, or a SQLite file with --from-file";
        reworded(error, |problem| format!("{problem}. {advice}"))
    })
}

/// If `target` is the newest state, prints how old that state is. `known_ms` is the time up to which the
/// backup knows the history.
pub fn print_age(target: RestoreTarget, known_ms: u64) {
    if !matches!(target, RestoreTarget::Time(time::NEWEST)) {
        return;
    }
    let age = match time::is_future(known_ms) {
        true => "is in the future, so a clock is or was wrong".into(),
        false => format!("was {} ago", rough_duration(time::now_ms().saturating_sub(known_ms))),
    };
    println!("The backup has all commits up to {} UTC, which {age}", utc(known_ms));
}

/// Restores the state `target` of `archive` into `file`, and prints the result.
pub fn run(
    archive: &Archive,
    file: &Path,
    target: RestoreTarget,
    consent: &Consent,
) -> Result<CommandOutcome> {
    refuse_age_name(file, "A restore writes a plain SQLite file, so choose another name")?;
    let contents = archive.contents_for(target)?;
    // Check that the state exists before asking the user for confirmation.
    contents.plan(target)?;
    // Replace an empty file, such as one from `mktemp`, without asking.
    if !consent.yes && std::fs::metadata(partial::resolve(file)?).is_ok_and(|found| found.len() > 0) {
        if consent.json || !stdin().is_terminal() {
            bail!("{} exists. Name another file, or replace it with --yes", file.display());
        }
        if !consent::is_given(consent, &format!("{} exists and will be replaced.", file.display())) {
            return Ok(CommandOutcome::Bad);
        }
    }
    let partial = PartialFile::create(file)?;
    signals::remove_on_signal(partial.path.clone())?;
    let restored = archive.restore(&contents, target, &partial.file)?;
    restored.print_deletion_hint();
    let RestoredState { index, time_ms, digest, known_ms, .. } = restored;
    let (size, verdict) = partial.complete(Strictness::Lenient, !consent.json)?;
    if let Some(note) = verdict.fault_note("the state") {
        print_warning(&note);
    }
    let unchecked = verdict.unchecked;
    let file = file.display().to_string();
    let time = utc(time_ms);
    let known = utc(known_ms);
    if consent.json {
        print_json(&RestoreOutput {
            file,
            size,
            index,
            time,
            known,
            digest: format!("{digest:016x}"),
            unchecked,
        });
        return Ok(CommandOutcome::Good);
    }
    println!("{file} has the state of index {index}, committed at {time} UTC");
    if let Some(unchecked) = unchecked {
        println!("{}", unchecked_note("The state", &unchecked));
    }
    print_age(target, known_ms);
    Ok(CommandOutcome::Good)
}

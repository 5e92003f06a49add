//! `dqlite restore --at` and `--index`: writes a state of a continuous backup into a plain SQLite file.

use std::path::Path;

use crate::backup::archive::{Archive, Restored, Target, parse_utc, utc};
use crate::backup::copy::{self, JournalMode, Partial};
use crate::output::consent::Consent;
use crate::output::json::Json;
use crate::output::{Outcome, failed};

/// Options that name a state of a continuous backup.
#[derive(clap::Args)]
pub struct Moment {
    /// Write the state of a continuous backup at this time into a plain SQLite file, and change no cluster.
    /// The time is in UTC, as in "2027-01-31 14:05:00", or "now" for the newest state.
    #[arg(long, value_name = "TIME", conflicts_with = "index", value_parser = parse_utc)]
    at: Option<u64>,
    /// Do the same for the state behind the transaction with this index.
    #[arg(long, value_name = "INDEX")]
    index: Option<u64>,
}

impl Moment {
    /// Returns the state that the options name, if they name one.
    pub fn target(&self) -> Option<Target> {
        self.at.map(Target::Time).or(self.index.map(Target::Index))
    }
}

/// Runs the command.
pub fn run(location: &str, file: &Path, target: Target, consent: &Consent) -> Outcome {
    match write_state(location, file, target, consent.json) {
        Ok(()) => Outcome::Good,
        Err(problem) => failed(consent.json, &problem),
    }
}

/// Writes a state of a continuous backup into a plain SQLite file.
fn write_state(location: &str, file: &Path, target: Target, json: bool) -> Result<(), String> {
    let archive = Archive::open(location)?;
    let partial = Partial::create(file)?;
    partial.clear().map_err(|error| format!("{}: {error}", file.display()))?;
    let Restored { index, time_ms, digest, known_ms } = archive.restore(target, &partial.file)?;
    let (size, _) = copy::complete(partial, file, JournalMode::Delete, false, !json)?;
    if json {
        let path = file.display().to_string();
        let members = vec![
            ("file", path.into()),
            ("size", size.into()),
            ("index", index.into()),
            ("time", utc(time_ms).into()),
            ("known", utc(known_ms).into()),
            ("digest", format!("{digest:016x}").into()),
        ];
        println!("{}", Json::Object(members));
        return Ok(());
    }
    println!("{} has the state of index {index}, committed at {} UTC", file.display(), utc(time_ms));
    if let Target::Time(wanted_ms) = target
        && wanted_ms > known_ms
    {
        println!("The backup knows nothing of the time between {} UTC and the wanted one", utc(known_ms));
    }
    Ok(())
}

//! `dqlite restore --from-backup --to-database`: gives a database of a running cluster a state of a
//! continuous backup.

use anyhow::Result;
use serde::Serialize;

use super::delivery::{Delivered, Delivery};
use super::pages::Way;
use crate::backup::archive::{Archive, Restored, Target};
use crate::backup::partial::Partial;
use crate::backup::state;
use crate::backup::time::utc;
use crate::cluster::arguments::ClusterArguments;
use crate::output::consent::Consent;
use crate::output::print_json;

/// Point-in-time recovery of one database.
pub struct Recovery<'a> {
    pub cluster: &'a ClusterArguments,
    pub archive: Archive,
    pub target: Target,
    pub database: &'a str,
    pub way: &'a Way,
    /// Whether the database may have other tables and views. In the positional form `--yes` is not enough:
    /// scripts for 0.1.0 have it in the same command line, to replace a file.
    pub replaces: bool,
    pub consent: Consent,
}

/// Result of the command.
#[derive(Serialize)]
struct Recovered<'a> {
    result: &'static str,
    database: &'a str,
    index: u64,
    /// Time at which the state was committed.
    time: String,
    /// Time up to which the backup knows that this was the newest state.
    known: String,
    #[serde(flatten)]
    delivered: Delivered,
}

impl Recovery<'_> {
    /// Restores the state, and prints the result.
    pub fn run(self) -> Result<()> {
        let Recovery { cluster, archive, target, database, way, replaces, consent } = self;
        let json = consent.json;
        let contents = archive.contents()?;
        let file = Partial::temporary()?.without_name()?;
        let restored = archive.restore(&contents, target, &file.file)?;
        restored.tell_deletion();
        let Restored { index, time_ms, known_ms, .. } = restored;
        let time = utc(time_ms);
        let known = utc(known_ms);
        // This comes before the question, because it may change the answer.
        if !json && let Some(note) = state::unknown_time_note(target, known_ms) {
            println!("{note}");
        }
        let origin = &format!("the state of {} at index {index} ({time} UTC)", archive.database());
        let advice = "Name a new database. To replace this one, use --from-backup PLACE --to-database NAME";
        let refusal = if replaces { None } else { Some(advice) };
        let delivered = Delivery { cluster, database, origin, way, consent, refusal }.run(&file)?;
        if json {
            print_json(&Recovered { result: "done", database, index, time, known, delivered });
        } else {
            delivered.print(&format!("The database {database} has {origin}"));
        }
        Ok(())
    }
}

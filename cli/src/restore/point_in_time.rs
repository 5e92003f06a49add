//! Restores one database of a running cluster to an earlier point in time, from a backup.
//!
//! This is `dqlite restore --from-backup LOCATION --at TIME --to-database NAME`. LOCATION is a directory or
//! S3 bucket with a *continuous backup*, which consists of base backups of the database and the transactions
//! that followed them.
//!
//! The module replays the backup up to the requested time or Raft log index, into a temporary SQLite file.
//! Then [`TemporaryFileRestore`] checks that file, asks the user before it replaces existing tables, and
//! uploads the file. Clients of the database see either its old content or the complete restored state.

use anyhow::Result;
use serde::Serialize;

use super::temporary_file::{RestoreSummary, TemporaryFileRestore};
use crate::backup::archive::{Archive, RestoreTarget, RestoredState};
use crate::backup::partial::{PartialFile, in_tmpdir};
use crate::backup::restore_to_file;
use crate::backup::time::utc;
use crate::cluster::arguments::ClusterArguments;
use crate::import::ImportOptions;
use crate::output::consent::Consent;
use crate::output::print_json;

/// The parameters of a point-in-time restore of one database.
pub struct PointInTimeRestore<'a> {
    pub cluster: &'a ClusterArguments,
    pub archive: Archive,
    pub target: RestoreTarget,
    pub database: &'a str,
    pub import_options: &'a ImportOptions,
    pub consent: Consent,
}

/// The output of the command with `--json`.
#[derive(Serialize)]
struct PointInTimeOutput<'a> {
    result: &'static str,
    database: &'a str,
    index: u64,
    /// Time at which the restored state was committed.
    time: String,
    /// Time up to which the backup knows the database's history.
    known: String,
    #[serde(flatten)]
    delivered: RestoreSummary,
}

impl PointInTimeRestore<'_> {
    /// Rebuilds the requested state, restores it into the database, and prints the result.
    pub fn run(self) -> Result<()> {
        let PointInTimeRestore { cluster, archive, target, database, import_options, consent } = self;
        let json = consent.json;
        let contents = archive.contents_for(target)?;
        let file = PartialFile::temporary()?.unlink()?;
        let restored = archive.restore(&contents, target, &file.file).map_err(in_tmpdir)?;
        restored.print_deletion_hint();
        let RestoredState { index, time_ms, known_ms, .. } = restored;
        let time = utc(time_ms);
        let known = utc(known_ms);
        // The age comes before the confirmation, because it may change the user's answer.
        if !json {
            restore_to_file::print_age(target, known_ms);
        }
        let origin = &format!("the state of {} at index {index} ({time} UTC)", archive.database());
        let delivered =
            TemporaryFileRestore { cluster, database, origin, import_options, consent }.run(&file)?;
        if json {
            print_json(&PointInTimeOutput { result: "done", database, index, time, known, delivered });
        } else {
            delivered.print(&format!("The database {database} has {origin}"));
        }
        Ok(())
    }
}

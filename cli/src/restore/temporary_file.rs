//! Restores a temporary SQLite file, which the `dqlite` command has just produced, into a database of a
//! cluster.
//!
//! Two commands end with this step. `dqlite database copy` has downloaded another database into the file, and
//! `dqlite restore --from-backup` has rebuilt the file from a backup. This module checks the file for damage,
//! asks the user before it replaces existing tables, and uploads the file.
//!
//! A command may be interrupted after its final commit, and then be run again. So before it asks, this module
//! checks whether the database already has exactly the pages of the file. If so, the command succeeds without
//! a question and without a change.

use anyhow::{Context, Result, bail};
use serde::Serialize;

use super::destination::{ExistingContent, RestoreDestination};
use crate::backup::partial::PartialFile;
use crate::cluster::arguments::ClusterArguments;
use crate::import::ImportOptions;
use crate::import::source::SourceFile;
use crate::output::consent::{self, Consent};
use crate::output::printable;
use crate::output::progress::{counted, megabytes};
use crate::sqlite_file::Strictness;

/// The parameters for restoring a temporary file into a database.
pub struct TemporaryFileRestore<'a> {
    pub cluster: &'a ClusterArguments,
    pub database: &'a str,
    /// Describes the content of the file in messages, because the name of a temporary file would mean nothing
    /// to the user.
    pub origin: &'a str,
    pub import_options: &'a ImportOptions,
    pub consent: Consent,
}

/// Summary of a successful restore, which is part of the command's JSON output.
#[derive(Serialize)]
pub struct RestoreSummary {
    tables: u64,
    /// Size of the content in bytes, without free pages.
    size: u64,
    /// Messages for the user about what was not copied or not checked.
    notes: Vec<String>,
}

impl RestoreSummary {
    /// Prints `beginning`, followed by the number of tables and the size. The notes go to standard error.
    pub fn print(&self, beginning: &str) {
        println!("{}: {}, {} MB", printable(beginning), counted(self.tables, "table"), megabytes(self.size));
        for note in &self.notes {
            eprintln!("{}", printable(note));
        }
    }
}

impl TemporaryFileRestore<'_> {
    /// Checks the file, and restores it into the database. A file without tables is refused.
    pub fn run(&self, file: &PartialFile) -> Result<RestoreSummary> {
        let path = &file.path;
        let TemporaryFileRestore { cluster, database, origin, import_options, .. } = *self;
        let shows_progress = !self.consent.json;
        let source = SourceFile::of(file, origin, Strictness::Lenient, shows_progress)?;
        if source.objects.is_empty() {
            bail!("{origin} has no tables, as after `database reset` or `drop`. Nothing was changed");
        }
        let tables = source.user_tables().count() as u64;
        let delivered = |notes| RestoreSummary { tables, size: source.size, notes };
        let destination = RestoreDestination::new(cluster, database)?;
        let mut existing = ExistingContent::Kept;
        if let Some(content) = destination.content(&source)? {
            // This run may be the retry of a run that committed but could not report its success.
            if let Some(notes) = destination.matches_already(&source, path, import_options)? {
                return Ok(delivered(notes));
            }
            destination.warn_of_holders(&[database]);
            self.allow_replacement(&content)?;
            existing = ExistingContent::Replaced;
        }
        let notes = destination.fill(&source, path, import_options, existing, shows_progress)?;
        notes.map(delivered).with_context(|| {
            format!("{database} was not changed: another client has created tables in it meanwhile")
        })
    }

    /// Asks the user whether the file may replace the database's `content`, which describes its tables and
    /// views. Fails if the user declines.
    fn allow_replacement(&self, content: &str) -> Result<()> {
        let TemporaryFileRestore { database, origin, .. } = self;
        consent::demand(&self.consent, &format!("{database} has {content}, which {origin} will replace."))
    }
}

//! Implements `dqlite link --move`, which moves an application's SQLite file into a cluster.
//!
//! The command copies the file's content into a database of the cluster. Then it replaces the file with a
//! *[link file]*, a small text file that names that database. An SQLite extension in the application reads
//! the link file and connects to the cluster. No committed transaction may be lost, even if the application
//! is started during the move or the command is interrupted. The steps are:
//!
//! 1. Take SQLite's exclusive lock on the file, and hold it to the end, so that nobody can commit to the
//!    file.
//! 2. Make a local copy of the file, which remains as a backup under a name with `.before-dqlite`.
//! 3. Upload that copy into the cluster, and verify the result.
//! 4. Rename the link file over the original file.
//!
//! Until the rename, the original file remains the application's database, so an interruption loses nothing.
//! If the command is run again, it compares checksums to find out how much of the file the cluster already
//! has, and uploads only the rest.
//!
//! [link file]: ../../../docs/internals/glossary.md#link-file

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow};
use dqlite::tooling::link_files::Uri;
use dqlite::tooling::page_copy::PageCopy;

use super::access::FileAccess;
use super::cluster_id;
use super::locked_file::LockedOriginal;
use super::writing::PreparedLink;
use crate::backup::partial::PartialFile;
use crate::backup::signals;
use crate::cluster::arguments::{ClusterArguments, explained_read, runtime};
use crate::error::{Reword, followed_by};
use crate::files::{beside, remove_side_files};
use crate::import::ImportOptions;
use crate::import::source::SourceFile;
use crate::interruption::{Leftover, uninterrupted};
use crate::output::progress::ProgressLine;
use crate::restore::{ExistingContent, RestoreDestination};
use crate::sqlite_file::Strictness;

/// Part of the name of the local copy that is kept beside the link file.
const KEPT: &str = ".before-dqlite";

/// The parameters of `dqlite link --move`.
pub struct MoveIn<'a> {
    pub cluster: &'a ClusterArguments,
    /// Canonical path of the SQLite file.
    pub path: &'a Path,
    /// Whether the file may replace a database that has different content (`--yes`).
    pub replaces: bool,
    /// Whether the cluster had no id at the first contact, so that the move must wait for the id before it
    /// writes the link file.
    pub awaits_id: bool,
    pub shows_progress: bool,
}

/// Result of a successful move.
pub struct Moved {
    /// Path of the local copy of the file, as it was at the time of the move.
    pub kept: PathBuf,
    /// Messages for the user about what was not copied or not checked.
    pub notes: Vec<String>,
}

/// Returns the advice for an SQLite file at `path` whose database is in the cluster already. Such a file is
/// usually an old copy on a second machine.
pub fn putting_aside(path: &Path) -> String {
    format!(
        "To use the database in the cluster, put {} aside: move it to another directory, with its -wal, -shm \
         and -journal files, and then run `dqlite link` without --move.",
        path.display()
    )
}

impl MoveIn<'_> {
    /// Moves the file into the database that `uri` names, and replaces the file with a link file. Adds to
    /// `uri` the path of the link file, and the cluster id if `awaits_id` is set.
    pub fn run(&self, uri: &mut Uri) -> Result<Moved> {
        let shown = self.path.display();
        let stays = |problem: anyhow::Error| followed_by(problem, &format!("{shown} was not moved"));
        let original = LockedOriginal::lock(self.path).map_err(stays)?;
        let mut left = None;
        let prepared = self.prepare(&original, uri, &mut left).map_err(stays);
        let (moved, link) = prepared.map_err(|problem| match &left {
            Some(left) => left.after(problem),
            None => problem,
        })?;
        // Remove the `-wal`, `-shm` and `-journal` files. They hold no transactions any more, and SQLite must
        // not apply them to the link file.
        remove_side_files(self.path);
        drop(left);
        let replaced = uninterrupted(|| {
            let published = link.publish();
            // Call `invalidate_if_unlinked` even after an error, because `publish` can fail after it has
            // replaced the file.
            let retired = original.invalidate_if_unlinked();
            published.and(retired)
        });
        replaced.reword(|error| {
            format!(
                "the data was copied into the database {} and into the file {}, but the link file {shown} \
                 cannot be written: {error}. Correct the cause, and run the command again",
                uri.name,
                moved.kept.display()
            )
        })?;
        Ok(moved)
    }

    /// Does every step except the final rename, and returns the link file under its temporary name.
    ///
    /// Once the cluster has the content, `left` is set to a message that says so. That message is printed if
    /// the command then fails or receives a signal.
    fn prepare(
        &self,
        original: &LockedOriginal,
        uri: &mut Uri,
        left: &mut Option<Leftover>,
    ) -> Result<(Moved, PreparedLink)> {
        let access = FileAccess::of(self.path)?;
        let kept = self.name_of_copy();
        let unwritable = || format!("cannot write {}", kept.display());
        let mut copy = PartialFile::create(&kept)?;
        signals::remove_on_signal(copy.path.clone())?;
        access.demand_owner(&copy.file, self.path)?;
        let progress = ProgressLine::if_slow(&format!("writing {}", kept.display()));
        original.copy_to(&copy.file).with_context(unwritable)?;
        drop(progress);
        self.check_writable(&uri.name)?;
        let notes = self.restore(&uri.name, &copy.path)?;
        *left = Some(Leftover::new(format!(
            "The database {} keeps a copy of the file, but the file was not yet replaced with a link file. \
             Run the command again to finish the move",
            uri.name
        )));
        remove_side_files(&copy.path);
        if self.awaits_id {
            cluster_id::add_when_settled(self.cluster, uri)?;
        }
        let link = PreparedLink::new(self.path, uri, Some(&access));
        let link = link.context("cannot write the link")?;
        original.check_alone()?;
        access.give_rights(&copy.file).and_then(|()| copy.rename()).with_context(unwritable)?;
        Ok((Moved { kept, notes }, link))
    }

    /// Fails if the certificate does not allow writing pages, which the application will have to do through
    /// the link file. The upload would not reveal this problem, because it would fall back to SQL.
    fn check_writable(&self, database: &str) -> Result<()> {
        let db = self.cluster.client()?.database(database);
        match runtime()?.block_on(async { PageCopy::new(&db).lock().await }) {
            Ok(Some(_)) => Ok(()),
            Ok(None) => Err(anyhow!(
                "a SQLite program could not write with this certificate: it lacks the right admin, or \
                     write-pages for this database"
            )),
            Err(error) => Err(explained_read(error)),
        }
    }

    /// Returns the first unused name among `app.db.before-dqlite.db`, `app.db.before-dqlite-2.db`, and so on.
    /// The name begins and ends like the original, so that a web server's rule which hides `app.db*` or
    /// `*.db` hides the copy too.
    fn name_of_copy(&self) -> PathBuf {
        let suffix = self.path.extension().map_or(String::new(), |suffix| format!(".{}", suffix.display()));
        let mut name = beside(self.path, &format!("{KEPT}{suffix}"));
        let mut number = 1;
        while name.symlink_metadata().is_ok() {
            number += 1;
            name = beside(self.path, &format!("{KEPT}-{number}{suffix}"));
        }
        name
    }

    /// Uploads `copy`, the local copy that no other process uses, into the database. Returns messages about
    /// what was not copied or not checked.
    fn restore(&self, database: &str, copy: &Path) -> Result<Vec<String>> {
        let source =
            SourceFile::open_as(copy, &self.path.to_string_lossy(), Strictness::Strict, self.shows_progress)?;
        let destination = RestoreDestination::new(self.cluster, database)?;
        let has_content = destination.content(&source)?.is_some();
        if has_content {
            destination.warn_of_holders(&[database]);
        }
        let existing =
            if has_content && self.replaces { ExistingContent::Replaced } else { ExistingContent::Kept };
        let import_options = ImportOptions::repeatable();
        let notes = destination.fill(&source, copy, &import_options, existing, self.shows_progress)?;
        notes.with_context(|| {
            format!(
                "the database {database} exists, and differs from the file. {} If the file belongs to \
                 another application, choose another database name. Only if the file should replace all data \
                 in the database: stop the application on all machines, save the database with `dqlite \
                 backup`, and add --yes",
                putting_aside(self.path)
            )
        })
    }
}

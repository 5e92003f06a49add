//! `dqlite link --move`: moves a SQLite file into the cluster, and leaves the link in its place.
//!
//! The file is locked from the first step to the last, and one rename replaces it. Until then it is the
//! database of its program, whatever interrupts the command. A retry finds its pages in the cluster.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow};
use dqlite::tooling::link_files::Uri;
use dqlite::tooling::page_copy::PageCopy;

use super::access::Access;
use super::cluster_id;
use super::original::Original;
use super::writing::Prepared;
use crate::backup::partial::Partial;
use crate::backup::signals;
use crate::cluster::arguments::{ClusterArguments, explained_read, runtime};
use crate::error::{Reword, followed_by};
use crate::files::{beside, remove_companions};
use crate::halfway::{Leftover, uninterrupted};
use crate::import::Way;
use crate::import::restore::{Destination, Existing};
use crate::import::source::Source;

/// End of the name of the copy that stays beside the link.
const KEPT: &str = ".before-dqlite";

/// Move of a file.
pub struct Move<'a> {
    pub cluster: &'a ClusterArguments,
    /// Canonical path of the file.
    pub path: &'a Path,
    /// Whether other content of the database may be replaced.
    pub replaces: bool,
    /// Whether the link needs the id of the cluster, which has none yet.
    pub awaits_id: bool,
    pub shows_progress: bool,
}

/// Result of a move.
pub struct Moved {
    /// Copy of the file as it was moved.
    pub kept: PathBuf,
    /// Sentences about what is not carried over or not checked.
    pub notes: Vec<String>,
}

impl Move<'_> {
    /// Moves the file into the database of this URI, to which it adds the path of the link.
    pub fn run(&self, uri: &mut Uri) -> Result<Moved> {
        let shown = self.path.display();
        let stays = |problem: anyhow::Error| followed_by(problem, &format!("{shown} was not moved"));
        let original = Original::lock(self.path).map_err(stays)?;
        let mut left = None;
        let prepared = self.prepare(&original, uri, &mut left).map_err(stays);
        let (moved, link) =
            prepared.map_err(|problem| left.iter().fold(problem, |problem, left| left.after(problem)))?;
        // They have no transactions any more, and SQLite must not take them for those of the link.
        remove_companions(self.path);
        drop(left);
        let replaced = uninterrupted(|| link.publish().and(original.retire()));
        replaced.reword(|error| {
            format!(
                "{} has all of the file, and so has {}, but {shown} cannot be written: {error}. Run it again",
                uri.name,
                moved.kept.display()
            )
        })?;
        Ok(moved)
    }

    /// Does all but the replacement of the file. `left` tells of the database once that has its content.
    fn prepare(
        &self,
        original: &Original,
        uri: &mut Uri,
        left: &mut Option<Leftover>,
    ) -> Result<(Moved, Prepared)> {
        let access = Access::of(self.path)?;
        let kept = self.name_of_copy();
        let unwritable = || format!("cannot write {}", kept.display());
        let mut copy = Partial::create(&kept)?;
        signals::remove_at_the_end(copy.path.clone())?;
        access.demand_owner(&copy.file, self.path)?;
        original.copy_to(&copy.file).with_context(unwritable)?;
        self.check_writable(&uri.name)?;
        let notes = self.restore(&uri.name, &copy.path)?;
        *left = Some(Leftover::new(format!(
            "The database {} keeps a copy of the file, which is no link yet. Run the command again to go on",
            uri.name
        )));
        remove_companions(&copy.path);
        if self.awaits_id {
            cluster_id::add_when_settled(self.cluster, uri)?;
        }
        let link = Prepared::new(self.path, uri, Some(&access));
        let link = link.context("cannot write the link")?;
        original.check_alone()?;
        access.give_rights(&copy.file).and_then(|()| copy.rename()).with_context(unwritable)?;
        Ok((Moved { kept, notes }, link))
    }

    /// Fails if the program could not write through the link. A restore would still succeed, through SQL.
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

    /// Returns a name that no file has.
    fn name_of_copy(&self) -> PathBuf {
        let mut name = beside(self.path, KEPT);
        let mut number = 1;
        while name.symlink_metadata().is_ok() {
            number += 1;
            name = beside(self.path, &format!("{KEPT}-{number}"));
        }
        name
    }

    /// Gives the database the content of the copy, which nobody else knows. Returns the notes of that.
    fn restore(&self, database: &str, copy: &Path) -> Result<Vec<String>> {
        let source = Source::open_as(copy, &self.path.to_string_lossy(), self.shows_progress)?;
        let destination = Destination::new(self.cluster, database)?;
        let existing = match destination.content(&source)? {
            Some(_) if self.replaces => Existing::Replaced,
            _ => Existing::Kept,
        };
        let way = Way::repeatable();
        let notes = destination.fill(&source, copy, &way, existing, self.shows_progress)?;
        notes.with_context(|| {
            format!(
                "the database {database} exists, and differs from the file. Name another one, or save it \
                 with `backup` and let --yes replace it"
            )
        })
    }
}

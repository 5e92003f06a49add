//! Way of a database that the program has fetched itself, from a backup or from a cluster, through a
//! temporary file into a database of a cluster.

use anyhow::{Context, Result, anyhow, bail};
use serde::Serialize;

use super::pages::Way;
use super::restore::{Destination, Existing};
use super::source::Source;
use crate::backup::partial::Partial;
use crate::cluster::arguments::ClusterArguments;
use crate::output::consent::{self, Consent};
use crate::output::printable;
use crate::output::progress::{counted, megabytes};

/// Job of giving a database the content of a temporary file.
pub struct Delivery<'a> {
    pub cluster: &'a ClusterArguments,
    pub database: &'a str,
    /// Words for the content of the file, whose name means nothing to the user.
    pub origin: &'a str,
    pub way: &'a Way,
    pub consent: Consent,
    /// Advice in place of the question, if other tables and views must not be replaced.
    pub refusal: Option<&'a str>,
}

/// Result of a delivery.
#[derive(Serialize)]
pub struct Delivered {
    tables: u64,
    /// Size of the content in bytes.
    size: u64,
    /// Sentences about what is not carried over or not checked.
    notes: Vec<String>,
}

impl Delivered {
    /// Prints the result for people, after the beginning of a sentence.
    pub fn print(&self, beginning: &str) {
        println!("{}: {}, {} MB", printable(beginning), counted(self.tables, "table"), megabytes(self.size));
        self.notes.iter().for_each(|note| eprintln!("{}", printable(note)));
    }
}

impl Delivery<'_> {
    /// Checks the file, and restores it.
    pub fn run(&self, file: &Partial) -> Result<Delivered> {
        let path = &file.path;
        let Delivery { cluster, database, origin, way, .. } = *self;
        let shows_progress = !self.consent.json;
        let source = Source::of(file, origin, shows_progress)?;
        if source.objects.is_empty() {
            bail!("{origin} has no tables, as after `database reset` or `drop`. Nothing was changed");
        }
        let tables = source.user_tables().count() as u64;
        let delivered = |notes| Delivered { tables, size: source.size, notes };
        let destination = Destination::new(cluster, database)?;
        let mut existing = Existing::Kept;
        if let Some(content) = destination.content(&source)? {
            // The command may be a retry of one whose end nobody has seen.
            if let Some(notes) = destination.recognise(&source, path, way)? {
                return Ok(delivered(notes));
            }
            self.allow_replacement(&content)?;
            existing = Existing::Replaced;
        }
        let notes = destination.fill(&source, path, way, existing, shows_progress)?;
        notes.map(delivered).with_context(|| {
            format!("{database} was not changed: another client has created tables in it meanwhile")
        })
    }

    /// Fails unless the file may take the place of this `content`.
    fn allow_replacement(&self, content: &str) -> Result<()> {
        let Delivery { database, origin, .. } = self;
        let found = format!("{database} has {content}");
        match self.refusal {
            Some(advice) => Err(anyhow!("{found}. Nothing was changed. {advice}")),
            None => consent::demand(&self.consent, &format!("{found}, which {origin} will replace.")),
        }
    }
}

//! Implements `dqlite database copy`, which gives one database of a cluster the content of another.
//!
//! The servers have no request that copies a database, so the command combines a backup with a restore. It
//! downloads a consistent state of the source database into a temporary file, as `dqlite backup` does. Then
//! it checks that file and uploads it into the target database, as `dqlite restore` does. Clients can use the
//! source database throughout, and clients of the target database see either its old content or the complete
//! copy.

use anyhow::{Result, bail};
use serde::Serialize;

use super::list::{demand_existing, shown};
use crate::backup::copy::copy;
use crate::backup::partial::{PartialFile, in_tmpdir};
use crate::cluster::arguments::{ClusterArguments, runtime};
use crate::extensions::ExtensionArguments;
use crate::files::refuse_link_as_database;
use crate::import::ImportOptions;
use crate::import::temporary_file::{RestoreSummary, TemporaryFileRestore};
use crate::output::consent::Consent;
use crate::output::print_json;

/// Gives a database the content of another one
///
/// The copy has the pages of SOURCE after one committed transaction, and all that was committed before the
/// command began. Clients read and write SOURCE meanwhile. TARGET changes with one commit, as with `restore`.
/// The data pass through a file in TMPDIR, which SQLite checks. An interrupted command may be run again.
#[derive(clap::Args)]
pub struct DatabaseCopyArguments {
    #[command(flatten)]
    cluster: ClusterArguments,
    /// Name of the database that is copied
    source: String,
    /// Name of the copy. It is created if it does not exist
    target: String,
    #[command(flatten)]
    way: ImportOptions,
    #[command(flatten)]
    extensions: ExtensionArguments,
    /// Replace the tables and views of TARGET without a question
    #[arg(long)]
    yes: bool,
    /// Print one JSON object
    #[arg(long)]
    pub(super) json: bool,
}

/// The output of `database copy --json`.
#[derive(Serialize)]
struct DatabaseCopyOutput<'a> {
    result: &'static str,
    source: &'a str,
    database: &'a str,
    /// Raft log index of the copied state of the source database. `None` if the leader runs C dqlite, which
    /// does not report the index.
    index: Option<u64>,
    #[serde(flatten)]
    delivered: RestoreSummary,
}

impl DatabaseCopyArguments {
    pub(super) fn run(&self) -> Result<()> {
        let DatabaseCopyArguments { cluster, source, target, way, extensions, yes, json } = self;
        let origin = shown(source);
        if source == target {
            bail!("{origin} cannot be copied onto itself: give the copy another name");
        }
        refuse_link_as_database(target)?;
        extensions.load()?;
        let client = cluster.client()?;
        if runtime()?.block_on(demand_existing(cluster, &client, source))?.is_none() {
            bail!("{origin} has no tables, so there is nothing to copy");
        }
        let file = PartialFile::temporary()?;
        let position = copy(&client.database(source), &file, !json).map_err(in_tmpdir)?;
        let consent = Consent { yes: *yes, json: *json };
        let delivery =
            TemporaryFileRestore { cluster, database: target, origin: &origin, way, consent, refusal: None };
        let delivered = delivery.run(&file)?;
        if *json {
            let index = position.map(|position| position.index);
            print_json(&DatabaseCopyOutput { result: "done", source, database: target, index, delivered });
        } else {
            delivered.print(&format!("{} is a copy of {origin}", shown(target)));
        }
        Ok(())
    }
}

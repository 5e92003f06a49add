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
use crate::output::consent::Consent;
use crate::output::print_json;
use crate::restore::temporary_file::{RestoreSummary, TemporaryFileRestore};

/// Copies a database to another database in the same cluster
///
/// The copy is consistent, and includes every transaction that was committed before the command started.
/// Clients can read and write SOURCE while the command runs. TARGET receives the new content in a single
/// commit, as with `dqlite restore`.
///
/// The command downloads SOURCE into a temporary file in TMPDIR, checks that file with SQLite, and uploads it
/// into TARGET. If the command is interrupted, run it again.
///
/// Example: dqlite database copy -s 10.0.0.1:9001 shop shop-test
#[derive(clap::Args)]
pub struct DatabaseCopyArguments {
    #[command(flatten)]
    pub(super) cluster: ClusterArguments,
    /// Name of the database to copy
    source: String,
    /// Name of the database that receives the copy. This database is created if it does not exist
    target: String,
    #[command(flatten)]
    import_options: ImportOptions,
    #[command(flatten)]
    extensions: ExtensionArguments,
    /// If the database TARGET already has tables or views, replace its content without asking for
    /// confirmation
    #[arg(long)]
    yes: bool,
    /// Print the result as JSON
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
        let DatabaseCopyArguments { cluster, source, target, import_options, extensions, yes, json } = self;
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
            TemporaryFileRestore { cluster, database: target, origin: &origin, import_options, consent };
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

//! Defines the options of `dqlite restore`, and restores an SQLite file into a database.
//!
//! For a file, this module asks the user before existing tables are replaced, and then passes the file to
//! [`RestoreDestination`].
//!
//! The command can also restore an earlier state from a backup instead of a file. [`run`] passes that work to
//! other modules. [`PointInTimeRestore`] restores one database of the cluster, [`AllDatabases`] restores all
//! databases, and the module [`restore_to_file`] writes the restored state to a local SQLite file.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::Path;

use anyhow::{Context, Result};
use serde::Serialize;

use super::all_databases::AllDatabases;
use super::destination::{ExistingContent, RestoreDestination};
use super::operands::{Job, Operands};
use super::point_in_time::PointInTimeRestore;
use crate::backup::encryption::{self, EncryptionKey, KeyArgument};
use crate::backup::partial::PartialFile;
use crate::backup::restore_to_file;
use crate::cluster::arguments::ClusterArguments;
use crate::error::render;
use crate::extensions::ExtensionArguments;
use crate::import::ImportOptions;
use crate::import::source::SourceFile;
use crate::output::consent::{self, Consent};
use crate::output::progress::{ProgressLine, counted, megabytes};
use crate::output::{CommandOutcome, failed, print_json, printable};
use crate::sqlite_file::Strictness;
use crate::subcommand::{ClusterUse, Properties, Subcommand};

/// Size in bytes of the buffer through which a decrypted file is written.
const BUFFER_SIZE: usize = 1 << 20;

const USAGE: &str = "dqlite restore [OPTIONS] -s <ADDRESS,...> --from-file <FILE> --to-database <NAME>
       dqlite restore [OPTIONS] -s <ADDRESS,...> --from-backup <LOCATION> --at <TIME> --to-database <NAME>
       dqlite restore [OPTIONS] -s <ADDRESS,...> --from-backup <LOCATION> --at <TIME> --all
       dqlite restore [OPTIONS] --from-backup <LOCATION> --at <TIME> --to-file <FILE>";

/// Restores a database from a SQLite file or from a continuous backup
///
/// A restore replaces the whole content of the destination. If the destination is a database that has tables,
/// or a file that exists, the command asks for confirmation unless you pass --yes. To add tables and rows to
/// a database instead of replacing its content, use `dqlite load`.
///
/// The restore of a database is atomic. Clients read the old content until the restore commits, and after an
/// interruption the database has either all of the old content or all of the new content. During the restore,
/// other writers wait or fail with "database is locked". If the source file is damaged, the command fails and
/// the database keeps its content.
///
/// The command normally copies the pages of the source file unchanged. The nodes execute no SQL for this, so
/// the restore works even if the schema uses functions or extensions that the nodes lack. If a page-by-page
/// restore into a new or empty database is interrupted, run the same command again to resume it.
///
/// A restore normally copies database pages directly. That is not possible if the leader runs C dqlite, or if
/// your TLS certificate lacks the access right named write-pages. The command then copies the content with
/// SQL statements, and compares the result with the source. This method is limited to 480 MB.
///
/// Example: dqlite restore -s 10.0.0.1:9001 --from-file shop.db --to-database shop
///
/// Example: dqlite restore --from-backup shop-backup --at now --to-file newest.db
#[derive(clap::Args)]
#[command(override_usage = USAGE)]
pub struct RestoreArguments {
    #[command(flatten)]
    cluster: ClusterArguments,
    #[command(flatten)]
    operands: Operands,
    #[command(flatten)]
    import_options: ImportOptions,
    #[command(flatten)]
    encryption: KeyArgument,
    #[command(flatten)]
    extensions: ExtensionArguments,
    /// Check the source file with SQLite's PRAGMA quick_check instead of PRAGMA integrity_check, and so
    /// accept a file whose indexes do not match their tables. A continuous backup is restored without this
    /// option, with a warning
    #[arg(long)]
    quick: bool,
    /// Overwrite an existing database or file without asking for confirmation
    #[arg(long)]
    yes: bool,
    /// Print the result as one JSON object
    #[arg(long)]
    json: bool,
}

/// The result of restoring a file, which is also the output with `--json`.
#[derive(Serialize)]
struct RestoreFileOutput<'a> {
    database: &'a str,
    file: String,
    tables: u64,
    /// Size of the content in bytes, without free pages.
    size: u64,
    /// Messages for the user about what was not copied or not checked.
    notes: Vec<String>,
}

impl Subcommand for RestoreArguments {
    fn properties(&mut self) -> Properties<'_> {
        let writes_file = self.operands.to_file.is_some();
        let properties = match writes_file {
            true => Properties::default(),
            false => Properties::connecting(&mut self.cluster, ClusterUse::Destroys),
        };
        properties
            .opening_sqlite_files()
            .unused_if(
                writes_file,
                &["servers", "timeout", "cert", "key", "sql", "piece-pages"],
                "--to-file writes a local file. To restore into a cluster, use --to-database",
            )
            .unused_if(
                self.operands.from_backup.is_some(),
                &["quick"],
                "a state of a continuous backup is restored even if its indexes do not match their tables",
            )
    }
}

/// Runs `dqlite restore`, and prints its result or its error.
pub fn run(arguments: &RestoreArguments) -> CommandOutcome {
    let key = match arguments.extensions.load().and_then(|()| arguments.encryption.load()) {
        Ok(key) => key,
        Err(problem) => return failed(arguments.json, &render(&problem)),
    };
    let RestoreArguments { cluster, operands, import_options, .. } = arguments;
    let json = arguments.json;
    let consent = Consent { yes: arguments.yes, json };
    let done = operands.job().and_then(|job| match job {
        Job::FileToDatabase { file, database } => Ok(restore_file(arguments, file, key, database)),
        Job::BackupToFile { location, target, file } => {
            restore_to_file::run(&restore_to_file::open(location, key)?, file, target, &consent)
        }
        Job::BackupToCluster { location, target } => {
            AllDatabases { cluster, location, key, target, import_options, consent }.run()
        }
        Job::BackupToDatabase { location, target, database } => {
            let archive = restore_to_file::open(location, key)?;
            let recovery = PointInTimeRestore { cluster, archive, target, database, import_options, consent };
            recovery.run().map(|()| CommandOutcome::Good)
        }
    });
    done.unwrap_or_else(|problem| failed(json, &printable(&render(&problem))))
}

/// Restores an SQLite file into a database, and prints the result. With a `key`, the file is decrypted first.
fn restore_file(
    arguments: &RestoreArguments,
    file: &Path,
    key: Option<&EncryptionKey>,
    database: &str,
) -> CommandOutcome {
    let name = file.to_string_lossy();
    let strictness = Strictness::of_option(arguments.quick);
    let restored = match key {
        Some(key) => decrypt(file, key).and_then(|plain| {
            let source = SourceFile::of(&plain, &name, strictness, !arguments.json)?;
            restore(arguments, &source, &plain.path, &name, database)
        }),
        None => SourceFile::open_as(file, &name, strictness, !arguments.json)
            .and_then(|source| restore(arguments, &source, file, &name, database)),
    };
    match restored {
        Ok(Some(restored)) if arguments.json => print_json(&restored),
        Ok(Some(RestoreFileOutput { database, file, tables, size, notes })) => {
            println!(
                "{database} has the content of {file}: {}, {} MB",
                counted(tables, "table"),
                megabytes(size)
            );
            for note in notes {
                eprintln!("{note}");
            }
        }
        Ok(None) => return CommandOutcome::Bad,
        Err(problem) => return failed(arguments.json, &render(&problem)),
    }
    CommandOutcome::Good
}

/// Decrypts the file at `path` into an unlinked temporary file.
fn decrypt(path: &Path, key: &EncryptionKey) -> Result<PartialFile> {
    let _progress = ProgressLine::if_slow(&format!("decrypting {}", path.display()));
    let plain = PartialFile::temporary()?.unlink()?;
    let copy = || {
        let file = File::open(path)?;
        if path.is_file() && !encryption::is_encrypted(&file) {
            let remedy = "leave out --encryption-key or DQLITE_ENCRYPTION_KEY";
            return Err(io::Error::other(format!("it is not encrypted: {remedy}")));
        }
        let mut out = BufWriter::with_capacity(BUFFER_SIZE, &plain.file);
        io::copy(&mut key.decrypt_any(file)?, &mut out).map_err(encryption::changed)?;
        out.flush()
    };
    copy().with_context(|| format!("cannot decrypt {} into TMPDIR", path.display()))?;
    Ok(plain)
}

/// Asks the user before existing tables are replaced, and then restores `source`, which is stored at `file`.
/// `name` is what messages call the file. Returns `None` if the user declines.
fn restore<'a>(
    arguments: &RestoreArguments,
    source: &SourceFile,
    file: &Path,
    name: &str,
    database: &'a str,
) -> Result<Option<RestoreFileOutput<'a>>> {
    let RestoreArguments { cluster, import_options, yes, json, .. } = arguments;
    let destination = RestoreDestination::new(cluster, database)?;
    let content = destination.content(source)?;
    if let Some(content) = &content {
        destination.warn_of_holders(&[database]);
        let question = format!("All content of {database} will be replaced, {content}.");
        if !consent::is_given(&Consent { yes: *yes, json: *json }, &question) {
            return Ok(None);
        }
    }
    let existing = if *yes || content.is_some() { ExistingContent::Replaced } else { ExistingContent::Kept };
    let notes = destination.fill(source, file, import_options, existing, !json)?.with_context(|| {
        format!("{database} was not restored: another client has created tables in it meanwhile")
    })?;
    let tables = source.user_tables().count() as u64;
    Ok(Some(RestoreFileOutput { database, file: name.into(), tables, size: source.size, notes }))
}

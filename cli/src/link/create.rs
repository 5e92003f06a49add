//! Defines the arguments of `dqlite link`, and implements its basic form, which writes a [link file].
//!
//! A *link file* is a small text file that stands in place of an application's SQLite file, and names a
//! database in a cluster. A mistake here could destroy the application's data or leave it with a link that
//! does not work. So the command takes three steps:
//!
//! 1. It checks that the path is free, or holds only an empty file or another link file. An SQLite database
//!    or any other file is never overwritten.
//! 2. It reads from the cluster with the settings that the link file will have, so that a wrong address or
//!    certificate is reported at once.
//! 3. It checks the path again, because the application may have created a file meanwhile, and writes the
//!    link file.
//!
//! Two options also transfer the data. With `--move`, the path may hold an SQLite database, and [`MoveIn`]
//! copies that database into the cluster before it writes the link file. `--move-back` is the reverse, and is
//! implemented by [`MoveBack`].
//!
//! [link file]: ../../../docs/internals/glossary.md#link-file

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, bail};
use dqlite::tooling::link_files::{CLUSTER_PARAMETER, PageSession, Uri, UriOptions, is_link, record_path};
use dqlite::tooling::rights::{Right, with_needed_right};
use serde::Serialize;

use super::access::FileAccess;
use super::cluster_id;
use super::move_back::MoveBack;
use super::move_in::{MoveIn, Moved, putting_aside};
use super::parameters::Parameters;
use super::show;
use super::writing::{PreparedLink, read_start};
use crate::cluster::arguments::{ClusterArguments, runtime};
use crate::cluster::locks::warn_of_holders;
use crate::error::render;
use crate::files::{DATABASE_START, beside, link_uri};
use crate::output::consent::{self, Consent};
use crate::output::{CommandOutcome, failed, print_json, print_warning, printable, program_name};
use crate::restore::content_of;
use crate::subcommand::{ClusterUse, Properties, Subcommand};

const USAGE: &str = "dqlite link [OPTIONS] -s <ADDRESS,...> [--move] <DATABASE> <FILE>
       dqlite link [OPTIONS] --move-back <FILE>
       dqlite link [OPTIONS] --show <FILE>";

/// The options that work on an existing link file, and so need neither servers nor a database.
const WITHOUT_SERVERS: [&str; 2] = ["move_back", "show"];

/// Position in page 1 of the b-tree header of `sqlite_schema`.
const SCHEMA_HEADER_OFFSET: usize = 100;
/// Start of that header in a database without tables: a leaf page, with no free block and no cell.
const EMPTY_SCHEMA_HEADER: [u8; 5] = [0x0d, 0, 0, 0, 0];

/// Creates a link file, through which a SQLite program uses the cluster
///
/// A link file is a one-line text file that takes the place of a program's SQLite file. It names a database,
/// the nodes of the cluster, and any TLS certificate and timeout. A program that is started with `dqlite
/// run`, or that has loaded the SQLite extension vfs.so, opens the link file and then works on the database
/// in the cluster. Any other program gets the error "file is not a database".
///
/// The command writes the link file at the path FILE. To protect your data, FILE must be missing, empty or
/// another link file, unless you use --move to move its data into the cluster.
///
/// Next to a link file such as app.db, the command writes a hidden copy, .app.db.dqlite. If a program deletes
/// or empties app.db, the hidden copy ensures that opening app.db still opens the database in the cluster.
/// A copy of a link file at another path is read-only, because it leads to the same database.
///
/// --move moves an existing SQLite file into the cluster, and --move-back turns a link file into a SQLite
/// file again. Stop the program before you use either option. With either option, the command copies the
/// data, checks that the copy matches the original, and then replaces FILE atomically, keeping its owner and
/// permissions. If a move is interrupted, run the same command again.
///
/// Example: dqlite link -s 10.0.0.1:9001,10.0.0.2:9001,10.0.0.3:9001 --move shop db.sqlite3
#[derive(clap::Args)]
#[command(override_usage = USAGE)]
#[command(mut_arg("cluster_name", |name| name.hide(true)))]
// The link file stores `--timeout`, so the default must be that of link files.
#[command(mut_arg("timeout", |timeout| timeout.default_value(super::parameters::DEFAULT_TIMEOUT.0)))]
pub struct LinkArguments {
    #[command(flatten)]
    cluster: ClusterArguments,
    #[command(flatten)]
    parameters: Parameters,
    /// If FILE is a SQLite database, copy its data into the cluster, and then replace FILE with the link
    /// file. A copy of the original file is kept beside it, for example as
    /// app.db.before-dqlite.db. Stop the program that uses FILE first
    #[arg(long = "move")]
    moves: bool,
    /// Replace the link file FILE with an ordinary SQLite file that contains the current data of the linked
    /// database. The database also remains in the cluster. Stop the programs that use the database first
    #[arg(long, value_name = "FILE", conflicts_with_all =
        ["servers", "certificate", "key", "parameters", "moves", "database", "file"])]
    move_back: Option<PathBuf>,
    /// Print the database and the parameters that the link file FILE names, without contacting the cluster.
    /// If the link file was removed or replaced, print what its hidden copy names. The exit status is 0 also
    /// if there is no link file; with --json, `is_link` is then false
    #[arg(long, value_name = "FILE", conflicts_with_all =
        ["servers", "certificate", "key", "parameters", "moves", "database", "file"])]
    #[arg(conflicts_with_all = ["move_back", "timeout", "yes"])]
    show: Option<PathBuf>,
    /// Confirm a risky step in advance. With --move, overwrite a database in the cluster whose content
    /// differs from FILE. With --move-back, proceed although other clients are connected to the database.
    /// With neither option, replace a link file that points to a different database
    #[arg(long)]
    yes: bool,
    /// Print the result as JSON
    #[arg(long)]
    json: bool,
    /// Name of the database in the cluster to which the link file points. If the database does not exist, the
    /// first write creates it
    #[arg(required_unless_present_any = WITHOUT_SERVERS)]
    database: Option<String>,
    /// Path of the link file to create. Use the path at which the SQLite program expects its database file
    #[arg(required_unless_present_any = WITHOUT_SERVERS)]
    file: Option<PathBuf>,
}

/// The output of `link --json`.
#[derive(Serialize)]
struct Linked<'a> {
    result: &'a str,
    file: &'a str,
    uri: String,
    /// Whether the database exists in the cluster. If not, the application's first write creates it.
    database_exists: bool,
    /// Whether the database has no tables. The field is left out if it has some.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    database_is_empty: bool,
    #[serde(flatten)]
    of_move: Option<MoveOutput>,
}

/// The additional fields of the JSON output with `--move`.
#[derive(Serialize, Default)]
struct MoveOutput {
    /// Whether a file was moved. False if the path held an empty file or already the link file.
    moved: bool,
    /// Path of the local copy of the moved file, which is kept for safety.
    kept: Option<String>,
    /// Messages for the user about what was not copied or not checked.
    notes: Vec<String>,
}

impl Subcommand for LinkArguments {
    fn properties(&mut self) -> Properties<'_> {
        let properties = match self.database {
            Some(_) => Properties::connecting(&mut self.cluster, ClusterUse::Application),
            None => Properties::default(),
        };
        let names: Vec<&str> = self.parameters.names().collect();
        let has_repetition = names.iter().enumerate().any(|(at, name)| names[..at].contains(name));
        properties.opening_sqlite_files().unused_if(
            has_repetition,
            &["parameter"],
            "a later one replaces its value",
        )
    }
}

impl LinkArguments {
    /// Runs `dqlite link`, and prints its result or its error.
    pub fn run(&self) -> CommandOutcome {
        let done = match (&self.show, &self.move_back, &self.database, &self.file) {
            (Some(file), ..) => show::run(file, self.json),
            (_, Some(file), ..) => {
                let timeout = self.cluster.timeout();
                MoveBack { file, timeout, ignores_clients: self.yes, json: self.json }.run()
            }
            (.., Some(database), Some(file)) => self.link(database, file),
            _ => unreachable!("clap demands a database and a file"),
        };
        match done {
            Ok(()) => CommandOutcome::Good,
            Err(problem) => failed(self.json, &printable(&render(&problem))),
        }
    }

    /// Writes a link to `database` at `file`. With `--move`, first moves an SQLite database at that path into
    /// the cluster.
    fn link(&self, database: &str, file: &Path) -> Result<()> {
        let mut uri = self.uri(database)?;
        let options = UriOptions::parse(&uri.name, uri.pairs()).map_err(|error| anyhow!(error.message))?;
        // SQLite follows symbolic links. So keep a symbolic link as it is, and replace the file that it
        // points to.
        let path = file.canonicalize().unwrap_or_else(|_| file.into());
        let has_data = self.moves && has_data_to_move(&path, &uri)?;
        if !has_data {
            self.check_place(&path, database)?;
            self.confirm_other_database(&path, database)?;
        }
        let met = PageSession::open(&options).and_then(|mut session| {
            let exists = session.begin_read()?.exists;
            let mut header = EMPTY_SCHEMA_HEADER;
            if exists {
                session.read(1, SCHEMA_HEADER_OFFSET, &mut header)?;
            }
            Ok((exists, header == EMPTY_SCHEMA_HEADER, session.cluster()))
        });
        let right = if has_data { Right::WritePages } else { Right::ReadOnly };
        let (exists, is_empty, cluster) = met.map_err(|error| {
            let problem = with_needed_right(&error.message, right);
            anyhow!("{problem}. No link file was written")
        })?;
        if let Some(cluster) = cluster
            && !self.parameters.names_cluster()
        {
            uri.set(CLUSTER_PARAMETER, &cluster.to_string());
        }
        let awaits_id = cluster.is_none() && !self.parameters.names_cluster();
        let mut of_move = self.moves.then(MoveOutput::default);
        if has_data {
            let job = MoveIn {
                cluster: &self.cluster,
                path: &path,
                replaces: self.yes,
                awaits_id,
                shows_progress: !self.json,
            };
            let Moved { kept, notes } = job.run(&mut uri)?;
            of_move = Some(MoveOutput { moved: true, kept: Some(kept.to_string_lossy().into()), notes });
        } else {
            if awaits_id {
                cluster_id::add_when_settled(&self.cluster, &mut uri)?;
            }
            // Check again, because the application may have created its database while this command waited
            // for the cluster.
            let replaced = self.check_place(&path, database)?;
            warn_of_dropped_parameters(&path, &uri);
            let written =
                PreparedLink::new(&path, &mut uri, replaced.as_ref()).and_then(PreparedLink::publish);
            written.with_context(|| format!("cannot write {}", path.display()))?;
        }
        let file = &file.to_string_lossy();
        let database_exists = exists || has_data;
        let database_is_empty = is_empty && !has_data;
        self.print(
            database,
            &Linked {
                result: "done",
                file,
                uri: uri.to_string(),
                database_exists,
                database_is_empty,
                of_move,
            },
        );
        Ok(())
    }

    /// Works like [`check_place`], but gives advice if `path` is an SQLite database. The right advice depends
    /// on whether the cluster has `database` already.
    fn check_place(&self, path: &Path, database: &str) -> Result<Option<FileAccess>> {
        if !read_start(path)?.is_some_and(|start| start.starts_with(DATABASE_START)) {
            return check_place(path);
        }
        let has_content = self.cluster.client().and_then(|client| {
            let client = self.cluster.with_short_timeout(&client);
            runtime()?.block_on(async {
                let content = content_of(&client.database(database)).await?;
                warn_of_holders(&client, &[database]).await;
                Ok(content.is_some())
            })
        });
        let aside = putting_aside(path);
        let moving = "stop the program that uses the file, and repeat this command with --move";
        let advice = match has_content {
            Ok(true) => format!("The cluster has the database {database} already. {aside}"),
            Ok(false) => format!(
                "To move its data into the cluster, {moving}. To copy the data and leave the file in place, \
                 use `{} restore`",
                program_name()
            ),
            Err(_) => format!(
                "The cluster has not said whether it has the database {database} already. {aside} If there \
                 is no such database yet, {moving}"
            ),
        };
        let advice = advice.trim_end_matches('.');
        bail!("{} is a SQLite database, so it was not replaced with a link file. {advice}", path.display())
    }

    /// Asks for confirmation before an existing link file is redirected to another database.
    fn confirm_other_database(&self, path: &Path, database: &str) -> Result<()> {
        let Some(old) = link_uri(path).map(|uri| uri.name).filter(|old| old != database) else {
            return Ok(());
        };
        let change = format!(
            "{} is a link to the database {old}. It will lead to {database} instead. Programs that are \
             already running keep using {old} until they are restarted.",
            path.display()
        );
        consent::demand(&Consent { yes: self.yes, json: self.json }, &change)
    }

    fn print(&self, database: &str, linked: &Linked<'_>) {
        if self.json {
            return print_json(linked);
        }
        let new = if linked.database_exists { "" } else { ", which the first write will create" };
        println!("{} is a link to the database {}{new}.", printable(linked.file), printable(database));
        match &linked.of_move {
            Some(MoveOutput { kept: Some(kept), notes, .. }) => {
                println!(
                    "The data of the SQLite file was copied into the cluster. A copy of the original file \
                     is kept in {}.",
                    printable(kept)
                );
                for note in notes {
                    eprintln!("{note}");
                }
            }
            Some(_) => println!("There was no SQLite file to move."),
            None => {}
        }
        if linked.database_is_empty {
            println!("{}", printable(&empty_database_advice(Path::new(linked.file))));
        }
        println!("Start your program with: {} run -- PROGRAM", program_name());
    }

    /// Builds the URI for the link file. The URI is formatted and parsed again, so that the result is exactly
    /// what the SQLite extension will read.
    fn uri(&self, database: &str) -> Result<Uri> {
        let uri = self.parameters.uri(&self.cluster, database)?;
        Uri::from_link(format!("{uri}\n").as_bytes()).map_err(anyhow::Error::msg)
    }
}

/// Returns the advice for a link to an empty database. To an application, the link is a file that exists.
fn empty_database_advice(file: &Path) -> String {
    let link = file.canonicalize().unwrap_or_else(|_| file.into());
    format!(
        "The database is empty. A program that creates its tables or its first user only when its file is \
         missing will skip that step. For such a program, remove {} and {}, start the program once so that \
         it creates its file, stop it, and repeat this command with --move.",
        link.display(),
        record_path(&link).display()
    )
}

/// Warns if the link file at `path` has parameters that the `new` URI lacks. Otherwise a safeguard such as
/// `mode=ro` could be lost unnoticed.
fn warn_of_dropped_parameters(path: &Path, new: &Uri) {
    let Some(old) = link_uri(path) else { return };
    // Parameters that begin with an underscore are set by this command, and not by the user.
    let dropped = old.pairs().filter(|(name, _)| !name.starts_with('_') && new.parameter(name).is_none());
    let dropped: Vec<String> = dropped.map(|(name, value)| format!("{name}={value}")).collect();
    if !dropped.is_empty() {
        print_warning(&format!(
            "the new link lacks these settings of the old one: {}. To keep these settings, run the command \
             again with the corresponding options, such as -p NAME=VALUE",
            dropped.join(", ")
        ));
    }
}

/// Returns whether `path` holds an SQLite database for `--move` to move.
///
/// Returns false for an empty file, and for a link file with the database and servers of `uri`, which an
/// earlier run has written. Fails for any other link file, and if there is no file.
fn has_data_to_move(path: &Path, uri: &Uri) -> Result<bool> {
    let shown = path.display();
    let start = read_start(path)?.with_context(|| format!("there is no file {shown} to move"))?;
    let is_same = |old: Uri| old.name == uri.name && old.parameter("servers") == uri.parameter("servers");
    if is_link(&start) && !Uri::from_link(&start).is_ok_and(is_same) {
        bail!(
            "{shown} is a link to another database or to other nodes. Nothing was changed. To move its \
             data, first turn the link file into a SQLite file with --move-back, and then repeat this \
             command"
        );
    }
    Ok(start.starts_with(DATABASE_START))
}

/// Checks that a link file may be written at `path` without destroying data. If an empty file or a link file
/// will be replaced, returns the owner and permissions of that file.
fn check_place(path: &Path) -> Result<Option<FileAccess>> {
    let shown = path.display();
    let start = read_start(path)?;
    // An SQLite without the dqlite extension would recover a leftover WAL or journal, and so write the pages
    // of an old database over the link file.
    for side_file in ["-wal", "-journal"].map(|suffix| beside(path, suffix)) {
        if side_file.metadata().is_ok_and(|metadata| metadata.len() > 0) {
            bail!(
                "{} may contain transactions of a local database, so no link file was written. Stop the \
                 program that uses the local database, and move this file to another directory together \
                 with its database file",
                side_file.display()
            );
        }
    }
    match start {
        None => Ok(None),
        Some(start) if start.is_empty() || is_link(&start) => FileAccess::of(path).map(Some),
        Some(_) => Err(anyhow!(
            "{shown} exists and is no link file, so it was not replaced. Rename that file, or choose \
             another path for the link file"
        )),
    }
}

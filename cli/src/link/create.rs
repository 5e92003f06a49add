//! `dqlite link`: its arguments, and the form that only writes a link file.

use std::io::IsTerminal;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, bail};
use dqlite::tooling::link_files::{CLUSTER_PARAMETER, COPIES, Options, Session, Uri, is_link};
use dqlite::tooling::rights::Right;
use serde::Serialize;

use super::access::Access;
use super::cluster_id;
use super::move_back::MoveBack;
use super::move_in::{Move, Moved};
use super::parameters::Parameters;
use super::writing::{DATABASE_START, Prepared, read_start};
use crate::cluster::arguments::ClusterArguments;

use crate::error::render;
use crate::files::{beside, link_uri};
use crate::foreign_messages;
use crate::output::consent::{self, Consent};
use crate::output::{Outcome, failed, print_json, print_warning, printable, program_name};

const USAGE: &str = "dqlite link [OPTIONS] -s <ADDRESS,...> [--move] <DATABASE> <FILE>
       dqlite link [OPTIONS] --move-back <FILE>";

/// Puts a link to a database where a SQLite program expects its file
///
/// The link file has one line, with the servers, the certificate and the time limit. A program that is
/// started with `dqlite run`, or has loaded the extension vfs.so, then uses the database of the cluster. Any
/// other gets "file is not a database". The first write creates the database. Only another link file or an
/// empty file is replaced. A hidden file .NAME.dqlite beside it keeps the path in the cluster if a program
/// removes or empties the link.
///
/// --move and --move-back take the data along. Stop the program first. Both compare the copy with the
/// original before one rename replaces FILE, keep its owner and mode, and may be interrupted and repeated.
#[derive(clap::Args)]
#[command(override_usage = USAGE)]
pub struct Arguments {
    #[command(flatten)]
    cluster: ClusterArguments,
    #[command(flatten)]
    parameters: Parameters,
    /// Make it an error to open a copy of the link. Otherwise its first write warns that it changes the
    /// original
    #[arg(long)]
    refuse_copies: bool,
    /// If FILE is a SQLite database, move it into the cluster. A copy stays in FILE.before-dqlite
    #[arg(long = "move")]
    moves: bool,
    /// Replace this link by a SQLite file with the content of its database, which stays in the cluster
    #[arg(long, value_name = "FILE", conflicts_with_all =
        ["servers", "certificate", "key", "parameters", "refuse_copies", "moves", "database", "file"])]
    move_back: Option<PathBuf>,
    /// With --move, replace other content of the database. With --move-back, go on although clients are
    /// connected to it. Otherwise, replace a link to another database without a question
    #[arg(long)]
    yes: bool,
    /// Print the result as one JSON object
    #[arg(long)]
    json: bool,
    /// Name of the database in the cluster
    #[arg(required_unless_present = "move_back")]
    database: Option<String>,
    /// Path at which the program expects its database
    #[arg(required_unless_present = "move_back")]
    file: Option<PathBuf>,
}

#[derive(Serialize)]
struct Linked<'a> {
    result: &'a str,
    file: &'a str,
    uri: String,
    /// Whether something was ever committed to the database.
    database_exists: bool,
    #[serde(flatten)]
    of_move: Option<OfMove>,
}

/// Members of the result with `--move`.
#[derive(Serialize, Default)]
struct OfMove {
    /// False if there was no SQLite file to move.
    moved: bool,
    /// Copy of the file as it was moved.
    kept: Option<String>,
    /// Sentences about what is not carried over or not checked.
    notes: Vec<String>,
}

impl Arguments {
    pub fn run(&self) -> Outcome {
        let done = match (&self.move_back, &self.database, &self.file) {
            (Some(file), ..) => {
                let timeout = self.cluster.timeout();
                MoveBack { file, timeout, ignores_clients: self.yes, json: self.json }.run()
            }
            (None, Some(database), Some(file)) => self.link(database, file),
            _ => unreachable!("clap demands a database and a file"),
        };
        done.map_or_else(|problem| failed(self.json, &printable(&render(&problem))), |()| Outcome::Good)
    }

    fn link(&self, database: &str, file: &Path) -> Result<()> {
        let mut uri = self.uri(database)?;
        let options = Options::parse(&uri.name, uri.pairs()).map_err(|error| anyhow!(error.message))?;
        // SQLite follows symbolic links, so they stay.
        let path = file.canonicalize().unwrap_or_else(|_| file.into());
        let has_data = self.moves && has_data_to_move(&path, &uri)?;
        if !has_data {
            check_place(&path)?;
            self.confirm_other_database(&path, database)?;
        }
        let met =
            Session::open(&options).and_then(|mut session| Ok((session.begin_read()?, session.cluster())));
        let right = if has_data { Right::WritePages } else { Right::ReadOnly };
        let (view, cluster) = met.map_err(|error| {
            let problem = foreign_messages::with_needed_right(&error.message, right);
            anyhow!("{problem}. No link file was written")
        })?;
        if let Some(cluster) = cluster
            && !self.parameters.names_cluster()
        {
            uri.set(CLUSTER_PARAMETER, &cluster.to_string());
        }
        let awaits_id = cluster.is_none() && !self.parameters.names_cluster();
        let mut of_move = self.moves.then(OfMove::default);
        if has_data {
            let job = Move {
                cluster: &self.cluster,
                path: &path,
                replaces: self.yes,
                awaits_id,
                shows_progress: !self.json,
            };
            let Moved { kept, notes } = job.run(&mut uri)?;
            of_move = Some(OfMove { moved: true, kept: Some(kept.to_string_lossy().into()), notes });
        } else {
            if awaits_id {
                cluster_id::add_when_settled(&self.cluster, &mut uri)?;
            }
            // A program may have created its database while the cluster was asked.
            let replaced = check_place(&path)?;
            warn_of_dropped_parameters(&path, &uri);
            let written = Prepared::new(&path, &mut uri, replaced.as_ref()).and_then(Prepared::publish);
            written.with_context(|| format!("cannot write {}", path.display()))?;
        }
        let file = &file.to_string_lossy();
        let database_exists = view.exists || has_data;
        self.print(
            database,
            &Linked { result: "done", file, uri: uri.to_string(), database_exists, of_move },
        );
        Ok(())
    }

    /// Asks before a link gets another database. A script gets a warning instead, because 0.1.0 has let it.
    fn confirm_other_database(&self, path: &Path, database: &str) -> Result<()> {
        let Some(old) = link_uri(path).map(|uri| uri.name).filter(|old| old != database) else {
            return Ok(());
        };
        let change = format!(
            "{} is a link to the database {old}. It will lead to {database} instead, while programs that run \
             keep using {old} until they are restarted.",
            path.display()
        );
        if !self.yes && !self.json && std::io::stdin().is_terminal() {
            return consent::demand(&Consent { yes: false, json: false }, &change);
        }
        print_warning(&change);
        Ok(())
    }

    fn print(&self, database: &str, linked: &Linked<'_>) {
        if self.json {
            return print_json(linked);
        }
        let new = if linked.database_exists { "" } else { ", which the first write will create" };
        println!("{} is a link to the database {}{new}.", printable(linked.file), printable(database));
        match &linked.of_move {
            Some(OfMove { kept: Some(kept), notes, .. }) => {
                println!("That has all of the file. A copy of the file stays in {}.", printable(kept));
                notes.iter().for_each(|note| eprintln!("{note}"));
            }
            Some(_) => println!("There was no SQLite file to move."),
            None => {}
        }
        println!("Start your program with: {} run -- PROGRAM", program_name());
    }

    /// Returns the URI, as the extension will read it.
    fn uri(&self, database: &str) -> Result<Uri> {
        let mut uri = self.parameters.uri(&self.cluster, database)?;
        if self.refuse_copies && uri.parameter(COPIES).is_none() {
            uri.set(COPIES, "refuse");
        }
        Uri::from_link(format!("{uri}\n").as_bytes()).map_err(anyhow::Error::msg)
    }
}

/// Warns if the link at this path has settings that the `new` one lacks, such as the safeguard `mode=ro`.
fn warn_of_dropped_parameters(path: &Path, new: &Uri) {
    let Some(old) = link_uri(path) else { return };
    // The command itself sets the parameters that begin with an underscore.
    let dropped = old.pairs().filter(|(name, _)| !name.starts_with('_') && new.parameter(name).is_none());
    let dropped: Vec<String> = dropped.map(|(name, value)| format!("{name}={value}")).collect();
    if !dropped.is_empty() {
        print_warning(&format!(
            "the new link lacks these settings of the old one: {}. To keep them, run the command again with \
             their options",
            dropped.join(", ")
        ));
    }
}

/// Whether `--move` finds a database at this path. It also accepts an empty file, and the link that it has
/// written before.
fn has_data_to_move(path: &Path, uri: &Uri) -> Result<bool> {
    let shown = path.display();
    let start = read_start(path)?.with_context(|| format!("there is no file {shown} to move"))?;
    let is_same = |old: Uri| old.name == uri.name && old.parameter("servers") == uri.parameter("servers");
    if is_link(&start) && !Uri::from_link(&start).is_ok_and(is_same) {
        bail!(
            "{shown} is a link to another database or to other servers. Nothing was changed: --move-back \
             makes it a file, which can be moved"
        );
    }
    Ok(start.starts_with(DATABASE_START))
}

/// Checks that a link file may be put here. Returns the rights of the file that it replaces.
fn check_place(path: &Path) -> Result<Option<Access>> {
    let shown = path.display();
    let start = read_start(path)?;
    if start.as_ref().is_some_and(|start| start.starts_with(DATABASE_START)) {
        bail!(
            "{shown} is a SQLite database, and stays as it is. To move it into the cluster, stop its \
             program, and add --move. `{} restore` only copies it",
            program_name()
        );
    }
    // With them, a SQLite without the extension would write the pages of an old database over the link.
    for companion in ["-wal", "-journal"].map(|suffix| beside(path, suffix)) {
        if companion.metadata().is_ok_and(|metadata| metadata.len() > 0) {
            bail!(
                "{} may have transactions of a local database. Stop its program, and move it to another \
                 directory together with that database",
                companion.display()
            );
        }
    }
    match start {
        None => Ok(None),
        Some(start) if start.is_empty() || is_link(&start) => Access::of(path).map(Some),
        Some(_) => {
            Err(anyhow!("{shown} exists and is no link file. It stays as it is: give it another name"))
        }
    }
}

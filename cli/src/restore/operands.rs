//! Works out the source and the destination of `dqlite restore` from its command line.
//!
//! The source is an SQLite file, or a backup together with a point in time. The destination is one database
//! of a cluster, all its databases, or an SQLite file. Users name both with options such as `--from-file` and
//! `--to-database`, and this module turns the options into a [`Job`].
//!
//! Releases 0.1.0 and 0.1.1 took two positional arguments instead. This module still accepts those forms, so
//! that existing scripts keep working:
//!
//! ```text
//! restore -s ADDRESS DATABASE FILE                           from a file into a database
//! restore -s ADDRESS PLACE --at TIME [--replace] DATABASE    from a backup into a database
//! restore PLACE --at TIME FILE                               from a backup into a file
//! ```
//!
//! `-s` gives the addresses of the cluster's servers, PLACE is the directory or S3 bucket of the backup, and
//! `--replace` allows overwriting a database that has tables. `--help` hides the positional forms because
//! they are easy to confuse: FILE is read in the first form, but written in the last.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow};
use clap::parser::ValueSource;

use crate::backup::archive::RestoreTarget;
use crate::backup::restore_to_file::Moment;
use crate::files::{refuse_link_as_database, warn_of_link_as_database};
use crate::output::{printable, program_name};

/// The options that name a source or a destination. They cannot be combined with the positional arguments.
const EXPLICIT: [&str; 5] = ["from_file", "from_backup", "to_database", "to_file", "all"];

/// Arguments that name source and destination.
#[derive(clap::Args)]
pub struct Operands {
    /// Restore from this SQLite database file, for example a file written by `dqlite backup`
    #[arg(long, value_name = "FILE", required_unless_present_any = ["from_backup", "second"],
        conflicts_with_all = ["from_backup", "at", "index", "to_file"])]
    from_file: Option<PathBuf>,
    /// Restore from the continuous backup at PLACE, which is a directory or s3://BUCKET/PREFIX. Choose the
    /// point in time with --at or --index. A backup of all databases has one subdirectory per database: give
    /// that subdirectory as PLACE to restore one database, or use --all to restore every database
    #[arg(long, value_name = "PLACE", requires = "Moment")]
    from_backup: Option<String>,
    #[command(flatten)]
    moment: Moment,
    /// Restore into this database of the cluster. The database is created if it does not exist. With
    /// --from-backup, the command first rebuilds the database as a temporary file, so the directory named by
    /// the environment variable TMPDIR needs enough free space
    #[arg(long, value_name = "NAME", requires = "servers", conflicts_with = "to_file",
        required_unless_present_any = ["to_file", "all", "second"])]
    to_database: Option<String>,
    /// Restore a continuous backup into this local SQLite file instead of into a cluster. No cluster needs to
    /// be running
    #[arg(long, value_name = "FILE")]
    to_file: Option<PathBuf>,
    /// Restore every database that the continuous backup contains for the chosen point in time. Each database
    /// gets its original name and its size limit, if it had one. Other databases in the cluster are not
    /// changed. If the restore is interrupted, run the same command again
    #[arg(long, requires_all = ["servers", "from_backup"],
        conflicts_with_all = ["from_file", "to_database", "to_file"])]
    all: bool,
    #[arg(hide = true, value_name = "ARGUMENT", conflicts_with_all = EXPLICIT)]
    first: Option<String>,
    #[arg(hide = true, value_name = "ARGUMENT")]
    second: Option<PathBuf>,
    /// Overwrite a database that has tables. This option is only for scripts that restore a continuous backup
    /// with the older syntax `dqlite restore -s ADDRESS PLACE --at TIME DATABASE`. In new scripts, use
    /// --from-backup, --to-database and --yes instead
    #[arg(long, requires = "servers", conflicts_with_all = EXPLICIT)]
    replace: bool,
}

/// The source and the destination of a `dqlite restore`. `location` is the directory or S3 URL of a
/// continuous backup, and `target` selects a state in it. `replaces` says whether the command may replace
/// existing tables, with the user's consent.
pub enum Job<'a> {
    FileToDatabase { file: &'a Path, database: &'a str },
    BackupToDatabase { location: &'a str, target: RestoreTarget, database: &'a str, replaces: bool },
    BackupToCluster { location: &'a str, target: RestoreTarget },
    BackupToFile { location: &'a str, target: RestoreTarget, file: &'a Path },
}

impl Operands {
    /// Returns whether the destination is a file. `servers` says where the value of `--servers` came from.
    ///
    /// In the positional form with `--at` or `--index`, the second argument could be a file or a database.
    /// Release 0.1.0 always wrote a file, and its scripts may have `DQLITE_SERVERS` set, or pass `-s`
    /// together with a path. So the argument means a database only with `--replace`, or if `-s` is on the
    /// command line and the argument is not a path (see [`is_path`]).
    pub fn writes_file(&self, servers: Option<ValueSource>) -> bool {
        let Some(second) = &self.second else { return self.to_file.is_some() };
        let names_database = servers == Some(ValueSource::CommandLine) && !is_path(second);
        self.moment.target().is_some() && !names_database && !self.replace
    }

    /// Interprets the arguments. Prints a warning if the user may have meant a positional argument
    /// differently.
    pub fn job(&self, servers: Option<ValueSource>) -> Result<Job<'_>> {
        self.moment.print_absolute_time();
        if let Some((first, second)) = self.first.as_ref().zip(self.second.as_ref()) {
            return self.positional_job(first, second, servers);
        }
        if let Some(database) = &self.to_database {
            refuse_link_as_database(database)?;
        }
        let backup = self.from_backup.as_deref().zip(self.moment.target());
        match (&self.from_file, backup, &self.to_database, &self.to_file) {
            (Some(file), _, Some(database), _) => Ok(Job::FileToDatabase { file, database }),
            (_, Some((location, target)), Some(database), _) => {
                Ok(Job::BackupToDatabase { location, target, database, replaces: true })
            }
            (_, Some((location, target)), _, Some(file)) => Ok(Job::BackupToFile { location, target, file }),
            (_, Some((location, target)), ..) if self.all => Ok(Job::BackupToCluster { location, target }),
            _ => Err(anyhow!(
                "give a source (--from-file or --from-backup) and a destination (--to-database, --to-file or \
                 --all)"
            )),
        }
    }

    fn positional_job<'a>(
        &self,
        first: &'a str,
        second: &'a Path,
        servers: Option<ValueSource>,
    ) -> Result<Job<'a>> {
        let Some(target) = self.moment.target() else {
            warn_of_link_as_database(first);
            return Ok(Job::FileToDatabase { file: second, database: first });
        };
        if self.writes_file(servers) {
            if servers == Some(ValueSource::EnvVariable) && !is_path(second) {
                let name = printable(&second.to_string_lossy());
                let program = program_name();
                eprintln!(
                    "{program}: {name} means a file. For a database, use --from-backup and --to-database"
                );
            }
            return Ok(Job::BackupToFile { location: first, target, file: second });
        }
        let database = second.to_str().context("the name of the database is not UTF-8")?;
        refuse_link_as_database(database)?;
        Ok(Job::BackupToDatabase { location: first, target, database, replaces: self.replace })
    }
}

/// Returns whether the argument has a directory part, and that directory exists. This is true for `./shop`,
/// and false for `shop`.
fn is_path(argument: &Path) -> bool {
    argument.parent().is_some_and(Path::is_dir)
}

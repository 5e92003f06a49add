//! Works out the source and the destination of `dqlite restore` from its command line.
//!
//! The source is an SQLite file, or a backup together with a point in time. The destination is one database
//! of a cluster, all its databases, or an SQLite file. Users name both with options such as `--from-file` and
//! `--to-database`, and this module turns the options into a [`Job`].

use std::path::{Path, PathBuf};

use anyhow::{Result, anyhow};

use crate::backup::archive::RestoreTarget;
use crate::backup::restore_to_file::Moment;
use crate::files::refuse_link_as_database;

/// Arguments that name source and destination.
#[derive(clap::Args)]
pub struct Operands {
    /// Restore from this SQLite database file, for example a file written by `dqlite backup`
    #[arg(long, value_name = "FILE", required_unless_present = "from_backup",
        conflicts_with_all = ["from_backup", "at", "index", "to_file"])]
    from_file: Option<PathBuf>,
    /// Restore from the continuous backup at LOCATION, which is a directory or s3://BUCKET/PREFIX. Choose the
    /// point in time with --at or --index. A backup of all databases has one subdirectory per database: give
    /// that subdirectory as LOCATION to restore one database, or use --all to restore every database
    #[arg(long, value_name = "LOCATION", requires = "Moment")]
    pub from_backup: Option<String>,
    #[command(flatten)]
    moment: Moment,
    /// Restore into this database of the cluster. The database is created if it does not exist. With
    /// --from-backup, the command first rebuilds the database as a temporary file, so the directory named by
    /// the environment variable TMPDIR needs enough free space
    #[arg(long, value_name = "NAME", conflicts_with = "to_file",
        required_unless_present_any = ["to_file", "all"])]
    to_database: Option<String>,
    /// Restore a continuous backup into this local SQLite file instead of into a cluster. No cluster needs to
    /// be running
    #[arg(long, value_name = "FILE")]
    pub to_file: Option<PathBuf>,
    /// Restore every database that the continuous backup contains for the chosen point in time. Each database
    /// gets its original name and its size limit, if it had one. Other databases in the cluster are not
    /// changed. If the restore is interrupted, run the same command again
    #[arg(long, requires = "from_backup", conflicts_with_all = ["from_file", "to_database", "to_file"])]
    all: bool,
}

/// The source and the destination of a `dqlite restore`. `location` is the directory or S3 URL of a
/// continuous backup, and `target` selects a state in it.
pub enum Job<'a> {
    FileToDatabase { file: &'a Path, database: &'a str },
    BackupToDatabase { location: &'a str, target: RestoreTarget, database: &'a str },
    BackupToCluster { location: &'a str, target: RestoreTarget },
    BackupToFile { location: &'a str, target: RestoreTarget, file: &'a Path },
}

impl Operands {
    /// Interprets the arguments.
    pub fn job(&self) -> Result<Job<'_>> {
        self.moment.print_absolute_time();
        if let Some(database) = &self.to_database {
            refuse_link_as_database(database)?;
        }
        let backup = self.from_backup.as_deref().zip(self.moment.target());
        match (&self.from_file, backup, &self.to_database, &self.to_file) {
            (Some(file), _, Some(database), _) => Ok(Job::FileToDatabase { file, database }),
            (_, Some((location, target)), Some(database), _) => {
                Ok(Job::BackupToDatabase { location, target, database })
            }
            (_, Some((location, target)), _, Some(file)) => Ok(Job::BackupToFile { location, target, file }),
            (_, Some((location, target)), ..) if self.all => Ok(Job::BackupToCluster { location, target }),
            _ => Err(anyhow!(
                "give a source (--from-file or --from-backup) and a destination (--to-database, --to-file or \
                 --all)"
            )),
        }
    }
}

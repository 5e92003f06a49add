//! Defines the arguments of `dqlite backup`, and runs the operation that they select.
//!
//! The command has six forms. A *continuous backup* is a directory or S3 prefix (`LOCATION`) with full copies
//! of a database and all transactions since, from which an earlier state can be restored.
//!
//! | arguments | operation |
//! |---|---|
//! | `DATABASE FILE` | copies one database into an SQLite file |
//! | `--continuous LOCATION`, with `DATABASE` or `--all` | keeps a continuous backup up to date |
//! | `--all LOCATION` | brings a continuous backup of all databases up to date once, and exits |
//! | `list LOCATION` | shows which states a continuous backup can restore |
//! | `verify LOCATION` | checks all files of a continuous backup |
//! | `--retire LOCATION` | makes the cluster forget a continuous backup |
//!
//! `list` and `verify` are not clap subcommands, because a database may have one of these names. So
//! `dqlite backup list x` can also mean "copy the database `list` into the file `x`".
//! [`BackupArguments::inspection`] decides which meaning applies.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use dqlite::tooling::units;

use crate::backup::continuous::{self, ANSWER_TIMEOUT, BackupSettings, KEEP_ALL};
use crate::backup::encryption::{KeyArgument, refuse_age_name};
use crate::backup::inspect::{self, Depth};
use crate::backup::storage::{PART_SIZE_MAX, PART_SIZE_MIN};
use crate::backup::time::refuse_ambiguous_unit;
use crate::backup::{copy, retire};
use crate::cluster::arguments::{AgeArgument, ClusterArguments, runtime};
use crate::error::{Reword, render};
use crate::extensions::ExtensionArguments;
use crate::output::{CommandOutcome, failed, program_name};
use crate::subcommand::{ClusterUse, ProcessKind, Properties, Subcommand, is_typed};

const USAGE: &str = "dqlite backup [OPTIONS] -s <ADDRESS,...> <DATABASE> <FILE>
       dqlite backup [OPTIONS] -s <ADDRESS,...> <DATABASE|--all> --continuous <LOCATION>
       dqlite backup [OPTIONS] -s <ADDRESS,...> --all <LOCATION>
       dqlite backup [OPTIONS] -s <ADDRESS,...> --retire <LOCATION>
       dqlite backup list [--json] <LOCATION>
       dqlite backup verify [--json] [--quick] <LOCATION>";

/// Backs up a database to a SQLite file, or runs a continuous backup
///
/// With DATABASE and FILE, the command writes a consistent copy of the database into an ordinary SQLite file.
/// The copy includes every transaction that was committed before the command started, unless --max-age allows
/// older data. Clients can read and write while the command runs. The copy is written under a temporary name,
/// checked, and then renamed, so an incomplete copy never replaces an existing FILE.
///
/// Example: dqlite backup -s 10.0.0.1:9001 shop shop-copy.db
///
/// With --continuous, the command keeps running, and stores base backups and every committed transaction in
/// LOCATION, which is a directory, or has the form s3://BUCKET/PREFIX.
///
/// Example: dqlite backup -s 10.0.0.1:9001 shop --continuous /var/backups/shop
///
/// `dqlite backup list LOCATION` shows which times and log indexes a continuous backup can restore, and any
/// gaps, which are periods that it cannot restore. `dqlite backup verify LOCATION` reads all files of the
/// backup, and fails if it finds damage or a gap. Neither command needs a cluster.
///
/// Although `dqlite backup list` and `dqlite backup verify` are commands, you can still back up a database
/// that is named "list" or "verify". Give -s, and a destination that is a file rather than a directory or an
/// S3 location.
#[derive(clap::Args)]
#[command(override_usage = USAGE)]
pub struct BackupArguments {
    #[command(flatten)]
    cluster: ClusterArguments,
    #[command(flatten)]
    age: AgeArgument,
    /// Name of the database to back up. Omit the name with --all, which needs only a destination (a directory
    /// or S3 location), as in `--all /var/backups` or `--all --continuous /var/backups`.
    #[arg(required_unless_present_any = ["all", "retire"])]
    database: Option<String>,
    /// Path of the SQLite file to write. The copy is named FILE.partial until it is complete and checked. If
    /// FILE is a symbolic link, the command writes to its target. An existing FILE must be empty, a
    /// SQLite file or an encrypted file. A name that ends in .age needs --encryption-key.
    #[arg(required_unless_present_any = ["continuous", "all", "retire"])]
    file: Option<PathBuf>,
    /// Run a continuous backup into this directory or S3 location until the command is stopped. The backup
    /// stores base backups and every committed transaction, so that `dqlite restore` can restore the database
    /// as it was at an earlier time.
    ///
    /// On SIGTERM, the command stores all committed transactions before it exits. Killing the command does
    /// not damage the backup: the next run resumes from the last stored transaction.
    #[arg(long, value_name = "DIR|s3://BUCKET/PREFIX", conflicts_with_all = ["file", "quick", "max_age"])]
    continuous: Option<String>,
    /// Back up all databases of the cluster, each into its own folder in the backup's directory or S3
    /// location. With --continuous, the command keeps running, and also backs up databases that are created
    /// later. Without --continuous, the command brings the backup up to date once and exits, which suits a
    /// cron job.
    #[arg(long, conflicts_with_all = ["file", "quick", "max_age"])]
    all: bool,
    /// Make the cluster forget a continuous backup that you have stopped for good, so that it no longer
    /// counts as late. Write LOCATION as `dqlite status` shows it. The backup's files stay. This needs the
    /// right admin.
    #[arg(long, value_name = "LOCATION", conflicts_with_all = ["database", "continuous", "all"])]
    retire: Option<String>,
    /// Retention of a continuous backup: how far into the past you can restore, such as 36h, 6mo or 1y. Older
    /// history is deleted from the backup. A number without a unit means days. The backup stores its
    /// retention, so later runs without --keep use the same value. The default for a new backup is 7d.
    #[arg(long, value_name = "DURATION", value_parser = retention)]
    keep: Option<Duration>,
    /// Interval between the base backups (full copies of the database) of a continuous backup. A shorter
    /// interval takes more storage, but makes restores faster. A number without a unit means minutes.
    #[arg(long, value_name = "DURATION", default_value = "1d",
        value_parser = |text: &str| positive(text, 60))]
    copy_every: Duration,
    /// Time within which a continuous backup stores each committed transaction. If the whole cluster is lost,
    /// the backup may lack the transactions that were committed within this time before the loss. A number
    /// without a unit means seconds.
    #[arg(long, value_name = "DURATION", default_value = "10s",
        value_parser = |text: &str| positive(text, 1))]
    store_every: Duration,
    /// Part size for multipart uploads to S3, from 5MiB to 5GiB. A backup file that is larger than this size
    /// is uploaded in parts. A number without a unit means bytes.
    #[arg(long, value_name = "SIZE", default_value = "64MiB",
        value_parser = part_size)]
    part_size: u64,
    /// Check the backed-up database with SQLite's PRAGMA quick_check instead of PRAGMA integrity_check. The
    /// quick check is faster, but does not verify that indexes match their tables.
    #[arg(long)]
    quick: bool,
    #[command(flatten)]
    encryption: KeyArgument,
    #[command(flatten)]
    extensions: ExtensionArguments,
    /// Print the result as JSON. A continuous backup prints one line of JSON for each event, such as a
    /// completed base backup or a failure.
    #[arg(long)]
    json: bool,
    /// Whether `--servers` is on the command line.
    #[arg(skip)]
    types_servers: bool,
}

fn positive(text: &str, unit_s: u64) -> Result<Duration> {
    let duration = units::duration_in(text, Duration::from_secs(unit_s)).map_err(anyhow::Error::msg)?;
    if duration.is_zero() { Err(anyhow!("it must be more than 0")) } else { Ok(duration) }
}

/// Parses `--keep`. Some backup programs take `6m` for six months, and six minutes would prune everything.
fn retention(text: &str) -> Result<Duration> {
    refuse_ambiguous_unit(text, &["m", "M"])?;
    positive(text, 24 * 3600)
}

fn part_size(text: &str) -> Result<u64> {
    let size = Some(units::size_in(text, 1).map_err(anyhow::Error::msg)?)
        .filter(|size| (PART_SIZE_MIN..=PART_SIZE_MAX).contains(size));
    size.context("S3 takes parts from 5MiB to 5GiB")
}

impl Subcommand for BackupArguments {
    fn note_sources(&mut self, given: &clap::ArgMatches) {
        self.types_servers = is_typed(given, "servers");
    }

    fn properties(&mut self) -> Properties<'_> {
        let inspection = self.inspection().map(|(_, depth)| depth);
        let is_local = !self.location().starts_with("s3://");
        let mut properties = match inspection {
            Some(_) => Properties::default(),
            None => Properties::connecting(&mut self.cluster, ClusterUse::General),
        };
        if self.continuous.is_none() {
            properties = properties.activity("working");
        }
        properties
            .kind(ProcessKind::Service)
            .unused_if(
                self.continuous.is_none() && !self.all,
                &["keep", "copy-every", "store-every", "part-size"],
                "it needs --continuous",
            )
            .unused_if(
                is_local,
                &["part-size"],
                "it applies only to backups in S3, which are uploaded in parts",
            )
            .unused_if(
                inspection.is_some(),
                &["servers", "timeout", "cert", "key", "max-age"],
                "`backup list` and `backup verify` do not connect to a cluster",
            )
            .unused_if(
                matches!(inspection, Some(Depth::List)),
                &["quick", "extension"],
                "`backup list` checks nothing, unlike `backup verify`",
            )
    }
}

impl BackupArguments {
    /// Returns the directory or S3 URL of a continuous backup. With `--all`, that can be the first argument.
    fn location(&self) -> &str {
        self.continuous.as_ref().or(self.database.as_ref()).map_or("", String::as_str)
    }

    /// If the arguments mean `backup list` or `backup verify`, returns the backup's location and which of the
    /// two is meant.
    ///
    /// A database may also be called `list` or `verify`. The word is taken as a database name if the servers
    /// were given on the command line, and the next argument is neither a directory nor an S3 URL.
    fn inspection(&self) -> Option<(&Path, Depth)> {
        let depth = match self.database.as_deref()? {
            "list" => Depth::List,
            "verify" => Depth::Verify { is_quick: self.quick },
            _ => return None,
        };
        let place = self.file.as_deref()?;
        let is_place = place.is_dir() || place.to_string_lossy().starts_with("s3://");
        (is_place || !self.types_servers).then_some((place, depth))
    }
}

/// Runs `dqlite backup`, and prints any error in the output format that the arguments ask for.
pub fn run(arguments: &BackupArguments) -> CommandOutcome {
    let BackupArguments { database, continuous, all, json, .. } = arguments;
    let has_events = (continuous.is_some() || *all) && arguments.inspection().is_none();
    execute(arguments).unwrap_or_else(|error| {
        let problem = render(&error);
        if !(*json && has_events) {
            return failed(*json, &problem);
        }
        continuous::print_failure(database.as_deref().filter(|_| !all), &problem);
        CommandOutcome::Bad
    })
}

fn execute(arguments: &BackupArguments) -> Result<CommandOutcome> {
    let BackupArguments { database, file, quick, json, .. } = arguments;
    let cluster = &arguments.cluster;
    if let Some(location) = &arguments.retire {
        runtime()?.block_on(retire::run(cluster, &cluster.client()?, location, *json))?;
        return Ok(CommandOutcome::Good);
    }
    arguments.extensions.load()?;
    let key = arguments.encryption.load()?;
    if let Some((place, depth)) = arguments.inspection() {
        return inspect::run(&place.to_string_lossy(), key, depth, *json);
    }
    if arguments.all && database.is_some() == arguments.continuous.is_some() {
        eprintln!("{}: --all takes one LOCATION, and no database\n\nUsage: {USAGE}", program_name());
        return Ok(CommandOutcome::Unusable);
    }
    if let Some(key) = key {
        key.check_encrypts()?;
    }
    let client = cluster.client()?;
    let location = arguments.location();
    if key.is_none() {
        refuse_age_name(
            file.as_deref().unwrap_or(Path::new(location)),
            "Give --encryption-key, or choose another name",
        )?;
    }
    if let Some((database, file)) = database.as_ref().zip(file.as_ref()) {
        let copied = copy::run(&client, database, arguments.age.mode(), file, key, *quick, *json);
        let is_mistyped = ["list", "verify"].contains(&&**database) && !file.exists();
        let hint = format!(". If you mean the backup in {}: nothing is there", file.display());
        copied.reword(|problem| if is_mistyped { format!("{problem}{hint}") } else { problem.into() })?;
        return Ok(CommandOutcome::Good);
    }
    let BackupArguments { keep, copy_every, store_every, part_size, json, all, .. } = *arguments;
    let answer_timeout = cluster.timeout().min(ANSWER_TIMEOUT);
    let settings = BackupSettings {
        keep: KEEP_ALL,
        given_keep: keep,
        copy_every,
        store_every,
        answer_timeout,
        part_size,
        key,
        json,
        is_all: all,
        global_name: "",
    };
    let database = database.as_deref().filter(|_| !all);
    let once = arguments.continuous.is_none().then(|| cluster.timeout());
    continuous::run(&client, database, location, settings, once).map(|()| CommandOutcome::Good)
}
